"""The scan through which all background work reads the store."""

from types import SimpleNamespace

import pytest

from app.support.event_loop import in_event_loop
from quorate.app.state import scan


@pytest.mark.parametrize("count", [0, 1, 3, 4, 6])
@in_event_loop
async def test_scan_yields_each_key_once_and_rests_for_a_bounded_time(count, monkeypatch):
    keys, reads, rests, now = [b"a" + b"\0" * number for number in range(count)], [], [], [0.0]

    async def read(start, limit):
        reads.append(start)
        now[0] += 0.125
        return [key for key in keys if key >= start][:limit]

    async def sleep(seconds):
        rests.append(seconds)

    monkeypatch.setattr(scan, "time", SimpleNamespace(monotonic=lambda: now[0]))
    monkeypatch.setattr(scan, "asyncio", SimpleNamespace(sleep=sleep))
    seen, pages = [], scan.scan_keys(read, b"", 3)
    async for page in pages:
        seen += page
        await pages.rest(4.0 if len(seen) <= 3 else 100.0)
    assert (seen, len(reads), pages.is_done) == (keys, len(rests) + 1, True)
    assert rests == [0.5, scan.REST_SECONDS_MAX][: (count + 2) // 3]
