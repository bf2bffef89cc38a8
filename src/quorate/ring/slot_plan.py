"""Plans which slots move when the members of a slot map change.

The arithmetic uses only integers, so every process computes the same plan. Nothing here depends on keys or hashes.

The cap of a node is ⌈slots · weight / total weight⌉. Any plan that respects the caps must move the slots of removed
nodes and the slots that a node has above its cap. This plan moves only those. Each of them goes to the node that is
furthest below its exact share, which keeps the shares as even as possible.

The caps come from Mirrokni, Thorup and Zadimoghaddam, "Consistent Hashing with Bounded Loads", 2017. Their assignment
is independent of history, so it moves more slots than necessary. This one starts from the previous map.

Caps alone let a new node stay far below its share. :func:`even_owners` moves just enough further slots to avoid that.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

__all__ = ["NO_OWNER", "SlotMove", "caps", "even_owners", "plan_owners"]

NO_OWNER = 0xFFFF
"""Marks a slot without an owner."""


@dataclass(frozen=True, slots=True)
class SlotMove:
    """A slot that moves from ``source`` (None: it had no owner) to ``target`` (None: no node is left)."""

    slot: int
    source: str | None
    target: str | None


def integer_weights(weights: Sequence[float]) -> list[int]:
    """Return integers in the exact ratio of the weights. Each float is a fraction over a power of two."""
    ratios = [float(weight).as_integer_ratio() for weight in weights]
    common = max({denominator for _, denominator in ratios}, default=1)
    return [numerator * (common // denominator) for numerator, denominator in ratios]


def caps(slots: int, weights: Sequence[float]) -> list[int]:
    """Return the most slots that each node may own: its share, rounded up.

    >>> caps(16384, [1, 1, 1])
    [5462, 5462, 5462]
    """
    integers = integer_weights(weights)
    total = sum(integers)
    return [-(-slots * weight // total) for weight in integers]


def plan_owners(owners: Sequence[int], weights: Sequence[float]) -> list[int]:
    """Return the owner of each slot in the new map.

    ``owners`` has the number of the current owner of each slot, or NO_OWNER if there is none or it was removed.
    ``weights`` has one weight for each node of the new map.

    >>> plan_owners([NO_OWNER] * 6, [1, 1])
    [0, 0, 0, 1, 1, 1]
    >>> plan_owners([0, 0, 0, 1, 1, 1], [1, 1, 1])
    [0, 0, 2, 1, 1, 2]
    """
    if not weights:
        return [NO_OWNER] * len(owners)
    held = [0] * len(weights)
    cap = caps(len(owners), weights)
    after = [NO_OWNER] * len(owners)
    # A node above its cap keeps its first slots and gives up the last ones.
    for slot, owner in enumerate(owners):
        if owner != NO_OWNER and held[owner] < cap[owner]:
            held[owner] += 1
            after[slot] = owner
    return _assign_free_slots(after, weights, held)


def even_owners(slots: int, nodes: int, wishes: Iterable[tuple[int, int]]) -> list[int]:
    """Return the owner of each slot, such that the counts of the nodes differ by at most one.

    ``wishes`` are pairs of a slot and a node that should keep it, the most important first. If they name each slot at
    most once, no even map fulfills more of them.

    >>> even_owners(4, 3, enumerate([0, 0, 1, 1])), plan_owners([0, 0, 1, 1], [1, 1, 1])
    ([0, 0, 1, 2], [0, 0, 1, 1])
    """
    after = [NO_OWNER] * slots
    if not nodes:
        return after
    share, spare = divmod(slots, nodes)
    held = [0] * nodes
    for slot, node in wishes:
        if after[slot] == NO_OWNER and held[node] < share + (spare > 0):
            spare -= held[node] == share
            held[node] += 1
            after[slot] = node
    return _assign_free_slots(after, [1] * nodes, held)


def _assign_free_slots(owners: list[int], weights: Sequence[float], held: Sequence[int]) -> list[int]:
    """Give each slot without an owner to a node, and return ``owners``. ``held`` counts the slots of each node."""
    free = [slot for slot, owner in enumerate(owners) if owner == NO_OWNER]
    start = 0
    for node, count in enumerate(share_out(len(owners), weights, held, len(free))):
        for slot in free[start : start + count]:
            owners[slot] = node
        start += count
    return owners


def share_out(slots: int, weights: Sequence[float], held: Sequence[int], free: int) -> list[int]:
    """Return how many free slots each node gets.

    Each slot goes to the node that is furthest below its share, or to the first such node. This never exceeds a cap:
    while slots are free, some node is below its share, and one more slot takes it at most to its share rounded up.
    """
    integers = integer_weights(weights)
    total = sum(integers)
    # Shortfalls in slots, multiplied by `total` to make them integers.
    shortfalls = [slots * weight - count * total for weight, count in zip(integers, held, strict=True)]

    def needed_for(level: int) -> list[int]:
        """Return how many slots each node needs to reduce its shortfall to `level` whole slots."""
        return [max(0, shortfall // total - level) for shortfall in shortfalls]

    # Assign most slots at once, down to the lowest level that they suffice for, and the rest one by one.
    low, high = 0, slots + 1
    while low < high:
        level = (low + high) // 2
        if sum(needed_for(level)) <= free:
            high = level
        else:
            low = level + 1
    counts = needed_for(low)
    heap = [
        (count * total - shortfall, node)
        for node, (count, shortfall) in enumerate(zip(counts, shortfalls, strict=True))
    ]
    heapq.heapify(heap)
    for _ in range(free - sum(counts)):
        shortfall, node = heap[0]
        counts[node] += 1
        heapq.heapreplace(heap, (shortfall + total, node))
    return counts
