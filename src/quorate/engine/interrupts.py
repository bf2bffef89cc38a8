"""Takes locks in such a way that Ctrl-C cannot leave them held.

Python runs signal handlers when a call of compiled code returns, so one can raise between ``lock.acquire()`` and the
``try`` that releases the lock. It runs none after a step of a compiled iterator. So here an iterator makes the call.

Put a loop that ends with ``if`` into a function of its own. An interrupt at its jump back can miss the ``finally`` or
``with`` around it: python/cpython#130279.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import Any, final

__all__ = ["Holding", "attempt"]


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
    return filter(None, map(acquire, [True], [seconds], strict=True))


@final
class _Exit(property):
    """An ``__exit__`` that is that of another object. A method in Python could be interrupted before its first line."""

    def __call__(self, owner: object, *exception: object) -> Any:  # ExitStack calls it through the class
        return self.__get__(owner)(*exception)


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
