"""What operators can read while no worker runs: the app's workflows and tasks, and its store."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager

from quorate.app.admin.connection import Admin
from quorate.app.stores.binding import CLUSTER
from quorate.app.tasks.counting.offline import BuiltInStore, open_for_reading
from quorate.app.tasks.programs import Programs, read_workflows_and_tasks

__all__ = ["known_programs", "open_offline_store"]


async def known_programs(admin: Admin) -> Programs:
    """Return the workflows and tasks of the running workers and of earlier ones, with the queue of each task."""
    return await read_workflows_and_tasks(admin.client, admin.table)


def open_offline_store(admin: Admin, url: str = CLUSTER) -> AbstractAsyncContextManager[BuiltInStore]:
    """Open the app's store for reads and searches. ``url`` is that of ``--store``.

    Raises Unreachable if only a worker can read the store, and ConfigError for another database.
    """
    return open_for_reading(admin.client, admin.name, url)
