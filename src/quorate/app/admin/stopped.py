"""The cluster's record of a stopped app, and the steps that keep workers out while its state changes."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from quorate.aio import Client
from quorate.api import op
from quorate.app.core import rules
from quorate.app.core.batches import in_batches
from quorate.app.core.records.slots import Declaration
from quorate.app.placement.claims import find_lingering_owner
from quorate.app.placement.table import (
    COMPONENTS,
    IMPORTED,
    PLANS,
    PROCESSES,
    RECEIPTS,
    RELEASED,
    SECRET,
    WORKERS,
    Table,
    component_key,
    put_declaration,
    put_finalize_requests,
)
from quorate.app.stores.binding import RECORD, StoreRecord, postgres_of, read_record, store_of
from quorate.app.stores.cluster import ClusterRows
from quorate.app.stores.reserve import commit_with_reserve
from quorate.errors import Rejected

__all__ = ["StoppedApp"]


class StoppedApp:
    """An app without workers. Each write is conditional on its record, so a later command fences an earlier one."""

    def __init__(self, client: Client, name: str) -> None:
        self.name = name
        self.components: dict[str, Declaration] = {}
        self.record = StoreRecord(identity="")
        self.format = rules.MARKED_DECLARATIONS.first_format
        """The format written into the declarations. A copy raises it to the source's before :meth:`begin`."""
        self.releases_receipts = False
        """A copy inherits this from its source too."""
        self.postpones_expiry = False
        """Set if the state comes from outside this cluster, which counts as a write of every key."""
        self.client = client.namespace(f".quorate/app/{name}/")
        """A client in the app's namespace."""
        self._revision = 0

    @classmethod
    async def read(cls, client: Client, name: str) -> StoppedApp:
        """Read an app, which need not exist yet. Raises Rejected if it has workers."""
        app, table = cls(client, name), Table()
        await app.check_stopped()
        for row in await app.client.range(prefix=COMPONENTS):
            table.put(row.key, row.value, row.create_revision, row.mod_revision, 0)
        app.components, app.format = table.declarations, max(table.format, rules.MARKED_DECLARATIONS.first_format)
        for format, request in rules.FINALIZE.items():
            # A request to finalize waits only for older workers to leave. A stopped app has none, so it takes effect.
            if await app.client.get(request) is not None:
                app.format = max(app.format, format)
        receipts = await app.client.get(RECEIPTS)
        app.releases_receipts = receipts is not None and receipts.value == RELEASED
        record, app._revision = await read_record(app.client)
        app.record = record or (StoreRecord() if app.components else app.record)
        return app

    async def check_stopped(self) -> None:
        """Raise Rejected if the app has workers."""
        rows = await self.client.range(prefix=WORKERS)
        if rows and (service := postgres_of(self.client)) is not None:  # killed ones stay until a client outlasts them
            outlasted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            service.outlast(row.session for row in rows).attach(None, outlasted)
            await outlasted
            rows = await self.client.range(prefix=WORKERS)
        workers = [row.key.decode().removeprefix(WORKERS) for row in rows[:10]]
        if not workers and (owner := await find_lingering_owner(self.client)) is not None:
            workers = [owner]
        if workers:
            raise Rejected(f"the app {self.name} is running: stop its workers first ({', '.join(workers)})")

    async def is_same(self, other: StoppedApp) -> bool:
        """Return whether both are one app in one cluster, or in a cluster and its restored snapshot."""
        ours, theirs = await self.client.get(SECRET), await other.client.get(SECRET)
        return ours is not None and theirs is not None and ours.value == theirs.value

    def store_of(self, url: str) -> str:
        """Return the store that a URL or "cluster" means in the app's cluster."""
        return store_of(self.client, url)

    @property
    def revision(self) -> int:
        """The revision of the record as this command has last read or written it."""
        return self._revision

    def rows(self) -> ClusterRows:
        """Return the state in the cluster, which can be written until the record changes."""
        return ClusterRows(self.client, self.components, op.mod_revision(RECORD) == self._revision)

    async def begin(self, command: str, components: Mapping[str, Declaration], **changes: Any) -> None:
        """Keep workers from starting until :meth:`finish`, and then make changes to the record."""
        before = self.record
        await self._write_record(replace(before, unfinished=command, generation=before.generation + 1))
        await self._declare({**components, **self.components})  # workers of Quorate 0.1 read only these
        try:
            await self.check_stopped()  # see Binding.check()
        except Rejected:
            if before.identity:
                await self._write_record(before)
            raise
        # Delete the rows of all worker processes. Those processes opened an earlier generation of the store and can
        # never rejoin, so no run should wait for their attempts.
        await self._write_all([op.delete(row.key) for row in await self.client.range(prefix=PROCESSES)])
        await self.update(**changes)

    async def update(self, **changes: Any) -> None:
        """Change fields of the record."""
        await self._write_record(replace(self.record, **changes))

    async def redeclare(self, components: Mapping[str, Declaration]) -> None:
        """Replace the declarations, and delete the plans that were made for them."""
        former = self.components
        await self._declare(components)
        keys = [PLANS + name for name in former] + [component_key(name) for name in former if name not in components]
        await self._write_all([op.delete(key) for key in keys])

    async def finish(self, **changes: Any) -> None:
        """Make the final changes to the record, and let workers start."""
        if_missing = self.client.transaction().when(op.missing(SECRET))
        await commit_with_reserve(if_missing.then(op.put(SECRET, os.urandom(32))))
        if self.postpones_expiry:
            await self._write(op.put(IMPORTED, str(time.time()).encode()))
        if rules.FINALIZING.holds_in(self.format):
            await self._write(*put_finalize_requests(self.format))
        if self.releases_receipts or rules.FINALIZING.holds_in(self.format):
            await self._write(op.put(RECEIPTS, RELEASED))
        await self.update(unfinished="", checksum="", **changes)

    async def _declare(self, components: Mapping[str, Declaration]) -> None:
        await self._write_all([put_declaration(name, components[name], self.format) for name in components])
        self.components = dict(components)

    async def _write_record(self, record: StoreRecord) -> None:
        if record != self.record:
            self._revision = await self._write(op.put(RECORD, msgspec.json.encode(record)))
            self.record = record

    async def _write_all(self, operations: list[op.Operation[Any]]) -> None:
        for batch in in_batches(operations, self.client.capabilities.transaction_operations - 1):
            await self._write(*batch)

    async def _write(self, *operations: op.Operation[Any]) -> int:
        transaction = self.client.transaction().when(op.mod_revision(RECORD) == self._revision).then(*operations)
        committed = await commit_with_reserve(transaction)
        if not committed:
            raise Rejected(f"another process has changed the store of the app {self.name}: check it, and try again")
        return committed.revision
