"""Which nodes should vote, so that the loss of one zone, one host or all memory leaves a majority.

This file is pure, and knows nothing of health. `policy.py` offers it the nodes that can vote, and then moves toward its
choice one change at a time. A new cluster takes the choice as it is.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

__all__ = ["Candidate", "Flaws", "Place", "choose_voters", "flaws_of", "voter_count"]

VOTERS_MAX: Final = 5
"""More voters make each write wait for more disks, and are seldom needed. ``size`` can ask for more."""


class Place(NamedTuple):
    """What a node fails together with."""

    host: str
    zone: str = ""
    is_durable: bool = True


class Candidate(NamedTuple):
    """A voter, or a node that could become one."""

    id: int
    place: Place
    is_voter: bool = False


class Flaws(NamedTuple):
    """What speaks against a set of voters, the gravest first. Of two sets of one size, the lower is better."""

    missing_disks: int
    """How many more voters with disks would make a majority. A node without one never returns from a crash."""
    zone_excess: int
    """By how many voters the zones exceed what the cluster can lose."""
    host_excess: int
    memory_voters: int
    zone_votes: tuple[int, ...]
    """The number of voters in each zone, the most first."""
    host_votes: tuple[int, ...]

    @property
    def risks(self) -> tuple[bool, bool, bool]:
        """Whether the majority depends on memory, on one zone, and on one host. This also compares across sizes."""
        return self.missing_disks > 0, self.zone_excess > 0, self.host_excess > 0


def voter_count(nodes: int, size: int) -> int:
    """Return how many of so many healthy nodes should vote, unless their places call for fewer.

    >>> [voter_count(nodes, 3) for nodes in range(1, 8)], voter_count(4, 4), voter_count(9, 7)
    ([1, 1, 3, 3, 5, 5, 5], 4, 7)
    """
    count = min(nodes, max(VOTERS_MAX, size))
    return count if count % 2 or count == size else count - 1


def flaws_of(places: Sequence[Place]) -> Flaws:
    """Return the flaws of voters at these places. A host without a zone counts as a zone of its own."""
    majority = len(places) // 2 + 1
    expendable = len(places) - majority
    disks = sum(place.is_durable for place in places)
    zones = _votes(place.zone or (place.host,) for place in places)
    hosts = _votes(place.host for place in places)
    return Flaws(
        missing_disks=max(majority - disks, 0),
        zone_excess=sum(max(votes - expendable, 0) for votes in zones),
        host_excess=sum(max(votes - expendable, 0) for votes in hosts),
        memory_voters=len(places) - disks,
        zone_votes=zones,
        host_votes=hosts,
    )


def _votes(domains: Iterable[object]) -> tuple[int, ...]:
    return tuple(sorted(Counter(domains).values(), reverse=True))


@functools.lru_cache(maxsize=16)  # a leader asks the same again in each step
def choose_voters(candidates: tuple[Candidate, ...], size: int, fewest: int = 0) -> frozenset[int]:
    """Return the ids of the best voters. Of equally good ones, it takes present voters, and then earlier candidates.

    ``fewest`` may ask for an even number while there are fewer candidates than ``size``.

    >>> nodes = tuple(Candidate(id, Place(f"host{id}", zone)) for id, zone in enumerate("aaabc"))
    >>> sorted(choose_voters(nodes, 3))
    [0, 3, 4]
    """
    if not candidates:
        return frozenset()
    most = min(max(voter_count(len(candidates), size), fewest), len(candidates))
    counts = [most, *(count for count in range(most - 1, size - 1, -1) if count % 2 or count == size)]
    has_zones = any(candidate.place.zone for candidate in candidates)

    def risks(voters: list[Candidate]) -> tuple[bool, ...]:
        # Hosts alone never lower the number of voters, because nobody has said that they are what fails.
        risks = flaws_of([voter.place for voter in voters]).risks
        return risks if has_zones else risks[:1]

    best = min((_choose(candidates, count) for count in counts), key=risks)
    return frozenset(voter.id for voter in best)


def _choose(candidates: Sequence[Candidate], count: int) -> list[Candidate]:
    """Return the best ``count`` candidates, by exchanging one at a time for as long as that helps.

    Trying all sets would take too long: 64 nodes have seven million sets of five.
    """
    ranked = sorted(candidates, key=lambda candidate: not candidate.is_voter)

    def cost(ranks: list[int]) -> tuple[Flaws, int, int]:
        voters = [ranked[rank] for rank in ranks]
        return flaws_of([voter.place for voter in voters]), sum(not voter.is_voter for voter in voters), sum(ranks)

    chosen = list(range(count))
    while True:
        # All hosts without a voter are alike, and so are all such zones. Of nodes that are alike, the first will do.
        hosts, zones = {ranked[rank].place.host for rank in chosen}, {"", *(ranked[rank].place.zone for rank in chosen)}
        others: dict[object, int] = {}
        for rank, (_, (host, zone, is_durable), _) in enumerate(ranked):
            if rank not in chosen:
                others.setdefault((host in hosts and host, zone in zones and zone, is_durable), rank)
        exchanges = [[*chosen[:at], rank, *chosen[at + 1 :]] for at in range(count) for rank in others.values()]
        best = min([chosen, *exchanges], key=cost)
        if best is chosen:
            return [ranked[rank] for rank in chosen]
        chosen = best
