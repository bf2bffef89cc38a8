"""Failures at every system call: acknowledged entries survive, and the errors are clear."""

from __future__ import annotations

import errno
import shutil
import time
from pathlib import Path

import pytest
from storage_support import SMALL, OpenLog, content, fill

from polling import until
from quorate import Overloaded, StorageError
from quorate.storage import DataDirectory, Faults, Log, Snapshots, Storage

OPERATIONS = ("open", "read", "write", "sync", "fsync", "rename", "unlink", "allocate", "truncate", "sync_directory")


def work(path: Path, faults: Faults | None, acknowledged: list[tuple[int, bytes]]) -> None:
    """Run a workload that uses every feature of the storage, and record each entry once it is durable."""
    with Storage(path, node=1, segment_bytes=SMALL, faults=faults) as storage:
        log = storage.log
        for i in range(14):
            data = bytes([i + 1]) * 600
            ticket = log.append([(1, data)], hard_state=(1, 1, i), timeout=4)
            log.wait(ticket)
            acknowledged.append((i + 1, data))
        writer = storage.snapshots.create(term=1, index=9, configuration=b"c", configuration_index=1, chunk_bytes=1024)
        writer.write(b"content" * 1000)
        writer.finish()
        log.wait(log.append(base=(1, 9)))
        acknowledged[:] = acknowledged[9:]
        until(lambda: not log.deleting or log.failed is not None)
        log.wait(log.append([(2, b"more")]))
        acknowledged.append((15, b"more"))
    with Storage(path, node=1, faults=faults) as storage:
        assert list(storage.content())


def calls_of_a_run(path: Path) -> dict[str, int]:
    faults = Faults()
    work(path, faults, [])
    return faults.calls


CODES = {"open": errno.EMFILE, "write": errno.ENOSPC, "allocate": errno.ENOSPC, "unlink": errno.EACCES}


@pytest.mark.parametrize("operation", OPERATIONS)
def test_acknowledged_entries_survive_failures_at_some_calls(tmp_path: Path, operation: str) -> None:
    fail_at_calls(tmp_path, operation, CODES.get(operation, errno.EIO), most=5)


@pytest.mark.slow
@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
@pytest.mark.parametrize("operation", OPERATIONS)
def test_acknowledged_entries_survive_failures_at_each_call(tmp_path: Path, operation: str, code: int) -> None:
    fail_at_calls(tmp_path, operation, code, most=100)


def fail_at_calls(tmp_path: Path, operation: str, code: int, *, most: int) -> None:
    count = calls_of_a_run(tmp_path / "count")[operation]
    assert count, "the workload never calls it"
    picked = sorted({1, count, *range(1, count, max(1, count // most))})
    raised = 0
    for call in picked:
        faults = Faults()
        faults.fail(operation, error=code, first=call, times=1)
        path = tmp_path / f"{operation}-{call}"
        acknowledged: list[tuple[int, bytes]] = []
        try:
            work(path, faults, acknowledged)
        except (StorageError, Overloaded) as error:
            raised += 1
            named = isinstance(error, Overloaded) or bool(error.file)
            assert named
        # The disk works again, and every acknowledged entry is still there.
        with Storage(path, node=1, segment_bytes=SMALL) as storage:
            kept = {index: data for index, _, _, data in storage.entries()}
            for index, data in acknowledged:
                if index > storage.restart.base[1]:
                    assert kept[index] == data, (operation, call)
            assert storage.restart.last[1] >= max((index for index, _ in acknowledged), default=0)
        shutil.rmtree(path)
    assert raised or operation in ("unlink", "truncate", "allocate")  # the keeper repeats these operations


@pytest.mark.parametrize("limit", [1, 100, 513])
def test_short_writes_are_continued(tmp_path: Path, limit: int) -> None:
    faults = Faults()
    faults.shorten("write", limit=limit, path="log/0")
    acknowledged: list[tuple[int, bytes]] = []
    work(tmp_path / "d", faults, acknowledged)
    with Storage(tmp_path / "d", node=1) as storage:
        assert [(entry[0], entry[3]) for entry in storage.entries()] == acknowledged


def test_failed_sync_is_final_and_not_repeated(open_log: OpenLog) -> None:
    faults = Faults()
    log = open_log(faults=faults)
    log.wait(log.append([(1, b"acknowledged")], hard_state=(1, 1, 1)))
    faults.fail("sync", error=errno.EIO, path=".log")
    ticket = log.append([(1, b"never acknowledged")])
    with pytest.raises(StorageError, match="fdatasync of the log failed with EIO") as caught:
        log.wait(ticket)
    assert caught.value.file
    assert caught.value.file.endswith("0000000000000001.log")
    assert caught.value.advice
    syncs = faults.calls["sync"]
    faults.clear()
    for _ in range(3):
        with pytest.raises(StorageError):
            log.append([(1, b"x")])
    assert log.completed == (1, 1, 1)
    assert log.failed is not None
    assert "failed" in repr(log)
    log.close()
    assert faults.calls["sync"] == syncs
    # The write may have reached the disk, so the last entry may exist, which Raft allows. The first entry must exist.
    assert (1, 1, 0, b"acknowledged") in open_log().recovered.entries()  # type: ignore[union-attr]


def test_slow_sync_batches_later_submissions(open_log: OpenLog) -> None:
    faults = Faults()
    log = open_log(faults=faults, segment_bytes=1 << 16)
    log.wait(log.append([(1, b"x")]))
    faults.slow("sync", seconds=0.3, times=1)
    first = log.append([(1, b"slow")])
    until(lambda: faults.calls["sync"] >= 3 or log.statistics["batches"] >= 2)
    began = time.monotonic()
    tickets = [log.append([(1, b"%d" % i)]) for i in range(100)]
    assert time.monotonic() - began < 5  # submitting does not wait for the disk
    assert log.completed[0] < tickets[0]
    log.wait(tickets[-1])
    assert log.completed[0] >= first
    assert log.statistics["batches"] <= 5


def append_many(log: Log, count: int, *, size: int, essential: bool = False) -> None:
    for _ in range(count):
        log.wait(log.append([(1, bytes(size))], essential=essential, timeout=0.3))


def accepts(log: Log, entry: tuple[int, bytes]) -> bool:
    try:
        ticket = log.append([entry])
    except Overloaded:
        return False
    log.wait(ticket)
    return True


def test_full_disk_refuses_entries_in_time_and_recovers(open_log: OpenLog) -> None:
    faults = Faults()
    log = open_log(faults=faults)
    until(lambda: faults.calls["fsync"] >= 3)  # the first segment, IDENTITY, the reserve
    faults.fail("allocate", error=errno.ENOSPC)
    fill(log, 1)  # no further: until the keeper has failed to make the next reserve, entries could fill this one
    until(lambda: log.full)
    assert "full" in repr(log)
    # Ordinary entries are refused at once, and essential ones use the reserve.
    with pytest.raises(Overloaded, match="free disk space"):
        log.append([(1, b"")])
    log.wait(log.append([(1, b"a release")], essential=True))
    log.wait(log.append(hard_state=(2, 1, 1), essential=True))
    assert log.failed is None
    before = content(log.read())
    # Compaction frees a segment, which is reused without new disk space.
    log.wait(log.append(base=(1, log.last[1] - 1), essential=True))
    until(lambda: not log.deleting)
    faults.clear()
    until(lambda: accepts(log, (2, b"y" * 500)))  # an attempt that began earlier may still fail
    assert log.read().last[1] == before[2][1] + 1
    assert open_log().report == []


def test_segment_is_zeroed_only_after_its_rename_is_durable(open_log: OpenLog) -> None:
    faults = Faults()
    faults.record()
    log = open_log(faults=faults)
    until(lambda: faults.calls["fsync"] >= 3)
    fill(log, 2)
    faults.fail("open", error=errno.ENOSPC, path="reserve.new")
    with pytest.raises(Overloaded):
        append_many(log, 50, size=500)
    until(lambda: log.full)
    faults.clear()
    # The keeper needs a new reserve, and makes it from the segment that compaction frees.
    faults.fail("sync_directory", times=1)
    log.wait(log.append(base=log.last, essential=True))
    until(lambda: not log.deleting and not log.full)
    changes = [(event[0], event[1].rpartition("/")[2], event[2].rpartition("/")[2]) for event in faults.events()]
    recycled = [n for n, event in enumerate(changes) if event[0] == "rename" and event[2] == "reserve.new"]
    assert recycled
    after = [
        event[0] for event in changes[recycled[0] + 1 :] if event[0] == "sync_directory" or event[1] == "reserve.new"
    ]
    assert after[0] == "sync_directory"


def test_essential_entries_are_refused_before_the_disk_is_completely_full(open_log: OpenLog) -> None:
    faults = Faults()
    log = open_log(faults=faults)
    until(lambda: faults.calls["fsync"] >= 3)
    faults.fail("allocate", error=errno.ENOSPC)
    with pytest.raises(Overloaded):
        append_many(log, 200, size=100, essential=True)
    assert log.failed is None
    done = log.completed[2]
    assert log.last == (1, done)
    faults.clear()
    until(lambda: not log.full)
    log.wait(log.append([(1, b"room again")]))
    assert open_log().last == (1, done + 1)


@pytest.mark.parametrize("code", [errno.EMFILE, errno.ENFILE, errno.EDQUOT, errno.EFBIG])
def test_log_continues_when_new_files_can_be_created_again(open_log: OpenLog, code: int) -> None:
    faults = Faults()
    log = open_log(faults=faults)
    until(lambda: faults.calls["fsync"] >= 3)
    faults.fail("open", error=code)
    with pytest.raises(Overloaded, match=r"no space|queue"):
        append_many(log, 50, size=500)
    assert log.failed is None
    faults.clear()
    until(lambda: not log.full)
    log.wait(log.append([(1, b"goes on")]))


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
def test_log_waits_for_space_when_only_its_writes_fail(open_log: OpenLog, code: int) -> None:
    """On file systems where each write needs new blocks, as on btrfs and ZFS, preallocation guarantees no space."""
    faults = Faults()
    log = open_log(faults=faults)
    log.wait(log.append([(1, b"before")]))
    faults.fail("write", error=code, path="0001.log")
    ticket = log.append([(1, b"waits" * 100)])
    until(lambda: log.full)
    with pytest.raises(Overloaded):
        log.append([(1, b"grows")])
    assert log.completed[0] < ticket
    assert log.failed is None
    faults.clear()
    log.wait(ticket)
    assert not log.full
    log.close()
    assert [entry[3] for entry in open_log().recovered.entries()] == [b"before", b"waits" * 100]  # type: ignore[union-attr]


def test_log_that_waits_for_space_can_be_closed(open_log: OpenLog) -> None:
    faults = Faults()
    log = open_log(faults=faults)
    faults.fail("write", error=errno.ENOSPC, path="0001.log")
    log.append([(1, b"never written")])
    until(lambda: log.full)
    log.close()
    faults.clear()
    assert open_log().last == (0, 0)


def test_interrupted_allocation_is_repeated(open_log: OpenLog) -> None:
    faults = Faults()
    faults.fail("allocate", error=errno.EINTR, times=2)
    log = open_log(faults=faults)
    log.wait(log.append([(1, b"x")]))
    assert faults.calls["allocate"] >= 3


def test_missing_space_for_the_first_segment_raises_an_error(tmp_path: Path) -> None:
    faults = Faults()
    faults.fail("allocate", error=errno.ENOSPC)
    with DataDirectory(tmp_path / "d", node=1, faults=faults) as directory:
        with pytest.raises(StorageError, match="ENOSPC"):
            Log(directory, segment_bytes=SMALL, faults=faults)
        faults.clear()
        with Log(directory, segment_bytes=SMALL, faults=faults) as log:
            log.wait(log.append([(1, b"x")]))


@pytest.mark.parametrize("operation", ["open", "write", "fsync", "rename", "sync_directory", "read", "unlink"])
def test_failed_snapshot_leaves_the_previous_one(tmp_path: Path, operation: str) -> None:
    failed = 0
    for call in range(1, 8):
        faults = Faults()
        with DataDirectory(tmp_path / str(call), node=1) as directory:
            snapshots = Snapshots(directory, faults=faults)
            old = snapshots.create(term=1, index=5, configuration=b"", configuration_index=0)
            old.write(b"old")
            old.finish()
            before = faults.calls[operation]
            faults.fail(operation, first=call, times=1)
            try:
                new = snapshots.create(term=1, index=9, configuration=b"", configuration_index=0, chunk_bytes=1024)
                new.write(b"new" * 2000)
                new.finish()
            except StorageError:
                failed += 1
            faults.clear()
            assert faults.calls[operation] >= before
            # One of the two snapshots is always complete, and the new one appears only when it is.
            assert snapshots.list()[0] == (1, 5) or snapshots.list() == [(1, 9)]
            with snapshots.open(index=snapshots.list()[0][1]) as reader:
                reader.prove()
                assert reader.read(0, 3) in (b"old", b"new")
    assert failed or operation == "unlink"
