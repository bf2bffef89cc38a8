"""Which workers execute a task, and which of them do the upkeep. Both follow from the table alone. Pure."""

from __future__ import annotations

import operator

from quorate.app.placement.table import Table, Worker, advise_worker

__all__ = [
    "counters_of", "explain_wait", "find_pause", "has_other_version", "is_unattended", "may_execute", "pause_name",
]  # fmt: skip


def counters_of(table: Table) -> list[Worker]:
    """Return the workers that have tasks. The first one counts for the app: the oldest, which has most history."""
    return sorted(table.workers_with_tasks, key=operator.attrgetter("leaving", "dedicated", "joined", "name"))


def is_unattended(table: Table, task: str) -> bool:
    """Return whether no worker declares or owns this task. Runs stored as executing then wait for the next worker."""
    return not table.claims.get(task) and not any(task in worker.offers for worker in table.workers.values())


def may_execute(table: Table, worker: Worker, task: str) -> bool:
    """Return whether a worker takes a task when it has room, and the task is not paused."""
    offer = worker.offers.get(task)
    if offer is None or offer.task is None or worker.leaving or worker.name in table.drains:
        return False
    has_queue = worker.queues is None or offer.task.queue in worker.queues
    return has_queue and all(label in worker.labels for label in offer.where)


def pause_name(queue: str, task: str | None = None) -> str:
    """Return the entry of ``Table.pauses`` for a queue, or for one task."""
    return f"queue/{queue}" if task is None else f"task/{task}"


def find_pause(table: Table, queue: str, task: str) -> str:
    """Describe the pause that holds a task back, or return an empty string."""
    if pause_name(queue) in table.pauses:
        return f"its queue {queue} is paused"
    return f"the task {task} is paused" if pause_name(queue, task) in table.pauses else ""


def explain_wait(table: Table, queue: str, task: str) -> str:
    """Return why no worker takes a task even if it has room, or an empty string."""
    if any(may_execute(table, worker, task) for worker in table.workers.values()):
        return find_pause(table, queue, task)
    where = next((worker.offers[task].where for worker in table.candidates(task)), ())
    return f"no worker executes it: {advise_worker(is_django=table.is_django, queue=queue, labels=where)}"


def has_other_version(table: Table, name: str, task: str) -> bool:
    """Return whether a worker other than the one with this name may have other code for a task."""
    versions = {
        (worker.version, offer.task.signature)
        for worker in table.workers.values()
        if (offer := worker.offers.get(task)) is not None and offer.task is not None
        if worker.name == name or may_execute(table, worker, task)
    }
    return len(versions) > 1
