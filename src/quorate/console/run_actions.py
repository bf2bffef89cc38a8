"""The actions on one run. Each applies only to the run that its confirmation has described."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import AsyncIterator
from typing import Final

from quorate.app.admin.connection import Admin
from quorate.app.admin.run_reader import AppRuns, open_runs
from quorate.app.admin.run_rows import DJANGO_PREFIX, RESUMABLE
from quorate.app.admin.runs import (
    Effects,
    RunChanges,
    cancel_open_run,
    check_may_change,
    read_effects,
    read_signal,
)
from quorate.app.workflows.journal.records import WorkflowStatus
from quorate.app.workflows.operations.control import RunReport
from quorate.console.actions import Action
from quorate.console.apps import Apps
from quorate.console.display import as_name, link, text
from quorate.console.folding import tally
from quorate.console.query import Query
from quorate.console.runs import has_compensated
from quorate.errors import InvalidArgument, RunEnded

__all__ = ["RUN_ACTIONS", "plan_run_action"]

RUN_ACTIONS: Final = ("signal", "cancel", "end", "resume", "resume_from")
PREVIEW_ROWS: Final = 100
"""A confirmation lists this many steps, and counts all."""


async def plan_run_action(apps: Apps, query: Query) -> Action:
    """Return one of ``RUN_ACTIONS``. It changes nothing. Raises InvalidArgument, or the error of a read."""
    admin, verb = (await apps.get(query["app"])).admin, query["action"].removesuffix("_from")
    await check_may_change(admin, verb, query["workflow"])
    async with _open_runs(apps, query["app"]) as reader:
        run = _Run(apps, query, await RunChanges(reader).status(query["workflow"], query["id"]))
    if verb == "resume":
        if run.shown.status not in RESUMABLE:
            raise InvalidArgument(f"{run.name} is {run.shown.status}: only stuck and failed runs can be resumed")
        return await (_plan_resume if query["action"] == "resume" else _plan_resume_from)(admin, run, query)
    run.check_open(run.shown)
    if verb == "signal":
        return await _plan_signal(admin, run, query)
    return _plan_cancel(run) if verb == "cancel" else _plan_end(run)


@contextlib.asynccontextmanager
async def _open_runs(apps: Apps, app: str) -> AsyncIterator[AppRuns]:
    source = (await apps.get(app)).source
    async with open_runs(source.admin, source.store) as reader:
        yield reader


class _Run:
    """A run, with the status in which the operator was asked about it."""

    def __init__(self, apps: Apps, query: Query, shown: WorkflowStatus) -> None:
        self.workflow: Final = query["workflow"]
        self.id: Final = query["id"]
        self.shown: Final = shown
        # A task of Django is named by its id alone, because its workflow just stands for its queue.
        owner = "" if self.workflow.startswith(DJANGO_PREFIX) else f" of {self.workflow}"
        self.name: Final = f"the run {as_name(self.id)}{owner}"
        self.page: Final = link("runs", app=query["app"], workflow=self.workflow, id=self.id)
        self._apps: Final = apps
        self._app: Final = query["app"]

    async def read_status(self) -> WorkflowStatus:
        """Return the present status."""
        async with _open_runs(self._apps, self._app) as reader:
            return await RunChanges(reader).status(self.workflow, self.id)

    async def read_report(self) -> RunReport:
        """Return the run with its steps."""
        async with _open_runs(self._apps, self._app) as reader:
            return await RunChanges(reader).report(self.workflow, self.id)

    async def read_effects(self, from_step: int | None) -> list[Effects]:
        """Return what ``resume()`` would do, or nothing if the run is gone."""
        async with _open_runs(self._apps, self._app) as reader:
            return [effects async for effects in read_effects(reader, self.workflow, [self.id], from_step)]

    def check_open(self, status: WorkflowStatus) -> None:
        """Raise RunEnded if the run has ended."""
        if status.ended is not None:
            raise RunEnded(f"{self.name} has ended as {status.status}, so nothing was changed")

    @contextlib.asynccontextmanager
    async def changing(self) -> AsyncIterator[RunChanges]:
        """Yield the object that changes the run. Raises InvalidArgument if the question no longer applies."""
        async with _open_runs(self._apps, self._app) as reader:
            await reader.admin.check_may_write()
            changes = RunChanges(reader)
            status = await changes.status(self.workflow, self.id)
            if status.started != self.shown.started:
                raise InvalidArgument(
                    f"another run has the id {self.id!r} now, so nothing was changed: look at it first"
                )
            if self.shown.ended is None:
                self.check_open(status)
            yield changes


async def _plan_signal(admin: Admin, run: _Run, query: Query) -> Action:
    name, typed = query["signal"], (query.get("value") or "null").encode()
    value = await read_signal(admin, run.workflow, name, typed)

    async def send() -> None:
        async with run.changing() as changes:
            await changes.signal(run.workflow, run.id, name, value)

    consequence = f"Its value is {text(typed)}. It is kept until the run waits for it."
    return Action(f"Send {name} to {run.name}", consequence, run.page, send)


def _plan_cancel(run: _Run) -> Action:
    async def cancel() -> None:
        async with run.changing() as changes:
            await cancel_open_run(changes, run.workflow, run.id)

    async def is_in_effect() -> bool:
        status = await run.read_status()
        return status.is_canceling or status.status == "canceled"

    consequence = "Canceled is raised in it, and its compensations run. A stuck run must also be resumed."
    return Action(f"Cancel {run.name}", consequence, run.page, cancel, is_in_effect)


def _plan_end(run: _Run) -> Action:
    async def end() -> None:
        async with run.changing() as changes:
            await changes.end(run.workflow, run.id)

    consequence = "None of its code runs again, and none of its steps is undone. It cannot be resumed."
    return Action(f"End {run.name}", consequence, run.page, end)


def _read_deadline(query: Query) -> tuple[int | None, str]:
    """Return the new deadline in the query, in seconds, and a sentence about it. Return (None, "") if it has none."""
    if not query.get("deadline"):
        return None, ""
    return query.integer("deadline"), f" The new deadline is {query.integer('deadline'):,} s after the repair."


async def _describe_effects(run: _Run, from_step: int | None) -> str:
    """Describe which child runs ``resume()`` would affect. Without ``from_step``, also name the steps it repeats."""
    sentences = ""
    for effects in await run.read_effects(from_step):
        repeated = Counter(step.name for step in effects.repeated if from_step is None)
        for beginning, names in (
            ("These steps take effect again", [f"{name} ×{count:,}" for name, count in repeated.items()]),
            ("These children are resumed too", effects.resumed),
            ("These children begin again as new runs", effects.begun_again),
        ):
            more = f", and {len(names) - PREVIEW_ROWS:,} more" if len(names) > PREVIEW_ROWS else ""
            sentences += f" {beginning}: {text(', '.join(names[:PREVIEW_ROWS]).encode())}{more}." if names else ""
    return sentences


def _resume_action(
    run: _Run, report: RunReport, from_step: int | None, deadline: int | None, title: str, consequence: str
) -> Action:
    """Return a resume that is refused if the run has gone on since ``report``, because other steps may repeat then."""
    progress = _progress_of(report)

    async def resume() -> None:
        async with run.changing() as changes:
            if _progress_of(await changes.report(run.workflow, run.id)) != progress:
                raise InvalidArgument(f"{run.name} has changed since you were asked, so it was not resumed: look again")
            await changes.resume(run.workflow, run.id, from_step=from_step, deadline=deadline)

    async def is_in_effect() -> bool:
        return (await run.read_status()).status not in RESUMABLE

    return Action(title, consequence, run.page, resume, is_in_effect)


def _progress_of(report: RunReport) -> object:
    return report.status.steps, report.repairs


async def _plan_resume(admin: Admin, run: _Run, query: Query) -> Action:
    deadline, note = _read_deadline(query)
    report = await run.read_report()
    consequence = (
        "It is replayed with the current code, and the steps that made it fail get fresh attempts. If the cause "
        f"remains, it soon stops again.{await _describe_effects(run, None)}{note}"
    )
    return _resume_action(run, report, None, deadline, f"Resume {run.name}", consequence)


async def _plan_resume_from(admin: Admin, run: _Run, query: Query) -> Action:
    position, (deadline, note) = query.integer("step"), _read_deadline(query)
    report = await run.read_report()
    last = max((step.position for step in report.steps), default=0) + 1
    if not 1 <= position <= last:
        raise InvalidArgument(f"invalid step {position} for {run.name}: expected 1 to {last}")
    if position > 1 and has_compensated(report):
        raise InvalidArgument(f"{run.name} has run a compensation: resume it from step 1")
    repeated = [step for step in report.steps if step.kind in ("step", "call") and not 0 < step.position < position]
    consequence = (
        "It forgets its outcomes from that step on, and nothing is undone. Signals that it has read since become "
        f"unread, and children that are open or have completed stay.{await _describe_effects(run, position)}"
        f"{note}"
    )
    timeline = link("runs", app=admin.name, workflow=run.workflow, id=run.id, show="all", **{"from": position})
    preview = {"steps": repeated[:PREVIEW_ROWS], "total": len(repeated), "tallies": tally(repeated), "all": timeline}
    action = _resume_action(run, report, position, deadline, f"Resume {run.name} from step {position}", consequence)
    return action._replace(preview=preview)
