"""The schedule of faults, drawn from the seed before the run begins.

This is a pure function. Which node leads is known only during the run, so a fault names its victim by role.
:mod:`quorate.testing.torture.faults` carries the schedule out.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from quorate.errors import InvalidArgument

__all__ = ["ALONE", "BESIDE", "FAULTS", "GROUPS", "THESEUS", "PlannedFault", "draw_schedule", "parse_faults"]

FAULTS: Final[dict[str, str]] = {
    "kill": "kill -9 of one node, which then restarts with the same data",
    "power": "kill -9 of all nodes at once, with or without the loss of unsynced writes",
    "restart": "a clean stop and restart of one node",
    "rolling": "a rolling restart of all nodes",
    "pause": "SIGSTOP of one node for a random time",
    "gil": "a C call in a node's process that does not release the GIL",
    "holder": "a client that holds a lock is killed, or paused until its lease has expired",
    "transfer": "a requested leadership transfer",
    "worker": "a worker of an app is killed, stopped cleanly, or paused for longer than its session",
    "database": "PostgreSQL is killed, stopped cleanly, or paused (with --store postgres)",
    "promotion": "PostgreSQL fails over to its synchronous standby (with --store postgres-standby)",
    "partition": "a partition into a minority and a majority",
    "isolate": "the leader is isolated",
    "one_way": "messages pass in one direction only",
    "bridge": "two halves that only one node can reach",
    "ring": "every node reaches a majority, but each a different one",
    "delay": "high and variable latency",
    "loss": "lost and resent packets, broken connections",
    "slow_sync": "fdatasync takes up to seconds on one node",
    "failing_sync": "fdatasync fails on one node, which must then stop",
    "full_disk": "one node's disk is full for a while",
    "torn": "part of the unsynced last write of a killed node is lost",
    "flip": "a bit flips in the log of a stopped node, which must refuse to start and is replaced",
    "rollback": "a node returns from an older copy of its directory, and must catch up",
    "clock": "a node's wall clock jumps by hours, forward and back",
    "membership": "a member is added, and another one removed",
}
"""Every kind of fault, with a description for users."""

THESEUS: Final = "theseus"
"""The fault that has no schedule: see :mod:`quorate.testing.torture.theseus`."""

GROUPS: Final[dict[str, tuple[str, ...]]] = {
    "processes": (
        "kill", "power", "restart", "rolling", "pause", "gil", "holder", "transfer", "worker", "database", "promotion",
    ),
    "network": ("partition", "isolate", "one_way", "bridge", "ring", "delay", "loss"),
    "disks": ("slow_sync", "failing_sync", "full_disk", "torn", "flip", "rollback"),
    "clocks": ("clock",),
    "members": ("membership", "flip"),
}  # fmt: skip
"""Names for several kinds. ``all`` and ``none`` are two more."""

ALONE: Final = frozenset({"power", "rolling", "flip", "membership", "torn", "rollback"})
"""Kinds that need a healthy cluster, so no other fault overlaps them."""

BESIDE: Final = {"worker": (1.0, 5.0), "database": (6.0, 30.0), "promotion": (6.0, 20.0)}
"""Kinds that happen beside those of the cluster, each with the range of the seconds from one fault to the next."""
REST_SECONDS: Final = (0.6, 2.0)
"""Range of the time after a fault, in which the cluster can recover before the next one."""
OVERLAP_CHANCES: Final = (0.35, 0.35, 0.35)
"""The chance that a second fault overlaps the first one, that a third one overlaps both, and so on."""


@dataclass(frozen=True)
class PlannedFault:
    """One fault. It begins ``at`` seconds after the load, and lasts ``seconds``."""

    number: int
    at: float
    seconds: float
    kind: str
    victim: str
    """``leader``, ``follower``, ``any`` or ``all``."""
    draw: float
    """A number from 0 to 1 that selects one of the nodes that ``victim`` allows."""
    details: dict[str, Any]


def parse_faults(faults: str | Iterable[str]) -> tuple[str, ...]:
    """Return the kinds that a list of kinds and groups means, in the order of :data:`FAULTS`.

    Raises InvalidArgument for an unknown name.

    >>> parse_faults("kill,clocks")
    ('kill', 'clock')
    """
    names = [name.strip() for name in (faults.split(",") if isinstance(faults, str) else faults)]
    kinds: set[str] = set()
    for name in names:
        if name == "all":
            kinds |= set(FAULTS)
        elif name in GROUPS:
            kinds |= set(GROUPS[name])
        elif name in FAULTS:
            kinds.add(name)
        elif name == THESEUS:
            raise InvalidArgument(f"the fault {name!r} needs a cluster of its own: run it without other faults")
        elif name not in ("none", ""):
            raise InvalidArgument(
                f"unknown fault {name!r}: expected all, none, a group ({', '.join(GROUPS)}) or a fault "
                f"({', '.join([*FAULTS, THESEUS])})"
            )
    return tuple(kind for kind in FAULTS if kind in kinds)


def draw_schedule(seed: int, seconds: float, kinds: Sequence[str], nodes: int) -> tuple[PlannedFault, ...]:
    """Draw the faults for a run of ``seconds`` and a cluster of ``nodes``. The same arguments give the same schedule.

    No kind comes twice before every kind has come once.

    >>> draw_schedule(7, 20.0, ["kill", "pause"], 3) == draw_schedule(7, 20.0, ["kill", "pause"], 3)
    True
    """
    rng = random.Random(f"{seed}/schedule/{nodes}")
    beside = [fault for kind in BESIDE if kind in kinds for fault in _draw_beside(seed, seconds, kind)]
    has_rollbacks = "rollback" in kinds
    kinds = [kind for kind in kinds if kind not in BESIDE and kind != "rollback"]
    faults: list[PlannedFault] = []
    deck: list[str] = []
    at = rng.uniform(*REST_SECONDS)
    while kinds and at < seconds:
        if not deck:
            deck.extend(kinds)
            rng.shuffle(deck)
        kind = deck.pop()
        fault = _draw_fault(rng, len(faults), at, kind)
        faults.append(fault)
        end = at + fault.seconds
        others = [other for other in kinds if other not in ALONE and other != kind]
        for chance in OVERLAP_CHANCES:
            if kind in ALONE or not others or rng.random() >= chance:
                break
            begin = at + rng.uniform(0.0, fault.seconds)
            overlapping = _draw_fault(rng, len(faults), begin, rng.choice(others))
            faults.append(overlapping)
            end = max(end, begin + overlapping.seconds)
        at = end + rng.uniform(*REST_SECONDS)
    # Even a very short run has one fault.
    faults = [fault for fault in faults if fault.at + fault.seconds <= seconds or fault.number == 0]
    if has_rollbacks:
        beside += _draw_rollbacks(seed, seconds, faults, len(kinds))
    next_number = faults[-1].number + 1 if faults else 0
    return (*faults, *(replace(fault, number=number) for number, fault in enumerate(beside, next_number)))


def _draw_rollbacks(seed: int, seconds: float, others: list[PlannedFault], kinds: int) -> list[PlannedFault]:
    """Draw rollbacks into the rests between the other faults, as often as each of their ``kinds``.

    They are not in the deck, so that a seed has the same other faults as in the releases without rollbacks.
    """
    rng = random.Random(f"{seed}/rollbacks")
    rests, end = [], 0.0
    for fault in others:
        if fault.at - end > REST_SECONDS[0] / 2:
            rests.append((end + fault.at) / 2)
        end = max(end, fault.at + fault.seconds)
    while (end := end + rng.uniform(*REST_SECONDS)) < seconds:
        rests.append(end)
    step = max(kinds, 1)
    return [_draw_fault(rng, 0, at, "rollback") for at in rests[rng.randrange(step) :: step]]


def _draw_beside(seed: int, seconds: float, kind: str) -> list[PlannedFault]:
    """Draw the faults of workers, or of their database."""
    rng = random.Random(f"{seed}/{kind}s")
    faults: list[PlannedFault] = []
    at = rng.uniform(*BESIDE[kind])
    while (duration := rng.uniform(0.1, 5.0)) + at <= seconds:
        details = {"how": rng.choice(("kill", "stop", "pause"))}
        draw = rng.random()
        faults.append(PlannedFault(len(faults), round(at, 3), round(duration, 3), kind, "any", draw, details))
        at += rng.uniform(*BESIDE[kind])
    return faults


def _draw_fault(rng: random.Random, number: int, at: float, kind: str) -> PlannedFault:
    """Draw the victim, the duration and the details of a fault.

    Every kind takes the same number of draws. So a change of one kind does not change the rest of a schedule.
    """
    draw, choice, length = rng.random(), rng.random(), rng.random()
    victim = "leader" if choice < 0.5 else "any"
    details: dict[str, Any] = {"seed": rng.getrandbits(32)}
    seconds = 0.5 + 3.0 * length
    if kind in ("kill", "restart"):
        seconds = 0.05 if choice < 0.25 else 0.2 + 2.5 * length
    elif kind == "power":
        details |= {"tears": choice < 0.5}
        victim, seconds = "all", 0.1 + length
    elif kind in ("rolling", "membership", "transfer"):
        victim, seconds = "all" if kind == "rolling" else victim, 0.0
    elif kind == "pause":
        seconds = 0.05 + 5.0 * length * length
    elif kind == "holder":
        details |= {"kills": choice < 0.5}
        seconds = 1.0 + 4.0 * length
    elif kind == "gil":
        seconds = 0.5 + 4.0 * length
    elif kind in ("partition", "isolate", "one_way", "bridge", "ring"):
        victim = "leader" if kind == "isolate" else victim
        # Some cuts break the connections. Others only hold the bytes back, so that old messages arrive afterwards.
        details |= {"breaks": choice < 0.4, "inward": draw < 0.5}
        seconds = 0.3 + 5.0 * length
    elif kind == "delay":
        details |= {"delay_ms": (5.0, 30.0, 120.0)[int(draw * 3)], "clients": choice < 0.5}
    elif kind == "loss":
        details |= {"loss": (0.005, 0.02, 0.1)[int(draw * 3)], "resets": (0.0, 0.002, 0.02)[int(choice * 3)]}
    elif kind == "slow_sync":
        details |= {"sync_seconds": (0.02, 0.2, 2.5)[int(draw * 3)]}
    elif kind == "failing_sync":
        seconds = 0.3 + 1.5 * length
    elif kind == "torn":
        victim, seconds = "follower" if choice < 0.5 else "leader", 0.1 + length
    elif kind == "flip":
        victim, seconds = "any", 0.2
    elif kind == "rollback":
        details |= {"age_seconds": round(0.05 + 2.0 * length * length, 3)}
        victim, seconds = "leader" if choice < 0.3 else "follower", 0.0
    elif kind == "full_disk":
        seconds = 3.0 + 5.0 * length  # long enough for the log to need another segment
    elif kind == "clock":
        details |= {"jump_seconds": (-86_400, -30, 30, 3_600, 86_400 * 400)[int(draw * 5)]}
    return PlannedFault(number, round(at, 3), round(seconds, 3), kind, victim, draw, details)
