"""Chooses the worker for a request to a task. A task has no slots: any worker that declares it serves all its runs.

A process asks itself if it is a worker, and otherwise keeps to one worker, so that its starts share commits. It turns
to another one after an error, or if that worker falls silent. All requests to tasks are safe to repeat.
"""

from __future__ import annotations

import asyncio
import functools
import math
import time
from typing import Final, final

from quorate.app.common.entropy import random_id
from quorate.app.core._core import Outgoing
from quorate.app.core.records.call_id import fingerprint
from quorate.app.core.records.slots import Claim
from quorate.app.model.definition import Definition
from quorate.app.placement.table import Table, Worker
from quorate.app.transport.peers import TICK_SECONDS, Peer, Peers
from quorate.errors import ConnectionLost

__all__ = ["Servers"]

AVOID_SECONDS: Final = 30.0
"""How long a worker that has failed is the last choice."""


@final
class Servers:
    """The choices of one process. Each has the form of a claim, so that a call can be sent as to a slot's owner."""

    def __init__(self, table: Table, peers: Peers) -> None:
        self._table, self._peers = table, peers
        self._salt = random_id(8)
        self._failed_at: dict[str, float] = {}
        self._choices: dict[str, tuple[Claim | None, bool]] = {}
        """For each task, its worker, and whether there is another one."""
        self._chosen_at, self._valid_until = -1, math.inf
        """The choices hold for this value of ``Table.worker_changes``, and until this time."""
        self._requests: dict[Outgoing, Peer] = {}
        """The requests that may be in flight, and that another worker could serve."""

    def choose(self, task: Definition) -> Claim | None:
        """Return the worker to ask, or None if no worker declares the task."""
        return self._find_choice(task)[0]

    def has_alternative(self, task: Definition) -> bool:
        """Return whether more than one worker declares a task."""
        return self._find_choice(task)[1]

    def _find_choice(self, task: Definition) -> tuple[Claim | None, bool]:
        if self._chosen_at != self._table.worker_changes or time.monotonic() > self._valid_until:
            since = time.monotonic() - AVOID_SECONDS
            self._failed_at = {name: at for name, at in self._failed_at.items() if at > since}
            self._valid_until = min(self._failed_at.values(), default=math.inf) + AVOID_SECONDS
            self._choices, self._chosen_at = {}, self._table.worker_changes
        if (choice := self._choices.get(task.name)) is None:
            workers = [worker for worker in self._table.workers.values() if task.name in worker.offers]
            best = min(workers, key=functools.partial(self._rank, task), default=None)
            claim = None if best is None else Claim(best.name, best.session, 0)
            choice = self._choices[task.name] = claim, len(workers) > 1
        return choice

    def _rank(self, task: Definition, worker: Worker) -> tuple[float, bool, bool, bool, str]:
        # During a deployment, a worker with other parameters may refuse a start.
        start, offer = task.methods.get("start"), worker.offers[task.name].task
        has_other_code = start is not None and offer is not None and offer.signature != start.signature
        is_here = self._peers.here is not None and self._peers.here.name == worker.name
        failed_at = self._failed_at.get(worker.name, -math.inf)
        return failed_at, has_other_code, not is_here, worker.leaving, fingerprint(self._salt, worker.name)

    def avoid(self, worker: str) -> None:
        """Prefer other workers for a while."""
        self._failed_at[worker], self._chosen_at = time.monotonic(), -1

    def has_just_failed(self, worker: str, seconds: float) -> bool:
        """Return whether a worker has failed within so many seconds."""
        return time.monotonic() - self._failed_at.get(worker, -math.inf) < seconds

    def watch(self, outgoing: Outgoing, peer: Peer) -> None:
        """Fail a request that is about to be sent if its worker falls silent, so that it is repeated elsewhere."""
        if not self._requests:
            asyncio.get_running_loop().call_later(TICK_SECONDS, self._check_requests)
        self._requests[outgoing] = peer

    def _check_requests(self) -> None:
        self._requests = {one: peer for one, peer in self._requests.items() if one.call.id in peer._calls}
        for outgoing, peer in self._requests.items():
            if peer.is_silent and (waiting := peer._calls.get(outgoing.call.id)) and not waiting[0].done():
                peer.forget(outgoing.call.id)
                waiting[0].set_result(ConnectionLost(f"the worker {peer.name} answers no ping; it may have happened"))
        if self._requests:
            asyncio.get_running_loop().call_later(TICK_SECONDS, self._check_requests)
