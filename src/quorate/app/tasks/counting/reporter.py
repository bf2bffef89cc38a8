"""A worker's part in counting: it reports on the tasks that it owns, and one worker counts for the whole app."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from typing import Final, final

import msgspec

from quorate.aio import Client
from quorate.app.calling.caller import Caller
from quorate.app.health.status import QueueLoad, WorkCount
from quorate.app.placement.table import Table, Worker
from quorate.app.runtime.environment import Environment
from quorate.app.tasks.counting.cache import QueueCounter
from quorate.app.tasks.counting.census import MeasureOutbox, SearchableStore, take_census
from quorate.app.tasks.counting.figures import (
    Activity,
    Census,
    CountQueues,
    Overview,
    ReportActivity,
    load_of,
)
from quorate.app.tasks.dispatch.messenger import ask_worker
from quorate.app.tasks.dispatch.roster import counters_of
from quorate.app.tasks.programs import read_workflows_and_tasks
from quorate.errors import QuorateError, Unreachable

__all__ = ["WorkerCounts"]

ACTIVITY_SECONDS: Final = 1.0
"""How long a count waits for the report of a worker."""
COUNT_SECONDS: Final = 30.0
LONG_BACKLOG: Final = 1000
"""The store has no count of executing tasks, only the difference of two others. In a backlog of more tasks than this,
those two are taken at different moments, so the owners' reports are more exact."""


@final
class WorkerCounts:
    """Serves the requests in ``figures.py``. ``measure_outbox`` is None if the worker has no database."""

    def __init__(
        self, environment: Environment, table: Table, caller: Caller, worker_name: Callable[[], str], client: Client,
        store: SearchableStore, report_activity: Callable[[], Activity], measure_outbox: MeasureOutbox | None,
    ) -> None:  # fmt: skip
        self._clock, self._offsets = environment.runtime.clock, environment.clock_offsets
        self._table = table
        self._caller, self._worker_name = caller, worker_name
        self._report_activity = report_activity
        self._client = client
        self._store = store
        self._measure_outbox = measure_outbox or _refuse_outbox
        self._counter = QueueCounter(self._table, self._count)

    def close(self) -> None:
        """Stop counting."""
        self._counter.close()

    async def serve(self, request: CountQueues | ReportActivity) -> Overview | Activity:
        """Answer a request. Raises the errors of the cluster and of the store."""
        return await self._counter.answer(request) if isinstance(request, CountQueues) else self._report_activity()

    async def read_loads(self) -> list[QueueLoad]:
        """Return the queues for the metrics. Only the worker that counts gets their tasks. Raises a call's errors."""
        if not (counters := counters_of(self._table)):
            return []
        if counters[0].name == self._worker_name():
            overview = await self._counter.answer(CountQueues())
        else:
            request = CountQueues(wants_details=False)
            overview = await ask_worker(self._caller, counters[0].name, request, Overview, COUNT_SECONDS)
        return [load_of(status) for status in overview.queues]

    async def _count(self) -> Census:
        workers = counters_of(self._table)
        asking = asyncio.gather(*map(self._ask_for_activity, workers))
        try:
            programs, now = await read_workflows_and_tasks(self._client, self._table), self._clock.now()
            census = await take_census(
                self._client, self._table, programs, self._store, self._measure_outbox, now, self._offsets
            )
            answers = await asking
        finally:
            asking.cancel()
        activities = {worker.session: one for worker, one in zip(workers, answers, strict=True) if one is not None}
        tasks, gaps = dict(census.tasks), list(census.gaps)
        if silent := [worker.name for worker in workers if worker.session not in activities]:
            gaps.append(f"the rates and the longest attempts lack the tasks that {', '.join(sorted(silent))} stores")
        for task, counts in census.tasks.items():
            if counts.waiting > LONG_BACKLOG and not silent:
                executing = sum(activity.executing.get(task, 0) for activity in activities.values())
                tasks[task] = msgspec.structs.replace(counts, executing=executing)
        return census._replace(tasks=tasks, gaps=gaps, activities=activities)

    async def _ask_for_activity(self, worker: Worker) -> Activity | None:
        if worker.name == self._worker_name():
            return self._report_activity()
        with contextlib.suppress(QuorateError):
            caller = self._caller
            activity: Activity = await ask_worker(caller, worker.name, ReportActivity(), Activity, ACTIVITY_SECONDS)
            offset = self._offsets.of(worker.name)
            longest = [msgspec.structs.replace(one, started=one.started - offset) for one in activity.attempts]
            return msgspec.structs.replace(activity, attempts=longest)
        return None


async def _refuse_outbox(database: str) -> Mapping[str, WorkCount]:
    raise Unreachable("the worker that counts does not declare that database")
