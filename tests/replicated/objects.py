"""The classes that the tests replicate."""

from __future__ import annotations

import builtins
import json
import random
from dataclasses import dataclass, field
from typing import Any

import quorate

HOME = ".quorate/replicated/stock/"
hooks: dict[str, Any] = {}
"""Functions that ``Stock.run`` calls, with which a test acts from inside a command."""


@dataclass
class Stock:
    counts: dict[str, int] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    tags: set[int] = field(default_factory=set)

    @quorate.command
    def add(self, item: str, count: int = 1) -> int:
        self.counts[item] = self.counts.get(item, 0) + count
        return self.counts[item]

    @quorate.command
    def note(self, text: str) -> int:
        self.notes.append(text)
        return len(self.notes)

    @quorate.command
    def replace_notes(self, notes: list[str], first: int = 0, *, last: str) -> list[str]:
        notes.append(last)
        del notes[:first]
        self.notes = notes
        return notes

    @quorate.command
    def fail(self, kind: str) -> None:
        self.add("failures")
        raise getattr(builtins, kind)("on purpose")

    @quorate.command
    def run(self, hook: str) -> None:
        self.add("begun")
        hooks[hook]()
        self.add("ended")

    @quorate.command
    def gamble(self) -> None:
        self.counts["luck"] = random.getrandbits(60)

    @quorate.command
    def tag(self) -> None:
        self.tags = set(random.sample(range(0, 1 << 20, 1 << 15), 32))  # equal, but the collisions change its order

    @quorate.command
    def set_count(self, item: str, count: Any) -> None:
        self.counts[item] = count


@dataclass
class PricedStock(Stock):
    prices: dict[str, int] = field(default_factory=dict)

    @quorate.command(since=2)
    def price(self, item: str, cents: int) -> None:
        self.prices[item] = cents


@dataclass
class Pool:
    free: set[int] = field(default_factory=set)

    @quorate.command
    def give(self, number: int) -> None:
        self.free.add(number)

    @quorate.command
    def take(self) -> int:
        free = self.free  # hides the pop() from the check of the class
        return free.pop()


class Journal:
    def __init__(self) -> None:
        self.lines: list[Any] = []

    def apply(self, index: int, command: bytes) -> int:
        self.lines.append([index, command.decode()])
        return index

    def snapshot(self) -> bytes:
        return json.dumps(self.lines).encode()

    def restore(self, data: bytes) -> None:
        self.lines = json.loads(data)


def latest(replica: Any) -> Any:
    """Return the state after all commands so far, from a replica for threads."""
    with replica.read(consistency="linearizable") as state:
        return state


def stored(client: quorate.Client, cls: Any = Stock) -> Any:
    """Return the state that a new replica loads."""
    with client.replicated("stock", cls, timeout=60) as replica:
        return latest(replica)


def compact(client: quorate.Client, cls: Any = Stock) -> None:
    """Replace the whole log by a snapshot."""
    client.replicated("stock", cls, log_bytes=1, timeout=60).close()
    assert client.count(prefix=f"{HOME}live/log/") == 0
