"""An empty node looks for its cluster. If there is none, it forms one with its peers, by the rules of `bootstrap.py`.

This file changes nothing itself: the pilot stores the record that each step returns.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from random import Random
from typing import NamedTuple, final

from quorate.node.autopilot import bootstrap, recovery
from quorate.node.autopilot.discovery import CROWD, FORGET_SECONDS, Discovery
from quorate.node.autopilot.documents import Card, Message, Record
from quorate.node.autopilot.settings import Settings

__all__ = ["Newcomer", "Step", "clusters_of_peers", "joined"]


class Step(NamedTuple):
    """What an empty node does next."""

    record: Record
    waits_for: str
    entry: str = ""
    """How the node enters the cluster of that record, for the log. Empty while it stays without one."""


def clusters_of_peers(settings: Settings, discovery: Discovery) -> list[Card]:
    """Return one card of each cluster at the addresses of ``peers`` that this node may join."""
    cards = recovery.disown_copies([card for card in map(discovery.card_at, discovery.peers) if card is not None])
    return recovery.living_clusters(
        [card for card in cards if settings.cluster in ("", card.cluster, *card.predecessors)]
    )


def joined(record: Record, member: Card) -> Record:
    """Return the record of an empty node that goes to the cluster of this card."""
    proposals = [
        node.accepted for node in (record, member) if node.accepted and node.accepted.cluster == member.cluster
    ]
    return record._replace(
        cluster=member.cluster,
        predecessors=member.predecessors,
        origin=member.origin,
        copies=member.copies,
        accepted=max(proposals, default=None),
    )


@final
class Newcomer:
    """The search of one empty node."""

    def __init__(self, settings: Settings, discovery: Discovery, generator: Random, now: float) -> None:
        self._settings, self._discovery = settings, discovery
        self._proposer = bootstrap.Proposer(generator)
        self._caller, self._caller_until = "", -math.inf  # a node with data that has contacted this one
        self._quorum: list[int] = []  # the empty nodes that could form a cluster
        self._quorum_since = now

    def hear(self, message: Message, now: float) -> None:
        """Take the knock of another node."""
        if not message.has_data:
            return
        # A cluster with other peers may only be looking for a member that once had this address.
        until = math.inf if self._discovery.has_same_peers(message) else now + FORGET_SECONDS
        if until >= self._caller_until:
            self._caller, self._caller_until = message.address or "an unknown address", until

    def find_caller(self, now: float) -> str:
        """Return the address of a node with data that has contacted this one, or nothing."""
        if now < self._caller_until:
            return self._caller
        # A card is proof too, if the knock did not say that its node has data.
        return next((address for address, card in self._discovery.cards() if card.has_data), "")

    def advance(self, own: Card, record: Record, now: float) -> Step:
        """Ask the peers, and return the next step."""
        discovery = self._discovery
        discovery.resolve(now, discovery.pace(now))
        discovery.ask(discovery.peers, now, discovery.pace(now))
        cards = [card for _, card in discovery.cards() if card.id != record.id]
        if step := self._join(record, cards):
            return step
        if self._settings.cluster:
            return Step(record, self._describe_expected_cluster())
        if caller := self.find_caller(now):
            self._quorum = []
            return Step(
                record,
                f"the cluster of the node at {caller}, which has contacted it; to join that cluster, use its `peers`, "
                "and let this node reach it; to form a separate one, keep that cluster from contacting this address, "
                "and restart this node",
            )
        return self._form(own, record, cards, now)

    def _join(self, record: Record, cards: Sequence[Card]) -> Step | None:
        """Return the step toward a cluster that is in sight, or None if there is none."""
        # A node with other peers that only knocks may be of any cluster that once had this address. So it counts only
        # as a co-founder, and only while no other cluster is in sight.
        founded = [card for card in cards if record.accepted and card.cluster == record.accepted.cluster]
        clusters = clusters_of_peers(self._settings, self._discovery)
        if founded and all(card.cluster == founded[0].cluster or not card.has_data for card in clusters):
            clusters = founded[:1]
        if not clusters:
            return None
        if len(clusters) > 1:
            found = " and ".join(sorted(f"{card.cluster} at {card.name}" for card in clusters))
            return Step(record, f"a person to choose between the clusters {found}; set `cluster`, or correct `peers`")
        if clusters[0].claims:  # a node learns its predecessors only when it joins
            return Step(record, f"the recovered node {clusters[0].name}, which is about to replace its former cluster")
        waits_for = "the answers of its peers"
        # In a crowd of newcomers, a sample must do to notice a second cluster.
        has_sample = clusters[0].has_data and len(cards) >= 2 * CROWD
        if founded or has_sample or self._discovery.has_asked(self._discovery.peers):
            return Step(joined(record, clusters[0]), waits_for, f"joining the cluster of {clusters[0].name}")
        return Step(record, waits_for)

    def _describe_expected_cluster(self) -> str:
        awaited = f"a peer that belongs to the cluster {self._settings.cluster} (the setting `cluster`)"
        answers = [self._discovery.card_at(address) for address in self._discovery.other_peers()]
        if answers and all(card is not None and not card.has_data for card in answers):
            return f"{awaited}, but no peer has any data; to begin again with an empty store, remove that setting"
        return awaited

    def _form(self, own: Card, stored: Record, cards: Sequence[Card], now: float) -> Step:
        quorum = bootstrap.find_quorum(own, self._discovery)
        obstacle = bootstrap.find_obstacle(quorum, self._discovery)
        ids = [] if obstacle else [card.id for card in quorum]
        if ids != self._quorum:
            self._quorum, self._quorum_since = ids, now
        record = bootstrap.accept(stored, [card for card in cards if card.may_found])
        if not obstacle and record == stored:  # so that its own card in the quorum is up to date
            record = self._proposer.advance(record, quorum, now)
            if record.accepted != stored.accepted and now - self._quorum_since < bootstrap.SEARCH_SECONDS:
                self._discovery.note_news(now)  # so the cards stay fresh, and would show a contact
                return Step(stored, "an existing cluster to contact it, before it forms a new one")
        entry = f"forming a cluster of {', '.join(sorted(card.name for card in quorum))}" if record.cluster else ""
        return Step(record, obstacle or "its peers to agree to a new cluster", entry)
