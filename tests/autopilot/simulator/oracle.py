"""The voters that a settled cluster should have, found by trying every set. It shares no code with `spread.py`."""

from __future__ import annotations

import functools
import itertools
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from autopilot.simulator.machines import Machine


class Spot(NamedTuple):
    host: str
    zone: str
    has_disk: bool


def spot_of(machine: Machine) -> Spot:
    return Spot(machine.host, machine.settings.zone, machine.settings.is_durable)


def misplaced(voters: Sequence[Machine], members: Sequence[Machine], size: int) -> str:
    """Return how the voters differ from the best ones, or nothing."""
    if unwilling := [voter for voter in voters if not voter.settings.voter]:
        return f"{unwilling} vote against their setting"
    candidates = tuple(sorted(spot_of(member) for member in members if member.settings.voter))
    count, best = best_grade(candidates, size)
    if len(voters) != count:
        return f"{len(voters)} nodes vote, not {count}"
    own = grade([spot_of(voter) for voter in voters])
    return "" if own <= best else f"the voters {list(voters)} have the grade {own}, and {best} is possible"


def grade(voters: Sequence[Spot]) -> tuple:
    """Return a value that is lower for better voters. It begins with the three losses that would be fatal."""
    needed, disks = len(voters) // 2 + 1, sum(voter.has_disk for voter in voters)
    zones = sorted(Counter(voter.zone or voter.host for voter in voters).values(), reverse=True)
    hosts = sorted(Counter(voter.host for voter in voters).values(), reverse=True)
    lacking = [sum(max(needed - (len(voters) - lost), 0) for lost in losses) for losses in (zones, hosts)]
    return max(needed - disks, 0), *lacking, -disks, zones, hosts


@functools.lru_cache(maxsize=64)
def best_grade(candidates: tuple[Spot, ...], size: int) -> tuple[int, tuple]:
    """Return the right number of voters, and the best grade that so many can have."""
    usual = max([size, *(odd for odd in (1, 3, 5) if odd <= len(candidates))])
    if len(candidates) < size:
        return size, ()
    if len(candidates) > 30:  # too many to try, so only the number is checked
        return usual, (usual,)
    kinds = 3 if any(candidate.zone for candidate in candidates) else 1
    counts = [count for count in range(usual, size - 1, -1) if count % 2 or count == size]
    options = [(count, min(map(grade, set(itertools.combinations(candidates, count))))) for count in counts]
    return min(options, key=lambda option: [lack > 0 for lack in option[1][:kinds]])
