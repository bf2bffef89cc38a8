"""Reads in many threads while entries are applied: no partial entries, no step back in time, no freed memory."""

from __future__ import annotations

import random
import threading
import tracemalloc
from collections.abc import Callable

import pytest

from quorate.store import KeyValue, Reader, Snapshot, Store, Watch
from quorate.store import commands as c

PAIRS = 200


def run_with_readers(writer: Callable[[Callable[[], bool]], None], *readers: Callable[[threading.Event], None]) -> None:
    """Run the readers until the writer is done, and raise the first of their exceptions."""
    done = threading.Event()
    errors: list[BaseException] = []

    def run_reader(reader: Callable[[threading.Event], None]) -> None:
        try:
            reader(done)
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=run_reader, args=(reader,)) for reader in readers]
    for thread in threads:
        thread.start()
    try:
        writer(lambda: not errors)
    finally:
        done.set()
        for thread in threads:
            thread.join()
    if errors:
        raise errors[0]


def test_readers_see_whole_transactions_and_never_go_back() -> None:
    store = Store()
    reader = store.reader
    reads = [0, 0, 0]

    def write(going: Callable[[], bool]) -> None:
        index = 1
        random_ = random.Random(1)
        while going() and (index < 12_000 or min(reads) < 20):
            commands = []
            for _ in range(20):
                number = random_.randrange(PAIRS)
                value = b"%d" % random_.randrange(1000)
                parts = [c.do_put(f"left/{number}", value), c.do_put(f"right/{number}", value)]
                if random_.random() < 0.2:
                    parts = [c.do_delete(f"left/{number}"), c.do_delete(f"right/{number}")]
                commands.append(c.transaction([], parts))
            store.apply_batch(index, 1, commands, decode=False)
            index += len(commands)

    def read_ranges(done: threading.Event) -> None:
        last = 0
        while not done.is_set():
            rows, _ = reader.range()
            left = {row.key[5:]: (row.value, row.mod_revision) for row in rows if row.key.startswith(b"left/")}
            right = {row.key[6:]: (row.value, row.mod_revision) for row in rows if row.key.startswith(b"right/")}
            assert left == right
            newest = max((row.mod_revision for row in rows), default=0)
            assert reader.revision >= newest
            assert reader.revision >= last
            last = reader.revision
            reads[0] += 1

    def read_keys(done: threading.Event) -> None:
        random_ = random.Random(2)
        last: dict[int, int] = {}
        while not done.is_set():
            number = random_.randrange(PAIRS)
            row = reader.get(f"left/{number}")
            if row is not None:
                assert row.mod_revision >= last.get(number, 0)
                assert row.version >= 1
                last[number] = row.mod_revision
            assert reader.count("left/", "left0") <= PAIRS
            reads[1] += 1

    def save(done: threading.Event) -> None:
        while not done.is_set():
            with store.snapshot() as snapshot:
                data = b"".join(snapshot)
            copy = Store.restore([data])
            assert copy.reader.count("left/", "left0") == copy.reader.count("right/", "right0")
            assert copy.applied_index == copy.reader.revision
            reads[2] += 1

    run_with_readers(write, read_ranges, read_keys, save)
    store.reclaim()
    assert store.figures()["retired"] == 0


def test_value_lives_as_long_as_its_python_object() -> None:
    store = Store()
    store.apply(1, 1, c.put("k", b"first"))
    row = store.reader.get("k")
    for index in range(2, 2000):
        store.apply(index, 1, c.put("k", b"x" * (index % 300)))
    del store
    assert row is not None
    assert row.value == b"first"
    assert row == row
    assert "first" in repr(row)


def test_rows_have_equality_and_hash() -> None:
    store = Store()
    store.apply(1, 1, c.put("k", b"v"))
    one, same = store.reader.get("k"), store.reader.get(b"k")
    store.apply(2, 1, c.put("k", b"v"))
    other = store.reader.get("k")
    assert one == same
    assert hash(one) == hash(same)
    assert one != other
    assert one != "k"
    assert "…" in repr(_long(store))


def _long(store: Store) -> KeyValue | None:
    store.apply(3, 1, c.put("long", b"v" * 500))
    return store.reader.get("long")


@pytest.mark.parametrize("kind", [KeyValue, Reader, Snapshot, Watch])
def test_store_objects_cannot_be_created_directly(kind: type) -> None:
    with pytest.raises(TypeError, match="cannot be called"):
        kind()


def test_missing_rows_are_none() -> None:
    reader = Store().reader
    assert reader.get("k") is None
    assert reader.value("k") is None
    assert reader.session(1) is None
    assert reader.acquisition(1, 1) is None
    assert reader.permit("k") is None
    assert reader.range() == ([], False)
    assert repr(reader) == "Reader(revision=0, keys=0)"


def test_other_threads_run_while_a_large_range_becomes_objects() -> None:
    store, count = Store(), 40_000
    for number in range(count):
        store.apply(number + 1, 1, c.put(b"%0200d" % number, b""))
    kept: list[object] = []
    seen: list[int] = []

    def watch_memory(done: threading.Event) -> None:
        while not done.wait(0.0001):
            seen.append(tracemalloc.get_traced_memory()[0])

    def scan(is_well: Callable[[], bool]) -> None:
        # A result is freed in one step, so only a scan that is under way shows a part of one.
        for _ in range(50):
            before = tracemalloc.get_traced_memory()[0]
            kept.append(store.reader.range(keys_only=True))
            size = tracemalloc.get_traced_memory()[0] - before
            if any(size / 10 < memory - before < size * 9 / 10 for memory in seen):
                return
            seen.clear()
            kept.clear()
        pytest.fail("no other thread ran during a scan")

    tracemalloc.start()
    try:
        run_with_readers(scan, watch_memory)
    finally:
        tracemalloc.stop()
