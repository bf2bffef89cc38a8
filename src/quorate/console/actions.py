"""The changes that the console makes with one request. ``bulk.py`` has the actions on many runs."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from quorate.aio import Client
from quorate.app.admin import operations
from quorate.app.admin.limits import pause_limit
from quorate.app.admin.queues import pause_queue, resume_queue
from quorate.app.admin.run_rows import DJANGO_PREFIX, RESUMABLE
from quorate.app.admin.runs import check_may_change, control_runs, read_effects, read_signal
from quorate.app.admin.state import Document, address_of
from quorate.app.values.json import parse_word
from quorate.app.workflows.operations.control import RunControl
from quorate.console.apps import Apps
from quorate.console.coordination import has_full_lease, inside
from quorate.console.display import link, text
from quorate.console.folding import tally
from quorate.console.query import Query
from quorate.console.runs import has_compensated
from quorate.errors import InvalidArgument

__all__ = ["Action", "plan_action"]

PREVIEW_ROWS: Final = 100
"""A confirmation lists this many steps, and counts all."""


class Action(NamedTuple):
    """An action that waits for its confirmation. ``back`` is the page that shows its effect.

    An action with a ``preview`` depends on what the operator was shown, so it is kept until then, not planned again.
    """

    title: str
    consequence: str
    back: str
    run: Callable[[], Awaitable[object]]
    preview: Document | None = None


async def plan_action(client: Client, apps: Apps, query: Query) -> Action:
    """Return the action that a link describes. It changes nothing. Raises InvalidArgument, or the error of a read."""
    match query["action"]:
        case "drain":
            return Action(
                f"Drain the worker {query['worker']} of {query['app']}",
                "It hands its slots to the other workers, and gets none until you restore it, even after a restart.",
                link("app", app=query["app"]),
                lambda: _drain(apps, query, undo=False),
            )
        case "restore":
            return Action(
                f"Restore the worker {query['worker']} of {query['app']}",
                "It gets its share of the slots again.",
                link("app", app=query["app"]),
                lambda: _drain(apps, query, undo=True),
            )
        case "trigger":
            return Action(
                f"Trigger the job {query['job']} of {query['app']}",
                "It runs once now, in addition to its schedule.",
                link("jobs", app=query["app"], job=query["job"]),
                lambda: _trigger(apps, query),
            )
        case "pause_limit":
            return Action(
                f"Pause the limit {query['limit']} of {query['app']}",
                "Running work continues, and nothing else starts until you resume it, even after a restart.",
                link("limits", app=query["app"], limit=query["limit"]),
                lambda: _pause(apps, query, math.inf),
            )
        case "resume_limit":
            return Action(
                f"Resume the limit {query['limit']} of {query['app']}",
                "It grants permits again, even if the program itself has paused it.",
                link("limits", app=query["app"], limit=query["limit"]),
                lambda: _pause(apps, query, None),
            )
        case "retry":
            return Action(
                f"Retry the message {query['id']} of {query['component']} {text(query.binary('key'))}",
                "Later messages have overtaken it, so it runs out of order. It still takes effect at most once."
                if "overtaken" in query
                else "It is sent again now, and still takes effect at most once.",
                link("component", app=query["app"], component=query["component"], key=query["key"]),
                lambda: _retry(apps, query),
            )
        case "pause_queue" | "resume_queue":
            return _plan_for_queue(apps, query)
        case "signal" | "cancel" | "end":
            await check_may_change((await apps.get(query["app"])).admin, query["action"])
            return _plan_for_run(apps, query)
        case "resume":
            await check_may_change((await apps.get(query["app"])).admin, "resume")
            return await _plan_resume(apps, query)
        case "resume_from":
            await check_may_change((await apps.get(query["app"])).admin, "resume")
            return await _plan_resume_from(apps, query)
        case "release":
            return await _plan_release(inside(client, query), query)
        case "transfer":
            return Action(
                f"Transfer the leadership to {query['member']}",
                "Writes pause for a moment while the leader changes.",
                link(""),
                lambda: client.transfer_leadership(query["member"]),
            )
    raise InvalidArgument(f"unknown action {query['action']!r}: use the buttons on the pages")


async def _plan_release(client: Client, query: Query) -> Action:
    name, token = query.binary("name"), query.integer("grant")
    subject = f"{query.get('namespace', '')}{text(name)}"
    if await has_full_lease(client, name, token):
        title = f"Break the full lease on {subject} of the holder with token {token}"
        consequence = (
            "The holder relies on others waiting for its whole lease, even after its process has ended, because what "
            "it protects may still run, such as a database. This breaks that promise: the next waiter does not wait "
            "for the lease. First make sure that the protected work has stopped, or that it checks the fencing token. "
            "If the process has ended, you can instead wait until the lease passes."
        )
    else:
        title = f"Release {subject} from the holder with token {token}"
        consequence = (
            "The next waiter gets it at once. The holder keeps running until it notices, so only resources that "
            "check the fencing token are safe."
        )
    back = link("coordination", namespace=query.get("namespace"))
    return Action(title, consequence, back, lambda: client.lock(name).force_release("released in the console", token))


def _plan_for_queue(apps: Apps, query: Query) -> Action:
    app, queue, task, pauses = query["app"], query["queue"], query.get("task"), query["action"] == "pause_queue"

    async def run() -> None:
        await (pause_queue if pauses else resume_queue)((await apps.get(app)).admin, queue, task)

    if pauses:
        consequence = (
            f"No worker begins {'it' if task else 'any of its tasks'} until you resume it, even after a restart or a "
            "deployment. Attempts that have begun go on, and new tasks are still accepted."
        )
    elif task:
        consequence = f"Workers begin it again, unless its queue {queue} is paused."
    else:
        consequence = "Workers begin its tasks again, except those that have a pause of their own."
    subject = f"the task {task}" if task else f"the queue {queue}"
    back = link("tasks", app=app, search=task) if task else link("app", app=app)
    return Action(f"{'Pause' if pauses else 'Resume'} {subject} of {app}", consequence, back, run)


def _plan_for_run(apps: Apps, query: Query) -> Action:
    workflow, id = query["workflow"], query["id"]

    def plan(verb: str, consequence: str, change: Callable[[RunControl], Awaitable[None]]) -> Action:
        async def run() -> None:
            admin = (await apps.get(query["app"])).admin
            await admin.check_may_write()
            await change(control_runs(admin))

        back = link("runs", app=query["app"], workflow=workflow, id=id)
        return Action(f"{verb} {_name_run(query)}", consequence, back, run)

    match query["action"]:
        case "signal":
            name, typed = query["signal"], query.get("value") or "null"
            parse_word(typed.encode())  # so that invalid JSON is refused before the question

            async def send(runs: RunControl) -> None:
                value = await read_signal((await apps.get(query["app"])).admin, workflow, name, typed.encode())
                await runs.signal(workflow, id, name, value)

            consequence = f"Its value is {text(typed.encode())}. It is kept until the run waits for it."
            return plan(f"Send {name} to", consequence, send)
        case "cancel":
            consequence = "Canceled is raised in it, and its compensations run. A stuck run must also be resumed."
            return plan("Cancel", consequence, lambda runs: runs.cancel(workflow, id))
    consequence = "None of its code runs again, and none of its steps is undone. It cannot be resumed."
    return plan("End", consequence, lambda runs: runs.end(workflow, id))


def _name_run(query: Query) -> str:
    """A task of Django is named by its id alone, because its workflow just stands for its queue."""
    run = f"the run {text(query['id'].encode())}"
    return run if query["workflow"].startswith(DJANGO_PREFIX) else f"{run} of {query['workflow']}"


def _read_deadline(query: Query) -> tuple[int | None, str]:
    """Return the new deadline in the query, in seconds, and a sentence about it. Return (None, "") if it has none."""
    if not query.get("deadline"):
        return None, ""
    return query.integer("deadline"), f" The new deadline is {query.integer('deadline'):,} s after the repair."


async def _describe_effects(apps: Apps, query: Query, from_step: int | None) -> str:
    """Describe which child runs ``resume()`` would affect. Without ``from_step``, also name the steps it repeats."""
    admin, sentences = (await apps.get(query["app"])).admin, ""
    async for effects in read_effects(admin, query["workflow"], [query["id"]], from_step):
        repeated = Counter(step.name for step in effects.repeated if from_step is None)
        for beginning, names in (
            ("These steps take effect again", [f"{name} ×{count:,}" for name, count in repeated.items()]),
            ("These children are resumed too", effects.resumed),
            ("These children begin again as new runs", effects.begun_again),
        ):
            more = f", and {len(names) - PREVIEW_ROWS:,} more" if len(names) > PREVIEW_ROWS else ""
            sentences += f" {beginning}: {text(', '.join(names[:PREVIEW_ROWS]).encode())}{more}." if names else ""
    return sentences


async def _plan_resume(apps: Apps, query: Query) -> Action:
    app, workflow, id, (deadline, note) = query["app"], query["workflow"], query["id"], _read_deadline(query)

    async def resume() -> None:
        admin = (await apps.get(app)).admin
        await admin.check_may_write()
        await control_runs(admin).resume(workflow, id, deadline=deadline)

    return Action(
        f"Resume {_name_run(query)}",
        "It is replayed with the current code, and the steps that made it fail get fresh attempts. If the cause "
        f"remains, it soon stops again.{await _describe_effects(apps, query, None)}{note}",
        link("runs", app=app, workflow=workflow, id=id),
        resume,
    )


async def _plan_resume_from(apps: Apps, query: Query) -> Action:
    app, workflow, id, position = query["app"], query["workflow"], query["id"], query.integer("step")
    report = await control_runs((await apps.get(app)).admin).report(workflow, id)
    run = _name_run(query)
    if report.status.status not in RESUMABLE:
        raise InvalidArgument(f"{run} is {report.status.status}: only stuck and failed runs can be resumed")
    last = max((step.position for step in report.steps), default=0) + 1
    if not 1 <= position <= last:
        raise InvalidArgument(f"invalid step {position} for {run}: expected 1 to {last}")
    if position > 1 and has_compensated(report):
        raise InvalidArgument(f"{run} has run a compensation: resume it from step 1")
    repeated = [step for step in report.steps if step.kind in ("step", "call") and not 0 < step.position < position]
    deadline, note = _read_deadline(query)

    async def resume() -> None:
        admin = (await apps.get(app)).admin
        await admin.check_may_write()
        control = control_runs(admin)
        current = await control.report(workflow, id)
        if (current.status.steps, current.repairs) != (report.status.steps, report.repairs):
            raise InvalidArgument(f"{run} has changed since its steps were listed, so it was not resumed: look again")
        await control.resume(workflow, id, from_step=position, deadline=deadline)

    return Action(
        f"Resume {run} from step {position}",
        "It forgets its outcomes from that step on, and nothing is undone. Signals that it has read since become "
        f"unread, and children that are open or have completed stay.{await _describe_effects(apps, query, position)}"
        f"{note}",
        link("runs", app=app, workflow=workflow, id=id),
        resume,
        {"steps": repeated[:PREVIEW_ROWS], "total": len(repeated), "tallies": tally(repeated), "position": position},
    )


async def _drain(apps: Apps, query: Query, *, undo: bool) -> None:
    admin = (await apps.get(query["app"])).admin
    await operations.drain(admin.client, admin.table, query["worker"], undo=undo)


async def _trigger(apps: Apps, query: Query) -> None:
    admin = (await apps.get(query["app"])).admin
    await admin.check_may_write()
    await admin.jobs().trigger(query["job"])


async def _pause(apps: Apps, query: Query, seconds: float | None) -> None:
    await pause_limit((await apps.get(query["app"])).admin, query["limit"], seconds)


async def _retry(apps: Apps, query: Query) -> None:
    view = await apps.get(query["app"])
    async with view.inspect() as inspector:
        await inspector.settle(address_of(view.admin, query["component"], query.binary("key")), query["id"], "retry")
