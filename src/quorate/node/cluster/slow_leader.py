"""Decides whether a slow leader hands over, and to which voter. It reads no clock, and does nothing itself.

The leader collects a report from each voter in rounds (``speeds.pxi``). From one round, :func:`delays_of` estimates how
long a write would take if a given voter led. That includes the partners that the voter needs for a majority, so nothing
is gained if all nodes are slow. :func:`judge` asks for a move when the same voter has been much faster in several
rounds in a row, unless the last move was too recent. Times are seconds.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final, Literal, NamedTuple, TypeAlias

__all__ = ["Cause", "Evidence", "Move", "Report", "Round", "judge"]

Cause: TypeAlias = Literal["process", "disk", "link"]

GAIN_MIN: Final = 0.010
FACTOR_MIN: Final = 4
"""A voter is much faster if it would save so much time, and also be so many times as fast."""
ROUNDS_MIN: Final = 7
"""A pause, however long it is, spoils fewer rounds in a row."""
BUSY_SHARE: Final = 0.15
"""A leader whose loop uses more of a core is late because of its work, which would move with the leadership."""
BUSY_BYTES_PER_SECOND: Final = 4 << 20
"""The same holds for the round trips of a leader that sends more."""
SYNC_MEMORY: Final = 1.0
"""A disk that has completed no sync in a round counts as it did before, for so long."""
WAIT_FIRST: Final = 10.0
WAIT_FACTOR: Final = 4
WAIT_MAX: Final = 3600.0
"""The time between two moves grows by the factor with each move in a row."""
SPELL_GAP: Final = 5.0
"""A leader that is slow again within this time is still in the same spell, even if it is another node."""


@dataclass(frozen=True)
class Report:
    """What a voter has measured in one round."""

    lateness: float
    """The mean time by which its loop ran late."""
    sync: float
    """The mean time of a sync of its log; 0 if it completed none."""
    trips: Mapping[int, float]
    """The shortest round trip to each voter that has answered it."""
    is_durable: bool = True
    is_healthy: bool = True
    """Whether it keeps up with the log, and has room for more."""
    moves: int = 0
    """How many moves in a row there had been when it last handed over, including that one."""
    moved_ago: float = 0.0


@dataclass(frozen=True)
class Round:
    """What a leader knows at the end of a round."""

    leader: int
    term: int
    at: float
    reports: Mapping[int, Report | None]
    """For each voter, including the leader. None if it is silent, has only begun to measure, or is too old for that."""
    busy_share: float = 0.0
    bytes_per_second: float = 0.0


class _LastMove(NamedTuple):
    at: float
    moves: int
    mover: int


@dataclass(frozen=True)
class Evidence:
    """What a leader remembers of earlier rounds."""

    term: int = 0
    at: float = -math.inf
    faster: Mapping[int, int] = field(default_factory=dict)
    """For each voter that is much faster, in how many rounds in a row."""
    slow_since: float = -math.inf
    slow_until: float = -math.inf
    syncs: Mapping[int, tuple[float, float]] = field(default_factory=dict)
    """The last mean sync of each voter, and the time of that round."""
    last_move: _LastMove | None = None
    """The newest move that a voter has reported, in any term. That voter may miss a round, or restart."""


class Move(NamedTuple):
    """The decision to hand over."""

    target: int
    cause: Cause
    delay: float
    target_delay: float
    """The estimates for a write with this leader, and with the target."""
    moves: int
    """How many moves in a row this one makes."""


def judge(evidence: Evidence, round: Round) -> tuple[Evidence, Move | None]:
    """Return the evidence for the next round, and the move to make now, if there is one."""
    if round.term != evidence.term or round.at - evidence.at > SPELL_GAP:
        evidence = Evidence(round.term, last_move=evidence.last_move)
    evidence = replace(evidence, last_move=_find_last_move(evidence.last_move, round))
    syncs = {id: last for id, last in evidence.syncs.items() if round.at - last[1] <= SYNC_MEMORY}
    syncs |= {id: (report.sync, round.at) for id, report in round.reports.items() if report and report.sync}
    round = _without_load(round, {id: sync for id, (sync, _) in syncs.items()})
    own = delays_of(round.leader, round)
    gains = _much_faster(round, sum(own.values()))
    evidence = replace(evidence, at=round.at, syncs=syncs, faster={id: evidence.faster.get(id, 0) + 1 for id in gains})
    if not gains:
        return evidence, None
    is_new_spell = round.at - evidence.slow_until > SPELL_GAP
    evidence = replace(evidence, slow_since=round.at if is_new_spell else evidence.slow_since, slow_until=round.at)
    proven = [id for id in gains if evidence.faster[id] >= ROUNDS_MIN]
    moves = _next_move(evidence, round)
    if not proven or not moves:
        return evidence, None
    target = min(proven, key=gains.__getitem__)
    move = Move(target, _main_cause(own), sum(own.values()), gains[target], moves)
    return replace(evidence, faster={}), move


def delays_of(voter: int, round: Round) -> dict[Cause, float]:
    """Estimate the parts of a write's time if this voter led. The link is infinite if it reaches no majority."""
    own = round.reports[voter]
    partners = []
    for id, other in round.reports.items():
        if own and id != voter and id in own.trips:
            # A voter that has no report yet only shows its round trip.
            lateness, sync = (other.lateness, other.sync) if other else (0.0, 0.0)
            partners.append((lateness + sync + own.trips[id], lateness, sync, own.trips[id]))
    needed = len(round.reports) // 2
    if own is None or not 0 < needed <= len(partners):
        return {"link": math.inf}
    _, lateness, sync, trip = sorted(partners)[needed - 1]
    return {"process": own.lateness + lateness, "disk": max(own.sync, sync), "link": trip}


def _main_cause(delays: dict[Cause, float]) -> Cause:
    """Return the largest part. A round trip includes the time for which a process was stopped, so that is left out."""
    parts: dict[Cause, float] = {**delays, "link": delays["link"] - delays.get("process", 0.0)}
    return max(parts, key=parts.__getitem__)


def _without_load(round: Round, syncs: Mapping[int, float]) -> Round:
    """Return the round with these syncs, and without the times that the leader's own work may explain."""
    is_busy = round.busy_share >= BUSY_SHARE
    is_sending = is_busy or round.bytes_per_second >= BUSY_BYTES_PER_SECOND
    reports = {
        id: report
        and replace(
            report,
            lateness=0.0 if is_busy else report.lateness,
            sync=syncs.get(id, 0.0),
            trips=dict.fromkeys(report.trips, 0.0) if is_sending else report.trips,
        )
        for id, report in round.reports.items()
    }
    return replace(round, reports=reports)


def _much_faster(round: Round, delay: float) -> dict[int, float]:
    """Return the estimates for the voters that could take over, and would be much faster than ``delay``."""
    own = round.reports[round.leader]
    if own is None or math.isinf(delay):
        return {}  # a leader without a majority is a case for an election
    estimates = {
        id: sum(delays_of(id, round).values())
        for id, report in round.reports.items()
        if id != round.leader and report and report.is_healthy and (report.is_durable or not own.is_durable)
    }
    return {id: other for id, other in estimates.items() if delay >= max(other + GAIN_MIN, other * FACTOR_MIN)}


def _find_last_move(known: _LastMove | None, round: Round) -> _LastMove | None:
    """Return the newest move among the known one and those in the reports."""
    moves = {known.mover: known} if known else {}
    for id, report in round.reports.items():
        if report and report.moves:
            moves[id] = _LastMove(round.at - report.moved_ago, report.moves, id)
    return max(moves.values(), default=None)


def _next_move(evidence: Evidence, round: Round) -> int:
    """Return how many moves in a row a move would make now, or 0 if it has to wait for the last one."""
    if evidence.last_move is None:
        return 1
    at, moves, mover = evidence.last_move
    ago = round.at - at
    # A leader that has been slow ever since it took over from a slow one shows that the slowness follows the leader.
    has_followed = mover != round.leader and evidence.slow_since - at < SPELL_GAP
    wait = WAIT_MAX if has_followed else min(WAIT_FIRST * WAIT_FACTOR ** (moves - 1), WAIT_MAX)
    if ago < wait:
        return 0
    return min(moves + 1, 255) if ago < WAIT_FACTOR * wait else 1
