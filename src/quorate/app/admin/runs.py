"""Lists, counts and resumes runs for operators. ``workflows/operations/control.py`` handles a single run."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final, Literal, get_args

import msgspec

from quorate.app.admin.connection import Admin, listed
from quorate.app.admin.indexes import Search, count_matches, find_matches
from quorate.app.admin.requests import ParseSignal
from quorate.app.core.batches import read_each
from quorate.app.core.records.runs import Stage, Status
from quorate.app.limits.records import check_group
from quorate.app.model.search import IndexNotReady
from quorate.app.placement.table import RUNS_FORMAT
from quorate.app.values.json import from_json, parse_word
from quorate.app.workflows.journal.records import WorkflowStatus, describe_queue, to_datetime
from quorate.app.workflows.operations.control import RunControl, StepReport, hosts_workflow, workflows_of
from quorate.errors import Indeterminate, InvalidArgument, NotHappened, QuorateError, Unsupported

__all__ = [
    "RESUMABLE", "STAGES", "STATUSES", "Effects", "Resumption", "RunFilter", "control_runs", "count_all_runs",
    "count_by_status", "count_runs", "describe_status", "find_runs", "list_runs", "read_effects", "read_signal",
    "resume_runs", "scan_runs", "to_document",
]  # fmt: skip

STATUSES: Final = ("stuck", "queued", "running", "completed", "failed", "canceled")
"""Stuck runs come first, because they need an operator."""
STAGES: Final = {stage: "queued" if stage == "delayed" else "running" for stage in get_args(Stage)}
"""The stages of tasks, each with its status."""
RESUMABLE: Final = ("stuck", "failed")
PAGE_RUNS: Final = 500
FILTERED_PAGES: Final = 50
"""How many pages a list reads for a match, if it has no index for its group or stage."""
RESUMES_MAX: Final = 16
"""How many requests to resume a run are under way at a time."""


@dataclass(frozen=True)
class RunFilter:
    """Selects stuck or failed runs of one workflow. A run must meet all conditions. Raises InvalidArgument."""

    workflow: str
    status: str = "stuck"
    reason: str = ""
    """Text that the reason contains, in any case."""
    line: str = ""
    """The whole line, as a status shows it."""
    since: datetime | None = None
    before: datetime | None = None
    """The run has started at or after ``since``, and before ``before``."""

    def __post_init__(self) -> None:
        if self.status not in RESUMABLE:
            raise InvalidArgument(f"invalid status {self.status!r}: only stuck and failed runs can be resumed")


class Resumption(msgspec.Struct, frozen=True):
    """What a request to resume a run has done. If the ``outcome`` is "unknown", it may have taken effect."""

    id: str
    outcome: Literal["resumed", "refused", "unknown"]
    error: str = ""


@dataclass(frozen=True)
class Effects:
    """What ``resume()`` would do to one run, apart from retrying its failed steps."""

    repeated: list[StepReport]
    """The other steps that would run again."""
    resumed: list[str]
    """The children that are resumed with the run, unless they have been resumed already."""
    begun_again: list[str]
    """The children that begin again as new runs."""


def control_runs(admin: Admin) -> RunControl:
    """Return an object that inspects and changes an app's runs. Call ``admin.check_may_write()`` before a change."""
    return RunControl(admin.name, admin.caller(), admin.table, admin.timeout)


def describe_status(run: WorkflowStatus) -> str:
    """Return why a run is stuck or has failed, or its stage and what it waits for."""
    parts = [
        run.stage or "",
        f"{run.line}: {run.reason}" if run.line else run.reason,
        "a cancel was requested" if run.is_canceling else "",
        f"waits for {', '.join(run.waits)}" if run.waits and run.status in ("queued", "running") else "",
    ]
    return "; ".join(filter(None, parts))


def to_document(report: object) -> Any:
    """Return statuses or a report as JSON data. A float that JSON lacks, such as NaN, becomes null."""
    return msgspec.json.decode(msgspec.json.encode(report))


async def read_signal(admin: Admin, workflow: str, name: str, word: bytes) -> msgspec.Raw:
    """Return the value of a signal that the operator typed. Only a worker knows its type. Raises InvalidArgument."""
    if not name.isidentifier():
        raise InvalidArgument(f"invalid signal {name!r}: expected the name of a q.Signal of the workflow")
    value = parse_word(word)
    hosts = [worker.name for worker in admin.workers() if workflow in worker.offers and worker.format >= RUNS_FORMAT]
    if hosts:
        with contextlib.suppress(Unsupported):
            request = ParseSignal(workflow, name, word)
            return msgspec.Raw(await admin.ask_any(request, bytes, lambda worker: worker.name in hosts))
    return msgspec.Raw(from_json(value))  # workers of Quorate 0.3 only check that the type can read it


def _search(admin: Admin, workflow: str, status: str | None, reverse: bool = False, group: str = "") -> Search:
    """Return the search for runs. It ignores the group if the workflow uses no limit, and so has no index of groups."""
    if not hosts_workflow(admin.table, workflow):
        known = workflows_of(admin.table)
        raise InvalidArgument(f"no worker hosts a workflow {workflow!r}: expected one of {listed(known)}")
    if status is not None and status not in get_args(Status):
        raise InvalidArgument(f"invalid status {status!r}: expected one of {', '.join(get_args(Status))}")
    parts = () if status is None else (status,)
    offers = [worker.offers[workflow] for worker in admin.table.workers.values() if workflow in worker.offers]
    if group and all("by_group" in offer.indexes for offer in offers):
        return Search(workflow, "by_group", (group, *parts), reverse=reverse)
    return Search(workflow, "by_status", parts, reverse=reverse)


async def count_runs(admin: Admin, workflow: str, status: str | None = None) -> int:
    """Return the number of runs of a workflow, or of those with one status."""
    return await count_matches(admin, _search(admin, workflow, status))


async def count_by_status(admin: Admin, workflow: str, statuses: Sequence[str] = STATUSES) -> dict[str, int]:
    """Return the number of runs of a workflow for each status."""
    return {status: await count_runs(admin, workflow, status) for status in statuses}


async def count_all_runs(admin: Admin, statuses: Sequence[str]) -> dict[str, dict[str, int] | str]:
    """Return the counts by status of each workflow, or why its runs cannot be counted yet."""

    async def count(workflow: str) -> dict[str, int] | str:
        try:
            return await count_by_status(admin, workflow, statuses)
        except IndexNotReady:
            return admin.table.explain_no_host(workflow) or "their indexes are not complete yet; try again"

    return await read_each(workflows_of(admin.table), count)


async def list_runs(
    admin: Admin, workflow: str, status: str | None, *, after: str | None = None, limit: int = 100,
    reverse: bool = False, group: str | None = None, stage: str | None = None,
) -> tuple[list[WorkflowStatus], str | None]:  # fmt: skip
    """Return a page of runs by status and start time, and the ``after`` of the next page if there is one."""
    if stage is not None:
        status = _status_of_stage(stage, status)
    search = _search(admin, workflow, status, reverse, check_group(group))
    for _ in range(FILTERED_PAGES):
        page = await find_matches(admin, search, after, limit)
        runs = [_status_of(workflow, match["key"], match["value"]) for match in page["matches"]]
        runs, after = [run for run in runs if group in (None, run.group) and stage in (None, run.stage)], page["next"]
        if runs or after is None:
            break
    return runs, after


def _status_of_stage(stage: str, status: str | None) -> str:
    if stage not in STAGES:
        raise InvalidArgument(f"invalid stage {stage!r}: expected one of {', '.join(STAGES)}")
    if status not in (None, STAGES[stage]):
        raise InvalidArgument(f"a task in the stage {stage} is {STAGES[stage]}, not {status}: leave the status out")
    return STAGES[stage]


async def scan_runs(
    admin: Admin, workflow: str, status: str, since: datetime | None = None, before: datetime | None = None
) -> AsyncIterator[WorkflowStatus]:
    """Yield all runs with a status, oldest first. A run keeps its start time, so a scan passes it only once."""
    first, end = (None if moment is None else repr(moment.timestamp()) for moment in (since, before))
    search, after = replace(_search(admin, workflow, status), since=first, before=end), None
    while True:
        page = await find_matches(admin, search, after, PAGE_RUNS)
        for match in page["matches"]:
            yield _status_of(workflow, match["key"], match["value"])
        if (after := page["next"]) is None:
            return


async def find_runs(admin: Admin, filter: RunFilter) -> list[WorkflowStatus]:
    """Return all runs that match a filter, oldest first."""
    runs, text = scan_runs(admin, filter.workflow, filter.status, filter.since, filter.before), filter.reason.casefold()
    return [run async for run in runs if text in run.reason.casefold() and filter.line in ("", run.line)]


async def read_effects(
    admin: Admin, workflow: str, ids: Sequence[str], from_step: int | None
) -> AsyncIterator[Effects]:
    """Yield what ``resume()`` would do to each of these runs. Erased runs are skipped."""
    control = control_runs(admin)

    async def read(id: str) -> Effects | None:
        try:
            preview = await control.preview(workflow, id, from_step=from_step)
            steps = (await control.report(workflow, id)).steps if preview.repeated or from_step else []
        except InvalidArgument:
            return None
        if from_step is None:
            positions = set(preview.repeated)
            repeated = [step for step in steps if step.position in positions]
        else:
            repeated = [step for step in steps if step.kind in ("step", "call") and not 0 < step.position < from_step]
        return Effects(repeated, preview.resumed, preview.begun_again)

    for start in range(0, len(ids), RESUMES_MAX):
        for effects in filter(None, await asyncio.gather(*map(read, ids[start : start + RESUMES_MAX]))):
            yield effects


async def resume_runs(
    admin: Admin, workflow: str, ids: Sequence[str], *, from_step: int | None = None, deadline: float | None = None
) -> list[Resumption]:
    """Resume each run once, and return the outcomes in the order of ``ids``. A refusal does not stop the others.

    The ids are fixed before the first request, so a run that soon fails again is not resumed a second time.
    """
    await admin.check_may_write()
    control, pending = control_runs(admin), iter(dict.fromkeys(ids))
    outcomes: dict[str, Resumption] = {}
    resume = functools.partial(control.resume, workflow, from_step=from_step)
    if deadline is not None:
        resume = functools.partial(resume, deadline=deadline)

    async def resume_pending() -> None:
        for id in pending:
            outcomes[id] = await _resume(resume, id)

    await asyncio.gather(*(resume_pending() for _ in range(RESUMES_MAX)))
    return [outcomes[id] for id in dict.fromkeys(ids)]


async def _resume(resume: Callable[[str], Awaitable[None]], id: str) -> Resumption:
    try:
        await resume(id)
    except QuorateError as error:
        is_unknown = isinstance(error, Indeterminate) and not isinstance(error, NotHappened)
        return Resumption(id, "unknown" if is_unknown else "refused", str(error))
    return Resumption(id, "resumed")


def _status_of(workflow: str, id: str, record: dict[str, Any]) -> WorkflowStatus:
    ended = to_datetime(record["ended"]) if "ended" in record else None
    waits = tuple(wait["name"] for wait in record.get("waits", ()))
    if record.get("is_queued"):
        waits = (describe_queue(record.get("limit", ""), record.get("begins")),)
    return WorkflowStatus(
        workflow, id, record["status"], to_datetime(record["started"]), ended, record.get("steps", 0),
        "cancel" in record and ended is None, waits, record.get("reason", ""), record.get("line", ""),
        record.get("group"), record.get("priority", 0), record.get("stage") if record["status"] == "running" else None,
    )  # fmt: skip
