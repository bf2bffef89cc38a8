"""What one worker contributes to the figures of the queues: the ends and the attempts of the runs that it owns."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, final

from quorate.app.placement.table import Table
from quorate.app.tasks.counting.figures import (
    Activity,
    RunningAttempt,
    longest_attempts,
)
from quorate.app.workflows.attempts.failing import Failures
from quorate.app.workflows.machine.decision import FindKeptAttempts
from quorate.app.workflows.replay.program import Program

__all__ = ["OwnActivity"]


@final
class OwnActivity:
    """Reads a worker's activity from the ``drivers`` of its busy runs, and from its counts of ended runs."""

    def __init__(
        self, table: Table, worker_name: Callable[[], str], drivers: Iterable[Any], run_ends: Mapping[Program, Failures]
    ) -> None:
        self._table, self._worker_name = table, worker_name
        self._drivers = drivers
        self._run_ends = run_ends

    def report(self) -> Activity:
        """Return the answer to ``ReportActivity``."""
        ended, attempts = Counter[str](), list(self._find_attempts())
        for program, ends in self._run_ends.items():
            if ends.total and program.queued:
                ended[program.task_step.queue.name] += ends.total
        return Activity(dict(ended), dict(Counter(attempt.task for attempt in attempts)), longest_attempts(attempts))

    def _find_attempts(self) -> Iterator[RunningAttempt]:
        """Yield the attempts at this worker's runs. An owner knows them even if their executor does not answer."""
        for driver in self._drivers:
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
                    worker = self._worker_name() if entry.runner is None else entry.runner.worker
                    yield RunningAttempt(entry.started, program.name, run.id, queue, worker)
