"""Pressure: floods of calls, and messages for slow and absent receivers, with poison among them."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Sequence
from typing import Any, ClassVar, Final

from quorate.testing.torture.record import RecordedOperation
from quorate.testing.torture.workloads.base import Problem, Settings, User
from quorate.testing.torture.workloads.calls import AppWorkload

__all__ = ["Pressure"]

SENDERS: Final = 32
FLOOD_CALLS: Final = 60
FLOOD_TIMEOUT: Final = 0.5
"""The key can serve about a third of a flood in this time."""
ABSENT_MAX: Final = 2000


class Pressure(AppWorkload):
    """Floods one key, and sends numbered messages."""

    name = "pressure"
    claim = "contained: a refused call has no effect, and messages arrive once and in order beside those that cannot"
    users = 3
    pause = 0.2
    DEADLY_SECONDS: ClassVar = 40.0
    """The time between two messages that block or kill their workers."""
    EFFECTS: ClassVar[tuple[str, ...]] = ("kill", "block")

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings)
        self._absent = self._deadly = 0
        self._deadly_at = time.monotonic() + self.DEADLY_SECONDS / 2

    async def make_calls(self, user: User) -> None:
        """See :class:`AppWorkload`."""
        key = str(user.random.randrange(SENDERS))
        sender = self.at("Sender", key, user)
        [action] = user.random.choices(("quick", "slow", "absent", "raise", "flood"), (8, 4, 6, 1, 1))
        if time.monotonic() >= self._deadly_at:
            action = self.EFFECTS[self._deadly % len(self.EFFECTS)]
            self._deadly, self._deadly_at = self._deadly + 1, time.monotonic() + self.DEADLY_SECONDS
        if action == "flood":
            crowded: Any = self._app.definitions["Crowded"].cls.at("crowded", timeout=FLOOD_TIMEOUT)
            await asyncio.gather(
                *(self.attempt(user, "crowded", "add", None, crowded.add()) for _ in range(FLOOD_CALLS))
            )
        elif action not in ("quick", "slow", "absent"):
            await self.attempt(user, key, "poison", action, sender.post_poison(action))
        elif action != "absent" or self._absent < ABSENT_MAX:
            self._absent += action == "absent"
            await self.attempt(user, key, "post", action, sender.post(action))

    async def read_back(self, user: User) -> None:
        """Read what was sent and received once they agree, and the sum of the floods."""

        async def audit() -> list[Any]:
            sent = {str(key): await self.at("Sender", str(key)).counts() for key in range(SENDERS)}
            received = {receiver: await self.at("Sink", receiver).numbers() for receiver in ("quick", "slow")}
            return [
                [sender, receiver, sent[sender].get(receiver, 0), received[receiver].get(sender, 0)]
                for sender, receiver in itertools.product(sent, received)
            ]

        await self.read_final(user, "all", "audit", audit, lambda pairs: all(pair[2] == pair[3] for pair in pairs))
        await self.read_final(user, "crowded", "total", lambda: self.at("Crowded", "crowded").total())

    @classmethod
    def check(cls, history: Sequence[RecordedOperation]) -> list[Problem]:
        """Check the numbers of all pairs, and the sum against what its callers were told."""
        final = {operation.kind: operation.result for operation in history if operation.outcome == "ok"}
        if "audit" not in final or "total" not in final:
            return [Problem("durability", "the receivers could not be read back")]
        problems = [
            Problem("once and in order", f"{sender} sent {sent} numbers to {receiver}, which is at {received}")
            for sender, receiver, sent, received in final["audit"]
            if sent != received
        ]
        outcomes = [operation.outcome for operation in history if operation.kind == "add"]
        least, most = outcomes.count("ok"), len(outcomes) - outcomes.count("fail")
        if not least <= final["total"] <= most:
            problems.append(Problem("true errors", f"the sum is {final['total']}, and not between {least} and {most}"))
        return problems
