"""Builds a ring from members that have chosen their own weights, so that none of them can make it impossible."""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from typing import Final

from quorate.errors import LimitExceeded
from quorate.limits import RING_NODES_MAX
from quorate.ring._member import Member, stored_member
from quorate.ring._ring import Ring

__all__ = ["fitted_ring"]

SCALED_WEIGHT_BITS: Final = 4
"""Scaling brings the largest weight below 2 to this power. So the factor rarely depends on the number of members."""


def fitted_ring(members: Sequence[Member], vnodes: int, seed: int, epoch: int) -> tuple[Ring, bool]:
    """Return the ring of some members, and whether their weights were scaled down because it had too many points.

    Equal arguments give equal rings in every process. Raises LimitExceeded only for too many members.

    >>> ring, is_scaled = fitted_ring([Member("a", 2**19), Member("b", 2**18)], 160, 0, 0)
    >>> ring.members, is_scaled
    ((Member('a', weight=8.0), Member('b', weight=4.0)), True)
    """
    scaled, halvings = members, 0
    while True:
        try:
            return Ring(scaled, vnodes=vnodes, seed=seed, epoch=epoch), halvings > 0
        except LimitExceeded:
            if len(members) > RING_NODES_MAX:
                raise
        _, bits = math.frexp(max(member.weight for member in members))
        halvings = max(halvings + 1, bits - SCALED_WEIGHT_BITS)
        scaled = [
            stored_member(member.name, max(math.ldexp(member.weight, -halvings), sys.float_info.min), member.zone)
            for member in members
        ]
