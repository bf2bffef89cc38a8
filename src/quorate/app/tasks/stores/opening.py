"""Chooses the driver for an app's tasks. This file must not import asyncpg."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from quorate._process.fork_delay import lazy_import
from quorate.aio import Client
from quorate.app.stores.binding import read_record
from quorate.app.tasks.intake.staging import StagedStore
from quorate.app.tasks.stores.interface import TaskStore
from quorate.app.tasks.stores.keys import KeyTaskStore

if TYPE_CHECKING:
    from quorate.app.stores.postgres.catalog import Catalog

__all__ = ["open_task_store"]


@contextlib.asynccontextmanager
async def open_task_store(client: Client, catalog: Catalog | None) -> AsyncIterator[TaskStore]:
    """Yield the table of ``catalog``, or without one the keys of ``client``, which is in the app's namespace.

    Raises ConfigError if the app's record names another database. A command that is changing the record may open any.
    """
    store: TaskStore = KeyTaskStore(client)
    if catalog is not None:
        store = StagedStore(await _open_table(client, catalog), store)
    try:
        yield store
    finally:
        await store.close()


async def _open_table(client: Client, catalog: Catalog) -> TaskStore:
    with lazy_import():
        from quorate.app.tasks.stores.postgres.store import PostgresTaskStore

    record, _ = await read_record(client)
    if record is None or record.unfinished:
        return PostgresTaskStore(catalog, await catalog.register())
    await record.open_rows(catalog)  # refuses a database that another cluster uses
    return PostgresTaskStore(catalog, await record.find_registration(catalog))
