"""Caches in the memory of each process, which an invalidation reaches before it returns."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from types import TracebackType
from typing import Any, NoReturn, Self, final

from quorate._switches import check_switch
from quorate.client.callbacks import refuse_unfinished
from quorate.client.keys import Key
from quorate.errors import InvalidArgument
from quorate.recipes._entries import Load, encode_key
from quorate.recipes.cache_state import CacheKey, CacheState, TaskLoad
from quorate.recipes.callback_checks import check_callback
from quorate.recipes.context import NOT_PICKLED, RecipeContext, TaskRunner
from quorate.recipes.names import Name

__all__ = ["AsyncCache", "CacheStats"]

type Finish = Callable[[Load, object, BaseException | None], None]


@dataclass(frozen=True)
class CacheStats:
    """What a cache has done in this process.

    ``hits`` and ``misses`` count gets. ``evictions`` counts the values that made room for others, and ``size`` those
    in memory. ``is_leased`` is whether the process may answer from memory.
    """

    hits: int
    misses: int
    evictions: int
    size: int
    is_leased: bool


@final
class ThreadLoader:
    """Loads in the thread that has missed first."""

    def __init__(self, function: Callable[[Any], object]) -> None:
        self._function = function

    def caller(self) -> object:
        """Return the running thread."""
        return threading.get_ident()

    def start(self, load: Load, finish: Finish) -> None:
        """Load now. If the thread is interrupted, another caller takes over."""
        load.runner = self.caller()
        try:
            value = self._function(load.key)
            if inspect.iscoroutine(value):
                refuse_unfinished(value)
        except Exception as error:
            finish(load, None, error)
        else:
            finish(load, value, None)


@final
class TaskLoader:
    """Loads in a task of its own, which no caller's cancellation reaches."""

    def __init__(self, function: Callable[[Any], object]) -> None:
        self._function = function
        self._tasks: set[asyncio.Task[None]] = set()

    def caller(self) -> object:
        """Return the running task."""
        return asyncio.current_task()

    def start(self, load: Load, finish: Finish) -> None:
        """Start the task."""

        def ended(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            finish(load, None, asyncio.CancelledError())  # has no effect unless the task was canceled

        task = asyncio.create_task(self._load(load, finish))
        self._tasks.add(task)
        task.add_done_callback(ended)

    async def _load(self, load: Load, finish: Finish) -> None:
        load.runner = self.caller()
        try:
            value = self._function(load.key)
            finish(load, await value if inspect.isawaitable(value) else value, None)
        except Exception as error:
            finish(load, None, error)


def encode_keys(keys: Iterable[CacheKey]) -> list[bytes]:
    """Check and encode several keys."""
    if isinstance(keys, (str, bytes)) or not isinstance(keys, Iterable):
        raise InvalidArgument(f"invalid keys {keys!r:.60}: expected a list of keys; for one key, call invalidate()")
    return [encode_key(key) for key in keys]


@final
class AsyncCache[K: CacheKey, V]:
    """Values that each process loads and keeps for itself, and that are never stale. Made by :meth:`Client.cache`.

    When :meth:`invalidate` returns, no process returns a value whose load began before that call. So a process answers
    from memory only while it has a lease, and otherwise each :meth:`get` loads.

    A key is text, bytes or an integer. An invalidation of ``7`` also drops ``"7"`` and ``b"7"``. Callers share a value,
    so they must not change it.

    asyncio: The loader may be a coroutine function. It runs in a task of its own, which goes on if a caller is
    canceled. So does an invalidation.

    >>> import quorate.aio
    >>> names = {7: "Anna"}
    >>> async with quorate.aio.local() as client:
    ...     users = client.cache("users", names.get)
    ...     before = await users.get(7)
    ...     names[7] = "Ben"
    ...     await users.invalidate(7)
    ...     before, await users.get(7)
    ('Anna', 'Ben')
    """

    __slots__ = ("__weakref__", "_context", "_loader", "_runner", "_state")

    def __init__(
        self, context: RecipeContext, runner: TaskRunner, name: Key, load: TaskLoad[K, V], max_size: int,
        ttl: float | None, lease: float,
    ) -> None:  # fmt: skip
        check_callback("load", load, ("key",), runner.can_await)
        self._state = CacheState(Name(context, "cache", name), self, max_size, ttl, lease)
        self._context = context
        self._runner = runner
        self._loader = TaskLoader(load)

    async def get(self, key: K) -> V:
        """Return the key's value from memory, or else from the loader.

        Concurrent misses share one load. If the loader raises, so do all of them, and nothing is kept. A load that an
        invalidation overtakes is repeated, at most twice.
        """
        entry = self._state.entries.hit(key)
        if entry is None:
            entry = await self._runner.run(self._state.fetch(key, self._loader))
            if entry.error is not None:
                raise entry.error
        if self._runner.is_turn_over(0):  # only asyncio
            await asyncio.sleep(0)
        return entry.value  # type: ignore[no-any-return]

    async def invalidate(self, key: K, *, wait: bool = True, timeout: float | None = None) -> None:
        """Make every process load the key again. Call it after your database has committed the change.

        It returns when each process has confirmed it, or has lost its lease. With ``wait=False``, it returns after its
        commit, and other processes may return the old value for a moment longer.

        ``timeout`` is by default the client's, plus three leases. After an error, other processes may still have the
        old value. The client keeps trying in the background, and the call can be repeated.
        """
        check_switch("wait", wait)
        await self._runner.run(self._state.invalidations.invalidate([encode_key(key)], wait, timeout))

    async def invalidate_many(self, keys: Iterable[K], *, wait: bool = True, timeout: float | None = None) -> None:
        """Like :meth:`invalidate`, for several keys and with one wait."""
        check_switch("wait", wait)
        await self._runner.run(self._state.invalidations.invalidate(encode_keys(keys), wait, timeout))

    async def clear(self, *, wait: bool = True, timeout: float | None = None) -> None:
        """Like :meth:`invalidate`, for all keys."""
        check_switch("wait", wait)
        await self._runner.run(self._state.invalidations.invalidate(None, wait, timeout))

    def stats(self) -> CacheStats:
        """Return the counts of this process. Sends nothing."""
        entries = self._state.entries
        return CacheStats(entries.hits, entries.misses, entries.evictions, len(entries), entries.is_leased)

    async def close(self) -> None:
        """Free the values and end the lease, as closing the client does. Each later get loads."""
        await self._runner.run(self._state.lease.close(self._context.timeout))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    def __reduce__(self) -> NoReturn:
        raise TypeError(NOT_PICKLED)

    def __repr__(self) -> str:
        entries = self._state.entries
        return f"<Cache {self._state.name}, {f'{len(entries)} values' if entries.is_leased else 'no lease'}>"
