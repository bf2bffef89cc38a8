"""`quorate app remove`."""

import asyncio

import pytest

import quorate
import quorate.aio
import quorate.app as q
from app.admin.conftest import on_every_store
from app.support.apps import admin_app
from app.support.apps.admin_app import Account
from cli.running import until
from quorate.app.admin.connection import open_admin
from quorate.app.admin.removal import Removal, open_removal
from quorate.app.admin.stopped import StoppedApp
from quorate.app.sync import SyncRunning


@pytest.fixture
def stopped(url, store, shell):
    with SyncRunning(lambda: admin_app.app.run(url, store=store)) as worker:
        worker.call(Account.at("anna").credit(5, "rent"))
        worker.call(Account.at("ben").credit(6))
        worker.call(admin_app.app.trigger("interest"))
        shell.run("state set bank Rate 7")


def test_what_a_worker_declares_stays(worker, shell):
    for target in ("", "Account", "--job interest"):
        assert "workers declare it (w1)" in shell.run(f"remove bank {target} --yes", code=1).stderr


@on_every_store
@pytest.mark.slow
def test_component_and_job_are_removed_while_the_next_version_runs(stopped, url, store, shell):
    app = q.App("bank")
    app.singleton(type("Rate", (admin_app.Setting,), {}))

    @app.every(3600)
    async def fees(): ...

    with SyncRunning(lambda: app.run(url, store=store)):
        shell.run("status bank", code=1)
        declined = shell.run("remove bank Account", "--store", store, input="n\n", code=1)
        assert "2 keys, 1 item, 1 reminder, 0 messages" in declined.stderr
        assert shell.json("state get bank Account anna")["value"] == 5
        for target in ("Account", "Card", "Teller", "--job interest"):
            shell.run(f"remove bank {target}", "--store", store, input="y\n")
        until(lambda: shell.run("status bank", code=None).exit_code == 0)
        shell.run("state get bank jobs interest", code=1)
        assert "no record" in shell.run("remove bank --job interest -y", "--store", store, code=2).stderr
    with SyncRunning(lambda: admin_app.app.run(url, store=store)):
        assert shell.json("state get bank Account anna", code=1)["maps"] == []
        assert shell.json("reminders bank")["reminders"] == []
        assert shell.json("state get bank Rate")["value"] == 7


def test_last_job_takes_its_component_along(stopped, shell):
    shell.run("remove bank --job interest --yes")
    assert "jobs" not in shell.run("status bank", code=1).stdout


@on_every_store
def test_removed_app_leaves_nothing_and_can_start_anew(stopped, url, store, shell):
    with quorate.connect(url) as client:
        client.put(".quorate/app/bank2/secret", b"x")
        if store != "cluster":
            assert "--store" in shell.run("remove bank --yes", code=2).stderr
        assert shell.json("remove bank --yes", "--store", store)["keys"] == 4
        assert [row.key for row in client.range(prefix=".quorate/app/")] == [b".quorate/app/bank2/secret"]
    with SyncRunning(lambda: admin_app.app.run(url, store=store)) as worker:
        assert worker.call(Account.at("anna").credit(1)) == 1


def test_interrupted_removal_keeps_workers_out_until_it_is_repeated(stopped, url, shell, monkeypatch):
    async def fail(self):
        raise quorate.NoQuorum("gone")

    with monkeypatch.context() as patch:
        patch.setattr(Removal, "_delete_rows", fail)
        shell.run("remove bank Account --yes", code=1)
    with (
        pytest.raises(quorate.ConfigError, match="remove` has not finished"),
        SyncRunning(lambda: admin_app.app.run(url)),
    ):
        pass
    assert shell.json("remove bank Account --yes")["keys"] == 2


@on_every_store
@pytest.mark.parametrize("target", ["Account", ""])
def test_overtaken_removal_spares_the_state_of_new_workers(stopped, url, store, shell, monkeypatch, target):
    """The second of two removals finishes, and a worker writes again, while the first is held up."""
    holder, method = (Removal, "_delete_rows") if target else (StoppedApp, "update")
    original = getattr(holder, method)

    def remove_and_start_anew():
        async def remove():
            async with (
                quorate.aio.connect(url) as client,
                open_admin(client, "bank") as admin,
                open_removal(admin, store, target or None, None) as removal,
            ):
                await removal.run()

        asyncio.run(remove())
        with SyncRunning(lambda: admin_app.app.run(url, store=store)) as worker:
            worker.call(Account.at("anna").credit(1))

    async def held_up(self):
        monkeypatch.setattr(holder, method, original)
        await asyncio.to_thread(remove_and_start_anew)
        await original(self)

    monkeypatch.setattr(holder, method, held_up)
    assert "another command" in shell.run(f"remove bank {target} --yes", "--store", store, code=1).stderr
    with SyncRunning(lambda: admin_app.app.run(url, store=store)) as worker:
        assert worker.call(Account.at("anna").credit(1)) == 2
