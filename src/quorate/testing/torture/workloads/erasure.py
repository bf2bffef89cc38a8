"""Erasure: messages between keys that are erased and recreated, and whose receipts are released at once."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import Any, Final

from quorate.testing.torture.record import RecordedOperation
from quorate.testing.torture.workloads.base import Problem, Settings, User
from quorate.testing.torture.workloads.calls import AppWorkload

__all__ = ["Erasure"]

KEYS: Final = tuple("abcdefgh")
ERASE_SHARE: Final = 0.3


class Erasure(AppWorkload):
    """Messages and erases. Paused and killed workers supply the duplicates and the copies of former senders."""

    name = "erasure"
    claim = "each message takes effect once while its sender and receiver are erased, and an erase is all or nothing"
    users = 4
    pause = 0.1

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings)
        self._ids = itertools.count(1)
        self._answered: set[str] = set()

    async def make_calls(self, user: User) -> None:
        """See :class:`AppWorkload`."""
        key, to, id = user.random.choice(KEYS), user.random.choice(KEYS), str(next(self._ids))

        async def post() -> None:
            await self.at("Transient", key, user).post(id, to)
            self._answered.add(id)

        if user.random.random() < ERASE_SHARE:
            await self.attempt(user, key, "erase", None, self.at("Transient", key, user).remove())
        else:
            await self.attempt(user, key, "post", id, post())

    async def read_back(self, user: User) -> None:
        """Read the tallies when all messages have arrived."""

        async def audit() -> list[Any]:
            return [effect for key in KEYS for effect in await self.at("Tally", key).effects()]

        await self.read_final(user, "all", "audit", audit, lambda effects: self._answered <= dict(effects).keys())

    @classmethod
    def check(cls, history: Sequence[RecordedOperation]) -> list[Problem]:
        """Compare the tallies with the messages that were sent."""
        audits = [operation.result for operation in history if operation.kind == "audit" and operation.outcome == "ok"]
        if not audits:
            return [Problem("durability", "the tallies could not be read back")]
        effects = dict(audits[-1])
        posts = (operation for operation in history if operation.kind == "post")
        return [problem for post in posts for problem in _check(post, effects.get(post.argument, []))]


def _check(post: RecordedOperation, effects: list[bool]) -> Iterator[Problem]:
    if len(effects) > 1 or (post.outcome == "ok" and not effects):
        yield Problem("exactly once", f"message {post.argument} took effect {len(effects)} times")
    if effects and post.outcome == "fail":
        yield Problem("true errors", f"message {post.argument} was sent, although its caller was told otherwise")
    if not all(effects):
        yield Problem("one commit", f"message {post.argument} found a key whose value and items disagree")
