"""The mirror of a watched range, without a service."""

from __future__ import annotations

import tracemalloc

from quorate.backends.history import Mirror, key_events
from quorate.backends.service import KeyRow


def test_change_does_not_copy_the_watched_range():
    mirror = Mirror(b"", b"", key_events, 0, every_change=True)
    mirror.reset([KeyRow(b"%05d" % number, b"old", 1, 1, 1) for number in range(20_000)], 1, 1)
    tracemalloc.start()
    try:
        mirror.changed([KeyRow(b"00007", b"new", 1, 2, 2)], 2)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert [event.value for event in mirror.ask(1, 0.0).wait().events] == [b"new"]
    assert peak < 20_000 * 8  # less than one pointer for each key
