"""The leader's part: it measures the health of the members over time, and carries out what the policy decides.

A governor lives for one term, so a new leader counts from its own election. Only the roster outlasts it.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator
from typing import Final, final

from quorate.limits import MEMBERS_MAX
from quorate.node.autopilot import duplicates, policy
from quorate.node.autopilot.discovery import CALM_SECONDS, EAGER_SECONDS, Discovery
from quorate.node.autopilot.documents import Card, Roster
from quorate.node.autopilot.health import History, find_cuts
from quorate.node.autopilot.host import Host, View
from quorate.node.autopilot.settings import Settings
from quorate.node.autopilot.situation import Member, Situation
from quorate.node.cluster.membership import REMOVE, MemberStatus

__all__ = ["FRESH_SECONDS", "Governor"]

FRESH_SECONDS: Final = 1.0
"""A card of this age is as good as a new one."""
CHECK_SECONDS: Final = 1.0
"""The time between two steps while nothing is due."""
TROUBLE_SECONDS: Final = 3.0
"""`quorate status` is told of trouble that has lasted this long."""


@final
class Governor:
    """Changes the members while this node leads ``term``."""

    def __init__(self, settings: Settings, host: Host, discovery: Discovery, term: int, now: float) -> None:
        self.term: Final = term
        self.is_paused = False
        self.spares: tuple[int, ...] = ()
        self.ready_voters: tuple[int, ...] = ()
        self.refused: tuple[tuple[int, str], ...] = ()
        self.troubles: tuple[tuple[int, str], ...] = ()
        self._settings, self._host, self._discovery = settings, host, discovery
        self._elected_at = now
        self._cards: dict[int, Card] = {}
        self._histories: dict[int, History] = {}
        self._forgotten: set[int] = set()  # the members that this leader has tried to remove
        self._settled_members: set[int] = set()
        self._dismissed: tuple[int, ...] = ()
        self._log_ends, self._log_end_at = (0, 0), now  # the last two samples
        self._roles: dict[int, str] = {}
        self._changed_at = now
        self._last_decision: tuple[object, float] = None, -math.inf
        self._holdouts: list[str] = []
        self._earlier_silences: dict[int, int] | None = None  # as the roster had them at the election

    def step(self, own: Card, view: View, now: float) -> float:
        """Make at most one change, and return the seconds until the next step."""
        situation = self._observe(own, view, now)
        self._note_holdouts(policy.holdouts(situation), now)
        refusals = [(card.id, policy.refusal(situation, card)) for card in situation.applicants]
        self.refused = tuple(sorted((id, why) for id, why in refusals if why))[: 4 * MEMBERS_MAX]
        self.troubles = tuple(self._find_troubles(situation, now))
        # Without their cards, two leaders that both stop would pass the leadership back and forth.
        unread = [member.address for member in situation.members if member.answers and member.card is None]
        if not view.is_settled or not self._has_tried(unread):
            return EAGER_SECONDS
        learners = [learner for learner in situation.learners if learner.answers]
        ready = policy.may_be_ready(situation)
        self.spares = tuple(member.id for member in ready if not member.is_voter)
        self.ready_voters = tuple(member.id for member in ready if member.is_voter)
        if policy.is_vote_due(situation):
            self._discovery.ask((learner.address for learner in learners), now, FRESH_SECONDS / 2)
        decision = policy.decide(situation)
        if decision is None:
            is_waiting = self.refused or len(ready) < len(situation.voters) + len(learners)
            return self._discovery.pace(now) if is_waiting or now - self._elected_at < FRESH_SECONDS else CHECK_SECONDS
        last, last_at = self._last_decision
        if decision == last and now - last_at < self._discovery.pace(now):  # it has failed
            return self._discovery.pace(now)
        self._last_decision = decision, now
        self._forgotten.update(id for operation, id, _, _ in decision.changes if operation == REMOVE)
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
            paused = f"automatic membership changes are paused until these members have `peers`: {', '.join(names)}"
            self._host.log(logging.INFO, paused if names else "all members have the setting `peers`")

    def _observe(self, own: Card, view: View, now: float) -> Situation:
        members = {member.id: member for member in view.membership.members}
        cards = self._read_cards(own, members, now)
        self._cards = {id: card for id, card in (self._cards | cards | {own.id: own}).items() if id in members}
        self._note_members(members, now)
        if view.is_settled:
            self._note_dismissals(set(members))
            if self._earlier_silences is None:
                self._continue_counts(view.roster or Roster(own.cluster), now)
        self._take_attendance(members, view.membership.last_index, now)
        # The leader exchanges messages with all that it hears, whatever a card has said a moment ago.
        heard = {id for id in members if self._histories[id].answers and id != own.id}
        cuts = find_cuts(self._cards, heard, {id for id, member in members.items() if member.role != "learner"})
        # A complaint counts for as long as it is on the leader's copy of the card, so that copy must be fresh.
        complaints = [card for card in self._cards.values() if card.is_disk_full or heard.intersection(card.unreached)]
        self._discovery.ask((card.address for card in complaints if card.id in heard), now, FRESH_SECONDS)
        stopped = dict(view.roster.stopped) if view.roster else {}
        return Situation(
            cluster=own.cluster,
            leader=own.id,
            members=[
                self._describe(member, cuts.get(id, frozenset()), stopped.get(id), now)
                for id, member in members.items()
            ],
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
            former_roster=view.former_roster,
            dismissed=self._dismissed,
        )

    def _read_cards(self, own: Card, members: dict[int, MemberStatus], now: float) -> dict[int, Card]:
        """Return this term's cards by id. An announced address counts only once the node has answered there."""
        discovery = self._discovery
        read = [item for item in discovery.cards(self._elected_at) if item[1].cluster == own.cluster]
        idle = duplicates.find_idle(own, duplicates.find_duplicates(own, discovery))
        ignored = {card.run for _, card in discovery.cards() if card.withdrawal or card in idle}
        read = [(address, card) for address, card in read if card.run not in ignored]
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
                if resident is not None and resident.id == card.id and resident.run not in (card.run, *ignored):
                    discovery.ask([member.address], now, FRESH_SECONDS)
                    continue
                # Raft may be talking to a node there that has started since the last attempt.
                if member.connected and not discovery.has_asked([member.address], discovery.answers[address].since):
                    discovery.ask([member.address], now, 0.0)
                    continue
            if address == card.address or not card.size:
                cards[card.id] = card
            elif member is not None:
                there = discovery.card_at(card.address)
                cards[card.id] = card if there and there.id == card.id else card._replace(address=member.address)
        return cards

    def _note_members(self, members: dict[int, MemberStatus], now: float) -> None:
        """Note who has come, and who has another role."""
        roles: dict[int, str] = {id: member.role for id, member in members.items()}
        for id in members:
            history = self._histories.setdefault(id, History(self._settings.replace_after, now))
            if self._roles and id not in self._roles:
                history.arrived_at = now
            elif id in self._cards and self._cards[id].is_new:  # the leader before has admitted it
                history.arrived_at = max(history.arrived_at, self._elected_at)
        if roles != self._roles:
            self._roles, self._changed_at = roles, now

    def _continue_counts(self, roster: Roster, now: float) -> None:
        """Take over what earlier leaders have counted against the voters."""
        self._earlier_silences = dict(roster.silences)
        for id, seconds in roster.trouble_times:
            if self._roles.get(id) == "voter":
                self._histories[id].inherit(seconds, now)

    def _note_dismissals(self, members: set[int]) -> None:
        """Note who has gone without a decision of this leader. Only a settled view is sure to be of its own term."""
        gone = sorted(self._settled_members - members - self._forgotten)
        self._dismissed = tuple(id for id in (*self._dismissed, *gone) if id not in members)[-policy.REMOVED_MAX :]
        self._settled_members, self._forgotten = members, self._forgotten & members

    def _take_attendance(self, members: dict[int, MemberStatus], last_index: int, now: float) -> None:
        if now - self._log_end_at >= self._settings.quiet_seconds:
            self._log_ends, self._log_end_at = (self._log_ends[1], last_index), now
        for id, history in list(self._histories.items()):
            member = members.get(id)
            answers = member is not None and member.connected and (member.silent or 0) < self._settings.quiet_seconds
            if answers != history.answers:
                self._discovery.note_news(now)
            history.note_answers(answers, last_index, now)
            if id in self._cards:
                history.note_card(self._cards[id])
            elif member is None and history.is_obsolete(now):
                del self._histories[id]

    def _describe(self, member: MemberStatus, cut_from: frozenset[int], stopped_run: int | None, now: float) -> Member:
        history, card, is_voter = self._histories[member.id], self._cards.get(member.id), member.role != "learner"
        # Under load nobody has the very end of the log, so it is compared with the end of a moment ago.
        has_entries = (member.match or 0) >= max(history.first_index, self._log_ends[0])
        is_caught_up = has_entries and not (card and card.is_disk_full)
        history.note_trouble(not history.answers or not is_caught_up or bool(cut_from), now, is_voter=is_voter)
        is_fresh = self._discovery.age(member.address, now) <= min(FRESH_SECONDS, now - self._elected_at)
        return Member(
            id=member.id,
            name=member.name,
            address=member.address,
            is_voter=is_voter,
            card=card,
            silence=member.silent or 0.0,
            answers=history.answers,
            is_caught_up=is_caught_up,
            is_steady=history.is_steady(now),
            # Until a node knows that it is a member, its card cannot say whom it does not reach.
            is_checked=is_fresh and card is not None and card.leader != 0,
            is_stopped=stopped_run is not None and (card is None or card.run == stopped_run),
            has_flapped=history.absences > 0,
            cut_from=cut_from,
            trouble_seconds=history.trouble_seconds(now),
            failing_seconds=history.failing_seconds(now),
            is_failing=history.is_failing(now),
            arrival_seconds=now - history.arrived_at,
            earlier_silence=0.0 if member.match else (self._earlier_silences or {}).get(member.id, 0),
        )

    def _find_troubles(self, situation: Situation, now: float) -> Iterator[tuple[int, str]]:
        """Yield the voters that answer but cannot be counted on, each with the reason."""
        for voter in situation.voters:
            unreached = voter.cut_from.intersection(voter.card.unreached if voter.card else ())
            is_lasting = voter.answers and voter.trouble_seconds >= TROUBLE_SECONDS
            if is_lasting and not voter.is_caught_up:
                yield voter.id, "does not store the new entries"
            elif is_lasting and unreached:
                names = sorted(member.name for member in situation.members if member.id in unreached)
                yield voter.id, f"cannot reach {', '.join(names)}"
            elif voter.answers and self._histories[voter.id].is_flapping(now):
                yield voter.id, "keeps disconnecting"
