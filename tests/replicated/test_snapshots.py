"""The bounded log, the comparison of states, and the stored format."""

from __future__ import annotations

import json
import threading
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import xxhash

import quorate
from polling import until
from quorate import ReplicaStopped
from quorate.client.flow import Pause
from quorate.replicated import storage
from replicated.objects import HOME, Pool, PricedStock, Stock, compact, latest, stored


def test_log_stays_bounded(client: Any) -> None:
    for _ in range(20):
        with client.replicated("stock", Stock, log_bytes=1000, timeout=60) as replica:
            total = [replica.call(Stock.add, "pen") for _ in range(5)][-1]
        assert client.count() < 25
    assert total == 100


def test_log_stays_bounded_if_short_programs_close_only_their_clients(tmp_path: Path) -> None:
    with quorate.Node("a", data_dir=tmp_path) as node:
        for total in range(1, 61):
            with node.client() as client:
                assert client.count() < 30
                assert client.replicated("stock", Stock, log_bytes=1000, timeout=60).call(Stock.add, "pen") == total


def test_state_may_exceed_the_largest_value(threads: quorate.Client) -> None:
    notes = [letter * 800_000 for letter in "abcd"]
    with threads.replicated("stock", Stock, log_bytes=1 << 30, timeout=60) as replica:
        for note in notes:
            replica.submit(Stock.note, note)
    compact(threads)
    assert stored(threads).notes == notes


def test_entries_and_snapshots_adapt_to_low_limits() -> None:
    with quorate.local() as client:
        client.set_limits(value_bytes=1000, transaction_operations=8)
        with client.replicated("stock", Stock, timeout=60) as replica:
            futures = [replica.submit(Stock.note, "x" * 100) for _ in range(200)]
            assert [future.result() for future in futures] == list(range(1, 201))
        compact(client)
        assert len(stored(client).notes) == 200


@pytest.mark.parametrize("limit", [{"keys": 40}, {"store_bytes": 8000}])
def test_full_store_refuses_commands_until_the_replica_has_trimmed_its_log(limit: dict[str, int]) -> None:
    with quorate.local() as client, client.replicated("stock", Stock, timeout=60) as replica:
        client.set_limits(**limit)
        totals: list[int] = []
        with pytest.raises(quorate.LimitExceeded):
            totals.extend(replica.call(Stock.add, "pen") for _ in range(1000))
        until(lambda: not client.count(prefix=f"{HOME}live/log/"))
        assert replica.call(Stock.add, "pen") == len(totals) + 1 == stored(client).counts["pen"]


@pytest.mark.parametrize("read", range(1, 8))
def test_trim_between_the_reads_of_a_loader_loses_nothing(read: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(storage, "PAGE_ENTRIES", 2)
    monkeypatch.setattr(storage, "CHUNK_BYTES", 3)
    with quorate.Node("a", durability="memory") as node, node.client() as client, node.client() as loader:
        writer = client.replicated("stock", Stock, timeout=60)
        writer.call(Stock.add, "pen")
        compact(client)
        for _ in range(4):
            writer.call(Stock.add, "pen")
        reads, read_range = [], loader._core.backend.range

        def trim_and_read(*arguments: Any) -> Any:
            reads.append(arguments)
            if len(reads) == read:
                writer.call(Stock.add, "pen")
                compact(client)
                writer.call(Stock.add, "pen")
            return read_range(*arguments)

        monkeypatch.setattr(loader._core.backend, "range", trim_and_read)
        replica = loader.replicated("stock", Stock, timeout=60)
        assert len(reads) >= read
        assert latest(replica).counts == {"pen": 7}


@pytest.mark.parametrize("is_trimmed", [False, True])
def test_replica_catches_up_from_beyond_the_watch_history(is_trimmed: bool) -> None:
    with quorate.local() as client, client.replicated("stock", Stock, timeout=60) as paused:
        client.set_limits(history_events=4)
        with paused.read() as before, client.replicated("stock", Stock, timeout=60) as writer:
            for number in range(60):
                writer.call(Stock.note, str(number))
                if is_trimmed and number == 50:
                    compact(client)
        assert latest(paused).notes == [str(number) for number in range(60)]
        assert (latest(paused) is not before) == is_trimmed


@pytest.mark.parametrize(("method", "differs"), [(Stock.gamble, True), (Stock.tag, False)])
def test_random_command_is_reported_but_not_the_order_of_a_set(
    client: Any, caplog: pytest.LogCaptureFixture, method: Any, differs: bool
) -> None:
    with client.replicated("stock", Stock, timeout=60) as replica:
        replica.call(method)
        compact(client)
        replica.call(Stock.add, "pen")
    assert ("the replicas of 'stock' differ" in caplog.text) == differs
    assert ("differ in counts after command 1" in caplog.text) == differs


def test_replica_that_differs_continues_from_the_snapshot_without_going_back(
    client: Any, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_state, may_read = storage.Storage.read_state, threading.Event()

    def read_late(*arguments: Any) -> Any:
        while not may_read.is_set():
            yield Pause(0.005)
        return (yield from read_state(*arguments))

    monkeypatch.setattr(storage.Storage, "read_state", read_late)
    with client.replicated("stock", PricedStock, timeout=60) as replica:
        replica.call(Stock.add, "pen")
        with replica.read() as stock:
            stock.counts["pen"] = 100
        compact(client, PricedStock)
        replica.upgrade(2)
        assert replica.call(Stock.add, "pen") == 101
        may_read.set()
    with replica.read() as stock:
        assert (stock.counts, replica.index, replica.version) == ({"pen": 2}, 2, 2)
    assert "differ in counts after command 1" in caplog.text


def test_class_that_pops_from_a_set_is_refused(threads: quorate.Client) -> None:
    class Plain(Pool):
        @quorate.command
        def take(self) -> int:
            return self.free.pop()

    with pytest.raises(quorate.InvalidArgument, match=r"Plain.take calls pop\(\) on the set free"):
        threads.replicated("stock", Plain)


def test_hidden_pop_from_a_set_is_reported_and_replicas_agree_again(
    threads: quorate.Client, caplog: pytest.LogCaptureFixture
) -> None:
    with threads.replicated("stock", Pool, timeout=60) as replica:
        for number in range(4):
            replica.call(Pool.give, number)
        replica.call(Pool.give, replica.call(Pool.take))  # the set remembers where pop() has stopped
        compact(threads, Pool)
        replica.call(Pool.take)
        assert latest(replica) != stored(threads, Pool)
        compact(threads, Pool)
        until(lambda: latest(replica) == stored(threads, Pool))
    assert "differ in free" in caplog.text
    assert "order of a set" in caplog.text


@dataclass
class Archive(Stock):
    @quorate.command
    def fill(self, count: int) -> None:
        self.notes += [f"{number:01000}" for number in range(count)]


def test_50_megabytes_are_stored_compared_and_loaded() -> None:
    with quorate.local() as client, client.replicated("stock", Archive, timeout=100) as replica:
        replica.call(Archive.fill, 50_000)
        replica.call(Archive.gamble)
        compact(client, Archive)
        loaded = stored(client, Archive)
        assert sum(map(len, loaded.notes)) == 50_000_000
        until(lambda: latest(replica) == loaded)


@dataclass
class Loose:
    value: Any = float("nan")

    @quorate.command
    def set_count(self, item: str, count: Any) -> None:
        self.value = {count} if isinstance(count, str) else float("nan")  # the set would come back as a list


class Undeclared(Stock):
    @quorate.command
    def set_count(self, item: str, count: Any) -> None:
        self.last = count
        if count == 1:
            del self.last


@pytest.mark.parametrize("cls", [Stock, Loose, Undeclared])
def test_log_is_kept_while_a_snapshot_would_not_restore_the_state(
    threads: quorate.Client, caplog: pytest.LogCaptureFixture, cls: Any
) -> None:
    with threads.replicated("stock", cls, log_bytes=1, timeout=60) as replica:
        replica.call(cls.set_count, "pen", "many")
        until(lambda: "cannot take a snapshot" in caplog.text)
        assert stored(threads, cls) == latest(replica)
        until(lambda: replica.call(cls.set_count, "pen", 1) or threads.get(f"{HOME}live/snapshot"))


@pytest.mark.parametrize("part", ["live/log/", "data/"])
def test_missing_key_is_noticed(threads: quorate.Client, part: str) -> None:
    with threads.replicated("stock", Stock) as replica:
        replica.call(Stock.add, "pen")
        compact(threads)
        replica.call(Stock.add, "pen")
    threads.delete_range(prefix=HOME + part)
    with pytest.raises(ReplicaStopped, match="restore a backup"):
        stored(threads)


def test_format_1_is_read(threads: quorate.Client) -> None:
    """These bytes follow docs/internals/formats.md, and must never change."""

    def append(key: str, entry: bytes) -> None:
        puts = quorate.op.put(HOME + key, entry), quorate.op.put(f"{HOME}live/tail", key.encode())
        threads.transaction().then(*puts).commit()

    threads.put(f"{HOME}live/object", b'{"format":1,"id":"00112233aabbccdd","encoding":"msgpack","later":0}')
    append("live/log/z", b"\x01\x01\0\0\0\x0a\0\0\0\x93\xa3add\xa3pen\x05")
    revision = threads.put(f"{HOME}live/writer", b'{"token":"0123456789abcdef","log_bytes":147}')
    append("live/log/y", b"\x02\x02\0\0\0")
    state = b"\x81\xa6counts\x81\xa3pen\x05"
    threads.put(f"{HOME}data/{revision:016x}/0000000000000000", state[:4])
    threads.put(f"{HOME}data/{revision:016x}/0000000000000004", state[4:])
    place = {"revision": revision, "entries": 1, "last_entry": "live/log/z", "log_bytes": 147, "index": 1, "version": 1}
    content = {"size": 14, "checksum": xxhash.xxh3_64_hexdigest(state), "code": "", "commands": ["add"]}
    threads.put(f"{HOME}live/snapshot", json.dumps(place | content).encode())
    append("live/log/x", b"\x01\x02\0\0\0\x0a\0\0\0\x0c\0\0\0\x93\xa3add\xa3pen\x01\x93\xa5price\xa3pen\x63")
    with threads.replicated("stock", PricedStock) as replica:
        assert (latest(replica), replica.index, replica.version) == (PricedStock({"pen": 6}, prices={"pen": 99}), 3, 2)

    threads.put(f"{HOME}live/object", b'{"format":2}')
    with pytest.raises(quorate.Unsupported, match="upgrade Quorate"):
        stored(threads)
