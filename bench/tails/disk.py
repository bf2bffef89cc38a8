"""What the disk does by itself: a bare loop of syncs."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Sequence

from tails import service

QUANTILES = {"p50": 0.5, "p99": 0.99, "p99.9": 0.999, "max": 1.0}
STALL_MS = 20.0
CALM_WAIT_SECONDS_MAX = 30.0


def quantiles(seconds: Sequence[float]) -> dict[str, float]:
    """Return milliseconds."""
    ordered = sorted(seconds)
    return {name: 1000 * ordered[min(int(share * len(ordered)), len(ordered) - 1)] for name, share in QUANTILES.items()}


def bare_syncs(folder: str, seconds: float) -> dict[str, float]:
    """Write and sync a record with each tick, into a file whose blocks exist, as a log does."""
    count, times = max(1, int(seconds / service.TICK)), []
    with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        file.write(bytes(count * len(service.VALUE)))
        os.fsync(file.fileno())
        began = time.perf_counter()
        for number in range(count):
            time.sleep(max(0.0, began + number * service.TICK - time.perf_counter()))
            started = time.perf_counter()
            os.pwrite(file.fileno(), os.urandom(len(service.VALUE)), number * len(service.VALUE))
            getattr(os, "fdatasync", os.fsync)(file.fileno())
            times.append(time.perf_counter() - started)
    return quantiles(times)


def wait_until_calm(folder: str, seconds: float) -> None:
    """Wait until no sync has stalled for so many seconds. A virtual disk may stall long after a large write."""
    deadline = time.monotonic() + CALM_WAIT_SECONDS_MAX
    calm_seconds = 0
    while calm_seconds < seconds and time.monotonic() < deadline:
        calm_seconds = calm_seconds + 1 if bare_syncs(folder, 1.0)["max"] < STALL_MS else 0
