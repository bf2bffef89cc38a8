"""Sends requests about indexes and keys to workers, so that only workers need access to the store."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Final, final

import msgspec

from quorate.app.calling.caller import Caller
from quorate.app.calling.outage_wait import begin_outage_wait
from quorate.app.common.entropy import random_fraction
from quorate.app.core.records.wire import ADMIN, Call, Reply
from quorate.app.indexes.requests import IndexRequest
from quorate.app.model.context import current
from quorate.app.model.search import IndexNotReady, ListKeys, SearchRequest
from quorate.app.placement.table import Table
from quorate.app.placement.watcher import TableWatcher
from quorate.errors import Indeterminate, NotHappened, Overloaded, Unreachable, Unsupported

__all__ = ["IndexClient", "able_workers"]

SEARCH_SECONDS: Final = 10.0
"""The time limit of one worker for a page. After this time, no further worker is tried."""
READY_SECONDS: Final = 2.0
"""How long a search waits for an index that is not complete. The index of a new app is built within this time."""
REACH_SECONDS: Final = 5.0
"""How long a search waits for a worker that can answer. This is the default timeout of a call."""
RETRY_SECONDS: Final = 0.1


@final
class IndexClient:
    """The requests of one process. ``local_worker`` returns the name of its own worker, or an empty string."""

    def __init__(self, caller: Caller, watcher: TableWatcher, local_worker: Callable[[], str]) -> None:
        self.watcher: Final = watcher
        self.local_worker: Final = local_worker
        self.serve: Callable[[SearchRequest], Any] | None = None
        """Answers a search without a message, if this process is a worker."""
        self._caller = caller

    async def ask(self, worker: str, request: IndexRequest, result: Any, seconds: float) -> Any:
        """Send a request to one worker, and return its answer as the type ``result``."""
        call = Call(0, ADMIN, b"", 0, 0, seconds, msgspec.msgpack.encode(request))
        answer = await self._caller.ask(worker, call, seconds)
        assert isinstance(answer, Reply), "a request has one answer"
        return msgspec.msgpack.decode(answer.value, type=result)

    async def search(self, request: SearchRequest, result: Any) -> Any:
        """Return the answer of any worker that can serve a request. Raises NotHappened or InvalidArgument."""
        if not self._caller.home.is_here:
            return await self._caller.home.move(self.search(request, result))
        context = current.get()
        if context is not None and context.barrier is not None:  # so the search sees a pipelined key's writes
            await context.barrier()
        if (wait := begin_outage_wait()) is not None:
            return await wait.read(lambda: self._search_when_ready(request, result))
        return await self._search_when_ready(request, result)

    async def _search_when_ready(self, request: SearchRequest, result: Any) -> Any:
        began = time.monotonic()
        while True:
            try:
                return await self._search_once(request, result, began + SEARCH_SECONDS)
            except (IndexNotReady, Unreachable) as error:
                if time.monotonic() >= began + (READY_SECONDS if isinstance(error, IndexNotReady) else REACH_SECONDS):
                    raise
                await self.watcher.change(RETRY_SECONDS)

    async def _search_once(self, request: SearchRequest, result: Any, deadline: float) -> Any:
        workers, local = able_workers(self.watcher.table, request), self.local_worker()
        workers.sort(key=lambda name: (name != local, random_fraction()))
        reason: Exception | None = None
        for worker in workers:
            try:
                if worker == local and self.serve is not None:
                    progress, answer = await self.serve(request)
                else:
                    progress, answer = await self.ask(worker, request, tuple[str, result | None], SEARCH_SECONDS)
            except (NotHappened, Indeterminate) as error:
                if isinstance(error, (Unsupported, Overloaded)):
                    raise
                reason = error
                if time.monotonic() >= deadline:
                    break
            else:
                if progress:
                    raise IndexNotReady(progress)
                return answer
        raise Unreachable(f"no worker can read the state: {reason}")


def able_workers(table: Table, request: SearchRequest) -> list[str]:
    """Return the workers that can serve a request. Raises NotHappened if there is none."""
    component = request.component if isinstance(request, ListKeys) else request.query.component
    workers = [worker for worker in table.workers.values() if component in worker.offers]
    if not workers:
        raise Unreachable(f"no worker hosts {component}: start one with `quorate app run MODULE:APP`")
    if isinstance(request, ListKeys):
        return [worker.name for worker in workers]
    index, version = request.query.index, request.query.version
    if names := [worker.name for worker in workers if worker.offers[component].indexes.get(index) == version]:
        return names
    raise IndexNotReady(
        f"no worker declares version {version} of the index {component}.{index}: run the same version of the program "
        "in this process and in all workers"
    )
