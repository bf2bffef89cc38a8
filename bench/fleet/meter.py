"""What one process has spent. A crowded machine inflates its processor time, but hardly changes the counts."""

from __future__ import annotations

import contextlib
import cProfile
import os
import resource
import socket
import struct
import time
from typing import NamedTuple

DATA_SEGMENTS = struct.Struct("156xI")
"""``tcpi_data_segs_out`` in Linux's ``struct tcp_info``."""


class Cost(NamedTuple):
    processor_ms: float
    calls: float
    """Calls of Python functions in the thread of the event loop. Compiled functions do not count."""
    messages: float
    """TCP segments with data, to workers and to the store. Requests that are written together count once."""
    wakeups: float
    """How often a thread went to sleep, and so had to be woken."""

    def times(self, factor: float) -> Cost:
        return Cost(*(factor * value for value in self))

    def minus(self, other: Cost) -> Cost:
        return Cost(*(mine - theirs for mine, theirs in zip(self, other, strict=True)))


def count_segments() -> dict[int, int]:
    """Return the segments that each open connection has sent, by its inode."""
    segments = {}
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # it is not a TCP socket
            connection = socket.socket(fileno=descriptor)
            try:
                info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, DATA_SEGMENTS.size)
            finally:
                connection.detach()
            (segments[os.fstat(descriptor).st_ino],) = DATA_SEGMENTS.unpack(info)
    return segments


class Meter:
    """Measures from its creation. Counting calls takes time, so a pass gives either them or the other figures."""

    def __init__(self, counts_calls: bool) -> None:
        self._segments = count_segments()
        self._profile = cProfile.Profile()
        self._wakeups = resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw
        self._began_at, self._processor_seconds = time.monotonic(), time.process_time()
        if counts_calls:
            self._profile.enable(builtins=False)  # Python ignores the same argument of the constructor

    def stop(self, profile_file: str | None) -> tuple[Cost, float]:
        """Return the cost, and the seconds that have passed."""
        self._profile.disable()
        seconds, processor_seconds = time.monotonic() - self._began_at, time.process_time() - self._processor_seconds
        wakeups = resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw - self._wakeups
        messages = sum(count - self._segments.get(inode, 0) for inode, count in count_segments().items())
        calls = sum(entry.callcount for entry in self._profile.getstats())
        if profile_file and calls:
            self._profile.dump_stats(profile_file)
        return Cost(1e3 * processor_seconds, calls, messages, wakeups), seconds
