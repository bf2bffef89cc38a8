"""An app that Quorate 0.4 has finalized gets the newest forms only from one more ``quorate app finalize``."""

import asyncio
import json
import logging

import msgspec
import pytest

import quorate
import quorate.app as q
from app.admin.conftest import on_every_store
from app.admin.test_finalize import FINALIZED, guard_of, in_database, old, run_once
from app.support.apps import upgraded_tasks
from app.support.fault_rig import until
from quorate import Unsupported
from quorate.app.core import rules
from quorate.app.core.records.processes import WorkerProcess
from quorate.app.placement import membership
from quorate.app.placement.table import MARKERS, PROCESSES
from quorate.app.stores.binding import open_catalog
from quorate.app.sync import SyncRunning

__all__ = ["old"]


def standing(shell):
    status = shell.json("status bank", code=None)["apps"][0]
    return status["finalized"], status["finalize_waits_for"], status["rolls_back_to"]


async def kind_in_catalog(store):
    with open_catalog("bank", store) as catalog:
        return (await catalog.find()).components["Account"].kind


def test_new_app_has_the_newest_format(worker, shell):
    guard = guard_of(worker._reconnect())
    assert guard.format == 7
    worker.call(guard.require_format("a deadline", rules.RESUME_WITH_DEADLINE))
    assert standing(shell) == (True, None, None)


@on_every_store
def test_finalized_app_keeps_its_features_and_needs_one_more_command(finalized_once, worker, shell, store, caplog):
    guard = guard_of(worker._reconnect())
    assert (guard.is_finalized, guard.format) == (True, 4)
    worker.call(guard.require_finalized("a repair"))
    with pytest.raises(Unsupported, match=r"a deadline needs .* Quorate 0\.5: run `quorate app finalize bank`"):
        worker.call(guard.require_format("a deadline", rules.RESUME_WITH_DEADLINE))
    assert standing(shell) == (True, None, "0.4")
    assert "finalized: yes, for Quorate 0.4; `quorate app finalize bank`" in shell.run("status bank", code=None).stdout
    assert "finalized" not in caplog.text

    assert shell.json(f"finalize bank -y --store {store}") == FINALIZED
    worker.call(guard.require_format("a deadline", rules.RESUME_WITH_DEADLINE))
    assert (guard.is_finalized, guard.format) == (True, 7)
    assert standing(shell) == (True, None, None)
    worker.call(until(lambda: caplog.text.count("now finalized: workers of Quorate 0.6 and earlier cannot start"), 1))


def test_workers_of_the_last_release_hold_back_only_the_newest_format(not_finalized, worker, shell, old, caplog):
    caplog.set_level(logging.INFO, "quorate.app")
    guard = guard_of(worker._reconnect())
    old.join(4)
    assert standing(shell) == (False, None, "0.3")
    assert shell.json("finalize bank -y") == FINALIZED | {"finalized": False, "waiting_for": ["old"]}
    worker.call(until(lambda: "will be finalized when these older workers have left: old" in caplog.text))
    assert standing(shell) == (True, ["old"], "0.4")
    assert "yes, for Quorate 0.4; waiting for old" in shell.run("status bank", code=None).stdout
    worker.call(guard.require_finalized("a repair"))
    with pytest.raises(Unsupported, match="bank still waits for its older workers: upgrade or stop old"):
        worker.call(guard.require_format("a deadline", rules.RESUME_WITH_DEADLINE))
    assert guard.format == 4

    old.leave()
    worker.call(until(lambda: "workers of Quorate 0.6 and earlier cannot start" in caplog.text))
    assert guard.format == 7
    assert standing(shell) == (True, None, None)


def test_newest_format_pauses_beside_an_old_worker_with_other_components(worker, old):
    guard = guard_of(worker._reconnect())
    old.join(4)
    worker.call(until(lambda: guard.format, 4))
    assert guard.is_finalized
    old.leave()
    worker.call(until(lambda: guard.format == 7))


@pytest.mark.parametrize("format", [5, 6])
def test_worker_holds_back_only_later_formats(not_finalized, worker, shell, old, format):
    guard = guard_of(worker._reconnect())
    old.join(format)
    shell.run("finalize bank -y")
    worker.call(until(lambda: guard.format, format))
    assert standing(shell) == (True, ["old"], f"0.{format}")
    old.leave()
    worker.call(until(lambda: guard.format, 7))


def test_declaring_a_limit_keeps_the_way_back_to_the_last_release(not_finalized, shell, url):
    app = q.App("bank")
    app.limit("tellers", concurrency=1)
    assert run_once(url, app=app)
    assert standing(shell) == (True, None, "0.4")


def test_declaring_a_queue_keeps_the_way_back_to_its_release(not_finalized, shell, url):
    app = q.App("bank")

    @app.task(queue=app.queue("mail", concurrency=1))
    def send() -> None:
        pass

    assert run_once(url, app=app)
    assert standing(shell) == (True, None, "0.6")


def test_new_app_beside_a_worker_of_the_last_release_can_go_back_to_it(shell, url, old):
    old.join(4)
    assert run_once(url)
    old.leave()
    assert standing(shell) == (True, None, "0.4")


@on_every_store
@pytest.mark.parametrize(("format", "release", "version"), [(4, "0.4", 3), (6, "0.6", 5), (4, None, 6)])
def test_copies_keep_the_way_back(monkeypatch, shell, url, store, tmp_path, format, release, version):
    monkeypatch.setattr(membership, "NEW_APP_FORMAT", format)
    run_once(url, store)
    if release is None:
        shell.run(f"finalize bank -y --store {store}")
    shell.run(f"export bank --store {store}", str(tmp_path / "bank"))
    assert json.loads((tmp_path / "bank").read_text().splitlines()[0])["version"] == version
    shell.run(f"migrate bank --store {store} --to-url {url}-migrated --to-store cluster")
    shell.run(f"migrate bank --store {store} --slots Account=3")
    assert standing(shell) == (True, None, release)
    shell.url = f"{url}-migrated"
    assert standing(shell) == (True, None, release)
    shell.url = f"{url}-imported"
    shell.run("import bank", str(tmp_path / "bank"))
    assert run_once(shell.url)
    assert standing(shell) == (True, None, release)


@in_database
@pytest.mark.parametrize("way", ["never", "command", "worker"])
def test_adopted_database_keeps_the_way_back(finalized_once, shell, url, store, old, way):
    run_once(url, store)
    if way == "command":
        shell.run(f"finalize bank -y --store {store}")
    elif way == "worker":
        old.join(4)
        shell.run(f"finalize bank -y --store {store}")
        old.leave()
        run_once(url, store)
    markers = [MARKERS[format] for format in ([4] if way == "never" else rules.FINALIZE)]
    assert asyncio.run(kind_in_catalog(store)) == "".join(["sharded", *markers])  # each release looks for its own
    shell.url = f"{url}-new"
    shell.run(f"adopt bank --store {store}")
    assert standing(shell) == (True, None, "0.4" if way == "never" else None)


@pytest.mark.parametrize(
    ("store", "command", "remains"),
    [
        ("cluster", "export bank {file} --replace", True),
        ("cluster", "migrate bank --to-url {url}-copy", True),
        ("cluster", "import bank {file} --replace", False),
        ("cluster", "migrate bank --slots Account=3", False),
        ("cluster", "remove bank -y", False),
        pytest.param("postgres", "migrate bank --to-store cluster", False, marks=pytest.mark.slow),
        pytest.param("postgres", "adopt bank", False, marks=pytest.mark.slow),
    ],
    indirect=["store"],
)
def test_rows_of_processes_are_never_copied_and_end_with_their_state(shell, url, store, tmp_path, command, remains):
    run_once(url, store)
    prefix, file = f".quorate/app/bank/{PROCESSES}", tmp_path / "bank"
    with quorate.connect(url) as client, quorate.connect(f"{url}-copy") as copy:
        shell.run(f"export bank {file} --store {store}")
        exported = file.read_bytes()
        client.put(f"{prefix}killed", msgspec.json.encode(WorkerProcess("killed", "w1", "unix:/none", 5, 60)))
        shell.run(f"{command.format(file=file, url=url)} --store {store}")
        assert (client.count(prefix=prefix), copy.count(prefix=prefix)) == (remains, 0)
        assert file.read_bytes() == exported


def test_commands_read_an_app_that_a_later_release_has_finalized(shell, url, tmp_path, monkeypatch):
    with SyncRunning(lambda: upgraded_tasks.app.run(url, ttl=60)) as worker:
        worker.call(upgraded_tasks.note.at("later", after=3600, timeout=60).start(str(tmp_path), "later"))
        worker.call(upgraded_tasks.Tally.at(7, timeout=60).add())
        monkeypatch.delitem(MARKERS, max(MARKERS))  # the commands now find a marker that they do not know
        assert shell.run("state get notes Tally", " 7").stdout.strip() == "1"  # only the worker can parse this key
        assert "queued" in shell.run("runs show notes note later").stdout
        shell.run("runs cancel notes note later")
