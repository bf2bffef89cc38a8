"""Cancels, resumes and signals runs for operators. ``run_search.py`` selects the runs."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, final

import msgspec

from quorate.app.admin.arrivals import wait_for_arrivals
from quorate.app.admin.connection import Admin, NoWorker
from quorate.app.admin.offline import known_programs
from quorate.app.admin.requests import ParseSignal
from quorate.app.admin.run_reader import AppRuns
from quorate.app.admin.run_rows import RunFilter
from quorate.app.admin.run_search import Selection, select_runs
from quorate.app.admin.task_requests import ChangeTask
from quorate.app.common.durations import FOREVER_SECONDS, to_seconds
from quorate.app.core.records.tasks import TASK
from quorate.app.placement.table import advise_worker
from quorate.app.values.json import from_json, parse_word
from quorate.app.workflows.journal.records import WorkflowStatus
from quorate.app.workflows.operations.control import RunControl, RunReport, StepReport
from quorate.errors import (
    Indeterminate,
    InvalidArgument,
    NoSuchRun,
    NotHappened,
    QuorateError,
    RunEnded,
)

__all__ = [
    "Effects", "Outcome", "RunChanges", "cancel_open_run", "cancel_run", "cancel_runs", "check_may_change",
    "control_runs", "read_effects", "read_signal", "resume_runs", "select_for_cancel", "select_for_resume",
    "to_document",
]  # fmt: skip

RESUMES_MAX: Final = 16
"""How many requests to resume a run are under way at a time."""
CANCELS_MAX: Final = 64
"""How many requests to cancel a run are under way at a time."""


class Outcome(msgspec.Struct, frozen=True):
    """The result of a request to change a run. If ``outcome`` is "unknown", the request may have taken effect."""

    id: str
    outcome: Literal["resumed", "canceled", "erased", "refused", "unknown"]
    error: str = ""
    workflow: str = ""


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


@final
class RunChanges:
    """Changes runs as :class:`RunControl` does. It changes the row itself of a task that no worker declares."""

    def __init__(self, reader: AppRuns) -> None:
        self._reader, self._control = reader, control_runs(reader.admin)

    def _needs_worker(self, workflow: str) -> bool:
        if self._reader.is_task(workflow):
            return not self._reader.is_unattended(workflow)
        if not self._reader.admin.table.workers:  # otherwise each request would wait for its timeout
            raise NoWorker(f"no worker runs, and only a worker can change a run of {workflow}: start one")
        return True

    async def status(self, workflow: str, id: str) -> WorkflowStatus:
        """Return the status of a run."""
        if self._needs_worker(workflow):
            return await self._control.status(workflow, id)
        run = await self._reader.load(workflow, id.encode(errors="backslashreplace"))
        return WorkflowStatus.of(workflow, id, run.record)

    async def report(self, workflow: str, id: str) -> RunReport:
        """Return a run with its steps."""
        return await (self._control if self._needs_worker(workflow) else self._reader).report(workflow, id)

    async def signal(self, workflow: str, id: str, name: str, value: Any) -> None:
        """See :meth:`RunControl.signal`."""
        await self._control.signal(workflow, id, name, value)

    async def cancel(self, workflow: str, id: str) -> None:
        """See :meth:`RunControl.cancel`."""
        if self._needs_worker(workflow):
            await self._control.cancel(workflow, id)
        else:
            await self._reader.tasks.change(ChangeTask(workflow, id, "cancel"))

    async def resume(
        self, workflow: str, id: str, *, from_step: int | None = None, deadline: float | None = None
    ) -> None:
        """See :meth:`RunControl.resume`."""
        if self._needs_worker(workflow):
            await self._control.resume(workflow, id, from_step=from_step, deadline=deadline)
            return
        if deadline is not None:
            deadline = min(to_seconds(deadline, "deadline", may_be_infinite=True), FOREVER_SECONDS)
        await self._reader.tasks.change(ChangeTask(workflow, id, "resume", from_step, deadline))

    async def end(self, workflow: str, id: str) -> None:
        """See :meth:`RunControl.end`."""
        if self._needs_worker(workflow):
            await self._control.end(workflow, id)
        else:
            await self._reader.tasks.change(ChangeTask(workflow, id, "end"))


async def check_may_change(admin: Admin, action: str, name: str = "") -> None:
    """Raise AccessDenied for a read-only grant, and NoWorker if only a worker can do it and none runs.

    ``action`` is a verb, like "cancel". ``name`` is that of a workflow or task, or empty for the runs of all.
    """
    await admin.check_may_write()
    if admin.table.workers:
        return
    programs, declarations = await known_programs(admin), admin.table.declarations
    has_tasks = declarations.get(name, TASK) == TASK if name else not declarations or TASK in declarations.values()
    if action == "signal" or not has_tasks:
        start = advise_worker(is_django=programs.is_django)
        raise NoWorker(f"no worker runs, and only a worker can {action} a run of a workflow: {start}")


def to_document(report: object) -> Any:
    """Return statuses or a report as JSON data. A float that JSON lacks, such as NaN, becomes null."""
    return msgspec.json.decode(msgspec.json.encode(report))


async def read_signal(admin: Admin, workflow: str, name: str, word: bytes) -> msgspec.Raw:
    """Return the value of a signal that the operator typed. Only a worker knows its type. Raises InvalidArgument."""
    if not name.isidentifier():
        raise InvalidArgument(f"invalid signal {name!r}: expected the name of a q.Signal of the workflow")
    value = parse_word(word)
    if hosts := [worker.name for worker in admin.workers() if workflow in worker.offers]:
        request = ParseSignal(workflow, name, word)
        return msgspec.Raw(await admin.ask_any(request, bytes, lambda worker: worker.name in hosts))
    return msgspec.Raw(from_json(value))  # the worker that receives the signal checks its type


async def select_for_cancel(
    reader: AppRuns, filter: RunFilter, *, waits: bool = True, on_waiting: Callable[[int], None] | None = None,
    on_progress: Callable[[Selection], None] | None = None,
) -> Selection:  # fmt: skip
    """Return the open runs that match a filter, and have no cancel yet. This changes nothing.

    If it ``waits``, the earlier rows of outboxes are included; see :func:`wait_for_arrivals`.
    """
    filter = filter.for_cancel()
    await check_may_change(reader.admin, "cancel", filter.workflow)
    if waits:
        await wait_for_arrivals(reader, await reader.select_workflows(filter), on_waiting)
    # An absent worker may only be frozen, so its executing tasks must not be canceled as if they were waiting.
    reader = AppRuns(reader.admin, reader.store, reader.tasks, assumes_absent_workers_died=False)
    return await select_runs(reader, filter, skips_canceling=True, on_progress=on_progress)


async def select_for_resume(
    reader: AppRuns, filter: RunFilter, *, on_progress: Callable[[Selection], None] | None = None
) -> Selection:
    """Return the stuck or failed runs that match a filter. This changes nothing."""
    filter = filter.for_resume()
    await check_may_change(reader.admin, "resume", filter.workflow)
    return await select_runs(reader, filter, on_progress=on_progress)


async def read_effects(
    reader: AppRuns, workflow: str, ids: Sequence[str], from_step: int | None
) -> AsyncIterator[Effects]:
    """Yield what ``resume()`` would do to each of these runs. Erased runs are skipped."""
    control, changes = control_runs(reader.admin), RunChanges(reader)

    async def read(id: str) -> Effects | None:
        try:
            if reader.is_task(workflow):  # its only step is the one that has failed
                return Effects((await changes.report(workflow, id)).steps if from_step == 1 else [], [], [])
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
    reader: AppRuns, selection: Selection, *, from_step: int | None = None, deadline: float | None = None,
    on_outcome: Callable[[Outcome], None] | None = None,
) -> list[Outcome]:  # fmt: skip
    """Resume each run once, and return the outcomes in order.

    The runs are fixed before the first request, so a run that soon fails again is not resumed a second time.
    """
    await check_may_change(reader.admin, "resume")
    resume = functools.partial(RunChanges(reader).resume, from_step=from_step, deadline=deadline)
    return await _change_each(reader, selection, resume, "resumed", RESUMES_MAX, on_outcome)


async def cancel_run(reader: AppRuns, name: str, id: str) -> WorkflowStatus:
    """Cancel one run, and return its status. Raises NoSuchRun, for a row of an outbox only if no worker runs."""
    await check_may_change(reader.admin, "cancel", name)
    workflow, control = await reader.workflow_of(name, id), RunChanges(reader)
    try:
        await control.cancel(workflow, id)
    except NoSuchRun:
        reader.check_outboxes_are_fetched(workflow, id)
        await wait_for_arrivals(reader, [workflow])
        await control.cancel(workflow, id)
    return await control.status(workflow, id)


async def cancel_open_run(control: RunChanges, workflow: str, id: str) -> None:
    """Cancel a run. Raises RunEnded if it has completed or failed instead, because such a run ignores a cancel."""
    await control.cancel(workflow, id)
    try:
        status = (await control.status(workflow, id)).status
    except QuorateError:  # the cancel is stored, so this must not look like its refusal
        return
    if status in ("completed", "failed"):
        raise RunEnded(f"the run has ended as {status} before the cancel could stop it")


async def cancel_runs(
    reader: AppRuns, selection: Selection, *, on_outcome: Callable[[Outcome], None] | None = None
) -> list[Outcome]:
    """Store a cancel for each run, and return the outcomes in order. A run that has ended meanwhile is refused."""
    await check_may_change(reader.admin, "cancel")
    cancel = functools.partial(cancel_open_run, RunChanges(reader))
    return await _change_each(reader, selection, cancel, "canceled", CANCELS_MAX, on_outcome)


async def _change_each(
    reader: AppRuns, selection: Selection, change: Callable[[str, str], Awaitable[None]],
    success: Literal["resumed", "canceled"], concurrency: int, on_outcome: Callable[[Outcome], None] | None,
) -> list[Outcome]:  # fmt: skip
    """Send a request to each run. A refusal does not stop the others, and the caller may cancel at any time."""
    runs = selection.runs
    pending, control = iter(runs), RunChanges(reader)
    outcomes: dict[tuple[str, str], Outcome] = {}

    async def change_pending() -> None:
        for workflow, id in pending:
            try:
                status = await control.status(workflow, id)
                if status.started != runs[workflow, id]:
                    raise InvalidArgument("another run has this id now: repeat the command if that one should change")
                if success == "canceled" and status.status in ("completed", "failed"):
                    raise InvalidArgument(f"it has ended as {status.status} since it was counted")
                if difference := selection.filter.explain_mismatch(status):
                    raise InvalidArgument(difference)
                await change(workflow, id)
                outcome = Outcome(id, success, "", workflow)
            except QuorateError as error:
                is_unknown = isinstance(error, Indeterminate) and not isinstance(error, NotHappened)
                outcome = Outcome(id, "unknown" if is_unknown else "refused", str(error), workflow)
            outcomes[workflow, id] = outcome
            if on_outcome is not None:
                on_outcome(outcome)

    await asyncio.gather(*(change_pending() for _ in range(concurrency)))
    return [outcomes[run] for run in runs]
