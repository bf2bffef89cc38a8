"""What the pages of runs show. Counts, searches and reports read a row for each run or step, so they are paced."""

from __future__ import annotations

import asyncio
import bisect
import contextlib
import time
from dataclasses import replace
from typing import Final, final

import msgspec

from quorate.app.admin.offline import known_programs
from quorate.app.admin.run_reader import open_runs
from quorate.app.admin.run_rows import RESUMABLE, STAGES, RunFilter, RunRow
from quorate.app.admin.run_search import STATUSES, RowPage, count_by_status, list_page
from quorate.app.admin.runs import control_runs
from quorate.app.admin.state import Document
from quorate.app.common.batches import read_each
from quorate.app.tasks.programs import Programs
from quorate.app.workflows.operations.control import RepairReport, RunReport
from quorate.app.workflows.outputs import Retried
from quorate.console.display import without_django_step
from quorate.console.filters import TIMES, conditions_in, read_filter
from quorate.console.folding import Row, fold, is_troubled, place_repairs, unfolded
from quorate.console.query import Query
from quorate.console.queues import QueuePages
from quorate.console.readings import Readings
from quorate.console.source import Source
from quorate.console.timeline import lay_out
from quorate.errors import InvalidArgument, NoSuchRun

__all__ = ["RunPages", "has_compensated", "show_run"]

PAGE_RUNS: Final = 50
OVERVIEW_RUNS: Final = 8
SCAN_RUNS_MAX: Final = 100_000
"""A search ends after this many runs, with a link that continues it."""
PAGE_ROWS: Final = 50
OUTPUT_ITEMS: Final = 20
COUNT_SECONDS: Final = 0.5
"""How long a page waits for the counts. It then shows the previous ones, with their age."""
SEARCH_SECONDS: Final = 1.0
"""How long a page waits for a list that reads many runs or many workflows."""
REST: Final = 10
"""A count, search or report is reused for this many times as long as it took to read."""
ENDED_REST: Final = 1000
"""The same for the report of a run that has ended. It cannot change while its status stays."""
COUNTS_KEPT: Final = 32
LISTS_KEPT: Final = 8
REPORTS_KEPT: Final = 4
TASK_TABS: Final = ("open", "waiting", "executing", "retrying", "delayed", "stuck", "failed", "completed", "canceled")
TASK_SECTIONS: Final = ("open", "failed", "completed", "canceled")
"""A waiting task has the status "running", so lists that include tasks are divided by stages instead."""


@final
class RunPages:
    """The runs of one app."""

    def __init__(self, source: Source, queues: QueuePages) -> None:
        self._source: Final = source
        self._admin: Final = source.admin
        self._queues: Final = queues
        self._counts: Final = Readings[dict[str, int]](COUNTS_KEPT)
        self._lists: Final = Readings[dict[str, RowPage]](LISTS_KEPT)
        self._reports: Final = Readings[RunReport](REPORTS_KEPT)

    def forget(self) -> None:
        """Read everything again for the next page, so that it shows the effect of an action."""
        self._counts.clear()
        self._lists.clear()
        self._reports.clear()

    async def aclose(self) -> None:
        """End the reads that are under way."""
        await asyncio.gather(self._counts.aclose(), self._lists.aclose(), self._reports.aclose())

    async def read(self, query: Query) -> Document:
        """Return one run, a page of the runs that match a filter, or the newest runs of each status.

        An invalid filter has a ``refusal`` in place of its runs. Its form stays, so that it can be corrected.
        """
        programs = await known_programs(self._admin)
        async with open_runs(self._admin, self._source.store) as reader:
            workflows = await reader.workflows()
        content: Document = {
            "workflows": workflows, "resumable": RESUMABLE, "conditions": conditions_in(query),
            "queues": list(programs.tasks_by_queue()),
        }  # fmt: skip
        try:
            return content | await self._read_matches(query, workflows, programs)
        except InvalidArgument as error:
            return content | {"filter": None, "title": "Runs", "refusal": str(error), "code": 400}

    async def _read_matches(self, query: Query, workflows: list[str], programs: Programs) -> Document:
        filter, refusal = read_filter(query), None
        async with open_runs(self._admin, self._source.store) as reader:
            selected = await reader.select_workflows(filter)
        if not workflows:
            return {}
        if query.get("id"):
            try:
                return await self._read_run(selected, query)
            except InvalidArgument as error:
                refusal = str(error)
        tasks = {task for names in programs.tasks_by_queue().values() for task in names}.intersection(selected)
        lists, counts = await asyncio.gather(
            self._list(filter, query, TASK_SECTIONS if tasks else STATUSES, len(selected)),
            self._count(filter, conditions_in(query), selected, tasks),
        )
        return lists | counts | {
            "filter": filter, "refusal": refusal, "stages": STAGES, "is_mixed": len(selected) > 1,
            "has_tasks": bool(tasks),
            "tabs": TASK_TABS if tasks else STATUSES, "title": _title_of(filter, workflows, programs),
        }  # fmt: skip

    async def _list(self, filter: RunFilter, query: Query, sections: tuple[str, ...], workflows: int) -> Document:
        """Return ``pages`` by their headings, or None while the first search for them is under way."""
        conditions, after = conditions_in(query), query.get("after")
        is_scan = bool(conditions.keys() & {"reason", "failure", "line", "arguments", *TIMES}) or "." in filter.workflow
        is_overview = conditions.keys() <= {"workflow", "queue", "group"} and "." not in filter.workflow
        filters = {filter.stage or filter.status or "all": filter}
        if is_overview:
            filters = {status: replace(filter, status=status) for status in sections}

        async def read() -> dict[str, RowPage]:
            start, limit = (None, OVERVIEW_RUNS) if is_overview else (after, PAGE_RUNS)
            async with open_runs(self._admin, self._source.store) as reader:
                return await read_each(
                    list(filters),
                    lambda name: list_page(
                        reader, filters[name], after=start, limit=limit, reverse=True, scan_max=SCAN_RUNS_MAX
                    ),
                )

        if workflows == 1 and not (is_scan or filter.stage or filter.group):  # an index has exactly these runs
            return {"pages": await read(), "pages_age": 0.0, "is_overview": is_overview}
        reading = self._lists[frozenset(conditions.items()), after]
        reading.refresh(read, rest=REST)
        await reading.wait(SEARCH_SECONDS)
        if reading.error is not None:
            raise reading.error
        return {"pages": reading.value, "pages_age": reading.age, "is_overview": is_overview}

    async def _count(self, filter: RunFilter, conditions: Document, selected: list[str], tasks: set[str]) -> Document:
        """Return the ``counts`` of those tabs that can be counted without reading runs."""
        content: Document = {"counts": {}, "counts_age": 0.0, "count_error": None, "is_counting": False, "incoming": 0}
        is_countable = conditions.keys() <= {"workflow", "queue", "status", "stage"} and "." not in filter.workflow
        if tasks:
            figures = await self._queues.figures()
            rows = [task for queue in figures["queues"] for task in queue["tasks"] if task["name"] in tasks]
            content["incoming"] = sum(row["incoming"] for row in rows)
            if rows and is_countable:
                tabs = (*STAGES, *RESUMABLE) if len(tasks) == len(selected) else tuple(STAGES)
                content |= {
                    "counts": {tab: sum(row[tab] for row in rows) for tab in tabs},
                    "counts_age": figures["age"],
                }
        elif is_countable and len(selected) == 1:
            reading = self._counts[selected[0]]
            reading.refresh(lambda: self._count_by_status(selected[0]), rest=REST)
            await reading.wait(COUNT_SECONDS)
            counts = {} if reading.value is None else reading.value | {"all": sum(reading.value.values())}
            content |= {"counts": counts, "counts_age": reading.age, "count_error": reading.error}
            content["is_counting"] = not counts
        return content

    async def _count_by_status(self, workflow: str) -> dict[str, int]:
        async with open_runs(self._admin, self._source.store) as reader:
            return await count_by_status(reader, workflow)

    async def _read_run(self, workflows: list[str], query: Query) -> Document:
        """Return the first run that has the id among some workflows."""
        id = query["id"]
        async with open_runs(self._admin, self._source.store) as reader:

            async def describe(workflow: str) -> tuple[object, ...] | None:
                with contextlib.suppress(NoSuchRun):
                    record = (await reader.load(workflow, id.encode(errors="backslashreplace"))).record
                    return workflow, id, record.status, record.started, record.ended
                return None

            runs = await read_each(workflows, describe)
        workflow = next((workflow for workflow in workflows if runs[workflow]), None)
        if workflow is None or (state := runs[workflow]) is None:
            raise NoSuchRun(f"the run {id!r} does not exist: check the id, or search for a text in its arguments")
        reading = self._reports[state]
        reading.refresh(lambda: self._report(workflow, id), rest=REST if state[-1] is None else ENDED_REST)
        await reading.wait(None)
        if reading.error is not None:
            raise reading.error
        assert reading.value is not None, "the read has ended without an error"
        outputs = (
            await self._outputs(workflow, id) if self._admin.table.workers and not reader.is_task(workflow) else {}
        )
        return show_run(reading.value, query) | {"workflow": workflow, "outputs": outputs}

    async def _report(self, workflow: str, id: str) -> RunReport:
        async with open_runs(self._admin, self._source.store) as reader:
            report = await reader.report(workflow, id)
        if not isinstance(run := report.status, RunRow) or run.task == workflow:
            return report
        # All tasks of Django share one step, whose name and arguments mean nothing to their authors.
        steps = [
            msgspec.structs.replace(step, name=run.task, arguments=None, error=without_django_step(step.error))
            for step in report.steps
        ]
        return msgspec.structs.replace(report, steps=steps, error=without_django_step(report.error))

    async def _outputs(self, workflow: str, id: str) -> dict[str, list[Document]]:
        """Return the last items of each output. Those that a later one has retracted are marked."""
        outputs = {}
        for name, items in (await control_runs(self._admin).outputs(workflow, id, OUTPUT_ITEMS)).items():
            retried = {number: item.numbers for number, item in items if isinstance(item, Retried)}
            void = {number for numbers in retried.values() for number in numbers}
            outputs[name] = [
                {"number": number, "item": item, "retried": retried.get(number), "is_void": number in void}
                for number, item in items
            ]
        return outputs


def _title_of(filter: RunFilter, workflows: list[str], programs: Programs) -> str:
    if filter.workflow or filter.queue:
        return filter.workflow or f"Queue {filter.queue}"
    return workflows[0] if len(workflows) == 1 and not programs.is_django else "Runs"


def has_compensated(report: RunReport) -> bool:
    """Return whether a compensation has begun, after which a run can only be repeated from its first step."""
    return any(step.is_compensation for step in report.steps)


def show_run(report: RunReport, query: Query) -> Document:
    """Return a page of a run's timeline: folded, with ``show=all`` unfolded, or with ``show=trouble`` filtered."""
    run, steps, repairs = report.status, report.steps, place_repairs(report.steps, report.repairs)
    troubled = [Row(number, (step,)) for number, step in enumerate(steps, 1) if is_troubled(step)]
    folded = fold(steps, repairs)
    match query.get("show"):
        case "trouble":
            rows = troubled
        case "all":
            rows = unfolded(steps)
        case _:
            rows = folded
    start, end = _page_of(rows, query)
    shown = rows[start:end]
    troubled_here = sum(is_troubled(row.steps[0]) for row in shown)
    # The filter leaves out steps, so each note goes before the next row that is shown, or after the last of all.
    notes: dict[int, list[RepairReport]] = {}
    for number, placed in sorted(repairs.items()):
        index = bisect.bisect_left(rows, number, key=lambda row: row.first)
        if start <= index < end or index == end == len(rows):
            notes.setdefault(index - start, []).extend(placed)
    now = time.time() if run.ended is None else run.ended.timestamp()
    timeline = lay_out([row.steps for row in shown], run.started.timestamp(), now, is_linear="linear" in query)
    return {
        "outputs": {}, "report": report, "rows": shown, "timeline": timeline, "notes": notes, "now": now,
        "troubled": len(troubled), "troubled_elsewhere": len(troubled) - troubled_here,
        "has_folds": len(folded) < len(steps), "has_compensated": has_compensated(report),
        "earlier": rows[start - 1].last if start else None, "later": rows[end].first if end < len(rows) else None,
    }  # fmt: skip


def _page_of(rows: list[Row], query: Query) -> tuple[int, int]:
    """Return the range of rows between the steps ``from`` and ``to``. The latest ones say what a run does now."""
    end = bisect.bisect_right(rows, query.integer("to"), key=lambda row: row.first) if "to" in query else len(rows)
    if "from" not in query:
        return max(end - PAGE_ROWS, 0), end
    start = min(bisect.bisect_left(rows, query.integer("from"), key=lambda row: row.last), end)
    return start, min(start + PAGE_ROWS, end)
