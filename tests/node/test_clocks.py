"""No thread waits by the wall clock: after a change of that clock, a wait could take a day or no time at all.

Long waits include the time for which the machine sleeps.
"""

from __future__ import annotations

import contextlib
import re
import sys
from pathlib import Path

import pytest

import quorate
from node.clusters import until
from quorate.node._node import poller_kind

SOURCE = Path(__file__).parents[2] / "src" / "quorate"
SOURCES = sorted([*SOURCE.rglob("*.pyx"), *SOURCE.rglob("*.pxi")])
WAITING = [path for path in SOURCES if "condition_wait_until(" in path.read_text(encoding="utf-8")]


@pytest.mark.parametrize("path", WAITING, ids=lambda path: path.name)
def test_timed_waits_do_not_use_the_wall_clock(path: Path) -> None:
    assert "CLOCK_REALTIME" not in path.read_text(encoding="utf-8")


@pytest.mark.skipif(not WAITING, reason="the sources are not installed")
def test_sources_with_timed_waits_are_found() -> None:
    assert {"snapshot_files.pxi", "wal.pxi"} <= {path.name for path in WAITING}
    assert "setclock(&attributes, CLOCK_MONOTONIC)" in (SOURCE.parents[1] / "csrc/system.h").read_text(encoding="utf-8")


def boot_time_timers() -> list[str]:
    """Return this process's active timers on CLOCK_BOOTTIME, which continues while the machine sleeps."""
    timers = []
    for path in Path("/proc/self/fdinfo").iterdir():
        with contextlib.suppress(OSError):
            text = path.read_text(encoding="utf-8")
            if "clockid: 7" in text and not re.search(r"it_value: \(0, 0\)", text):
                timers.append(text)
    return timers


@pytest.mark.skipif(sys.platform != "linux" or poller_kind() != "epoll", reason="other builds have no such timers")
def test_idle_client_renews_its_session_by_a_clock_that_includes_sleep() -> None:
    with (
        quorate.Node("a", listen="127.0.0.1:0", durability="memory") as node,
        quorate.connect(f"quorate://{node.address}") as client,
        client.session(ttl=10),
    ):
        until(boot_time_timers)
