"""``quorate app finalize``, and what becomes of a finalized app in the commands that copy or remove state."""

import json
import logging
import socket
from types import SimpleNamespace

import msgspec
import pytest

import quorate
import quorate.app as q
from app.admin.conftest import on_every_store
from app.support.apps.admin_app import Account, app
from app.support.fault_rig import until
from app.support.stored_rows import kinds
from quorate import Unsupported
from quorate.app.delivery import receipts
from quorate.app.placement.formats import FormatGuard
from quorate.app.placement.table import RECEIPTS, RELEASED, WORKERS, Worker
from quorate.app.sync import SyncRunning

FINALIZED = {"done": True, "finalized": True, "waiting_for": [], "released": 0, "kept": 0}
in_database = pytest.mark.parametrize("store", [pytest.param("postgres", marks=pytest.mark.slow)], indirect=True)


def run_once(url, store="cluster", app=app):
    """Start a worker and stop it. Return whether the app was finalized when the worker was ready."""
    with SyncRunning(lambda: app.run(url, store=store)) as worker:
        return worker._reconnect().watcher.table.is_finalized


def is_finalized(shell):
    return shell.json("status bank", code=None)["apps"][0]["finalized"]


def guard_of(running):
    return FormatGuard("bank", running.client, running.watcher)


@pytest.fixture
def old(url):
    """Writes and deletes the row of an older worker that hosts nothing, and whose port refuses connections."""
    key = f".quorate/app/bank/{WORKERS}old"
    with quorate.connect(url) as client, socket.socket() as port:
        port.bind(("127.0.0.1", 0))

        def join(format=3):
            worker = Worker("old", f"127.0.0.1:{port.getsockname()[1]}", "node", format=format)
            client.put(key, msgspec.json.encode(worker))

        yield SimpleNamespace(join=join, leave=lambda: client.delete(key))


def test_new_app_starts_finalized_without_a_word(worker, shell, caplog):
    guard = guard_of(worker._reconnect())
    assert guard.is_finalized
    worker.call(guard.require_finalized("a repair"))
    assert "finalized: yes" in shell.run("status bank", code=None).stdout
    assert shell.json("finalize bank -y") == FINALIZED
    assert not [record for when in ("setup", "call") for record in caplog.get_records(when) if "final" in record.msg]


@on_every_store
def test_command_asks_first_and_can_be_repeated(not_finalized, worker, shell, store, caplog):
    guard = guard_of(worker._reconnect())
    assert "cannot go back to Quorate 0.6" in shell.run("finalize bank", input="n\n", code=1).stderr
    if store != "cluster":
        assert "--store" in shell.run("finalize bank -y", code=2).stderr
    assert "finalized: no; `quorate app finalize bank`" in shell.run("status bank", code=None).stdout
    assert not guard.is_finalized
    with pytest.raises(Unsupported, match="a repair needs a finalized app: run `quorate app finalize bank`"):
        worker.call(guard.require_finalized("a repair"))

    assert "bank is finalized" in shell.run(f"finalize bank --store {store}", input="y\n").stdout
    worker.call(guard.require_finalized("a repair"))
    assert guard.is_finalized
    assert shell.json(f"finalize bank -y --store {store}") == FINALIZED
    worker.call(until(lambda: caplog.text.count("the app bank is now finalized"), 1))


def test_command_releases_receipts(not_finalized, worker, shell, monkeypatch):
    monkeypatch.setattr(receipts, "RELEASE_SECONDS", 0.01)
    running = worker._reconnect()

    async def leave_receipt():
        await running.client.delete(RECEIPTS)  # as in an app that Quorate 0.2 has created
        await until(lambda: running.watcher.table.receipts, b"")
        await Account.at("anna").pay("ben", 1)
        await until(Account.at("ben").balance, 1)
        await until(has_message, False)

    async def has_message():
        return "message" in await kinds(running)

    worker.call(leave_receipt())
    assert shell.json("finalize bank -y") == FINALIZED | {"released": 1}


@pytest.mark.parametrize("format", [2, 3])
def test_worker_finalizes_when_the_last_old_one_has_left(not_finalized, worker, shell, old, caplog, format):
    caplog.set_level(logging.INFO, "quorate.app")
    running = worker._reconnect()
    guard, table = guard_of(running), running.watcher.table
    worker.call(running.client.delete(RECEIPTS))
    old.join(format)
    assert shell.json("finalize bank -y") == FINALIZED | {"finalized": False, "waiting_for": ["old"]}
    assert "finalized: not yet; waiting for old" in shell.run("status bank", code=None).stdout
    worker.call(until(lambda: "will be finalized when these older workers have left: old" in caplog.text))
    with pytest.raises(Unsupported, match="bank still waits for its older workers: upgrade or stop old"):
        worker.call(guard.require_finalized("a repair"))
    assert not guard.is_finalized
    assert table.format <= format

    old.leave()
    worker.call(until(lambda: "the app bank is now finalized" in caplog.text))
    assert (guard.is_finalized, table.format, table.receipts) == (True, 7, RELEASED)


def test_next_worker_finalizes_if_none_saw_the_old_one_leave(not_finalized, shell, url, old):
    assert not run_once(url)
    old.join()
    shell.run("finalize bank -y")
    old.leave()
    assert "waiting for a worker of this release" in shell.run("status bank", code=None).stdout
    assert run_once(url)


def test_app_is_not_finalized_beside_an_old_worker_with_other_components(worker, old):
    guard = guard_of(worker._reconnect())
    assert guard.is_finalized
    old.join()
    worker.call(until(lambda: guard.is_finalized, False))
    old.leave()
    worker.call(until(lambda: guard.is_finalized))


@on_every_store
@pytest.mark.parametrize("is_wanted", [False, True])
def test_copies_keep_the_state_of_finalization(not_finalized, shell, url, store, tmp_path, is_wanted):
    run_once(url, store)
    if is_wanted:
        shell.run(f"finalize bank -y --store {store}")
    shell.run(f"export bank --store {store}", str(tmp_path / "bank"))
    assert json.loads((tmp_path / "bank").read_text().splitlines()[0])["version"] == (6 if is_wanted else 1)
    shell.run(f"migrate bank --store {store} --to-url {url}-migrated --to-store cluster")
    shell.run(f"migrate bank --store {store} --slots Account=3")
    assert is_finalized(shell) == is_wanted
    shell.url = f"{url}-migrated"
    assert is_finalized(shell) == is_wanted
    shell.url = f"{url}-imported"
    shell.run("import bank", str(tmp_path / "bank"))
    assert (is_finalized(shell), run_once(shell.url)) == (is_wanted, is_wanted)


@in_database
@pytest.mark.parametrize("way", ["never", "new app", "command", "worker", "import", "removal"])
def test_adopted_database_tells_whether_the_app_is_finalized(request, shell, url, store, old, tmp_path, way):
    if way in ("never", "command", "worker"):
        request.getfixturevalue("not_finalized")
    run_once(url, "cluster" if way == "import" else store)
    if way == "command":
        shell.run(f"finalize bank -y --store {store}")
    elif way == "worker":
        old.join()
        shell.run(f"finalize bank -y --store {store}")
        old.leave()
        run_once(url, store)
    elif way == "import":
        shell.run("export bank", str(tmp_path / "bank"))
        shell.run(f"import bank --replace --store {store}", str(tmp_path / "bank"))
    elif way == "removal":
        shell.run(f"remove bank Card -y --store {store}")
    shell.url = f"{url}-new"
    shell.run(f"adopt bank --store {store}")
    assert is_finalized(shell) == run_once(shell.url, store) == (way != "never")


def test_app_stays_finalized_without_its_components_until_it_is_removed(not_finalized, shell, url):
    def declare(name):
        app = q.App("bank")

        @app.sharded(slots=1, name=name)
        class Empty(q.Component[str]):
            pass

        return app

    run_once(url, app=declare("First"))
    shell.run("finalize bank -y")
    shell.run("remove bank First -y")
    assert run_once(url, app=declare("Second"))
    shell.run("remove bank -y")
    assert not run_once(url, app=declare("Third"))
