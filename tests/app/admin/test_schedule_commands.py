"""`quorate app schedules`."""

import json

import pytest

import quorate.app as q
from app.support.apps.schedule_app import world
from polling import until
from quorate.app.admin.schedules import list_schedules
from quorate.app.sync import SyncRunning

COMMAND = "schedules app.support.apps.schedule_app:app"


@pytest.fixture
def running(url):
    with SyncRunning(lambda: world.app.run(url)) as running:
        for name in ("digest/a", "digest/b", "other"):
            running.call(world.schedules.set(name, q.Cron("@yearly", tz="Europe/Berlin"), world.Digest, "decline"))
        yield running


def test_schedules_are_listed_triggered_paused_and_deleted(shell, running):
    run = shell.json(f"{COMMAND} digest/a --trigger")["run"]
    failed = [{"id": run, "state": "failed", "error": "Declined: not today"}]
    until(lambda: [one["runs"] for one in shell.json(f"{COMMAND} digest/")["schedules"]] == [failed, []])
    assert shell.run(f"{COMMAND} digest/b --pause").stdout == "digest/b is paused\n"
    assert shell.run(f"{COMMAND} other --delete").stdout == "other is deleted\n"
    table = shell.run(COMMAND).stdout
    assert [word in table for word in ("digest/a", "paused", "failed", "other")] == [True, True, True, False]
    shell.run(f"{COMMAND} digest/b --resume")
    assert shell.json(f"{COMMAND} digest/b")["schedules"][0]["next"].endswith("-12-31T23:00:00Z")
    for command, text in [
        (f"{COMMAND} --pause", "NAME --pause"), (f"{COMMAND} a --pause --resume", "no other action"),
        (f"{COMMAND} a --delete", "no schedule 'a'"), (f"{COMMAND} a --trigger", "no schedule 'a'"),
        ("schedules app.support.apps.pool_app:app", "has no schedules"),
    ]:  # fmt: skip
        result = shell.run(command, code=None)
        assert (result.exit_code != 0, text in result.output) == (True, True)


def test_schedules_are_listed_without_the_code_and_without_workers(url, shell, monkeypatch):
    monkeypatch.setitem(list_schedules.__kwdefaults__, "limit", 1)
    with SyncRunning(lambda: world.app.run(url)) as running:
        for name in ("digest/a", "digest/b", "digest/gone", "other"):
            running.call(world.schedules.set(name, q.Cron("@yearly"), world.Digest, "\x1b[2J"))
        running.call(world.schedules.delete("digest/gone"))
        with_code = until(lambda: shell.run(f"{COMMAND} digest/ --json", code=None).stdout)
    expected = [one | {"arguments": '"\\u001b[2J"'} for one in json.loads(with_code)["schedules"]]
    assert [one["name"] for one in expected] == ["digest/a", "digest/b"]
    assert shell.json(f"schedules {world.app.name} digest/")["schedules"] == expected
    assert 'Digest("\\u001b[2J")' in shell.run(f"schedules {world.app.name}").stdout
    assert "MODULE:APP NAME --pause" in shell.run(f"schedules {world.app.name} other --pause", code=2).stderr
