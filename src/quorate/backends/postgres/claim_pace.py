"""Decides how soon a client reads the claims that the workers of an app have changed. Pure.

When workers join or leave a large fleet, many of them commit claims, and every process is notified of each commit. One
read returns all changes since the previous read, so a short pause saves most of these reads. A former owner redirects
its callers meanwhile. A dead worker cannot do that, so there are no pauses while its slots get new owners.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, final

from quorate.backends.interpreter import CLAIM_KEY
from quorate.backends.service import KeyRow

__all__ = ["ClaimPace"]

UNPACED_SESSIONS: Final = 24
"""Up to this many sessions in the database, clients never pause. A worker has two."""
PAUSE_SECONDS_PER_SESSION: Final = 0.005
"""The pause for each further session."""
PAUSE_SECONDS_MAX: Final = 0.5
PROMPT_READS: Final = 4
"""How many reads need no pause after a quiet time."""
FAILOVER_SECONDS: Final = 5.0
"""How long there are no pauses after a session with claims has ended."""


@final
class ClaimPace:
    """A token bucket for one client's reads."""

    def __init__(self) -> None:
        self._full_at = self._failover_at = -math.inf

    def reserve_read(self, now: float, session_count: int) -> float:
        """Take a token, and return the seconds until the read may begin."""
        if session_count <= UNPACED_SESSIONS or now < self._failover_at + FAILOVER_SECONDS:
            return 0.0
        pause = min((session_count - UNPACED_SESSIONS) * PAUSE_SECONDS_PER_SESSION, PAUSE_SECONDS_MAX)
        # The debt is at most one token, because a read for another reason may have replaced the reserved one.
        empty_at = now + PROMPT_READS * pause
        self._full_at = min(max(self._full_at, now), empty_at) + pause
        return max(self._full_at - empty_at, 0.0)

    def note_changes(self, rows: Sequence[KeyRow], now: float) -> bool:
        """Return whether changes begin a failover. Only the end of a session deletes claims along with other keys."""
        deleted = {
            (row.mod_revision, bool(CLAIM_KEY.search(row.key))) for row in rows if row.session and not row.version
        }
        if is_failover := any(is_claim and (revision, False) in deleted for revision, is_claim in deleted):
            self._failover_at = now
        return is_failover
