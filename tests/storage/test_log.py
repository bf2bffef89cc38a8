"""The public behavior of the log: which submissions it accepts, when they are durable, and what a restart reads."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from storage_support import SMALL, OpenLog, content, fill

from polling import until
from quorate import ConfigError, InvalidArgument, NodeFailed, StorageError
from quorate._process.system import wait_readable
from quorate.limits import ENTRY_BYTES_MAX
from quorate.storage import DataDirectory, Faults, Identity, Log


def test_log_keeps_its_content_over_a_restart(open_log: OpenLog) -> None:
    log = open_log()
    first = log.append([(1, b"a"), (2, b"", 1), (2, b"c" * 2000, 2)], hard_state=(2, 7, 1))
    second = log.append(hard_state=(3, None, 2))
    assert second == first + 1
    assert log.wait(second) == (2, 3)
    assert log.completed == (second, 2, 3)
    expected = ((3, 0, 2), (0, 0), (2, 3), [(1, 1, 0, b"a"), (2, 2, 1, b""), (3, 2, 2, b"c" * 2000)])
    assert content(log.read()) == expected
    log = open_log()
    assert log.recovered is not None
    assert content(log.recovered) == expected
    assert log.report == []
    assert log.last == (2, 3)


def test_entry_with_a_lower_index_replaces_the_later_ones(open_log: OpenLog) -> None:
    log = open_log()
    log.append([(1, b"one"), (1, b"two"), (1, b"three")])
    log.append([(2, b"other")], first_index=2)
    assert log.wait() == (2, 2)
    assert open_log().recovered.entries() == [(1, 1, 0, b"one"), (2, 2, 0, b"other")]  # type: ignore[union-attr]


def test_completion_reports_term_and_index(open_log: OpenLog) -> None:
    # The same index is written in two terms. Only (term, index) shows which of the two entries is durable.
    log = open_log()
    assert log.wait(log.append([(1, b"x"), (1, b"y")])) == (1, 2)
    assert log.wait(log.append([(3, b"z")], first_index=2)) == (3, 2)


def test_base_removes_entries_and_frees_segments(open_log: OpenLog) -> None:
    log = open_log()
    fill(log, 5)
    last = log.last
    before = log.segments
    log.wait(log.append(base=(1, last[1] - 3)))
    assert log.segments[0] > before[0]
    kept = [entry[0] for entry in log.read().entries()]
    assert kept == [last[1] - 2, last[1] - 1, last[1]]
    files = Path(str(log.directory.log_path))  # type: ignore[union-attr]
    until(lambda: not log.deleting)
    assert len(list(files.glob("*.log"))) == len(log.segments)
    log = open_log()
    assert log.recovered is not None
    assert (log.recovered.base, log.recovered.last) == ((1, last[1] - 3), last)
    fill(log, 3)  # reused segments work like new ones
    assert open_log().report == []


def test_reset_replaces_the_whole_log(open_log: OpenLog) -> None:
    log = open_log()
    fill(log, 2)
    log.append([(9, b"after")], reset=(8, 1000), hard_state=(9, 0, 1000))
    assert log.wait() == (9, 1001)
    expected = ((9, 0, 1000), (8, 1000), (9, 1001), [(1001, 9, 0, b"after")])
    assert content(log.read()) == expected
    assert content(open_log().recovered) == expected


def test_commit_index_is_written_after_its_entries(open_log: OpenLog) -> None:
    log = open_log()
    log.wait(log.append([(1, b"x")] * 3, hard_state=(1, 1, 3)))
    recovered = log.read()
    # Hard state before the entries, three entries, hard state after them, and the two records of opening the log.
    assert recovered.hard_state == (1, 1, 3)
    assert recovered.records == 3 + 5


def test_replaced_entries_are_never_marked_committed(open_log: OpenLog) -> None:
    """One submission replaces the last entries of a deposed leader by entries that are committed already.

    A commit index before the new entries would mark the old entries as committed.
    """
    log = open_log()
    log.wait(log.append([(1, b"kept"), (1, b"old"), (1, b"older")], hard_state=(1, 1, 1)))
    log.wait(log.append([(2, b"new")], first_index=2, hard_state=(2, 0, 2)))
    expected = [(1, 1, 0, b"kept"), (2, 2, 0, b"new")]
    again = open_log()
    assert again.recovered is not None
    assert (again.recovered.hard_state, again.recovered.entries()) == ((2, 0, 2), expected)
    again.wait(again.append([(2, b"a"), (2, b"b")]))
    again.wait(again.append(reset=(3, 3), hard_state=(3, 0, 3)))
    last = open_log().recovered
    assert last is not None
    assert (last.hard_state, last.base, last.entries()) == ((3, 0, 3), (3, 3), [])


@pytest.mark.parametrize(
    ("submission", "message"),
    [
        ({"hard_state": (4, 1, 2)}, "term of the hard state must not"),
        ({"hard_state": (5, 2, 2)}, "vote must not change"),
        ({"hard_state": (5, 1, 1)}, "commit index of the hard state must not"),
        ({"hard_state": (5, 1, 9)}, "after the last entry"),
        ({"entries": [(5, b"")], "first_index": 6}, "gap"),
        ({"entries": [(5, b"")], "first_index": 0}, "gap"),
        ({"entries": [(4, b"")]}, "terms of the entries must not"),
        ({"entries": [(6, b""), (5, b"")]}, "terms of the entries must not"),
        ({"entries": [(5, b"")], "first_index": 2}, "replace a committed one"),
        ({"base": (5, 9)}, "after the last entry"),
        ({"base": (5, 1), "reset": (5, 1)}, "together with reset"),
        ({"reset": (5, 1)}, "older than the commit index"),
        ({"entries": [(5, b"x" * SMALL)]}, "submission too large"),
        ({"entries": [(5, b"", 3)]}, "invalid entry kind 3"),
    ],
)
def test_invalid_submission_is_refused_and_changes_nothing(open_log: OpenLog, submission: dict, message: str) -> None:  # type: ignore[type-arg]
    log = open_log()
    log.wait(log.append([(5, b"a"), (5, b"b"), (5, b"c")], hard_state=(5, 1, 2)))
    before = content(log.read())
    with pytest.raises(InvalidArgument, match=message):
        log.append(**submission)
    assert content(log.read()) == before


def test_entries_up_to_the_size_limit_are_accepted(tmp_path: Path) -> None:
    with DataDirectory(tmp_path / "d", node=1) as directory, Log(directory) as log:
        log.wait(log.append([(1, b"\0" * ENTRY_BYTES_MAX)]), timeout=30)
        with pytest.raises(InvalidArgument, match="entry too large"):
            log.append([(1, b"\0" * (ENTRY_BYTES_MAX + 1))])
        assert log.read().entries()[0][3] == b"\0" * ENTRY_BYTES_MAX


def test_many_small_submissions_share_an_fsync(open_log: OpenLog) -> None:
    log = open_log(segment_bytes=1 << 20)
    for i in range(2000):
        ticket = log.append([(1, b"%d" % i)])
    log.wait(ticket)
    assert log.statistics["batches"] < 1900  # single batches would be 2000
    assert [entry[3] for entry in log.read().entries()] == [b"%d" % i for i in range(2000)]


def test_completion_is_signaled_through_a_file_descriptor(open_log: OpenLog) -> None:
    reading, writing = os.pipe()
    try:
        log = open_log(notify_fd=writing)
        ticket = log.append([(1, b"x")])
        while log.completed[0] < ticket:
            assert wait_readable([reading], 10), "no completion was signaled"
            os.read(reading, 8)
        log.close()
    finally:
        os.close(reading)
        os.close(writing)


def test_closed_log_refuses_entries(open_log: OpenLog) -> None:
    log = open_log()
    log.append([(1, b"accepted before closing")])
    log.close()
    log.close()
    with pytest.raises(NodeFailed, match="closed"):
        log.append([(1, b"x")])
    assert "closed" in repr(log)
    assert open_log().last == (1, 1)


def test_log_in_memory_follows_the_same_rules_without_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with Log(None, identity=Identity.new(node=1)) as log:
        assert not log.durable
        assert log.wait(log.append([(1, b"x")], hard_state=(1, 1, 1))) == (1, 1)
        assert log.wait(log.append([(1, b"x" * 5000)] * 10)) == (1, 11)
        assert log.wait(log.append(reset=(2, 50))) == (2, 50)
        with pytest.raises(InvalidArgument, match="gap"):
            log.append([(2, b"")], first_index=60)
    assert list(tmp_path.iterdir()) == []
    assert Identity.new(node=1).incarnation != Identity.new(node=1).incarnation


def test_second_process_gets_an_error_that_says_what_to_do(open_log: OpenLog) -> None:
    log = open_log()
    assert log.directory is not None
    code = f"from quorate.storage import DataDirectory; DataDirectory({str(log.directory.path)!r})"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert "ConfigError" in done.stderr
    assert f"process {os.getpid()}" in done.stderr
    assert "one node per host" in done.stderr
    with pytest.raises(ConfigError, match="already open in this process"):
        DataDirectory(log.directory.path)


def test_forked_child_cannot_use_the_log_or_hold_its_lock(open_log: OpenLog) -> None:
    log = open_log()
    assert log.directory is not None
    reading, writing = os.pipe()
    waiting, release = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            log.append([(1, b"x")])
            os.write(writing, b"it appended")
        except NodeFailed as error:
            os.write(writing, str(error).encode())
        finally:
            os.read(waiting, 1)
            os._exit(0)
    try:
        assert b"forked child" in os.read(reading, 1000)
        log.wait(log.append([(1, b"the parent goes on")]))
        log.close()
        log.directory.close()
        with DataDirectory(log.directory.path):  # while the child still lives
            pass
    finally:
        os.write(release, b"x")
        os.waitpid(child, 0)
        for fd in (reading, writing, waiting, release):
            os.close(fd)


def test_identity_is_checked(open_log: OpenLog, tmp_path: Path) -> None:
    open_log().close()
    with pytest.raises(StorageError, match="belongs to node 1, not 2"):
        open_log(node=2)
    with pytest.raises(StorageError, match="belongs to cluster"):
        DataDirectory(tmp_path / "data", cluster=b"another cluster!")


def test_segments_of_another_directory_are_refused(tmp_path: Path) -> None:
    for name in ("one", "two"):
        with DataDirectory(tmp_path / name, node=1) as directory, Log(directory, segment_bytes=SMALL) as log:
            log.wait(log.append([(1, b"x")]))
    segment = "log/0000000000000001.log"
    (tmp_path / "one" / segment).write_bytes((tmp_path / "two" / segment).read_bytes())
    with (
        DataDirectory(tmp_path / "one") as directory,
        pytest.raises(StorageError, match="another cluster, node or incarnation"),
    ):
        Log(directory)


def test_missing_log_or_identity_is_refused(open_log: OpenLog, tmp_path: Path) -> None:
    log = open_log()
    fill(log, 1)
    log.close()
    identity = (tmp_path / "data" / "IDENTITY").read_bytes()
    (tmp_path / "data" / "IDENTITY").unlink()
    with pytest.raises(StorageError, match="IDENTITY is missing"):
        open_log()
    (tmp_path / "data" / "IDENTITY").write_bytes(identity)
    for path in (tmp_path / "data" / "log").glob("*.log"):
        path.unlink()
    with pytest.raises(StorageError, match="the log is missing"):
        open_log()


@pytest.mark.parametrize("which", ["first", "middle", "last"])
def test_missing_segment_is_refused(open_log: OpenLog, tmp_path: Path, which: str) -> None:
    log = open_log()
    fill(log, 4)
    log.close()
    files = sorted((tmp_path / "data" / "log").glob("*.log"))
    {"first": files[0], "middle": files[2], "last": files[-1]}[which].unlink()
    with pytest.raises(StorageError, match="missing") as caught:
        open_log()
    assert caught.value.file
    assert caught.value.advice


def test_damaged_identity_file_is_refused() -> None:
    whole = Identity(cluster=b"0123456789abcdef", node=3, incarnation=77, name="näme").encode()
    assert Identity.decode(whole).name == "näme"
    for at in range(len(whole)):
        with pytest.raises(StorageError):
            Identity.decode(whole[:at])
        for bit in range(8):
            damaged = bytearray(whole)
            damaged[at] ^= 1 << bit
            with pytest.raises(StorageError):
                Identity.decode(bytes(damaged))
    newer = whole.replace(b"format 1", b"format 2")
    with pytest.raises(StorageError, match="Start the newer version"):
        Identity.decode(newer)


def test_new_directory_and_its_new_parents_are_synced(tmp_path: Path) -> None:
    faults = Faults()
    faults.record()
    with DataDirectory(tmp_path / "a" / "b" / "c", node=1, faults=faults):
        synced = {path for operation, path, *_ in faults.events() if operation == "sync_directory"}
    assert synced == {str(tmp_path / folder) for folder in ("", "a", "a/b", "a/b/c")}


def test_lock_works_on_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with DataDirectory(tmp_path / "d", node=1) as directory:
        Log(directory, segment_bytes=SMALL).close()

    def full(*_: object) -> int:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr("quorate.storage.directory.os.write", full)
        directory = DataDirectory(tmp_path / "d")
    with directory, pytest.raises(ConfigError, match="already open in this process"):
        DataDirectory(tmp_path / "d")
