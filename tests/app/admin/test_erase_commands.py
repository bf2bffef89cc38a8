"""``quorate app erase`` and ``release-receipts``."""

import asyncio
import time
import uuid

from app.admin.conftest import on_every_store
from app.support.apps.admin_app import Account, Card, app
from app.support.fault_rig import until
from app.support.stored_rows import mentions, rows
from quorate.app.delivery import receipts
from quorate.app.placement.table import RECEIPTS
from quorate.app.sync import SyncRunning

CARD = "00000000-0000-0000-0000-000000000007"


@on_every_store
def test_erase_asks_first_and_removes_the_key(shell, worker, caplog):
    running = worker._reconnect()
    worker.call(Account.at("anna").credit(5, "secret"))
    refused = shell.run("erase bank Account anna", input="n\n", code=1)
    assert "This erases Account anna with its value" in refused.stderr
    assert worker.call(Account.at("anna").balance()) == 5
    answer = shell.json("erase bank Account anna --yes")
    assert answer == {"done": True, "component": "Account", "key": "anna", "had_state": True}
    assert shell.json("state get bank Account anna --map notes/2026", code=None)["items"] == {}
    assert worker.call(Account.at("anna").balance()) == 0
    worker.call(until(lambda: mentions(running, "secret"), []))
    assert "check the spelling" in shell.run("erase bank Account anna", input="y\n").stderr
    assert "anna" not in caplog.text


def test_erase_comes_after_the_last_write_of_the_instance_and_rejects_bad_input(shell, worker):
    worker.call(Card.at(uuid.UUID(CARD)).limit())
    shell.run(f"erase bank Card {CARD} -y")
    assert shell.json(f"state get bank Card {CARD}", code=1)["has_value"] is False
    assert "expected UUID" in shell.run("erase bank Card seven -y", code=2).stderr
    assert "needs a key" in shell.run("erase bank Card -y", code=2).stderr
    assert "unknown component" in shell.run("erase bank Cart a -y", code=2).stderr


@on_every_store
def test_upgraded_app_releases_receipts_only_after_the_command(
    not_finalized, shell, worker, store, impatient, monkeypatch
):
    monkeypatch.setattr(receipts, "RELEASE_SECONDS", 0.01)
    monkeypatch.setattr(receipts, "WAITING_SECONDS", 0.01)
    running = worker._reconnect()
    table = running.watcher.table

    async def count(kind):
        return sum(row.kind == kind for row in await rows(running))

    async def prepare():
        await running.client.delete(RECEIPTS)  # as in an app that an older worker has created
        await until(lambda: table.receipts, b"")
        await Account.at("frozen").credit(-1)
        await asyncio.gather(*(Account.at("anna").pay(to, 1) for to in ("ben", "cleo", "frozen")))
        await until(lambda: count("failed"), 1)
        await until(lambda: count("message"), 0)

    worker.call(prepare())
    shell.run(f"release-receipts bank --store {store}", input="n\n", code=1)
    assert (worker.call(count("received")), table.format) == (3, 2)
    assert shell.json(f"release-receipts bank -y --store {store}") == {"done": True, "released": 3, "kept": 0}
    assert (worker.call(count("received")), table.format) == (1, 3)  # that of the message which was set aside
    shell.run("messages bank --drop all")
    worker.call(Account.at("anna").pay("ben", 1))
    worker.call(until(Account.at("ben").balance, 2))
    worker.call(until(lambda: count("received"), 0))
    assert shell.json(f"release-receipts bank -y --store {store}")["released"] == 0


def test_import_keeps_the_marker_and_the_release_of_receipts_and_counts_as_a_write(not_finalized, shell, url, tmp_path):
    with SyncRunning(lambda: app.run(url)) as worker:
        worker.call(Account.at("anna").pay("ben", 1))
    shell.run("export bank", str(tmp_path / "bank"))
    shell.url, before = f"{url}-copy", time.time()
    shell.run("import bank", str(tmp_path / "bank"))
    with SyncRunning(lambda: app.run(shell.url)) as worker:
        table = worker._reconnect().watcher.table
        assert (table.format, table.receipts, table.imported_at >= before) == (3, b"released", True)
        worker.call(until(Account.at("ben").balance, 1))
