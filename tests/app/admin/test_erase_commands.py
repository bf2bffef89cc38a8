"""``quorate app erase``."""

import time
import uuid

import msgspec
import pytest

import quorate
from app.admin.conftest import on_every_store
from app.support.apps.admin_app import Account, Card, app
from app.support.fault_rig import until
from app.support.stored_rows import mentions
from quorate.app.core.records.processes import WorkerProcess
from quorate.app.placement.table import PROCESSES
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


def test_import_counts_as_a_write(shell, url, tmp_path):
    with SyncRunning(lambda: app.run(url)) as worker:
        worker.call(Account.at("anna").pay("ben", 1))
    shell.run("export bank", str(tmp_path / "bank"))
    shell.url, before = f"{url}-copy", time.time()
    shell.run("import bank", str(tmp_path / "bank"))
    with SyncRunning(lambda: app.run(shell.url)) as worker:
        table = worker._reconnect().watcher.table
        assert table.imported_at >= before
        worker.call(until(Account.at("ben").balance, 1))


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
    with SyncRunning(lambda: app.run(url, store=store)) as worker:
        worker.call(Account.at("anna").credit(1))
    prefix, file = f".quorate/app/bank/{PROCESSES}", tmp_path / "bank"
    with quorate.connect(url) as client, quorate.connect(f"{url}-copy") as copy:
        shell.run(f"export bank {file} --store {store}")
        exported = file.read_bytes()
        client.put(f"{prefix}killed", msgspec.json.encode(WorkerProcess("killed", "w1", "unix:/none", 5, 60)))
        shell.run(f"{command.format(file=file, url=url)} --store {store}")
        assert (client.count(prefix=prefix), copy.count(prefix=prefix)) == (remains, 0)
        assert file.read_bytes() == exported
