"""Lets any thread or event loop use the table of tasks, if it is in the database that serves as the cluster.

The statements run on the client's own connection, in its thread. ``core`` is in the namespace of the app. Each flow
returns None if it has done nothing, because the tasks are not in such a table at present: the app has not run with this
release, keeps its state elsewhere, is being changed by a command, or has moved, or the role lacks a right.

An insertion checks in its transaction that the app's record is unchanged. A command that changes the record then waits
for the insertions under way, when it reads or erases all rows. This file must not import asyncpg.
"""

from __future__ import annotations

import time
import weakref
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final, cast

from quorate._process.fork_delay import lazy_import
from quorate.api.core import Core
from quorate.app.stores.binding import CLUSTER, RECORD, decode_record
from quorate.app.tasks.row import RowKey, TaskRow
from quorate.app.tasks.stores.interface import Change, StoredRow
from quorate.app.tasks.stores.postgres.columns import values_of
from quorate.client.flow import Flow
from quorate.errors import AccessDenied, ConfigError, Moved, Unreachable

if TYPE_CHECKING:
    from quorate.app.tasks.stores.postgres.direct import DirectTable
    from quorate.backends.backend import ServiceBackend
    from quorate.backends.postgres.service import Postgres

__all__ = ["change_rows", "get_rows", "insert_rows"]

ATTEMPTS_MAX: Final = 3
RECHECK_SECONDS: Final = 5.0
"""How long a process remembers that the table of a recorded database is not within its reach."""

_tables: Final[weakref.WeakKeyDictionary[Postgres, dict[bytes, DirectTable | float]]] = weakref.WeakKeyDictionary()
"""By namespace, the table or the time at which to look for it again. A forked child has another service."""


def insert_rows(core: Core, rows: Sequence[TaskRow], timeout: float | None) -> Flow[list[bool] | None]:
    """Insert rows in one statement, and return for each whether it is new."""
    if core.backend.capabilities.service != "postgresql":
        return None
    values = list(map(values_of, rows))
    return (yield from _use_table(core, lambda table: table.insert(values), timeout))


def get_rows(core: Core, keys: Sequence[RowKey], timeout: float | None) -> Flow[list[StoredRow | None] | None]:
    """Return the row of each key."""
    return (yield from _use_table(core, lambda table: table.store.get(keys), timeout))


def change_rows(core: Core, changes: Sequence[Change], timeout: float | None) -> Flow[list[bool] | None]:
    """Make changes, and return for each whether its row was still as :func:`get_rows` had read it."""
    exchanged = yield from _use_table(core, lambda table: table.store.exchange(changes), timeout)
    return None if exchanged is None else [revision is not None for revision in exchanged.revisions]


def _use_table[T](core: Core, work: Callable[[DirectTable], Awaitable[T]], timeout: float | None) -> Flow[T | None]:
    if core.backend.capabilities.service != "postgresql":
        return None
    service = cast("Postgres", cast("ServiceBackend", core.backend).service)
    tables, seconds = _tables.setdefault(service, {}), core.seconds(timeout)
    for _ in range(ATTEMPTS_MAX):
        try:
            table = tables.get(core.prefix, 0.0)
            if isinstance(table, float) and table <= time.monotonic():
                table = tables[core.prefix] = yield from _find_table(core, service, seconds)
            if isinstance(table, float):
                return None
            result: T = yield service.ask(lambda _, table=table: work(table)).within(seconds)  # type: ignore[misc]
            return result
        except AccessDenied:
            tables[core.prefix] = time.monotonic() + RECHECK_SECONDS
        except ConfigError, Moved, Unreachable:
            tables.pop(core.prefix, None)  # the next read of the record waits for a database that is down
    return None


def _find_table(core: Core, service: Postgres, seconds: float) -> Flow[DirectTable | float]:
    with lazy_import():
        from quorate.app.tasks.stores.postgres.direct import find_table

    if (row := (yield from core.get(RECORD, "linearizable", seconds))) is None:
        return 0.0
    record = decode_record(row.value)
    if not record.is_converted or record.unfinished or record.moved_to:  # old workers refuse a converted app
        return 0.0
    table: DirectTable | None = None
    if record.identity != CLUSTER and not record.is_custom:
        app, key = core.prefix.split(b"/")[-2].decode(), core.prefix + RECORD.encode()
        table = yield service.ask(lambda database: find_table(database, app, key, row.value, record)).within(seconds)
    return table or time.monotonic() + RECHECK_SECONDS
