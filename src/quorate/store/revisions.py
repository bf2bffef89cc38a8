"""The clock that keeps revisions, and so tokens, from going back.

Wherever history may have been lost, the revision first moves up to the clock. A commit takes longer than a tick, so
every lost revision is below the clock. Nodes and PostgreSQL use the same unit, so their tokens are comparable.
"""

from __future__ import annotations

import time
from typing import Final

__all__ = ["CLOCK_MAX", "TICKS_PER_SECOND", "revision_clock"]

TICKS_PER_SECOND: Final = 1_000_000
"""The clock counts microseconds since 1970."""
CLOCK_MAX: Final = 2**53 - 2**50
"""The clock counts only up to the year 2219, so that tokens stay below 2**53 even if it is absurdly wrong."""


def revision_clock() -> int:
    """Return the revision that corresponds to the present time."""
    return min(int(time.time() * TICKS_PER_SECOND), CLOCK_MAX)
