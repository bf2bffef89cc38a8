"""Keeps the limit STORE_BYTES within the memory of the smallest member.

A node with a memory limit enters its capacity in a record in the store, and sets STORE_BYTES to the smallest capacity
of any member. The limit changes by an entry of the log, so all nodes refuse the same writes, whatever their release,
and a write costs nothing extra. Apps and alerts see an ordinary full store. A member that is down keeps its entry.

A limit cannot be set in a transaction. So each value is entered in the record before it is set, and any other value is
known to be the operator's, which returns when there is memory for it.
"""

from __future__ import annotations

import contextlib
import json
import logging
import threading
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from quorate._inherited import DaemonThread
from quorate._system import release_free_memory
from quorate.errors import QuorateError
from quorate.node.autopilot.documents import from_json, to_json
from quorate.node.cluster.own_keys import replace_own_key
from quorate.node.memory import MIB, RESERVE_BYTES
from quorate.node.node import NativeNode
from quorate.store import commands
from quorate.store.views import Limit, Status

__all__ = ["MemoryRecord", "guarding_memory", "plan_limit"]

KEY: Final = b".quorate/memory"
CHECK_SECONDS: Final = 0.1
CALM_SECONDS: Final = 1.0
FAR_BYTES: Final = 1024 * MIB
"""A store does not grow by this much between two checks. With more room, a node leaves the limit alone."""
AUTOMATIC_MAX: Final = 8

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


@contextlib.contextmanager
def guarding_memory(node: NativeNode) -> Iterator[None]:
    """Guard a running node from a thread. A node without a limit only removes entries that no longer hold."""
    has_ended = threading.Event()

    def guard() -> None:
        pause = 0.0
        while not has_ended.wait(pause):
            with contextlib.suppress(QuorateError):  # there is no leader, or the node restarts
                pause = CALM_SECONDS if node.memory is None else CHECK_SECONDS
                if not _adjust(node):
                    pause = CALM_SECONDS
            if node.memory is not None:
                release_free_memory(above=node.memory.limit // 2)

    DaemonThread(guard, "quorate-memory").start()
    try:
        yield
    finally:
        has_ended.set()


def _adjust(node: NativeNode, *, is_current: bool = False) -> bool:
    """Bring the record and the limit up to date. Return whether this node's memory matters for them."""
    if node.memory is None and node.reader.get(KEY) is None:
        return False
    status = node.status()  # before the record, which then knows this limit if a node has set it
    limit, used = status["limits"][str(Limit.STORE_BYTES.value)], status["store"]["bytes"]
    record, revision = _read_record(node)
    members = node.member_ids()
    capacities = {id: capacity for id, capacity in record.capacities if id in members and id != node.id}
    if node.memory is not None and (revision or node.memory.capacity - used < max(FAR_BYTES, used)):
        capacities[node.id] = node.memory.capacity
    elif not revision:
        return False
    planned, target = plan_limit(record, capacities, limit, used)
    if node.id in members and (planned, target) != (record, limit):
        if not is_current:
            node.barrier()
            return _adjust(node, is_current=True)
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
    except (ValueError, RecursionError):
        return MemoryRecord(), row.mod_revision


def _write_record(node: NativeNode, record: MemoryRecord, revision: int) -> bool:
    return replace_own_key(node.execute, KEY, json.dumps(to_json(record)), revision) is Status.OK
