"""Export, import and migrate the state of a stopped app, and hand a database to a new cluster.

A copy reads its source once for a checksum, keeps workers out of the target, writes it, reads it back, and only then
lets workers in. An interrupted copy is marked as such in the target, so a retry may delete it and start over.

A move to another cluster closes the source to workers before the copy. It closes it to ``enqueue`` only when the rest
has been copied, and then moves the enqueued tasks. So each task is either refused or moved.

``task_copies.py`` lets the rows of tasks take part as rows of the state.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from quorate.app.admin.archive import Archive, Checksum, write_archive
from quorate.app.admin.connection import listed
from quorate.app.admin.stopped import StoppedApp
from quorate.app.admin.task_copies import STATE, StateWithTasks, TaskPlace, is_enqueued
from quorate.app.common.entropy import random_id
from quorate.app.core._core import slot_of
from quorate.app.core.records.format import FORMAT
from quorate.app.core.records.slots import Declaration
from quorate.app.core.records.tasks import TASK
from quorate.app.placement.copies import check_store_owner, check_store_workers
from quorate.app.placement.table import DATABASES, PAUSES
from quorate.app.state.store import BulkStore, Row
from quorate.app.stores.binding import CLUSTER, StoreRecord
from quorate.errors import ConfigError, InvalidArgument, Rejected, Unsupported
from quorate.limits import SLOTS_MAX
from quorate.storage.whole_file import whole_file

if TYPE_CHECKING:
    from quorate.app.stores.postgres.catalog import Catalog, Registration

__all__ = ["Place", "Progress", "Transfer"]

type Components = dict[str, Declaration]
type Progress = Callable[[str, int, int | None], None]
"""Receives the name of a step, the rows that it has handled, and their total if it is known."""


@dataclass(frozen=True)
class Place:
    """An app in a cluster, and a store: the database of ``catalog``, or the cluster itself if that is None."""

    app: StoppedApp
    catalog: Catalog | None
    cluster: str = "another cluster"
    """The cluster's URL without credentials."""

    @property
    def shown(self) -> str:
        """The store, for messages."""
        return StoreRecord().shown if self.catalog is None else self.catalog.shown

    @property
    def tasks(self) -> TaskPlace:
        """The rows of the app's tasks in this store."""
        return TaskPlace(self.app.client, self.catalog)

    async def identity(self) -> str | None:
        """Return the identity of the store, or None for a database that does not know the app."""
        if self.catalog is None:
            return CLUSTER
        registration = await self.catalog.find()
        return None if registration is None else registration.identity

    async def open_state(self) -> BulkStore:
        """Return the current state of the app. Raises ConfigError if it is in another store."""
        name, record = self.app.name, self.app.record
        if not record.identity:
            record.check_finished(name)
            raise InvalidArgument(f"app {name!r} has never run in this cluster; `quorate app status` lists the apps")
        if record.is_custom:
            raise Unsupported(f"the app {name} keeps its state in {record.shown}, which this command cannot open")
        if self.catalog is not None:
            await check_store_owner(self.app.client, record, self.catalog)
            return StateWithTasks(await record.open_rows(self.catalog), self.tasks)
        if record.identity != CLUSTER:
            raise record.other_store(name)
        return StateWithTasks(self.app.rows(), self.tasks)


@dataclass
class Transfer:
    """The commands with their options. Commands that handle rows return the number of rows."""

    progress: Progress = lambda step, rows, total: None
    slots: Mapping[str, int] = field(default_factory=dict)
    """New numbers of slots, by component."""
    may_replace: bool = False
    """Whether the target's own state may be deleted."""
    _total: int | None = field(default=None, init=False)

    async def export(self, source: Place, path: Path) -> int:
        """Write the state of an app to a file, which appears when it is complete."""
        if not path.parent.is_dir() or (path.exists() and not path.is_file()):
            raise InvalidArgument(f"cannot export to {path}: expected a regular file in an existing directory")
        refusal = Rejected(f"{path} exists: choose another name, or add --replace")
        with whole_file(path, replace=self.may_replace, if_exists=refusal) as temporary:
            source.app.record.check_finished(source.app.name)
            store = await source.open_state()
            expected = await self._measure(store)
            app, enqueued_count = source.app, 0

            async def pages() -> AsyncIterator[list[Row]]:
                nonlocal enqueued_count
                async for rows in self._pages("copying", store):
                    yield rows
                async for rows in source.tasks.dump_enqueued():
                    enqueued_count += len(rows)
                    yield rows

            record = app.record
            if not record.is_converted and await source.tasks.has_keys():  # no earlier release could import those
                record = replace(record, version=FORMAT, needs_conversion=True)
            await write_archive(temporary, app.name, app.components, pages(), record, await app.highest_epoch())
            await self._verify(Archive(temporary), str(expected), {})
            await source.app.check_stopped()
        return expected.rows + enqueued_count

    async def import_(self, path: Path, target: Place) -> int:
        """Make an exported file the state of an app."""
        if not path.is_file():
            raise InvalidArgument(f"cannot import {path}: expected a regular file, because it is read twice")
        archive = Archive(path)
        target.app.gets_old_data, target.app.earlier_epoch = archive.has_old_data, archive.epoch
        return await self._copy(archive, self._resized(archive.components), target, None)

    async def migrate(self, source: Place, target: Place) -> int:
        """Copy the state of an app to another store or cluster, or change its numbers of slots."""
        app = source.app
        if target.app is app or app.record.moved_to != target.cluster:
            app.record.check_present(app.name)
        is_same_store = await target.identity() == app.record.identity
        if target.app is app and is_same_store:
            if source.shown != target.shown and await source.identity() == app.record.identity:
                await self._check_equal(source, target)
            return await self._change_slots(target)
        if target.app is not app or app.record.checksum:
            app.record.check_finished(app.name)
        if target.app is not app and await app.is_same(target.app):
            raise InvalidArgument("--to-url leads to the same cluster, or to a restored snapshot of it: omit --to-url")
        target.app.gets_old_data, target.app.earlier_epoch = not app.record.is_converted, await app.highest_epoch()
        if is_same_store and target.catalog is not None:
            count = await self._hand_over(source, target, target.catalog)
        else:
            count = await self._copy(await source.open_state(), self._resized(app.components), target, source)
        if target.app is not app:
            await source.tasks.delete_enqueued()
            await app.client.delete_range(prefix=PAUSES)
        return count

    async def _hand_over(self, source: Place, target: Place, catalog: Catalog) -> int:
        """Move an app whose state stays in its database."""
        if source.catalog is None:
            raise source.app.record.other_store(source.app.name)
        if await source.catalog.read_schema_identity() != await catalog.read_schema_identity():
            raise InvalidArgument(
                f"{target.shown} has a copy of the state: omit --to-store, or migrate to a new schema, or go on with "
                "the copy by `quorate app adopt`"
            )
        registration, record = await self._find_adoptable(target, catalog), target.app.record
        if registration.cluster != record.cluster and record.unfinished != "migrate":  # else it is handed over already
            await source.open_state()
        self._resized(registration.components)  # report a mistake before anything has changed
        await source.app.leave(target.cluster)
        await self._bind("migrate", target, catalog, registration, source.app)
        return await self._change_slots(target)

    async def adopt(self, target: Place, *, is_renamed: bool = False, may_leave_tasks: bool = False) -> None:
        """Hand the state in a database to the target's cluster, and fence the workers of the previous cluster.

        For an app that has left this cluster, that abandons the migration.
        """
        app, catalog = target.app, target.catalog
        if catalog is None and app.record.moved_to and app.record.identity == CLUSTER:
            await app.finish()
            return
        if catalog is None:
            raise InvalidArgument("no database to adopt: pass its URL with --store")
        if is_renamed:
            await catalog.follow_rename()
        registration = await self._find_adoptable(target, catalog)
        is_own = registration.cluster in ("", app.record.cluster) or app.record.unfinished == "adopt"
        if not (is_own or may_leave_tasks):
            raise Rejected(
                f"{target.shown} belongs to another cluster, which may hold enqueued tasks of the app {app.name}: move "
                f"them too, by running `quorate app migrate {app.name} --to-url` with that cluster's URL. If it is "
                "lost, or this database is a copy, add --leave-enqueued"
            )
        app.gets_old_data = True  # the database does not say whether its conversion has finished
        await self._bind("adopt", target, catalog, registration, None)

    async def forget_database(self, target: Place, name: str) -> None:
        """Let the next worker pair the app with its database of this name; see ``database/pairing.py``."""
        client = target.app.client
        known = [row.key.decode().removeprefix(DATABASES) for row in await client.range(prefix=DATABASES)]
        if name not in known:
            raise InvalidArgument(
                f"the app {target.app.name} has no database {name!r}; expected one of {listed(known)}"
            )
        await client.delete(DATABASES + name)

    async def _find_adoptable(self, target: Place, catalog: Catalog) -> Registration:
        app, registration = target.app, await catalog.find()
        if registration is None:
            raise ConfigError(f"{target.shown} has no state of an app {app.name!r}: check the name and the schema")
        if not registration.is_complete:
            raise Rejected(f"an import or a migration into {target.shown} has not finished: repeat it")
        self._check_unbound(app, registration.identity)
        await check_store_workers(app.client, catalog)
        return registration

    async def _bind(
        self, command: str, target: Place, catalog: Catalog, registration: Registration, origin: StoppedApp | None
    ) -> None:
        app, cluster, components = target.app, random_id(16), registration.components
        app.postpones_expiry = True  # the former cluster may have known of an import
        await app.begin(command, components, identity="")
        await app.redeclare(components)
        await catalog.assign(registration, cluster, is_complete=True)
        tasks = TaskPlace(app.client, catalog, cluster)
        await tasks.forget_workers([name for name in components if components[name] == TASK])
        if origin is not None:
            await _move_queues(origin, TaskPlace(origin.client), tasks)
        await app.finish(identity=registration.identity, shown=target.shown, cluster=cluster)

    # Copying

    async def _copy(
        self, source: BulkStore | Archive, components: Components, target: Place, place: Place | None
    ) -> int:
        """Copy a file, or the state in ``place``."""
        app, catalog, origin = target.app, target.catalog, None if place is None else place.app
        await check_store_owner(app.client, app.record, catalog)
        if origin is not app:
            app.postpones_expiry = True
            self._check_unbound(app, await target.identity())
        expected = await self._measure(source)
        is_copied = not self.may_replace and await self._is_occupied(target)
        if is_copied and not await self._is_copied(target, components, expected):
            raise Rejected(f"{target.shown} has other state of the app {app.name}: add --replace to delete it")
        if origin is not None and origin is not app:
            await origin.leave(target.cluster)
        if is_copied:
            if origin is not None:  # a worker may have come and gone since
                await self._verify(source, str(expected), {})
            if catalog is not None:  # declare again: the earlier transfer may have stopped just before this
                await catalog.declare(app.record.cluster, components)
            enqueued_count = await _copy_enqueued(source, place, app, target.tasks)
            if catalog is not None:
                await target.tasks.delete_copied_keys()
            if app.record.moved_to:
                await app.finish()
            return expected.rows + enqueued_count

        registration = None if catalog is None else await catalog.register()
        if catalog is not None:  # older tables have no place for index rows
            await catalog.upgrade()
        await app.begin(
            "import" if origin is None else "migrate",
            components,
            identity=app.record.identity if origin is app else "",
            has_partial_copy=app.record.has_partial_copy or catalog is None,
        )
        if origin is not app:
            await app.redeclare(components)
        cluster = random_id(16)
        store = StateWithTasks(app.rows(), target.tasks)
        if catalog is not None and registration is not None:
            # Tasks that were enqueued stay in the app's own table. In any other, they may have run elsewhere since.
            if origin is not None or (registration.is_complete and registration.cluster != app.record.cluster):
                async with target.tasks.open() as table:
                    await table.clear()
            await catalog.assign(registration, cluster, is_complete=False)
            store = StateWithTasks(catalog.open_store(registration, cluster), TaskPlace(app.client, catalog, cluster))
        async for rows in self._pages("clearing", store, has_total=False):
            await store.restore([replace(row, value=None) for row in rows])
        async for rows in self._pages("copying", source):
            await store.restore([_placed(row, components) for row in rows])
        await self._verify(store, str(expected), components)
        enqueued_count = await _copy_enqueued(source, place, app, store.tasks)
        if origin is app:  # done last, so that an aborted copy keeps the old slot counts
            await app.redeclare(components)
        if catalog is None or registration is None:
            await app.finish(identity=CLUSTER, shown=target.shown, cluster="", has_partial_copy=False)
        else:
            if origin is app:  # a repeated command goes on from here, and does not copy the remaining keys again
                await app.update(identity=registration.identity, shown=target.shown, cluster=cluster)
            else:
                await target.tasks.erase_keys(STATE)  # the state that this replaces may have been in the cluster
            await store.tasks.delete_copied_keys()
            await app.finish(identity=registration.identity, shown=target.shown, cluster=cluster)
            await catalog.declare(cluster, components)
        return expected.rows + enqueued_count

    async def _check_equal(self, source: Place, target: Place) -> None:
        """Distinguish a second URL of a database from an outdated backup, which has the same identity."""
        if len({str(await self._measure(await place.open_state())) for place in (source, target)}) > 1:
            raise Rejected(f"{target.shown} is a copy of {source.shown} with other state: migrate to a new schema")

    def _check_unbound(self, app: StoppedApp, identity: str | None) -> None:
        if app.record.identity not in ("", identity) and not self.may_replace:
            raise Rejected(
                f"the app {app.name} has run here with its state in {app.record.shown}: add --replace to abandon that"
            )

    async def _is_occupied(self, target: Place) -> bool:
        """Return whether the target is in use, and not just empty or left by an interrupted copy."""
        record = target.app.record
        store: BulkStore = target.app.rows()
        if target.catalog is not None:
            registration = await target.catalog.find()
            if registration is None or not registration.cluster:
                return False
            if registration.cluster != record.cluster:
                return registration.is_complete
            store = target.catalog.open_store(registration, registration.cluster)
        elif record.has_partial_copy:
            return False
        return await anext(StateWithTasks(store, target.tasks).dump(), None) is not None

    async def _is_copied(self, target: Place, components: Components, expected: Checksum) -> bool:
        """Return whether the same command has succeeded before."""
        app = target.app
        if app.record.unfinished or app.components != components or app.record.identity != await target.identity():
            return False
        return str(await self._checksum("verifying", await target.open_state(), components)) == str(expected)

    async def _change_slots(self, place: Place) -> int:
        """Move timed entries to their new slots inside the store. This also abandons an interrupted migration."""
        app, catalog = place.app, place.catalog
        components = self._resized(app.components)
        store = await place.open_state()
        if components == app.components and not app.record.unfinished:
            rows = (await self._checksum("verifying", store, components)).rows
        else:
            await app.begin("migrate", components)
            await app.update(checksum=app.record.checksum or str(await self._measure(store)))
            store = await place.open_state()
            async for page in self._pages("moving", store, has_total=False):
                moves = {row: placed for row in page if (placed := _placed(row, components)) != row}
                await store.restore([*set(moves.values()), *(replace(row, value=None) for row in moves)])
            rows = await self._verify(store, app.record.checksum, components)
            await app.redeclare(components)
        if catalog is not None:
            await place.tasks.delete_copied_keys()
            await catalog.declare(app.record.cluster, components)
        await app.finish()
        return rows

    def _resized(self, components: Components) -> Components:
        sharded = [name for name in components if components[name].kind == "sharded" and name != "jobs"]
        for name, count in self.slots.items():
            if name not in sharded:
                raise InvalidArgument(f"unknown sharded component {name!r}; expected one of {listed(sharded)}")
            if not 1 <= count <= SLOTS_MAX:
                raise InvalidArgument(f"invalid number of slots {count} for {name}: expected 1 to {SLOTS_MAX}")
        return components | {name: replace(components[name], slots=count) for name, count in self.slots.items()}

    # Reading

    async def _pages(
        self, step: str, source: BulkStore | Archive, *, has_total: bool = True
    ) -> AsyncIterator[list[Row]]:
        count = 0
        async for page in source.dump():
            yield (rows := [row for row in page if not is_enqueued(row)])
            count += len(rows)
            self.progress(step, count, self._total if has_total else None)

    async def _checksum(self, step: str, source: BulkStore | Archive, components: Components) -> Checksum:
        """Return the checksum of the rows that are in their right slots, the only ones that a worker would find."""
        checksum = Checksum()
        async for rows in self._pages(step, source):
            checksum.add(row for row in rows if _placed(row, components).slot == row.slot)
        return checksum

    async def _measure(self, source: BulkStore | Archive) -> Checksum:
        checksum = await self._checksum("reading", source, {})
        self._total = checksum.rows
        return checksum

    async def _verify(self, copy: BulkStore | Archive, expected: str, components: Components) -> int:
        checksum = await self._checksum("verifying", copy, components)
        if str(checksum) != expected:
            raise Rejected(
                f"the result has the checksum {checksum}, but the source had {expected}: make sure that nothing else "
                "writes to either, and repeat the command"
            )
        return checksum.rows


async def _copy_enqueued(source: BulkStore | Archive, place: Place | None, app: StoppedApp, target: TaskPlace) -> int:
    """Add the enqueued tasks of a file or a place to the target, which belongs to ``app``. Return their number."""
    if place is None:
        return await target.add_enqueued(source.dump())
    if place.app is app:
        return await target.add_enqueued(place.tasks.dump_enqueued(with_unconverted=False))
    return await _move_queues(place.app, place.tasks, target)


async def _move_queues(origin: StoppedApp, source: TaskPlace, target: TaskPlace) -> int:
    """Copy the pauses, the ids of databases and the enqueued tasks of an app. Return the number of tasks."""
    for row in [*await origin.client.range(prefix=PAUSES), *await origin.client.range(prefix=DATABASES)]:
        await target.client.put(row.key, row.value)
    await origin.refuse_tasks()
    return await target.add_enqueued(source.dump_enqueued())


def _placed(row: Row, components: Components) -> Row:
    """Return a row in the slot that these declarations give it."""
    if not isinstance(row.slot, int) or row.component not in components:
        return row
    return replace(row, slot=slot_of(row.key, components[row.component].slots))
