"""The same names as `quorate`, for asyncio: ``async with quorate.aio.connect() as client: await client.put(...)``."""

from quorate.api.aio_client import Client, Transaction
from quorate.api.aio_node import Node, local
from quorate.api.connect import aio_connect as connect
from quorate.api.distributed_lock import AsyncDistributedLock as DistributedLock
from quorate.api.session import AsyncSession as Session
from quorate.api.watch import AsyncWatch as Watch
from quorate.mapping.live import AsyncUpdates as Updates
from quorate.mapping.mapping import AsyncLiveMapping as LiveMapping
from quorate.recipes.barrier import AsyncBarrier as Barrier
from quorate.recipes.cache import AsyncCache as Cache
from quorate.recipes.counter import AsyncCounter as Counter
from quorate.recipes.double_barrier import AsyncDoubleBarrier as DoubleBarrier
from quorate.recipes.election import AsyncCandidate as Candidate
from quorate.recipes.election import AsyncElection as Election
from quorate.recipes.election import AsyncObservation as Observation
from quorate.recipes.election import AsyncTerm as Term
from quorate.recipes.election import Leader
from quorate.recipes.group import AsyncGroup as Group
from quorate.recipes.group import AsyncGroupWatch as GroupWatch
from quorate.recipes.group import AsyncMembership as Membership
from quorate.recipes.limiter import AsyncLimiter as Limiter
from quorate.recipes.lock import AsyncLock as Lock
from quorate.recipes.multi_lock import AsyncMultiLock as MultiLock
from quorate.recipes.partitions import AsyncPartition as Partition
from quorate.recipes.partitions import AsyncPartitions as Partitions
from quorate.recipes.queue import AsyncItem as Item
from quorate.recipes.queue import AsyncQueue as Queue
from quorate.recipes.ring import AsyncLiveRing as LiveRing
from quorate.recipes.rwlock import AsyncRWLock as RWLock
from quorate.recipes.rwlock import AsyncTakeable as Takeable
from quorate.recipes.semaphore import AsyncPermits as Permits
from quorate.recipes.semaphore import AsyncSemaphore as Semaphore
from quorate.recipes.sticky import AsyncStickyLock as StickyLock
from quorate.replicated.replica import AsyncReplica as Replica
from quorate.services.registration import AsyncRegistration as Registration
from quorate.services.services import AsyncServices as Services

__all__ = [
    "Barrier",
    "Cache",
    "Candidate",
    "Client",
    "Counter",
    "DistributedLock",
    "DoubleBarrier",
    "Election",
    "Group",
    "GroupWatch",
    "Item",
    "Leader",
    "Limiter",
    "LiveMapping",
    "LiveRing",
    "Lock",
    "Membership",
    "MultiLock",
    "Node",
    "Observation",
    "Partition",
    "Partitions",
    "Permits",
    "Queue",
    "RWLock",
    "Registration",
    "Replica",
    "Semaphore",
    "Services",
    "Session",
    "StickyLock",
    "Takeable",
    "Term",
    "Transaction",
    "Updates",
    "Watch",
    "connect",
    "local",
]
