"""The accounts of the workloads ``bank`` and ``pipelined_bank``. Each one keeps a journal of all its changes."""

from __future__ import annotations

from typing import NamedTuple

import quorate.app as q
from quorate.testing.torture.journal import OPENING, Line

__all__ = ["Account", "PipelinedAccount"]


class Statement(NamedTuple):
    """The value of an account, and its journal."""

    last: Line
    journal: list[Line]


class Account(q.Component[str]):
    """An account. It answers from an attribute, which must never disagree with the store."""

    async def on_activate(self) -> None:
        """Load the last line of the journal."""
        self.last = await self.state.get(Line, default=OPENING)

    @q.call(idempotent=True)
    async def transfer(self, id: str, to: str, cents: int) -> Line:
        """Send money if there is enough. Returns the last line."""
        if cents <= self.last.balance:
            await self._book(id, to, -cents)
            await self.send(type(self).at(to).credit, id, self.key, cents)
        return self.last

    @q.call(idempotent=True)
    async def credit(self, id: str, sender: str, cents: int) -> None:
        """Receive money."""
        await self._book(id, sender, cents)

    async def _book(self, id: str, other: str, cents: int) -> None:
        line = Line(self.last.number + 1, id, other, cents, self.last.balance + cents)
        await self.state.put(line)
        self.last = line
        await self.state.map("journal", Line).put(f"{line.number:09}", line)

    @q.read
    async def look(self) -> Line:
        """Return the last line."""
        return self.last

    @q.read
    async def statement(self) -> Statement:
        """Return all that is stored."""
        journal = [line async for _, line in self.state.map("journal", Line).items()]
        return Statement(await self.state.get(Line, default=OPENING), journal)


class PipelinedAccount(Account):
    """The same account, declared with ``pipeline=True``."""
