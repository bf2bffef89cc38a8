"""Entries are read back from the segments while the log is being written."""

import random

import pytest
from storage_support import SMALL, fill

from polling import until
from quorate.errors import StorageError


@pytest.mark.parametrize("seed", range(3))
def test_fetch_returns_the_entries_that_were_not_replaced(open_log, seed):
    draw = random.Random(seed)
    log, entries, term = open_log(), [], 1
    for _ in range(150):
        if draw.random() < 0.15:
            term += 1
            del entries[max(0, len(entries) - draw.randrange(30)) :]
        added = [(term, draw.randbytes(draw.choice([0, 5, 300])), draw.randrange(2)) for _ in range(draw.randint(1, 6))]
        log.wait(log.append(added, first_index=len(entries) + 1))
        entries += [(index, term, kind, data) for index, (_, data, kind) in enumerate(added, len(entries) + 1)]
    assert len(log.segments) > 10
    first = 1
    for _ in range(300):
        if first > len(entries) or draw.random() < 0.3:
            first = draw.randint(1, len(entries))
        of_term = [entry for entry in entries[first - 1 :] if entry[1] == entries[first - 1][1]]
        max_bytes = draw.choice([0, 700, 1 << 20])
        fetched = log.fetch(first, of_term[-1][0], of_term[0][1], max_bytes)
        assert fetched == of_term[: len(fetched)]
        assert sum(len(entry[3]) for entry in fetched) <= max(max_bytes, len(fetched[0][3]))
        assert fetched == of_term or sum(len(entry[3]) for entry in of_term[: len(fetched) + 1]) > max_bytes
        first += len(fetched)


def test_entry_may_be_larger_than_a_block(open_log):
    log = open_log(segment_bytes=1 << 20)
    payloads = [random.Random(size).randbytes(size) for size in (10, 600_000, 262_100, 10, 700_000)]
    for payload in payloads:
        log.wait(log.append([(1, payload)]))
    assert [entry[3] for entry in log.fetch(1, 5, 1, 1 << 30)] == payloads


def test_fetch_stops_at_damage(open_log, tmp_path):
    log = open_log()
    fill(log, 2)
    with (tmp_path / "data/log/0000000000000001.log").open("r+b") as segment:
        segment.seek(SMALL // 2)
        segment.write(b"damage")
    intact = log.fetch(1, log.last[1], 1, 1 << 20)
    assert [entry[3] for entry in intact] == [bytes([number]) * 300 for number in range(4)]
    with pytest.raises(StorageError, match="reading entry 5 failed with EBADMSG"):
        log.fetch(5, log.last[1], 1, 1 << 20)


def test_fetch_fails_for_entries_that_are_deleted(open_log):
    log = open_log()
    fill(log, 3)
    log.fetch(1, 2, 1, 1 << 20)
    log.wait(log.append(base=log.last))
    until(lambda: len(log.segments) == 1)
    with pytest.raises(StorageError, match="ENOENT"):
        log.fetch(3, 4, 1, 1 << 20)
