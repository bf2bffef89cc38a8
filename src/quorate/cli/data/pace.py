"""The pace at which a backup or a digest reads the store of a node, so that the node's clients hardly notice it."""

from __future__ import annotations

import math
import time
from typing import Final

__all__ = ["Pace"]

BYTES_PER_SECOND: Final = 32 << 20
BUSY_SECONDS: Final = 0.25
"""A cluster counts as in use for so long after it has applied an entry."""


class Pace:
    """Spreads small steps evenly while the cluster is in use. An idle cluster is read at full speed.

    >>> pace = Pace()
    >>> pace.pause_after(1 << 20, applied=7, now=1.0), pace.pause_after(1 << 20, applied=8, now=1.0)
    (0.0, 0.03125)
    >>> pace.pause_after(1 << 20, applied=8, now=2.0)
    0.0
    """

    def __init__(self) -> None:
        self._applied: int | None = None
        self._busy_until = -math.inf
        self._began_at = -math.inf

    def pause_after(self, size: int, *, applied: int, now: float) -> float:
        """Return the seconds to wait after a step of ``size`` bytes, at which the node had applied this index."""
        if self._applied not in (None, applied):
            self._busy_until = now + BUSY_SECONDS
        self._applied = applied
        pause = max(0.0, self._began_at + size / BYTES_PER_SECOND - now) if now < self._busy_until else 0.0
        self._began_at = now + pause
        return pause

    def wait(self, size: int, applied: int) -> None:
        """Wait for as long as :meth:`pause_after` says."""
        if pause := self.pause_after(size, applied=applied, now=time.monotonic()):
            time.sleep(pause)
