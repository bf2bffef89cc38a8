"""Lists, counts and selects the runs that match a filter.

Indexes narrow a search by status, start time and stage, and by group for a workflow with a limit. The conditions are
then checked run by run. A scan that skips runs rests after each page for as long as the page took, to spare the store.
"""

from __future__ import annotations

import asyncio
import base64
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final, NamedTuple

import msgspec

from quorate.app.admin.run_reader import BY_GROUP, BY_STATUS, AppRuns, Span
from quorate.app.admin.run_rows import RunFilter, RunRow
from quorate.app.admin.task_reader import range_of
from quorate.app.common.batches import in_batches, read_each
from quorate.app.model.search import IndexNotReady
from quorate.app.placement.table import explain_undeclared
from quorate.app.values.terms import encode_part
from quorate.errors import InvalidArgument

__all__ = [
    "STATUSES",
    "RowPage",
    "ScanStep",
    "Selection",
    "count_all_runs",
    "count_by_status",
    "find_spans",
    "list_page",
    "scan_span",
    "select_runs",
]  # fmt: skip

STATUSES: Final = ("stuck", "queued", "running", "completed", "failed", "canceled")
"""Stuck runs come first, because they need an operator."""
FIRST_PAGE_RUNS: Final = 16
"""A run comes with its main row, whose size is not known before the first page."""
PAGE_RUNS: Final = 256
PAGE_BYTES: Final = 4 << 20
SPANS_AT_ONCE: Final = 16
REST_SECONDS_MAX: Final = 0.5
EXAMPLES_MAX: Final = 100
UNCOUNTED_TASKS_MAX: Final = 16
"""A search among more tasks than this first counts their runs, to skip those that have none."""
ROUNDING_SECONDS: Final = 1e-6
"""The precision of the times that lists show and filters compare. The index has exact times, so a scan begins this much
earlier than the filter says."""


class RowPage(NamedTuple):
    """Some matches, and the ``after`` of the next page unless this is the last. ``scanned`` counts all runs read."""

    rows: list[RunRow]
    next: str | None
    scanned: int


class ScanStep(NamedTuple):
    """The matches among some runs of a span, each with its position. ``last`` is None at the end of the span."""

    rows: list[tuple[bytes, RunRow]]
    scanned: int
    last: bytes | None


@dataclass
class Selection:
    """The runs that have matched a filter. An action takes only these, and none that matches later."""

    filter: RunFilter
    runs: dict[tuple[str, str], datetime] = field(default_factory=dict)
    """The start time of each run, by workflow and id, in the order of a list."""
    counts: Counter[tuple[str, str]] = field(default_factory=Counter)
    """The number of runs by task, and by stage or status."""
    examples: list[RunRow] = field(default_factory=list)
    scanned: int = 0
    ends: dict[tuple[str, str], datetime] = field(default_factory=dict)
    """The end time of each of the ``runs`` that has ended."""

    def __len__(self) -> int:
        return len(self.runs)

    def ids_by_workflow(self) -> dict[str, list[str]]:
        """Return the ids of the runs of each workflow."""
        ids: dict[str, list[str]] = {}
        for workflow, id in self.runs:
            ids.setdefault(workflow, []).append(id)
        return ids

    def add(self, row: RunRow) -> None:
        """Add a run, unless the scan has passed it before under another status."""
        if (run := (row.workflow, row.id)) not in self.runs:
            self.runs[run] = row.started
            if row.ended is not None:
                self.ends[run] = row.ended
            self.counts[row.task, row.stage or row.status] += 1
            if len(self.examples) < EXAMPLES_MAX:
                self.examples.append(row)


def find_spans(reader: AppRuns, workflow: str, filter: RunFilter) -> list[Span]:
    """Return the parts of a workflow's indexes that have all matches, in the order of their positions."""
    if reader.is_task(workflow):
        return _find_task_spans(reader, workflow, filter)
    has_times = filter.since is not None or filter.before is not None
    has_group = filter.group and reader.has_index(workflow, BY_GROUP)
    index, group = (BY_GROUP, encode_part(filter.group)) if has_group else (BY_STATUS, b"")
    if len(filter.statuses) == len(STATUSES) and not has_times:
        return [Span(workflow, index, group, group + b"\xff")]
    # The filter applies to enqueue times, but the index is sorted by start times. A relay may start a run long after it
    # was enqueued, so `before` cannot end the scan if the app has an outbox.
    start = b"" if filter.since is None else encode_part(filter.since.timestamp() - ROUNDING_SECONDS)
    end = b"\xff" if filter.before is None or reader.relays else encode_part(filter.before.timestamp())
    prefixes = [group + encode_part(status) for status in filter.statuses]
    return [Span(workflow, index, prefix + start, prefix + end) for prefix in prefixes]


def _find_task_spans(reader: AppRuns, task: str, filter: RunFilter) -> list[Span]:
    if filter.stage == "retrying":  # these are sorted by the time of their next attempt
        return [Span(task, "", *range_of("retrying"))]
    since = None if filter.since is None else filter.since.timestamp() - ROUNDING_SECONDS
    before = None if filter.before is None else filter.before.timestamp()
    lists = (filter.stage,) if filter.stage == "executing" else filter.statuses
    if filter.stage == "waiting" and reader.is_unattended(task):
        lists = "queued", "running"
    return [Span(task, "", *range_of(among, since, before)) for among in lists]


async def scan_span(
    reader: AppRuns, span: Span, filter: RunFilter, *, reverse: bool = False, page_runs: int = PAGE_RUNS
) -> AsyncIterator[ScanStep]:
    """Yield the matches in a span, page by page."""
    limit = min(FIRST_PAGE_RUNS, PAGE_RUNS)
    while True:
        began = time.monotonic()
        runs, last = await reader.search(span, limit, reverse)
        rows = await reader.make_rows(runs, filter)
        yield ScanStep(rows, len(runs), last)
        if last is None:
            return
        span = _after(span, last, reverse)
        size = max((run.size for run in runs), default=1)
        is_selective = len(rows) < len(runs)
        limit = min(PAGE_RUNS, PAGE_RUNS if is_selective else page_runs, 1 + PAGE_BYTES // size)
        if is_selective or filter.arguments:
            await asyncio.sleep(min(time.monotonic() - began, REST_SECONDS_MAX))


def _after(span: Span, position: bytes, reverse: bool) -> Span:
    if reverse:
        return span._replace(end=min(span.end, position))
    return span._replace(start=max(span.start, position + b"\0"))


async def _scan(
    reader: AppRuns, filter: RunFilter, reverse: bool, after: str | None, page_runs: int
) -> AsyncIterator[tuple[Span, ScanStep]]:
    """Yield the matches by workflow, and then in the order of an index."""
    workflows = await reader.select_workflows(filter)
    spans = [span for workflow in workflows for span in find_spans(reader, workflow, filter)]
    if after is not None:
        spans = _resume(spans, after, reverse)
    spans = await _drop_empty_tasks(reader, spans, filter)
    for span_batch in in_batches(spans[::-1] if reverse else spans, SPANS_AT_ONCE):
        # Most spans of an app with many tasks are empty, so several are tried at once.
        has_runs = await asyncio.gather(*(_has_runs(reader, span, filter, len(spans)) for span in span_batch))
        for span in (span for span, is_used in zip(span_batch, has_runs, strict=True) if is_used):
            async for batch in scan_span(reader, span, filter, reverse=reverse, page_runs=page_runs):
                yield span, batch


async def _drop_empty_tasks(reader: AppRuns, spans: list[Span], filter: RunFilter) -> list[Span]:
    """Return the spans without those of tasks that have no match, if one count is cheaper than a read of each."""
    if len({span.workflow for span in spans if not span.index_name}) <= UNCOUNTED_TASKS_MAX:
        return spans
    counts = await reader.tasks.count(with_ended=not {"completed", "canceled"}.isdisjoint(filter.statuses))
    return [span for span in spans if span.index_name or span.workflow in counts]


async def _has_runs(reader: AppRuns, span: Span, filter: RunFilter, span_count: int) -> bool:
    try:
        return span_count == 1 or await reader.search(span, 1) != ([], None)
    except IndexNotReady:
        if not await reader.may_skip(span.workflow, filter):
            raise
        return False


def _to_cursor(span: Span, position: bytes, reverse: bool) -> str:
    data = msgspec.msgpack.encode((span.workflow, span.index_name, position, reverse))
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _resume(spans: list[Span], cursor: str, reverse: bool) -> list[Span]:
    try:
        data = base64.urlsafe_b64decode(cursor.strip() + "==")
        workflow, index, position, was_reverse = msgspec.msgpack.decode(data, type=tuple[str, str, bytes, bool])
    except ValueError, msgspec.DecodeError:
        raise InvalidArgument(f"invalid cursor {cursor!r:.80}: pass the cursor of a list of runs") from None
    if was_reverse != reverse or (workflow, index) not in {span[:2] for span in spans}:
        raise InvalidArgument("the cursor belongs to another list of runs: pass the conditions of that one")
    rest = [span for span in spans if (span.workflow <= workflow if reverse else span.workflow >= workflow)]
    return [_after(span, position, reverse) if span.workflow == workflow else span for span in rest]


async def list_page(
    reader: AppRuns, filter: RunFilter, *, after: str | None = None, limit: int = 100, reverse: bool = False,
    scan_max: int | None = None, on_progress: Callable[[int], None] | None = None,
) -> RowPage:  # fmt: skip
    """Return a page of runs by workflow, status and start time. Retrying tasks come by the time of their next attempt.

    After about ``scan_max`` runs the search ends with a cursor, even if the page is empty. ``on_progress`` gets the
    number of runs that have been read.
    """
    rows: list[RunRow] = []
    cursor, scanned = None, 0
    async for span, batch in _scan(reader, filter, reverse, after, limit + 1):
        scanned += batch.scanned
        for position, row in batch.rows:
            if len(rows) == limit:
                return RowPage(await reader.complete(rows), cursor, scanned)
            rows.append(row)
            cursor = _to_cursor(span, position, reverse)
        if scan_max is not None and scanned >= scan_max and batch.last is not None:
            return RowPage(await reader.complete(rows), _to_cursor(span, batch.last, reverse), scanned)
        if on_progress is not None:
            on_progress(scanned)
    return RowPage(await reader.complete(rows), None, scanned)


async def select_runs(
    reader: AppRuns, filter: RunFilter, *, skips_canceling: bool = False,
    on_progress: Callable[[Selection], None] | None = None,
) -> Selection:  # fmt: skip
    """Return all runs that match a filter. With ``skips_canceling``, leave out those that already have a cancel."""
    selection = Selection(filter)
    async for _, batch in _scan(reader, filter, False, None, PAGE_RUNS):
        selection.scanned += batch.scanned
        for _, row in batch.rows:
            if not (skips_canceling and row.is_canceling):
                selection.add(row)
        if on_progress is not None:
            on_progress(selection)
    return selection


async def count_by_status(reader: AppRuns, workflow: str, statuses: Sequence[str] = STATUSES) -> dict[str, int]:
    """Return the number of runs of a workflow for each status. This reads no run."""
    if reader.is_task(workflow):
        return _select(await reader.tasks.count(with_ended=True), workflow, statuses)
    counts = dict.fromkeys(statuses, 0)
    for status in counts:
        for span in find_spans(reader, workflow, RunFilter(status=status)):
            counts[status] += await reader.count(span)
    return counts


def _select(tasks: Mapping[str, Mapping[str, int]], task: str, statuses: Sequence[str]) -> dict[str, int]:
    return {status: tasks.get(task, {}).get(status, 0) for status in statuses}


async def count_all_runs(reader: AppRuns, statuses: Sequence[str]) -> dict[str, dict[str, int] | str]:
    """Return the counts by status of each workflow, or why its runs cannot be counted yet."""
    tasks = await reader.tasks.count(with_ended=not {"completed", "canceled"}.isdisjoint(statuses))

    async def count(workflow: str) -> dict[str, int] | str:
        if reader.is_task(workflow):
            return _select(tasks, workflow, statuses)
        try:
            return await count_by_status(reader, workflow, statuses)
        except IndexNotReady:
            table = reader.admin.table
            if table.is_undeclared(workflow):
                return explain_undeclared(workflow, reader.admin.name)
            advice = "try again" if table.workers else "start a worker"
            return table.explain_no_host(workflow) or f"their indexes are not complete yet; {advice}"

    return await read_each(await reader.workflows(), count)
