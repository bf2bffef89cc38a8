"""Collects one worker's health data: it probes the store, and counts the backlog on request."""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import logging
import math
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Any, Final, NamedTuple, final

from quorate.app.health.backlog import BacklogCounter
from quorate.app.health.crowding import StoreSizeCheck
from quorate.app.health.growth import StoreGrowth
from quorate.app.health.status import (
    AwaitedWorker,
    Backlog,
    Forecast,
    Health,
    LimitLoad,
    QueueLoad,
    Report,
    RunningCall,
    WorkCount,
    judge,
    unowned_slots,
)
from quorate.app.health.utilization import Utilization
from quorate.app.placement.history import History
from quorate.app.placement.watcher import TableWatcher
from quorate.app.runtime.host import Host
from quorate.app.state.store import Address
from quorate.app.stats.problems import first_line
from quorate.app.stats.traffic import RecentCalls
from quorate.errors import QuorateError

__all__ = ["RUNNING_MAX", "HealthMonitor", "Snapshot"]

TICK_SECONDS: Final = 1.0
REST_TICKS: Final = 5
"""The ticks between two updates while nothing is wrong, and nobody reads the metrics."""
PROBE_SECONDS: Final = 5.0
"""The pause between two probes of the store, and the timeout of a probe, which is the default timeout of a call."""
DOUBT_SECONDS: Final = 1.0
"""While a probe has been running for longer than this, the state of the store is unknown."""
FRESH_SECONDS: Final = 0.5
"""A report for an operator repeats probes and counts that are older than this."""
COUNT_SECONDS: Final = 15.0
COUNT_SECONDS_MAX: Final = 120.0
"""The shortest and the longest pause between two counts for the metrics."""
QUEUES_SECONDS: Final = 3.0
"""How often a worker that is scraped asks for the figures of the queues."""
SLOW_COUNT_SECONDS: Final = 0.1
"""A report does not wait for a count that takes longer, if the last one is recent."""
SCRAPED_SECONDS: Final = 600.0
"""How long the worker keeps counting the backlog after a scrape, in preparation for the next one."""
STALE_SECONDS: Final = 15.0
"""A snapshot or count that should have been replaced this long ago is not used, as when the event loop is blocked."""
RUNNING_MAX: Final = 10
"""How many of the longest-running calls a report lists."""

type CountStuckRuns = Callable[[], Awaitable[Mapping[str, WorkCount | str]]]

_log = logging.getLogger("quorate.app")


class Snapshot(NamedTuple):
    """The health status as one worker sees it, for the threads that serve metrics."""

    taken_at: float
    verdict: Health
    report: Report
    unowned: dict[str, int]
    queues: Sequence[QueueLoad]


@final
class _Check:
    """Runs a function in the background, never twice at a time."""

    def __init__(self, host: Host, function: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self.ended_at = -math.inf
        self._started_at = 0.0
        self._tasks = host.environment.tasks
        self._function = function
        self._task: asyncio.Task[None] | None = None

    @property
    def running_seconds(self) -> float:
        """How long the current run has lasted."""
        return 0.0 if self._task is None else time.monotonic() - self._started_at

    def refresh(self, age_max: float) -> list[asyncio.Task[None]]:
        """Start a run if the last one is older than this. Returns the running task, if there is one."""
        if self._task is None and time.monotonic() - self.ended_at >= age_max:
            self._task, self._started_at = self._tasks.start(self._run()), time.monotonic()
        return [] if self._task is None else [self._task]

    async def _run(self) -> None:
        try:
            await self._function()
        finally:
            self._task, self.ended_at = None, time.monotonic()

    def cancel(self) -> None:
        """End the running task, if there is one."""
        if self._task is not None:
            self._task.cancel()


@final
class HealthMonitor:
    """One worker's view of the health of its app."""

    def __init__(self, host: Host, watcher: TableWatcher, count_stuck_runs: CountStuckRuns) -> None:
        self.host: Final = host
        self.wake: Final = asyncio.Event()
        """Set when :meth:`update` is due early."""
        self.forecasts: Callable[[], dict[str, Forecast]] = dict
        """Returns the waiting runs that this worker's code would leave stuck. The default returns none."""
        self.recent_failures: Callable[[], tuple[dict[str, RecentCalls], ...]] = lambda: ({}, {})
        """Returns two counts of recent failures by workflow: one for attempts at steps, and one for ended runs."""
        self.find_deadlocks: Callable[[], Awaitable[dict[str, str]]] | None = None
        """Describes the deadlocks among runs that wait for limits. None if the app has no workflow."""
        self.find_held_up: Callable[[Mapping[str, WorkCount | str]], Awaitable[dict[str, str]]] | None = None
        """Names the schedules that are blocked by stuck runs. None if the app has no schedules."""
        self.find_awaited_workers: Callable[[], dict[str, AwaitedWorker]] = dict
        """Returns the workers that have no session, but still keep their attempts."""
        self.get_limit_loads: Callable[[], dict[str, LimitLoad]] = dict
        """Returns the load of each limit that this worker hosts."""
        self.extra_counters: Final[list[Callable[[dict[str, Backlog]], Awaitable[None]]]] = []
        """Functions that add to a backlog: rows of outboxes, stuck tasks, runs of deleted tasks, or history."""
        self.read_queues: Callable[[], Awaitable[list[QueueLoad]]] | None = None
        """Returns the queues of the whole app. None if this worker has none."""
        self.task_queues: Mapping[str, str] = {}
        """The queue of each of this worker's tasks."""
        self.child_obstacles: Mapping[str, str] = {}
        """Maps each task that a new child process cannot execute to the reason."""
        self.growth: StoreGrowth | None = None
        """Tracks how fast the cluster's store fills up. None if the app keeps its state elsewhere."""
        self.crowding: StoreSizeCheck | None = None
        """Counts the state in ZooKeeper or Consul. None if the app keeps its state elsewhere."""
        self._count_stuck_runs = count_stuck_runs
        self._store = host.storage.store
        self.table: Final = watcher.table
        self._utilization = Utilization()
        self._history = History(watcher)
        self._counter = BacklogCounter(self._store, watcher.table, host.environment.runtime.clock)
        self._probe, self._count = _Check(host, self._probe_store), _Check(host, self._count_backlog)
        self._queue_check = _Check(host, self._ask_for_queues)
        self._queues: Sequence[QueueLoad] | str = ()
        self._is_store_up: bool | None = None
        self._store_error = self._backlog_error = ""
        self._backlog: dict[str, Backlog] | None = None
        self._count_seconds = 0.0
        """How long the last count took. The pauses grow with it, so that counting stays a small part of the load."""
        self._scraped_at = -math.inf
        self._snapshot: Snapshot | None = None

    def update(self, name: str) -> float:
        """Bring the health data of the worker with this name up to date. Returns when to repeat that."""
        now = time.monotonic()
        for outcomes in self.host.environment.problems.outcomes.values():
            outcomes.mark(now)
        self._probe.refresh(PROBE_SECONDS - TICK_SECONDS if self._is_store_up else TICK_SECONDS)
        # Each worker counts for its own metrics. Together they count for about a hundredth of the time.
        pause = min(max(100 * self._count_seconds * len(self.table.workers), COUNT_SECONDS), COUNT_SECONDS_MAX)
        is_scraped = now - self._scraped_at < SCRAPED_SECONDS
        if is_scraped and self._is_store_up:
            self._count.refresh(PROBE_SECONDS if self._backlog_error else pause)
            self._queue_check.refresh(QUEUES_SECONDS)
        report, queues = self._facts(backlog_age_max=pause + STALE_SECONDS), self._recent_queues()
        verdict = judge(self.table, {name: report}, queues)
        known_queues = () if isinstance(queues, str) else queues
        self._snapshot = Snapshot(now, verdict, report, unowned_slots(self.table, report.backlog), known_queues)
        may_rest = self._is_store_up and not is_scraped and verdict.status in ("healthy", "unknown")
        return REST_TICKS * TICK_SECONDS if may_rest else TICK_SECONDS

    def close(self) -> None:
        """End the running checks, and forget the last snapshot."""
        self._snapshot = None
        self._probe.cancel()
        self._count.cancel()
        self._queue_check.cancel()

    def scrape(self) -> Snapshot | None:
        """Return the latest snapshot, or None if there is no recent one. Any thread may call this."""
        now = time.monotonic()
        is_first, self._scraped_at = now - self._scraped_at >= SCRAPED_SECONDS, now
        if is_first:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self.host.environment.tasks.loop.call_soon_threadsafe(self.wake.set)
        snapshot = self._snapshot
        return snapshot if snapshot is not None and now - snapshot.taken_at < STALE_SECONDS else None

    async def report(self, until: float, *, for_app: bool) -> Report:
        """Return a fresh report, or the latest data at ``until``. ``for_app`` adds the backlog and the events."""
        tasks = self._probe.refresh(FRESH_SECONDS)
        # Counts take a sixtieth of the time, and slow ones a thirtieth. That leaves room for the counts of queues.
        pause = min(max(60 * self._count_seconds, FRESH_SECONDS), COUNT_SECONDS)
        pause = max(pause, min(30 * self._count_seconds, COUNT_SECONDS_MAX))
        if for_app:
            counting = self._count.refresh(pause)
            is_recent = self._backlog is not None and time.monotonic() - self._count.ended_at < 2 * pause
            if not is_recent or self._count_seconds < SLOW_COUNT_SECONDS:
                tasks += counting
        if tasks:
            await asyncio.wait(tasks, timeout=max(until - time.monotonic(), 0.0))
        report = self._facts(backlog_age_max=pause + STALE_SECONDS if for_app else 0.0)
        report.running, report.events = self._longest_running(), tuple(self._history.events) if for_app else ()
        return report

    def _facts(self, *, backlog_age_max: float) -> Report:
        problems, offsets = self.host.environment.problems, self.host.environment.clock_offsets
        is_doubtful = self._is_store_up and self._probe.running_seconds > DOUBT_SECONDS
        steps, runs = self.recent_failures()
        overdue = reversed(self.host.environment.runtime.threads.overdue())
        backlog = self._backlog if time.monotonic() - self._count.ended_at < backlog_age_max else None
        full = None if self.growth is None or backlog is None else self.growth.full  # measured with the backlog
        return Report(
            is_connected=self.host.is_alive(),
            is_store_up=None if is_doubtful else self._is_store_up,
            store_error=self._store_error,
            calls={component: outcomes.recent() for component, outcomes in problems.outcomes.items()},
            unhealthy=problems.unhealthy(),
            unreachable=problems.unreachable(),
            backlog=backlog,
            backlog_error=self._backlog_error,
            forecasts=self.forecasts(),
            filling=None if self.growth is None else full or self.growth.filling,
            steps=steps,
            runs=runs,
            limits=self.get_limit_loads(),
            overdue_threads={thread.component: f"{thread.subject}: {thread.describe()}" for thread in overdue},
            clock_offsets=offsets.by_worker if offsets.lowest or offsets.highest else {},
            child_obstacles=dict(self.child_obstacles),
            awaited=self.find_awaited_workers(),
            crowding="" if self.crowding is None else self.crowding.warning,
            utilization=self._utilization.measure(),
        )

    def _recent_queues(self) -> Sequence[QueueLoad] | str:
        if self.read_queues is not None and time.monotonic() - self._queue_check.ended_at > STALE_SECONDS:
            return "they have not been counted yet"
        return self._queues

    async def _ask_for_queues(self) -> None:
        try:
            self._queues = () if self.read_queues is None else await self.read_queues()
        except Exception as error:  # a custom store may raise anything
            self._queues = _describe(error)

    def _longest_running(self) -> tuple[RunningCall, ...]:
        pairs = ((invocation, key) for key in self.host.activations() for invocation in key.running())
        now = time.monotonic()
        return tuple(
            RunningCall(repr(key), invocation.name, now - invocation.started_at, len(key.waiting))
            for invocation, key in heapq.nsmallest(RUNNING_MAX, pairs, key=lambda pair: pair[0].started_at)
        )

    async def _probe_store(self) -> None:
        try:
            error = await asyncio.wait_for(self._read_twice(), PROBE_SECONDS)
        except TimeoutError:
            error = f"the store has not answered for {PROBE_SECONDS:g} s"
        if error and self._is_store_up is not False:
            _log.warning("cannot use the store: %s", error)
            self.wake.set()
        elif not error and self._is_store_up is False:
            _log.info("the store answers again")
            self._count.ended_at = -math.inf
        self._is_store_up, self._store_error = not error, error
        if error:
            self._backlog = None

    async def _read_twice(self) -> str:
        """Read a row that never exists, and return the error. It retries once, because a connection may be stale."""
        error = ""
        for component in [*self.host.active][:1] * 2:
            try:
                await self._store.get(Address(component, 0, b""), "failed", b"probe")
                await self._store.check_writable()
            except Exception as raised:  # a custom store may raise anything
                error = _describe(raised)
            else:
                return ""
        return error

    async def _count_backlog(self) -> None:
        start = time.monotonic()
        try:
            backlog = await self._counter.count()
            for add_counts in self.extra_counters:
                await add_counts(backlog)
            stuck = {name: piles.stuck for name, piles in backlog.items() if piles.stuck is not None}
            stuck |= await self._count_stuck_runs()
            deadlocks = {} if self.find_deadlocks is None else await self.find_deadlocks()
            held_up = {} if self.find_held_up is None else await self.find_held_up(stuck)
            for component, piles in backlog.items():
                piles.held_up = held_up.get(component, "")
                piles.stuck, piles.deadlock = stuck.get(component), deadlocks.get(component, "")
            self._backlog, self._backlog_error = backlog, ""
        except Exception as error:
            self._backlog, self._backlog_error = None, _describe(error)
        else:
            # The index of a new workflow is ready in a moment, and waiting for it does not count as the cost of
            # counting.
            unknown = (workflow for workflow, pile in stuck.items() if isinstance(pile, str))
            is_whole = all(self.table.explain_no_host(workflow) for workflow in unknown)  # nothing waits for those
            self._count_seconds = time.monotonic() - start if is_whole else self._count_seconds


def _describe(error: Exception) -> str:
    return first_line(str(error) if isinstance(error, QuorateError) else f"the store raised {error!r}", 400)
