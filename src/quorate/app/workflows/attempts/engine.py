"""The state that the runs of one worker share. A worker without workflows has no engine."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Container, Coroutine, Mapping, Sequence
from typing import Any, Final, Protocol

from quorate.app.calling.caller import Caller
from quorate.app.common.entropy import random_id
from quorate.app.core._core import new_message_id, start_eagerly
from quorate.app.core.records.failures import RecentCalls
from quorate.app.core.records.runs import AttemptToken, Holder, RunRecord
from quorate.app.delivery.dispatcher import Dispatcher
from quorate.app.delivery.poison import PoisonDetector
from quorate.app.delivery.scheduler import RETRY_SECONDS, RETRY_SECONDS_MAX
from quorate.app.limits.client import LimitClients
from quorate.app.limits.direct import DirectPermits
from quorate.app.model.clock import Clock
from quorate.app.model.resources import Resources
from quorate.app.model.threads import StepThreads
from quorate.app.placement.absences import Absences
from quorate.app.placement.clock_offsets import owner_of
from quorate.app.placement.watcher import TableWatcher
from quorate.app.runtime.host import Host
from quorate.app.workflows.attempts.detached import DetachedAttempts, Origin, token_of
from quorate.app.workflows.attempts.failing import Failures
from quorate.app.workflows.attempts.permits import Parking
from quorate.app.workflows.attempts.transaction import Marks, Obstacle
from quorate.app.workflows.journal.reading import ReadingBudget
from quorate.app.workflows.journal.retention import Retention
from quorate.app.workflows.replay.program import Program
from quorate.app.workflows.replay.replay import Replay, runtime_for_runs
from quorate.app.workflows.replay.trial import TrialReplay

__all__ = ["Engine"]

LOADING_RUNS_MAX: Final = 32
"""How many runs one worker reads and replays at a time."""
FINISH_POLL_SECONDS: Final = 0.02
STOP_NOTICE_POLLS: Final = 50
"""Counting polls, and not time, gives a stalled event loop the chance to handle its own stop signal."""


class StepPool(Protocol):
    """Threads or child processes. An attempt reserves one before its timeout begins, or gets an Obstacle."""

    async def acquire(self, step: str) -> None: ...
    def release(self) -> None: ...


class BusyRun(Protocol):
    """The parts of :class:`Driver`, the object that executes one loaded run, that the engine uses."""

    def advance(self) -> None: ...
    def waits_only_for(self, step_ids: Container[str]) -> bool: ...

    @property
    def has_attempts(self) -> bool: ...


class Engine:
    """What the runs in one worker share. It implements the protocol ``Surroundings`` of ``machine/run.py``.

    Raises ConfigError if a workflow needs a resource that the worker lacks.
    """

    def __init__(
        self, host: Host, dispatcher: Dispatcher, caller: Caller, watcher: TableWatcher, programs: Sequence[Program],
        resources: Resources, worker_name: Callable[[], str], limit_clients: LimitClients | None,
        mark_tables_by_database: Mapping[str, Marks], detached: DetachedAttempts, absences: Absences, process: str,
    ) -> None:  # fmt: skip
        self.environment: Final = host.environment
        self.clock: Final = host.environment.runtime.clock
        self._has_system_clock = type(self.clock) is Clock
        self.deadlines: Final = host.environment.deadlines
        self.tasks: Final = host.environment.tasks
        self._starter = self.tasks.starter
        self.busy: Final[dict[BusyRun, None]] = {}
        """The runs that have work to do now. ``quorate.testing`` checks them to find out whether the app is idle."""
        self.is_stopping = False
        self.replays_always = False
        """Whether a run is removed from memory after each outcome of a step, to force a replay. Only tests set this."""
        self.probe: Any = None
        """The :class:`Probe` with which a test injects faults into steps and calls. It is None in production."""
        self.failing_since: float | None = None
        """When the store began to refuse the commits of runs. It is None again once a commit succeeds."""
        self.dispatcher: Final = dispatcher
        self.poison: Final[PoisonDetector] = host.poison
        self.caller: Final = caller
        self.watcher: Final = watcher
        self.table: Final = watcher.table
        self.runtime = runtime_for_runs(host.environment.runtime)
        self.resources = {program: resources.for_component(program.cls) for program in programs}
        self.mark_tables_by_database: Final = mark_tables_by_database
        """Each database's table ``quorate_marks``. A row there proves that a step's transaction has committed."""
        for program in programs:
            for shown, transaction in program.transactions:
                mark_tables_by_database[transaction.database.name].check_step(shown, transaction.is_async)
        self.loading: Final = asyncio.Semaphore(LOADING_RUNS_MAX)
        """Bounds how many runs are read and replayed at a time."""
        self.reading_budget: Final = ReadingBudget()
        self.retention: Final = Retention(host)
        self.app_version = ""
        self.detached: Final = detached
        self.absences: Final = absences
        self.process: Final = process
        """The id of this worker's process, or empty if its attempts end with its session."""
        self._last_holder_number = 0
        self.waits_for_attempts = True
        """Whether a stopping worker waits for its attempts. A test may clear it."""
        self.limit_clients: Final = limit_clients
        self.parking: Final = Parking(host, dispatcher, limit_clients)
        """Requests permits for steps, and keeps the requests of runs that are unloaded while their steps wait."""
        self.step_pools: Final[dict[Program, StepPool]] = {
            program: StepThreads(self.runtime.threads, program.name, self.deadlines) for program in programs
        }
        """For each workflow, the threads that run its plain ``def`` steps, or its child processes (``process=True``).
        """
        self.step_failures = {program: Failures() for program in programs}
        self.run_failures = {program: Failures() for program in programs}
        self.run_starts = dict.fromkeys(programs, 0)
        """How many runs of each workflow this worker has stored."""
        self.definitions: Final = host.definitions
        self.is_alive = host.is_alive
        self.worker_name = worker_name
        self._runs_to_advance: list[BusyRun] = []
        self._task_context = host.environment.tasks.new_context()
        dispatcher.scheduler.register(self.retention)
        for program in programs:
            program.check_types()

    def new_holder(self) -> Holder | None:
        """See :class:`Surroundings`."""
        if not self.process:
            return None
        self._last_holder_number += 1
        return self.process, self._last_holder_number

    def now(self) -> float:
        """Return the time of ``clock``. Every event needs it, so the system clock is read directly, which is faster."""
        return time.time() if self._has_system_clock else self.clock.now()

    def new_id(self, size: int) -> str:
        """Return ``size`` random bytes in hex. They are cut from ``new_message_id()``, because that is fast."""
        assert size <= 12, "that is the size of those ids"
        return new_message_id()[: 2 * size]

    def new_replay(self, program: Program, id: str, record: RunRecord) -> Replay:
        """Return a new execution of the workflow's ``run()`` that has not started yet."""
        return Replay(program, id, record, self.runtime, self.resources[program])

    def new_trial_replay(self, program: Program, id: str, record: RunRecord) -> TrialReplay:
        """Return a dry run of ``run()``, used to find the outcomes that ``resume()`` must remove from the journal."""
        return TrialReplay(program, id, record, self.runtime, self.resources[program])

    def start_eagerly(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None] | None:
        """Start an asyncio task, and run it now until it first waits. Return None if it has ended without waiting.

        If the application has set a task factory on the event loop, that factory must create the task. The task then
        starts only in the next pass of the event loop.
        """
        if self._starter.has_factory():
            return self.tasks.start(coroutine)
        if (task := start_eagerly(self._starter, coroutine)) is not None:
            self.tasks.add(task)
        return task

    def schedule(self, run: BusyRun) -> None:
        """Advance a run in the next pass of the event loop, outside of any asyncio task."""
        if not self._runs_to_advance:
            self.tasks.loop.call_soon(self._advance_scheduled_runs, context=self._task_context)
        self._runs_to_advance.append(run)

    def _advance_scheduled_runs(self) -> None:
        runs, self._runs_to_advance = self._runs_to_advance[::-1], []
        # pop() lets an ended run be freed before the next run allocates objects. The garbage collector starts when
        # allocations exceed deallocations by a threshold, so this avoids triggering it.
        while runs:
            runs.pop().advance()

    @property
    def can_hand_over(self) -> bool:
        """Whether an attempt may continue here after its run moves."""
        return self.worker_name() in self.table.workers

    def new_token(self, holder: Holder | None = None, step: str = "") -> AttemptToken:
        """Return a token for an attempt in this worker. If it has a holder, pass that and its step's key."""
        name = self.worker_name()
        session = self.table.workers[name].session if name in self.table.workers else 0
        token = random_id(12) if holder is None else token_of(holder, step)
        return AttemptToken(name, session, token, self.process)

    def direct_permits(self, program: Program) -> DirectPermits:
        """Return the requests with which the new runs of a workflow ask its limit for a free permit."""
        assert program.limit is not None, "the workflow has a limit"
        assert self.limit_clients is not None, "the app has declared that limit"
        return self.limit_clients.by_component[program.limit.definition.name].direct

    def has_owner(self, origin: Origin) -> bool:
        """Return whether any worker owns the run of a detached attempt."""
        return bool(owner_of(self.table, origin.workflow, origin.key))

    def stop(self) -> None:
        """Start no more attempts, because the worker is stopping."""
        self.is_stopping = True
        self.detached.has_new_doubts.set()

    async def await_stop_notice(self) -> None:
        """Wait about a second for :meth:`stop`. A signal for all processes may end an attempt's program first."""
        with contextlib.suppress(asyncio.CancelledError):  # the attempt has its error already
            for _ in range(STOP_NOTICE_POLLS):
                if not self.is_stopping:
                    await asyncio.sleep(FINISH_POLL_SECONDS)

    def require_session(self) -> None:
        """Raise Obstacle if the session may have expired, because another worker may then have the step already."""
        if not self.is_alive():
            raise Obstacle(f"the worker {self.worker_name()} lost contact with the cluster before the step began")

    async def await_session(self) -> None:
        """Wait until this worker has a live session again, or is stopping."""
        while not (self.is_alive() or self.is_stopping):
            await asyncio.sleep(FINISH_POLL_SECONDS)

    def retry_time(self) -> float:
        """Return when to reload a run whose commit was refused. The pause doubles as long as no commit succeeds."""
        now = self.clock.now()
        self.failing_since = self.failing_since or now
        return now + min(max(now - self.failing_since, RETRY_SECONDS), RETRY_SECONDS_MAX)

    def recent_failures(self) -> tuple[dict[str, RecentCalls], ...]:
        """Return two dicts of recent failures, by workflow name. The first counts step attempts, the second runs."""
        now, counters = self.clock.now(), (self.step_failures, self.run_failures)
        return tuple({program.name: tally.recent(now) for program, tally in group.items()} for group in counters)
