"""Starts the runs of one job in this worker, and keeps its record up to date.

A runner lives as long as its worker. Instances of the component are replaced and slots come and go, but the runner
still knows which code is running, so it never executes the same run twice at once.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final, final

import msgspec

from quorate.app.jobs.job import Job, Run
from quorate.app.jobs.record import Active, Record, advance, settle
from quorate.app.model.extensions import CallInfo
from quorate.app.model.state import State
from quorate.app.runtime.environment import Environment
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.runtime.standalone import run_standalone
from quorate.app.stats.problems import describe_error

__all__ = ["Runner"]

ERROR_MAX: Final = 2000
"""Errors are truncated to this many bytes, so that a record full of errors fits into every store."""

_log = logging.getLogger("quorate.app")


@final
class Runner:
    """One job in one worker. ``on_wake`` is called when it needs a step earlier than it had scheduled."""

    def __init__(
        self, job: Job, environment: Environment, on_wake: Callable[[], None], has_session: Callable[[], bool]
    ) -> None:
        self.job: Final = job
        self.owned: OwnedSlot | None = None
        self.tasks: Final[dict[str, asyncio.Task[None]]] = {}
        """The runs whose code is running, by id."""
        self.starting = 0
        """How many runs wait for their commit. They keep the slot here too."""
        self.due = -math.inf
        """The time of the next step."""
        self.is_interrupted = False
        self._environment = environment
        self._clock = environment.runtime.clock
        self._on_wake = on_wake
        self._has_session = has_session
        self._owned_since = self._stepped_at = -math.inf
        self._ended: dict[tuple[str, int], str] = {}
        """The errors of attempts whose end may not be stored yet; empty for a success."""
        self._unstarted: set[tuple[str, int]] = set()
        """Attempts that may be stored as begun, although their code was not called."""

    def own(self, owned: OwnedSlot | None) -> None:
        """Note that this worker has taken the job's slot, or given it up."""
        self.owned, self._owned_since = owned, self._clock.now()
        self._unstarted.clear()
        if owned is None:
            self.interrupt()
        self.wake()

    def wake(self) -> None:
        """Ask for a step now."""
        self.due = -math.inf
        self._on_wake()

    @property
    def is_due(self) -> bool:
        """Whether the time of the next step has come, or the clock was set back."""
        return not (self.owned is None or self.owned.closing or self._stepped_at <= self._clock.now() < self.due)

    def interrupt(self) -> None:
        """Cancel the runs so that another worker can retry them. A run in a thread continues, and its outcome
        counts."""
        if not (self.job.runs_in_thread or self.is_interrupted):
            for task in self.tasks.values():
                self.is_interrupted = True
                task.cancel()

    async def step(self, owned: OwnedSlot, state: State, *, may_start: bool) -> None:
        """Record the runs that have ended, and start those that are due. Must run in a turn of the job's key."""
        job, begin, again = self.job, list[Active](), math.inf
        self.due = math.inf  # before the first await, so that no wake-up is lost
        record = await state.get(Record, default=Record(self._owned_since))
        stored = msgspec.msgpack.encode(record)
        now, ended = self._clock.now(), self._ended.copy()
        self._stepped_at, self._owned_since = now, min(self._owned_since, now)
        for run in record.active:
            run.begun &= (run.id, run.attempt) not in self._unstarted
        errors = {run.id: ended[run.id, run.attempt] for run in record.active if (run.id, run.attempt) in ended}
        if may_start:
            if record.is_ahead(now):
                _log.warning(
                    "the job %s was scheduled by a clock that was %.0f s ahead of this one, and continues from the "
                    "present time; check the time synchronization of all workers", job.name, record.after - now,
                )  # fmt: skip
            begin, again = advance(
                record, job.name, job.schedule, job.policy, now, errors, self.tasks.keys(), self._owned_since
            )
        else:
            settle(record, job.policy, now, errors, self.tasks.keys())
        self._unstarted.update((run.id, run.attempt) for run in begin)
        if msgspec.msgpack.encode(record) != stored or not record.schedule:
            self.starting = len(begin)
            owned.running_jobs += self.starting
            try:
                await state.put(record)  # before the runs start: a run without a record could start twice
            finally:
                self.starting = 0
        for attempt in ended:
            del self._ended[attempt]
        if owned.closing or (begin and not self._has_session()):
            self.wake()  # look again, because this worker may have regained the slot meanwhile
        else:
            self._unstarted.clear()
            self.due = min(self.due, again)
            for run in begin:
                self._start(run, owned.epoch)
            self._show_problem(owned, record, again)

    def _start(self, active: Active, epoch: int) -> None:
        def forget(_: object) -> None:
            del self.tasks[run.id]
            self.wake()

        run = Run(active.id, self.job.name, datetime.fromtimestamp(active.due, UTC), epoch, active.attempt)
        if run.attempt == 1:
            self._environment.runtime.extensions.late("job", "jobs", self._clock.now() - active.due)
        self.is_interrupted = False
        self.tasks[run.id] = self._environment.tasks.start(self._run(run))
        self.tasks[run.id].add_done_callback(forget)

    async def _run(self, run: Run) -> None:
        is_running = asyncio.Lock()

        async def call() -> None:
            async with is_running:
                await self.job.call(run)

        info = CallInfo("job", "jobs", run.id, run.job, {})
        try:
            error = await run_standalone(self._environment.runtime, info, f"the run {run.id}", call)
        finally:
            await is_running.acquire()  # cancelled code may take a while to end
        text = "" if error is None else describe_error(error)
        self._ended[run.id, run.attempt] = text.encode(errors="backslashreplace")[:ERROR_MAX].decode(errors="ignore")

    def _show_problem(self, owned: OwnedSlot, record: Record, again: float) -> None:
        """Let ``quorate app status`` show whether the last run has failed, and when the job runs again."""
        failure, key, problems = record.last_failure(), self.job.name.encode(), self._environment.problems
        if failure is None:
            problems.remove(owned, key, "run")
        else:
            problems.add(
                owned, key, "run", failure.error, failures=failure.attempts, failed_at=failure.failed_at,
                retry_at=failure.retry_at or (again if again < math.inf else None),
            )  # fmt: skip
