"""How empty nodes agree on one new cluster: single-decree Paxos, whose quorum is every node named by ``peers``.

A majority would not do. Two of three nodes may have lost their disks, and the silent third may have the data. So two
clusters need two views that share no node with an intact disk.

A view can still miss all nodes with data. So members contact every address that might be an empty node's. Empty
nodes wait long enough for that before they form a cluster, and a node that was contacted takes no part in forming one.

The cards are the messages. A promise on any card acts as the proposer's request for promises, and a proposal on any
card as its request to accept, because only the proposer of a ballot can have begun either.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from random import Random
from typing import Final, final

from quorate.node.autopilot.discovery import LOOK_SECONDS, Discovery
from quorate.node.autopilot.documents import Ballot, Card, Founder, Proposal, Record
from quorate.node.autopilot.spread import Candidate, Place, choose_voters
from quorate.node.cluster.hosts import hosts_of

__all__ = ["SEARCH_SECONDS", "Proposer", "accept", "find_obstacle", "find_quorum", "first_voters"]

SEARCH_SECONDS: Final = 1.5 * LOOK_SECONDS
"""How long the same empty nodes must have answered before one of them proposes a cluster."""
TAKEOVER_SECONDS: Final = 1.0
"""How long a node lets another one's ballot stand still, for each node with a lower id, before it begins its own."""


def accept(record: Record, cards: Iterable[Card]) -> Record:
    """Return the record after the promises and acceptances for which these cards ask."""
    for card in cards:
        if card.promised > record.promised:
            record = record._replace(promised=card.promised)
        # A lower ballot is refused, because the proposer of the promised one relies on what this node had accepted.
        if card.accepted is not None and card.accepted.ballot >= record.promised:
            record = record._replace(promised=card.accepted.ballot, accepted=card.accepted)
    return record


def find_quorum(own: Card, discovery: Discovery) -> list[Card]:
    """Return the cards of this node and its peers, by id. A node with several addresses counts once."""
    answers = filter(None, map(discovery.card_at, discovery.other_peers()))
    cards = {card.id: card for card in (*answers, own)}
    return [cards[id] for id in sorted(cards)]


def find_obstacle(quorum: Sequence[Card], discovery: Discovery) -> str:
    """Return what these nodes must wait for before they form a cluster, or nothing."""
    if discovery.unknown_names:
        return f"an address for {', '.join(discovery.unknown_names)}"
    if not discovery.peers:
        return "the addresses of its peers"
    if silent := [address for address in discovery.other_peers() if discovery.card_at(address) is None]:
        errors = [f"{at} ({discovery.answers[at].error})" if at in discovery.answers else at for at in sorted(silent)]
        return f"an answer from {', '.join(errors)}, because every peer must agree to a new cluster"
    names = [card.name for card in quorum]
    for card in quorum:
        if not card.size:
            return f"{card.name} to have the setting `peers` too"
        if card.caller:
            return f"the cluster of the node at {card.caller}, which has contacted {card.name}"
        if not card.may_found:
            return f"the cluster that {card.name} expects"
        if not card.address:
            return f"{card.name} to find its own address; if it does not, set `advertise` there"
        if names.count(card.name) > 1:
            return f"distinct names: several nodes are called {card.name}, so set `name` on each"
    size = max(card.size for card in quorum)
    awaited = f"{size} nodes to form a cluster (the setting `size`)"
    if len(quorum) < size:
        return f"{awaited}, but the only nodes at the addresses in `peers` are {', '.join(names)}"
    if sum(card.may_vote for card in quorum) < size:
        unwilling = ", ".join(card.name for card in quorum if not card.may_vote)
        return f"{awaited}, not counting those with voter=false: {unwilling}"
    return ""


def first_voters(record: Record) -> tuple[Founder, ...]:
    """Return the configuration of an empty log: the founders if this node is one of them, and otherwise none."""
    proposal = record.accepted
    if proposal is None or proposal.cluster != record.cluster:
        return ()
    return proposal.founders if any(founder.id == record.id for founder in proposal.founders) else ()


@final
class Proposer:
    """The attempts of one node to form a cluster."""

    def __init__(self, generator: Random) -> None:
        self._generator = generator
        self._ballot: Ballot | None = None  # the last one that this run has begun
        self._quorum: list[int] = []  # both phases of that ballot need exactly these nodes
        self._progress: object = None
        self._progress_at = 0.0

    def advance(self, record: Record, quorum: Sequence[Card], now: float) -> Record:
        """Return the record after the next step. It has a ``cluster`` once the whole quorum has accepted one."""
        ids = [card.id for card in quorum]
        others = [card for card in quorum if card.id != record.id]
        if record.promised != self._ballot or ids != self._quorum:
            if not self._may_take_over(record, ids, now):
                return record
            self._ballot, self._quorum = Ballot(record.promised.round + 1, record.id), ids
            return record._replace(promised=self._ballot)
        if record.accepted is None or record.accepted.ballot != record.promised:
            if all(card.promised == record.promised for card in others):
                return record._replace(accepted=self._propose(record, quorum))
        elif all(card.accepted == record.accepted for card in others):
            return record._replace(cluster=record.accepted.cluster)
        return record

    def _may_take_over(self, record: Record, ids: list[int], now: float) -> bool:
        if self._progress != (record.promised, record.accepted):
            self._progress, self._progress_at = (record.promised, record.accepted), now
        # Each round waits longer, so that proposers on slow machines do not interrupt each other for ever.
        turns = ids.index(record.id) + (0 if record.promised.proposer == record.id else min(record.promised.round, 10))
        return now - self._progress_at >= turns * TAKEOVER_SECONDS

    def _propose(self, record: Record, quorum: Sequence[Card]) -> Proposal:
        accepted = [node.accepted for node in quorum if node.accepted is not None]
        if accepted:  # its proposer may have seen all acceptances, and may run that cluster already
            return max(accepted)._replace(ballot=record.promised)
        hosts = zip(quorum, hosts_of([(card.address, card.boot_id) for card in quorum]), strict=True)
        places = {card.id: Place(host, card.zone, card.is_durable) for card, host in hosts if card.may_vote}
        voters = choose_voters(tuple(Candidate(*item) for item in places.items()), max(card.size for card in quorum))
        founders = tuple(Founder(card.id, card.name, card.address) for card in quorum if card.id in voters)
        return Proposal(record.promised, self._generator.randbytes(16).hex(), founders)
