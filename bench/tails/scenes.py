"""What happens to a cluster while the service is measured. Each scene is measured inside ``with stage.measured():``."""

from __future__ import annotations

import itertools
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass

from common.processes import stop
from tails.disk import wait_until_calm
from tails.systems import BULK_VALUE, GROUP, System

BULK_BYTES_PER_SECOND = 6.5e6
EXCUSED_SECONDS = 5.0
"""A slow leader has so long to hand over."""


@dataclass
class Stage:
    system: System
    groups: int
    seconds: float
    measured: Callable[[], AbstractContextManager[None]]

    def settle(self) -> None:
        """Let the effects of the writes end that only prepare a scene."""
        wait_until_calm(str(self.system.folder), min(self.seconds, 10.0))

    def repeat(self, every: float = 0.0, seconds: float = 0.0) -> Iterator[int]:
        """Count at this interval, or as fast as possible, until the time of the scene is over."""
        began = time.monotonic()
        for number in itertools.count():
            time.sleep(max(0.0, began + number * every - time.monotonic()))
            if number and time.monotonic() >= began + (seconds or self.seconds):
                return
            yield number

    def throttle(self, member: int, seconds: float) -> None:
        """Let a process run for only 10 ms in every 100, as under a processor quota."""
        process = self.system.servers[member]
        for _ in self.repeat(0.1, seconds):
            process.send_signal(signal.SIGSTOP)
            try:
                time.sleep(0.09)
            finally:
                process.send_signal(signal.SIGCONT)


def quiet(stage: Stage) -> None:
    """quiet"""
    with stage.measured():
        time.sleep(stage.seconds)


def writes(stage: Stage) -> None:
    """another client writes 6.5 MB a second"""
    with stage.measured():
        for _ in stage.repeat(5 * len(BULK_VALUE) / BULK_BYTES_PER_SECOND, 3 * stage.seconds):
            stage.system.write_bulk(5)


def leave_follower_behind(system: System, groups: int) -> int:
    """Stop a follower, and return it. It misses more than two snapshots, so the others drop entries that it needs."""
    member = system.follower()
    stop(system.servers[member])
    for _ in range(max(160_000_000, groups * GROUP * 400) // (100 * len(BULK_VALUE))):
        system.write_bulk(100)
    return member


def catch_up(stage: Stage) -> None:
    """a follower catches up"""
    system, member = stage.system, leave_follower_behind(stage.system, stage.groups)
    stage.settle()
    with stage.measured():
        system.start(member)
        system.leader()


def backup(stage: Stage) -> None:
    """a backup, and a comparison of the members"""
    with stage.measured():
        for _ in stage.repeat():
            stage.system.back_up()


def scan(stage: Stage) -> None:
    """a scan of all keys"""
    with stage.measured():
        for number in stage.repeat():
            stage.system.scan(number % stage.groups)


def restart(stage: Stage) -> None:
    """a rolling restart"""
    system = stage.system
    with stage.measured():
        for member in system.served:
            stop(system.servers[member])
            system.start(member)
            system.leader()
            time.sleep(stage.seconds / len(system.served))


def slow_follower(stage: Stage) -> None:
    """a follower runs for 10 ms in every 100"""
    member = stage.system.follower()
    with stage.measured():
        stage.throttle(member, stage.seconds)


def slow_leader(stage: Stage) -> None:
    """the leader runs for 10 ms in every 100, after the first 5 s"""
    stage.system.arrange(needs_served_leader=True)
    member = stage.system.leader()
    with stage.measured():
        stage.throttle(member, EXCUSED_SECONDS + stage.seconds)


def erase(stage: Stage) -> None:
    """all keys are erased, 10,000 at a time"""
    with stage.measured():
        for group in range(stage.groups):
            stage.system.erase(group)
            time.sleep(0.05)


SCENES = {
    scene.__name__.replace("_", "-"): scene
    for scene in (quiet, writes, catch_up, backup, scan, restart, slow_follower, slow_leader, erase)
}
"""The docstring of a scene is its title."""
