"""Opens the stores of an app in a process that is not a worker, and counts its tasks there."""

from __future__ import annotations

import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Final, TypeAlias

import msgspec

from quorate.aio import Client
from quorate.app.health.status import WorkCount
from quorate.app.placement.table import Table
from quorate.app.stores.binding import CLUSTER, VARIABLE, StoreRecord, store_of
from quorate.app.stores.cluster import ClusterStore
from quorate.app.tasks.counting.census import take_census
from quorate.app.tasks.counting.figures import Census
from quorate.app.tasks.programs import Programs, read_workflows_and_tasks
from quorate.app.tasks.stores.interface import TaskStore
from quorate.app.tasks.stores.opening import open_task_store
from quorate.errors import Unreachable

if TYPE_CHECKING:
    from quorate.app.stores.postgres.store import PostgresStore

__all__ = ["NOT_CONVERTED", "MeasureOutboxAt", "count_without_workers", "open_for_reading"]

NOT_CONVERTED: Final = "the tasks of an earlier release are left out until a worker has converted them"

MeasureOutboxAt: TypeAlias = Callable[[str, str, str], Awaitable[Mapping[str, WorkCount]]]
"""The function of ``database/offline.py``, a folder that this one does not import."""


@contextlib.asynccontextmanager
async def open_for_reading(
    client: Client, app: str, url: str
) -> AsyncIterator[tuple[ClusterStore | PostgresStore | None, TaskStore]]:
    """Open the state and the tasks of an app. The state is None if it is in a store of the program's own.

    ``client`` is in the app's namespace, and ``url`` is used only if the app has recorded a database. Raises
    Unreachable if that URL is missing, and ConfigError for another database.
    """
    record = await StoreRecord.read(client)
    record.check_finished(app)
    if record.identity == CLUSTER or record.is_custom:
        async with open_task_store(client, None) as tasks:
            yield None if record.is_custom else ClusterStore(client), tasks
        return
    async with record.open_database(client, app, url) as catalog:
        if catalog is None:
            raise Unreachable(
                f"no worker of the app {app} answers, and its state is in {record.shown}: start one, or pass the URL "
                f"of that database with --store or {VARIABLE}"
            )
        state = catalog.open_store(await record.find_registration(catalog), record.cluster)
        async with open_task_store(client, catalog if record.is_converted else None) as tasks:
            yield state, tasks


async def count_without_workers(
    client: Client, app: str, table: Table, url: str, measure_outbox_at: MeasureOutboxAt, *, database_url: str = "",
    own: Programs | None = None,
) -> Census:  # fmt: skip
    """Count the tasks of an app, and the caller's ``own`` ones, which no worker may have declared yet.

    An outbox is looked for at ``database_url``, or else in the database of the store. Raises the errors of
    :func:`open_for_reading` and of the store.
    """
    programs = await read_workflows_and_tasks(client, table)
    if own is not None:
        programs = msgspec.structs.replace(programs, entries=own.entries | programs.entries)

    async def measure_outbox(database: str) -> Mapping[str, WorkCount]:
        if (location := database_url or store_of(client, url)).strip().lower() in ("", CLUSTER):
            raise Unreachable("start a worker, or pass its URL to `quorate app queues` with --database")
        return await measure_outbox_at(location, app, database)

    async with open_for_reading(client, app, url) as (_, tasks):
        census = await take_census(table, programs, tasks, measure_outbox, time.time(), client.capabilities.service)
    if table.declarations and not (await StoreRecord.read(client)).is_converted:
        census.gaps.append(NOT_CONVERTED)
    return census
