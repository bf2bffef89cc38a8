"""The state that the runs of one worker share. A worker without workflows has no engine."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Protocol, final

from quorate.app.calling.caller import Caller
from quorate.app.core._core import THREADS
from quorate.app.delivery.dispatcher import Dispatcher
from quorate.app.delivery.poison import PoisonDetector
from quorate.app.delivery.scheduler import RETRY_SECONDS, RETRY_SECONDS_MAX
from quorate.app.model.definition import Definition
from quorate.app.model.resources import Resources
from quorate.app.placement.table import RUNS_FORMAT
from quorate.app.placement.watcher import TableWatcher
from quorate.app.runtime.host import Host
from quorate.app.workflows.detached import DetachedAttempts, LocalAttempt
from quorate.app.workflows.journal import AttemptToken
from quorate.app.workflows.program import Program
from quorate.app.workflows.reading import Budget
from quorate.app.workflows.replay import Step, runtime_for_runs
from quorate.app.workflows.retention import Retention

__all__ = ["Engine", "programs_of"]

LOADING_MAX: Final = 32
"""How many runs one worker reads and replays at a time."""
FINISH_POLL_SECONDS: Final = 0.02


class BusyRun(Protocol):
    """The parts of :class:`Driver` that the engine uses."""

    def advance(self) -> None: ...

    @property
    def has_attempts(self) -> bool: ...


def programs_of(definitions: Mapping[str, Definition]) -> list[Program]:
    """Return the workflows among the components of an app."""
    programs = (getattr(definition.cls, "__quorate_program__", None) for definition in definitions.values())
    return [program for program in programs if program is not None]


@final
class Engine:
    """The parts of a worker that runs need. Raises ConfigError if a resource is missing."""

    def __init__(
        self, host: Host, dispatcher: Dispatcher, caller: Caller, watcher: TableWatcher, programs: Sequence[Program],
        resources: Resources, worker_name: Callable[[], str],
    ) -> None:  # fmt: skip
        self.dispatcher: Final = dispatcher
        self.poison: Final[PoisonDetector] = host.poison
        self.caller: Final = caller
        self.watcher: Final = watcher
        self.table: Final = watcher.table
        self.environment: Final = host.environment
        self.clock: Final = host.environment.runtime.clock
        self.runtime: Final = runtime_for_runs(host.environment.runtime)
        self.resources: Final = {program: resources.for_component(program.cls) for program in programs}
        self.loading: Final = asyncio.Semaphore(LOADING_MAX)
        self.budget: Final = Budget()
        self.retention: Final = Retention(host)
        self.busy: Final[dict[BusyRun, None]] = {}
        """The runs that have work to do now. A test waits for them."""
        self.replays_always = False
        """Whether each run is unloaded after each outcome. A test may set it."""
        self.failing_since: float | None = None
        """Since when the store has refused the commits of runs."""
        self.app_version = ""
        self.detached: Final = DetachedAttempts(host.environment.deadlines)
        self.confirmations: Final[set[asyncio.Task[None]]] = set()
        """The messages that tell other workers that the results of their attempts are stored."""
        self.is_stopping = False
        self.waits_for_attempts = True
        """Whether a stopping worker waits for its attempts. A test may clear it."""
        self._is_alive = host.is_alive
        self._worker_name = worker_name
        self._limits: dict[Program | Callable[..., Any], asyncio.Semaphore] = {}
        self._ready: list[BusyRun] = []
        self._variables = host.environment.tasks.new_context()
        dispatcher.scheduler.register(self.retention)
        for program in programs:
            program.check_types()

    def schedule(self, run: BusyRun) -> None:
        """Advance a run in the next pass of the event loop, outside of any task."""
        if not self._ready:
            self.environment.tasks.loop.call_soon(self._advance_ready, context=self._variables)
        self._ready.append(run)

    def _advance_ready(self) -> None:
        ready, self._ready = self._ready, []
        for run in ready:
            run.advance()

    @property
    def can_hand_over(self) -> bool:
        """Whether an attempt may go on here when its run moves, because every worker would wait for it."""
        workers = self.table.workers
        return self._worker_name() in workers and all(worker.format >= RUNS_FORMAT for worker in workers.values())

    def detach(self, attempt: LocalAttempt) -> AttemptToken:
        """Keep an attempt whose run moves, and return what its next owner needs to find it."""
        worker = self.table.workers[self._worker_name()]
        return AttemptToken(worker.name, worker.session, self.detached.add(attempt))

    def stop(self) -> None:
        """Start no more attempts, because the worker is stopping."""
        self.is_stopping = True

    async def finish(self, deadline: float) -> None:
        """Wait until the running steps have ended and their results are stored, or until the deadline."""
        while self.waits_for_attempts and self._is_alive() and time.monotonic() < deadline:
            has_collectors = len(self.table.workers) > 1
            is_awaited = self.detached.attempts and has_collectors
            if not (is_awaited or self.confirmations or any(run.has_attempts for run in self.busy)):
                return
            await asyncio.sleep(FINISH_POLL_SECONDS)

    def retry_time(self) -> float:
        """Return when a run whose commit was refused is loaded again. The pauses double while no commit succeeds."""
        now = self.clock.now()
        self.failing_since = self.failing_since or now
        return now + min(max(now - self.failing_since, RETRY_SECONDS), RETRY_SECONDS_MAX)

    def limits(self, program: Program, step: Step) -> list[asyncio.Semaphore]:
        """Return the semaphores that an attempt needs: its step's ``concurrency=``, and its workflow's threads."""
        limits = []
        if step.policy.concurrency is not None:
            limits.append(self._limit(step.policy.function, step.policy.concurrency))
        if step.method.uses_thread:
            limits.append(self._limit(program, THREADS))
        return limits

    def _limit(self, owner: Program | Callable[..., Any], size: int) -> asyncio.Semaphore:
        return self._limits.get(owner) or self._limits.setdefault(owner, asyncio.Semaphore(size))
