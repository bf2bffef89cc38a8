"""Locks, elections, shared configuration and consistent hashing for distributed Python services.

The public names and nothing else. Nodes and clients are imported when they are used, because a program that needs only
the ring, or only the errors, should not wait for them.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any, Final

from quorate.engine.imports import lazy_import as _lazy_import
from quorate.errors import (
    AccessDenied,
    CallCycle,
    CallFailed,
    Compacted,
    ConfigError,
    ConnectionLost,
    EmptyRing,
    Indeterminate,
    InvalidArgument,
    InvariantBroken,
    LimitExceeded,
    LockLost,
    Moved,
    NodeFailed,
    NoQuorum,
    NotHappened,
    NotLeader,
    Overloaded,
    QuorateError,
    Rejected,
    RequestTimeout,
    SessionLost,
    StorageError,
    Unreachable,
    Unsupported,
)
from quorate.version import __version__

if TYPE_CHECKING:
    from quorate import aio as aio
    from quorate.api import op as op
    from quorate.api.client import Client, Transaction
    from quorate.api.connect import connect
    from quorate.api.distributed_lock import DistributedLock
    from quorate.api.node import Node, local
    from quorate.api.session import Session
    from quorate.api.watch import Event, Watch
    from quorate.client.backend import Member, State
    from quorate.client.capabilities import Capabilities
    from quorate.config import RaftConfig
    from quorate.mapping.live import Updates
    from quorate.mapping.mapping import LiveMapping
    from quorate.recipes.barrier import Barrier
    from quorate.recipes.counter import Counter
    from quorate.recipes.double_barrier import DoubleBarrier
    from quorate.recipes.election import Election, Leader, Observation, Term
    from quorate.recipes.group import Group, GroupWatch, Membership
    from quorate.recipes.group_view import Change, GroupMember
    from quorate.recipes.inspection import Claim
    from quorate.recipes.lock import Lock
    from quorate.recipes.multi_lock import MultiLock
    from quorate.recipes.queue import Item, Queue
    from quorate.recipes.ring import LiveRing
    from quorate.recipes.rwlock import RWLock, Takeable
    from quorate.recipes.semaphore import Permits, Semaphore
    from quorate.recipes.sticky import StickyLock
    from quorate.services.instance import Instance
    from quorate.services.registration import Registration
    from quorate.services.services import Services
    from quorate.store import KeyValue
    from quorate.store.views import EventKind

__all__ = [
    "AccessDenied",
    "Barrier",
    "CallCycle",
    "CallFailed",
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
    "LiveMapping",
    "LiveRing",
    "Lock",
    "LockLost",
    "Member",
    "Membership",
    "Moved",
    "MultiLock",
    "NoQuorum",
    "Node",
    "NodeFailed",
    "NotHappened",
    "NotLeader",
    "Observation",
    "Overloaded",
    "Permits",
    "Queue",
    "QuorateError",
    "RWLock",
    "RaftConfig",
    "Registration",
    "Rejected",
    "RequestTimeout",
    "Semaphore",
    "Services",
    "Session",
    "SessionLost",
    "State",
    "StickyLock",
    "StorageError",
    "Takeable",
    "Term",
    "Transaction",
    "Unreachable",
    "Unsupported",
    "Updates",
    "Watch",
    "__version__",
    "aio",
    "connect",
    "local",
    "op",
]

_LATER: Final = {
    "LiveMapping": "mapping.mapping",
    "LiveRing": "recipes.ring",
    "Capabilities": "client.capabilities",
    "Change": "recipes.group_view",
    "GroupMember": "recipes.group_view",
    "Membership": "recipes.group",
    "GroupWatch": "recipes.group",
    "Group": "recipes.group",
    "Item": "recipes.queue",
    "Queue": "recipes.queue",
    "DistributedLock": "api.distributed_lock",
    "MultiLock": "recipes.multi_lock",
    "Barrier": "recipes.barrier",
    "DoubleBarrier": "recipes.double_barrier",
    "Claim": "recipes.inspection",
    "Client": "api.client",
    "Counter": "recipes.counter",
    "Election": "recipes.election",
    "Event": "api.watch",
    "EventKind": "store.views",
    "Instance": "services.instance",
    "KeyValue": "store",
    "Leader": "recipes.election",
    "Lock": "recipes.lock",
    "Member": "client.backend",
    "Node": "api.node",
    "Observation": "recipes.election",
    "Permits": "recipes.semaphore",
    "RWLock": "recipes.rwlock",
    "RaftConfig": "config",
    "Registration": "services.registration",
    "Semaphore": "recipes.semaphore",
    "Services": "services.services",
    "Session": "api.session",
    "State": "client.backend",
    "StickyLock": "recipes.sticky",
    "Takeable": "recipes.rwlock",
    "Term": "recipes.election",
    "Transaction": "api.client",
    "Updates": "mapping.live",
    "Watch": "api.watch",
    "connect": "api.connect",
    "local": "api.node",
}


def __getattr__(name: str) -> Any:
    if name in _LATER:
        with _lazy_import():
            found = getattr(importlib.import_module(f"{__name__}.{_LATER[name]}"), name)
    elif name in ("aio", "op"):
        with _lazy_import():
            found = importlib.import_module(f"{__name__}.{'aio' if name == 'aio' else 'api.op'}")
    else:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    globals()[name] = found
    return found


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
