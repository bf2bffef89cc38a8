"""The speed and the memory of the store with a million keys.

    python -m bench store [--keys 1000000] [--json]

Times are the processor time of the working thread, so other processes matter little. On a busy machine, shared caches
can still double them. Keys have 16 bytes, values have 100, and the order is random. Memory is the resident set without
the interpreter and the list of keys.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import random
import tempfile
import threading
import time
from typing import Any

from common.processes import resident_bytes
from quorate.store import Store
from quorate.store import commands as c

BATCH = 1024
VALUE = b"v" * 100


class TimedStore:
    """A store. Calling this object applies a batch and returns the seconds of this thread's processor time."""

    def __init__(self) -> None:
        self.store = Store()
        self.index = 1

    def __call__(self, commands: list[bytes]) -> float:
        start = time.thread_time()
        self.store.apply_batch(self.index, 1, commands, decode=False)
        self.index += len(commands)
        return time.thread_time() - start

    def rate(self, batches: Any, share: float = 0.5) -> float:
        """Return the commands per second of the median batch, which ignores short bursts of other load."""
        took = sorted(self(batch) / len(batch) for batch in batches)
        return 1 / took[int(len(took) * share)]


def puts(keys: list[bytes], batch: int = BATCH) -> Any:
    for offset in range(0, len(keys), batch):
        yield [c.put(key, VALUE) for key in keys[offset : offset + batch]]


def numbered(keys: list[bytes], session: int) -> Any:
    """Yield batches of puts as a client with 512 outstanding commands numbers them."""
    number = 0
    for offset in range(0, len(keys), 256):
        commands = []
        for key in keys[offset : offset + 256]:
            number += 1
            commands.append(c.put(key, VALUE, session=session, number=number, mark=max(0, number - 512)))
        yield commands


def nanoseconds(call: Any, arguments: list[Any]) -> float:
    """Return the time of one call without the loop around it, from the fastest slice of the arguments."""
    best, empty = 1e9, 1e9
    for offset in range(0, len(arguments), 2000):
        sample = arguments[offset : offset + 2000]
        start = time.thread_time_ns()
        for argument in sample:
            call(argument)
        middle = time.thread_time_ns()
        for argument in sample:  # noqa: B007
            pass
        end = time.thread_time_ns()
        best, empty = min(best, (middle - start) / len(sample)), min(empty, (end - middle) / len(sample))
    return best - empty


def median_nanoseconds(call: Any, arguments: list[Any]) -> float:
    slices = sorted(nanoseconds(call, arguments[offset : offset + 2000]) for offset in range(0, len(arguments), 2000))
    return slices[len(slices) // 2]


def measure(count: int) -> dict[str, float]:
    figures: dict[str, float] = {}
    keys = [b"key/%012d" % number for number in range(count)]
    random.Random(1).shuffle(keys)
    gc.collect()
    before = resident_bytes(os.getpid())
    apply = TimedStore()
    apply([c.set_limits({18: 0, 19: 0})])  # the history of watches is measured separately
    figures["put, new keys, random order: per second"] = apply.rate(puts(keys))
    figures["memory: MB"] = (resident_bytes(os.getpid()) - before) / 1e6
    figures["memory of the tables by their own count: MB"] = (
        apply.store.figures()["bytes"] + apply.store.figures()["node_bytes"]
    ) / 1e6
    random.Random(2).shuffle(keys)
    sample = keys[: max(1, count // 2)]
    figures["put, existing keys, random order: per second"] = apply.rate(puts(sample))
    figures["the same, fastest tenth of the batches"] = apply.rate(puts(sample), 0.1)
    figures["put, existing keys, 4,000 keys: per second"] = apply.rate(puts(keys[:4000] * 50))
    apply([c.set_limits({18: 100_000, 19: 16 << 20})])
    figures["the same in random order with a history of 16 MiB: per second"] = apply.rate(puts(sample))
    apply([c.session_open(b"n" * 16, 10_000)])
    figures["the same, numbered in a session: per second"] = apply.rate(numbered(sample, apply.index - 1))
    apply([c.set_limits({18: 0, 19: 0})])

    reader = apply.store.reader
    figures["local read, hot: ns"] = nanoseconds(reader.get, [keys[0]] * 200_000)
    figures["local read of the value alone, hot: ns"] = nanoseconds(reader.value, [keys[0]] * 200_000)
    figures["local read of a million, random: ns"] = median_nanoseconds(reader.get, keys[:200_000])
    start = time.thread_time()
    next_key, scanned = b"", 0
    while True:
        rows, more = reader.range(next_key, limit=1000)
        scanned += len(rows)
        if not more:
            break
        next_key = rows[-1].key + b"\x00"
    figures["range scan in pieces of 1,000: keys per second"] = scanned / (time.thread_time() - start)
    start = time.thread_time()
    assert reader.count() == count
    figures["count of all: ms"] = (time.thread_time() - start) * 1e3

    # Another thread writes a snapshot to a file while this one applies entries at full speed.
    gc.collect()
    idle_bytes = resident_bytes(os.getpid()) - before
    quiet = [apply(batch) for batch in puts(sample[:100_000], 128)]
    start = time.thread_time()
    snapshot = apply.store.snapshot()
    figures["snapshot, start: ms"] = (time.thread_time() - start) * 1e3
    file = tempfile.TemporaryFile()  # noqa: SIM115
    took = [0.0]

    def save() -> None:
        start = time.thread_time()
        for chunk in snapshot:
            took[0] += time.thread_time() - start
            file.write(chunk)
            start = time.thread_time()
        os.fsync(file.fileno())

    thread = threading.Thread(target=save)
    thread.start()
    busy: list[float] = []
    while thread.is_alive():
        busy.extend(apply(batch) for batch in puts(random.sample(keys, 1280), 128))
    thread.join()
    figures["memory during a snapshot to a file: ratio"] = (resident_bytes(os.getpid()) - before) / idle_bytes
    figures["puts during it"] = 128 * len(busy)
    snapshot.close()
    after = [apply(batch) for batch in puts(sample[:100_000], 128)]
    figures["snapshot: MB"] = file.tell() / 1e6
    figures["snapshot, writing: MB/s"] = file.tell() / 1e6 / took[0]
    figures["longest batch of 128 puts, without a snapshot: ms"] = max(quiet) * 1e3
    figures["longest batch of 128 puts, during a snapshot: ms"] = max(busy) * 1e3
    figures["longest batch of 128 puts, while it is freed: ms"] = max(after) * 1e3
    while apply.store.reclaim():
        pass
    with apply.store.snapshot():
        for batch in puts(sample, 128):
            apply(batch)
        figures["memory when half of all keys are overwritten during one: ratio"] = (
            resident_bytes(os.getpid()) - before
        ) / idle_bytes
    file.seek(0)
    chunks = list(iter(lambda: file.read(1 << 20), b""))
    start = time.thread_time()
    restored = Store.restore(chunks)
    figures["restore: s"] = time.thread_time() - start
    assert restored.figures()["keys"] == count
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    figures = measure(arguments.keys)
    if arguments.json:
        print(json.dumps(figures))
        return
    for name, value in figures.items():
        print(f"{name:78} {value:14,.2f}" if value < 1000 else f"{name:78} {value:11,.0f}")
