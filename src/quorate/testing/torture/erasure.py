"""The components of the workload ``erasure``: keys that pass messages on while they are erased again and again."""

from __future__ import annotations

import quorate.app as q

__all__ = ["Tally", "Transient"]


class Transient(q.Component[str]):
    """A sender and a receiver. It reports each message that takes effect, which an erase cannot undo."""

    @q.call(idempotent=True)
    async def post(self, id: str, to: str) -> None:
        """Send a message."""
        await self.send(Transient.at(to).receive, id)

    @q.call(idempotent=True)
    async def receive(self, id: str) -> None:
        """Store a message, and report it with whether the value still counts the items."""
        count, items = await self.state.get(int, default=0), self.state.map("items", int)
        stored = [number async for number in items.values()]
        await self.state.put(count + 1)
        await items.put(f"{id} {count}", count)
        await self.send(Tally.at(self.key).add, id, len(stored) == count)

    @q.call(idempotent=True)
    async def remove(self) -> None:
        """Erase the key."""
        await self.state.erase()


class Tally(q.Component[str]):
    """What has happened in one receiver."""

    @q.call(idempotent=True)
    async def add(self, id: str, was_whole: bool) -> None:
        """Count an effect of a message."""
        effects = self.state.map("effects", list[bool])
        await effects.put(id, [*await effects.get(id, default=[]), was_whole])

    @q.read
    async def effects(self) -> list[tuple[str, list[bool]]]:
        """Return the reports of each message."""
        return [item async for item in self.state.map("effects", list[bool]).items()]
