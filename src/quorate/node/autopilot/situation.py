"""What the policy is told, and what it answers. `governor.py` fills these in, and `policy.py` has the rules."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from quorate.node.autopilot.documents import Card, Roster, Traits
from quorate.node.autopilot.spread import Place
from quorate.node.cluster.hosts import hosts_of

__all__ = ["Decision", "Member", "Situation"]


class Member(NamedTuple):
    """A member, as the leader sees it."""

    id: int
    name: str
    address: str
    is_voter: bool
    card: Card | None = None
    """The last one that this leader has read."""
    silence: float = 0.0
    """Seconds since its last message, or since the election."""
    answers: bool = True
    is_caught_up: bool = True
    """Whether it has the recent entries, and room for more."""
    is_steady: bool = True
    """Whether it has answered for long enough to be trusted as a voter. That takes longer after each absence."""
    is_checked: bool = True
    """Whether the leader has just read its card, and so would know if it were leaving or could not reach a voter."""
    is_stopped: bool = False
    """Whether the roster lets it stop without a successor, and it has not started again."""
    has_flapped: bool = False
    """Whether it has recently been absent without a stop in order."""
    cut_from: frozenset[int] = frozenset()
    """The voters that the leader hears, and that this member does not reach or is not reached by."""
    trouble_seconds: float = 0.0
    """For how long it has been silent, behind, or cut from a voter."""
    failing_seconds: float = 0.0
    """If it has such trouble now: for how long it has had some for most of the time, also under earlier leaders."""
    is_failing: bool = False
    """Whether that has lasted for ``replace_after``."""
    arrival_seconds: float = math.inf
    """The time since it came, if this leader has known it as a newcomer."""
    earlier_silence: float = 0.0
    """The seconds that earlier leaders have noted in the roster, unless it has answered this one."""

    @property
    def is_leaving(self) -> bool:
        """Whether it has announced that it stops."""
        return self.is_stopped or (self.card is not None and self.card.is_leaving)

    @property
    def is_working(self) -> bool:
        """Whether it helps this leader to commit. A member that leaves still votes until it is told to go."""
        return self.answers and self.is_caught_up and not self.is_stopped


class Situation(NamedTuple):
    """Everything on which a decision depends."""

    cluster: str
    leader: int
    members: Sequence[Member]
    applicants: Sequence[Card]
    """Running nodes of this cluster that are not members."""
    roster: Roster | None
    replace_after: float
    unchanged_seconds: float
    """The time since the last change of the members. A learner that has just joined may soon become a voter."""
    store_bytes: int = 0
    former_roster: Roster | None = None
    """The last roster that the leader has seen, if its key is gone, or belongs to the cluster before a recovery."""
    dismissed: tuple[int, ...] = ()
    """The members that a person has removed under this leader."""

    @property
    def voters(self) -> list[Member]:
        """The voting members."""
        return [member for member in self.members if member.is_voter]

    @property
    def learners(self) -> list[Member]:
        """The non-voting members."""
        return [member for member in self.members if not member.is_voter]

    @property
    def sizes(self) -> dict[int, int]:
        """The ``size`` of each member by id, or 0 where it is not known."""
        stored = dict(self.roster.sizes) if self.roster else {}
        return {member.id: member.card.size if member.card else stored.get(member.id, 0) for member in self.members}

    @property
    def size(self) -> int:
        """The fewest voters to keep. Members that are gone do not raise it."""
        sizes = self.sizes
        return max(
            sizes[member.id]
            for member in self.members
            if member.id == self.leader or not (member.is_leaving or self.is_long_silent(member))
        )

    def is_long_silent(self, member: Member) -> bool:
        """Return whether a member has been silent for ``replace_after``."""
        return not member.answers and member.silence >= self.replace_after

    def traits_of(self, member: Member) -> Traits:
        """Return what a member has last said about itself, to this leader or to an earlier one."""
        if member.card:
            return Traits(member.id, member.card.zone, member.card.is_durable, member.card.boot_id)
        stored = self.roster.traits if self.roster else ()
        return next((traits for traits in stored if traits.id == member.id), Traits(member.id))

    def places_of(self, members: Sequence[Member]) -> list[Place]:
        """Return what each of these members fails together with."""
        traits = [self.traits_of(member) for member in members]
        hosts = hosts_of([(member.address, own.boot_id) for member, own in zip(members, traits, strict=True)])
        return [Place(host, own.zone, own.is_durable) for host, own in zip(hosts, traits, strict=True)]


class Decision(NamedTuple):
    """A roster to write, and then one change of the configuration or a transfer of leadership."""

    reason: str
    changes: tuple[tuple[int, int, str, str], ...] = ()
    """As `encode_change` takes them."""
    transfer_to: int = 0
    roster: Roster | None = None
