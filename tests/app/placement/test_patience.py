"""The table that decides between waiting for an absent process and giving its attempts away."""

import math

import pytest

from quorate.app.core.records.processes import WorkerProcess
from quorate.app.placement.patience import Evidence, JoinableTime, decide

PROCESS = WorkerProcess("id", "w1", "host:1", lease=5.0, frozen_seconds=60.0)
NEVER = math.inf


@pytest.mark.parametrize(
    ("sign", "absent", "joinable", "time_limit", "verdict"),
    [
        ("ended", 0, 0, NEVER, "give away"),
        ("silent", 0, 10, NEVER, "give away"),
        ("silent", 3600, 9.9, NEVER, "rejoining"),
        ("alive", 3600, 9.9, 1, "rejoining"),
        ("unknown", 0, 9.9, NEVER, "rejoining"),
        ("unknown", 0, 3600, NEVER, "unknown"),
        ("unknown", 60, 3600, NEVER, "give away"),
        ("alive", 59.9, 3600, NEVER, "frozen"),
        ("alive", 60, 3600, NEVER, "give away"),
        ("alive", 3600, 59.9, NEVER, "frozen"),
        ("alive", 3600, 60, NEVER, "give away"),
        ("alive", 7.9, 3600, 8, "frozen"),
        ("alive", 8, 3600, 8, "overdue"),
        ("alive", 60, 3600, 8, "give away"),
    ],
)
def test_verdict(sign, absent, joinable, time_limit, verdict):
    assert decide(PROCESS, Evidence(sign, absent, joinable), time_limit) == verdict


def measure_after(*periods):
    """Look four times a second, except in a stall. A stall and an outage both break the contact."""
    joinable, now, contact = JoinableTime(PROCESS.lease, 0.0), 0.0, 0.01
    for kind, seconds in periods:
        for gap in [seconds] if kind == "stall" else [0.25] * (4 * seconds):
            now, contact = now + gap, max(contact, 0.01) + gap if kind == "contact" else 0.0
            result = joinable.measure(now, contact)
    return round(result)


def test_stalls_of_the_watching_worker_only_pause_the_time_to_come_back():
    assert measure_after(*[("stall", 4), ("contact", 3)] * 4) == 12
    assert measure_after(("contact", 8), ("stall", 8), ("outage", 1), ("contact", 3)) == 11  # it had to join again


def test_outage_starts_the_time_to_come_back_over():
    assert measure_after(("contact", 8), ("outage", 1), ("contact", 3)) == 3
    assert measure_after(("contact", 8), ("stall", 4), ("outage", 6), ("contact", 3)) == 3
    assert measure_after(("contact", 20), ("stall", 4), ("outage", 1)) == 0
