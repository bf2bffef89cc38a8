"""The life of a node with ``peers``.

    EMPTY ── founds or finds a cluster ──► JOINING ── has its vote, or needs none ──► READY
                                              ▲                                         │
                                              └─────────── is no longer a member ───────┘

    any of them ── leave() ──► LEAVING ── has handed its vote on, or cannot ──► ENDED

A node with data begins at JOINING. A node that recovers its cluster, or follows a recovered one, ends and is started
again by its host.
"""

from __future__ import annotations

import enum
import logging
import math
from random import Random
from typing import Final, final

from quorate.errors import StorageError
from quorate.limits import MEMBERS_MAX
from quorate.node.autopilot import bootstrap, recovery
from quorate.node.autopilot.discovery import CALM_SECONDS, CROWD, EAGER_SECONDS, Discovery
from quorate.node.autopilot.documents import RANDOM_IDS, Card, Message, Record
from quorate.node.autopilot.governor import FRESH_SECONDS, Governor
from quorate.node.autopilot.health import Links
from quorate.node.autopilot.host import Host, View
from quorate.node.autopilot.settings import Settings

__all__ = ["LEAVE_SECONDS", "Phase", "Pilot", "new_record"]

LEAVE_SECONDS: Final = 7.5
"""How long a node tries to hand its vote on. The rest of ten seconds is for a last request and the node's end."""
WARN_SECONDS: Final = 5.0
"""The reason of a wait is logged when the wait has lasted this long, and at most this often."""
REFUSALS: Final = {
    "removed": "a new data directory, because a person has removed it from the cluster; empty the directory to rejoin",
    "namesake": "the member with the same name to fall silent; if both nodes should run, set `name` on each",
    "small": "a store that fits into its memory limit; give it as much memory as the members need, or delete data",
    "full": f"one of the {MEMBERS_MAX} places in the cluster; further processes should be clients",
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
        self.discovery: Final = Discovery(host, now)
        self._settings, self._host, self._generator = settings, host, generator
        self._proposer = bootstrap.Proposer(generator)
        self._governor: Governor | None = None
        self._links = Links()
        self._standings: set[str] = set()  # what this node has been in its cluster since it was last ready
        self._knocks: dict[str, Message] = {}
        self._hints: dict[int, tuple[str, str]] = {}
        self._rivals: list[str] = []
        self._leaderless_since: float | None = now
        self._left_at = math.inf
        self._ticket, self._objection, self._ordered_at = 0, "", math.inf  # the last order to recover
        self._warning, self._warn_at = "", now + WARN_SECONDS

    def hear(self, message: Message, now: float) -> None:
        """Take a message that the reader of this node's card has left."""
        if message.address:
            self._knocks[message.address] = message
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
        if view.leader and _is_member(view):
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = now
        self._standings = self._standings | {view.standing} if self.phase is Phase.JOINING else set()
        self._show(view, self.card.waits_for, now)
        self._answer_knocks(now)
        self._consider_recovery(view, now)
        self._follow_successor(view, now)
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
            waits_for = self._follow(view, now) if self._leaderless_since is None else self._search(view, now)
            self._pass_on_findings(view)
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
        # A node that only knocks may be of any cluster that once had this address, so it counts only as a co-founder.
        founded = [card for card in cards if record.accepted and card.cluster == record.accepted.cluster]
        clusters = founded[:1] or self._clusters_of_peers()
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
            return f"a peer that belongs to the cluster {self._settings.cluster} (the setting `cluster`)"
        quorum = bootstrap.find_quorum(self.card, discovery)
        obstacle = bootstrap.find_obstacle(quorum, discovery)
        record = bootstrap.accept(record, [card for card in cards if card.may_found])
        if not obstacle and record == self.record:  # so that its own card in the quorum is up to date
            record = self._proposer.advance(record, quorum, now)
        if record.cluster:
            self._enter(record, f"founding a cluster of {', '.join(sorted(card.name for card in quorum))}")
        else:
            self._save(record)
        return obstacle or "its peers to agree to a new cluster"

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
        if self.phase is Phase.READY and not _is_member(view):
            self.phase = Phase.JOINING
        if self.record.is_removed:
            discovery.resolve(now, CALM_SECONDS)  # which also forgets old answers
            return REFUSALS["removed"]
        cards = [card for _, card in discovery.cards() if card.cluster == self.record.cluster]
        leaders = [card for card in cards if card.leader == card.id != self.record.id]
        age_max = CALM_SECONDS if leaders else discovery.pace(now)
        discovery.resolve(now, age_max)
        # A crowd must not fall upon each other because a busy leader has missed one question.
        if len(self._all_addresses(view)) <= 4 * CROWD or not any(card.leader for card in cards):
            discovery.ask(self._all_addresses(view), now, age_max)
        # The recorded address of a leader that has just moved is still the old one.
        leader_addresses = [card.address for card in leaders] + [card.leader_address for card in cards]
        discovery.ask_leader(leader_addresses, len(view.membership.members), now)
        if leaders:
            return self._apply_to(leaders[-1])
        silent = recovery.missing_majority(self.card, [card for _, card in discovery.cards()], view.membership)
        if silent and _is_member(view) and discovery.has_asked(self._all_addresses(view)):
            address = discovery.own_address
            url = address if address.startswith("unix:") else f"quorate://{address}"
            return (
                f"a majority of the voters, but finds no node with the data of {', '.join(silent)}; start them, or if "
                f"they are gone for good, run `quorate recover --url {url} --force-new-cluster`"
            )
        return f"a leader of the cluster {self.record.cluster}, which needs a majority of its voters"

    def _apply_to(self, leader: Card) -> str:
        refusal = dict(leader.refused).get(self.record.id, "")
        if refusal == "removed":
            self._save(self.record._replace(is_removed=True))
        if refusal in REFUSALS:
            return REFUSALS[refusal]
        if leader.is_paused or not leader.size:
            return f"the leader {leader.name}, which adds nodes only once all members have the setting `peers`"
        return (
            f"the leader {leader.name} to reach it at {self.discovery.own_address}; if that is wrong, set `advertise`"
        )

    def _follow_successor(self, view: View, now: float) -> None:
        """Leave a cluster that a person has replaced by a recovery, or, if this node has no data, by a restore."""
        if self.phase not in (Phase.JOINING, Phase.READY) or self.record.is_removed or not self._has_lost_leader(now):
            return
        old, cards = self.record.cluster, [card for _, card in self.discovery.cards()]
        if any(card.cluster == old and card.leader == card.id != self.record.id for card in cards):
            return
        successors = recovery.living_clusters([card for card in cards if old in card.predecessors])
        if not successors and not self.card.has_data and not _is_member(view):
            successors = self._clusters_of_peers() if self.discovery.has_asked(self.discovery.peers) else []
        if len(successors) == 1 and successors[0].cluster != old and successors[0].has_data:
            record = _joined(new_record(self.record.name, self._generator), successors[0])
            record = record._replace(abandons=old, former_id=self.record.former_id or self.record.id)
            self._restart(record, f"leaving the cluster {old} for {record.cluster}")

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
        discovery.resolve(now, CALM_SECONDS)
        answer = discovery.answers.get(self.card.leader_address)
        if self.phase is not Phase.READY or (answer is not None and answer.serial != self.card.serial):
            discovery.ask_leader([self.card.leader_address], len(view.membership.members), now)
        if self.phase is Phase.JOINING and view.is_settled:
            # While the roster has its last stop, the leader may still give its vote away.
            is_marked = view.roster is not None and self.record.id in dict(view.roster.stopped)
            if self._may_be_ready(view) and (not is_marked or self._is_policy_paused(view)):
                self.phase = Phase.READY
        if self.phase is Phase.LEAVING:
            return "the leader to let it stop"
        return "" if self.phase is Phase.READY else "its vote, or the end of the log"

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
        if view.leader != self.record.id:
            self._governor = None
            return CALM_SECONDS
        if self._governor is None or self._governor.term != view.term:
            self._governor = Governor(self._settings, self._host, self.discovery, view.term, now)
        return self._governor.step(self.card, view, now)

    def _may_stop(self, view: View, now: float) -> bool:
        is_released = view.roster is not None and (self.record.id, self.card.run) in view.roster.stopped
        # A ready node does not read the leader's card, so the last one may be from before the policy began.
        is_paused = self._is_policy_paused(view) and self.discovery.has_asked([self.card.leader_address], self._left_at)
        if is_released or is_paused or not _is_member(view) or self._has_lost_leader(now):
            return True
        if now - self._left_at < LEAVE_SECONDS:
            return False
        self._host.log(logging.WARNING, "stopping as a member, because the leader found no successor in time")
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
            card = self.discovery.card_at(address)
            if card is None or card.run != knock.run or card.serial < knock.serial:
                self.discovery.ask([address], now, 0.0 if card else EAGER_SECONDS)
            elif self._governor is not None:  # it admits only nodes that have just answered
                self.discovery.ask([address], now, FRESH_SECONDS)

    def _pass_on_findings(self, view: View) -> None:
        """Tell the host where members have answered, and which peers belong to a second cluster."""
        own, members = self.card, {member.id for member in view.membership.members}
        cards = self.discovery.cards()
        hints = {card.id: (card.name, at) for at, card in cards if card.cluster == own.cluster and card.id in members}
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
        record, governor = self.record, self._governor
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
            may_found=not record.cluster and not self._settings.cluster,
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
            self.discovery.knock = Message(card.address, card.run, self.card.serial)
            self.discovery.note_news(now)
            self._host.show(self.card, serves_clients=_is_member(view) and waits_for not in REFUSALS.values())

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
