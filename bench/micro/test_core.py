"""The README's micro-benchmarks: six operations of the compiled core, next to a peer or plain Python.

    pytest -q bench/micro/test_core.py --benchmark-columns=median,iqr

Every time in the output is the processor time of one operation, including the Python loop that calls it. All rings
hash with XXH3, which is faster than the MD5 that uhashring uses by default.
"""

from __future__ import annotations

import asyncio
import itertools
import struct
import time
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from uhashring import HashRing
from xxhash import xxh3_64_intdigest

import quorate
import quorate.aio
from quorate.raft import RaftLog
from quorate.ring import Ring
from quorate.ring.reference import ReferenceRing
from quorate.storage import DataDirectory, Log, Storage

NODES = [f"node-{number:04d}" for number in range(100)]
VNODES = 160
TASKS = 64
OPERATIONS = len(NODES) * VNODES
"""In each round of every benchmark. A single operation would take less time than reading the clock."""
KEYS = [f"user:{number:011d}" for number in range(OPERATIONS)]
PAYLOADS = [b"%064d" % number for number in range(OPERATIONS)]
BATCH_ENTRIES = 1000
BATCHES = [PAYLOADS[start : start + BATCH_ENTRIES] for start in range(0, OPERATIONS, BATCH_ENTRIES)]
RINGS: dict[str, Callable[[], Any]] = {
    "Quorate": lambda: Ring(NODES, vnodes=VNODES),
    "uhashring": lambda: HashRing(NODES, vnodes=VNODES, hash_fn=lambda key: xxh3_64_intdigest(key.encode())),
    "plain Python": lambda: ReferenceRing(dict.fromkeys(NODES, 1.0), vnodes=VNODES),
}


class ListLog:
    """A minimal log in plain Python. It keeps a reference to each payload, while RaftLog copies it."""

    def __init__(self) -> None:
        self.entries: list[tuple[int, bytes]] = []
        self.last_term = 0

    def append(self, term: int, data: bytes) -> int:
        if term < self.last_term:
            raise ValueError(f"invalid term {term}: expected at least {self.last_term}")
        self.last_term = term
        self.entries.append((term, data))
        return len(self.entries)


def clock_per_operation() -> float:
    """A clock that is OPERATIONS times slower, so that pytest-benchmark reports one operation instead of a round."""
    return time.thread_time() / OPERATIONS


def clock_of_all_threads() -> float:
    """The same for work in which the log's writer thread takes part."""
    return time.process_time() / OPERATIONS


def measure(benchmark: Any, one_round: Callable[[], Any], rounds: int = 15) -> Any:
    return benchmark.pedantic(one_round, rounds=rounds, warmup_rounds=1)


@pytest.mark.benchmark(group="look up one key in a ring of 100 nodes", timer=clock_per_operation)
@pytest.mark.parametrize("library", RINGS)
def test_ring_lookup(benchmark: Any, library: str) -> None:
    ring = RINGS[library]()
    look_up = ring.get_node if library == "uhashring" else ring.node
    owners = measure(benchmark, lambda: [look_up(key) for key in KEYS])
    assert set(owners) == set(NODES)


@pytest.mark.benchmark(group="hash one vnode and sort it into a new ring", timer=clock_per_operation)
@pytest.mark.parametrize("library", RINGS)
def test_vnode_hashing(benchmark: Any, library: str) -> None:
    ring = measure(benchmark, RINGS[library])
    assert (ring.get_node(KEYS[0]) if library == "uhashring" else ring.node(KEYS[0])) in NODES


@pytest.mark.benchmark(group="append one entry of 64 bytes to the Raft log in memory", timer=clock_per_operation)
@pytest.mark.parametrize("log_class", [RaftLog, ListLog], ids=["Quorate", "plain Python"])
def test_log_append(benchmark: Any, log_class: type[RaftLog | ListLog]) -> None:
    def fill() -> int:
        append = log_class().append
        for payload in PAYLOADS:
            index = append(1, payload)
        return index

    assert measure(benchmark, fill) == OPERATIONS


in_batches = pytest.mark.benchmark(
    group="append, checksum and write one entry in a batch of 1,000, without syncing", timer=clock_of_all_threads
)


@in_batches
@pytest.mark.parametrize("library", ["Quorate"])
def test_batched_append(benchmark: Any, library: str, tmp_path: Path) -> None:
    """The two logs of a node. Passing the entries from Python costs a copy that a node does not make."""

    def fill() -> int:
        memory = RaftLog()
        for batch in BATCHES:
            memory.append_many(1, batch)
            disk.wait(disk.append(zip(itertools.repeat(1), batch)))
        return memory.last_index

    Storage(tmp_path / "node", node=1).close()
    with DataDirectory(tmp_path / "node") as directory, Log(directory, sync=False) as disk:
        assert measure(benchmark, fill) == OPERATIONS
        assert disk.last[1] >= OPERATIONS


@in_batches
@pytest.mark.parametrize("library", ["plain Python"])
def test_batched_append_in_python(benchmark: Any, library: str, tmp_path: Path) -> None:
    pack_head, pack_checksum = struct.Struct("<IQQ").pack, struct.Struct("<I").pack

    def fill() -> int:
        memory: list[tuple[int, bytes]] = []
        for batch in BATCHES:
            records = [pack_head(len(data), 1, index) + data for index, data in enumerate(batch, len(memory) + 1)]
            memory += zip(itertools.repeat(1), batch)
            disk.write(b"".join([pack_checksum(zlib.crc32(record)) + record for record in records]))
        return len(memory)

    with (tmp_path / "log").open("wb", buffering=0) as disk:
        assert measure(benchmark, fill) == OPERATIONS


@pytest.mark.benchmark(group="get one key from a node in this process", timer=clock_per_operation)
@pytest.mark.parametrize("library", ["Quorate"])
def test_local_read(benchmark: Any, library: str) -> None:
    with quorate.local() as client:
        client.put_many(zip(KEYS, PAYLOADS, strict=True), timeout=60)
        rows = measure(benchmark, lambda: [client.get(key, consistency="local") for key in KEYS])
    assert [row.value for row in rows] == PAYLOADS


@pytest.mark.benchmark(group="acquire and release a new lock, in one of 64 tasks", timer=clock_per_operation)
@pytest.mark.parametrize("library", ["Quorate"])
def test_lock(benchmark: Any, library: str) -> None:
    orders = itertools.count()

    async def repeat(client: quorate.aio.Client) -> None:
        for _ in range(OPERATIONS // TASKS):
            async with client.lock(f"order/{next(orders)}") as lock:
                assert lock.held

    async def one_round() -> None:
        async with quorate.aio.local() as client:
            await asyncio.gather(*(repeat(client) for _ in range(TASKS)))

    measure(benchmark, lambda: asyncio.run(one_round()), rounds=3)
