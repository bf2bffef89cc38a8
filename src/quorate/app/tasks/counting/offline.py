"""Reads an app's store while no worker runs. Nothing here writes."""

from __future__ import annotations

import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, TypeAlias

import msgspec

from quorate.aio import Client
from quorate.app.health.status import WorkCount
from quorate.app.placement.table import Table
from quorate.app.stores.binding import CLUSTER, VARIABLE, StoreRecord, store_of
from quorate.app.stores.cluster import ClusterStore
from quorate.app.tasks.counting.census import take_census
from quorate.app.tasks.counting.figures import Census
from quorate.app.tasks.programs import Programs, read_workflows_and_tasks
from quorate.errors import Unreachable

if TYPE_CHECKING:
    from quorate.app.stores.postgres.store import PostgresStore

__all__ = ["BuiltInStore", "MeasureOutboxAt", "count_without_workers", "open_for_reading"]

MeasureOutboxAt: TypeAlias = Callable[[str, str, str], Awaitable[Mapping[str, WorkCount]]]
"""The function of ``database/offline.py``, a folder that this one does not import."""

type BuiltInStore = ClusterStore | PostgresStore


@contextlib.asynccontextmanager
async def open_for_reading(client: Client, app: str, url: str) -> AsyncIterator[BuiltInStore]:
    """Open the store that an app has recorded. ``url`` is used only if that is a database.

    ``client`` is in the app's namespace. Raises Unreachable if only a worker can read the store, and ConfigError for
    another database.
    """
    record = await StoreRecord.read(client)
    record.check_finished(app)
    if record.identity == CLUSTER:
        yield ClusterStore(client)
        return
    if record.is_custom:
        raise Unreachable(f"only a worker of the app {app} can read {record.shown}: start one")
    async with record.open_database(client, app, url) as catalog:
        if catalog is None:
            raise Unreachable(
                f"no worker of the app {app} answers, and its state is in {record.shown}: start one, or pass the URL "
                f"of that database with --store or {VARIABLE}"
            )
        yield catalog.open_store(await record.find_registration(catalog), record.cluster)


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

    async with open_for_reading(client, app, url) as store:
        return await take_census(client, table, programs, store, measure_outbox, time.time())
