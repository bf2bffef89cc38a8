"""Reminders: each is stored together with a note, and its delivery changes the note."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import ClassVar

from quorate.testing.torture.record import RecordedOperation
from quorate.testing.torture.workloads.base import Problem, Settings, User
from quorate.testing.torture.workloads.calls import AppWorkload

__all__ = ["Reminders"]


class Reminders(AppWorkload):
    """Sets reminders that are due within two seconds."""

    name = "reminders"
    claim = "delivered: a reminder is stored with the state of its call or not at all, and each stored one arrives"
    users = 2
    pause = 0.2
    KEYS: ClassVar = tuple("abcdefgh")

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings)
        self._names = itertools.count(1)

    async def make_calls(self, user: User) -> None:
        """See :class:`AppWorkload`."""
        key, name = user.random.choice(self.KEYS), str(next(self._names))
        await self.attempt(user, key, "remind", name, self.at("Alarms", key, user).set(name, user.random.uniform(0, 2)))

    async def read_back(self, user: User) -> None:
        """Read the notes when no reminder is left."""

        async def read() -> list[tuple[str, str]]:
            return [note for key in self.KEYS for note in await self.at("Alarms", key).notes()]

        await self.read_final(user, "all", "read", read, lambda notes: "set" not in dict(notes).values())

    @classmethod
    def check(cls, history: Sequence[RecordedOperation]) -> list[Problem]:
        """Check that the note of each reminder fits what its caller was told."""
        reads = [operation.result for operation in history if operation.kind == "read" and operation.outcome == "ok"]
        if not reads:
            return [Problem("delivery", "the notes could not be read back")]
        notes, allowed = dict(reads[-1]), {"ok": ["delivered"], "fail": ["absent"], "unknown": ["delivered", "absent"]}
        return [
            Problem("delivery", f"the reminder is {note}: {operation}")
            for operation in history
            if operation.kind == "remind"
            and (note := notes.get(operation.argument, "absent")) not in allowed[operation.outcome]
        ]
