"""The life of a node with ``peers``.

    EMPTY ── forms or finds a cluster ──► JOINING ── is a voter, or stays a learner ──► READY
                                             ▲                                            │
                                             └──────────── is no longer a member ─────────┘

    any of them ── leave() ──► LEAVING ── has been replaced, or cannot be ──► ENDED

A node with data begins at JOINING. A node that recovers its cluster, or follows a recovered one, ends and is started
again by its host. A node that must not go on, and has no cluster to follow, *withdraws*: it stays at JOINING, and
takes no part in Raft until a person acts.

Only the pilot changes the node's phase, record and card. It consults `newcomer.py` while the node is empty,
`lookout.py` and `succession.py` once it has a cluster, and `governor.py` while it leads.
"""

from __future__ import annotations

import enum
import logging
import math
from random import Random
from typing import Final, final

from quorate.errors import StorageError
from quorate.limits import MEMBERS_MAX
from quorate.node.autopilot import duplicates, recovery
from quorate.node.autopilot.discovery import (
    CALM_SECONDS,
    EAGER_SECONDS,
    LOOK_SECONDS,
    Discovery,
    all_addresses,
    has_asked_all,
)
from quorate.node.autopilot.documents import RANDOM_IDS, Card, Message, Record
from quorate.node.autopilot.governor import FRESH_SECONDS, Governor
from quorate.node.autopilot.health import Links
from quorate.node.autopilot.host import Host, View
from quorate.node.autopilot.lookout import Lookout
from quorate.node.autopilot.newcomer import Newcomer, clusters_of_peers, joined
from quorate.node.autopilot.settings import Settings
from quorate.node.autopilot.succession import Succession
from quorate.node.cluster.membership import Membership
from quorate.node.cluster.split_brain import ENDLESS_SECONDS

__all__ = ["HOLD_SECONDS", "LEAVE_SECONDS", "Phase", "Pilot", "hold_seconds", "new_record"]

HOLD_SECONDS: Final = 2.0
"""How long a node that starts with data may ask its peers before it votes or campaigns."""
LEAVE_SECONDS: Final = 7.5
"""How long a node that stops waits to be replaced. The rest of ten seconds is for a last request and its end."""
WARN_SECONDS: Final = 5.0
"""The reason of a wait is logged when the wait has lasted this long, and at most this often."""
CLAIMING: Final = "the answers of its peers, to learn whether its former cluster still runs"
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


def hold_seconds(record: Record, membership: Membership, last_index: int, *, is_continued: bool) -> float:
    """Return the longest time for which a node that starts with this record and log neither votes nor campaigns."""
    if record.claims or _is_restored(record, membership, last_index):
        return ENDLESS_SECONDS  # it would elect itself, and serve its own program
    return HOLD_SECONDS if record.cluster and not is_continued else 0.0


def _is_restored(record: Record, membership: Membership, last_index: int) -> bool:
    """Return whether a node is about to begin a cluster with old data, which names no predecessor."""
    # A restore or a recovery leaves a snapshot with the configuration, and an election would add an entry.
    return not record.predecessors and len(membership.members) == 1 and 0 < last_index == membership.index


@final
class Pilot:
    """Decides what one run of a node does. Its host calls it from one thread."""

    def __init__(self, settings: Settings, record: Record, host: Host, generator: Random, now: float) -> None:
        self.phase = Phase.JOINING if record.cluster else Phase.EMPTY
        self.record = record
        self.card = Card(record.id, record.name, size=settings.size, run=generator.getrandbits(48), can_found=True)
        self.discovery: Final = Discovery(host, now, settings.peers_hash)
        self._settings, self._host, self._generator = settings, host, generator
        self._newcomer = Newcomer(settings, self.discovery, generator, now)
        self._lookout = Lookout(host, self.discovery)
        self._succession = Succession(settings, host, self.discovery, now)
        self._governor: Governor | None = None
        self._links = Links()
        self._standings: set[str] = set()  # what this node has been in its cluster since it was last ready
        self._knocks: dict[str, Message] = {}
        self._holds_votes = bool(record.cluster)
        self._leaderless_since: float | None = now
        self._left_at = math.inf
        self._warning, self._warn_at = "", now + WARN_SECONDS
        for founder in record.accepted.founders if record.accepted and not record.cluster else ():
            self.discovery.remember(founder.address, now)

    def hear(self, message: Message, now: float) -> None:
        """Take a message that the reader of this node's card has left."""
        if message.address:
            self._knocks[message.address] = message
            if self.discovery.has_same_peers(message):
                self.discovery.remember(message.address, now)
        if self.phase is Phase.EMPTY:
            self._newcomer.hear(message, now)
        self._succession.take_order(message.recovery, now)

    def refuse_recovery(self, ticket: int, objection: str) -> None:
        """Tell the person who has ordered a recovery why it does not happen."""
        self._succession.refuse_order(ticket, objection)

    def leave(self, now: float) -> None:
        """Announce that this node stops. It may do so when the phase is ENDED."""
        if self.phase not in (Phase.LEAVING, Phase.ENDED):
            self.phase, self._left_at = Phase.LEAVING, now

    def step(self, view: View, now: float) -> float:
        """Do what is due, and return the seconds until the next step if no news comes before."""
        if view.leader and _is_member(view) and not self.record.withdrawal:
            self._leaderless_since, self._holds_votes = None, False
        elif self._leaderless_since is None:
            self._leaderless_since = now
        self._standings = self._standings | {view.standing} if self.phase is Phase.JOINING else set()
        self.discovery.stored = [member.address for member in view.membership.members if member.id != self.record.id]
        self._show(view, self.card.waits_for, now)
        self._answer_knocks(now)
        self._follow_recoveries(view, now)
        if self.phase is Phase.LEAVING and self._may_stop(view, now):
            self.phase = Phase.ENDED
        if self.phase is Phase.ENDED:
            return 0.0
        before = self.record
        pause = self._govern(view, now)
        if self.phase is Phase.EMPTY:
            waits_for = self._find_cluster(now)
        else:
            if not self.record.withdrawal and self._lookout.must_withdraw(self.card):
                self._withdraw("copy", "its data directory is a copy of a running member's")
            self._lookout.watch_for_duplicates(self.card, self.record, view, now)
            waits_for = self._follow(view, now) if self._leaderless_since is None else self._search(view, now)
            if not self.record.is_removed and not self.record.withdrawal:
                is_joining = self.phase is Phase.JOINING
                pause = min(pause, self._lookout.look_for_empty_nodes(self.card, view, now, is_joining=is_joining))
            self._lookout.pass_on_findings(self.card, self.record, view)
        if waits_for and (self.phase is Phase.EMPTY or not self.card.address):
            waits_for = self.discovery.listen_advice or waits_for
        self._show(view, waits_for, now)
        self._warn(waits_for, now)
        if waits_for or self._links.is_broken or view.is_disk_full:
            pause = min(pause, EAGER_SECONDS if self.phase is Phase.LEAVING else self.discovery.pace(now))
        return pause if self.record is before else 0.0

    # An empty node

    def _find_cluster(self, now: float) -> str:
        step = self._newcomer.advance(self.card, self.record, now)
        try:
            if step.entry:
                self._enter(step.record, step.entry)
            else:
                self._save(step.record)
        except (OSError, StorageError) as error:
            return f"its disk to accept a write ({error})"
        return step.waits_for

    def _enter(self, record: Record, reason: str) -> None:
        self._host.enter(record)
        self._host.log(logging.INFO, f"{reason}; its id is {record.cluster}")
        self._warn_at = math.inf  # the next wait is a new one
        self.record, self.phase = record._replace(has_log=True), Phase.JOINING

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
            discovery.ask(all_addresses(discovery, view), now, age_max)
        # The recorded address of a leader that has just moved is still the old one.
        leader_addresses = [card.address for card in leaders] + [card.leader_address for card in cards]
        discovery.ask_leader(leader_addresses, len(view.membership.members), now)
        if self.record.withdrawal:
            return self._succession.describe_wait(self.card, self.record)
        if self._holds_votes and not leaders and (obstacle := self._find_obstacle_to_votes(view)):
            return obstacle
        has_asked = has_asked_all(discovery, view)
        if has_asked and self._holds_votes:  # and `_follow_successor` has seen every answer
            self._holds_votes = False
            self._host.allow_votes()
        if leaders:
            return self._apply_to(leaders[-1])
        others = [card for _, card in discovery.cards()]
        advice = recovery.advise(self.card, others, view.membership) if has_asked else ""
        return advice or f"a leader of the cluster {self.record.cluster}, which needs a majority of its voters"

    def _find_obstacle_to_votes(self, view: View) -> str:
        """Return what a node that has just started waits for before it votes, or nothing."""
        if self.record.claims:
            return CLAIMING
        if _is_restored(self.record, view.membership, view.last_entry[1]):
            if not (rivals := self._lookout.find_rivals(self.card)):
                return ""
            return (
                f"a person, because its peer {rivals[min(rivals)].name} has another cluster, beside which it does not "
                "start one from a backup or a copy; stop that cluster, give this node other `peers`, or empty its "
                "directory to join"
            )
        if claimant := self._succession.find_claimant(self.record):  # a new leader would make it give up
            self._host.hold_votes()
            return f"the recovered node {claimant.name}, which is about to replace this node's cluster"
        return ""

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

    # Recoveries

    def _follow_recoveries(self, view: View, now: float) -> None:
        if self._succession.consider_order(self.card, view, now):
            record = self.record._replace(recovers=True, is_removed=False)
            self._restart(record, f"recovering the cluster {record.cluster}")
        if not self.record.cluster or self.phase is Phase.ENDED:
            return
        record, reason = self._succession.settle_claims(self.card, self.record, view, now)
        if reason:
            self.record = record
            self._withdraw("yielded", f"its recovery does not count, because {reason}")
        else:
            self._save(record)
        self._save(self._succession.note_copies(self.card, self.record, view, now))
        self._follow_successor(view, now)

    def _follow_successor(self, view: View, now: float) -> None:
        """Leave a cluster that a person has replaced by a recovery, or, if this node has no data, by a restore."""
        old, successors = self.record.cluster, self._succession.find_successors(self.record)
        if successors and not self.record.withdrawal:  # even with a leader: a person has decided which cluster counts
            self._withdraw("recovered", f"the cluster {old} has been replaced by {successors[0].cluster}")
        if self.phase is Phase.LEAVING or self.record.is_removed or self.record.withdrawal == "copy":
            return
        if not successors and not self.card.has_data and not _is_member(view) and self._has_lost_leader(now):
            leads = any(card.cluster == old and card.leader == card.id for _, card in self.discovery.cards())
            if not leads and self.discovery.has_asked(self.discovery.peers):
                successors = clusters_of_peers(self._settings, self.discovery)
        if any(card.claims for card in successors):  # a node learns its predecessors only when it joins
            return
        if len(successors) == 1 and successors[0].cluster != old and successors[0].has_data:
            record = joined(new_record(self.record.name, self._generator), successors[0])
            record = record._replace(abandons=old, former_id=self.record.former_id or self.record.id)
            self._restart(record, f"leaving the cluster {old} for {record.cluster}")

    def _restart(self, record: Record, reason: str) -> None:
        self._host.log(logging.WARNING, reason)
        self.phase = Phase.ENDED
        self._host.restart(record)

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
                self._save(self.record._replace(inode=self._host.inode()))
        if self.phase is Phase.LEAVING:
            return "the leader to let it stop"
        return "" if self.phase is Phase.READY else "its log to catch up, or its promotion to voter"

    def _may_be_ready(self, view: View) -> bool:
        """Return whether the leader lets this node report ready. A voter that has only restarted need not ask."""
        if self._standings == {"voter"}:
            return True
        leader = self._leader_card(view)
        if leader is None:
            return False
        if view.standing == "voter":
            return self.record.id in leader.ready_voters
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

    def _save(self, record: Record) -> None:
        if record != self.record:
            self._host.save(record)
            self.record = record

    def _withdraw(self, cause: str, reason: str) -> None:
        self._host.withdraw()  # first, because the disk may refuse the record
        self.record = self.record._replace(withdrawal=cause)
        self._host.log(logging.WARNING if cause == "recovered" else logging.ERROR, f"this node stops voting: {reason}")
        self._host.save(self.record)

    def _has_lost_leader(self, now: float) -> bool:
        """Return whether this node has been without a leader for longer than an election takes."""
        return self._leaderless_since is not None and now - self._leaderless_since >= self._settings.quiet_seconds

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

    def _show(self, view: View, waits_for: str, now: float) -> None:
        record, governor = self.record, self._governor
        caller = self._newcomer.find_caller(now) if self.phase is Phase.EMPTY else ""
        leader = view.membership.find(view.leader) if self._leaderless_since is None else None
        card = self.card._replace(
            address=self.discovery.own_address,
            store_bytes_max=self._settings.store_bytes_max,
            zone=self._settings.zone,
            boot_id=self._settings.boot_id,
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
            unused=self._lookout.unused,
            promised=record.promised,
            # Founders that did not see the proposal need it until the log has a configuration.
            accepted=None if view.membership.index else record.accepted,
            cluster=record.cluster,
            predecessors=record.predecessors,
            claims=record.claims,
            origin=record.origin,
            copies=record.copies,
            has_data=view.last_entry[1] > 0,
            leader=view.leader if self._leaderless_since is None else 0,
            leader_address=leader.address if leader else "",
            last_entry=(0, 0) if self._leaderless_since is None else view.last_entry,
            is_leaving=self.phase is Phase.LEAVING or record.is_removed,
            waits_for=waits_for,
            recovery=self._succession.ticket,
            objection=self._succession.objection,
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
            is_refused = bool(record.withdrawal or record.claims) or waits_for in REFUSALS.values()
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
