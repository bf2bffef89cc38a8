"""Whether a member can help a majority: it stays up, stores entries, and reaches the voters.

Each node finds out whom it does not reach, and shows that on its card. The leader keeps the history of each member.
This file only measures; `policy.py` draws the conclusions.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Final, final

from quorate.node.autopilot.documents import Card
from quorate.node.autopilot.host import View

__all__ = ["History", "Links", "find_cuts"]

STEADY_SECONDS: Final = (0.3, 1.0, 5.0, 20.0, 60.0)
"""How long a learner must have answered before it becomes a voter, by the number of its recent absences."""
FORGIVE_SECONDS: Final = 300.0
"""The absences of a node are forgotten when it has neither gone nor come for this long."""
FLAPPING_ABSENCES: Final = 3
RECONNECT_SECONDS: Final = 1.0
"""A ready node does not mention a connection that is back within this time."""


@final
class Links:
    """The members to which this node has no connection."""

    def __init__(self) -> None:
        self._lost_at: dict[int, float] = {}

    @property
    def is_broken(self) -> bool:
        """Whether a connection was missing at the last look, so that the node should look again soon."""
        return bool(self._lost_at)

    def unreached(self, view: View, now: float, *, is_ready: bool) -> tuple[int, ...]:
        """Return the ids for the card. Two learners need no connection, so a death changes only a few cards."""
        self._lost_at = {
            member.id: self._lost_at.get(member.id, now)
            for member in view.membership.members
            if member.id in view.unconnected and (view.standing == "voter" or member.role != "learner")
        }
        return tuple(sorted(id for id, at in self._lost_at.items() if not is_ready or now - at >= RECONNECT_SECONDS))


def find_cuts(cards: Mapping[int, Card], heard: Collection[int], voters: Collection[int]) -> dict[int, frozenset[int]]:
    """Return for each member in ``heard`` the voters in ``heard`` with which it cannot exchange messages.

    An election needs both directions, so it does not matter which of the two has noticed.
    """
    cuts: dict[int, set[int]] = {id: set() for id in heard}
    for id in heard:
        for other in cards[id].unreached if id in cards else ():
            if other in cuts:
                cuts[id].add(other)
                cuts[other].add(id)
    return {id: frozenset(others.intersection(voters)) for id, others in cuts.items()}


@final
class History:
    """How reliably one node has served this leader.

    Its trouble is summed up as a debt, which grows while it has trouble and shrinks as fast while it has none. So a
    debt that has lasted for ``replace_after`` means trouble for most of that time.
    """

    def __init__(self, replace_after: float, now: float) -> None:
        self.answers = False
        self.first_index = 0
        """The end of the leader's log when the node began to answer."""
        self.absences = 0
        self.arrived_at = -math.inf
        self._replace_after = replace_after
        self._changed_at = now  # when it last came or went
        self._run: int | None = None
        self._is_leaving = False
        self._is_voter = False
        self._has_trouble, self._trouble_changed_at = False, now
        self._debt, self._debt_since, self._counted_at = 0.0, now, now
        self._before_absence: tuple[int, float] | None = None  # the absences and the debt, if this run has been away

    def inherit(self, failing_seconds: float, now: float) -> None:
        """Continue the count of an earlier leader for a voter."""
        self._is_voter, self._debt_since = True, now - failing_seconds
        self._debt = min(failing_seconds, self._replace_after / 2)

    def note_answers(self, answers: bool, last_index: int, now: float) -> None:
        """Take whether the node answers as a member."""
        if answers == self.answers:
            if now - self._changed_at >= FORGIVE_SECONDS:
                self.absences = 0
            return
        if not answers:
            self._before_absence = self.absences, self._debt
            self.absences = 0 if self._is_leaving else self.absences + 1
        self.answers, self.first_index, self._changed_at = answers, last_index, now

    def note_card(self, card: Card) -> None:
        """Take the node's newest card. Neither a stop in order nor a change of its process is held against it."""
        if self._run is not None and card.run != self._run:
            if self._is_leaving:
                self._debt = 0.0
            elif card.is_continued and self._before_absence is not None:
                absences, debt = self._before_absence
                self.absences, self._debt = min(self.absences, absences), min(self._debt, debt)
            self._before_absence = None
        self._run, self._is_leaving = card.run, card.is_leaving

    def note_trouble(self, has_trouble: bool, now: float, *, is_voter: bool) -> None:
        """Take whether the node is silent, behind, or cut from a voter."""
        elapsed = now - self._counted_at
        self._debt = min(max(self._debt + (elapsed if self._has_trouble else -elapsed), 0.0), self._replace_after / 2)
        if is_voter != self._is_voter:
            if self.answers and self._is_voter and self.is_failing(now):  # it must not be promoted again at once
                self.absences += 1
            self._is_voter, self._debt = is_voter, 0.0
        if not self._debt:
            self._debt_since = now
        if has_trouble != self._has_trouble:
            self._has_trouble, self._trouble_changed_at = has_trouble, now
        self._counted_at = now

    def trouble_seconds(self, now: float) -> float:
        """Return for how long the present trouble has lasted, without the time in which the node was away."""
        return now - max(self._trouble_changed_at, self._changed_at) if self._has_trouble else 0.0

    def failing_seconds(self, now: float) -> float:
        """Return for how long the node has had trouble for most of the time, or 0 if it has none now."""
        return now - self._debt_since if self._has_trouble else 0.0

    def is_failing(self, now: float) -> bool:
        """Return whether the node has trouble now, and has had some for most of ``replace_after``."""
        return self.failing_seconds(now) >= self._replace_after

    def is_steady(self, now: float) -> bool:
        """Return whether the node has answered for long enough to become a voter."""
        since = max(self._changed_at, self._trouble_changed_at) if self.absences else self._changed_at
        return now - since >= STEADY_SECONDS[min(self.absences, len(STEADY_SECONDS) - 1)]

    def is_flapping(self, now: float) -> bool:
        """Return whether the node keeps disconnecting, and is away for longer than it stays."""
        return self.absences >= FLAPPING_ABSENCES and self._debt > 0 and not self.is_steady(now)

    def is_obsolete(self, now: float) -> bool:
        """Return whether nothing is held against a node that has left."""
        return not self.answers and now - self._changed_at >= FORGIVE_SECONDS
