"""Barriers: parties wait until all have arrived, as with `threading.Barrier`, but in any number of processes."""

from __future__ import annotations

from typing import final

from quorate.client.keys import Key
from quorate.recipes.context import RecipeContext, TaskRunner
from quorate.recipes.rendezvous import Rendezvous

__all__ = ["AsyncBarrier"]


@final
class AsyncBarrier:
    """A place where ``parties`` wait until all have arrived, any number of times. Made by :meth:`Client.barrier`.

    A party whose process fails no longer counts, and another one has to come. Tasks that share this object are parties
    of their own.

    * CONNECTED: when ``wait`` returns, all parties were there at the same moment.
    * SUSPENDED: the party keeps waiting, but the others may have continued already.
    * LOST: ``wait`` raises SessionLost. The others may have continued with this party. A wait without a limit
      returns if they have, and otherwise arrives again.

    asyncio: A party whose wait is canceled has left.

    >>> import quorate.aio
    >>> async with quorate.aio.local() as client:
    ...     await client.barrier("start", 1).wait()
    0
    """

    __slots__ = ("_rendezvous", "_runner")

    def __init__(self, context: RecipeContext, runner: TaskRunner, name: Key, parties: int, lease: float) -> None:
        self._rendezvous = Rendezvous(context, "barrier", name, parties, lease, stay=False)
        self._runner = runner

    @property
    def parties(self) -> int:
        """How many parties must arrive."""
        return self._rendezvous.parties

    async def wait(self, timeout: float | None = None) -> int:
        """Wait until all parties have arrived. Return the place of this one, a different number from 0 for each.

        Raises NotHappened if they do not arrive within ``timeout`` seconds; this party has then left. Raises Rejected
        if the name has another use or another number of parties.
        """
        return (await self._runner.run(self._rendezvous.arrive(timeout))).place

    async def waiting(self, *, timeout: float | None = None) -> int:
        """Return how many parties wait at the moment."""
        return await self._runner.run(self._rendezvous.waiting(timeout))

    def __repr__(self) -> str:
        return f"<Barrier {self._rendezvous}>"
