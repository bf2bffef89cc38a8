"""Classes for threads. Generated from recipes/cache.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

from collections.abc import Iterable
from types import TracebackType
from typing import NoReturn, Self, final

from quorate._switches import check_switch
from quorate.client.keys import Key
from quorate.recipes._entries import encode_key
from quorate.recipes.cache import CacheStats, ThreadLoader, encode_keys
from quorate.recipes.cache_state import CacheKey, CacheState, ThreadLoad
from quorate.recipes.callback_checks import check_callback
from quorate.recipes.context import NOT_PICKLED, RecipeContext, ThreadRunner
from quorate.recipes.names import Name

__all__ = ["Cache"]


@final
class Cache[K: CacheKey, V]:
    """Values that each process loads and keeps for itself, and that are never stale. Made by :meth:`Client.cache`.

    When :meth:`invalidate` returns, no process returns a value whose load began before that call. So a process answers
    from memory only while it has a lease, and otherwise each :meth:`get` loads.

    A key is text, bytes or an integer. An invalidation of ``7`` also drops ``"7"`` and ``b"7"``. Callers share a value,
    so they must not change it.

    >>> import quorate
    >>> names = {7: "Anna"}
    >>> with quorate.local() as client:
    ...     users = client.cache("users", names.get)
    ...     before = users.get(7)
    ...     names[7] = "Ben"
    ...     users.invalidate(7)
    ...     before, users.get(7)
    ('Anna', 'Ben')
    """

    __slots__ = ("__weakref__", "_context", "_loader", "_runner", "_state")

    def __init__(
        self, context: RecipeContext, runner: ThreadRunner, name: Key, load: ThreadLoad[K, V], max_size: int,
        ttl: float | None, lease: float,
    ) -> None:  # fmt: skip
        check_callback("load", load, ("key",), runner.can_await)
        self._state = CacheState(Name(context, "cache", name), self, max_size, ttl, lease)
        self._context = context
        self._runner = runner
        self._loader = ThreadLoader(load)

    def get(self, key: K) -> V:
        """Return the key's value from memory, or else from the loader.

        Concurrent misses share one load. If the loader raises, so do all of them, and nothing is kept. A load that an
        invalidation overtakes is repeated, at most twice.
        """
        entry = self._state.entries.hit(key)
        if entry is None:
            entry = self._runner.run(self._state.fetch(key, self._loader))
            if entry.error is not None:
                raise entry.error
        return entry.value  # type: ignore[no-any-return]

    def invalidate(self, key: K, *, wait: bool = True, timeout: float | None = None) -> None:
        """Make every process load the key again. Call it after your database has committed the change.

        It returns when each process has confirmed it, or has lost its lease. With ``wait=False``, it returns after its
        commit, and other processes may return the old value for a moment longer.

        ``timeout`` is by default the client's, plus three leases. After an error, other processes may still have the
        old value. The client keeps trying in the background, and the call can be repeated.
        """
        check_switch("wait", wait)
        self._runner.run(self._state.invalidations.invalidate([encode_key(key)], wait, timeout))

    def invalidate_many(self, keys: Iterable[K], *, wait: bool = True, timeout: float | None = None) -> None:
        """Like :meth:`invalidate`, for several keys and with one wait."""
        check_switch("wait", wait)
        self._runner.run(self._state.invalidations.invalidate(encode_keys(keys), wait, timeout))

    def clear(self, *, wait: bool = True, timeout: float | None = None) -> None:
        """Like :meth:`invalidate`, for all keys."""
        check_switch("wait", wait)
        self._runner.run(self._state.invalidations.invalidate(None, wait, timeout))

    def stats(self) -> CacheStats:
        """Return the counts of this process. Sends nothing."""
        entries = self._state.entries
        return CacheStats(entries.hits, entries.misses, entries.evictions, len(entries), entries.is_leased)

    def close(self) -> None:
        """Free the values and end the lease, as closing the client does. Each later get loads."""
        self._runner.run(self._state.lease.close(self._context.timeout))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __reduce__(self) -> NoReturn:
        raise TypeError(NOT_PICKLED)

    def __repr__(self) -> str:
        entries = self._state.entries
        return f"<Cache {self._state.name}, {f'{len(entries)} values' if entries.is_leased else 'no lease'}>"
