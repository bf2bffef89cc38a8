"""What operators ask of the rows of tasks. ``task_desk.py`` serves these requests. Pure."""

from __future__ import annotations

from typing import Literal, TypeAlias

import msgspec

from quorate.app.core.records.runs import Status
from quorate.app.tasks.row import TaskRow

__all__ = [
    "Among", "ChangeTask", "CountTasks", "DeskRead", "DeskRequest", "EraseTasks", "ListTasks", "ReadResult", "ReadTask",
    "TaskPage",
]  # fmt: skip

Among: TypeAlias = Literal[Status, "executing", "retrying"]


class ListTasks(msgspec.Struct, tag=True):
    """Return the :class:`TaskPage` of up to ``limit`` rows that follow the position ``after``."""

    task: str
    among: Among
    limit: int
    after: tuple[float, str] | None = None
    reverse: bool = False

    def position_of(self, row: TaskRow) -> tuple[float, str]:
        """Return the place of a row in this list."""
        return row.due if self.among == "retrying" else row.enqueued, row.id


class TaskPage(msgspec.Struct):
    """Some rows, without their results. The next page begins after ``last``, which is None if no more rows follow."""

    rows: list[TaskRow]
    last: tuple[float, str] | None


class ReadTask(msgspec.Struct, tag=True):
    """Return the row of a run without its result, or None."""

    task: str
    id: str


class ReadResult(msgspec.Struct, tag=True):
    """Return the result of a run, which is empty if the run is gone."""

    task: str
    id: str
    incarnation: str


class CountTasks(msgspec.Struct, tag=True):
    """Return the number of runs by task and status. Completed and canceled runs count only ``with_ended``."""

    with_ended: bool = False


class ChangeTask(msgspec.Struct, tag=True):
    """Change a run of a task that no running worker declares."""

    task: str
    id: str
    action: Literal["cancel", "resume", "end"]
    from_step: int | None = None
    deadline: float | None = None


class EraseTasks(msgspec.Struct, tag=True):
    """Erase runs, and return the reason for each one that is spared. ``ends`` has the end time of each, by its id."""

    task: str
    ends: dict[str, float]


DeskRead: TypeAlias = ListTasks | ReadTask | ReadResult | CountTasks
DeskRequest: TypeAlias = DeskRead | ChangeTask | EraseTasks
