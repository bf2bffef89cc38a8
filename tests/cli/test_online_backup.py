"""`quorate snapshot save --url`: one revision of a running cluster, and no file unless it is complete."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import quorate
from cli.running import PATIENCE, invoke, until
from node.client_wire import DONE, OVERLOADED, WireClient
from node.clusters import TIGHT, Cluster
from node.secret_files import quorate_secret
from quorate.cli.commands import snapshot
from quorate.cli.data.backup import save_running
from quorate.client.urls import parse_url
from quorate.engine.messages import Kind, backup_query
from quorate.node.memory import MIB, MemoryBudget
from quorate.storage._storage import open_reader
from quorate.store import Store

VALUES = {f"key/{number:02}": os.urandom(50_000) for number in range(60)}


def filled(cluster: Cluster) -> str:
    url = f"quorate://{cluster.leader().address}"
    with quorate.connect(url, timeout=PATIENCE) as client:
        client.put_many(VALUES)
    return url


@pytest.fixture
def one() -> Iterator[Cluster]:
    with Cluster(1) as cluster:
        yield cluster


def save(url: str, file: Path, halfway: Callable[[], object], timeout: float = PATIENCE) -> None:
    """Save a backup, and call a function once in the middle of it."""
    calls = [halfway]

    def progress(done: int, total: int) -> None:
        if calls and total / 2 < done < total:
            assert not file.exists()
            calls.pop()()

    save_running(parse_url(url), file, timeout=timeout, progress=progress)
    assert not calls


def values_in(file: Path) -> dict[str, bytes]:
    with open_reader(str(file)) as reader:
        store = Store.restore(reader.chunks())
    return {key: store.reader.value(key) for key in VALUES}


def test_node_runs_from_the_backup_of_a_running_cluster(one: Cluster, tmp_path: Path) -> None:
    saved = invoke("snapshot", "save", "--url", filled(one), "backup", "--json", cwd=tmp_path)
    assert json.loads(saved.stdout)["index"] > len(VALUES)
    assert os.listdir(tmp_path) == ["backup"]
    assert (tmp_path / "backup").stat().st_mode & 0o777 == 0o600
    assert invoke("snapshot", "restore", "backup", "a", "--name=a", cwd=tmp_path).exit_code == 0
    with quorate.Node("a", data_dir=tmp_path / "a") as node:
        assert {row.key.decode(): row.value for row in node.client().range(timeout=PATIENCE)} == VALUES


def test_writes_during_a_backup_are_not_part_of_it(one: Cluster, tmp_path: Path) -> None:
    url = filled(one)
    with quorate.connect(url, timeout=PATIENCE) as client:
        save(url, tmp_path / "backup", lambda: client.put_many(dict.fromkeys(VALUES, bytes(50_000))))
    assert values_in(tmp_path / "backup") == VALUES


def test_backup_begins_again_when_it_holds_more_than_a_memory_limit_allows(tmp_path: Path) -> None:
    changed = dict.fromkeys(VALUES, bytes(50_000))
    with Cluster(1, memory=TIGHT) as cluster, quorate.connect(url := filled(cluster), timeout=PATIENCE) as client:
        save(url, tmp_path / "few", lambda: client.put_many(list(changed.items())[:20]))
        assert values_in(tmp_path / "few") == VALUES
        save(url, tmp_path / "all", lambda: client.put_many(changed))
        assert values_in(tmp_path / "all") == changed


def test_backup_may_hold_a_whole_store_that_fits_the_memory_limit(tmp_path: Path) -> None:
    with Cluster(1, memory=MemoryBudget(64 * MIB)) as cluster:
        with quorate.connect(url := filled(cluster), timeout=PATIENCE) as client:
            save(url, tmp_path / "backup", lambda: client.put_many(dict.fromkeys(VALUES, bytes(50_000))))
        assert values_in(tmp_path / "backup") == VALUES


def test_memory_limit_ends_the_oldest_backup_when_all_together_hold_too_much() -> None:
    def outcome(reader: WireClient, offset: int) -> int:
        return reader.answer(reader.ask(Kind.QUERY, backup_query(offset))).outcome

    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster(1, memory=TIGHT))
        client = stack.enter_context(quorate.connect(filled(cluster), timeout=PATIENCE))
        readers = [stack.enter_context(WireClient(cluster.leader())) for _ in range(3)]
        for reader in readers:
            assert outcome(reader, 0) == DONE
            client.put_many(list(VALUES.items())[:18])
        assert [outcome(reader, 65_536) for reader in readers] == [OVERLOADED, DONE, DONE]
        assert outcome(readers[0], 0) == DONE


@pytest.mark.slow
def test_backup_begins_again_when_its_member_stops(tmp_path: Path) -> None:
    with Cluster() as cluster:

        def stop_sender() -> None:
            max(cluster.running, key=lambda node: node.status()["clients"]["bytes_sent"]).stop()

        save(filled(cluster), tmp_path / "backup", stop_sender, timeout=5)
    assert values_in(tmp_path / "backup") == VALUES
    assert os.listdir(tmp_path) == ["backup"]


@pytest.mark.slow
def test_failed_backup_leaves_no_file(one: Cluster, tmp_path: Path) -> None:
    with pytest.raises(quorate.NotHappened, match="was not written"):
        save(filled(one), tmp_path / "backup", one.leader().stop, timeout=5)
    assert os.listdir(tmp_path) == []


def test_terminated_backup_leaves_no_file(one: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot.Progress, "update", lambda *_, **__: signal.raise_signal(signal.SIGTERM))
    assert invoke("snapshot", "save", "backup", cwd=tmp_path, QUORATE_URL=filled(one)).exit_code == 143
    assert os.listdir(tmp_path) == []


def test_file_that_is_damaged_on_the_disk_does_not_get_its_name(one: Cluster, tmp_path: Path) -> None:
    def damage() -> None:
        with next(tmp_path.glob(".*/*/snapshots/*")).open("r+b") as file:
            file.seek(10_000)
            file.write(bytes(100))

    with pytest.raises(quorate.StorageError):
        save(filled(one), tmp_path / "backup", damage)
    assert os.listdir(tmp_path) == []


def test_file_that_appears_meanwhile_is_not_replaced(one: Cluster, tmp_path: Path) -> None:
    file = tmp_path / "backup"
    with pytest.raises(quorate.InvalidArgument, match="the file exists"):
        save(filled(one), file, lambda: file.write_text("other"))
    assert file.read_text() == "other"


def test_only_an_operator_can_save_a_backup(tmp_path: Path) -> None:
    key = tmp_path / "key"
    quorate_secret("new", key)
    quorate_secret("grant", "writer", "--secret", key, "--write", "", "-o", tmp_path / "writer")
    quorate_secret("grant", "admin", "--secret", key, "--operator", "-o", tmp_path / "admin")
    with Cluster(1, secret=key) as cluster:
        command = "snapshot", "save", "--url", f"quorate://{cluster.leader().address}", "backup"
        denied = invoke(*command, cwd=tmp_path, QUORATE_SECRET="writer")
        assert (denied.exit_code, "--operator" in denied.output) == (1, True)
        assert invoke(*command, cwd=tmp_path, QUORATE_SECRET="admin").exit_code == 0


def test_backups_are_limited_and_end_with_their_connections(one: Cluster) -> None:
    def outcome(client: WireClient, offset: int = 0) -> int:
        return client.answer(client.ask(Kind.QUERY, backup_query(offset))).outcome

    with ExitStack() as stack:
        clients = [stack.enter_context(WireClient(one.leader())) for _ in range(5)]
        assert [outcome(client) for client in clients] == [DONE] * 4 + [OVERLOADED]
        assert DONE not in (outcome(clients[0], 1), outcome(clients[4], 1))
        clients[0].socket.close()
        until(lambda: outcome(clients[4]) == DONE)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["."], "DIRECTORY FILE"),
        (["--url=unix:a", ".", "backup"], "DIRECTORY FILE"),
        (["backup"], "no cluster given"),
        (["--url=unix:a", "missing/backup"], "create it first"),
        (["--url=etcd://127.0.0.1:1", "backup"], "a Quorate cluster is needed"),
    ],
)
def test_mistakes_are_explained(tmp_path: Path, arguments: list[str], message: str) -> None:
    result = invoke("snapshot", "save", *arguments, cwd=tmp_path)
    assert result.exit_code == 2
    assert message in " ".join(result.output.split())
