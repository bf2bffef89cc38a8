"""How the log gets the zeros of its next segment, and how it deletes old ones while it is in use."""

import ctypes
import errno
import os

import pytest

from polling import until
from quorate._process.system import USES_LINUX
from quorate.storage import Faults

MIB = 1 << 20
LARGE = [(1, b"x" * 100_000)]
ZERO_RANGE = 0x10


def can_clear(folder):
    with (folder / "probe").open("wb") as file:
        return (
            USES_LINUX and ctypes.CDLL(None).fallocate(file.fileno(), ZERO_RANGE, *map(ctypes.c_int64, (0, MIB))) == 0
        )


def write_segments(log, entries, count):
    """Fill so many segments, and let snapshots cover them, so that they are recycled."""
    for _ in range(count):
        active = log.segments[-1]
        while log.segments[-1] == active:
            log.wait(log.append(entries))
        log.wait(log.append(base=log.last))


def count_extra_writes(faults, log, entries, segments):
    """Return the writes for each segment that are not those of batches."""
    before = faults.calls["write"] - log.statistics["batches"]
    write_segments(log, entries, segments)
    return (faults.calls["write"] - log.statistics["batches"] - before) / segments


@pytest.mark.parametrize("is_supported", [True, False])
def test_segments_for_large_batches_are_cleared_without_writing(open_log, tmp_path, is_supported):
    faults = Faults()
    log = open_log(segment_bytes=4 * MIB, faults=faults)
    if not is_supported:
        faults.fail("allocate", error=errno.EOPNOTSUPP)
    write_segments(log, LARGE, 2)
    # A change of segments writes a header and a seal. Filling one takes 16 writes.
    assert (count_extra_writes(faults, log, LARGE, 4) < 5) == (is_supported and can_clear(tmp_path))
    log.wait(log.append([(1, b"last")]))
    last = log.last
    # The recycled file has no old records behind the last one, or they would be taken for damage or for a torn write.
    log = open_log()
    assert (log.recovered.last, log.report, log.recovered.entries()[-1][3]) == (last, [], b"last")


def test_small_batches_fill_ahead_of_themselves(open_log):
    faults = Faults()
    log = open_log(segment_bytes=MIB, faults=faults)
    write_segments(log, LARGE, 3)
    log = open_log(faults=faults)
    faults.record()
    payloads = [bytes([1 + number]) * 4000 for number in range(100)]
    for payload in payloads:
        log.wait(log.append([(1, payload)]))
    written_end = 0
    for operation, path, _, offset, data in faults.events():
        if operation == "write" and path.endswith(".log"):
            assert not written_end or offset <= written_end
            written_end = max(written_end, offset + len(data))
    assert written_end > offset + len(data)
    assert [entry[3] for entry in open_log().recovered.entries()][-100:] == payloads


@pytest.mark.parametrize("user", ["reader", "link"])
def test_deleted_segment_stays_whole_for_its_other_users(open_log, tmp_path, user):
    log = open_log(segment_bytes=5 * MIB)
    while len(log.segments) < 4:
        log.wait(log.append(LARGE * 10))
    path, copy = tmp_path / "data/log/0000000000000002.log", tmp_path / "copy"
    content = path.read_bytes()
    if user == "link":
        os.link(path, copy)
    with open(path if user == "reader" else os.devnull, "rb") as reader:
        log.wait(log.append(LARGE, base=log.last))
        until(lambda: log.wait(log.append([(1, b"in use")])) and not log.deleting)
        assert not path.exists()
        assert (reader.read() if user == "reader" else copy.read_bytes()) == content


def test_entry_that_arrives_during_a_change_of_segments_does_not_wait_for_the_next_reserve(open_log, tmp_path):
    """If it did, the reserve would be filled without pauses, on all members at once."""
    faults = Faults()
    log = open_log(segment_bytes=MIB, faults=faults)
    log.wait(log.append(LARGE * 10))
    until((tmp_path / "data/log/reserve").exists)
    faults.slow("open", seconds=0.3, times=1, path="reserve.new")
    faults.slow("sync", seconds=0.3, first=3, times=1)  # after those of the new header and of the old seal
    log.append(LARGE, timeout=60)
    until(lambda: len(log.segments) == 2)
    log.wait(log.append(LARGE, timeout=0))
