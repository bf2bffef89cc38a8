"""What the pages of runs show. A count reads a row for each run and a report one for each step, so both are paced."""

from __future__ import annotations

import asyncio
import bisect
import functools
import time
from typing import Final, final

from quorate.app.admin.connection import Admin
from quorate.app.admin.run_reader import open_runs
from quorate.app.admin.run_rows import RESUMABLE, STAGES, RunFilter, RunRow
from quorate.app.admin.run_search import STATUSES, count_by_status, list_page
from quorate.app.admin.runs import control_runs
from quorate.app.admin.state import Document
from quorate.app.workflows.operations.control import RepairReport, RunReport, workflows_of
from quorate.app.workflows.outputs import Retried
from quorate.console.folding import Row, fold, is_troubled, place_repairs, unfolded
from quorate.console.query import Query
from quorate.console.readings import Readings
from quorate.console.timeline import lay_out
from quorate.errors import InvalidArgument

__all__ = ["RunPages", "has_compensated", "show_run"]

PAGE_RUNS: Final = 50
OVERVIEW_RUNS: Final = 8
SCANNED_MAX: Final = 2500
PAGE_ROWS: Final = 50
OUTPUT_ITEMS: Final = 20
COUNT_SECONDS: Final = 0.5
"""How long a page waits for the counts. It then shows the previous ones, with their age."""
REST: Final = 10
"""A count or report is reused for this many times as long as it took to read."""
ENDED_REST: Final = 1000
"""The same for the report of a run that has ended. It cannot change while its status stays."""
COUNTS_KEPT: Final = 32
REPORTS_KEPT: Final = 4


@final
class RunPages:
    """The runs of one app."""

    def __init__(self, admin: Admin) -> None:
        self._admin: Final = admin
        self._counts: Final = Readings[dict[str, int]](COUNTS_KEPT)
        self._reports: Final = Readings[RunReport](REPORTS_KEPT)

    def forget(self) -> None:
        """Read everything again for the next page, so that it shows the effect of an action."""
        self._counts.clear()
        self._reports.clear()

    async def aclose(self) -> None:
        """End the reads that are under way."""
        await self._counts.aclose()
        await self._reports.aclose()

    async def read(self, query: Query) -> Document:
        """Return one run, a page of the runs with one status, or the newest runs of each status."""
        admin, workflows = self._admin, workflows_of(self._admin.table)
        workflow = query.get("workflow") or next(iter(workflows), None)
        content: Document = {
            "workflows": workflows, "workflow": workflow, "statuses": STATUSES, "resumable": RESUMABLE, "refusal": None,
            "stages": [],
        }  # fmt: skip
        if workflow is None:
            return content
        if query.get("id"):
            try:
                shown = show_run(await self._report(workflow, query["id"]), query)
                return content | shown | {"outputs": await self._outputs(workflow, query["id"])}
            except InvalidArgument as error:  # the form stays, so that the id can be corrected
                content["refusal"] = str(error)
        read = functools.partial(self._list, workflow, query.get("group", ""))
        if any(offer.task is not None for name, offer in admin.table.offers() if name == workflow):
            content["stages"] = list(STAGES)
        if stage := query.get("stage"):  # oldest first, because the tasks that execute are among the oldest
            page = await read(
                query.get("status"), stage=stage, reverse=False, after=query.get("after"), limit=PAGE_RUNS
            )
            pages = {STAGES[stage]: page}
        elif status := query.get("status"):
            pages = {status: await read(status, after=query.get("after"), limit=PAGE_RUNS)}
        else:
            reads = (read(status, limit=OVERVIEW_RUNS) for status in STATUSES)
            pages = dict(zip(STATUSES, await asyncio.gather(*reads), strict=True))
        if query.get("group"):
            return content | {"pages": pages, "counts": None}
        counts = self._counts[workflow]
        counts.refresh(lambda: self._count(workflow), rest=REST)
        await counts.wait(COUNT_SECONDS)
        return content | {"pages": pages, "counts": counts.value, "counts_age": counts.age, "count_error": counts.error}

    async def _list(
        self, workflow: str, group: str, status: str | None, *, limit: int, stage: str = "", reverse: bool = True,
        after: str | None = None,
    ) -> tuple[list[RunRow], str | None]:  # fmt: skip
        filter = RunFilter(workflow, status or "", stage=stage, group=group)
        async with open_runs(self._admin) as reader:
            page = await list_page(reader, filter, after=after, limit=limit, reverse=reverse, scan_max=SCANNED_MAX)
        return page.rows, page.next

    async def _count(self, workflow: str) -> dict[str, int]:
        async with open_runs(self._admin) as reader:
            return await count_by_status(reader, workflow)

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

    async def _report(self, workflow: str, id: str) -> RunReport:
        control = control_runs(self._admin)
        run = await control.status(workflow, id)
        reading = self._reports[workflow, id, run.status, run.started, run.ended]
        reading.refresh(lambda: control.report(workflow, id), rest=REST if run.ended is None else ENDED_REST)
        await reading.wait(None)
        if reading.error is not None:
            raise reading.error
        assert reading.value is not None, "the read has ended without an error"
        return reading.value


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
