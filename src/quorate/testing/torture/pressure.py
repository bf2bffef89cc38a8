"""The components of the workload ``pressure``: a key that is flooded, and receivers that are slow, absent or deadly."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from typing import Final

import quorate.app as q

__all__ = ["Absent", "Crowded", "Sender", "Sink"]

CALL_SECONDS: Final = 0.02
SLOW_SECONDS: Final = 0.2
BLOCK_SECONDS: Final = 3.0
"""Longer than the session of a worker lives."""


class Crowded(q.Component[str]):
    """A sum whose additions take a while."""

    @q.call(idempotent=True)
    async def add(self) -> int:
        """Add one, and return the sum."""
        await asyncio.sleep(CALL_SECONDS)
        await self.state.put(total := await self.total() + 1)
        return total

    @q.read
    async def total(self) -> int:
        """Return the sum."""
        return await self.state.get(int, default=0)


class Sender(q.Component[str]):
    """Numbers its messages to each receiver."""

    @q.call(idempotent=True)
    async def post(self, receiver: str) -> None:
        """Send the next number to the receiver "quick", "slow" or "absent"."""
        counts = await self.counts()
        counts[receiver] = counts.get(receiver, 0) + 1
        await self.state.put(counts)
        await self.send((Absent if receiver == "absent" else Sink).at(receiver).receive, self.key, counts[receiver])

    @q.call(idempotent=True)
    async def post_poison(self, effect: str) -> None:
        """Send a message that has to be set aside before the next number can arrive."""
        await self.send(Sink.at("quick").poison, effect)
        await self.post("quick")

    @q.read
    async def counts(self) -> dict[str, int]:
        """Return how many numbers each receiver was sent."""
        return await self.state.get(dict[str, int], default={})


class Sink(q.Component[str]):
    """Keeps the last number of each sender."""

    @q.call(idempotent=True)
    async def receive(self, sender: str, number: int) -> None:
        """Accept a number. After one that is out of order, the sender's number stays negative."""
        if self.key == "slow":
            await asyncio.sleep(SLOW_SECONDS)
        numbers = await self.numbers()
        last = numbers.get(sender, 0)
        numbers[sender] = number if number == last + 1 else last if last < 0 else -number
        await self.state.put(numbers)

    @q.call(idempotent=True, retry=q.Retry(attempts=1))
    async def poison(self, effect: str) -> None:
        """Fail: "raise", "block" the event loop, or "kill" the worker, which then starts again in the same process."""
        if effect == "kill":
            os.execv(sys.executable, sys.orig_argv)
        if effect == "block":
            time.sleep(BLOCK_SECONDS)
        raise ValueError("poison")

    @q.read
    async def numbers(self) -> dict[str, int]:
        """Return the last number of each sender."""
        return await self.state.get(dict[str, int], default={})


class Absent(Sink):
    """The same receiver, declared with a label that no worker has."""
