"""What the pages show of queues and tasks. The figures come from ``app/admin/``, so they agree with the commands."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from typing import Final, final

from quorate.app.admin.failures import FailureReport, group_failures
from quorate.app.admin.queues import read_queues
from quorate.app.admin.run_reader import open_runs
from quorate.app.admin.run_rows import DJANGO_PREFIX, RunFilter, RunRow
from quorate.app.admin.state import Document
from quorate.app.tasks.counting.figures import COUNTED
from quorate.console.display import Chart, chart, seconds_of
from quorate.console.query import Query
from quorate.console.readings import Reading
from quorate.console.source import Source
from quorate.errors import InvalidArgument, NoSuchRun, QuorateError

__all__ = ["QueuePages", "rank_queue", "rank_task"]

WAIT_SECONDS: Final = 1.0
"""How long a page waits for a read that has no earlier outcome. It then says that the read is under way."""
FAILURES_REST: Final = 50
"""The groups of failures are reused for this many times as long as they took to read."""
FAILURES_SECONDS_MIN: Final = 2.0
"""The groups of failures are reused for at least this long."""
STALE_SECONDS: Final = 60.0
"""If the groups of failures are older than this, a page waits for the read that replaces them."""
PAGE_TASKS: Final = 30
COLUMNS: Final = {
    "name": "Task", "queue": "Queue", "incoming": "Incoming", "waiting": "Waiting", "oldest_wait": "Oldest wait",
    "executing": "Executing", "retrying": "Retrying", "delayed": "Delayed", "failed": "Failed", "stuck": "Stuck",
}  # fmt: skip
"""The fields by which the table of tasks can be sorted, with their headings."""


@final
class QueuePages:
    """The queues and tasks of one app."""

    def __init__(self, source: Source) -> None:
        self._source: Final = source
        self._admin: Final = source.admin
        self._figures: Final = Reading[Document]()
        self._failures: Final = Reading[FailureReport]()
        self._attempts: dict[tuple[str, str], RunRow | None] = {}
        """The runs of the attempts that were shown last. Their names and arguments do not change."""

    def forget(self) -> None:
        """Read the failures again for the next page, so that it shows the effect of an action."""
        self._failures.expire()

    async def aclose(self) -> None:
        """End the reads that are under way."""
        await asyncio.gather(self._figures.aclose(), self._failures.aclose())

    async def figures(self) -> Document:
        """Return the ``queues``, those in trouble first. If they are not known, ``notes`` says why."""
        self._figures.refresh(lambda: read_queues(self._admin, self._source.store), rest=0)
        await self._figures.wait(WAIT_SECONDS)
        if (figures := self._figures.value) is None:
            note = "the tasks are being counted" if self._figures.error is None else str(self._figures.error)
            return {"queues": [], "attempts": [], "notes": [note], "age": None}
        age = None if figures["age"] is None else figures["age"] + self._figures.age
        queues = [queue | _describe(queue) for queue in figures["queues"]]
        return figures | {"queues": sorted(queues, key=rank_queue), "age": age}

    async def overview(self) -> Document:
        """Return the figures, the groups of failures, and the longest attempts with their runs."""
        figures = await self.figures()
        if not figures["queues"]:
            return {"figures": figures}
        failures = self._failures
        if failures.age >= FAILURES_SECONDS_MIN or failures.is_expired:
            failures.refresh(lambda: self._read_failures(figures), rest=FAILURES_REST)
        if failures.value is None or failures.is_expired or failures.age > STALE_SECONDS:
            await failures.wait(WAIT_SECONDS)
        with contextlib.suppress(QuorateError, TimeoutError):  # an attempt is still shown with its id
            await asyncio.wait_for(self._read_attempts(figures["attempts"]), WAIT_SECONDS)
        return {
            "figures": figures, "groups": failures.value, "groups_error": failures.error, "groups_age": failures.age,
            "attempts": [
                attempt | {"run": self._attempts.get((attempt["task"], attempt["id"]))}
                for attempt in figures["attempts"]
            ],
        }  # fmt: skip

    async def _read_failures(self, figures: Document) -> FailureReport:
        tasks = (task for queue in figures["queues"] for task in queue["tasks"])
        tasks_without_failures = {
            task["name"] for task in tasks if not (task["failed"] or task["stuck"] or task["retrying"])
        }
        async with open_runs(self._admin, self._source.store) as reader:
            return await group_failures(reader, skipped=tasks_without_failures)

    async def _read_attempts(self, attempts: list[Document]) -> None:
        runs = [(attempt["task"], attempt["id"]) for attempt in attempts]
        known = self._attempts = {run: self._attempts[run] for run in runs if run in self._attempts}
        if len(known) == len(runs):
            return
        async with open_runs(self._admin, self._source.store) as reader:

            async def read(task: str, id: str) -> None:
                try:
                    [(_, known[task, id])] = await reader.make_rows([await reader.load(task, id.encode())], RunFilter())
                except NoSuchRun:
                    known[task, id] = None

            await asyncio.gather(*(read(*run) for run in runs if run not in known))

    async def tasks(self, query: Query) -> Document:
        """Return the figures, and a page of the tasks that match ``search`` and ``queue``, in the order of ``sort``."""
        column = query.get("sort") or "waiting"
        if column not in COLUMNS:
            raise InvalidArgument(f"invalid sort {column!r} in this link: expected one of {', '.join(COLUMNS)}")
        figures, text = await self.figures(), query.get("search", "").strip().casefold()
        tasks = [
            task | {"queue": queue["name"], "is_of_django": _is_of_django(task, queue)}
            for queue in figures["queues"]
            for task in queue["tasks"]
            if query.get("queue", "") in ("", queue["name"]) and text in task["name"].casefold()
        ]
        if "paused" in query:
            tasks = [task for task in tasks if task["is_paused"]]
        is_descending = (column not in ("name", "queue")) != ("reverse" in query)
        tasks.sort(key=rank_task)
        tasks.sort(key=lambda task: task[column], reverse=is_descending)
        start = query.integer("skip") if "skip" in query else 0
        end = start + PAGE_TASKS
        return {
            "figures": figures, "tasks": tasks[start:end], "total": len(tasks), "columns": COLUMNS, "column": column,
            "is_descending": is_descending, "next": end if end < len(tasks) else None,
        }  # fmt: skip


def rank_queue(queue: Document) -> tuple[int, ...]:
    """Return a sort key that puts the queues that need attention first, because only a few fit on the screen.

    A pause or a missing worker harms nobody while a queue is empty, so such a queue follows the busy ones.
    """
    is_in_trouble = queue["is_held_up"] or (queue["states"] and queue["depth"])
    return (
        not is_in_trouble, not queue["stuck"], -queue["depth"], not (queue["states"] or queue["paused_tasks"]),
        -queue["failed"] - queue["retrying"], not queue["executing"], not queue["delayed"],
    )  # fmt: skip


def rank_task(task: Document) -> tuple[int | str, ...]:
    """Return the sort key that breaks ties in the chosen column. Tasks that need attention come first."""
    active = sum(task[field] for field in COUNTED) - task["delayed"]
    return not task["stuck"], not task["is_paused"], -active, -task["delayed"], task["name"]


def _is_of_django(task: Document, queue: Document) -> bool:
    """Return whether this is the one task that executes all tasks in a queue of Django."""
    return bool(task["name"] == DJANGO_PREFIX + queue["name"])


def _describe(queue: Document) -> Document:
    """Return what is wrong with a queue, its chart, and the task that makes up most of its depth."""
    states = {"paused": queue["is_paused"], "no worker": queue["no_worker"], "behind": queue["is_behind"]}
    states["workers unreachable"] = queue["unreachable"]
    largest = max(queue["tasks"], key=lambda task: task["incoming"] + task["waiting"])
    has_majority = 2 * (largest["incoming"] + largest["waiting"]) > queue["depth"] and len(queue["tasks"]) > 1
    return {
        "states": [state for state, applies in states.items() if applies],
        "chart": _chart_of(queue["history"]),
        "mostly": largest["name"] if has_majority else None,
    }


def _chart_of(history: list[Document]) -> Chart:
    """Draw the depths up to the last count. Counts are made at any interval, so the line has no gaps."""
    times = [seconds_of(sample["at"]) for sample in history]
    clock_offset = time.monotonic() - max(times, default=0.0)
    samples = ((at + clock_offset, sample["depth"]) for at, sample in zip(times, history, strict=True))
    return chart(samples, seconds_max=math.inf, gap_seconds=math.inf)
