"""Removes a component, a job or a whole app with all its state.

A removal first prevents new workers from declaring its target, then checks for running workers that do, and only then
deletes. The declaration is deleted last, so an interrupted removal stays visible and can be repeated.

Two removals may overlap. Once one of them has finished, workers may declare the target again. So a removal goes on only
while the row that keeps those workers out, its *fence*, is unchanged.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any, Final, final

from msgspec.structs import replace

from quorate.api import op
from quorate.app.admin.connection import Admin, listed
from quorate.app.admin.requests import Write
from quorate.app.admin.state import address_of
from quorate.app.admin.stopped import StoppedApp
from quorate.app.admin.task_copies import TaskPlace, erase_rows
from quorate.app.core.records.format import FORMAT
from quorate.app.core.records.head import decode_head
from quorate.app.core.records.slots import Declaration, Offer
from quorate.app.door.incoming import INCOMING, folder_of
from quorate.app.limits.records import PREFIX
from quorate.app.placement.claims import find_lingering_owner
from quorate.app.placement.copies import check_store_owner
from quorate.app.placement.table import (
    PLACES,
    PLANS,
    SCANS,
    SECRET,
    Worker,
    component_key,
    put_declaration,
)
from quorate.app.placement.watcher import read_workers
from quorate.app.state.store import BulkStore, Row
from quorate.app.stores.binding import CLUSTER, RECORD, StoreRecord, open_catalog, store_of
from quorate.app.stores.cluster import ClusterRows
from quorate.app.stores.reserve import commit_with_reserve
from quorate.errors import InvalidArgument, Rejected

if TYPE_CHECKING:
    from quorate.app.stores.postgres.catalog import Catalog

__all__ = ["Removal", "open_removal"]

JOBS: Final = "jobs"
REMOVING: Final = " (`quorate app remove` has not finished)"
"""Appended to a component's kind during its removal. Workers refuse to declare it then."""
_COUNTED: Final = {
    "head": "keys",
    "item": "items",
    "reminder": "reminders",
    "message": "messages",
    "failed": "messages",
}


@contextlib.asynccontextmanager
async def open_removal(admin: Admin, url: str, component: str | None, job: str | None) -> AsyncIterator[Removal]:
    """Prepare the removal of a component or a job, or of the whole app if both are None. Nothing is written yet."""
    record = await StoreRecord.read(admin.client)
    if component is not None or job is not None:
        record.check_finished(admin.name)
    is_database = record.identity not in ("", CLUSTER) and not record.is_custom
    with open_catalog(admin.name, store_of(admin.client, url) if is_database else CLUSTER) as catalog:
        await check_store_owner(admin.client, record, catalog)
        removal = Removal(admin, record, catalog, component, job)
        if component is not None and component not in admin.table.declarations and not await removal.count_tasks():
            admin.declaration(component)  # this raises; but a task can be enqueued although no worker has declared it
        await removal.check_undeclared()
        if is_database and catalog is None:
            raise record.other_store(admin.name)
        if (component or "").startswith(PREFIX) and (await removal.count())["items"]:
            raise Rejected(
                f"cannot remove {removal.target}, because runs wait for it or hold its permits: start a worker, and "
                "let them end or cancel them"
            )
        yield removal


@final
class Removal:
    """One removal. ``target`` describes what is removed, and ``untouched`` names a store that it cannot open."""

    def __init__(
        self, admin: Admin, record: StoreRecord, catalog: Catalog | None, component: str | None, job: str | None
    ) -> None:
        self._admin = admin
        self._record = record
        self._catalog = catalog
        self._component = component if job is None else JOBS
        self._job = job
        self._fence: tuple[str, int] | None = None
        """The key and the revision of the row that keeps workers out."""
        self.untouched: Final = record.shown if record.is_custom else None
        self.target = f"the app {admin.name}"
        if job is not None:
            self.target = f"the job {job} of {self.target}"
        elif component is not None:
            self.target = f"the component {component} of {self.target}"

    async def check_undeclared(self) -> None:
        """Raise Rejected while a worker declares the target, or a former worker can still write the target's state."""
        workers = await read_workers(self._admin.client)
        if old := [worker.name for worker in workers if worker.format < FORMAT]:
            raise Rejected(f"cannot remove {self.target} beside workers of an earlier release: stop {listed(old)}")
        names = [worker.name for worker in workers if self._is_declared_by(worker)]
        if names:
            advice = "stop them" if self._component is None else "delete it from the program and restart them"
            raise Rejected(f"cannot remove {self.target} while workers declare it ({listed(names)}): {advice}")
        if any(self._component in worker.offers for worker in workers):
            return  # the target is a job, and its slot stays in use for other jobs
        if (owner := await find_lingering_owner(self._admin.client, self._component)) is not None:
            raise Rejected(
                f"cannot remove {self.target} while the worker {owner} still owns slots: try again in a few seconds, "
                "when all its sessions have ended"
            )

    def _is_declared_by(self, worker: Worker) -> bool:
        if self._job is not None:
            return self._job in worker.offers.get(JOBS, Offer()).jobs
        return self._component is None or self._component in worker.offers

    async def count(self) -> dict[str, int]:
        """Return how many keys, map items, reminders and messages would be deleted, and tasks if there are any."""
        counts = Counter(dict.fromkeys(_COUNTED.values(), 0))
        async for rows in self._rows(await self._open_store()):
            if self._job is not None:
                rows = [row for row in rows if row.kind == "head" and decode_head(row.value or b"").value]
            counts.update(_COUNTED[row.kind] for row in rows if row.kind in _COUNTED)
        if self._job is None and (tasks := await self.count_tasks()):
            counts["tasks"] = tasks
        if self._job is not None and not counts["keys"] and self.untouched is None:
            raise InvalidArgument(f"{self.target} has no record: see `quorate app keys {self._admin.name} {JOBS}`")
        return dict(counts)

    async def count_tasks(self) -> int:
        """Return how many runs of tasks would be deleted."""
        folder = INCOMING if self._component is None else folder_of(self._component)
        total = await self._admin.client.count(prefix=folder)
        for place in await self._task_places():
            async with place.open() as store:
                counts = await store.count(0.0, with_ended=True)
            total += sum(sum(one.by_state.values()) for task, one in counts.items() if self._component in (None, task))
        return total

    async def _task_places(self) -> list[TaskPlace]:
        keys = TaskPlace(self._admin.client)
        if self._catalog is None:
            return [keys]
        await self._record.open_rows(self._catalog)  # refuses another database
        return [keys, keys._replace(catalog=self._catalog)]

    async def _delete_tasks(self, task: str) -> None:
        await self._admin.client.delete_range(prefix=folder_of(task))
        for place in await self._task_places():
            async with place.open() as store:
                async for page in store.read_all():
                    if rows := [stored for stored in page if stored.row.task == task]:
                        await self._check_fence()
                        await erase_rows(store, rows)

    async def run(self) -> None:
        """Remove the target. Raises Rejected if a worker has declared it meanwhile."""
        await self.check_undeclared()
        if self._component is None:
            await self._remove_app()
        elif self._job is None and self._component not in self._admin.table.declarations:
            await self._delete_tasks(self._component)
        elif self._job is None:
            await self._remove_component(self._component)
        elif self._admin.table.candidates(JOBS):
            await self._admin.change(Write(address_of(self._admin, JOBS, self._job.encode()), None))
        else:
            await self._delete_rows()
            self._job = None
            if self.untouched is None and not any((await self.count()).values()):  # it was the last job
                with contextlib.suppress(Rejected):
                    await self._remove_component(JOBS)

    async def _remove_component(self, name: str) -> None:
        before = self._admin.declaration(name)
        self._fence = component_key(name), self._admin.table.declaration_revisions[name]
        is_marked = before.kind.endswith(REMOVING)
        if not is_marked:
            await self._declare(name, replace(before, kind=before.kind + REMOVING))
        try:
            await self.check_undeclared()
        except Rejected:
            if not is_marked:
                await self._declare(name, before)
            raise
        await self._delete_rows()
        if self._catalog is not None:
            remaining = {other: value for other, value in self._admin.table.declarations.items() if other != name}
            await self._catalog.declare(self._record.cluster, remaining)
        await self._check_fence()
        await self._delete_tasks(name)
        await self._check_fence()
        await self._admin.client.delete_range(prefix=f"{PLACES}{name}/")
        await self._commit(op.delete(SCANS + name), op.delete(PLANS + name), op.delete(component_key(name)))

    async def _declare(self, name: str, declaration: Declaration) -> None:
        write = put_declaration(name, declaration)
        self._fence = component_key(name), await self._commit(write)

    def _conditions(self) -> list[op.Condition]:
        return [] if self._fence is None else [op.mod_revision(self._fence[0]) == self._fence[1]]

    async def _commit(self, *writes: op.Operation[Any]) -> int:
        """Commit writes if the fence is unchanged, and return their revision."""
        committed = await commit_with_reserve(self._admin.client.transaction().when(*self._conditions()).then(*writes))
        if not committed:
            raise self._overtaken()
        return committed.revision

    async def _check_fence(self) -> None:
        """Raise Rejected if the fence has changed. This precedes each write that cannot have it as a condition."""
        if self._fence is not None:
            row = await self._admin.client.get(self._fence[0])
            if row is None or row.mod_revision != self._fence[1]:
                raise self._overtaken()

    def _overtaken(self) -> Rejected:
        return Rejected(f"another command or a worker has changed {self.target} meanwhile: check it, and try again")

    async def _remove_app(self) -> None:
        admin, catalog = self._admin, self._catalog
        app = await StoppedApp.read(admin.cluster, admin.name)
        await app.begin("remove", {})
        self._fence = RECORD, app.revision
        if catalog is not None:
            await self._delete_rows()
            async with TaskPlace(admin.client, catalog).open() as table:
                await table.clear()
            await catalog.declare(self._record.cluster, {})
            await catalog.assign(await self._record.find_registration(catalog), "", is_complete=True)
        first, second = sorted((SECRET, RECORD))  # deleted last, because a retry needs them
        for start, end in ((second + "\0", ""), (first + "\0", second), ("\0", first)):
            await self._check_fence()
            await admin.client.delete_range(start, end)
        await self._commit(op.delete(SECRET), op.delete(RECORD))

    async def _open_store(self) -> BulkStore:
        if self._catalog is None:
            return ClusterRows(self._admin.client, self._admin.table.declarations, *self._conditions())
        return await self._record.open_rows(self._catalog)

    async def _rows(self, store: BulkStore) -> AsyncIterator[list[Row]]:
        key = None if self._job is None else self._job.encode()
        async for rows in store.dump():
            yield [row for row in rows if self._component in (None, row.component) and key in (None, row.key)]

    async def _delete_rows(self) -> None:
        await self._check_fence()
        store = await self._open_store()
        async for rows in self._rows(store):
            await self._check_fence()
            await store.restore([replace(row, value=None) for row in rows])
        await self._check_fence()
