"""Groups failed, stuck and retrying runs by task and error, at a bounded cost.

It reads the newest runs of each workflow and state. If there are more, the counts of their groups are lower bounds.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Container
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final, Literal, TypeAlias

import msgspec

from quorate.app.admin.run_reader import AppRuns
from quorate.app.admin.run_rows import RunFilter, RunRow, failure_of
from quorate.app.admin.run_search import ScanStep, find_spans, scan_span
from quorate.app.common.batches import in_batches
from quorate.app.model.search import IndexNotReady
from quorate.app.workflows.operations.control import build_report
from quorate.errors import InvalidArgument, NoSuchRun

__all__ = ["FailureGroup", "FailureReport", "group_failures"]

State: TypeAlias = Literal["failed", "stuck", "retrying"]

STATES: Final[tuple[State, ...]] = ("failed", "stuck", "retrying")
RUNS_MAX: Final = 5000
"""About how many runs are read. Each workflow and state gets at least a first, short page."""
GROUPS_MAX: Final = 20
READS_AT_ONCE: Final = 16
STEPS_MAX: Final = 1000
"""A longer journal is not read for its traceback."""
POSTPONED_TITLE: Final = "postponed by RetryAfter, or after the loss of a worker"
"""The title of the group of tasks that are retrying without an error. It names both possible causes, because a run's
record does not say which applies."""


class FailureGroup(msgspec.Struct):
    """The runs of one task that are in one ``state`` because of one error.

    ``failure`` is the error without its numbers and ids. ``title`` is the same, unless all runs have the same error.
    ``error``, ``traceback``, ``line`` and ``last_at`` are those of the run ``id`` of ``workflow``, which has failed
    last. A declared error has no traceback.
    """

    task: str
    queue: str | None
    state: State
    failure: str
    title: str
    count: int
    is_lower_bound: bool
    workflow: str
    id: str
    error: str
    line: str
    last_at: datetime
    traceback: str = ""

    @property
    def filter(self) -> RunFilter:
        """The filter that selects the runs of this group."""
        queue = self.queue if self.task != self.workflow else None  # Django may send a task to several queues
        return _in_state(RunFilter(self.task, queue=queue or "", failure=self.failure), self.state)


class FailureReport(msgspec.Struct):
    """The largest groups of failures, largest first. Groups without an error come last.

    ``more_groups`` is the number of groups that were left out. ``is_partial`` is true if not all runs were read.
    """

    groups: list[FailureGroup]
    more_groups: int
    is_partial: bool
    scanned: int


@dataclass
class _Source:
    """The scan of the runs of one workflow in one state."""

    workflow: str
    state: State
    batches: AsyncIterator[ScanStep]
    is_done: bool = False


async def group_failures(
    reader: AppRuns, filter: RunFilter | None = None, *, runs_max: int = RUNS_MAX, groups_max: int = GROUPS_MAX,
    skipped: Container[str] = (),
) -> FailureReport:  # fmt: skip
    """Return the groups among the runs that match a filter. Raises InvalidArgument if it can match no failure.

    ``skipped`` names the tasks that are known to have no failure.
    """
    filter = filter or RunFilter()
    states = [state for state in STATES if _allows(filter, state)]
    if not states:
        raise InvalidArgument(f"a run that is {filter.stage or filter.status} has not failed: leave that condition out")
    sources = []
    for workflow in await reader.select_workflows(filter):
        for state in () if workflow in skipped else states:
            if state != "retrying" or reader.is_task(workflow):
                [span] = find_spans(reader, workflow, state_filter := _in_state(filter, state))
                sources.append(_Source(workflow, state, scan_span(reader, span, state_filter, reverse=True)))
    groups: dict[tuple[str, str, State, str], FailureGroup] = {}
    scanned = 0

    async def read_page(source: _Source) -> None:
        nonlocal scanned
        try:
            batch = await anext(source.batches)
        except IndexNotReady:
            if not await reader.may_skip(source.workflow, filter):
                raise
            batch = ScanStep([], 0, None)
        scanned, source.is_done = scanned + batch.scanned, batch.last is None
        for _, row in batch.rows:
            _add(groups, row, source.state)

    # The sources take turns, so that one task with very many failures hides no other.
    for batch in in_batches(sources, READS_AT_ONCE):
        await asyncio.gather(*map(read_page, batch))
    while scanned < runs_max and (unread := [source for source in sources if not source.is_done]):
        for source in unread:
            if scanned < runs_max:
                await read_page(source)
    partial = {(source.workflow, source.state) for source in sources if not source.is_done}
    ranked = sorted(groups.values(), key=lambda group: (not group.error, -group.count, group.task, group.failure))
    largest = ranked[:groups_max]
    for group in largest:
        group.is_lower_bound = (group.workflow, group.state) in partial
    for group_batch in in_batches(largest, READS_AT_ONCE):
        await asyncio.gather(*(_add_traceback(reader, group) for group in group_batch))
    return FailureReport(largest, len(groups) - len(largest), bool(partial), scanned)


def _allows(filter: RunFilter, state: State) -> bool:
    if state == "retrying":
        return filter.stage in ("", state) and "running" in filter.statuses
    return state in filter.statuses


def _in_state(filter: RunFilter, state: State) -> RunFilter:
    return replace(filter, status="", stage=state) if state == "retrying" else replace(filter, status=state)


def _add(groups: dict[tuple[str, str, State, str], FailureGroup], row: RunRow, state: State) -> None:
    failure, at = failure_of(row.error), row.ended or row.since or row.started
    title = row.error.partition("\n")[0] or (POSTPONED_TITLE if state == "retrying" else failure)
    if (group := groups.get(key := (row.workflow, row.task, state, failure))) is None:
        group = groups[key] = FailureGroup(
            row.task, row.queue, state, failure, title, 0, False, row.workflow, row.id, row.error, row.line, at
        )
    group.count += 1
    if title != group.title:
        group.title = failure
    if at > group.last_at:
        group.id, group.error, group.line, group.last_at = row.id, row.error, row.line, at


async def _add_traceback(reader: AppRuns, group: FailureGroup) -> None:
    with contextlib.suppress(NoSuchRun):
        record = (await reader.load(group.workflow, group.id.encode())).record
        group.traceback = record.traceback
        if not record.traceback and record.steps <= STEPS_MAX:
            group.traceback = build_report(await reader.read_journal(group.workflow, group.id), {}).traceback
