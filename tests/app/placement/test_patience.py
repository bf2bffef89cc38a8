"""The table that decides between waiting for an absent process and giving its attempts away."""

import math

import pytest

from quorate.app.core.records.processes import WorkerProcess
from quorate.app.placement.patience import Evidence, decide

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
