"""Groups requests: those that arrive while a statement is in flight share the next one. No timer delays a request."""

from __future__ import annotations

import asyncio
import contextvars
import copy
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from typing import Final

from quorate.errors import Indeterminate, LimitExceeded, QuorateError, Rejected, Unreachable

__all__ = ["Batcher"]

GROUP_REQUESTS_MAX: Final = 512
GROUP_BYTES_MAX: Final = 1 << 20
BUSY_REQUESTS: Final = 4
"""The batcher counts as busy if its latest group and its queue together have this many requests."""


class Batcher[Request, Result]:
    """Passes one group at a time to ``execute``, which returns a result or an error for each request."""

    def __init__(self, execute: Callable[[list[Request]], Awaitable[Sequence[Result | QuorateError]]]) -> None:
        self._execute = execute
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[tuple[Request, asyncio.Future[Result], Hashable, int]] = deque()
        self._task: asyncio.Task[None] | None = None
        self._waiting_bytes = self._group_size = 0

    @property
    def is_filling_group(self) -> bool:
        """Whether the batcher is busy enough to group requests, and its next group has room for more."""
        waiting = len(self._waiting)
        is_busy = self._group_size + waiting >= BUSY_REQUESTS
        return is_busy and waiting < GROUP_REQUESTS_MAX and self._waiting_bytes < GROUP_BYTES_MAX

    def submit(self, request: Request, key: Hashable = None, size: int = 0) -> asyncio.Future[Result]:
        """Queue a request of ``size`` bytes. Requests with the same ``key`` never share a group."""
        future: asyncio.Future[Result] = self._loop.create_future()
        self._waiting.append((request, future, key, size))
        self._waiting_bytes += size
        if self._task is None:  # never an eager task, which would send the first request alone
            self._task = contextvars.Context().run(asyncio.Task, self._drain(), loop=self._loop)
        return future

    async def close(self) -> None:
        """Fail the requests that have no result yet."""
        self._refuse_waiting(Unreachable("the store is closed"))
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
            self._task = None

    async def _drain(self) -> None:
        futures: list[asyncio.Future[Result]] = []
        try:
            while self._waiting:
                requests, futures = self._next_group()
                await self._run(requests, futures)
        except asyncio.CancelledError:
            _fail(futures, Indeterminate("the store was closed before it answered"))
            raise
        finally:
            self._task = None

    def _next_group(self) -> tuple[list[Request], list[asyncio.Future[Result]]]:
        requests: list[Request] = []
        futures, keys, total = [], set(), 0
        while self._waiting and len(requests) < GROUP_REQUESTS_MAX and total < GROUP_BYTES_MAX:
            request, future, key, size = self._waiting[0]
            if key is not None and key in keys:
                break
            self._waiting.popleft()
            keys.add(key)
            total += size
            requests.append(request)
            futures.append(future)
        self._waiting_bytes -= total
        self._group_size = len(requests)
        return requests, futures

    async def _run(self, requests: list[Request], futures: list[asyncio.Future[Result]]) -> None:
        try:
            results = await self._execute(requests)
        except Exception as error:
            if isinstance(error, (LimitExceeded, Rejected)) and len(requests) > 1:  # find the refused request
                half = len(requests) // 2
                await self._run(requests[:half], futures[:half])
                await self._run(requests[half:], futures[half:])
                return
            _fail(futures, error)
            if isinstance(error, Unreachable):  # or else each group would wait for its own timeout
                self._refuse_waiting(error)
            return
        for future, result in zip(futures, results, strict=True):
            if future.done():
                continue
            if isinstance(result, QuorateError):
                future.set_exception(result)
            else:
                future.set_result(result)

    def _refuse_waiting(self, error: Unreachable) -> None:
        _fail((future for _, future, _, _ in self._waiting), error)
        self._waiting.clear()
        self._waiting_bytes = 0


def _fail[Result](futures: Iterable[asyncio.Future[Result]], error: Exception) -> None:
    for future in futures:
        if not future.done():
            future.set_exception(copy.copy(error))  # callers add their key to the message
