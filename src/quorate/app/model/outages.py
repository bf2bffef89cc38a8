"""Tells an outage from the other causes of a failed request, such as a slow method or a component without a worker.

The error of a request does not say which it was. So the worker looks at its own session, and *probes* the app's store
with a read. It probes only while attempts make requests; see ``calling/outage_wait.py``.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, NamedTuple, final

from quorate.app.common.transient import is_transient
from quorate.errors import QuorateError

__all__ = ["SILENT_SECONDS", "OutageDetector", "OutageSources"]

PROBE_SECONDS: Final = 0.1
"""The shortest pause between two probes. All requests of a worker share them."""
SILENT_SECONDS: Final = 1.0
"""A store that has not answered a probe within this time counts as away."""


class OutageSources(NamedTuple):
    """The parts of a worker from which it learns of outages."""

    read_store: Callable[[], Awaitable[object]]
    start_task: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]
    seconds_in_contact: Callable[[], float]
    paused_until: Callable[[], float]
    """Returns the end of the pause after a failover, in which components have no owner."""
    recovery_seconds: float
    """How long the workers may need after an outage to join again and claim their slots."""


@final
class OutageDetector:
    """What one worker knows about outages. It belongs to the worker's event loop, and sees none until it is started."""

    def __init__(self) -> None:
        self._sources: OutageSources | None = None
        self._probe: asyncio.Task[None] | None = None
        self._has_probe_failed = False
        self._started_at = self._probe_began_at = self._probe_ended_at = self._failed_at = -math.inf

    def start(self, sources: OutageSources) -> None:
        """Begin to detect outages. Call this once the worker has joined."""
        self._sources, self._started_at = sources, time.monotonic()

    def stop(self) -> None:
        """Make no more probes."""
        self._sources = None

    @property
    def is_away(self) -> bool:
        """Whether the cluster or the store is away now, as far as this worker has seen."""
        if self._sources is None:
            return False
        is_silent = self._probe is not None and time.monotonic() >= self._probe_began_at + SILENT_SECONDS
        return is_silent or self._has_probe_failed or not self._sources.seconds_in_contact()

    @property
    def is_recent(self) -> bool:
        """Whether there is an outage, or the app may still be recovering from one."""
        if (sources := self._sources) is None:
            return False
        now = time.monotonic()
        contact_since = now - sources.seconds_in_contact()
        rejoined_at = contact_since if contact_since > self._started_at + PROBE_SECONDS else -math.inf
        ended_at = max(self._failed_at, rejoined_at, sources.paused_until() or -math.inf)
        return self.is_away or now < ended_at + sources.recovery_seconds

    def note_failure(self) -> None:
        """Note that the store has just failed."""
        self._failed_at = time.monotonic()

    def start_probe(self) -> None:
        """Probe the store in the background, unless a probe is under way or has just ended."""
        now = time.monotonic()
        if self._sources is not None and self._probe is None and now >= self._probe_ended_at + PROBE_SECONDS:
            # Older evidence does not say that the store is still away.
            self._has_probe_failed &= now < self._probe_ended_at + self._sources.recovery_seconds
            self._probe_began_at = now
            probe = self._sources.start_task(self._read(self._sources))
            self._probe = None if probe.done() else probe  # a task factory may run it eagerly

    async def refresh(self) -> None:
        """Bring :attr:`is_away` and :attr:`is_recent` up to date, within ``SILENT_SECONDS``."""
        self.start_probe()
        probe, deadline = self._probe, self._probe_began_at + SILENT_SECONDS
        while probe is not None and not probe.done() and (seconds := deadline - time.monotonic()) > 0:
            await asyncio.wait([probe], timeout=seconds)

    async def _read(self, sources: OutageSources) -> None:
        try:
            await sources.read_store()
        except Exception as error:  # a custom store may raise anything
            self._has_probe_failed = is_transient(error) or not isinstance(error, QuorateError)
        else:
            self._has_probe_failed = False
        self._probe, self._probe_ended_at = None, time.monotonic()
        if self._has_probe_failed or self._probe_ended_at >= self._probe_began_at + SILENT_SECONDS:
            self.note_failure()
