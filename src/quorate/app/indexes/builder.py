"""Builds indexes. The owner of a component's slot 0 runs its build, and the keys' owners write the rows.

Before the scan, every worker must write rows for all new values, and every slot must have been taken by one of them.
Otherwise a key could appear behind the scan without its rows. The record is only ever replaced if it is unchanged, so a
former builder can do no harm.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import math
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, Final, cast, final

from msgspec.structs import replace

from quorate.app.common.entropy import random_id
from quorate.app.common.repeats import Repeats
from quorate.app.core.records.slots import SlotId
from quorate.app.indexes.builds import Build, Builds, Misfit, RecordWrite, plan, read_builds, watched_builds, write_each
from quorate.app.indexes.client import IndexClient
from quorate.app.indexes.requests import Prepare, Reindex, Reindexed
from quorate.app.model.definition import Definition
from quorate.app.model.retry import backoff
from quorate.app.runtime.host import Host
from quorate.app.state.scan import scan_keys
from quorate.app.state.store import IndexStore
from quorate.app.stores.batcher import Batcher
from quorate.app.stores.binding import Binding
from quorate.app.transport.waiting import gather_all
from quorate.errors import Moved, QuorateError, Unsupported

__all__ = ["Builders"]

BUILDS_AT_ONCE: Final = 16
"""How many components a worker works on at a time. Each task has an index, so a new app begins with many builds.
Their records fit into one transaction of any service."""
PAGE_KEYS: Final = 200
SAVE_SECONDS: Final = 1.0
"""How often the progress is recorded."""
RETRY_SECONDS: Final = 0.5
MOVED_SECONDS: Final = 0.02
REQUEST_SECONDS: Final = 30.0
REST_FACTOR: Final = 2.0
"""While the component serves calls, the scan pauses for this multiple of the time that it has worked."""

type _Situation = tuple[int, tuple[bytes, int] | None, int]
"""``Table.worker_changes``, the record in the table, and the epoch of slot 0."""

_log = logging.getLogger("quorate.app")


@final
class Builders:
    """The builders of one worker, and what they share. A builder is woken only by changes that concern it."""

    def __init__(self, host: Host, binding: Binding, index_client: IndexClient) -> None:
        self.host: Final = host
        self.binding: Final = binding
        self.index_client: Final = index_client
        self.turns: Final = asyncio.Semaphore(BUILDS_AT_ONCE)
        self.writes: Final = Batcher[RecordWrite, int](functools.partial(write_each, binding.client))
        self.repeats: Final = Repeats()
        self._table = index_client.watcher.table
        self._builders: dict[str, Builder] = {}
        self._worker_changes = self._component_changes = -1
        index_client.watcher.listen(self._on_table_change)
        host.listen(self._on_slot_change)

    def add(self, components: Iterable[str]) -> None:
        """Give each of these components a builder, unless it has one."""
        for component in components:
            if component not in self._builders:
                self._builders[component] = Builder(self.host.definitions[component], self)

    async def close(self) -> None:
        """Stop building."""
        while self._builders:
            self._builders.popitem()[1].close()
        await self.writes.close()

    def work(self) -> str:
        """Describe a build in progress, or return an empty string."""
        return next((f"an index of {name}" for name, builder in self._builders.items() if builder.is_busy), "")

    def _on_table_change(self) -> None:
        table = self._table
        concerns_all = self._worker_changes != table.worker_changes
        changed = self._builders if concerns_all else table.changed_since(self._component_changes)
        self._worker_changes, self._component_changes = table.worker_changes, table.component_changes
        for component in changed:
            if (builder := self._builders.get(component)) is not None:
                builder.wake()

    def _on_slot_change(self, slot_id: SlotId) -> None:
        if slot_id[1] == 0 and (builder := self._builders.get(slot_id[0])) is not None:
            builder.wake()


@final
class Builder:
    """Keeps the record of a component in line with what its workers declare."""

    def __init__(self, definition: Definition, shared: Builders) -> None:
        self._definition = definition
        self._name = definition.name
        self._shared = shared
        self._client = shared.binding.client
        self._host = shared.host
        self._index_client = shared.index_client
        self._table = shared.index_client.watcher.table
        self._store = shared.binding.store
        self._generation = shared.binding.record.generation
        self._settled: _Situation | None = None
        """The :meth:`_situation` in which the builder last found no work to do."""
        self._prepared = self._warning = ""
        self._should_retry = self._has_tried = False
        self._moves = 0
        """How often moving slots have interrupted the present work."""
        self._awaited_revision, self._awaited_until = 0, 0.0
        """A scan waits for the table to reach this revision. It never will if the service was restored meanwhile."""
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def _situation(self) -> _Situation | None:
        """Return None unless this worker is the builder."""
        owned = self._host.owned.get((self._name, 0))
        if owned is None or owned.closing:
            return None
        return self._table.worker_changes, self._table.index_rows.get(self._name), owned.epoch

    @property
    def is_busy(self) -> bool:
        """Whether there may be work that needs neither a repair nor other workers."""
        return self._situation() not in (None, self._settled)

    def wake(self) -> None:
        """Look for work, if this worker is the builder."""
        if self.is_busy:
            self._task = self._task or self._host.environment.tasks.repeat(self._advance, wake=self._changed)
            self._changed.set()

    def close(self) -> None:
        """Stop building."""
        if self._task is not None:
            self._task.cancel()

    async def _advance(self) -> float:
        """Take the next steps of a build, if this worker owns slot 0. Returns when to repeat that."""
        situation = self._situation()
        if situation is None or (situation == self._settled and not self._should_retry):
            return math.inf
        if self._is_table_behind(self._awaited_revision) and time.monotonic() < self._awaited_until:
            return RETRY_SECONDS
        try:
            if self._is_final(watched_builds(self._table, self._name) or Builds(self._generation)):
                self._should_retry = False
            elif self._awaits_owners():
                return RETRY_SECONDS
            else:
                async with self._shared.turns:
                    if self._situation() is None or not await self._take_steps():
                        return 0.0
        except Moved:
            self._moves += 1
            await asyncio.sleep(backoff(self._moves, MOVED_SECONDS, RETRY_SECONDS))
            return 0.0
        except Exception as error:  # a custom store may raise anything
            self._settled, self._should_retry = situation, True
            self._warn(f"the indexes of {self._name} cannot be built now: {error}", error)
        else:
            self._settled, self._warning, self._moves = situation, "", 0
        return RETRY_SECONDS if self._should_retry else math.inf

    def _awaits_owners(self) -> bool:
        is_placed = len(self._table.claims.get(self._name, ())) >= self._definition.declaration.slots
        return not is_placed and bool(self._table.candidates(self._name))

    def _warn(self, text: str, error: Exception | None = None) -> None:
        if text != self._warning and self._shared.repeats.may_log():
            self._warning = text
            _log.warning("%s", text, exc_info=None if isinstance(error, QuorateError) else error)

    def _plan(self, builds: Builds, scan: str) -> Builds:
        workers = self._table.workers.values()
        offers = [worker.offers[self._name] for worker in workers if self._name in worker.offers]
        if not offers:
            raise Moved("this worker has lost its session")
        return plan(builds, offers, scan)

    def _is_final(self, builds: Builds) -> bool:
        """Return whether a record needs no work until the workers change."""
        is_under_way = builds.next is not None or builds.select("building") or builds.select("removing")
        return not is_under_way and self._plan(builds, "") == builds

    async def _take_steps(self) -> bool:
        """Advance the record, and return whether that is done for now. A long scan returns, so others get a turn."""
        builds, revision = await self._read_record()
        while not (builds.next is not None and self._is_table_behind(revision)):
            if (new := await self._step(builds)) == builds:
                self._should_retry = bool(builds.select("building"))  # it has misfits, which may be repaired any time
                return True
            if not (revision := await self._shared.writes.submit((self._name, new, revision))):
                return False
            self._report(builds, new)
            is_in_mid_scan = new.next not in (None, b"")
            if is_in_mid_scan or not new.indexes or self._situation() is None:
                return False
            builds = new
        self._awaited_revision, self._awaited_until = revision, time.monotonic() + REQUEST_SECONDS
        return False

    async def _read_record(self) -> tuple[Builds, int]:
        # The first write is refused if the table is wrong about a missing record, and the next attempt then reads it.
        is_new, self._has_tried = not self._has_tried and self._name not in self._table.index_rows, True
        stored, revision = (None, 0) if is_new else await read_builds(self._client, self._name)
        return stored or Builds(self._generation), revision

    def _is_table_behind(self, revision: int) -> bool:
        """Return whether the table may lack a worker that joined before this revision of the record was written.

        A scan has to prepare those workers. Later ones read the record.
        """
        return self._table.revision < revision

    async def _step(self, builds: Builds) -> Builds:
        """Do the work that precedes the next change of the record, and return the changed record."""
        if (new := self._plan(builds, random_id(8))) != builds:
            return new
        return await (self._finish(builds) if builds.next is None else self._scan(builds, builds.next))

    def _report(self, old: Builds, new: Builds) -> None:
        """Log the builds of a program's own indexes that have keys to visit, and all misfits."""
        is_notable = new.keys and not self._definition.is_workflow
        for name, build in new.indexes.items():
            before = old.indexes.get(name, Build(0, "waiting"))
            has_begun = not old.keys and build.state in ("building", "removing")
            if is_notable and (has_begun or build.state != before.state):
                _log.info("the index %s.%s is %s", self._name, name, build.state)
            if build.misfits and not before.misfits:
                misfit = build.misfits[0]
                _log.warning(
                    "the index %s.%s stays incomplete until %s is repaired: %s",
                    self._name, name, misfit.shown, misfit.error,
                )  # fmt: skip

    async def _scan(self, builds: Builds, start: bytes) -> Builds:
        """Visit keys for a while, and return the record with the progress."""
        building = builds.select("building")
        if self._prepared != builds.scan:
            await self._prepare(building)
            self._prepared = builds.scan
        count, save_at = builds.keys, time.monotonic() + SAVE_SECONDS
        scan, next = scan_keys(functools.partial(self._store.keys, self._name), start, PAGE_KEYS), start
        try:
            async for keys in scan:
                misfits, has_calls = await self._reindex(builds, keys)
                building = {name: build.with_misfits(misfits[name]) for name, build in building.items()}
                count, next = count + len(keys), keys[-1] + b"\0"
                if has_calls:
                    await scan.rest(REST_FACTOR)
                if time.monotonic() >= save_at:
                    break
        except QuorateError:
            if count == builds.keys:
                raise
            scan.is_done = False  # keep the progress
        return replace(builds, indexes=builds.indexes | building, next=None if scan.is_done else next, keys=count)

    async def _finish(self, builds: Builds) -> Builds:
        """After the scan, try the misfits again, and seal the indexes that have none."""
        building = builds.select("building")
        keys = sorted({misfit.key for build in building.values() for misfit in build.misfits})
        misfits, _ = await self._reindex(builds, keys)
        indexes = {name: build for name, build in builds.indexes.items() if build.state != "removing"}
        for name, build in building.items():
            known = {misfit.key for misfit in build.misfits}
            if left := tuple(misfit for misfit in misfits[name] if misfit.key in known):
                indexes[name] = replace(build, misfits=left)
            elif build.more_misfits:  # only another scan can find them
                indexes[name] = Build(build.version, "waiting")
            else:
                await cast(IndexStore, self._store).seal(self._name, name, build.id.encode())
                indexes[name] = Build(build.version, "complete", build.id, code=build.code)
        return replace(builds, indexes=indexes)

    async def _prepare(self, building: dict[str, Build]) -> None:
        request = Prepare(self._name, {name: build.version for name, build in building.items()})
        names = [worker.name for worker in self._table.workers.values() if self._name in worker.offers]
        answers = await self._ask_each(dict.fromkeys(names, request), list[int])
        if len({slot for slots in answers for slot in slots}) < self._definition.declaration.slots:
            if not self._table.candidates(self._name):
                raise Unsupported("no worker may own the slots")
            raise Moved("a slot has no owner")

    async def _reindex(self, builds: Builds, keys: Sequence[bytes]) -> tuple[dict[str, list[Misfit]], bool]:
        """Let the owners of keys repair their rows. Returns the misfits by index, and whether calls are served."""
        versions = {name: build.version for name, build in builds.select("building").items()}
        requests: dict[str, Reindex] = {}
        for key in keys:
            claim = self._table.claim(self._name, self._definition.slot_of(key))
            if claim is None:
                raise Moved("a slot has no owner")
            if claim.worker not in requests:
                requests[claim.worker] = Reindex(self._name, versions, builds.scan, [])
            requests[claim.worker].keys.append(key)
        answers: list[Reindexed] = await self._ask_each(requests, Reindexed)
        misfits: dict[str, list[Misfit]] = defaultdict(list)
        for key, shown, index, error in sorted(misfit for answer in answers for misfit in answer.misfits):
            misfits[index].append(Misfit(key, shown, error))
        return misfits, any(answer.has_calls for answer in answers)

    async def _ask_each(self, requests: dict[str, Any], result: Any) -> list[Any]:
        ask = self._index_client.ask
        return await gather_all(ask(name, request, result, REQUEST_SECONDS) for name, request in requests.items())
