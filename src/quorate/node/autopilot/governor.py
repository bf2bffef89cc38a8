"""The leader's part: it measures the health of the members over time, and carries out what the policy decides.

A governor lives for one term, so a new leader counts everything from its own election.
"""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass
from typing import Final, final

from quorate.limits import MEMBERS_MAX
from quorate.node.autopilot import policy
from quorate.node.autopilot.discovery import CALM_SECONDS, EAGER_SECONDS, Discovery
from quorate.node.autopilot.documents import Card
from quorate.node.autopilot.host import Host, View
from quorate.node.autopilot.settings import Settings
from quorate.node.cluster.membership import MemberStatus

__all__ = ["FRESH_SECONDS", "Governor"]

FRESH_SECONDS: Final = 1.0
"""A card of this age is as good as a new one."""
STEADY_SECONDS: Final = (0.3, 1.0, 5.0, 20.0, 60.0)
"""How long a learner must have answered before it gets a vote, by the number of its recent absences."""
FORGIVE_SECONDS: Final = 300.0
"""The absences of a node are forgotten when it has neither gone nor come for this long."""
CHECK_SECONDS: Final = 1.0
"""The time between two steps while nothing is due."""


@dataclass
class _Attendance:
    """How reliably a node has answered."""

    answers: bool
    since: float
    first_index: int
    """The end of the leader's log when the node began to answer."""
    absences: int = 0


@final
class Governor:
    """Changes the members while this node leads ``term``."""

    def __init__(self, settings: Settings, host: Host, discovery: Discovery, term: int, now: float) -> None:
        self.term: Final = term
        self.is_paused = False
        self.spares: tuple[int, ...] = ()
        self.refused: tuple[tuple[int, str], ...] = ()
        self._settings, self._host, self._discovery = settings, host, discovery
        self._elected_at = now
        self._cards: dict[int, Card] = {}
        self._attendance: dict[int, _Attendance] = {}
        self._log_ends, self._log_end_at = (0, 0), now  # the last two samples
        self._roles: dict[int, str] = {}
        self._changed_at = now
        self._last_decision: tuple[object, float] = None, -math.inf
        self._holdouts: list[str] = []

    def step(self, own: Card, view: View, now: float) -> float:
        """Make at most one change, and return the seconds until the next step."""
        situation = self._observe(own, view, now)
        self._note_holdouts(policy.holdouts(situation), now)
        refusals = [(card.id, policy.refusal(situation, card)) for card in situation.applicants]
        self.refused = tuple(sorted((id, why) for id, why in refusals if why))[: 4 * MEMBERS_MAX]
        # Without their cards, two leaders that both stop would pass the leadership back and forth.
        unread = [member.address for member in situation.members if member.answers and member.card is None]
        if not view.is_settled or not self._has_tried(unread):
            return EAGER_SECONDS
        learners = [learner for learner in situation.learners if learner.answers]
        is_vote_due = not self.is_paused and policy.is_vote_due(situation)
        self.spares = () if is_vote_due else tuple(learner.id for learner in learners if learner.is_caught_up)
        if is_vote_due:
            self._discovery.ask((learner.address for learner in learners), now, FRESH_SECONDS / 2)
        decision = policy.decide(situation)
        if decision is None:
            is_waiting = is_vote_due or self.refused or len(self.spares) < len(learners)
            return self._discovery.pace(now) if is_waiting or now - self._elected_at < FRESH_SECONDS else CHECK_SECONDS
        last, last_at = self._last_decision
        if decision == last and now - last_at < self._discovery.pace(now):  # it has failed
            return self._discovery.pace(now)
        self._last_decision = decision, now
        self._host.carry_out(decision, view)
        return 0.0

    def _has_tried(self, addresses: list[str]) -> bool:
        """Return whether an attempt to read a card has ended in this term at each of these addresses."""
        others = set(addresses) - {"", self._discovery.own_address}
        return all(self._discovery.age(address, self._elected_at) <= 0 for address in others)

    def _note_holdouts(self, names: list[str], now: float) -> None:
        self.is_paused = bool(names)
        if names != self._holdouts and now - self._elected_at >= FRESH_SECONDS:
            self._holdouts = names
            paused = f"members change only by command until these run with the setting `peers`: {', '.join(names)}"
            self._host.log(logging.INFO, paused if names else "all members have the setting `peers`")

    def _observe(self, own: Card, view: View, now: float) -> policy.Situation:
        members = {member.id: member for member in view.membership.members}
        cards = self._read_cards(own, members, now)
        self._cards = {id: card for id, card in (self._cards | cards | {own.id: own}).items() if id in members}
        self._take_attendance(members, view.membership.last_index, now)
        roles: dict[int, str] = {id: member.role for id, member in members.items()}
        if roles != self._roles:
            self._roles, self._changed_at = roles, now
        stopped = dict(view.roster.stopped) if view.roster else {}
        return policy.Situation(
            cluster=own.cluster,
            leader=own.id,
            members=[self._describe(member, stopped.get(member.id), now) for member in members.values()],
            applicants=[
                card
                for id, card in cards.items()
                if id not in members and card.size and not card.is_leaving
                if self._discovery.age(card.address, now) < policy.NAMESAKE_SECONDS
            ],
            roster=view.roster,
            replace_after=self._settings.replace_after,
            unchanged_seconds=now - self._changed_at,
            store_bytes=view.store_bytes,
        )

    def _read_cards(self, own: Card, members: dict[int, MemberStatus], now: float) -> dict[int, Card]:
        """Return this term's cards by id. An announced address counts only once the node has answered there."""
        discovery = self._discovery
        read = [item for item in discovery.cards(self._elected_at) if item[1].cluster == own.cluster]
        announced = [card.address for address, card in read if address != card.address]
        addresses = [*discovery.peers, *(member.address for member in members.values()), *announced]
        discovery.ask(addresses, now, CALM_SECONDS)
        discovery.ask([address for address in addresses if discovery.age(address, self._elected_at) > 0], now, 0.0)
        cards: dict[int, Card] = {}
        for address, card in read:
            member = members.get(card.id)
            if member is not None and address != member.address:
                # As long as the member answers at its recorded address, it has not moved, and this is a copy of it.
                resident = discovery.card_at(member.address)
                if resident is not None and resident.id == card.id and resident.run != card.run:
                    discovery.ask([member.address], now, FRESH_SECONDS)
                    continue
            if address == card.address or not card.size:
                cards[card.id] = card
            elif member is not None:
                there = discovery.card_at(card.address)
                cards[card.id] = card if there and there.id == card.id else card._replace(address=member.address)
        return cards

    def _take_attendance(self, members: dict[int, MemberStatus], last_index: int, now: float) -> None:
        if now - self._log_end_at >= self._settings.quiet_seconds:
            self._log_ends, self._log_end_at = (self._log_ends[1], last_index), now
        for id in [*members, *(id for id in self._attendance if id not in members)]:
            member = members.get(id)
            answers = member is not None and member.connected and (member.silent or 0) < self._settings.quiet_seconds
            attendance = self._attendance.get(id)
            if attendance is None or attendance.answers != answers:
                absences = 0 if attendance is None else attendance.absences + attendance.answers
                self._attendance[id] = _Attendance(answers, now, last_index, absences)
                self._discovery.note_news(now)
            elif now - attendance.since >= FORGIVE_SECONDS:
                attendance.absences = 0
                if member is None:
                    del self._attendance[id]

    def _describe(self, member: MemberStatus, stopped_run: int | None, now: float) -> policy.Member:
        attendance, card = self._attendance[member.id], self._cards.get(member.id)
        return policy.Member(
            id=member.id,
            name=member.name,
            address=member.address,
            is_voter=member.role != "learner",
            card=card,
            silence=member.silent or 0.0,
            answers=attendance.answers,
            # Under load nobody has the very end of the log, so it is compared with the end of a moment ago.
            is_caught_up=(member.match or 0) >= max(attendance.first_index, self._log_ends[0]),
            is_steady=now - attendance.since >= STEADY_SECONDS[min(attendance.absences, len(STEADY_SECONDS) - 1)],
            is_checked=self._discovery.age(member.address, now) <= min(FRESH_SECONDS, now - self._elected_at),
            is_stopped=stopped_run is not None and (card is None or card.run == stopped_run),
        )
