"""What a node of a cluster watches for at other addresses: empty nodes, moved members, copies, and other clusters."""

from __future__ import annotations

import math
from typing import final

from quorate.node.autopilot import bootstrap, duplicates, recovery
from quorate.node.autopilot.discovery import LOOK_SECONDS, Discovery, all_addresses
from quorate.node.autopilot.documents import Card, Record
from quorate.node.autopilot.host import Host, View

__all__ = ["Lookout"]


@final
class Lookout:
    """Tells the host what it finds, each time that changes."""

    def __init__(self, host: Host, discovery: Discovery) -> None:
        self.unused: tuple[tuple[int, int], ...] = ()
        """For the leader's card."""
        self._host, self._discovery = host, discovery
        self._hints: dict[int, tuple[str, str]] = {}
        self._rivals: list[str] = []
        self._duplicates = 0, ""  # as last reported
        self._occupants: dict[str, tuple[int, str]] = {}  # the id and recorded address of the member at an address

    def look_for_empty_nodes(self, own: Card, view: View, now: float, *, is_joining: bool) -> float:
        """Contact each address at which no connected member is, and return the seconds until that is due again."""
        discovery = self._discovery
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
        occupied = {*self._occupants, *(address for _, address in members)}
        vacant = set(all_addresses(discovery, view)) - occupied - {""}
        # A crowd of newcomers leaves this to the members that are ready, or each would call all the others.
        if is_joining and discovery.is_crowded:
            leaders = [card for _, card in discovery.cards() if card.cluster == own.cluster and card.leader]
            if leaders and own.leader != own.id:
                return LOOK_SECONDS
        discovery.look(vacant, now)
        return LOOK_SECONDS if vacant else math.inf

    def must_withdraw(self, own: Card) -> bool:
        """Return whether a leader has found this node to be the copy that it does not use."""
        # A verdict is out of date if this node hears the leader that gave it. And two copies of a sole voter both lead:
        # they are two clusters, and neither stops.
        return self._verdicts(own).get((own.id, own.run)) not in (None, own.leader) and own.leader != own.id

    def watch_for_duplicates(self, own: Card, record: Record, view: View, now: float) -> None:
        """Report nodes that share an id. On the leader, also choose those that have to withdraw."""
        discovery = self._discovery
        discovery.ask(duplicates.find_suspects(own, discovery), now, discovery.pace(now))
        proven = duplicates.find_duplicates(own, discovery)
        is_judge = own.leader == own.id and view.is_settled
        self.unused = duplicates.choose_unused(own, proven, view.membership) if is_judge else ()
        alarm = len(proven), duplicates.describe_duplicates(proven)
        if not proven and record.withdrawal == "copy":
            alarm = 1, f"the data directory of {own.name} at {own.address} is a copy; {duplicates.ADVICE}"
        elif not proven and any(id == own.id for id, _ in self._verdicts(own)):  # only the leader reaches the other one
            alarm = 2, f"another node runs from a copy of the data directory of {own.name}; the leader's log names it"
        if alarm != self._duplicates:
            self._duplicates = alarm
            self._host.report_duplicates(*alarm)

    def _verdicts(self, own: Card) -> dict[tuple[int, int], int]:
        """Return the id and the run of each unused copy, with the id of the leader that says so."""
        cards = [card for _, card in self._discovery.cards() if card.cluster == own.cluster]
        return {copy: card.id for card in cards for copy in card.unused}

    def find_rivals(self, own: Card) -> dict[str, Card]:
        """Return by address the peers that belong to a second cluster."""
        cards = self._discovery.cards()
        return {address: card for address, card in cards if _are_rivals(own, card) and address in self._discovery.peers}

    def pass_on_findings(self, own: Card, record: Record, view: View) -> None:
        """Tell the host where members have answered, and which peers belong to a second cluster."""
        members = {member.id: member.address for member in view.membership.members}
        cards = self._discovery.cards()
        ours = [(at, card) for at, card in cards if card.cluster == own.cluster and card.id in members]
        # If a member answers at its recorded address, any other node with its id is a copy, or has stopped.
        ours.sort(key=lambda item: item[0] == members[item[1].id])
        # Until the log has a configuration, only the hints have the names of the founders.
        founders = () if view.membership.index else bootstrap.first_voters(record)
        hints = {founder.id: (founder.name, founder.address) for founder in founders}
        hints |= {card.id: (card.name, at) for at, card in ours if not card.withdrawal}
        if own.address:
            hints[own.id] = own.name, own.address
        if hints != self._hints:
            self._hints = hints
            self._host.hint(hints)
        rivals = sorted(self.find_rivals(own))
        if rivals != self._rivals:
            self._rivals = rivals
            self._host.report_rivals(rivals)


def _are_rivals(one: Card, other: Card) -> bool:
    """Return whether two nodes have the data of two clusters, and neither is about to follow the other."""
    if one.id == one.leader == other.id == other.leader and one.run != other.run:
        return True  # two copies of one directory both lead
    if one.cluster == other.cluster or not (one.has_data and other.has_data):
        return False
    return not (recovery.is_replaced(one, other) or recovery.is_replaced(other, one))
