"""A worker's part in counting: it reports the runs that it has ended, and one worker counts for the whole app."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from typing import Final, final

from quorate.aio import Client
from quorate.app.calling.caller import Caller
from quorate.app.calling.worker_requests import ask_worker
from quorate.app.health.status import QueueLoad, WorkCount
from quorate.app.placement.table import Table, Worker
from quorate.app.tasks.counting.activity import OwnActivity
from quorate.app.tasks.counting.cache import QueueCounter
from quorate.app.tasks.counting.census import MeasureOutbox, take_census
from quorate.app.tasks.counting.figures import (
    Activity,
    Census,
    CountQueues,
    Overview,
    ReportActivity,
    load_of,
)
from quorate.app.tasks.editor import RowEditor
from quorate.app.tasks.programs import read_workflows_and_tasks
from quorate.app.tasks.roster import counters_of
from quorate.errors import QuorateError, Unreachable

__all__ = ["WorkerCounts"]

ACTIVITY_SECONDS: Final = 1.0
"""How long a count waits for the report of a worker."""
COUNT_SECONDS: Final = 30.0


@final
class WorkerCounts:
    """Serves the requests in ``figures.py``. ``measure_outbox`` is None if the worker has no database."""

    def __init__(
        self, table: Table, caller: Caller, worker_name: Callable[[], str], client: Client,
        editor: RowEditor, now: Callable[[], float], measure_outbox: MeasureOutbox | None,
    ) -> None:  # fmt: skip
        self._table, self._now = table, now
        self._caller, self._worker_name = caller, worker_name
        self._client, self._store = client, editor.store
        self._measure_outbox = measure_outbox or _refuse_outbox
        self._counter = QueueCounter(self._table, self._count)
        self._activity = OwnActivity(now)
        editor.listeners.append(self._activity.note_change)

    def close(self) -> None:
        """Stop counting."""
        self._counter.close()

    async def serve(self, request: CountQueues | ReportActivity) -> Overview | Activity:
        """Answer a request. Raises the errors of the cluster and of the store."""
        return await self._counter.answer(request) if isinstance(request, CountQueues) else self._activity.report()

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

    async def count_at_limit(self, limit: str) -> dict[str, int]:
        """Return the number of waiting runs of each task that has a limit."""
        tasks = {name for name, offer in self._table.offers() if offer.task is not None and offer.task.limit == limit}
        counts = await self._store.count(self._now()) if tasks else {}
        return {task: counts[task].by_state.get("waiting", 0) for task in tasks & counts.keys()}

    async def _count(self) -> Census:
        workers, service = counters_of(self._table), self._client.capabilities.service
        asking = asyncio.gather(*map(self._ask_for_activity, workers))
        try:
            programs = await read_workflows_and_tasks(self._client, self._table)
            census = await take_census(self._table, programs, self._store, self._measure_outbox, self._now(), service)
            answers = await asking
        finally:
            asking.cancel()
        activities = {worker.session: one for worker, one in zip(workers, answers, strict=True) if one is not None}
        if silent := [worker.name for worker in workers if worker.session not in activities]:
            census.gaps.append(f"the rates lack the tasks that {', '.join(sorted(silent))} has ended")
        return census._replace(activities=activities)

    async def _ask_for_activity(self, worker: Worker) -> Activity | None:
        activity: Activity | None = None
        if worker.name == self._worker_name():
            return self._activity.report()
        with contextlib.suppress(QuorateError):
            activity = await ask_worker(self._caller, worker.name, ReportActivity(), Activity, ACTIVITY_SECONDS)
        return activity


async def _refuse_outbox(database: str) -> Mapping[str, WorkCount]:
    raise Unreachable("the worker that counts does not declare that database")
