"""Finds workers that hold their slots although no caller can reach them.

Each worker tries the address of the next one in the order of their names, so the work does not grow with their number.
"""

from __future__ import annotations

from typing import Final, final

from quorate.app.placement.table import Table, Worker
from quorate.app.stats.problems import Problems
from quorate.app.transport.peers import Peers
from quorate.errors import Unreachable

__all__ = ["ReachabilityProbe"]

PROBE_SECONDS: Final = 1.0


@final
class ReachabilityProbe:
    """Reports the next worker while it cannot be reached. A single worker tries its own address."""

    def __init__(self, table: Table, peers: Peers, problems: Problems) -> None:
        self._table = table
        self._peers = peers
        self._problems = problems
        self._suspect: Worker | None = None

    async def probe(self, own_name: str) -> float:
        """Try the next worker. Returns when to repeat that."""
        is_encrypted = self._peers.encryption is not None
        workers = [worker for worker in self._table.workers.values() if worker.encrypted == is_encrypted]
        if neighbor := min(workers, key=lambda worker: (worker.name <= own_name, worker.name), default=None):
            try:
                await self._peers.probe(neighbor.name, neighbor.address)
            except Unreachable as error:
                if self._suspect == neighbor:  # one failure may be a worker that is just leaving
                    self._problems.set_unreachable(neighbor.name, str(error))
                self._suspect = neighbor
            else:
                self._suspect = None
                self._problems.set_unreachable(None)
        return PROBE_SECONDS
