"""Builds the indexes of one component. The owner of its slot 0 runs the build, and the keys' owners write the rows.

Before the scan, every worker must write rows for all new values, and every slot must have been taken by one of them.
Otherwise a key could appear behind the scan without its rows. The record is only ever replaced if it is unchanged, so a
former builder can do no harm.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import time
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Final, cast, final

from msgspec.structs import replace

from quorate.app.core.entropy import random_id
from quorate.app.indexes.builds import Build, Builds, Misfit, plan, read_builds, write_builds
from quorate.app.indexes.client import IndexClient
from quorate.app.indexes.requests import Prepare, Reindex, Reindexed
from quorate.app.model.definition import Definition
from quorate.app.placement.formats import FormatGuard
from quorate.app.placement.watcher import read_workers
from quorate.app.runtime.host import Host
from quorate.app.state.scan import scan_keys
from quorate.app.state.store import IndexStore
from quorate.app.stores.binding import Binding
from quorate.app.transport.waiting import gather_all
from quorate.errors import Moved, QuorateError, Unsupported

__all__ = ["Builder"]

PAGE_KEYS: Final = 200
SAVE_SECONDS: Final = 1.0
"""How often the progress is recorded."""
RETRY_SECONDS: Final = 0.5
MOVED_SECONDS: Final = 0.02
REQUEST_SECONDS: Final = 30.0
REST_FACTOR: Final = 2.0
"""While the component serves calls, the scan pauses for this multiple of the time that it has worked."""

_log = logging.getLogger("quorate.app")


@final
class Builder:
    """Keeps the record of a component in line with what its workers declare."""

    def __init__(
        self, definition: Definition, host: Host, binding: Binding, index_client: IndexClient, guard: FormatGuard
    ) -> None:
        self._definition = definition
        self._name = definition.name
        self._client = binding.client
        self._host = host
        self._index_client = index_client
        self._table = index_client.watcher.table
        self._guard = guard
        self._store = binding.store
        self._generation = binding.record.generation
        self._settled: tuple[int, int] | None = None
        """The :meth:`_situation` in which the builder last found no work to do."""
        self._prepared = self._warning = ""
        self._should_retry = False

    def _situation(self) -> tuple[int, int] | None:
        """Return None unless this worker is the builder. Each write of the record changes the result."""
        owned = self._host.owned.get((self._name, 0))
        return None if owned is None or owned.closing else (self._table.placement_changes, owned.epoch)

    @property
    def is_busy(self) -> bool:
        """Whether there may be work that needs neither a repair nor other workers."""
        return self._situation() not in (None, self._settled)

    async def advance(self) -> float:
        """Take the next step of a build, if this worker owns slot 0. Returns when to repeat that."""
        situation, pause = self._situation(), RETRY_SECONDS
        if situation is None:
            claim = self._table.claim(self._name, 0)
            is_arriving = claim is not None and claim.worker == self._index_client.local_worker()
            return MOVED_SECONDS if is_arriving else pause
        if self._should_retry or situation != self._settled:
            try:
                is_done, self._should_retry = await self._step()
                if not is_done:
                    return 0.0
                self._settled, self._warning = situation, ""
            except Moved:
                pause = MOVED_SECONDS
            except Exception as error:  # a custom store may raise anything
                self._settled, self._should_retry = situation, True
                self._warn(f"the indexes of {self._name} cannot be built now: {error}", error)
            if self._situation() != situation:
                await asyncio.sleep(MOVED_SECONDS)
                return 0.0
        return pause

    def _warn(self, text: str, error: Exception | None = None) -> None:
        if text != self._warning:
            self._warning = text
            _log.warning("%s", text, exc_info=None if isinstance(error, QuorateError) else error)

    async def _step(self) -> tuple[bool, bool]:
        """Change the record once. Returns whether there was no change, and whether to check again after a pause."""
        stored, revision = await read_builds(self._client, self._name)
        builds = stored or Builds(self._generation)
        workers = self._table.workers.values()
        offers = [worker.offers[self._name].indexes for worker in workers if self._name in worker.offers]
        if not offers:
            raise Moved("this worker has lost its session")
        new = plan(builds, offers, random_id(8))
        if new != builds:
            await self._guard.require("q.Index", 3)
        elif builds.next is not None:
            new = await self._scan(builds, builds.next)
        else:
            new = await self._finish(builds)
        if new == builds:
            return True, bool(builds.select("building"))
        if await write_builds(self._client, self._name, new, revision):
            self._report(builds, new)
        return False, False

    def _report(self, old: Builds, new: Builds) -> None:
        for name, build in new.indexes.items():
            before = old.indexes.get(name, Build(0, "waiting"))
            if build.state != before.state:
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
                indexes[name] = Build(build.version, "complete", build.id)
        return replace(builds, indexes=indexes)

    async def _prepare(self, building: dict[str, Build]) -> None:
        # The table may lack a worker that joined before the record was written. Later ones read the record.
        workers = await read_workers(self._client)
        request = Prepare(self._name, {name: build.version for name, build in building.items()})
        names = [worker.name for worker in workers if self._name in worker.offers]
        if any(name not in self._table.workers for name in names):
            raise Moved("a worker is joining")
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
