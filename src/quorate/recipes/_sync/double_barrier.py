"""Classes for threads. Generated from recipes/double_barrier.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

from typing import final

from quorate.client.keys import Key
from quorate.errors import QuorateError
from quorate.recipes.blocks import ThreadBlock
from quorate.recipes.context import RecipeContext, ThreadRunner
from quorate.recipes.double_barrier import DoubleBarrierFlows
from quorate.recipes.undo import suppress_node_failed_on_exit

__all__ = ["DoubleBarrier"]


@final
class DoubleBarrier(ThreadBlock):
    """One of ``parties`` that start and end a piece of work together. Made by :meth:`Client.double_barrier`.

    Each party needs an object of its own. A context manager that enters and leaves. A party whose process fails has
    left. The next round starts when all have left.

    * CONNECTED: when ``enter`` returns, all parties were there; when ``leave`` returns, all have left.
    * SUSPENDED: calls keep waiting, but the others may have continued already.
    * LOST: this party has left, and ``enter`` raises SessionLost.

    >>> import quorate
    >>> with quorate.local() as client, client.double_barrier("run", 1) as party:
    ...     party.inside
    True
    """

    __slots__ = ("_flows", "_runner")

    def __init__(self, context: RecipeContext, runner: ThreadRunner, name: Key, parties: int, lease: float) -> None:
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

    def enter(self, timeout: float | None = None) -> int:
        """Wait until all parties have arrived. Return the place of this one, a different number from 0 for each.

        Raises NotHappened if they do not arrive within ``timeout`` seconds; this party has then left. Raises Rejected
        if it is inside already, or if the name has another use or another number of parties.
        """
        try:
            return self._runner.run(self._flows.enter(timeout))
        except QuorateError:
            raise
        except BaseException:  # an interruption, perhaps after the end of the flow
            self._flows.abandon()
            raise

    def leave(self, timeout: float | None = None) -> None:
        """Leave, and wait until all have left.

        Raises NotHappened if others are still inside after ``timeout`` seconds. This party has left all the same, and
        another call waits on. Raises Rejected if it is not inside.
        """
        self._runner.run(self._flows.leave(timeout))

    def __enter__(self) -> DoubleBarrier:
        self.enter()
        return self

    def _end(self, error: BaseException | None) -> None:
        with suppress_node_failed_on_exit(error):
            self.leave()

    def _abandon(self) -> None:
        self._flows.abandon()

    def __repr__(self) -> str:
        return f"<DoubleBarrier {self._flows}>"
