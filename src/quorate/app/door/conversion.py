"""What the steps of a conversion share: a scan that continues after a kill, and writes that are fenced."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple, final

import msgspec
from msgspec.structs import replace

from quorate.aio import Client, Session
from quorate.api import op
from quorate.app.common.batches import in_batches
from quorate.app.core._core import slot_of
from quorate.app.core.records.slots import Declaration, SlotId
from quorate.app.placement.claims import create_claims, delete_claims
from quorate.app.placement.table import INDEXES, PLANS, SCANS, component_key, put_declaration
from quorate.app.state.scan import scan_keys
from quorate.app.state.store import Address, Commit, Entry, StateStore
from quorate.app.stores.binding import Binding
from quorate.app.stores.reserve import commit_with_reserve
from quorate.app.tasks.stores.interface import TaskStore
from quorate.app.transport.waiting import gather_all
from quorate.app.workflows.replay.program import Program
from quorate.backends.service import KeyReserved
from quorate.recipes.claims import guarded_rows_max

__all__ = [
    "CONVERTER",
    "POLL_SECONDS",
    "PROGRESS",
    "Bookmark",
    "ClaimedComponent",
    "Conversion",
    "Edit",
    "read_progress",
]

CONVERTER: Final = "converter"
"""The row that names the converting process, and belongs to its session."""
PROGRESS: Final = "conversion"
"""The row with the :class:`Bookmark` of an unfinished conversion."""
PAGE_KEYS: Final = 200
POLL_SECONDS: Final = 0.2
SAVE_SECONDS: Final = 1.0
"""How often the progress is stored and logged."""

_log = logging.getLogger("quorate.app")


class Bookmark(msgspec.Struct, frozen=True):
    """Where a conversion continues. It applies only to the state of this ``generation`` of the app's record."""

    generation: int
    step: str = ""
    component: str = ""
    start: bytes = b""
    visited: int = 0

    def __str__(self) -> str:
        return f"{self.step}, {self.visited:,} rows read" if self.step else "beginning"


class Edit(NamedTuple):
    """The new ``head`` of a key, or None to keep it, and its changed ``entries``."""

    head: bytes | None = None
    entries: Sequence[Entry] = ()


async def read_progress(client: Client, generation: int) -> Bookmark:
    """Return how far the conversion of an app has come."""
    row = await client.get(PROGRESS)
    stored = None if row is None else msgspec.json.decode(row.value, type=Bookmark)
    return stored if stored is not None and stored.generation == generation else Bookmark(generation)


@final
class Conversion:
    """The access to an app's state for the process whose ``session`` owns the row ``CONVERTER``.

    ``declarations`` are those in the cluster. ``plain_components`` are those that are known not to be workflows.
    ``programs`` are the tasks that this worker declares, and ``tasks`` has the rows of all tasks.
    """

    def __init__(
        self, binding: Binding, session: Session, progress: Bookmark, declarations: Mapping[str, Declaration],
        plain_components: set[str], programs: Mapping[str, Program], tasks: TaskStore,
    ) -> None:  # fmt: skip
        self.client: Final = binding.client
        self.store: Final = binding.store
        self.binding: Final = binding
        self.declarations: Final = dict(declarations)
        self.programs: Final = programs
        self.tasks: Final = tasks
        self.plain_components: Final = plain_components
        self.progress = progress
        self._session = session
        self._saved_at = time.monotonic()

    def has_keys(self, component: str) -> bool:
        """Return whether a component is declared, and its slots follow from its keys, unlike those of daemons."""
        return component in self.declarations and not self.declarations[component].kind.startswith(("daemon", "task"))

    def address_of(self, component: str, key: bytes) -> Address:
        """Return the address of a key of a component that :meth:`has_keys`."""
        return Address(component, slot_of(key, self.declarations[component].slots), key)

    # Progress

    async def begin(self, step: str) -> None:
        """Note that all earlier steps are done. A step that was interrupted keeps its position."""
        if step != self.progress.step:
            self.progress = Bookmark(self.progress.generation, step)
            await self._save()

    async def advance(self, count: int) -> None:
        """Note that the step has dealt with ``count`` more rows."""
        self.progress = replace(self.progress, visited=self.progress.visited + count)
        if time.monotonic() >= self._saved_at + SAVE_SECONDS:
            await self._save()
            _log.info("converting the data of the app %s: %s", self.binding.app, self.progress)

    async def _save(self) -> None:
        write = op.put(PROGRESS, msgspec.json.encode(self.progress))
        await commit_with_reserve(self.client.transaction().then(write), session=self._session)
        self._saved_at = time.monotonic()

    async def keys(self, components: Iterable[str]) -> AsyncIterator[list[Address]]:
        """Yield the keys of components in pages, from where this step was interrupted. A step can do this once."""
        resumed = self.progress
        for component in sorted(name for name in components if self.has_keys(name) and name >= resumed.component):
            start = resumed.start if component == resumed.component else b""
            async for keys in scan_keys(functools.partial(self.store.keys, component), start, PAGE_KEYS):
                yield [self.address_of(component, key) for key in keys]
                self.progress = replace(self.progress, component=component, start=keys[-1] + b"\0")
                await self.advance(len(keys))

    # Writing

    async def rewrite(self, addresses: Iterable[Address], edit: Callable[[Address, bytes], Awaitable[Edit]]) -> None:
        """Change distinct keys. ``edit`` gets the head of each, and has to read again all else that it relies on.

        The slots are claimed meanwhile, as a worker would claim them. So neither an old worker nor a converter that
        has lost its session can write afterward, however long it was paused.
        """
        by_slot: dict[SlotId, list[Address]] = {}
        for address in addresses:
            by_slot.setdefault((address.component, address.slot), []).append(address)
        for slot_ids in in_batches(list(by_slot), guarded_rows_max(self.client.capabilities)):
            epoch = await self._claim(slot_ids)
            await gather_all(self.store.take(slot_id, epoch) for slot_id in slot_ids)
            await gather_all(self._write(address, epoch, edit) for slot_id in slot_ids for address in by_slot[slot_id])
            await delete_claims(self.client, self._session, dict.fromkeys(slot_ids, epoch))

    @contextlib.asynccontextmanager
    async def claiming(self, component: str) -> AsyncIterator[ClaimedComponent]:
        """Claim all slots of a component that is about to go, as :meth:`rewrite` does. Forget them at the end."""
        slot_ids = [(component, slot) for slot in range(self.declarations[component].slots)]
        batches, epochs = in_batches(slot_ids, guarded_rows_max(self.client.capabilities)), dict[SlotId, int]()
        for batch in batches:
            epochs |= dict.fromkeys(batch, await self._claim(batch))
            await gather_all(self.store.take(slot_id, epochs[slot_id]) for slot_id in batch)
        yield ClaimedComponent(self, component, epochs)
        for batch in batches:
            await gather_all(self.store.forget_slot(slot_id, epochs[slot_id]) for slot_id in batch)
            await delete_claims(self.client, self._session, {slot_id: epochs[slot_id] for slot_id in batch})

    async def redeclare(self, component: str, declaration: Declaration | None) -> None:
        """Replace or delete the declaration of a component, and delete what was planned and noted for its slots."""
        write = op.delete(component_key(component)) if declaration is None else put_declaration(component, declaration)
        deletions = [op.delete(prefix + component) for prefix in (PLANS, INDEXES, SCANS)]
        await commit_with_reserve(self.client.transaction().then(*deletions, write), session=self._session)
        if declaration is None:
            del self.declarations[component]
        else:
            self.declarations[component] = declaration
        if self.binding.catalog is not None:
            await self.binding.catalog.declare(self.binding.record.cluster, self.declarations)

    async def _claim(self, slot_ids: Sequence[SlotId]) -> int:
        """Claim slots, and return their epoch. The claims of a dead process can outlast its row for a moment."""
        while True:
            with contextlib.suppress(KeyReserved):
                if epoch := await create_claims(self.client, self._session, slot_ids, CONVERTER):
                    return epoch
            await asyncio.sleep(POLL_SECONDS)

    async def _write(self, address: Address, epoch: int, edit: Callable[[Address, bytes], Awaitable[Edit]]) -> None:
        version, data = await self.store.load(address)
        await _commit(self.store, address, epoch, version, *await edit(address, data))


@final
class ClaimedComponent:
    """A component whose slots the converter has claimed with these ``epochs``."""

    def __init__(self, conversion: Conversion, name: str, epochs: Mapping[SlotId, int]) -> None:
        self.name: Final = name
        self.epochs: Final = epochs
        self._conversion = conversion

    async def write(self, address: Address, version: int, head: bytes | None, entries: Sequence[Entry]) -> None:
        """Change a key that was loaded at ``version``. An empty ``head`` is deleted."""
        await _commit(self._conversion.store, address, self.epochs[self.name, address.slot], version, head, entries)

    async def delete(self, entries: Iterable[tuple[bytes, Entry]]) -> None:
        """Commit the deletions of entries, each of which comes with its key."""
        by_key: dict[bytes, list[Entry]] = {}
        for key, entry in entries:
            by_key.setdefault(key, []).append(entry)

        async def delete(key: bytes) -> None:
            address = self._conversion.address_of(self.name, key)
            await self.write(address, (await self._conversion.store.load(address))[0], None, by_key[key])

        await gather_all(map(delete, by_key))


async def _commit(
    store: StateStore, address: Address, epoch: int, version: int, head: bytes | None, entries: Sequence[Entry]
) -> None:
    """Change a key. If that needs several commits, the head comes last, so that an interrupted change is repeated."""
    *batches, last = in_batches(entries, store.entries_max) or [[]]
    for batch in batches:
        version = await store.commit(Commit(address, epoch, version, None, batch, is_deletion=True))
    if head is not None or last:
        await store.commit(Commit(address, epoch, version, head, last, is_deletion=True))
