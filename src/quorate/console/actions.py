"""The changes that the console makes with one request. ``run_actions.py`` and ``bulk.py`` have the actions on runs."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from quorate.aio import Client
from quorate.app.admin import operations
from quorate.app.admin.limits import pause_limit, read_limit
from quorate.app.admin.queues import pause_queue, resume_queue
from quorate.app.admin.state import Document, address_of
from quorate.app.tasks.roster import pause_name
from quorate.console.apps import Apps
from quorate.console.coordination import has_full_lease, inside
from quorate.console.display import as_name, link
from quorate.console.query import Query
from quorate.errors import InvalidArgument, QuorateError, Rejected

__all__ = ["Action", "plan_action"]


class Action(NamedTuple):
    """An action that waits for its confirmation. ``back`` is the page that shows its effect.

    Much may change until ``run`` is called, so it checks again what ``consequence`` depends on. ``is_in_effect`` tells
    whether a state that the action has made still holds. ``preview`` lists the steps that take effect again.
    """

    title: str
    consequence: str
    back: str
    run: Callable[[], Awaitable[object]]
    is_in_effect: Callable[[], Awaitable[bool]] | None = None
    preview: Document | None = None


async def plan_action(client: Client, apps: Apps, query: Query) -> Action:
    """Return the action that a link describes. It changes nothing. Raises InvalidArgument, or the error of a read."""
    match query["action"]:
        case "drain" | "restore":
            return await _plan_for_worker(apps, query)
        case "trigger":
            return _plan_trigger(apps, query)
        case "pause_limit" | "resume_limit":
            return _plan_for_limit(apps, query)
        case "retry":
            return await _plan_retry(apps, query)
        case "pause_queue" | "resume_queue":
            return await _plan_for_queue(apps, query)
        case "release":
            return await _plan_release(inside(client, query), query)
        case "transfer":
            return _plan_transfer(client, query["member"])
    raise InvalidArgument(f"unknown action {query['action']!r}: use the buttons on the pages")


def _plan_transfer(client: Client, member: str) -> Action:
    title, consequence = f"Transfer the leadership to {member}", "Writes pause for a moment while the leader changes."
    return Action(title, consequence, link(""), lambda: client.transfer_leadership(member))


async def _plan_for_worker(apps: Apps, query: Query) -> Action:
    app, worker, drains = query["app"], query["worker"], query["action"] == "drain"
    table = (await apps.get(app)).admin.table

    async def run() -> None:
        admin = (await apps.get(app)).admin
        await operations.drain(admin.client, admin.table, worker, undo=not drains)

    async def is_in_effect() -> bool:
        return (worker in table.drains) == drains

    if drains:
        operations.find_successors(table, worker)
        consequence = "It hands its slots to other workers, and gets none until you restore it, even after a restart."
    elif worker in table.workers and table.workers[worker].node in table.cordons:
        consequence = "It executes tasks again, but gets no slots while its node is cordoned."
    else:
        consequence = "It gets its share of the slots again."
    title = f"{'Drain' if drains else 'Restore'} the worker {worker} of {app}"
    return Action(title, consequence, link("app", app=app), run, is_in_effect)


def _plan_trigger(apps: Apps, query: Query) -> Action:
    app, job = query["app"], query["job"]

    async def run() -> None:
        admin = (await apps.get(app)).admin
        await admin.check_may_write()
        id = await admin.jobs().trigger(job)
        try:
            history = (await admin.jobs().record(job)).history
        except QuorateError:  # the run is stored, so this must not look like its refusal
            return
        if skipped := next((run for run in history if run.id == id and run.outcome == "skipped"), None):
            raise Rejected(f"the job {job} was not run, because {skipped.error}: trigger it again later")

    consequence = "It runs once, in addition to its schedule. If it is still running, its option overlap= applies."
    return Action(f"Trigger the job {job} of {app}", consequence, link("jobs", app=app, job=job), run)


def _plan_for_limit(apps: Apps, query: Query) -> Action:
    app, limit, pauses = query["app"], query["limit"], query["action"] == "pause_limit"

    async def run() -> None:
        await pause_limit((await apps.get(app)).admin, limit, math.inf if pauses else None)

    async def is_in_effect() -> bool:
        return bool((await read_limit((await apps.get(app)).admin, limit)).paused_seconds) == pauses

    if pauses:
        consequence = "Running work continues, and nothing else starts until you resume it, even after a restart."
    else:
        consequence = "It grants permits again, even if the program itself has paused it."
    title = f"{'Pause' if pauses else 'Resume'} the limit {limit} of {app}"
    return Action(title, consequence, link("limits", app=app, limit=limit), run, is_in_effect)


async def _plan_retry(apps: Apps, query: Query) -> Action:
    app, component, key, id = query["app"], query["component"], query.binary("key"), query["id"]
    view = await apps.get(app)
    async with view.inspect() as inspector:
        was_overtaken = bool(await inspector.overtaken(address_of(view.admin, component, key), id))

    async def run() -> None:
        view = await apps.get(app)
        async with view.inspect() as inspector:
            sender = address_of(view.admin, component, key)
            if not was_overtaken and await inspector.overtaken(sender, id):
                raise Rejected(f"a later message has overtaken {id} since you were asked, so it was not retried")
            await inspector.settle(sender, id, "retry")

    if was_overtaken:
        consequence = "Later messages have overtaken it, so it runs out of order. It still takes effect at most once."
    else:
        consequence = "It is sent again now, and still takes effect at most once."
    back = link("component", app=app, component=component, key=key)
    return Action(f"Retry the message {id} of {component} {as_name(key)}", consequence, back, run)


async def _plan_release(client: Client, query: Query) -> Action:
    name, token = query.binary("name"), query.integer("grant")
    subject = as_name(query.get("namespace", "").encode() + name)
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


async def _plan_for_queue(apps: Apps, query: Query) -> Action:
    app, queue, task, pauses = query["app"], query["queue"], query.get("task"), query["action"] == "pause_queue"
    table = (await apps.get(app)).admin.table

    async def run() -> None:
        await (pause_queue if pauses else resume_queue)((await apps.get(app)).admin, queue, task)

    async def is_in_effect() -> bool:
        return (pause_name(queue, task) in table.pauses) == pauses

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
    return Action(f"{'Pause' if pauses else 'Resume'} {subject} of {app}", consequence, back, run, is_in_effect)
