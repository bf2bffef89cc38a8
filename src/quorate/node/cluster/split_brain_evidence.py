"""What a node says about its cluster, and what two such answers prove. Nodes and ``quorate status`` judge alike."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from quorate.engine.addresses import parse_address
from quorate.node.cluster.joining import Welcome, send_request
from quorate.node.cluster.membership import OWN_VIEW, REQUEST_MEMBERS, Membership

if TYPE_CHECKING:
    from quorate.engine._engine import Secret

__all__ = ["Sighting", "describe_clusters", "foundings_differ", "sight"]

ORIGIN_BITS: Final = 0xFFFFFFFF_00000000
MARK_BITS: Final = 0x00000000_FFFFFFF0
"""The two parts of a fingerprint (engine/_fingerprints.pxd)."""


def foundings_differ(own: int, other: int) -> bool | None:
    """Return whether two fingerprints are of different foundings, or None if they have no part to compare."""
    for bits in (ORIGIN_BITS, MARK_BITS):
        if own & bits and other & bits:
            return own & bits != other & bits
    return None


@dataclass(frozen=True)
class Sighting:
    """The node at an address, and the members as it knows them."""

    address: str
    welcome: Welcome
    membership: Membership

    @property
    def name(self) -> str | None:
        """The name of the node, or None if it is not a member of its cluster."""
        own = self.membership.find(self.welcome.node)
        return None if own is None else own.name

    @property
    def is_founded(self) -> bool:
        """Whether the node has committed entries."""
        return bool(self.welcome.applied or self.welcome.fingerprint)

    def incarnation_of(self, id: int) -> int | None:
        """Return the incarnation to which this node's cluster has bound a member."""
        member = self.membership.find(id)
        return None if member is None else member.incarnation

    def is_apart_from(self, other: Sighting) -> bool:
        """Return whether two nodes belong to different clusters. Without evidence, they belong to one."""
        if self.welcome.cluster != other.welcome.cluster:
            return True
        if (is_apart := foundings_differ(self.welcome.fingerprint, other.welcome.fingerprint)) is not None:
            return is_apart
        # Without fingerprints to compare: two sets of members that share no data directory.
        own_disks, other_disks = self._disks(), other._disks()
        return bool(own_disks and other_disks) and own_disks.isdisjoint(other_disks)

    def _disks(self) -> set[int]:
        """Return the incarnations of the members, unless the configuration may be undone or predates this node."""
        if self.membership.index > self.welcome.applied or not self.incarnation_of(self.welcome.node):
            return set()
        return {member.incarnation for member in self.membership.members if member.incarnation}

    def is_older_than(self, other: Sighting) -> bool:
        """Return whether this node's cluster knew the other node with an earlier disk, and not the reverse."""
        return (
            self.welcome.cluster == other.welcome.cluster
            and self.incarnation_of(other.welcome.node) is not None
            and other.membership.find(self.welcome.node) is not None
            and other.incarnation_of(self.welcome.node) is None
        )

    def __str__(self) -> str:
        return f"{self.name or 'the node'} at {self.address}"


def sight(address: str, secret: Secret | None, seconds: float) -> Sighting:
    """Ask the node at an address. Raises QuorateError or OSError."""
    welcome, members = send_request(parse_address(address), secret, REQUEST_MEMBERS, OWN_VIEW, seconds)
    return Sighting(address, welcome, Membership.decode(members))


def describe_clusters(first: Sequence[Sighting], second: Sequence[Sighting]) -> str:
    """Report that some nodes belong to one cluster and some to another, and say what to do."""
    age = "It is not known which is older"
    for older, younger in ((first, second), (second, first)):
        if any(node.is_older_than(other) for node in older for other in younger):
            age = f"The cluster of {older[0].name} is older; the other was formed by nodes that had lost their data"
    return (
        f"there are two clusters, so a lock can have two holders: one has {', '.join(map(str, first))}, and the other "
        f"has {', '.join(map(str, second))}. {age}. Each may have writes that the other lacks, so keep all data "
        "directories. Choose one cluster, and stop the nodes of the other. If the chosen one has lost its majority, "
        "stop its node too, and run `quorate recover DIRECTORY --force-new-cluster` there. Then start the others with "
        "new directories, and with --peers or --join"
    )
