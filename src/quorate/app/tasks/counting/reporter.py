"""A worker's part in counting: it reports on the tasks that it owns, and one worker counts for the whole app."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any, Final, final

import msgspec

from quorate.aio import Client
from quorate.app.core import rules
from quorate.app.health.status import QueueLoad, WorkCount
from quorate.app.placement.table import Worker
from quorate.app.tasks.counting.cache import QueueCounter
from quorate.app.tasks.counting.census import MeasureOutbox, SearchableStore, take_census
from quorate.app.tasks.counting.figures import (
    Activity,
    Census,
    CountQueues,
    Overview,
    ReportActivity,
    RunningAttempt,
    load_of,
    longest_attempts,
)
from quorate.app.tasks.dispatch.messenger import ask_worker
from quorate.app.tasks.dispatch.roster import counters_of
from quorate.app.tasks.programs import read_workflows_and_tasks
from quorate.app.workflows.attempts.engine import Engine
from quorate.app.workflows.machine.decision import FindKeptAttempts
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
        self, engine: Engine, client: Client, store: SearchableStore, measure_outbox: MeasureOutbox | None
    ) -> None:
        self._engine, self._table = engine, engine.table
        self._offsets = engine.environment.clock_offsets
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
        if not rules.QUEUES.holds_in(self._table.format) or not (counters := counters_of(self._table)):
            return []
        if counters[0].name == self._engine.worker_name():
            overview = await self._counter.answer(CountQueues())
        else:
            request = CountQueues(wants_details=False)
            overview = await ask_worker(self._engine.caller, counters[0].name, request, Overview, COUNT_SECONDS)
        return [load_of(status) for status in overview.queues]

    async def _count(self) -> Census:
        workers = counters_of(self._table)
        asking = asyncio.gather(*map(self._ask_for_activity, workers))
        try:
            programs, now = await read_workflows_and_tasks(self._client, self._table), self._engine.now()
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
        if worker.name == self._engine.worker_name():
            return self._report_activity()
        with contextlib.suppress(QuorateError):
            caller = self._engine.caller
            activity: Activity = await ask_worker(caller, worker.name, ReportActivity(), Activity, ACTIVITY_SECONDS)
            offset = self._offsets.of(worker.name)
            longest = [msgspec.structs.replace(one, started=one.started - offset) for one in activity.attempts]
            return msgspec.structs.replace(activity, attempts=longest)
        return None

    def _report_activity(self) -> Activity:
        ended, attempts = Counter[str](), list(self._find_attempts())
        for program, ends in self._engine.run_failures.items():
            if ends.total and program.queued:
                ended[program.task_step.queue.name] += ends.total
        return Activity(dict(ended), dict(Counter(attempt.task for attempt in attempts)), longest_attempts(attempts))

    def _find_attempts(self) -> Iterator[RunningAttempt]:
        """Yield the attempts at this worker's runs. An owner knows them even if their executor does not answer."""
        drivers: Any = self._engine.busy
        for driver in drivers:
            run, program = driver.run, driver.run.program
            if not program.queued:
                continue
            queue = program.task_step.queue.name
            if isinstance(run.awaits, FindKeptAttempts) and run.record.stage == "executing":
                if (holder := self._table.processes.get(run.awaits.holder[0])) is not None:
                    earliest_start = max(run.record.started, run.record.due)  # only the holder knows the exact time
                    yield RunningAttempt(earliest_start, program.name, run.id, queue, holder.worker)
                continue
            for key, entry in driver.open_entries():
                if key == program.task_key and entry.kind == "step":
                    worker = self._engine.worker_name() if entry.runner is None else entry.runner.worker
                    yield RunningAttempt(entry.started, program.name, run.id, queue, worker)


async def _refuse_outbox(database: str) -> Mapping[str, WorkCount]:
    raise Unreachable("the worker that counts does not declare that database")
