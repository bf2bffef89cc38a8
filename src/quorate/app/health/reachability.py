"""Finds workers that hold their slots although no caller can reach them.

Each worker tries the address of the next one in the order of their names, so the work does not grow with their number.
"""

from __future__ import annotations

import asyncio
from typing import Final

from quorate.app.placement.table import Table
from quorate.app.stats.problems import Problems
from quorate.app.transport.peers import Peers
from quorate.errors import Unreachable

__all__ = ["watch_neighbor"]

PROBE_SECONDS: Final = 1.0


async def watch_neighbor(name: str, table: Table, peers: Peers, problems: Problems) -> None:
    """Report the next worker while it cannot be reached. A single worker tries its own address. Never returns."""
    suspect = None
    while True:
        await asyncio.sleep(PROBE_SECONDS)
        workers = [worker for worker in table.workers.values() if worker.encrypted == (peers.encryption is not None)]
        neighbor = min(workers, key=lambda worker: (worker.name <= name, worker.name), default=None)
        if neighbor is None:
            continue
        try:
            await peers.probe(neighbor.name, neighbor.address)
        except Unreachable as error:
            if suspect == neighbor:  # one failure may be a worker that is just leaving
                problems.set_unreachable(neighbor.name, str(error))
            suspect = neighbor
        else:
            suspect = None
            problems.set_unreachable(None)
