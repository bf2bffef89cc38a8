"""Which worker dispatches a queue, and which workers execute a task. Both follow from the table alone. Pure.

Workers whose tables differ may briefly use two dispatchers for one queue. That can disturb the order, but nothing else,
because only a run's owner gives a task out.
"""

from __future__ import annotations

import operator
from collections.abc import Sequence
from typing import Final, final

import xxhash

from quorate.app.core.records.slots import TaskOffer
from quorate.app.placement.table import Table, Worker, advise_worker

__all__ = ["Roster", "counters_of", "explain_wait", "find_pause", "is_unattended", "may_execute", "pause_name"]


@final
class Roster:
    """The queues that the workers in a table declare."""

    def __init__(self, table: Table) -> None:
        self.tasks: Final[dict[str, dict[str, TaskOffer]]] = {}
        """The tasks of each queue."""
        self.queues: Final[dict[str, dict[str, None]]] = {}
        """The queues of each task. It has two while a deployment moves it to another queue."""
        for task, offer in table.offers():
            if offer.task is not None:
                tasks = self.tasks.setdefault(offer.task.queue, {})
                if offer.task.limit or task not in tasks:  # the offers to a worker with a limit must be bounded
                    tasks[task] = offer.task
                self.queues.setdefault(task, {})[offer.task.queue] = None
        self.members: Final = table.workers_with_tasks
        """The workers that have tasks. Each can dispatch any queue, because that needs no code of the app."""
        self._marked = {one.name for one in self.members if one.name in table.stall_marks}

    def dispatcher_of(self, queue: str) -> Worker:
        """Return the dispatcher of a queue. This is rendezvous hashing, so most changes of workers do not move it."""
        return self._choose(self.members, queue)

    def deputy_of(self, relay_worker: str) -> str | None:
        """Return the name of the worker that covers for the relay's worker; see ``intake/deputy.py``."""
        others = [worker for worker in self.members if worker.name != relay_worker]
        return self._choose(others, "").name if others else None

    def may_mark(self, author: str, worker: str) -> bool:
        """Return whether one worker may give another a stall mark; see ``stall_marks.py``."""
        has_room = len(self._marked) < len(self.members) // 2
        return has_room and self._marked.isdisjoint((author, worker))

    def _choose(self, workers: Sequence[Worker], queue: str) -> Worker:
        weights = [xxhash.xxh3_64_intdigest(f"{queue}/{worker.name}".encode()) for worker in workers]
        ranks = [
            (not worker.leaving, worker.name not in self._marked, not worker.dedicated, weight)
            for worker, weight in zip(workers, weights, strict=True)
        ]
        return workers[ranks.index(max(ranks))]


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
