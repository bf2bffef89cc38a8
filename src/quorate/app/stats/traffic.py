"""Statistics on the calls of a worker.

Failures are always counted, for the health status. Rates and latencies cost more, so a worker measures them only while
the console is open.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import defaultdict, deque
from typing import Final, final

import msgspec

from quorate.app.core._core import Outcomes
from quorate.app.core.records.failures import RecentCalls
from quorate.app.model.context import Runtime, current
from quorate.app.model.extensions import CallInfo, Finish, Observer, outcome_of

__all__ = ["Meter", "Outcomes", "RecentCalls", "Tally", "Traffic"]

METER_SECONDS: Final = 10.0
"""How far a report looks back, and how long the meter runs after the last one."""
BUCKETS_PER_DOUBLING: Final = 4


class Tally(msgspec.Struct):
    """Invocations of one method: how many failed, and a histogram of the durations of all."""

    errors: float = 0.0
    buckets: dict[int, float] = msgspec.field(default_factory=lambda: defaultdict(float))

    @property
    def calls(self) -> float:
        """The number of invocations."""
        return sum(self.buckets.values())

    def add(self, other: Tally, weight: float = 1.0) -> None:
        """Add another tally."""
        self.errors += other.errors * weight
        for bucket, count in other.buckets.items():
            self.buckets[bucket] += count * weight

    def percentile(self, percent: float) -> float:
        """Return a duration in seconds, which is at most 19% too high.

        >>> tally = Tally(buckets={-4: 98, 4: 2})
        >>> tally.percentile(50), tally.percentile(99)
        (0.5, 2.0)
        """
        remaining = self.calls * percent / 100
        for bucket, count in sorted(self.buckets.items()):
            remaining -= count
            if remaining <= 0:
                return math.pow(2, bucket / BUCKETS_PER_DOUBLING)
        return 0.0


class Traffic(msgspec.Struct):
    """The invocations per second of each method of a worker, and the active keys of each component."""

    methods: dict[str, Tally] | None
    active: dict[str, int]


@final
class Meter(Observer):
    """Counts the invocations of one worker."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._periods: deque[tuple[float, dict[str, Tally]]] = deque()
        self._timer: asyncio.TimerHandle | None = None

    def invoke(self, call: CallInfo) -> Finish | None:
        """See :class:`Observer`."""
        context = current.get()
        if context is None or context.runtime is not self._runtime:  # the workers of a process share their observers
            return None
        if call.kind in ("stream", "job"):  # their durations are not latencies
            return None
        start = time.perf_counter()

        def finish(error: BaseException | None) -> None:
            tally = self._periods[-1][1][f"{call.component}.{call.method}"]
            tally.errors += outcome_of(error) not in ("ok", "declared")  # a declared error is an answer
            tally.buckets[math.ceil(math.log2(time.perf_counter() - start + 1e-9) * BUCKETS_PER_DOUBLING)] += 1

        return finish

    def report(self) -> dict[str, Tally] | None:
        """Return the recent rates by method. The first report starts the meter, and is None."""
        now, periods = time.monotonic(), self._periods
        was_running = self._timer is not None
        if self._timer is None:
            periods.clear()
            self._runtime.extensions.observers.append(self)
        else:
            self._timer.cancel()
        self._timer = self._runtime.loop.call_later(METER_SECONDS, self.stop)
        while len(periods) > 1 and periods[1][0] <= now - METER_SECONDS:
            periods.popleft()
        rates: dict[str, Tally] = defaultdict(Tally)
        for _, tallies in periods:
            for method, tally in tallies.items():
                rates[method].add(tally, 1 / (now - periods[0][0]))
        if not periods or periods[-1][0] <= now - 1.0:
            periods.append((now, defaultdict(Tally)))
        return rates if was_running else None

    def stop(self) -> None:
        """Stop measuring."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._runtime.extensions.observers.remove(self)
