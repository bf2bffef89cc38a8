"""Read access to the store of an app: directly if possible, and otherwise through a worker."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import final

import msgspec

from quorate.app.admin.connection import Admin, NoWorker
from quorate.app.admin.requests import Entries, Keys, Load, Read, Scan
from quorate.app.placement.copies import check_store_owner
from quorate.app.state.base_store import BaseStore
from quorate.app.state.store import Address, BulkStore, Entry, Kind, Listed, Row
from quorate.app.stores.binding import CLUSTER, StoreRecord, open_catalog, store_of
from quorate.app.stores.cluster import ClusterRows, ClusterStore
from quorate.errors import LimitExceeded, Unreachable

__all__ = ["Reader", "WorkerReader", "open_reader", "open_rows"]


@final
class WorkerReader:
    """The read methods of a :class:`StateStore`, served by a worker. A page too large for one reply is split."""

    def __init__(self, admin: Admin) -> None:
        self._admin = admin

    async def _ask[T](self, request: Read, result: type[T]) -> T:
        try:
            return await self._admin.ask_any(request, result)
        except NoWorker as error:
            advice = "" if self._admin.workers() else "start one, or "
            raise Unreachable(f"{error}; {advice}let `quorate app` read the database with --store") from None
        except LimitExceeded:
            raise LimitExceeded("a value is too large for a worker's answer: pass --store to `quorate app`") from None

    async def load(self, address: Address) -> tuple[int, bytes]:
        """See :class:`StateStore`."""
        return await self._ask(Load(address), tuple[int, bytes])

    async def keys(self, component: str, start: bytes, limit: int) -> list[bytes]:
        """See :class:`StateStore`."""
        return await self._ask(Keys(component, start, limit), list[bytes])

    async def scan(self, address: Address, kind: Kind, start: bytes, end: bytes, limit: int) -> list[Entry]:
        """See :class:`StateStore`."""
        try:
            return await self._ask(Scan(address, kind, start, end, limit), list[Entry])
        except LimitExceeded:
            if limit == 1:
                raise
        page = await self.scan(address, kind, start, end, limit // 2)
        return page and page + await self.scan(address, kind, page[-1].name + b"\0", end, limit - len(page))

    async def scan_page(self, address: Address, start: bytes, end: bytes, limit: int) -> tuple[list[Entry], bool]:
        """See :class:`BaseStore`."""
        entries = await self.scan(address, "item", start, end, limit)
        return entries, len(entries) == limit

    async def entries(
        self, component: str, kind: Listed, of: Address | None, after: Row | None, limit: int
    ) -> list[Row]:
        """See :class:`StateStore`."""
        after = after and msgspec.structs.replace(after, value=None)
        try:
            return await self._ask(Entries(component, kind, of, after, limit), list[Row])
        except LimitExceeded:
            if limit == 1:
                raise
        page = await self.entries(component, kind, of, after, limit // 2)
        return page and page + await self.entries(component, kind, of, page[-1], limit - len(page))


type Reader = BaseStore | WorkerReader


@contextlib.asynccontextmanager
async def open_reader(admin: Admin, url: str = CLUSTER) -> AsyncIterator[Reader]:
    """Open the store that an app has recorded. ``url`` is used only if that is a database."""
    record = await StoreRecord.read(admin.client)
    record.check_finished(admin.name)
    if record.identity == CLUSTER:
        yield ClusterStore(admin.client)
        return
    async with record.open_database(admin.client, admin.name, url) as catalog:
        if catalog is None:
            yield WorkerReader(admin)
        else:
            yield catalog.open_store(await record.find_registration(catalog), record.cluster)


@contextlib.asynccontextmanager
async def open_rows(admin: Admin, record: StoreRecord, url: str) -> AsyncIterator[BulkStore]:
    """Open all rows of an app in the cluster, or in the database at ``url``."""
    if record.identity == CLUSTER:
        yield ClusterRows(admin.client, admin.table.declarations)
        return
    with open_catalog(admin.name, store_of(admin.client, url)) as catalog:
        if catalog is None:
            raise record.other_store(admin.name)
        await check_store_owner(admin.client, record, catalog)
        yield await record.open_rows(catalog)
