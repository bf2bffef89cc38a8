"""Compares this worker's wall clock with those of others, for ``placement/clock_offsets.py`` and for health.

An offset changes by slow drift, or because a clock is set. A worker notices that its own clock was set, and compares
again. Its requests carry its new time, which makes the other workers compare again too.
"""

from __future__ import annotations

import asyncio
import logging
import math
import operator
import time
from collections.abc import Callable
from typing import Final, final

import msgspec

from quorate.app.calling.caller import Caller
from quorate.app.core.records.wire import ADMIN, Call, Reply
from quorate.app.health.status import CLOCK_OFF_SECONDS, describe_clock
from quorate.app.placement.watcher import TableWatcher
from quorate.app.runtime.environment import Environment
from quorate.errors import QuorateError

__all__ = ["ClockComparison", "ReadClock"]

TICK_SECONDS: Final = 1.0
REPEAT_SECONDS: Final = 300.0
RETRY_SECONDS: Final = 2.0
ANSWER_SECONDS: Final = 1.0
"""The longest round trip that still measures the other clock precisely enough."""
TOLERANCE_SECONDS: Final = 0.1
"""The difference up to which two clocks count as equal."""
REFERENCE_WORKERS: Final = 3
"""Each worker compares clocks with this many of the oldest workers. Workers with tasks also compare with each other."""
FIRST_COMPARISONS_MAX: Final = 4
"""With how many older workers a new worker compares at a time. Each of them commits a stamp for the new connection."""

_log = logging.getLogger("quorate.app")


class ReadClock(msgspec.Struct, tag=True):
    """Asks a worker for its wall-clock time. The fields describe the sender."""

    worker: str
    now: float


@final
class ClockComparison:
    """Keeps ``environment.clock_offsets`` up to date. ``wake`` is set when :meth:`update` has work."""

    def __init__(
        self, environment: Environment, caller: Caller, watcher: TableWatcher, own_name: Callable[[], str]
    ) -> None:
        self.wake: Final = asyncio.Event()
        self._tasks, self._clock = environment.tasks, environment.runtime.clock
        self._offsets = environment.clock_offsets
        self._caller = caller
        self._table = watcher.table
        self._own_name = own_name
        self._compare_at: dict[tuple[str, int], float] = {}
        """When the next comparison is due, on the monotonic clock, by the other worker's name and session."""
        self._has_begun = False
        self._first_comparisons = asyncio.Semaphore(FIRST_COMPARISONS_MAX)
        self._seen_changes = -1
        self._wall_minus_monotonic = self._clock.now() - time.monotonic()
        watcher.listen(self._wake_if_workers_have_changed)

    def _wake_if_workers_have_changed(self) -> None:
        if self._seen_changes != self._table.worker_changes:
            self.wake.set()

    def answer(self, request: ReadClock) -> float:
        """Return this worker's time."""
        now, sender = self._clock.now(), self._table.workers.get(request.worker)
        is_unexpected = abs(request.now - now - self._offsets.of(request.worker)) > ANSWER_SECONDS
        if is_unexpected and sender is not None and (peer := (sender.name, sender.session)) in self._compare_at:
            self._compare_at[peer] = -math.inf
        return now

    def update(self) -> float:
        """Begin the comparisons that are due. Return the seconds until the next call."""
        if self._clock.is_manual:
            return math.inf
        if self._seen_changes != self._table.worker_changes:
            self._seen_changes = self._table.worker_changes
            self._choose_peers()
        now = time.monotonic()
        if abs((origin := self._clock.now() - now) - self._wall_minus_monotonic) > TOLERANCE_SECONDS:
            self._wall_minus_monotonic, self._compare_at = origin, dict.fromkeys(self._compare_at, -math.inf)
        compare = self._compare if self._has_begun else self._compare_in_turn
        for peer in [peer for peer, due in self._compare_at.items() if due <= now]:
            self._compare_at[peer], self._has_begun = now + REPEAT_SECONDS, True
            self._tasks.start(compare(peer))
        return TICK_SECONDS

    def _choose_peers(self) -> None:
        workers = sorted(self._table.workers.values(), key=operator.attrgetter("joined"))
        if (own := self._table.workers.get(self._own_name())) is None:
            workers = []
        elif own not in workers[:REFERENCE_WORKERS]:
            with_tasks = self._table.workers_with_tasks
            workers[REFERENCE_WORKERS:] = with_tasks if own in with_tasks else ()
        peers = {worker.name: worker.session for worker in workers if worker is not own}
        self._compare_at = {peer: self._compare_at.get(peer, -math.inf) for peer in peers.items()}
        self._offsets.replace({name: offset for name, offset in self._offsets.by_worker.items() if name in peers})

    async def _compare_in_turn(self, peer: tuple[str, int]) -> None:
        async with self._first_comparisons:
            if peer in self._compare_at:
                await self._compare(peer)

    async def _compare(self, peer: tuple[str, int]) -> None:
        name, _ = peer
        try:
            if (offset := await self._measure(name)) != 0.0:
                offset = await self._measure(name)  # the first request may have waited for a connection
        except QuorateError:
            offset = None
        if peer not in self._compare_at:
            return
        if offset is None:
            self._compare_at[peer] = time.monotonic() + RETRY_SECONDS
            return
        if abs(offset) > CLOCK_OFF_SECONDS >= abs(self._offsets.of(name)):
            _log.warning("%s", describe_clock(name, offset, "this worker"))
        self._offsets.replace(self._offsets.by_worker | {name: offset})

    async def _measure(self, name: str) -> float | None:
        """Return how far a worker's clock is ahead of ours, or None if the round trip took too long to tell.

        The worker read its clock at some point during the round trip. The result is the possible offset closest to 0.
        """
        before = self._clock.now()
        call = Call(0, ADMIN, b"", 0, 0, ANSWER_SECONDS, msgspec.msgpack.encode(ReadClock(self._own_name(), before)))
        answer = await self._caller.ask(name, call, ANSWER_SECONDS)
        assert isinstance(answer, Reply), "a request has one answer"
        theirs, after = msgspec.msgpack.decode(answer.value, type=float), self._clock.now()
        if not 0 <= after - before <= ANSWER_SECONDS:
            return None
        offset = theirs - min(max(theirs, before), after)
        return offset if abs(offset) > TOLERANCE_SECONDS else 0.0
