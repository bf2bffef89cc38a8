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
"""How long a node whose directory was recovered waits to be contacted by the nodes of its old cluster."""
COPIES_MAX: Final = 16


@final
class Succession:
    """What one run of a node knows about recoveries."""

    def __init__(self, settings: Settings, host: Host, discovery: Discovery, now: float) -> None:
        self.ticket, self.objection = 0, ""
        """The last order to recover, and why it was refused."""
        self._settings, self._host, self._discovery = settings, host, discovery
        self._started_at = now
        self._ordered_at = math.inf  # while an order is open
        self._noticed_at: dict[str, float] = {}  # for each cluster in sight whose origin matters to this node
        self._unchecked: set[str] = set()  # those of them whose origin may yet answer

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

    def note_copies(self, own: Card, record: Record, view: View, now: float) -> Record:
        """Look for the origin of each cluster that replaces this node's, and of its own. Return the record to store."""
        discovery = self._discovery
        cards = [own, *(card for _, card in discovery.cards())]
        relatives = {
            card.cluster: card
            for card in cards
            if card.origin and card.cluster not in record.copies
            if card.cluster == record.cluster or _former_cluster(record) in card.predecessors + card.claims
        }
        self._noticed_at = {cluster: self._noticed_at.get(cluster, now) for cluster in relatives}
        self._unchecked.clear()
        for cluster, since in self._noticed_at.items():
            # An earlier answer of the origin may be from before its directory was recovered.
            fresh = [answer.card for answer in discovery.answers.values() if answer.card and answer.asked_at >= since]
            is_copy = cluster in recovery.find_copies([own, relatives[cluster], *fresh])
            if is_copy and cluster != record.cluster:
                self._host.log(logging.ERROR, f"the cluster {cluster} is a copy of this one, and does not replace it")
                record = record._replace(copies=(*record.copies, cluster)[-COPIES_MAX:])
            elif is_copy and record.predecessors:
                self._host.log(logging.ERROR, f"this cluster is a copy of {record.predecessors[-1]}, which still runs")
                record = record._replace(predecessors=(), origin=None)
            elif cluster != record.cluster:
                unasked = [at for at in all_addresses(discovery, view) if not discovery.has_asked([at], since)]
                discovery.ask(unasked, now, 0.0)
                if unasked or not has_asked_all(discovery, view):
                    self._unchecked.add(cluster)
        return record

    def settle_claims(self, own: Card, record: Record, view: View, now: float) -> tuple[Record, str]:
        """Check what `consider_order` would have checked, for a directory that was recovered while it was stopped.

        Return the record to store, and why the node has to withdraw, or nothing. It does so for good, because the node
        that gave the reason may be the next to reboot.
        """
        claims = record.claims or record.yielded
        if not claims:
            return record, ""
        cards = [card for _, card in self._discovery.cards()]
        has_leader = any(card.cluster == claims[-1] and card.leader for card in cards)
        if has_leader or own.cluster in recovery.find_copies([own, *cards]):
            return record._replace(claims=(), yielded=(), origin=None), f"the cluster {claims[-1]} still runs"
        if record.yielded:
            return record, ""
        if reason := recovery.find_better_survivor(own, cards):
            return record._replace(claims=(), yielded=claims), reason
        # Each shows its claims before it reads cards, so at least one of two sees the other, and waits or yields.
        is_alone = not recovery.find_competitors(own, cards)
        if is_alone and now - self._started_at >= CLAIM_SECONDS and has_asked_all(self._discovery, view):
            return record._replace(claims=(), predecessors=claims), ""
        return record, ""

    def find_claimant(self, record: Record) -> Card | None:
        """Return the card of a node that will replace this node's cluster, unless a reason against that turns up."""
        cards = [card for _, card in self._discovery.cards() if card.cluster not in record.copies]
        return next((card for card in cards if record.cluster in card.claims or card.cluster in self._unchecked), None)

    def find_successors(self, record: Record) -> list[Card]:
        """Return one card of each cluster that has replaced this node's."""
        ignored = self._unchecked.union(record.copies)
        cards = (card for _, card in self._discovery.cards() if card.cluster not in ignored)
        return recovery.living_clusters([card for card in cards if _former_cluster(record) in card.predecessors])

    def describe_wait(self, own: Card, record: Record) -> str:
        """Return what a node waits for that has withdrawn from a replaced cluster, or from its own recovery."""
        clusters = [card for card in self.find_successors(record) if card.has_data]
        if len(clusters) > 1:
            found = " and ".join(sorted(f"{card.cluster} at {card.name}" for card in clusters))
            return f"a person to choose between the clusters {found}, which both replace its own; stop one of them"
        if record.yielded:
            return (
                "the recovery of the survivor with the newest log, whose cluster it then joins; if that survivor is "
                "gone for good, stop this node, and recover its directory again"
            )
        if record.withdrawal == "yielded":
            return (
                "a person, because the cluster from which its directory was recovered still runs; to rejoin that "
                "cluster, empty the directory; to use the data for staging, recover the directory again, and start it "
                "with other `peers`"
            )
        return (
            "a node with the data of the cluster that has replaced its own; start one, or if they are gone for good, "
            f"run {recovery.recover_command(own)}"
        )


def _former_cluster(record: Record) -> str:
    """Return the cluster whose successor a node has to join."""
    return record.yielded[-1] if record.yielded else record.cluster
