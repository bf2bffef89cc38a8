"""How one cluster replaces another: a person's order to recover, and the clusters that have replaced this node's.

`recovery.py` has the rules. This file gathers the cards that they need, and the pilot acts on the result.
"""

from __future__ import annotations

import logging
import math
from typing import Final, final

from quorate.node.autopilot import recovery
from quorate.node.autopilot.discovery import LOOK_SECONDS, Discovery, all_addresses, has_asked_all
from quorate.node.autopilot.documents import Card, Record
from quorate.node.autopilot.host import Host, View
from quorate.node.autopilot.settings import Settings

__all__ = ["Succession"]

CLAIM_SECONDS: Final = 2 * LOOK_SECONDS
"""How long a node whose directory was recovered waits to be contacted by a leader of its old cluster."""


@final
class Succession:
    """What one run of a node knows about recoveries."""

    def __init__(self, settings: Settings, host: Host, discovery: Discovery, now: float) -> None:
        self.ticket, self.objection = 0, ""
        """The last order to recover, and why it was refused."""
        self._settings, self._host, self._discovery = settings, host, discovery
        self._started_at = now
        self._ordered_at = math.inf  # while an order is open

    def take_order(self, ticket: int, now: float) -> None:
        """Take the ticket of a message, unless it is none, is known, or another order is open."""
        if ticket not in (0, self.ticket) and self._ordered_at == math.inf:
            self.ticket, self.objection, self._ordered_at = ticket, "", now

    def refuse_order(self, ticket: int, objection: str) -> None:
        """Tell the person who has ordered a recovery why it does not happen."""
        self.ticket, self.objection, self._ordered_at = ticket, objection, math.inf

    def consider_order(self, own: Card, view: View, now: float) -> bool:
        """Return whether to recover now, because cards that were read well after an order show no reason against it."""
        if self._ordered_at == math.inf:
            return False
        discovery = self._discovery
        # The delay lets an election finish that was under way.
        since = self._ordered_at + (0.0 if own.leader else self._settings.quiet_seconds)
        if not own.leader:
            if now < since:
                return False
            discovery.resolve(now, now - since)
            unasked = [at for at in all_addresses(discovery, view) if not discovery.has_asked([at], since)]
            discovery.ask(unasked, now, 0.0)
            if unasked or discovery.resolved_at < since:
                return False
        if objection := recovery.find_objection(own, [card for _, card in discovery.cards(since)]):
            self.refuse_order(self.ticket, objection)
        return not objection

    def settle_claims(self, record: Record, view: View, now: float) -> Record:
        """Check what `consider_order` would have checked, for a directory that was recovered while it was stopped.

        The directory may be a copy for a test, and the members of the original must not follow that. Return the record
        to store.
        """
        claims = record.claims
        if not claims:
            return record
        if any(card.cluster == claims[-1] and card.leader for _, card in self._discovery.cards()):
            self._host.log(logging.ERROR, f"the cluster {claims[-1]} has a leader, so this one does not replace it")
            return record._replace(claims=())
        if now - self._started_at >= CLAIM_SECONDS and has_asked_all(self._discovery, view):
            return record._replace(claims=(), predecessors=claims)
        return record

    def find_claimant(self, cluster: str) -> Card | None:
        """Return the card of a node that will replace this cluster, unless it finds a leader there."""
        return next((card for _, card in self._discovery.cards() if cluster in card.claims), None)

    def find_successors(self, cluster: str) -> list[Card]:
        """Return one card of each cluster that has replaced this one."""
        cards = (answer.card for answer in self._discovery.answers.values())
        return recovery.living_clusters([card for card in cards if card and cluster in card.predecessors])

    def describe_wait(self, own: Card) -> str:
        """Return what a node waits for that has withdrawn from a replaced cluster."""
        clusters = [card for card in self.find_successors(own.cluster) if card.has_data]
        if len(clusters) > 1:
            found = " and ".join(sorted(f"{card.cluster} at {card.name}" for card in clusters))
            return f"a person to choose between the clusters {found}, which both replace its own; stop one of them"
        return (
            "a node with the data of the cluster that has replaced its own; start one, or if they are gone for good, "
            f"run {recovery.recover_command(own)}"
        )
