"""Double barriers: parties begin a piece of work together, and end it together."""

from __future__ import annotations

from typing import final

from quorate.client.flow import Flow
from quorate.client.keys import Key
from quorate.errors import QuorateError, Rejected
from quorate.recipes.blocks import TaskBlock
from quorate.recipes.context import RecipeContext, TaskRunner
from quorate.recipes.keep_alive import KeepAlive, keep_session
from quorate.recipes.occupancy import occupy, vacate
from quorate.recipes.rendezvous import Party, Rendezvous
from quorate.recipes.undo import suppress_node_failed_on_exit

__all__ = ["AsyncDoubleBarrier"]


class DoubleBarrierFlows:
    """What one party does."""

    __slots__ = ("_context", "_keep_alive", "is_entering", "party", "rendezvous")

    def __init__(self, context: RecipeContext, name: Key, parties: int, lease: float) -> None:
        self.rendezvous = Rendezvous(context, "double_barrier", name, parties, lease, stay=True)
        self._context = context
        self._keep_alive: KeepAlive | None = None
        self.party: Party | None = None
        self.is_entering = False

    def enter(self, timeout: float | None) -> Flow[int]:
        """Arrive, and wait for the others."""
        if self.is_entering or self.party is not None:
            raise Rejected(
                f"this party of the double barrier {self.rendezvous} is inside or entering; use one object for each"
            )
        self.is_entering = True
        try:
            self.party = yield from self.rendezvous.arrive(timeout)
        finally:
            self.is_entering = False
        self._keep_alive = keep_session(self._context, self.party.client_session)
        occupy(self.party.client_session, id(self))
        return self.party.place

    def abandon(self) -> None:
        """Leave without waiting."""
        party, self.party = self.party, None
        if party is not None:
            self._stop_working(party)
            self.rendezvous.abandon(party)

    def leave(self, timeout: float | None) -> Flow[None]:
        """Leave, and wait for the others."""
        if self.party is None:
            raise Rejected(f"this party of the double barrier {self.rendezvous} is not inside")
        self._stop_working(self.party)
        yield from self.rendezvous.leave(self.party, timeout)
        self.party = None

    def _stop_working(self, party: Party) -> None:
        vacate(self._context.backend, party.client_session, id(self))
        if self._keep_alive is not None:
            self._keep_alive.end()

    def __repr__(self) -> str:
        state = "outside" if self.party is None else f"inside in round {self.party.round}"
        return f"{self.rendezvous}, {state}"


@final
class AsyncDoubleBarrier(TaskBlock):
    """One of ``parties`` that start and end a piece of work together. Made by :meth:`Client.double_barrier`.

    Each party needs an object of its own. A context manager that enters and leaves. A party whose process fails has
    left. The next round starts when all have left.

    * CONNECTED: when ``enter`` returns, all parties were there; when ``leave`` returns, all have left.
    * SUSPENDED: calls keep waiting, but the others may have continued already.
    * LOST: this party has left, and ``enter`` raises SessionLost.

    asyncio: A party whose ``enter`` is canceled has left.

    >>> import quorate.aio
    >>> async with quorate.aio.local() as client, client.double_barrier("run", 1) as party:
    ...     party.inside
    True
    """

    __slots__ = ("_flows", "_runner")

    def __init__(self, context: RecipeContext, runner: TaskRunner, name: Key, parties: int, lease: float) -> None:
        self._flows = DoubleBarrierFlows(context, name, parties, lease)
        self._runner = runner

    @property
    def parties(self) -> int:
        """How many parties take part."""
        return self._flows.rendezvous.parties

    @property
    def inside(self) -> bool:
        """Whether this party has entered and not left, and its session is certainly alive."""
        party = self._flows.party
        return party is not None and party.client_session.held()

    async def enter(self, timeout: float | None = None) -> int:
        """Wait until all parties have arrived. Return the place of this one, a different number from 0 for each.

        Raises NotHappened if they do not arrive within ``timeout`` seconds; this party has then left. Raises Rejected
        if it is inside already, or if the name has another use or another number of parties.
        """
        try:
            return await self._runner.run(self._flows.enter(timeout))
        except QuorateError:
            raise
        except BaseException:  # an interruption, perhaps after the end of the flow
            self._flows.abandon()
            raise

    async def leave(self, timeout: float | None = None) -> None:
        """Leave, and wait until all have left.

        Raises NotHappened if others are still inside after ``timeout`` seconds. This party has left all the same, and
        another call waits on. Raises Rejected if it is not inside.
        """
        await self._runner.run(self._flows.leave(timeout))

    async def __aenter__(self) -> AsyncDoubleBarrier:
        await self.enter()
        return self

    async def _end(self, error: BaseException | None) -> None:
        with suppress_node_failed_on_exit(error):
            await self.leave()

    def _abandon(self) -> None:
        self._flows.abandon()

    def __repr__(self) -> str:
        return f"<DoubleBarrier {self._flows}>"
