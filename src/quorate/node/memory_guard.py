"""Keeps the limit STORE_BYTES within the memory of the smallest member.

A node with a memory limit enters its capacity in a record in the store, and sets STORE_BYTES to the smallest capacity
of any member. The limit changes by an entry of the log, so all nodes refuse the same writes, whatever their release,
and a write costs nothing extra. Apps and alerts see an ordinary full store. A member that is down keeps its entry.

A limit cannot be set in a transaction. So each value is entered in the record before it is set, and any other value is
known to be the operator's, which returns when there is memory for it.

An embedded node shares its memory limit with a program. Its capacity follows from what the program leaves, which it
measures. It enters the record late, so that a small store costs the program no key and no write.
"""

from __future__ import annotations

import contextlib
import json
import logging
import queue
import time
import weakref
from collections import deque
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from quorate._process.inherited import DaemonThread
from quorate._process.system import release_free_memory
from quorate.errors import QuorateError
from quorate.node.autopilot.documents import from_json, to_json
from quorate.node.cluster.own_keys import replace_own_key
from quorate.node.memory import MIB, PROCESS_BYTES, RESERVE_BYTES, MemoryBudget, read_memory_use
from quorate.node.node import NativeNode
from quorate.store import commands
from quorate.store.views import Limit, Status

__all__ = ["MemoryGuard", "MemoryRecord", "ProgramShare", "plan_limit"]

KEY: Final = b".quorate/memory"
CHECK_SECONDS: Final = 0.1
CALM_SECONDS: Final = 1.0
FAR_BYTES: Final = 1024 * MIB
"""A store does not grow by this much between two checks. With more room, a node leaves the limit alone."""
AUTOMATIC_MAX: Final = 8
SAMPLES: Final = 5
"""The program's share is the least of so many measurements, one a second. So a short peak refuses no writes."""

_log: Final = logging.getLogger("quorate.node")


class MemoryRecord(NamedTuple):
    """The value of KEY."""

    wanted: int = 0
    """STORE_BYTES as the operator has left it."""
    automatic: tuple[int, ...] = ()
    """The last values that nodes have chosen."""
    capacities: tuple[tuple[int, int], ...] = ()
    """By the id of the member."""
    format: int = 1


def plan_limit(record: MemoryRecord, capacities: Mapping[int, int], limit: int, used: int) -> tuple[MemoryRecord, int]:
    """Return the next record and the next STORE_BYTES, for a store of ``used`` bytes whose limit is ``limit``."""
    wanted = record.wanted if limit in record.automatic else limit
    # A store that is too large already must keep a reserve, because an app has to write in order to erase.
    least = min((used - RESERVE_BYTES // 2) // MIB * MIB - 1, limit)
    # One byte less, so that an operator's round number is not taken for ours.
    target = min(wanted, max(min(capacities.values()) - 1, least)) if capacities else wanted
    automatic = record.automatic
    if target != wanted and target not in automatic:
        kept = sorted(automatic, key=lambda value: value == limit)  # the current one is forgotten last
        automatic = (*kept, target)[-AUTOMATIC_MAX:]
    return MemoryRecord(wanted, automatic, tuple(sorted(capacities.items()))), target


class ProgramShare:
    """Estimates how much of a memory limit everything else than the node takes."""

    def __init__(self, budget: MemoryBudget) -> None:
        self._budget = budget
        self._samples: deque[int] = deque(maxlen=SAMPLES)
        self._measured_at = float("-inf")
        self._bytes = 0

    @property
    def capacity(self) -> int:
        """The size up to which the store may grow beside the program."""
        # A program that takes even more is killed whatever the store does. Its leak must not stop all members.
        left = max(self._budget.limit - self._bytes, self._budget.limit // 8)
        return self._budget._replace(limit=left).capacity

    def measure(self, status: Mapping[str, Any], now: float) -> None:
        """Take a sample if one is due, for a node with this status."""
        snapshot, used = status["snapshot"], status["store"]["bytes"]
        if now - self._measured_at < CALM_SECONDS or snapshot["receiving"]:  # the second store has no known size
            return
        self._measured_at = now
        if used > self.capacity // 2:
            release_free_memory(above=self._budget.limit // 2)
        # As much as the node takes with the smallest keys. With larger ones, its capacity has room to spare.
        own = PROCESS_BYTES + used * 3 // 2 + status["memory"]["log_bytes"]
        if not self._budget.is_durable:
            own += snapshot["bytes"] + (used if snapshot["making"] else 0)
        self._samples.append(max(read_memory_use(with_tmpfs=not self._budget.has_files_in_memory) - own, 0))
        least = min(self._samples)
        if least == 0 or abs(least - self._bytes) > self._budget.limit // 32:  # each change costs two writes
            self._bytes = least


class MemoryGuard:
    """Guards a running node from a thread. A node without a limit only removes entries that no longer hold.

    ``shares_limit`` says that other code than the node's uses the same memory limit.
    """

    def __init__(self, *, shares_limit: bool = False) -> None:
        self._shares_limit = shares_limit
        self._ended: queue.SimpleQueue[None] = queue.SimpleQueue()  # an Event must not be set in signal handlers

    def begin(self, node: NativeNode) -> None:
        """Start the thread. It does not keep the node alive, and ends with it."""
        self.end()
        ended = self._ended = queue.SimpleQueue()
        share = ProgramShare(node.memory) if self._shares_limit and node.memory is not None else None
        reference = weakref.ref(node)
        DaemonThread(lambda: _guard(reference, share, ended), "quorate-memory").start()

    def end(self) -> None:
        """Stop the thread. May be called again."""
        self._ended.put(None)


def _guard(reference: weakref.ref[NativeNode], share: ProgramShare | None, ended: queue.SimpleQueue[None]) -> None:
    while (node := reference()) is not None and node.running:
        pause = CALM_SECONDS if node.memory is None else CHECK_SECONDS
        with contextlib.suppress(QuorateError):  # there is no leader, or the node restarts
            if not _adjust(node, share):
                pause = CALM_SECONDS
        if node.memory is not None and share is None:
            release_free_memory(above=node.memory.limit // 2)
        del node
        with contextlib.suppress(queue.Empty):
            ended.get(timeout=max(pause, 0))
            return


def _adjust(node: NativeNode, share: ProgramShare | None, *, is_current: bool = False) -> bool:
    """Bring the record and the limit up to date. Return whether this node's memory matters for them, or soon may."""
    if node.memory is None and node.reader.get(KEY) is None:
        return False
    status = node.status()  # before the record, which then knows this limit if a node has set it
    limit: int = status["limits"][str(Limit.STORE_BYTES.value)]
    used: int = status["store"]["bytes"]
    record, revision = _read_record(node)
    members = node.member_ids()
    capacities = {id: capacity for id, capacity in record.capacities if id in members and id != node.id}
    if node.memory is not None:
        if share is not None:
            share.measure(status, time.monotonic())
        capacities[node.id] = capacity = (share or node.memory).capacity
        is_near = capacity - used < max(FAR_BYTES, used)
        # An embedded node first lowers the limit when the store has a quarter of the size that fits.
        if not revision and (not is_near or (share is not None and used < capacity // 4)):
            return is_near
    elif not revision:
        return False
    planned, target = plan_limit(record, capacities, limit, used)
    if node.id in members and (planned, target) != (record, limit):
        if not is_current:
            node.barrier()
            return _adjust(node, share, is_current=True)
        if (planned == record or _write_record(node, planned, revision)) and target != limit:
            node.execute(commands.set_limits({Limit.STORE_BYTES: target}))
            fields = {"node": node.name, "store_bytes": target, "wanted": planned.wanted}
            _log.info("adjusted the store's limit to the memory of the smallest member", extra={"fields": fields})
    return node.id in capacities


def _read_record(node: NativeNode) -> tuple[MemoryRecord, int]:
    """Return the record and its revision. If a client has deleted or overwritten it, the nodes write a new one."""
    if (row := node.reader.get(KEY)) is None:
        return MemoryRecord(), 0
    try:
        return from_json(MemoryRecord, json.loads(row.value)), row.mod_revision
    except ValueError, RecursionError:
        return MemoryRecord(), row.mod_revision


def _write_record(node: NativeNode, record: MemoryRecord, revision: int) -> bool:
    return replace_own_key(node.execute, KEY, json.dumps(to_json(record)), revision) is Status.OK
