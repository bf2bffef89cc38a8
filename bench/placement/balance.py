"""How even the placements are, and how many keys move: `python -m bench balance`.

docs/reference/ring.md shows the first table. The figures are counts, so they are the same on every machine. Each ring
or table has its own seed, and shares are exact arcs rather than samples of keys.
"""

from __future__ import annotations

import argparse
import random
from collections.abc import Callable, Sequence
from itertools import pairwise
from statistics import mean

from common.output import table
from quorate.ring import Maglev, Ring, SlotMap

HASH_SPACE = 1 << 64
Shares = Callable[[int, int], Sequence[float]]
"""Takes a number of nodes and a seed, and returns each node's share of the keys as a multiple of the mean."""


def names(count: int) -> list[str]:
    return [f"node-{number}" for number in range(count)]


def ring(vnodes: int) -> Shares:
    return lambda count, seed: [part * count for part in Ring(names(count), vnodes=vnodes, seed=seed).share().values()]


def nearest_id(count: int, seed: int) -> list[float]:
    """A key belongs to the node with the nearest hash on a line, so each node gets half of the gaps next to it."""
    generator = random.Random(seed)
    places = sorted(generator.getrandbits(64) for _ in range(count))
    borders = [0, *((a + b) / 2 for a, b in pairwise(places)), HASH_SPACE]
    return [(b - a) * count / HASH_SPACE for a, b in pairwise(borders)]


def slots(count: int, seed: int) -> list[float]:
    placement = SlotMap(names(count), seed=seed)
    return [held * count / placement.slots for held in placement.counts().values()]


def print_table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    print(table(head, rows), end="\n\n")


def peak(shares: Shares, count: int, rings: int) -> str:
    return f"{mean(max(shares(count, seed)) for seed in range(rings)):.3f}"


def extremes(shares: Shares, count: int, rings: int) -> str:
    samples = [shares(count, seed) for seed in range(rings)]
    return f"{mean(map(max, samples)):.2f} / {mean(map(min, samples)):.2f}"


def maglev_moves(count: int, rings: int) -> str:
    """Return how many of 65,537 entries change when one node leaves, as a multiple of that node's entries."""
    ratios = []
    for seed in range(rings):
        before = Maglev(names(count), table_size=65537, seed=seed)
        gone = f"node-{seed % count}"
        old, new = before.table(), before.remove(gone).table()
        ratios.append(sum(a != b for a, b in zip(old, new, strict=True)) / old.count(gone))
    return f"{mean(ratios):.2f}"


def bounded(count: int, slots: int) -> list[str]:
    """Return the owners under bounded loads without history: each slot goes to the first node in its list with room."""
    placement, room = Ring(names(count)), dict.fromkeys(names(count), -(-slots // count))
    owners = []
    for slot in range(slots):
        few = placement.nodes(str(slot), min(8, count))
        owner = next((name for name in few if room[name]), None)
        owner = owner or next(name for name in placement.nodes(str(slot), count) if room[name])
        room[owner] -= 1
        owners.append(owner)
    return owners


def slot_moves(count: int) -> list[str]:
    """Count the slots that move when a node joins ``count`` others."""
    before, members = SlotMap(names(count)), names(count + 1)
    plan, slots = before.plan(members), before.slots
    rebuilt = SlotMap(members)
    old, new = bounded(count, slots), bounded(count + 1, slots)
    return [
        f"{count} → {count + 1}",
        f"{len(plan.moves):,}",
        f"{plan.after.counts()[members[-1]]:,}",
        f"{slots / (count + 1):,.0f}",
        f"{sum(before.owner(slot) != rebuilt.owner(slot) for slot in range(slots)):,}",
        f"{sum(a != b for a, b in zip(old, new, strict=True)):,}",
    ]


def describe_growth(most: int) -> str:
    """Describe the emptiest node while a map grows one node at a time."""
    placement = SlotMap(names(1))
    samples = []
    for count in range(2, most + 1):
        placement = placement.plan(names(count)).after
        held = placement.counts().values()
        samples.append((min(held), count, placement.slots / count))
    least, count, share = min(samples, key=lambda row: row[0] / row[2])
    return (
        f"Grown from 1 to {most} nodes one by one, the emptiest node on the way had {least} slots at {count} nodes,"
        f" where the share was {share:.0f}; at the end all had {min(held)} to {max(held)}."
    )


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    print("The fullest node, as a multiple of the mean:\n")
    sizes = (10, 100, 1000)
    rows = [
        [title, *(peak(shares, count, max(4, 2000 // count) if several else 1) for count in sizes)]
        for title, shares, several in (
            ("ring, 160 points a node", ring(160), True),
            ("ring, 1,000 points a node", ring(1000), True),
            ("16,384 slots", slots, False),
        )
    ]
    print_table(["", *(f"{count:,} nodes" for count in sizes)], rows)

    print("The fullest and the emptiest node:\n")
    rows = [
        [title, *(extremes(shares, count, rings) for count in (10, 100))]
        for title, shares, rings in (
            ("one point a node, nearest id", nearest_id, 2000),
            ("one point a node, next clockwise", ring(1), 2000),
            ("160 points a node, next clockwise", ring(160), 60),
        )
    ]
    print_table(["", "10 nodes: fullest / emptiest", "100 nodes: fullest / emptiest"], rows)

    print("Entries of a Maglev table of 65,537 that change when a node leaves, as a multiple of the minimum:\n")
    print_table(["10 nodes", "100 nodes"], [[maglev_moves(10, 10), maglev_moves(100, 10)]])

    print("Slots of 16,384 that move when a node joins:\n")
    head = [
        "nodes",
        "planned",
        "on the new node",
        "its fair share",
        "map built from scratch",
        "bounded loads, no history",
    ]
    print_table(head, [slot_moves(10), slot_moves(100)])
    print(describe_growth(100))
