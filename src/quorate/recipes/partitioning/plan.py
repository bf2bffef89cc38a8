"""Plans which member should own each partition.

Pure: the inputs are the stored plan, the members and the claims. Any member may write the next plan, on the condition
that the stored one is unchanged. The plan is stored because it depends on its history: only so can few partitions move.
"""

from __future__ import annotations

import itertools
import json
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from quorate.ring.slot_plan import NO_OWNER, even_owners

__all__ = ["Plan", "Seat", "Seating", "next_plan"]

FORMAT: Final = 1
TURN_SECONDS: Final = 0.3
"""If the member whose turn it is has not written the next plan after this time, the following member does."""


class Seat(NamedTuple):
    """A member in a plan. A member that returns has another session, so it has to write a plan too.

    That refuses the plan of a process that has waited for its restart in vain, and has not yet seen it return.
    """

    session: int
    wait_for_restart: float


@dataclass(frozen=True)
class Plan:
    """The members by name, and the name for each partition. ``leaving`` are the sessions of members that want none."""

    seats: Mapping[str, Seat]
    owners: tuple[str | None, ...]
    leaving: frozenset[int] = frozenset()

    def encode(self) -> bytes:
        """Return the stored form.

        >>> Plan({"a": Seat(7, 0.0)}, ("a", "a")).encode()
        b'{"format":1,"members":[["a",7,0.0]],"owners":[0,0],"leaving":[]}'
        """
        numbers: dict[str | None, int] = {name: number for number, name in enumerate(self.seats)}
        fields = {
            "format": FORMAT,
            "members": [[name, *seat] for name, seat in self.seats.items()],
            "owners": [numbers.get(owner) for owner in self.owners],
            "leaving": sorted(self.leaving),
        }
        return json.dumps(fields, separators=(",", ":")).encode()

    @classmethod
    def decode(cls, value: bytes, count: int) -> Plan | None:
        """Return a stored plan, or None if the value is not a plan of this format for ``count`` partitions."""
        try:
            fields = json.loads(value)
            seats = {str(name): Seat(int(session), float(wait)) for name, session, wait in fields["members"]}
            names: dict[int | None, str | None] = {None: None} | dict(enumerate(seats))
            plan = cls(seats, tuple(names[number] for number in fields["owners"]), frozenset(fields["leaving"]))
            return plan if fields["format"] == FORMAT and len(plan.owners) == count else None
        except ValueError, KeyError, TypeError, OverflowError, RecursionError:
            return None


@dataclass(frozen=True)
class Seating:
    """The members that the next plan has to name, as one process sees them."""

    present: Mapping[str, Seat]
    awaited: Mapping[str, Seat]
    """Members that are gone, and whose ``wait_for_restart`` has not passed."""
    leaving: frozenset[int]
    valid_until: float = math.inf
    """When the first wait for a restart ends."""

    def fits(self, plan: Plan) -> bool:
        """Return whether a plan needs no successor."""
        return plan.seats == {**self.present, **self.awaited}

    def delay_of(self, name: str, plan: Plan) -> float:
        """Return how long a member waits before it replaces a plan. One that joins or leaves does not wait."""
        seated = sorted(other for other, seat in self.present.items() if plan.seats.get(other) == seat)
        if name not in seated:
            return 0.0
        return (seated.index(name) + (len(seated) < len(self.present))) * TURN_SECONDS


def next_plan(stored: Plan, seating: Seating, holders: Mapping[int, str]) -> Plan:
    """Return the plan with even shares that stops the fewest partitions. ``holders`` names the owner of each claim.

    The partitions of awaited members stay theirs, and the present members share the others.

    >>> a, b, c = Seat(1, 0.0), Seat(2, 0.0), Seat(3, 0.0)
    >>> next_plan(Plan({"a": a, "b": b}, tuple("aabb")), Seating({"a": a, "b": b, "c": c}, {}, frozenset()), {}).owners
    ('a', 'a', 'b', 'c')
    """
    owners = list(stored.owners)
    shared = [partition for partition, owner in enumerate(owners) if owner not in seating.awaited]
    planned = [owners[partition] for partition in shared]
    held = [holders.get(partition) for partition in shared]
    names = sorted(seating.present)
    numbers: dict[str | None, int] = {name: number for number, name in enumerate(names)}

    def wishes(keepers: Iterable[str | None]) -> Iterable[tuple[int, int]]:
        return ((slot, numbers[name]) for slot, name in enumerate(keepers) if name in numbers)

    # While an earlier plan is carried out, a member first gives up the partitions that have not reached it yet.
    running = [name if name == holder else None for name, holder in zip(planned, held, strict=True)]
    after = even_owners(len(shared), len(names), itertools.chain(wishes(running), wishes(planned), wishes(held)))
    for partition, number in zip(shared, after, strict=True):
        owners[partition] = None if number == NO_OWNER else names[number]
    return Plan({**seating.present, **seating.awaited}, tuple(owners), seating.leaving)
