"""Jobs: functions that run at due times. Each due time runs once in the whole cluster.

The jobs of an app are the keys of a hidden sharded component, so they are placed, handed over and fenced like all other
keys. The owner of a job keeps its record (see schedule.py) in the fenced state, and updates it before a run
starts. After a hand-over or a crash, the new owner finds the interrupted runs and repeats them under the same id.

Each worker has a :class:`Scheduler` that wakes the jobs in its slots.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, final

from quorate.app.hosting.activation import Activation
from quorate.app.hosting.host import Host
from quorate.app.hosting.standalone import run_standalone
from quorate.app.jobs.schedule import (
    Active,
    Ended,
    Policy,
    Record,
    Schedule,
    advance,
    check_policy,
    to_datetime,
    trigger,
)
from quorate.app.model.component import Component
from quorate.app.model.context import Context, current
from quorate.app.model.definition import Declarer, Definition
from quorate.app.model.extensions import CallInfo
from quorate.app.model.functions import call_function
from quorate.app.model.methods import call, read
from quorate.app.model.slots import Declaration
from quorate.app.transport.waiting import wait_for
from quorate.errors import ConfigError, QuorateError

__all__ = ["Ended", "Job", "Jobs", "Record", "Run", "Scheduler", "create_job", "define_jobs"]

SLOTS: Final = 64
LOOK_SECONDS: Final = 1.0
"""How often a worker checks which jobs it owns."""
STEP_SECONDS: Final = 30.0
KEEP_SECONDS: Final = 60.0
"""A job is woken at least this often, so that it stays active while it runs."""

_log = logging.getLogger("quorate.app")


@dataclass(frozen=True, slots=True)
class Run:
    """One run of a job.

    ``id`` is unique for each due time, and stays the same when the run is repeated: use it to identify what the run
    writes. ``epoch`` grows with each worker that owns the job: a database that compares it can refuse writes of a
    worker that has been replaced.
    """

    id: str
    job: str
    due: datetime
    epoch: int
    attempt: int


@dataclass(frozen=True, slots=True)
class Job:
    """A function with its schedule."""

    name: str
    function: Callable[..., Any]
    schedule: Schedule
    policy: Policy
    takes_run: bool

    async def call(self, run: Run) -> None:
        """Call the function. A function that is not a coroutine function runs in a thread."""
        await call_function(self.function, *([run] if self.takes_run else []))


def create_job(name: str, function: Callable[..., Any], schedule: Schedule, policy: Policy) -> Job:
    """Check the declaration of a job and return the job. Raises ConfigError."""
    parameters = inspect.signature(function).parameters.values()
    required = [
        parameter
        for parameter in parameters
        if parameter.default is parameter.empty and parameter.kind is not parameter.VAR_POSITIONAL
    ]
    if len(required) > 1:
        raise ConfigError(f"the job {name} takes {len(required)} arguments: a job takes its Run, or nothing")
    return Job(name, function, schedule, check_policy(policy), bool(required))


class Jobs(Component[str]):
    """The component that owns jobs. Its keys are the names of the jobs."""

    scheduler: Scheduler
    _activation: Activation = None  # type: ignore[assignment]

    async def on_activate(self) -> None:
        """Load the record. Due times count from the moment when the app first ran with this job."""
        self.job = self.scheduler.jobs[self.key]
        self._owned, self._facilities = self._activation.owned, self._activation.facilities
        self.record = await self.state.get(Record, default=Record(time.time()))
        self.tasks: dict[str, asyncio.Task[None]] = {}
        self.returned: dict[str, str] = {}

    async def on_deactivate(self, reason: str, deadline: float) -> None:
        """Let runs finish until the deadline. The next owner repeats the others."""
        if self.tasks:
            await asyncio.wait(self.tasks.values(), timeout=max(deadline - time.monotonic() - 0.5, 0.0))
            for task in self.tasks.values():
                task.cancel()
        if self.returned and reason != "lost":
            for run in list(self.record.active):
                if self.returned.get(run.id) == "":
                    self.record.end(run, "done", time.time())
            await self.state.put(self.record)

    @call
    async def step(self) -> float:
        """Start the runs that are due. Returns the time of the next step in seconds since 1970."""
        returned, self.returned = self.returned, {}
        alive = {id for id, task in self.tasks.items() if not task.done()}
        begin, again = advance(
            self.record, self.key, self.job.schedule, self.job.policy, time.time(), returned, alive - returned.keys()
        )
        self.tasks = {id: task for id, task in self.tasks.items() if id in alive}
        if begin or returned:
            await self.state.put(self.record)  # before the runs start: a run without a record could start twice
        for run in begin:
            self.tasks[run.id] = asyncio.get_running_loop().create_task(self._run(run), name=run.id)
        self._show_problem(again)
        return again

    def _show_problem(self, again: float) -> None:
        """Let ``quorate app status`` show whether the last run has failed, and when the job runs again."""
        failure, key, problems = self.record.last_failure(), self._activation.key, self._facilities.problems
        if failure is None:
            problems.remove(self._owned, key, "run")
        else:
            problems.add(
                self._owned, key, "run", failure.error, failures=failure.attempts,
                failed_at=failure.failed_at, retry_at=again if failure.retry_at is None else failure.retry_at,
            )  # fmt: skip

    async def _run(self, active: Active) -> None:
        run = Run(active.id, self.key, to_datetime(active.due), self.epoch, active.attempt)
        info = CallInfo("job", "jobs", run.id, self.key, {})
        self._owned.running_jobs += 1
        try:
            error = await run_standalone(
                self._facilities.runtime, info, f"the run {run.id}", lambda: self.job.call(run)
            )
        finally:
            self._owned.running_jobs -= 1
        self.returned[run.id] = "" if error is None else f"{error.type}: {error.text}"
        self.scheduler.wake(self.key)

    @call
    async def trigger(self) -> str:
        """Add a run now. Returns its id."""
        now = time.time()
        id = f"{self.key}@{to_datetime(now).isoformat(timespec='microseconds')[:-6]}Z by hand"
        trigger(self.record, id, self.job.policy, now)
        await self.state.put(self.record)
        self.scheduler.wake(self.key)
        return id

    @read
    async def look(self) -> Record:
        """Return the record."""
        return self.record


def define_jobs(app: Declarer) -> Definition:
    """Return the hidden component of an app that has jobs."""
    return Definition(app, type("jobs", (Jobs,), {}), Declaration("sharded", SLOTS), is_internal=True)


@final
class Scheduler:
    """Wakes the jobs whose slots this worker owns."""

    def __init__(self, host: Host, definition: Definition, jobs: Mapping[str, Job]) -> None:
        self.jobs = jobs
        self._host = host
        self._definition = definition
        self._due: dict[str, float] = {}
        self._stepping: set[str] = set()
        self._changed = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()

    def wake(self, job: str) -> None:
        """Wake a job immediately, because one of its runs has ended."""
        self._due[job] = 0.0
        self._changed.set()

    async def run(self) -> None:
        """Wake the jobs when they are due. Never returns."""
        current.set(Context(self._host.facilities.runtime))
        while True:
            self._changed.clear()
            now = time.time()
            for name in self.jobs:
                if not self._is_mine(name):
                    self._due.pop(name, None)
                elif name not in self._stepping and self._due.get(name, 0.0) <= now:
                    self._stepping.add(name)
                    task = asyncio.get_running_loop().create_task(self._step(name))
                    self._tasks.add(task)
                    task.add_done_callback(self._tasks.discard)
            next_due = min((due for name, due in self._due.items() if name not in self._stepping), default=now + 1e9)
            patience = min(max(next_due - time.time(), 0.001), LOOK_SECONDS)
            try:
                await wait_for(self._changed.wait(), patience)
            except asyncio.TimeoutError:
                pass

    def _is_mine(self, job: str) -> bool:
        slot = self._definition.slot_of(self._definition.encode_key(job))
        owned = self._host.owned.get((self._definition.name, slot))
        return owned is not None and not owned.closing

    async def _step(self, job: str) -> None:
        now = time.time()
        self._due[job] = now + KEEP_SECONDS
        try:
            again: float = await self._definition.reference(job, STEP_SECONDS, "", "").step()
            self._due[job] = min(self._due[job], again)
        except QuorateError as error:
            _log.debug("the job %s could not be woken: %s", job, error)
            self._due[job] = now + LOOK_SECONDS
        finally:
            self._stepping.discard(job)
            self._changed.set()
