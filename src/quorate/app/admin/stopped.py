"""The cluster's record of a stopped app, and the steps that keep workers out while its state changes."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from quorate.aio import Client
from quorate.api import op
from quorate.app.admin.task_copies import TaskPlace, dump_incoming
from quorate.app.common.batches import in_batches
from quorate.app.core.records.format import FORMAT
from quorate.app.core.records.slots import Declaration
from quorate.app.door.conversion import CONVERTER
from quorate.app.door.enqueued import OLD_GUARD
from quorate.app.placement.claims import find_lingering_owner
from quorate.app.placement.table import (
    COMPONENTS,
    HAS_INCOMING,
    IMPORTED,
    PLANS,
    PROCESSES,
    SECRET,
    WORKERS,
    Table,
    component_key,
    put_declaration,
)
from quorate.app.placement.watcher import read_rows_of_live_workers
from quorate.app.stores.binding import OLD_VERSION, RECORD, StoreRecord, read_record, store_of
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
        self.gets_old_data = False
        """Set before :meth:`begin` if the new state may need a conversion."""
        self.postpones_expiry = False
        """Set if the state comes from outside this cluster, which counts as a write of every key."""
        self.earlier_epoch = 0
        """The highest epoch that components may have seen where that state comes from, if it is known."""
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
        app.components = table.declarations
        record, app._revision = await read_record(app.client)
        app.record = record or (StoreRecord(OLD_VERSION) if app.components else app.record)
        return app

    async def check_stopped(self) -> None:
        """Raise Rejected if the app has workers."""
        rows = await read_rows_of_live_workers(self.client)
        workers = [row.key.decode().removeprefix(WORKERS) for row in rows[:10]]
        if not workers and (owner := await find_lingering_owner(self.client)) is not None:
            workers = [owner]
        if not workers and (converter := await self.client.get(CONVERTER)) is not None:
            workers = [f"{converter.value.decode()}, which converts its data"]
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
        await self._keep_workers_out(unfinished=command)
        await self._declare({**components, **self.components})
        # Delete the rows of all worker processes. Those processes opened an earlier generation of the store and can
        # never rejoin, so no run should wait for their attempts.
        await self._write_all([op.delete(row.key) for row in await self.client.range(prefix=PROCESSES)])
        await self.update(**changes)

    async def leave(self, destination: str) -> None:
        """Keep workers from starting here, because the app moves to another cluster. :meth:`finish` undoes that."""
        await self._keep_workers_out(moved_to=destination)

    async def refuse_tasks(self) -> None:
        """After :meth:`leave`, make ``enqueue`` fail. Its rows are final from now on."""
        await self._write_all([op.delete(guard) for guard in {HAS_INCOMING, OLD_GUARD}])

    async def _keep_workers_out(self, **changes: Any) -> None:
        before = self.record
        needs_conversion = self.gets_old_data or not before.is_converted
        record = replace(before, version=FORMAT, needs_conversion=needs_conversion, generation=before.generation + 1)
        await self._write_record(replace(record, **changes))
        try:
            await self.check_stopped()  # see Binding.check()
        except Rejected:
            if before.identity:
                await self._write_record(before)
            raise

    async def highest_epoch(self) -> int:
        """Return the highest epoch that components may have seen here, if it can be ahead of the clock, or else 0."""
        offset = self.record.epoch_offset
        return offset and offset + (await self.client.range(prefix=RECORD, limit=1)).revision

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
            revision = await self._write(op.put(IMPORTED, str(time.time()).encode()))
            # Revisions begin at the clock in microseconds, or lower, and grow more slowly than it.
            earlier_epoch = max(self.earlier_epoch, int(time.time() * 1e6))
            changes["epoch_offset"] = max(self.record.epoch_offset, earlier_epoch - revision)
        if self.record.moved_to and await anext(dump_incoming(self.client), None) is not None:
            await self._write(op.put(OLD_GUARD, b""))
        if self.record.moved_to and await TaskPlace(self.client).has_keys():
            await self._write(op.put(HAS_INCOMING, b""))  # so that workers look for staged rows
        await self.update(unfinished="", checksum="", moved_to="", **changes)

    async def _declare(self, components: Mapping[str, Declaration]) -> None:
        await self._write_all([put_declaration(name, components[name]) for name in components])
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
