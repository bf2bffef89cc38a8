"""The life of a node with ``peers``.

    EMPTY ── forms or finds a cluster ──► JOINING ── is a voter, or stays a learner ──► READY
                                             ▲                                            │
                                             └──────────── is no longer a member ─────────┘

    any of them ── leave() ──► LEAVING ── has been replaced, or cannot be ──► ENDED

A node with data begins at JOINING. A node that recovers its cluster, or follows a recovered one, ends and is started
again by its host. A node that must not go on, and has no cluster to follow, *withdraws*: it stays at JOINING, and
takes no part in Raft until a person acts.
"""

from __future__ import annotations

import enum
import logging
import math
from random import Random
from typing import Final, final

from quorate.errors import StorageError
from quorate.limits import MEMBERS_MAX
from quorate.node.autopilot import bootstrap, duplicates, recovery
from quorate.node.autopilot.discovery import CALM_SECONDS, CROWD, EAGER_SECONDS, FORGET_SECONDS, LOOK_SECONDS, Discovery
from quorate.node.autopilot.documents import RANDOM_IDS, Card, Message, Record
from quorate.node.autopilot.governor import FRESH_SECONDS, Governor
from quorate.node.autopilot.health import Links
from quorate.node.autopilot.host import Host, View
from quorate.node.autopilot.settings import Settings

__all__ = ["HOLD_SECONDS", "LEAVE_SECONDS", "Phase", "Pilot", "new_record"]

CLAIM_SECONDS: Final = 2 * LOOK_SECONDS
"""How long a node whose directory was recovered waits for a call from a leader of its old cluster."""
HOLD_SECONDS: Final = 2.0
"""How long a node that starts with data may ask its peers before it votes or campaigns."""
LEAVE_SECONDS: Final = 7.5
"""How long a node that stops waits to be replaced. The rest of ten seconds is for a last request and its end."""
WARN_SECONDS: Final = 5.0
"""The reason of a wait is logged when the wait has lasted this long, and at most this often."""
REFUSALS: Final = {
    "removed": "a new data directory, because a person has removed it from the cluster; empty the directory to rejoin",
    "namesake": "the member with the same name to stop answering; if both nodes should run, set `name` on each",
    "small": "a store that fits into its memory limit; give it as much memory as the members need, or delete data",
    "copy": f"a person, because its data directory is a copy of another node's; {duplicates.ADVICE}; but if no other "
    "node has the data any more, run `quorate recover --url` on this one",
    "full": f"room in the cluster, which is limited to {MEMBERS_MAX} members; further processes should be clients",
}


class Phase(enum.Enum):
    """See the diagram above."""

    EMPTY = enum.auto()
    JOINING = enum.auto()
    READY = enum.auto()
    LEAVING = enum.auto()
    ENDED = enum.auto()


def new_record(name: str, generator: Random) -> Record:
    """Return the record of an empty node. Its id is new, so nobody takes it for the member that had its name."""
    return Record(generator.randrange(RANDOM_IDS.start, RANDOM_IDS.stop), name)


@final
class Pilot:
    """Decides what one run of a node does. Its host calls it from one thread."""

    def __init__(self, settings: Settings, record: Record, host: Host, generator: Random, now: float) -> None:
        self.phase = Phase.JOINING if record.cluster else Phase.EMPTY
        self.record = record
        self.card = Card(record.id, record.name, size=settings.size, run=generator.getrandbits(48))
        self.discovery: Final = Discovery(host, now, settings.peers_hash)
        self._settings, self._host, self._generator = settings, host, generator
        self._proposer = bootstrap.Proposer(generator)
        self._governor: Governor | None = None
        self._links = Links()
        self._standings: set[str] = set()  # what this node has been in its cluster since it was last ready
        self._knocks: dict[str, Message] = {}
        self._hints: dict[int, tuple[str, str]] = {}
        self._rivals: list[str] = []
        self._duplicates = 0, ""  # as last reported
        self._unused: tuple[tuple[int, int], ...] = ()
        self._occupants: dict[str, tuple[int, str]] = {}  # the id and recorded address of the member at an address
        self._caller, self._caller_until = "", -math.inf  # a node with data that has called this empty one
        self._quorum: list[int] = []  # the empty nodes that could form a cluster
        self._started_at = self._quorum_since = now
        self._holds_votes = bool(record.cluster)
        self._leaderless_since: float | None = now
        self._left_at = math.inf
        self._ticket, self._objection, self._ordered_at = 0, "", math.inf  # the last order to recover
        self._warning, self._warn_at = "", now + WARN_SECONDS
        for founder in record.accepted.founders if record.accepted and not record.cluster else ():
            self.discovery.remember(founder.address, now)

    def hear(self, message: Message, now: float) -> None:
        """Take a message that the reader of this node's card has left."""
        if message.address:
            self._knocks[message.address] = message
            if self.discovery.has_same_peers(message):
                self.discovery.remember(message.address, now)
        if message.has_data and self.phase is Phase.EMPTY:
            # A cluster with other peers may only be looking for a member that once had this address.
            until = math.inf if self.discovery.has_same_peers(message) else now + FORGET_SECONDS
            if until >= self._caller_until:
                self._caller, self._caller_until = message.address or "an unknown address", until
        if message.recovery not in (0, self._ticket) and self._ordered_at == math.inf:
            self._ticket, self._objection, self._ordered_at = message.recovery, "", now

    def refuse_recovery(self, ticket: int, objection: str) -> None:
        """Tell the person who has ordered a recovery why it does not happen."""
        self._ticket, self._objection, self._ordered_at = ticket, objection, math.inf

    def leave(self, now: float) -> None:
        """Announce that this node stops. It may do so when the phase is ENDED."""
        if self.phase not in (Phase.LEAVING, Phase.ENDED):
            self.phase, self._left_at = Phase.LEAVING, now

    def step(self, view: View, now: float) -> float:
        """Do what is due, and return the seconds until the next step if no news comes before."""
        if view.leader and _is_member(view) and not self.record.withdrawal:
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = now
        self._standings = self._standings | {view.standing} if self.phase is Phase.JOINING else set()
        self.discovery.stored = [member.address for member in view.membership.members if member.id != self.record.id]
        self._show(view, self.card.waits_for, now)
        self._answer_knocks(now)
        self._consider_recovery(view, now)
        self._follow_successor(view, now)
        self._settle_claims(view, now)
        if self.phase is Phase.LEAVING and self._may_stop(view, now):
            self.phase = Phase.ENDED
        if self.phase is Phase.ENDED:
            return 0.0
        before = self.record
        pause = self._govern(view, now)
        if self.phase is Phase.EMPTY:
            try:
                waits_for = self._find_or_found(now)
            except (OSError, StorageError) as error:
                waits_for = f"its disk to accept a write ({error})"
        else:
            self._watch_for_duplicates(view, now)
            waits_for = self._follow(view, now) if self._leaderless_since is None else self._search(view, now)
            pause = min(pause, self._look_for_empty_nodes(view, now))
            self._pass_on_findings(view)
        if waits_for and (self.phase is Phase.EMPTY or not self.card.address):
            waits_for = self.discovery.listen_advice or waits_for
        self._show(view, waits_for, now)
        self._warn(waits_for, now)
        if waits_for or self._links.is_broken or view.is_disk_full:
            pause = min(pause, EAGER_SECONDS if self.phase is Phase.LEAVING else self.discovery.pace(now))
        return pause if self.record is before else 0.0

    # An empty node

    def _find_or_found(self, now: float) -> str:
        discovery, record = self.discovery, self.record
        discovery.resolve(now, discovery.pace(now))
        discovery.ask(discovery.peers, now, discovery.pace(now))
        cards = [card for _, card in discovery.cards() if card.id != record.id]
        # A node with other peers that only knocks may be of any cluster that once had this address. So it counts only
        # as a co-founder, and only while no other cluster is in sight.
        founded = [card for card in cards if record.accepted and card.cluster == record.accepted.cluster]
        clusters = self._clusters_of_peers()
        if founded and all(card.cluster == founded[0].cluster or not card.has_data for card in clusters):
            clusters = founded[:1]
        if len(clusters) > 1:
            found = " and ".join(sorted(f"{card.cluster} at {card.name}" for card in clusters))
            return f"a person to choose between the clusters {found}; set `cluster`, or correct `peers`"
        if clusters:
            # In a crowd of newcomers, a sample must do to notice a second cluster.
            has_sample = clusters[0].has_data and len(cards) >= 2 * CROWD
            if founded or has_sample or discovery.has_asked(discovery.peers):
                self._enter(_joined(record, clusters[0]), f"joining the cluster of {clusters[0].name}")
            return "the answers of its peers"
        if self._settings.cluster:
            awaited = f"a peer that belongs to the cluster {self._settings.cluster} (the setting `cluster`)"
            answers = [discovery.card_at(address) for address in discovery.other_peers()]
            if answers and all(card is not None and not card.has_data for card in answers):
                return f"{awaited}, but no peer has any data; to begin again with an empty store, remove that setting"
            return awaited
        if caller := self._find_caller(now):
            self._quorum = []
            return (
                f"the cluster of the node at {caller}, which has contacted it; to join that cluster, use its `peers`, "
                "and let this node reach it; to form a separate one, keep that cluster from contacting this address, "
                "and restart this node"
            )
        quorum = bootstrap.find_quorum(self.card, discovery)
        obstacle = bootstrap.find_obstacle(quorum, discovery)
        ids = [] if obstacle else [card.id for card in quorum]
        if ids != self._quorum:
            self._quorum, self._quorum_since = ids, now
        record = bootstrap.accept(record, [card for card in cards if card.may_found])
        if not obstacle and record == self.record:  # so that its own card in the quorum is up to date
            record = self._proposer.advance(record, quorum, now)
            if record.accepted != self.record.accepted and now - self._quorum_since < bootstrap.SEARCH_SECONDS:
                discovery.note_news(now)  # so the cards stay fresh, and would show a call
                return "an existing cluster to contact it, before it forms a new one"
        if record.cluster:
            self._enter(record, f"forming a cluster of {', '.join(sorted(card.name for card in quorum))}")
        else:
            self._save(record)
        return obstacle or "its peers to agree to a new cluster"

    def _find_caller(self, now: float) -> str:
        """Return the address of a node with data that has called this empty one, or nothing."""
        if self.phase is not Phase.EMPTY:
            return ""
        if now < self._caller_until:
            return self._caller
        # The knock of release 0.9 does not say whether its node has data.
        return next((address for address, card in self.discovery.cards() if card.has_data), "")

    def _clusters_of_peers(self) -> list[Card]:
        cards = [card for card in map(self.discovery.card_at, self.discovery.peers) if card is not None]
        return recovery.living_clusters(
            [card for card in cards if self._settings.cluster in ("", card.cluster, *card.predecessors)]
        )

    def _enter(self, record: Record, reason: str) -> None:
        self._host.enter(record)
        self._host.log(logging.INFO, f"{reason}; its id is {record.cluster}")
        self._warn_at = math.inf  # the next wait is a new one
        self.record, self.phase = record._replace(has_log=True), Phase.JOINING

    def _save(self, record: Record) -> None:
        if record != self.record:
            self._host.save(record)
            self.record = record

    # A node of a cluster, without a leader or without a place

    def _search(self, view: View, now: float) -> str:
        discovery = self.discovery
        if self.phase is Phase.READY and (not _is_member(view) or self.record.withdrawal):
            self.phase = Phase.JOINING
        if self.record.is_removed or self.record.withdrawal == "copy":
            discovery.resolve(now, CALM_SECONDS)  # which also forgets old answers
            return REFUSALS["removed" if self.record.is_removed else "copy"]
        cards = [card for _, card in discovery.cards() if card.cluster == self.record.cluster]
        leaders = [card for card in cards if card.leader == card.id != self.record.id]
        age_max = CALM_SECONDS if leaders else discovery.pace(now)
        discovery.resolve(now, age_max)
        # A crowd must not fall upon each other because a busy leader has missed one question.
        if not discovery.is_crowded or not any(card.leader for card in cards):
            discovery.ask(self._all_addresses(view), now, age_max)
        # The recorded address of a leader that has just moved is still the old one.
        leader_addresses = [card.address for card in leaders] + [card.leader_address for card in cards]
        discovery.ask_leader(leader_addresses, len(view.membership.members), now)
        if self.record.withdrawal:
            return self._describe_successors()
        has_asked = self._has_asked_all(view)
        if has_asked and self._holds_votes:  # and `_follow_successor` has seen every answer
            self._holds_votes = False
            self._host.allow_votes()
        if leaders:
            return self._apply_to(leaders[-1])
        others = [card for _, card in discovery.cards()]
        advice = recovery.advise(self.card, others, view.membership) if has_asked else ""
        return advice or f"a leader of the cluster {self.record.cluster}, which needs a majority of its voters"

    def _describe_successors(self) -> str:
        clusters = [card for card in self._successors() if card.has_data]
        if len(clusters) > 1:
            found = " and ".join(sorted(f"{card.cluster} at {card.name}" for card in clusters))
            return f"a person to choose between the clusters {found}, which both replace its own; stop one of them"
        return (
            "a node with the data of the cluster that has replaced its own; start one, or if they are gone for good, "
            f"run {recovery.recover_command(self.card)}"
        )

    def _apply_to(self, leader: Card) -> str:
        refusal = dict(leader.refused).get(self.record.id, "")
        if refusal == "removed":
            self._save(self.record._replace(is_removed=True))
        if refusal in REFUSALS:
            return REFUSALS[refusal]
        if leader.is_paused or not leader.size:
            return f"the leader {leader.name}, which adds nodes only once all members have the setting `peers`"
        if not (address := self.discovery.own_address):
            return "its own address, because it has no route to any peer; if that lasts, set `advertise`"
        return f"the leader {leader.name} to reach it at {address}; if that is wrong, set `advertise`"

    def _follow_successor(self, view: View, now: float) -> None:
        """Leave a cluster that a person has replaced by a recovery, or, if this node has no data, by a restore."""
        if not self.record.cluster or self.phase is Phase.ENDED:
            return
        old, successors = self.record.cluster, self._successors()
        if successors and not self.record.withdrawal:  # even with a leader: a person has decided which cluster counts
            self._withdraw("recovered", f"the cluster {old} has been replaced by {successors[0].cluster}")
        if self.phase is Phase.LEAVING or self.record.is_removed or self.record.withdrawal == "copy":
            return
        if not successors and not self.card.has_data and not _is_member(view) and self._has_lost_leader(now):
            leads = any(card.cluster == old and card.leader == card.id for _, card in self.discovery.cards())
            if not leads and self.discovery.has_asked(self.discovery.peers):
                successors = self._clusters_of_peers()
        if len(successors) == 1 and successors[0].cluster != old and successors[0].has_data:
            record = _joined(new_record(self.record.name, self._generator), successors[0])
            record = record._replace(abandons=old, former_id=self.record.former_id or self.record.id)
            self._restart(record, f"leaving the cluster {old} for {record.cluster}")

    def _settle_claims(self, view: View, now: float) -> None:
        """Check what `_consider_recovery` would have checked, for a directory that was recovered while it was stopped.

        The directory may be a copy for a test, and the members of the original must not follow that.
        """
        claims, discovery = self.record.claims, self.discovery
        if not claims or self.phase is Phase.ENDED:
            return
        if any(card.cluster == claims[-1] and card.leader for _, card in discovery.cards()):
            self._host.log(logging.ERROR, f"the cluster {claims[-1]} has a leader, so this one does not replace it")
            self._save(self.record._replace(claims=()))
        elif now - self._started_at >= CLAIM_SECONDS and self._has_asked_all(view):
            self._save(self.record._replace(claims=(), predecessors=claims))

    def _has_asked_all(self, view: View) -> bool:
        return self.discovery.resolved_at > -math.inf and self.discovery.has_asked(self._all_addresses(view))

    def _successors(self) -> list[Card]:
        """Return one card of each cluster that has replaced this node's."""
        cards = (answer.card for answer in self.discovery.answers.values())
        return recovery.living_clusters([card for card in cards if card and self.record.cluster in card.predecessors])

    def _withdraw(self, cause: str, reason: str) -> None:
        self._host.withdraw()  # first, because the disk may refuse the record
        self.record = self.record._replace(withdrawal=cause)
        self._host.log(logging.ERROR if cause == "copy" else logging.WARNING, f"this node stops voting: {reason}")
        self._host.save(self.record)

    def _consider_recovery(self, view: View, now: float) -> None:
        """Carry out an order to recover, if cards that were read well after it show no reason against it."""
        if self._ordered_at == math.inf:
            return
        # The delay lets an election finish that was under way.
        since = self._ordered_at + (0.0 if self.card.leader else self._settings.quiet_seconds)
        if not self.card.leader:
            if now < since:
                return
            self.discovery.resolve(now, now - since)
            unasked = [
                address for address in self._all_addresses(view) if not self.discovery.has_asked([address], since)
            ]
            self.discovery.ask(unasked, now, 0.0)
            if unasked or self.discovery.resolved_at < since:
                return
        if objection := recovery.find_objection(self.card, [card for _, card in self.discovery.cards(since)]):
            self.refuse_recovery(self._ticket, objection)
        else:
            record = self.record._replace(recovers=True, is_removed=False)
            self._restart(record, f"recovering the cluster {record.cluster}")

    def _restart(self, record: Record, reason: str) -> None:
        self._host.log(logging.WARNING, reason)
        self.phase = Phase.ENDED
        self._host.restart(record)

    def _all_addresses(self, view: View) -> list[str]:
        return [*self.discovery.peers, *(member.address for member in view.membership.members)]

    def _has_lost_leader(self, now: float) -> bool:
        """Return whether this node has been without a leader for longer than an election takes."""
        return self._leaderless_since is not None and now - self._leaderless_since >= self._settings.quiet_seconds

    # A member with a leader

    def _follow(self, view: View, now: float) -> str:
        discovery = self.discovery
        if self.record.is_removed:  # a person has added it again
            self._save(self.record._replace(is_removed=False))
        # The leader notices a new address before an empty node there could form a cluster.
        discovery.resolve(now, LOOK_SECONDS / 2 if view.leader == self.record.id else CALM_SECONDS)
        answer = discovery.answers.get(self.card.leader_address)
        if self.phase is not Phase.READY or (answer is not None and answer.serial != self.card.serial):
            discovery.ask_leader([self.card.leader_address], len(view.membership.members), now)
        if self.phase is Phase.JOINING and view.is_settled:
            # While the roster has its last stop, the leader may still demote it.
            is_marked = view.roster is not None and self.record.id in dict(view.roster.stopped)
            if self._may_be_ready(view) and (not is_marked or self._is_policy_paused(view)):
                self.phase = Phase.READY
        if self.phase is Phase.LEAVING:
            return "the leader to let it stop"
        if self.record.claims:
            return "the answers of its peers, to learn whether its former cluster still has a leader"
        return "" if self.phase is Phase.READY else "its log to catch up, or its promotion to voter"

    def _may_be_ready(self, view: View) -> bool:
        """Return whether the leader lets this node report ready. A voter that has only restarted need not ask."""
        if self._standings == {"voter"}:
            return True
        leader = self._leader_card(view)
        if leader is None:
            return False
        if view.standing == "voter":
            return leader.ready_voters is None or self.record.id in leader.ready_voters
        return self.record.id in leader.spares or not leader.size

    def _govern(self, view: View, now: float) -> float:
        if view.leader != self.record.id or self.record.withdrawal:
            self._governor = None
            return CALM_SECONDS
        if self._governor is None or self._governor.term != view.term:
            self._governor = Governor(self._settings, self._host, self.discovery, view.term, now)
        return self._governor.step(self.card, view, now)

    def _may_stop(self, view: View, now: float) -> bool:
        is_released = view.roster is not None and (self.record.id, self.card.run) in view.roster.stopped
        # A ready node does not read the leader's card, so the last one may be from before the policy began.
        is_paused = self._is_policy_paused(view) and self.discovery.has_asked([self.card.leader_address], self._left_at)
        if is_released or is_paused or self.record.withdrawal or not _is_member(view) or self._has_lost_leader(now):
            return True
        if now - self._left_at < LEAVE_SECONDS:
            return False
        self._host.log(logging.WARNING, "stopping while still a member, because the leader did not replace it in time")
        return True

    def _leader_card(self, view: View) -> Card | None:
        card = self.card if view.leader == self.record.id else self.discovery.card_at(self.card.leader_address)
        return card if card is not None and card.id == view.leader else None

    def _is_policy_paused(self, view: View) -> bool:
        leader = self._leader_card(view)
        return leader is not None and (leader.is_paused or not leader.size)

    # In every phase

    def _answer_knocks(self, now: float) -> None:
        knocks, self._knocks = self._knocks, {}
        for address, knock in knocks.items():
            # In a crowd, only the leader needs the card of each newcomer at once.
            is_optional = self.discovery.is_crowded and self._governor is None and not knock.has_data
            if is_optional and (self.record.cluster or self.discovery.is_busy):
                continue
            card = self.discovery.card_at(address)
            if card is None or card.run != knock.run or card.serial < knock.serial:
                self.discovery.ask([address], now, 0.0 if card else EAGER_SECONDS)
            elif self._governor is not None:  # it admits only nodes that have just answered
                self.discovery.ask([address], now, FRESH_SECONDS)

    def _look_for_empty_nodes(self, view: View, now: float) -> float:
        """Call each address at which no connected member is, and return the seconds until that is due again."""
        if self.record.is_removed or self.record.withdrawal:
            return math.inf
        discovery, own = self.discovery, self.card
        absent = view.unconnected | {own.id}  # a copy of this node may be at its recorded address
        members = {(member.id, member.address) for member in view.membership.members if member.id not in absent}
        members.add((own.id, own.address))
        recorded = dict(members)
        # A member may have recorded a name, while `peers` resolves to its IP address. Its card tells that once.
        for address in discovery.peers:
            card = discovery.card_at(address)
            if card is not None and card.cluster == own.cluster and card.id in recorded:
                self._occupants[address] = card.id, card.address
        self._occupants = {at: who for at, who in self._occupants.items() if who in members and at in discovery.peers}
        vacant = set(self._all_addresses(view)) - self._occupants.keys() - {address for _, address in members} - {""}
        # A crowd of newcomers leaves this to the members that are ready, or each would call all the others.
        if self.phase is Phase.JOINING and discovery.is_crowded:
            leaders = [card for _, card in discovery.cards() if card.cluster == own.cluster and card.leader]
            if leaders and own.leader != own.id:
                return LOOK_SECONDS
        discovery.look(vacant, now)
        return LOOK_SECONDS if vacant else math.inf

    def _watch_for_duplicates(self, view: View, now: float) -> None:
        """Report nodes that share an id, and withdraw if this is the one that the leader does not use."""
        discovery, own = self.discovery, self.card
        discovery.ask(duplicates.find_suspects(own, discovery), now, discovery.pace(now))
        proven = duplicates.find_duplicates(own, discovery)
        leads = own.leader == own.id
        self._unused = duplicates.choose_unused(own, proven, view.membership) if leads and view.is_settled else ()
        verdicts = {run: card.id for _, card in discovery.cards() if card.cluster == own.cluster for run in card.unused}
        # A verdict is out of date if this node hears the leader that gave it. And two copies of a sole voter both lead:
        # they are two clusters, and neither stops.
        is_unused = verdicts.get((own.id, own.run)) not in (None, own.leader)
        if is_unused and not leads and not self.record.withdrawal:
            self._withdraw("copy", "its data directory is a copy of a running member's")
        alarm = len(proven), duplicates.describe_duplicates(proven)
        if not proven and self.record.withdrawal == "copy":
            alarm = 1, f"the data directory of {own.name} at {own.address} is a copy; {duplicates.ADVICE}"
        elif not proven and any(id == own.id for id, _ in verdicts):  # only the leader reaches the other one
            alarm = 2, f"another node runs from a copy of the data directory of {own.name}; the leader's log names it"
        if alarm != self._duplicates:
            self._duplicates = alarm
            self._host.report_duplicates(*alarm)

    def _pass_on_findings(self, view: View) -> None:
        """Tell the host where members have answered, and which peers belong to a second cluster."""
        own, members = self.card, {member.id: member.address for member in view.membership.members}
        cards = self.discovery.cards()
        ours = [(at, card) for at, card in cards if card.cluster == own.cluster and card.id in members]
        # If a member answers at its recorded address, any other node with its id is a copy, or has stopped.
        ours.sort(key=lambda item: item[0] == members[item[1].id])
        # Until the log has a configuration, only the hints have the names of the founders.
        founders = () if view.membership.index else bootstrap.first_voters(self.record)
        hints = {founder.id: (founder.name, founder.address) for founder in founders}
        hints |= {card.id: (card.name, at) for at, card in ours if not card.withdrawal}
        if own.address:
            hints[own.id] = own.name, own.address
        if hints != self._hints:
            self._hints = hints
            self._host.hint(hints)
        rivals = sorted(
            address for address, card in cards if _are_rivals(own, card) and address in self.discovery.peers
        )
        if rivals != self._rivals:
            self._rivals = rivals
            self._host.report_rivals(rivals)

    def _show(self, view: View, waits_for: str, now: float) -> None:
        record, governor, caller = self.record, self._governor, self._find_caller(now)
        leader = view.membership.find(view.leader) if self._leaderless_since is None else None
        card = self.card._replace(
            address=self.discovery.own_address,
            store_bytes_max=self._settings.store_bytes_max,
            zone=self._settings.zone,
            may_vote=self._settings.voter,
            is_durable=self._settings.is_durable,
            is_continued=self._settings.is_continued,
            is_disk_full=view.is_disk_full,
            unreached=self._links.unreached(view, now, is_ready=self.phase is not Phase.JOINING),
            is_new=not self._standings <= {"voter", "learner"},
            former_id=record.former_id,
            may_found=not record.cluster and not self._settings.cluster and not caller,
            peers_hash=self._settings.peers_hash,
            known=() if record.cluster else self.discovery.first_hand(),
            caller=caller,
            withdrawal=record.withdrawal,
            unused=self._unused,
            promised=record.promised,
            # Founders that did not see the proposal need it until the log has a configuration.
            accepted=None if view.membership.index else record.accepted,
            cluster=record.cluster,
            predecessors=record.predecessors,
            has_data=view.last_entry[1] > 0,
            leader=view.leader if self._leaderless_since is None else 0,
            leader_address=leader.address if leader else "",
            last_entry=(0, 0) if self._leaderless_since is None else view.last_entry,
            is_leaving=self.phase is Phase.LEAVING or record.is_removed,
            waits_for=waits_for,
            recovery=self._ticket,
            objection=self._objection,
            is_paused=governor is not None and governor.is_paused,
            spares=governor.spares if governor else (),
            ready_voters=governor.ready_voters if governor else (),
            troubles=governor.troubles if governor else (),
            refused=governor.refused if governor else (),
        )
        if card != self.card or not card.serial:
            self.card = card._replace(serial=card.serial + 1)
            self.discovery.knock = Message(
                card.address, card.run, self.card.serial, peers_hash=card.peers_hash, has_data=card.has_data
            )
            self.discovery.note_news(now)
            is_refused = bool(record.withdrawal) or waits_for in REFUSALS.values()
            self._host.show(self.card, serves_clients=_is_member(view) and not is_refused)

    def _warn(self, waits_for: str, now: float) -> None:
        if not waits_for:
            self._warning, self._warn_at = "", math.inf
        elif self._warn_at == math.inf:
            self._warn_at = now + WARN_SECONDS
        elif waits_for != self._warning and now >= self._warn_at:
            self._warning, self._warn_at = waits_for, now + WARN_SECONDS
            self._host.log(logging.WARNING, f"this node waits for {waits_for}")


def _is_member(view: View) -> bool:
    return view.standing in ("voter", "learner")


def _joined(record: Record, member: Card) -> Record:
    """Return the record of an empty node that goes to the cluster of this card."""
    proposals = [
        node.accepted for node in (record, member) if node.accepted and node.accepted.cluster == member.cluster
    ]
    return record._replace(
        cluster=member.cluster, predecessors=member.predecessors, accepted=max(proposals, default=None)
    )


def _are_rivals(one: Card, other: Card) -> bool:
    """Return whether two nodes have the data of two clusters, and neither is about to follow the other."""
    if one.id == one.leader == other.id == other.leader and one.run != other.run:
        return True  # two copies of one directory both lead
    if one.cluster == other.cluster or not (one.has_data and other.has_data):
        return False
    return not any(old.cluster in new.predecessors and not old.leader for old, new in ((one, other), (other, one)))
