"""Snapshots are canonical and consistent while the store changes. The parser restores an equal store and trusts no
input."""

from __future__ import annotations

import gc
import random
import weakref
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from effort import effort
from quorate.errors import Compacted, InvalidArgument, NodeFailed, Overloaded, StorageError
from quorate.store import Store
from quorate.store import commands as c
from quorate.store.views import Limit, PermitKind, SessionEnd
from store.driver import Driver


def filled_store(seed: int = 1, steps: int = 400, version: int = 3) -> Driver:
    """Return a store with rows in every table."""
    random_ = random.Random(seed)
    log = Driver()
    log.store.configure(1, 1, b"members")
    log.index = 1
    log.ok(c.set_version(version))
    sessions = [log.open(nonce, label=b"client-%d@host" % (nonce % 3)) for nonce in range(1, 6)]
    numbers = dict.fromkeys(sessions, 0)
    for _ in range(steps):
        session = random_.choice(sessions)
        numbers[session] += 1
        mark = max(0, numbers[session] - random_.randint(1, 5))
        numbered: dict[str, Any] = {"session": session, "number": numbers[session], "mark": mark}
        name, key = f"pool/{random_.randint(0, 3)}", f"k/{random_.randint(0, 60)}"
        pool: dict[str, Any] = {"name": name, "kind": PermitKind.SEMAPHORE, "capacity": 3}
        commands = [
            c.put(key, bytes(random_.randint(0, 90)), owned=random_.random() < 0.3, **numbered),
            c.delete(key, **numbered),
            c.acquire(acquisition=random_.randint(1, 6), units=random_.randint(1, 3), value=b"v", **pool, **numbered),
            c.cancel(acquisition=random_.randint(1, 6), **numbered),
            c.force_release(name, "why", **numbered),
        ]
        log.do(random_.choices(commands, [6, 2, 6, 4, 1])[0])
    return log


@pytest.fixture(scope="module")
def sample() -> bytes:
    data = filled_store().saved()
    figures = Store.restore([data]).figures()
    assert all(figures[table] for table in ("keys", "sessions", "results", "permits", "owned", "acquired"))
    return data


@pytest.mark.parametrize("seed", range(8))
def test_restored_store_is_equal_and_stays_equal(seed: int) -> None:
    log = filled_store(seed, version=1 + seed % 3)
    data = log.saved()
    other = Driver(Store.restore([data]))
    assert other.saved() == data
    assert other.store.limits == log.store.limits
    tables = ("keys", "sessions", "results", "permits", "idle", "owned", "acquired", "bytes")
    assert [other.store.figures()[table] for table in tables] == [log.store.figures()[table] for table in tables]
    for session in log.store.reader.sessions():
        for driver in (log, other):
            driver.ok(c.session_end(session.id, SessionEnd.EXPIRED))
    assert other.saved() == log.saved()


@pytest.mark.parametrize("size", [1, 7, 100, 4096])
def test_snapshot_can_be_read_in_chunks_of_any_size(sample: bytes, size: int) -> None:
    log = filled_store()
    with log.store.snapshot() as snapshot:
        chunks = []
        while chunk := snapshot.read(size):
            assert len(chunk) <= size
            chunks.append(chunk)
        assert snapshot.index == log.index
    assert b"".join(chunks) == sample
    assert Driver(Store.restore(chunks)).saved() == sample


def test_snapshot_does_not_change_while_entries_are_applied() -> None:
    log = filled_store()
    expected = log.saved()
    snapshots = [log.store.snapshot()]
    for number in range(3000):
        log.ok(c.put(f"k/{number % 97}", b"later"))
        if number % 5 == 0:
            log.ok(c.delete(f"k/{number % 31}"))
        if number == 1000:
            later = log.saved()
            snapshots.append(log.store.snapshot())
    assert b"".join(snapshots[0]) == expected
    assert b"".join(snapshots[1]) == later
    for snapshot in snapshots:
        snapshot.close()


def test_closing_a_snapshot_frees_its_old_rows() -> None:
    log = Driver()
    for number in range(2000):
        log.ok(c.put(f"{number:06}", bytes(50)))
    snapshot = log.store.snapshot()
    for number in range(2000):
        log.ok(c.put(f"{number:06}", bytes(50)))
    assert log.store.figures()["retired"] >= 2000
    snapshot.close()
    while log.store.reclaim():
        pass
    assert log.store.figures()["retired"] == 0


def test_snapshot_keeps_only_the_rows_that_it_contains() -> None:
    log = Driver()
    log.ok(c.put("k", bytes(50)))
    with log.store.snapshot():
        for _ in range(5000):
            log.ok(c.put("k", bytes(50)))
        assert log.store.figures()["retired"] < 20


def test_number_of_open_snapshots_is_bounded() -> None:
    log = filled_store()
    held = [log.store.snapshot() for _ in range(8)]
    with pytest.raises(Overloaded):
        log.store.snapshot()
    for snapshot in held:
        snapshot.close()
        snapshot.close()
    log.ok(c.put("k", b""))
    log.store.reclaim()
    log.store.snapshot().close()
    with pytest.raises(InvalidArgument):
        held[0].read()


def test_empty_store_can_be_saved_and_restored() -> None:
    data = Driver().saved()
    store = Store.restore([data])
    assert (store.applied_index, store.reader.count()) == (0, 0)
    store.apply(1, 1, c.put("k", b""))
    assert store.reader.count() == 1


def test_follower_replaces_its_state_by_a_snapshot() -> None:
    follower, leader = Driver(), filled_store()
    follower.ok(c.put("old", b"1"))
    follower.open(99)
    reader = follower.store.reader
    old = reader.get("old")
    watch = follower.store.watch(after=0)
    with pytest.raises(StorageError):
        follower.store.install([leader.saved()[:-1]])
    assert reader.get("old") is not None  # nothing has changed
    follower.store.install([leader.saved()])
    assert reader.get("old") is None
    assert old is not None
    assert old.value == b"1"
    assert reader.revision == leader.index
    assert follower.saved() == leader.saved()
    assert [view.nonce[0] for view in reader.sessions()] == [1, 2, 3, 4, 5]
    with pytest.raises(Compacted):
        watch.collect()
    follower.index = leader.index
    for driver in (follower, leader):
        driver.ok(c.put("new", b"2"))
        for view in driver.store.reader.sessions():
            driver.ok(c.session_end(view.id, SessionEnd.EXPIRED))
    assert follower.saved() == leader.saved()
    follower.store.reclaim()
    with pytest.raises(InvalidArgument, match="cannot install a snapshot at index 0"):
        follower.store.install([Driver().saved()])


def test_snapshots_readers_and_watches_keep_their_store_alive() -> None:
    snapshot = filled_store().store.snapshot()
    reader = filled_store().store.reader
    row = filled_store().store.reader.range()[0][0]
    watch = filled_store().store.watch(after=0)
    assert len(b"".join(snapshot)) > 100
    assert reader.count() > 0
    assert row.key.startswith(b"k/")
    assert watch.collect()


# ---- damage ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("cut", [0, 1, 8, 12, 46, 100, 250, 1000, -49, -9, -1])
def test_truncated_snapshot_is_refused(sample: bytes, cut: int) -> None:
    with pytest.raises(StorageError, match="damaged"):
        Store.restore([sample[:cut]])


def test_bytes_after_the_end_are_refused(sample: bytes) -> None:
    with pytest.raises(StorageError, match="follow its end") as caught:
        Store.restore([sample, b"x"])
    assert caught.value.offset == len(sample)


def test_row_with_a_huge_length_is_refused_early(sample: bytes) -> None:
    place = sample.index(b"k/") - 41  # the head of the first key's row
    assert sample[place] == 1
    for offset, claim in ((1, b"\xff\xff"), (3, b"\xff\xff\xff\xff")):
        data = sample[: place + offset] + claim + sample[place + offset + len(claim) :]
        with pytest.raises(StorageError, match="too long"):
            Store.restore([data[: place + 7]])


def test_snapshot_of_a_newer_format_is_refused(sample: bytes) -> None:
    with pytest.raises(NodeFailed, match="format 2"):
        Store.restore([sample[:8] + b"\x02" + sample[9:]])


@settings(max_examples=effort(300))
@given(st.data())
def test_damaged_snapshot_is_refused_or_gives_a_working_store(sample: bytes, data: st.DataObject) -> None:
    """A snapshot that passes the checks gives a store that can be saved and restored, and whose sessions can end."""
    damaged = bytearray(sample)
    for _ in range(data.draw(st.integers(1, 3))):
        place = data.draw(st.integers(0, len(sample) - 1))
        damaged[place] ^= data.draw(st.integers(1, 255))
    if data.draw(st.integers(0, 5)) == 0:
        a, b = sorted(data.draw(st.integers(0, len(sample))) for _ in range(2))
        del damaged[a:b]
    try:
        store = Store.restore([bytes(damaged)])
    except StorageError, NodeFailed:
        return
    log = Driver(store)
    assert Driver(Store.restore([log.saved()])).saved() == log.saved()
    if log.index > 1 << 62:
        return
    for session in store.reader.sessions():
        log.do(c.put("k/1", b"", session=session.id, owned=True))
        log.do(c.acquire("pool/1", session=session.id, acquisition=3, kind=PermitKind.SEMAPHORE, capacity=3))
        log.do(c.cancel(session=session.id, acquisition=1))
        log.do(c.session_end(session.id, SessionEnd.EXPIRED))
    figures = store.figures()
    assert (figures["owned"], figures["acquired"], figures["results"]) == (0, 0, 0)
    assert Driver(Store.restore([log.saved()])).saved() == log.saved()


def test_snapshot_contains_the_limits() -> None:
    log = Driver()
    log.ok(c.set_limits({Limit.KEYS: 77}))
    assert Store.restore([log.saved()]).limits[Limit.KEYS] == 77


@pytest.mark.parametrize("limit", range(1100, 1400, 20))
def test_size_limit_does_not_depend_on_batches(limit: int) -> None:
    entries = [
        c.set_limits({Limit.STORE_BYTES: limit}),
        c.session_open(b"n" * 16, 1000, label=b"a label"),
        c.put("k", b"x" * 1000),
        c.session_end(2, SessionEnd.EXPIRED),
        c.session_open(b"m" * 16, 1000),
        c.put("l", b"y" * 20),
    ]
    at_once, one_by_one = Store(), Store()
    results = at_once.apply_batch(1, 1, entries)
    assert results == [one_by_one.apply(index, 1, entry) for index, entry in enumerate(entries, 1)]
    assert b"".join(iter(at_once.snapshot().read, b"")) == b"".join(iter(one_by_one.snapshot().read, b""))


def test_open_snapshot_can_be_collected_in_a_cycle() -> None:
    """Its store has to outlive it. Only a sanitizer sees the write to freed memory that would follow otherwise."""

    class Holder:
        pass

    snapshot, holder = Store().snapshot(), Holder()
    holder.parts, reference = (snapshot, holder), weakref.ref(holder)
    del snapshot, holder
    gc.collect()
    assert reference() is None
