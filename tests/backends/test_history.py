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


def test_burst_in_a_large_range_is_kept_until_it_is_read(monkeypatch):
    monkeypatch.setattr("quorate.backends.history.EVENTS_MAX", 10)
    mirror = Mirror(b"", b"", key_events, 1, every_change=True)
    mirror.reset([KeyRow(b"%d" % number, b"", 1, 1, 1) for number in range(100)], 1, 1)
    mirror.changed([KeyRow(b"%d" % number, mod_revision=2) for number in range(50)], 2)
    assert [event.last_of_revision for event in mirror.ask(1, 0.0).wait().events] == [False] * 49 + [True]
    mirror.ask(2, 0.0)
    assert len(mirror._events) == 10
    for revision in range(3, 200):
        mirror.changed([KeyRow(b"99", b"", 1, revision, revision)], revision)
    assert len(mirror._events) == 10 + 50
