"""The rows of tasks in exports and copies, where each is a :class:`Row` with a name that no component can have.

Most are a part of the app's state. The exception are *enqueued* tasks, which no worker has seen yet. Processes may
enqueue while the app is stopped. So these are not part of the checksums that compare two states, and a copy only adds
to those of its target. That is safe to repeat, because each has its own incarnation or name.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple, final

from msgspec.structs import replace

from quorate._process.fork_delay import lazy_import
from quorate.aio import Client
from quorate.app.delivery.row_starts import ENQUEUE_SOURCE
from quorate.app.door.enqueued import OLD_GUARD, delete_keys
from quorate.app.door.incoming import INCOMING
from quorate.app.door.placing import place_rows
from quorate.app.state.store import BulkStore, Row
from quorate.app.stores.cluster import PAGE_BYTES, PAGE_ROWS
from quorate.app.tasks.intake.staging import MOVER
from quorate.app.tasks.row import TaskRow, decode_row, encode_row
from quorate.app.tasks.stores.interface import Change, StoredRow, TaskStore
from quorate.app.tasks.stores.keys import KeyTaskStore
from quorate.client.keys import prefix_end

if TYPE_CHECKING:
    from quorate.app.stores.postgres.catalog import Catalog

__all__ = ["STATE", "StateWithTasks", "TaskPlace", "dump_incoming", "erase_rows", "is_enqueued"]

STATE: Final = "tasks/"
ENQUEUED: Final = "enqueued/"
UNCONVERTED: Final = INCOMING.decode()
"""The components of a task's row, of an enqueued one, and of a row of an earlier release; see ``door/incoming.py``."""
STUCK_PAGE_ROWS: Final = 256


def is_enqueued(row: Row) -> bool:
    """Return whether a row of an export is a task that no worker has seen yet."""
    return row.component in (ENQUEUED, UNCONVERTED)


class TaskPlace(NamedTuple):
    """Where an app's tasks are: in the table of ``catalog``, or without one in the keys of ``client``.

    ``cluster`` is the id under which the database has to know the app's cluster. None accepts any.
    """

    client: Client
    catalog: Catalog | None = None
    cluster: str | None = None

    @property
    def keys(self) -> TaskPlace:
        """The keys, which stage the rows if there is a table."""
        return TaskPlace(self.client)

    @contextlib.asynccontextmanager
    async def open(self) -> AsyncIterator[TaskStore]:
        """Yield the store. A table does not include its staged rows."""
        store: TaskStore = KeyTaskStore(self.client)
        if self.catalog is not None:
            with lazy_import():
                from quorate.app.tasks.stores.postgres.store import PostgresTaskStore

            registration = await self.catalog.register()
            cluster = registration.cluster if self.cluster is None else self.cluster
            store = PostgresTaskStore(self.catalog, registration._replace(cluster=cluster))
        try:
            yield store
        finally:
            await store.close()

    async def dump(self, component: str) -> AsyncIterator[list[Row]]:
        """Yield the rows that are exported as ``STATE``, or as ``ENQUEUED``, in pages."""
        async with self.open() as store:
            async for page in store.read_all():
                if rows := [row for stored in page if (row := _exported(stored.row)).component == component]:
                    yield rows

    async def dump_enqueued(self, *, with_unconverted: bool = True) -> AsyncIterator[list[Row]]:
        """Yield all enqueued tasks in pages, also the staged ones and those of earlier releases."""
        for place in (self,) if self.catalog is None else (self, self.keys):
            async for rows in place.dump(ENQUEUED):
                yield rows
        if with_unconverted:
            async for rows in dump_incoming(self.client):
                yield rows

    async def add_enqueued(self, pages: AsyncIterator[list[Row]]) -> int:
        """Store those of the rows that are enqueued tasks, and return their number."""
        count = 0
        async with self.open() as store:
            async for page in pages:
                rows = [decode_row(row.value or b"") for row in page if row.component == ENQUEUED]
                await place_rows(store, rows, has_precedence=False, programs={})
                if old := {INCOMING + row.key: row.value or b"" for row in page if row.component == UNCONVERTED}:
                    await self.client.put(OLD_GUARD, b"")
                    await self.client.put_many(old)
                count += len(rows) + len(old)
        return count

    async def has_keys(self) -> bool:
        """Return whether the cluster has any row of a task."""
        async with self.keys.open() as store:
            return await anext(store.read_all(), None) is not None

    async def erase_keys(self, component: str) -> None:
        """Erase the rows in the cluster that are exported as ``STATE``, or as ``ENQUEUED``."""
        async with self.keys.open() as store:
            async for page in store.read_all():
                await erase_rows(store, [stored for stored in page if _exported(stored.row).component == component])

    async def delete_enqueued(self) -> None:
        """Delete the enqueued tasks in the cluster, because another cluster has them now."""
        await self.erase_keys(ENQUEUED)
        async for rows in dump_incoming(self.client):
            await delete_keys(self.client, [INCOMING + row.key for row in rows])

    async def delete_copied_keys(self) -> None:
        """Delete the keys whose rows the table has too. Workers would take them for staged rows."""
        async with self.keys.open() as keys, self.open() as table:
            async for page in keys.read_all():
                copies = await table.get([stored.row.key for stored in page])
                pairs = zip(page, copies, strict=True)
                copied = [stored for stored, copy in pairs if copy and copy.row.incarnation == stored.row.incarnation]
                await erase_rows(keys, copied)

    async def forget_workers(self, tasks: Sequence[str]) -> None:
        """Take all that names a worker out of the rows, because its revisions are those of another cluster."""
        async with self.open() as store:
            await _release(store, await store.find_executing())
            for task in tasks:
                after = None
                while page := await store.list_rows(task, "stuck", after=after, reverse=False, limit=STUCK_PAGE_ROWS):
                    await _release(store, page)
                    after = page[-1].row.enqueued, page[-1].row.id


@final
class StateWithTasks:
    """A :class:`BulkStore` with the rows of ``state``, and the tasks that are not enqueued ones."""

    def __init__(self, state: BulkStore, tasks: TaskPlace) -> None:
        self._state = state
        self.tasks: Final = tasks

    async def dump(self) -> AsyncIterator[list[Row]]:
        """See :class:`BulkStore`."""
        async for rows in self._state.dump():
            yield rows
        async for rows in self.tasks.dump(STATE):
            yield rows

    async def restore(self, rows: Sequence[Row]) -> None:
        """See :class:`BulkStore`."""
        await self._state.restore([row for row in rows if row.component != STATE])
        if not (tasks := [row for row in rows if row.component == STATE]):
            return
        new_rows = [None if row.value is None else decode_row(row.value) for row in tasks]
        async with self.tasks.open() as store:
            keys = [(task, id) for task, _, id in (row.key.decode().partition("/") for row in tasks)]
            pairs = zip(await store.get(keys), new_rows, strict=True)
            outdated = [old for old, new in pairs if old and (new is None or new.incarnation == old.row.incarnation)]
            await erase_rows(store, outdated)
            await place_rows(store, [row for row in new_rows if row is not None], has_precedence=True, programs={})


def _exported(row: TaskRow) -> Row:
    row = _without_workers(row)
    if row.source.startswith(ENQUEUE_SOURCE):  # no copy has both a row and its staged row
        row = replace(row, source=b"")
    is_unseen = row.signature is not None and row.entry is None and not (row.lost_at or row.parents or row.is_erased)
    component = ENQUEUED if is_unseen and row.state in ("delayed", "waiting", "failed") else STATE
    return Row(component, f"{row.task}/{row.id}".encode(), "head", None, b"", encode_row(row))


def _without_workers(row: TaskRow) -> TaskRow:
    """Return a row that names no worker. An attempt counts as lost, and a pending cancel reaches the next one."""
    if row.claim is not None and row.claim.worker == MOVER.worker:
        row = replace(row, state="delayed" if row.due > row.enqueued else "waiting", claim=None)
    elif row.claim is not None:
        entry = row.entry and replace(row.entry, epoch=0, is_alone=False, cause=0)
        row = replace(row, state="waiting", claim=None, lost_at=row.claim.at, entry=entry)
    return replace(row, waiters=(), stuck_in=0) if row.waiters or row.stuck_in else row


async def _release(store: TaskStore, rows: Sequence[StoredRow]) -> None:
    if rows:
        await store.exchange([Change(stored, _without_workers(stored.row)) for stored in rows])


async def erase_rows(store: TaskStore, rows: Sequence[StoredRow]) -> None:
    """Erase runs, even if a command or the upkeep has changed their rows since they were read."""
    while rows:
        revisions = (await store.exchange([Change(stored, None) for stored in rows])).revisions
        changed = [stored.row for stored, revision in zip(rows, revisions, strict=True) if revision is None]
        pairs = zip(changed, await store.get([row.key for row in changed]) if changed else (), strict=True)
        rows = [stored for row, stored in pairs if stored is not None and stored.row.incarnation == row.incarnation]


async def dump_incoming(client: Client) -> AsyncIterator[list[Row]]:
    """Yield the rows of an earlier release's ``enqueue`` in pages. ``client`` is in the app's namespace."""
    start, limit = INCOMING, 1
    while page := await client.range(start, prefix_end(INCOMING), limit=limit):
        yield [Row(UNCONVERTED, row.key.removeprefix(INCOMING), "head", None, b"", row.value) for row in page]
        start = page[-1].key + b"\0"
        limit = min(2 * limit, PAGE_ROWS, 1 + PAGE_BYTES // max(len(row.value) + 1 for row in page))
