"""The queues of an app as JSON documents, and their pauses. Neither needs a worker or the app's code."""

from __future__ import annotations

import contextlib
import functools
import time
import weakref
from typing import Final

import msgspec

from quorate.app.admin.connection import Admin
from quorate.app.admin.offline import known_programs
from quorate.app.admin.state import Document
from quorate.app.common.names import list_names
from quorate.app.database.offline import measure_outbox_at
from quorate.app.health.status import describe_unreachable
from quorate.app.stats.problems import find_unreachable, read_problems
from quorate.app.stores.binding import CLUSTER
from quorate.app.tasks.counting.cache import QueueCounter
from quorate.app.tasks.counting.figures import COUNTED, CountQueues, Overview, QueueStatus, Trend, with_pauses
from quorate.app.tasks.counting.offline import count_without_workers
from quorate.app.tasks.queue import check_queue_name, store_pause
from quorate.app.tasks.roster import counters_of, pause_name
from quorate.app.values.json import timestamp
from quorate.errors import ConfigError, Indeterminate, InvalidArgument, Moved, QuorateError, Unreachable

__all__ = ["check_names", "pause_queue", "read_overview", "read_queues", "resume_queue"]

WORKERS_ASKED: Final = 2

_counters: Final[weakref.WeakKeyDictionary[Admin, dict[tuple[str, str], QueueCounter]]] = weakref.WeakKeyDictionary()
"""The counts that this process has made while no worker answered, by the URLs that it has used."""


async def read_overview(admin: Admin, request: CountQueues, store: str, database: str = "") -> Overview:
    """Return the figures of the worker that counts. If none answers, count in this process.

    That needs the URLs of ``--store`` and ``--database``. An app without tasks has no queues.
    Raises Unreachable if neither a worker nor the store answers.
    """
    table = admin.table
    if not (counters_of(table) or table.has_incoming or (await known_programs(admin)).tasks_by_queue()):
        return Overview(time.time(), 0.0, [], [])
    for worker in counters_of(table)[:WORKERS_ASKED]:
        with contextlib.suppress(Unreachable, Indeterminate, Moved):
            return await admin.ask(worker, request, Overview, admin.timeout)
    counters = _counters.setdefault(admin, {})
    if (store, database) not in counters:
        count = functools.partial(
            count_without_workers, admin.client, admin.name, table, store, measure_outbox_at, database_url=database
        )
        counters[store, database] = QueueCounter(table, count)
    return await counters[store, database].answer(request)


async def read_queues(
    admin: Admin, store: str = CLUSTER, *, database: str = "", queue: str | None = None, wants_fresh: bool = False
) -> Document:
    """Return the ``queues`` with their ``tasks``, and the longest ``attempts`` of each. Durations are in seconds.

    The figures were counted ``age`` seconds ago, and ``notes`` says what they lack. This is cheap enough to call every
    second. With ``wants_fresh``, a small app is counted again. Raises the errors of :func:`read_overview`, and for a
    ``queue`` those of :func:`pause_queue`.
    """
    if queue is not None:
        await check_names(admin, queue, None)
    overview = await read_overview(admin, CountQueues(queue, wants_fresh), store, database)
    queues = [with_pauses(status, admin.table) for status in overview.queues]
    unreachable = await _describe_unreachable_workers(admin) if queues else None
    return {
        "counted_at": timestamp(overview.at),
        "age": overview.age,
        "notes": overview.gaps + (_describe_unknown_pauses(admin, queues) if queue is None else []),
        "queues": [_describe_queue(status, overview.trends[status.name], unreachable) for status in queues],
        "attempts": [
            {"task": attempt.task, "id": attempt.id, "queue": attempt.queue, "worker": attempt.worker,
             "started": timestamp(attempt.started), "seconds": max(overview.at + overview.age - attempt.started, 0.0)}
            for attempt in overview.attempts
        ],
    }  # fmt: skip


async def _describe_unreachable_workers(admin: Admin) -> str | None:
    """Describe a pair of workers that cannot connect, if any. This affects all queues: callers turn to any worker."""
    if len(admin.table.workers) > 1 and not admin.watcher.outdated_by:
        with contextlib.suppress(QuorateError):  # still show the workers' counts during an outage
            if pairs := find_unreachable(await read_problems(admin.client), admin.table.workers):
                return describe_unreachable(*min(pairs.items()))
    return None


def _describe_unknown_pauses(admin: Admin, queues: list[QueueStatus]) -> list[str]:
    """Describe the pauses that match no queue, such as a misspelled name that was paused before any worker ran."""
    known = {pause_name(queue.name, task) for queue in queues for task in (None, *queue.paused_tasks)}
    unknown = sorted(set(admin.table.pauses) - known)
    return [f"the {pause.replace('/', ' ', 1)} is paused, but no worker has declared it" for pause in unknown]


def _is_held_up(status: QueueStatus) -> bool:
    """Return whether some waiting tasks cannot begin, because they are paused or have no worker."""
    waiting = {task for task, counts in status.tasks.items() if counts.incoming or counts.waiting}
    return bool(waiting if status.is_paused or status.no_worker else waiting.intersection(status.paused_tasks))


def _describe_queue(status: QueueStatus, trend: Trend, unreachable: str | None) -> Document:
    is_held_up = _is_held_up(status)
    return {
        "name": status.name,
        **{field: getattr(status, field) for field in COUNTED},
        "oldest_wait": status.oldest_wait,
        "behind": status.behind,
        "is_behind": status.oldest_wait > status.behind,
        "is_held_up": is_held_up,
        "is_paused": status.is_paused,
        "paused_tasks": list(status.paused_tasks),
        "workers": list(status.workers),
        "no_worker": status.no_worker or None,
        "unreachable": unreachable,
        "depth": status.incoming + status.waiting,
        "history": [{"at": timestamp(at), "depth": depth} for at, depth in trend.depths],
        "arrivals_per_second": trend.arrivals_per_second,
        "ends_per_second": trend.ends_per_second,
        "seconds_until_empty": None if is_held_up else trend.seconds_until_empty,
        "tasks": [
            {"name": task, **msgspec.structs.asdict(counts), "is_paused": task in status.paused_tasks}
            for task, counts in status.tasks.items()
        ],
    }


async def pause_queue(admin: Admin, queue: str, task: str | None = None) -> None:
    """Let no worker begin a task of a queue, or only no run of one ``task``.

    Raises InvalidArgument for an unknown name.
    """
    await check_names(admin, queue, task)
    await store_pause(admin.client, admin.watcher, pause_name(queue, task), is_paused=True)


async def resume_queue(admin: Admin, queue: str, task: str | None = None) -> None:
    """End the pause of a queue, or that of one ``task``. Raises the errors of :func:`pause_queue`."""
    if pause_name(queue, task) not in admin.table.pauses:  # a pause may outlive its queue
        await check_names(admin, queue, task)
    await store_pause(admin.client, admin.watcher, pause_name(queue, task), is_paused=False)


async def check_names(admin: Admin, queue: str, task: str | None) -> str:
    """Raise InvalidArgument if the app has no such queue or task. Return a warning, or an empty string.

    The warning says that the name could not be checked. The app's queues and tasks are unknown until its first worker
    has started, and again after an import.
    """
    try:
        check_queue_name(queue)
    except ConfigError as error:
        raise InvalidArgument(str(error)) from None
    programs = await known_programs(admin)
    queues = programs.tasks_by_queue()
    if not (programs.entries or admin.table.workers):
        if task is not None and not (task.strip() and task.isprintable()):
            raise InvalidArgument(f"invalid task {task!r}: expected the name of a task")
        subject = f"the queue {queue}" if task is None else f"the task {task}"
        return f"{subject} is unknown, because no worker has declared the app's queues yet: check its spelling"
    if queue not in queues:
        known = list_names(queues, like=queue)
        raise InvalidArgument(f"the app {admin.name} has no queue {queue!r}: expected one of {known}")
    if task is not None and task not in (tasks := queues[queue]):
        raise InvalidArgument(f"the queue {queue} has no task {task!r}: expected one of {list_names(tasks, like=task)}")
    return ""
