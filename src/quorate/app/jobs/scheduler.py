"""Schedules the steps of the jobs in this worker's slots, and keeps a slot here while a job runs in it."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Mapping
from typing import Final, final

import msgspec

from quorate.app.core.records.slots import Offer, SlotId
from quorate.app.jobs.job import Job
from quorate.app.jobs.runner import Runner
from quorate.app.model.definition import Definition
from quorate.app.model.state import State
from quorate.app.placement.table import Table
from quorate.app.runtime.host import Host
from quorate.app.runtime.invocation import InternalCall, Refused
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.runtime.timer_heap import TimerHeap
from quorate.errors import QuorateError

__all__ = ["JobScheduler"]

POLL_SECONDS: Final = 0.5
"""How often the scheduler checks whether the clock was set or its worker is leaving, and retries a failed step."""
STEP_SECONDS: Final = 30.0
GRACE_SECONDS: Final = 5.0
"""How long runs may continue in a worker that is leaving or drained."""


@final
class JobScheduler:
    """The jobs of one worker."""

    def __init__(self, host: Host, table: Table, definition: Definition, jobs: Mapping[str, Job]) -> None:
        self._host = host
        self._table = table
        self._definition = definition
        self._changed = asyncio.Event()
        self.runners: Final = {
            name: Runner(job, host.environment, self._changed.set, host.is_alive) for name, job in jobs.items()
        }
        self._slots: dict[SlotId, list[Runner]] = {}
        for name, runner in self.runners.items():
            self._slots.setdefault((definition.name, definition.slot_of(name.encode())), []).append(runner)
        self._stepping: set[Runner] = set()
        self._leaving: dict[Runner, float] = {}
        """The jobs that start no more runs here, with the monotonic time at which their runs are interrupted."""
        host.listen(self._slot_changed)
        self._next_steps: TimerHeap[SlotId] = TimerHeap(host.environment.runtime.clock, lambda *_: self._changed.set())
        self._task = host.environment.tasks.repeat(self._advance, wake=self._changed)

    def offer(self) -> Offer:
        """Return what this worker announces about its jobs."""
        timings = {name: runner.job.schedule.timing for name, runner in self.runners.items()}
        return msgspec.structs.replace(self._definition.offer(), jobs=timings)

    @property
    def is_waiting(self) -> bool:
        """Whether the scheduler is idle until its next timer. A test's clock may be about to fire that timer."""
        is_busy = any(runner.tasks for runner in self.runners.values())
        return self._next_steps.is_idle and not (is_busy or self._stepping or self._changed.is_set())

    @property
    def is_idle(self) -> bool:
        """Whether nothing runs or is due in the slots of this worker, and the timer for the next due time is set."""
        return self.is_waiting and not any(runner.is_due for runner in self.runners.values())

    def close(self) -> None:
        """Start no more steps."""
        self._task.cancel()
        self._next_steps.close()

    def _slot_changed(self, slot_id: SlotId) -> None:
        for runner in self._slots.get(slot_id, ()):
            self._leaving.pop(runner, None)
            runner.own(self._host.owned.get(slot_id))

    def _advance(self) -> float:
        candidates = self._table.candidates(self._definition.name)
        can_move = any(worker.node not in self._table.cordons for worker in candidates)
        staying = {worker.name for worker in candidates}
        for slot_id in self._slots:
            self._next_steps.discard(slot_id)
            if (owned := self._host.owned.get(slot_id)) is not None and not owned.closing:
                claim = self._table.claim(*slot_id)
                # Right after a hand-over, the table may still show the claim of the former owner.
                is_leaving = claim is not None and claim.epoch == owned.epoch and claim.worker not in staying
                self._prepare_move(owned, can_move and is_leaving)
                if (due := self._start_steps(owned)) < math.inf:
                    self._next_steps.add(slot_id, due)
        return POLL_SECONDS

    def _prepare_move(self, owned: OwnedSlot, is_leaving: bool) -> None:
        """Stop a slot's jobs if the worker is leaving. Async jobs continue while a job in a thread holds the slot."""
        runners, now = self._slots[owned.slot_id], time.monotonic()
        has_thread = is_leaving and any(runner.tasks and runner.job.runs_in_thread for runner in runners)
        for runner in runners:
            if is_leaving and (runner.job.runs_in_thread or not has_thread):
                if now >= self._leaving.setdefault(runner, now + GRACE_SECONDS):
                    runner.interrupt()
            elif self._leaving.pop(runner, None) is not None:
                runner.wake()

    def _start_steps(self, owned: OwnedSlot) -> float:
        """Start the steps that are due in a slot, and return the time of the next one."""
        runners = self._slots[owned.slot_id]
        for runner in runners:
            if runner.is_due and runner not in self._stepping:
                self._stepping.add(runner)
                self._host.environment.tasks.start(self._step(runner, owned))
        owned.running_jobs = sum(len(runner.tasks) + runner.starting for runner in runners)
        return min((runner.due for runner in runners if runner not in self._stepping), default=math.inf)

    async def _step(self, runner: Runner, owned: OwnedSlot) -> None:
        async def step(work: InternalCall, component: object, state: State) -> None:
            try:
                await runner.step(owned, state, may_start=runner not in self._leaving)
            except QuorateError as error:
                raise Refused(error) from None

        work, key = InternalCall("hook", "step", STEP_SECONDS, step), runner.job.name.encode()
        try:
            self._host.invoke(owned, key, work)
        except QuorateError as error:
            work.fail(error)
        failure, problems = await work.outcome, self._host.environment.problems
        if failure is None:
            problems.remove(owned, key, "schedule")
        else:
            problems.add(owned, key, "schedule", failure)
            await asyncio.sleep(POLL_SECONDS)
            runner.wake()
        self._stepping.remove(runner)
        self._changed.set()
