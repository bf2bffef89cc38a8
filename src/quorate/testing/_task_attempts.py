"""Finds and interrupts the attempts at tasks in workers that run in the test's event loop."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from quorate.app import Running
from quorate.app.tasks import transitions
from quorate.app.tasks.engine import TaskEngine
from quorate.app.tasks.execution.executor import Execution
from quorate.app.tasks.row import RowKey, TaskRow

__all__ = ["TaskAttempt", "find_attempts"]


class TaskAttempt(NamedTuple):
    """An attempt at a task, and the worker that makes it."""

    worker: Running
    tasks: TaskEngine
    execution: Execution

    async def crash(self) -> None:
        """Drop the attempt without storing its outcome, and rescue its row as if the worker had died."""
        claimed = self.execution.claimed.row
        now, retentions = self.tasks.executor.now(), self.tasks.retentions_of(claimed.task)

        def rescue(row: TaskRow) -> TaskRow:
            return transitions.lose(row, now, retentions) if row.claim == claimed.claim else row

        self.execution.note_read(None)
        await self.tasks.editor.update(claimed.key, rescue)

    async def cancel(self) -> None:
        """Cancel the run, as a caller does."""
        claimed = self.execution.claimed.row
        now, retentions = self.tasks.executor.now(), self.tasks.retentions_of(claimed.task)
        await self.tasks.editor.update(claimed.key, lambda row: transitions.cancel(row, "request", now, retentions))


def find_attempts(workers: Sequence[Running], key: RowKey) -> Iterator[TaskAttempt]:
    """Yield the attempts at a run. There are several only until a worker learns that it has lost its claim."""
    for worker in workers:
        if worker.tasks is not None and (execution := worker.tasks.executor.attempts.get(key)) is not None:
            yield TaskAttempt(worker, worker.tasks, execution)
