"""Takes locks in such a way that Ctrl-C cannot leave them held.

Python runs signal handlers when a call of compiled code returns, so one can raise between ``lock.acquire()`` and the
``try`` that releases the lock. It runs none after a step of a compiled iterator. So here an iterator makes the call.

Put a loop that ends with ``if`` into a function of its own. From Python 3.12 on, an interrupt at its jump back can miss
the ``finally`` or ``with`` around it: python/cpython#130279.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from itertools import repeat, starmap
from operator import attrgetter
from typing import Any, Final, TypeVar, cast, final

__all__ = ["Holding", "attempt", "guarded"]

M = TypeVar("M")

_WITH_HAS_A_GAP: Final = sys.version_info[:2] == (3, 14)
"""Whether a signal handler can also run between ``__enter__`` and its block: python/cpython#148874."""


def attempt(acquire: Callable[[bool, float], bool], seconds: float) -> Iterator[bool]:
    """Return an iterator that waits for a lock, and yields once if it gets it. Use it inside the ``try``.

    >>> import threading
    >>> lock, taken = threading.Lock(), []
    >>> try:
    ...     taken += attempt(lock.acquire, 1.0)
    ... finally:
    ...     if taken:
    ...         lock.release()
    """
    return filter(None, map(acquire, [True], [seconds]))


def guarded(manager: M) -> M:
    """Return a compiled context manager, such as a lock, in a form that ``with`` always exits. Use it only there."""
    return cast(M, _Guarded(manager)) if _WITH_HAS_A_GAP else manager


@final
class _Exit(property):
    """An ``__exit__`` that is that of another object. A method in Python could be interrupted before its first line."""

    def __call__(self, owner: object, *exception: object) -> Any:  # ExitStack calls it through the class
        return self.__get__(owner)(*exception)


@final
class _Guarded:
    __slots__ = ("_entries", "_exit")

    def __init__(self, manager: Any) -> None:
        self._entries: Iterator[Any] = starmap(manager.__enter__, repeat(()))
        self._exit = manager.__exit__

    def __enter__(self) -> Any:
        for value in self._entries:
            return value
        raise StopIteration  # the loop ends only if the manager has raised this

    __exit__ = _Exit(attrgetter("_exit"))


@final
class Holding:
    """Holds a lock during a ``with`` block. While it waits, it calls ``waits`` every ``seconds``, which may raise."""

    __slots__ = ("_lock", "_seconds", "_waits")

    def __init__(self, lock: Any, seconds: float, waits: Callable[[], None]) -> None:
        self._lock, self._seconds, self._waits = lock, seconds, waits

    def __enter__(self) -> None:
        while True:
            for _ in attempt(self._lock.acquire, self._seconds):
                return
            self._waits()

    __exit__: Callable[..., None] = _Exit(attrgetter("_lock.__exit__"))
