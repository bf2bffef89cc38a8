"""Reads, triggers and pauses the jobs of a running app from any process. It does not need the app's code."""

from __future__ import annotations

import asyncio
import functools
import time
from typing import Any, Final, NoReturn, final

from quorate.app.calling.caller import Caller
from quorate.app.common.durations import CALL_TIMEOUT
from quorate.app.core.records.slots import Offer
from quorate.app.jobs.component import define_jobs
from quorate.app.jobs.record import Record
from quorate.app.jobs.schedule import Schedule, schedule_of
from quorate.app.model.definition import Declarer, Definition
from quorate.app.model.extensions import Extensions
from quorate.app.placement.table import Table
from quorate.errors import Unsupported

__all__ = ["JobControl"]

RETRY_SECONDS: Final = 0.05


@final
class JobControl:
    """The jobs of one app. Calls raise Unsupported if no worker that knows the job can take it."""

    def __init__(self, app: str, caller: Caller, table: Table) -> None:
        self._definition = _definition(app)
        self._caller = caller
        self._table = table

    def schedules(self) -> dict[str, Schedule]:
        """Return the jobs that the workers announce. If they disagree about a schedule, the job's owner decides."""
        timings = {}
        for worker in self._table.workers.values():
            for job, timing in worker.offers.get("jobs", Offer()).jobs.items():
                claim = self._table.claim("jobs", self._definition.slot_of(job.encode()))
                if job not in timings or (claim is not None and claim.worker == worker.name):
                    timings[job] = timing
        return {job: schedule_of(timing) for job, timing in timings.items()}

    async def record(self, job: str) -> Record:
        """Return the record of a job."""
        record: Record = await self._call(job, "look")
        return record

    async def trigger(self, job: str) -> str:
        """Run a job now, and return the id of the run."""
        id: str = await self._call(job, "trigger")
        return id

    async def set_paused(self, job: str, paused: bool) -> None:
        """Pause or resume a job."""
        await self._call(job, "set_paused", paused)

    async def _call(self, job: str, method: str, *arguments: object) -> Any:
        """Call the owner of a job. If the owner does not know the job, wait for the slot to move."""
        key, deadline = self._definition.encode_key(job), time.monotonic() + CALL_TIMEOUT
        reference = self._caller.reference(self._definition, key, self._definition.slot_of(key), CALL_TIMEOUT)
        while True:
            try:
                return await getattr(reference, method)(*arguments)
            except Unsupported as error:
                if job not in self.schedules():
                    raise Unsupported(f"no running worker has the job {job!r}: start one that declares it") from None
                if time.monotonic() >= deadline:
                    raise Unsupported(
                        f"the job {job!r} is held by a worker with another version of the app: upgrade more workers"
                    ) from error
            await asyncio.sleep(RETRY_SECONDS)


@functools.cache
def _definition(app: str) -> Definition:
    def no_runtime() -> NoReturn:
        raise AssertionError("references come from the caller")

    return define_jobs(Declarer(app, Extensions(), no_runtime))
