"""The hidden component ``jobs``. Its keys are the names of the jobs, and its state is their records.

An instance has no state of its own, so it can be replaced at any time.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from datetime import UTC, datetime, timedelta
from typing import Final

from quorate.app.core.records.slots import Declaration
from quorate.app.jobs.record import Record, trigger
from quorate.app.jobs.runner import Runner
from quorate.app.jobs.scheduler import JobScheduler
from quorate.app.model.component import Component
from quorate.app.model.definition import Declarer, Definition
from quorate.app.model.methods import call, read
from quorate.app.runtime.activation import Activation
from quorate.app.runtime.invocation import Refused
from quorate.errors import QuorateError, Unsupported

__all__ = ["define_jobs"]

SLOTS: Final = 64
RECORD_SECONDS: Final = 0.5
"""The part of a deactivation's time limit that is reserved for storing the record."""


class Jobs(Component[str]):
    """The interface through which other processes call one job."""

    scheduler: JobScheduler
    _activation: Activation = None  # type: ignore[assignment]

    async def on_deactivate(self, reason: str, deadline: float) -> None:
        """If the job leaves this worker, let runs finish until the deadline. The next owner repeats the others."""
        runner = self.scheduler.runners.get(self.key)
        if runner is None or reason not in ("moved", "stopped"):
            return
        if runner.tasks:
            await asyncio.wait(runner.tasks.values(), timeout=max(deadline - time.monotonic() - RECORD_SECONDS, 0.0))
            runner.interrupt()
        with contextlib.suppress(QuorateError):  # then the runs count as interrupted
            await runner.step(self._activation.owned, self.state, may_start=False)

    @read
    async def look(self) -> Record:
        """Return the record."""
        return (await self._load())[1]

    @call
    async def trigger(self) -> str:
        """Add a run now. Returns its id."""
        runner, record = await self._load()
        moment = datetime.fromtimestamp(now := self._now(), UTC)
        while (id := f"{self.key}@{moment:%Y-%m-%dT%H:%M:%S.%f}Z by hand") in record.ids():
            moment += timedelta(microseconds=1)  # the clock of a test stands still
        trigger(record, id, runner.job.policy, now)
        await self._store(runner, record)
        return id

    @call
    async def set_paused(self, paused: bool) -> None:
        """Pause or resume the job."""
        runner, record = await self._load()
        if paused == record.paused:
            return
        record.set_paused(paused, self._now())
        await self._store(runner, record)

    def _now(self) -> float:
        return self._activation.environment.runtime.clock.now()

    async def _load(self) -> tuple[Runner, Record]:
        try:
            if self.key not in self.scheduler.runners:
                raise Unsupported(f"this worker has no job {self.key!r}: it runs another version of the app")
            return self.scheduler.runners[self.key], await self.state.get(Record, default=Record(self._now()))
        except QuorateError as error:
            raise Refused(error) from None

    async def _store(self, runner: Runner, record: Record) -> None:
        try:
            await self.state.put(record)
        except QuorateError as error:
            raise Refused(error) from None
        finally:
            runner.wake()


def define_jobs(app: Declarer) -> Definition:
    """Return the hidden component of an app that has jobs."""
    # A job stays active during a run of any length, so that on_deactivate() can wait for the run.
    return Definition(app, type("jobs", (Jobs,), {}), Declaration("sharded", SLOTS), passivate=1e9, is_internal=True)
