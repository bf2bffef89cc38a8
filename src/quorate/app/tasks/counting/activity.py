"""What one worker contributes to the figures of the queues: the starts, ends and attempts of the runs that it owns."""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple, final

from quorate.app.placement.table import Table
from quorate.app.tasks.counting.figures import (
    RATE_SECONDS,
    SAMPLE_SECONDS,
    Activity,
    RunningAttempt,
    longest_attempts,
)
from quorate.app.workflows.attempts.failing import Failures
from quorate.app.workflows.machine.decision import FindKeptAttempts
from quorate.app.workflows.replay.program import Program

__all__ = ["OwnActivity"]


class _Totals(NamedTuple):
    """How many tasks of each queue have got their run, and how many have ended, since the worker's start."""

    starts: Counter[str]
    ends: Counter[str]


@final
class OwnActivity:
    """Reads a worker's activity from the ``drivers`` of its busy runs, and from its counts of starts and ends."""

    def __init__(
        self, table: Table, worker_name: Callable[[], str], now: Callable[[], float], drivers: Iterable[Any],
        run_starts: Mapping[Program, int], run_ends: Mapping[Program, Failures],
    ) -> None:  # fmt: skip
        self._table, self._worker_name, self._now = table, worker_name, now
        self._drivers = drivers
        self._run_starts, self._run_ends = run_starts, run_ends
        self._samples = deque([(-math.inf, _Totals(Counter(), Counter()))])
        """Times with their totals: those of the last ``RATE_SECONDS``, and the one before them."""

    def sample(self) -> _Totals:
        """Note the present totals, and return them. Call this every few seconds."""
        totals, now, samples = _Totals(Counter(), Counter()), self._now(), self._samples
        for program, ends in self._run_ends.items():
            if (ends.total or self._run_starts[program]) and program.queued:
                totals.starts[program.task_step.queue.name] += self._run_starts[program]
                totals.ends[program.task_step.queue.name] += ends.total
        if totals != samples[-1][1] and not 0 <= now - samples[-1][0] < SAMPLE_SECONDS:
            samples.append((now, totals))
        while len(samples) > 1 and not 0 <= now - samples[1][0] < RATE_SECONDS:
            samples.popleft()
        return totals

    def report(self) -> Activity:
        """Return the answer to ``ReportActivity``."""
        totals, attempts = self.sample(), list(self._find_attempts())
        earlier = self._samples[0][1]
        return Activity(
            dict(totals.ends), dict(Counter(attempt.task for attempt in attempts)), longest_attempts(attempts),
            dict(totals.starts - earlier.starts), dict(totals.ends - earlier.ends),
        )  # fmt: skip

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
