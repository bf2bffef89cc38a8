"""A table of weak references that runs no code when a value is collected.

`weakref.WeakValueDictionary` removes its entries in a callback. A signal handler may run inside that callback, where
Python ignores exceptions, so a program that takes many locks would sometimes survive Ctrl-C or ``sys.exit()``.
"""

from __future__ import annotations

import weakref
from typing import Final, Generic, TypeVar, final

__all__ = ["WeakValues"]

K = TypeVar("K")
V = TypeVar("V")

SWEEP_MIN: Final = 64
"""Fewest new entries between two sweeps."""


@final
class WeakValues(Generic[K, V]):
    """Maps keys to values without keeping the values alive. All threads and signal handlers may use it.

    Dead entries are removed whenever the table has doubled. Their keys live until then, so keep them small.
    """

    def __init__(self) -> None:
        self._references: Final[dict[K, weakref.ref[V]]] = {}
        self._sweep_at = SWEEP_MIN

    def get(self, key: K) -> V | None:
        """Return the value of a key, or None if there is none or it was collected."""
        reference = self._references.get(key)
        return None if reference is None else reference()

    def values(self) -> list[V]:
        """Return the values that are alive."""
        return [value for reference in self._references.copy().values() if (value := reference()) is not None]

    def clear(self) -> None:
        """Forget all values."""
        self._references.clear()

    def __setitem__(self, key: K, value: V) -> None:
        self._references[key] = weakref.ref(value)
        if len(self._references) > self._sweep_at:
            self._sweep()

    def _sweep(self) -> None:
        for key in self._references.copy():
            if self.get(key) is None:
                reference = self._references.pop(key, None)
                if reference is not None and reference() is not None:  # another thread has just set it
                    self._references.setdefault(key, reference)
        self._sweep_at = 2 * len(self._references) + SWEEP_MIN
