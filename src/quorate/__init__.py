"""Raft, distributed locks and consistent hashing, and a framework for tasks, workflows and stateful objects.

:func:`connect` returns a client for locks, elections, keys and replicated objects. :class:`Node` runs a member of the
Raft cluster, and :mod:`quorate.ring` is consistent hashing. :mod:`quorate.app` is the framework that is built on them.

This module only exports the public names. Nodes and clients are imported when they are used, because a program that
needs only the ring, or only the errors, should not wait for them.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any, Final

from quorate._process.fork_delay import lazy_import as _lazy_import
from quorate.errors import (
    AccessDenied,
    CallCycle,
    CallFailed,
    Canceled,
    Compacted,
    ConfigError,
    ConnectionLost,
    EmptyRing,
    Indeterminate,
    InvalidArgument,
    InvariantBroken,
    LimitExceeded,
    LockBusy,
    LockLost,
    Moved,
    NeverSupported,
    NodeFailed,
    NoQuorum,
    NoRoom,
    NoSuchRun,
    NotHappened,
    NotLeader,
    Overloaded,
    QuorateError,
    Rejected,
    ReplicaStopped,
    RequestTimeout,
    RunCanceled,
    RunEnded,
    SessionLost,
    StepFailed,
    StorageError,
    StoreFull,
    TooLate,
    Unreachable,
    Unsupported,
    WaitTimeout,
)
from quorate.version import __version__

if TYPE_CHECKING:
    from quorate import aio as aio
    from quorate.api import op as op
    from quorate.api._sync.distributed_lock import DistributedLock
    from quorate.api._sync.session import Session
    from quorate.api._sync.watch import Watch
    from quorate.api.client import Client, Transaction
    from quorate.api.connect import connect
    from quorate.api.node import Node, local
    from quorate.api.watch import Event
    from quorate.client.backend import Member, State
    from quorate.client.capabilities import Capabilities
    from quorate.config import RaftConfig
    from quorate.mapping._sync.live import Updates
    from quorate.mapping._sync.mapping import LiveMapping
    from quorate.recipes._buckets import Verdict
    from quorate.recipes._sync.barrier import Barrier
    from quorate.recipes._sync.cache import Cache
    from quorate.recipes._sync.counter import Counter
    from quorate.recipes._sync.double_barrier import DoubleBarrier
    from quorate.recipes._sync.election import Candidate, Election, Observation, Term
    from quorate.recipes._sync.group import Group, GroupWatch, Membership
    from quorate.recipes._sync.limiter import Limiter
    from quorate.recipes._sync.lock import Lock
    from quorate.recipes._sync.multi_lock import MultiLock
    from quorate.recipes._sync.partitions import Partition, Partitions
    from quorate.recipes._sync.queue import Item, Queue
    from quorate.recipes._sync.ring import LiveRing
    from quorate.recipes._sync.rwlock import RWLock, Takeable
    from quorate.recipes._sync.semaphore import Permits, Semaphore
    from quorate.recipes._sync.sticky import StickyLock
    from quorate.recipes.cache import CacheStats
    from quorate.recipes.election import Leader
    from quorate.recipes.group_view import Change, GroupMember
    from quorate.recipes.inspection import Claim
    from quorate.recipes.partitioning.table import PartitionOwner
    from quorate.replicated._sync.replica import Replica
    from quorate.replicated.machine import command
    from quorate.services._sync.registration import Registration
    from quorate.services._sync.services import Services
    from quorate.services.instance import Instance
    from quorate.store import KeyValue
    from quorate.store.views import EventKind

__all__ = [
    "AccessDenied",
    "Barrier",
    "Cache",
    "CacheStats",
    "CallCycle",
    "CallFailed",
    "Canceled",
    "Candidate",
    "Capabilities",
    "Change",
    "Claim",
    "Client",
    "Compacted",
    "ConfigError",
    "ConnectionLost",
    "Counter",
    "DistributedLock",
    "DoubleBarrier",
    "Election",
    "EmptyRing",
    "Event",
    "EventKind",
    "Group",
    "GroupMember",
    "GroupWatch",
    "Indeterminate",
    "Instance",
    "InvalidArgument",
    "InvariantBroken",
    "Item",
    "KeyValue",
    "Leader",
    "LimitExceeded",
    "Limiter",
    "LiveMapping",
    "LiveRing",
    "Lock",
    "LockBusy",
    "LockLost",
    "Member",
    "Membership",
    "Moved",
    "MultiLock",
    "NeverSupported",
    "NoQuorum",
    "NoRoom",
    "NoSuchRun",
    "Node",
    "NodeFailed",
    "NotHappened",
    "NotLeader",
    "Observation",
    "Overloaded",
    "Partition",
    "PartitionOwner",
    "Partitions",
    "Permits",
    "Queue",
    "QuorateError",
    "RWLock",
    "RaftConfig",
    "Registration",
    "Rejected",
    "Replica",
    "ReplicaStopped",
    "RequestTimeout",
    "RunCanceled",
    "RunEnded",
    "Semaphore",
    "Services",
    "Session",
    "SessionLost",
    "State",
    "StepFailed",
    "StickyLock",
    "StorageError",
    "StoreFull",
    "Takeable",
    "Term",
    "TooLate",
    "Transaction",
    "Unreachable",
    "Unsupported",
    "Updates",
    "Verdict",
    "WaitTimeout",
    "Watch",
    "__version__",
    "aio",
    "command",
    "connect",
    "local",
    "op",
]

_LATER: Final = {
    "LiveMapping": "mapping._sync.mapping",
    "LiveRing": "recipes._sync.ring",
    "Capabilities": "client.capabilities",
    "Change": "recipes.group_view",
    "GroupMember": "recipes.group_view",
    "Membership": "recipes._sync.group",
    "GroupWatch": "recipes._sync.group",
    "Group": "recipes._sync.group",
    "Item": "recipes._sync.queue",
    "Queue": "recipes._sync.queue",
    "DistributedLock": "api._sync.distributed_lock",
    "MultiLock": "recipes._sync.multi_lock",
    "Barrier": "recipes._sync.barrier",
    "DoubleBarrier": "recipes._sync.double_barrier",
    "Claim": "recipes.inspection",
    "Client": "api.client",
    "Counter": "recipes._sync.counter",
    "Cache": "recipes._sync.cache",
    "CacheStats": "recipes.cache",
    "Limiter": "recipes._sync.limiter",
    "Verdict": "recipes._buckets",
    "Candidate": "recipes._sync.election",
    "Election": "recipes._sync.election",
    "Event": "api.watch",
    "EventKind": "store.views",
    "Instance": "services.instance",
    "KeyValue": "store",
    "Leader": "recipes.election",
    "Lock": "recipes._sync.lock",
    "Member": "client.backend",
    "Node": "api.node",
    "Observation": "recipes._sync.election",
    "Partition": "recipes._sync.partitions",
    "PartitionOwner": "recipes.partitioning.table",
    "Partitions": "recipes._sync.partitions",
    "Permits": "recipes._sync.semaphore",
    "RWLock": "recipes._sync.rwlock",
    "RaftConfig": "config",
    "Registration": "services._sync.registration",
    "Replica": "replicated._sync.replica",
    "Semaphore": "recipes._sync.semaphore",
    "Services": "services._sync.services",
    "Session": "api._sync.session",
    "State": "client.backend",
    "StickyLock": "recipes._sync.sticky",
    "Takeable": "recipes._sync.rwlock",
    "Term": "recipes._sync.election",
    "Transaction": "api.client",
    "Updates": "mapping._sync.live",
    "Watch": "api._sync.watch",
    "command": "replicated.machine",
    "connect": "api.connect",
    "local": "api.node",
}


def __getattr__(name: str) -> Any:
    if name in _LATER:
        with _lazy_import():
            attribute = getattr(importlib.import_module(f"{__name__}.{_LATER[name]}"), name)
    elif name in ("aio", "op"):
        with _lazy_import():
            attribute = importlib.import_module(f"{__name__}.{'aio' if name == 'aio' else 'api.op'}")
    else:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    globals()[name] = attribute
    return attribute


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
