"""Which components of an app are workflows or tasks, and the queue of each task, also while no worker runs.

Each worker adds its own to the row ``programs`` when it starts. It is one row, so that 1,200 tasks need one small
transaction. The row is only for operators: what running workers announce takes precedence, and an entry counts only
while its component is declared. So a rollback or ``quorate app remove`` need not know of it.
"""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Iterable
from typing import Final

import msgspec

from quorate.aio import Client
from quorate.api import op
from quorate.app.core.records.slots import BEHIND_SECONDS, Offer, Retentions
from quorate.app.placement.table import NOT_DEDICATED, Table, Worker
from quorate.app.stores.reserve import commit_with_reserve
from quorate.app.workflows.operations.control import is_of_workflow
from quorate.errors import QuorateError

__all__ = ["PROGRAMS", "ProgramEntry", "Programs", "read_workflows_and_tasks", "store_workflows_and_tasks"]

PROGRAMS: Final = "programs"
RETRY_SECONDS: Final = 5.0

_log = logging.getLogger("quorate.app")


class ProgramEntry(msgspec.Struct, frozen=True, omit_defaults=True):
    """A workflow, or a task if it has a ``queue``. The other fields are options of a task."""

    queue: str | None = None
    behind: float = BEHIND_SECONDS
    where: tuple[str, ...] = ()
    limit: str = ""
    retentions: Retentions | None = None


class Programs(msgspec.Struct, frozen=True, omit_defaults=True):
    """The workflows and tasks of an app by name. ``is_django`` says that its workers are those of a Django project."""

    entries: dict[str, ProgramEntry] = {}
    is_django: bool = False

    def tasks_by_queue(self) -> dict[str, list[str]]:
        """Return the tasks of each queue. Both are sorted by name."""
        queues: dict[str, list[str]] = {}
        for name, entry in sorted(self.entries.items()):
            if entry.queue is not None:
                queues.setdefault(entry.queue, []).append(name)
        return dict(sorted(queues.items()))

    def declared_in(self, table: Table) -> Programs:
        """Return these programs without the ones that have been removed."""
        return Programs({name: one for name, one in self.entries.items() if name in table.declarations}, self.is_django)

    def updated(self, workers: Iterable[Worker]) -> Programs:
        """Return these programs updated with those of some workers. Where they differ, the last worker wins."""
        entries, is_django, versions = dict(self.entries), self.is_django, dict[int, Worker]()
        for worker in workers:  # workers with the same code share their offers
            versions.pop(id(worker.offers), None)
            versions[id(worker.offers)] = worker
        for worker in versions.values():
            for name, offer in worker.offers.items():
                if offer.task is not None or is_of_workflow(offer):
                    entries[name] = _entry_of(offer)
                else:
                    entries.pop(name, None)
            is_django = worker.is_django
        return Programs(entries, is_django)


def _entry_of(offer: Offer) -> ProgramEntry:
    if (task := offer.task) is None:
        return ProgramEntry()
    where = () if offer.where == NOT_DEDICATED else offer.where
    return ProgramEntry(task.queue, task.behind, where, task.limit, task.retentions)


async def _read_stored(client: Client) -> tuple[Programs, int]:
    if (row := await client.get(PROGRAMS)) is None:
        return Programs(), 0
    with contextlib.suppress(msgspec.DecodeError):  # otherwise the next worker replaces the row
        return msgspec.json.decode(row.value, type=Programs), row.mod_revision
    return Programs(), row.mod_revision


async def read_workflows_and_tasks(client: Client, table: Table) -> Programs:
    """Return what the running workers and earlier ones have declared. ``client`` is in the app's namespace."""
    stored, _ = await _read_stored(client)
    return stored.declared_in(table).updated(sorted(table.workers.values(), key=lambda worker: worker.joined))


async def store_workflows_and_tasks(client: Client, table: Table, worker: Worker) -> float:
    """Add the programs of a worker that has joined. Returns when to try again, which is never if it has succeeded."""
    try:
        while True:
            stored, revision = await _read_stored(client)
            # A table that is older than the row may lack the declarations of another worker that has just started.
            kept = stored.declared_in(table) if revision <= table.revision else stored
            if (programs := kept.updated([worker])) == stored:
                return math.inf
            write = op.put(PROGRAMS, msgspec.json.encode(programs))
            if await commit_with_reserve(client.transaction().when(op.mod_revision(PROGRAMS) == revision).then(write)):
                return math.inf
    except QuorateError as error:
        _log.warning("cannot store the names of this worker's workflows and tasks, and will try again: %s", error)
        return RETRY_SECONDS
