"""Decides whether to wait for a process that has lost its session, or to give its attempts away. Pure.

The first line that applies decides::

    sign of life    time                                                verdict
    ended           any                                                 give away
    any             less than two leases since joining became possible  rejoining
    silent          any                                                 give away
    any             frozen_seconds have passed                          give away
    unknown         any                                                 unknown
    alive           the attempt's time limit has passed                 overdue
    alive           otherwise                                           frozen

"Overdue" gives up one attempt, and "give away" gives up all attempts of the process. The other verdicts are reasons to
wait.
"""

from __future__ import annotations

import math
from typing import Final, Literal, NamedTuple, TypeAlias, final

from quorate.app.core.records.processes import LifeSign, WorkerProcess

__all__ = ["Evidence", "JoinableTime", "Verdict", "decide"]

REJOIN_LEASES: Final = 2
STALL_SECONDS: Final = 1.0
"""The longest normal gap between two checks of an absent process. A longer gap means that this worker was frozen."""

Verdict: TypeAlias = Literal["rejoining", "unknown", "frozen", "overdue", "give away"]


class Evidence(NamedTuple):
    """What a worker knows about an absent process. The durations are measured locally, so clocks need not agree."""

    sign: LifeSign
    absent_seconds: float
    """For how long the process has had no session."""
    joinable_seconds: float
    """For how long the process could certainly have rejoined, because there was no outage.

    The time before the watching worker itself joined does not count.
    """


@final
class JoinableTime:
    """Adds up the time in which an absent process could have joined, as far as the watching worker can tell.

    An outage resets the time to zero. A stall of the watching worker also breaks its contact with the cluster, but only
    pauses the time. Otherwise a worker whose tasks often hold the GIL would never take over from a dead worker.
    """

    def __init__(self, lease: float, now: float) -> None:
        self._lease = lease
        self._seconds = 0.0
        self._checked_at, self._stalled_at = now, -math.inf

    def measure(self, now: float, contact_seconds: float) -> float:
        """Return ``Evidence.joinable_seconds``, given for how long the watching worker has had unbroken contact."""
        gap, self._checked_at = now - self._checked_at, now
        if gap > STALL_SECONDS:
            self._stalled_at = now
        if contact_seconds > gap:
            self._seconds += gap
        elif now > self._stalled_at + self._lease:
            self._seconds = 0.0
        return max(self._seconds, contact_seconds) if contact_seconds else 0.0


def decide(process: WorkerProcess, evidence: Evidence, time_limit: float = math.inf) -> Verdict:
    """Return the verdict on an absent process, or on one of its attempts that has this ``time_limit``."""
    if evidence.sign == "ended":
        return "give away"
    if evidence.joinable_seconds < REJOIN_LEASES * process.lease:
        return "rejoining"
    waited_seconds = min(evidence.absent_seconds, evidence.joinable_seconds)  # excludes the time of an outage
    if evidence.sign == "silent" or waited_seconds >= process.frozen_seconds:
        return "give away"
    if evidence.sign == "unknown":
        return "unknown"
    # The start time of an attempt is not stored. But no attempt begins without a session, so each attempt is at least
    # as old as the absence.
    return "overdue" if evidence.absent_seconds >= time_limit else "frozen"
