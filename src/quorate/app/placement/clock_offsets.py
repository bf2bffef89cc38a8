"""How far the wall clocks of other workers are ahead of this worker's. Pure; ``health/clocks.py`` measures them.

A run's timestamps come from its owner's clock. Other workers convert them before comparing them with their own time.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable
from typing import Final, final

from quorate.app.core._core import slot_of
from quorate.app.placement.table import Table

__all__ = ["ClockOffsets", "owner_of"]


def owner_of(table: Table, component: str, key: bytes) -> str:
    """Return the name of the worker that owns a key, or an empty string."""
    declaration = table.declarations.get(component)
    claim = None if declaration is None else table.claim(component, slot_of(key, declaration.slots))
    return "" if claim is None else claim.worker


@final
class ClockOffsets:
    """How many seconds each worker's clock is ahead of this worker's. An unknown clock has the offset 0."""

    def __init__(self) -> None:
        self.by_worker: dict[str, float] = {}
        self.lowest = self.highest = self.median = 0.0
        """The minimum, maximum and lower median of all offsets, including this worker's own offset of 0."""
        self.listeners: Final[list[Callable[[], None]]] = []
        """Called after each change."""

    def replace(self, by_worker: dict[str, float]) -> None:
        """Set the offsets of all known clocks."""
        has_changed = any(offset for _, offset in self.by_worker.items() ^ by_worker.items())
        self.by_worker, offsets = by_worker, [0.0, *by_worker.values()]
        self.lowest, self.highest, self.median = min(offsets), max(offsets), statistics.median_low(offsets)
        for listener in self.listeners if has_changed else ():
            listener()

    def of(self, worker: str) -> float:
        """Return the offset of a worker."""
        return self.by_worker.get(worker, 0.0)
