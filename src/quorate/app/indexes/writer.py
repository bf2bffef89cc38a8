"""A worker's role in indexes: its checks before it writes, and its answers to the builder's requests."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Container, Mapping
from typing import Final, final

from msgspec.structs import replace

from quorate.app.indexes.builder import Builders
from quorate.app.indexes.builds import Build, Builds, read_all, read_builds, write_builds
from quorate.app.indexes.client import IndexClient
from quorate.app.indexes.queries import QueryServer
from quorate.app.indexes.requests import Prepare, Reindex, Reindexed
from quorate.app.model.definition import Definition
from quorate.app.runtime.host import Host
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.state.indexer import Indexer
from quorate.app.state.key import KeyState
from quorate.app.state.store import IndexRange, IndexStore
from quorate.app.stores.binding import Binding
from quorate.errors import InvalidArgument, LimitExceeded, Moved, Unsupported

__all__ = ["IndexWriter"]

RECENT_SECONDS: Final = 600.0
"""If the database loses commits this soon after a scan, they may include rows of that scan."""


@final
class IndexWriter:
    """Gives ``storage.indexers`` an entry for each component that declares an index or may have rows of one."""

    def __init__(self, host: Host, binding: Binding, index_client: IndexClient) -> None:
        self.queries: Final = QueryServer(binding.client, index_client.watcher.table, binding.store, host.definitions)
        self._definitions = definitions = host.definitions
        self._indexers = indexers = host.storage.indexers
        self._binding = binding
        self._host = host
        self._index_client = index_client
        self._builders = Builders(host, binding, index_client)
        self._calls: dict[str, int] = {}
        self._scans: dict[str, tuple[str, float]] = {}
        """The last scan of each component in which this worker took part, and when."""
        self._went_back_at = -math.inf
        indexers.update({name: Indexer(definition) for name, definition in definitions.items() if definition.indexes})
        index_client.serve = self.queries.serve

    async def close(self) -> None:
        """Stop building."""
        self._index_client.serve = None
        await self._builders.close()

    def work(self) -> str:
        """Describe the build in progress, or return an empty string."""
        return self._builders.work()

    def went_back(self, rejoin: Callable[[], None]) -> None:
        """Note that the database has lost commits, and let the worker join again."""
        self._went_back_at = time.monotonic()
        rejoin()

    # Joining

    async def join(self) -> None:
        """Check the store, and invalidate the indexes that this worker cannot keep up to date.

        This runs after each registration, before the worker claims. A builder writes the record first and looks for
        workers next, so one of the two always notices the other.
        """
        await self._binding.check()
        store, client, table = self._binding.store, self._binding.client, self._index_client.watcher.table
        if not isinstance(store, IndexStore):
            if await read_all(client):
                raise Unsupported(f"the app has indexes, which {type(store).__name__} lacks: implement q.IndexStore")
            return
        records = await read_all(client)
        if self._binding.record.generation and await self._record_unknown_indexes(store, records):
            records = await read_all(client)
        for component, (builds, revision) in records.items():
            if component in self._definitions:
                await self._adopt(store, self._definitions[component], builds, revision)
            elif component not in table.declarations:  # it was removed, together with its rows
                for name in builds.indexes:
                    await store.seal(component, name, b"")
                await write_builds(client, component, Builds(0), revision)
        self._went_back_at = -math.inf
        self._builders.add(self._indexers)

    async def _record_unknown_indexes(self, store: IndexStore, recorded: Container[str]) -> bool:
        """Write a build record for each component that has index rows but no record. Return whether there was one.

        Such rows come from an import, or from adopting a store. The record names only the first index found. That is
        enough, because the scan that removes it also removes every other index that no worker declares.
        """
        has_any = False
        for component, definition in list(self._definitions.items()):  # a limit may be added meanwhile
            if component not in recorded and definition.declaration.kind == "sharded":
                matches, _ = await store.search(IndexRange(component, "", b"", b"\xff"), 1, False)
                if matches:
                    indexes = {matches[0].name.partition(b"/")[0].decode(): Build(0, "waiting")}
                    builds, has_any = Builds(self._binding.record.generation, indexes), True
                    await write_builds(self._binding.client, component, builds, 0)
        return has_any

    async def _adopt(self, store: IndexStore, definition: Definition, builds: Builds | None, revision: int) -> None:
        component, client, generation = definition.name, self._binding.client, self._binding.record.generation
        if (indexer := self._indexers.get(component)) is None:
            indexer = self._indexers[component] = Indexer(definition)
        codes = definition.index_codes
        scan, scanned_at = self._scans.get(component, ("", 0.0))
        lost = scan if 0 <= self._went_back_at - scanned_at < RECENT_SECONDS else None
        while builds is not None:
            kept = {
                name for name, index in definition.indexes.items()
                if name in builds.indexes and builds.indexes[name].is_for(index.version, codes.get(name, ""))
            }  # fmt: skip
            indexer.written |= kept  # a builder may have added one since the record was read
            broken = [
                name
                for name, build in builds.indexes.items()
                if name not in kept or builds.generation != generation or build.id == lost
            ]
            removing = builds.select("removing") if builds.generation == generation else {}
            new = replace(builds.without([name for name in broken if name not in removing]), generation=generation)
            if new == builds or await write_builds(client, component, new, revision):
                for name in broken:  # even if another worker changed the record: it may have died right after
                    await store.seal(component, name, b"")
                return
            builds, revision = await read_builds(client, component)

    # For the builder

    def _start_writing(self, component: str, versions: Mapping[str, int]) -> Indexer:
        definition = self._definitions[component]
        for name, version in versions.items():
            if name not in definition.indexes or definition.indexes[name].version != version:
                raise Moved(f"a worker lacks version {version} of the index {component}.{name}")
        if component not in self._indexers:
            raise Moved("a worker is joining")
        self._indexers[component].written.update(versions)
        return self._indexers[component]

    async def prepare(self, request: Prepare) -> list[int]:
        """Write rows from now on. Returns the slots in which no commit without them can take effect any more."""
        self._start_writing(request.component, request.versions)
        slots = list(self._host.owned_by_component[request.component].values())
        await asyncio.gather(*(owned.state.take() for owned in slots if not owned.state.is_taken))
        states = [state for owned in slots for state in owned.state.keys.values()]
        await asyncio.gather(*(_settle(state) for state in states if state.queue or not state.is_loaded))
        return [int(owned.slot_id[1]) for owned in slots]

    async def reindex(self, request: Reindex) -> Reindexed:
        """Bring the index rows of some keys of this worker in line with their values."""
        component = request.component
        indexer, definition = self._start_writing(component, request.versions), self._definitions[component]
        slots = [self._host.owned.get((component, definition.slot_of(key))) for key in request.keys]
        keys = [(owned, key) for owned, key in zip(slots, request.keys, strict=True) if owned and not owned.closing]
        if len(keys) < len(slots) or not self._host.is_alive():
            raise Moved(f"a slot of {component} is moving")
        if request.keys:
            self._scans[component] = (request.scan, time.monotonic())
        outcomes = await asyncio.gather(*(_repair(indexer, owned, key) for owned, key in keys), return_exceptions=True)
        misfits = []
        for (owned, key), outcome in zip(keys, outcomes, strict=True):
            if isinstance(outcome, (InvalidArgument, LimitExceeded)):  # the head cannot be read, or has no room
                outcome = dict.fromkeys(request.versions, str(outcome)[:300])
            if isinstance(outcome, BaseException):
                raise outcome
            misfits += [(key, owned.describe(key), name, error) for name, error in outcome.items()]
        calls = self._host.environment.problems.calls
        has_calls, self._calls[component] = self._calls.get(component, calls) != calls, calls
        return Reindexed(misfits, has_calls)


async def _settle(state: KeyState) -> None:
    """Wait until the pending commits of a key are stored, or can no longer take effect."""
    with contextlib.closing(state.slot.open(state.address.key, state.shown)) as current:
        if current.queue:
            await asyncio.gather(current.queue[-1].wait(), return_exceptions=True)
        with contextlib.suppress(InvalidArgument):  # the scan reports it
            await current.load()


async def _repair(indexer: Indexer, owned: OwnedSlot, key: bytes) -> dict[str, str]:
    with contextlib.closing(owned.open(key)) as state:
        await state.load()
        changes, errors = indexer.repair(state.latest)
        if changes:
            await state.submit(changes).wait()
        elif state.queue:  # the rows are right only if these commits succeed
            await state.queue[-1].wait()
        return errors
