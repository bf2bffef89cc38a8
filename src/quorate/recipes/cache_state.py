"""One cache in one process: its memory, its lease and its invalidations, and what a get does when it misses."""

from __future__ import annotations

import itertools
import math
import weakref
from collections.abc import Awaitable, Callable
from typing import Final, Protocol, final

from quorate._process.forks import after_fork
from quorate.backends.reply import Reply
from quorate.client.flow import Flow
from quorate.errors import InvalidArgument, Rejected
from quorate.recipes._entries import Entries, Load, encode_key
from quorate.recipes.cache_lease import CacheLease
from quorate.recipes.invalidations import Invalidations
from quorate.recipes.names import Name, new_token
from quorate.recipes.weak_values import WeakValues

__all__ = ["CacheKey", "CacheState", "Loader", "TaskLoad", "ThreadLoad"]

type CacheKey = str | bytes | int
type TaskLoad[K, V] = Callable[[K], Awaitable[V]]  # a plain function works too, but a union would hide V from mypy
type ThreadLoad[K, V] = Callable[[K], V]

LEASE_SECONDS_MAX: Final = 3600
LOADS_MAX: Final = 3
"""How often one get loads while invalidations keep overtaking it. Without a bound, a busy key would never return."""


class Loader(Protocol):
    """Runs the user's function, in the calling thread or in a task."""

    def caller(self) -> object:
        """Return the running thread or task."""

    def start(self, load: Load, finish: Callable[[Load, object, BaseException | None], None]) -> None:
        """Set the load's ``runner``, load its key, and call ``finish(load, value, error)``."""


@final
class CacheState:
    """The state of a cache. Its lease ends when ``owner`` is collected. All threads may call the methods."""

    def __init__(
        self, name: Name, owner: object, max_size: int, ttl: float | None, lease: float,
        clock: Callable[[], float] | None = None,
    ) -> None:  # fmt: skip
        if isinstance(max_size, bool) or not isinstance(max_size, int) or not 0 < max_size < 1 << 62:
            raise InvalidArgument(f"invalid max_size {max_size!r}: expected a number of values above 0")
        for option, value in (("ttl", math.inf if ttl is None else ttl), ("lease", lease)):
            if isinstance(value, bool) or not isinstance(value, (int, float)) or not value > 0:
                raise InvalidArgument(f"invalid {option} {value!r}: expected a number of seconds above 0")
        shortest, longest = name.context.backend.capabilities.ttl_range
        if lease > min(longest, LEASE_SECONDS_MAX):
            raise InvalidArgument(
                f"invalid lease {lease!r}: expected at most {min(longest, LEASE_SECONDS_MAX):g} seconds"
            )
        self.name: Final = name
        self._owner: Final = weakref.ref(owner)
        self._max_size: Final = max_size
        self._ttl: Final = math.inf if ttl is None else ttl
        self._lease_seconds: Final = max(lease, shortest)
        self._clock: Final = clock
        self.begin()
        _states[id(self)] = self

    def begin(self) -> None:
        """Begin empty. A forked child has neither its parent's lease nor its loads."""
        writer, owner = new_token(), self._owner
        self.entries = Entries(self._max_size, self._ttl, self._clock)
        self.lease = CacheLease(self.name, self.entries, self._lease_seconds, writer, lambda: owner() is not None)
        self.invalidations = Invalidations(self.name, self.entries, self.lease, writer)

    def fetch(self, key: CacheKey, loader: Loader) -> Flow[Load]:
        """Return a load that has ended, and whose outcome the caller may return."""
        encode_key(key)  # a key that could not be invalidated must not be kept
        entries = self.entries
        first_number = entries.loads_begun

        def finish(load: Load, value: object, error: BaseException | None) -> None:
            if (reply := entries.finish(load, value, error)) is not None:
                reply.set(None)

        for attempt in itertools.count(1):
            if not entries.is_leased:
                yield from self.lease.request()
            own = Load(key, Reply())
            try:
                if (load := entries.join(own)) is own:
                    loader.start(own, finish)
                elif load.runner is not None and load.runner == loader.caller():
                    raise Rejected(f"the loader of the cache {self.name} gets the key {key!r}, which it is loading")
            except BaseException as error:
                finish(own, None, error)
                raise
            if (reply := load.reply) is not None:
                yield reply
            if entries.accepts(load, first_number, attempt >= LOADS_MAX):
                break
        return load


_states: Final[WeakValues[int, CacheState]] = WeakValues()


def _begin_in_child() -> None:
    for state in _states.values():
        state.begin()


after_fork(_begin_in_child)
