"""Decides whether to wait for a process that has lost its session, or to give its attempts away. Pure.

The first line that applies decides::

    sign of life    time                                                verdict
    ended           any                                                 give away
    any             less than two leases since joining became possible  rejoining
    unknown         any                                                 unknown
    silent          any                                                 give away
    alive           frozen_seconds have passed                          give away
    alive           the attempt's time limit has passed                 overdue
    alive           otherwise                                           frozen

"Overdue" gives up one attempt, and "give away" all of that process. The other verdicts are reasons to wait.
"""

from __future__ import annotations

import math
from typing import Final, Literal, NamedTuple, TypeAlias

from quorate.app.core.records.processes import Sign, WorkerProcess

__all__ = ["Evidence", "Verdict", "decide"]

RETURN_LEASES: Final = 2

Verdict: TypeAlias = Literal["rejoining", "unknown", "frozen", "overdue", "give away"]


class Evidence(NamedTuple):
    """What one worker knows of an absent process. It has measured the durations itself, so no clocks have to agree."""

    sign: Sign
    absent_seconds: float
    """For how long the process has had no session."""
    joinable_seconds: float
    """For how long there has certainly been no outage. A worker knows nothing of the time before it joined."""


def decide(process: WorkerProcess, evidence: Evidence, time_limit: float = math.inf) -> Verdict:
    """Return the verdict on an absent process, or on one of its attempts that has this ``time_limit``."""
    if evidence.sign == "ended":
        return "give away"
    if evidence.joinable_seconds < RETURN_LEASES * process.lease:
        return "rejoining"
    if evidence.sign == "unknown":
        return "unknown"
    waited_seconds = min(evidence.absent_seconds, evidence.joinable_seconds)  # an outage counts against nobody
    if evidence.sign == "silent" or waited_seconds >= process.frozen_seconds:
        return "give away"
    # The start of an attempt is not stored. But none begins without a session, so it is at least as old as the absence.
    return "overdue" if evidence.absent_seconds >= time_limit else "frozen"
