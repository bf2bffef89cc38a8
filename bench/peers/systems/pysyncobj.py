"""PySyncObj: three members, each embedded in a Python process.

No setting is good at both latency and throughput, so there are three: the defaults; one that sends each entry at once
instead of every 100 ms; and one that sends a batch every millisecond. None of them writes to disk, because the journal
is off by default and never synced.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping
from importlib import metadata
from typing import Any

from common.workloads import TIMEOUT, Samples, flood_with_callbacks
from peers.harness.contract import LEASE_SECONDS, Client, Layout, Lock, Peer, Put, missing_module

POLL_SECONDS = 0.005
RECONNECT_SECONDS = 0.1
"""With the default of 5 s, two followers might not yet be connected when their leader fails."""
SKIPPED = "two of its settings skip some rows"


class SyncLock(Lock):
    def __init__(self, client: SyncClient, name: str) -> None:
        self.locks = client.locks
        self.name = name

    def acquire(self) -> None:
        # The library cannot wait for a lock, so its users poll.
        deadline = time.monotonic() + 2 * TIMEOUT
        while not self.locks.tryAcquire(self.name, sync=True, timeout=TIMEOUT):
            if time.monotonic() > deadline:
                raise TimeoutError("the lock was not granted in time")
            time.sleep(POLL_SECONDS)

    def release(self) -> None:
        self.locks.release(self.name, sync=True, timeout=TIMEOUT)


class SyncClient(Client):
    """A member, which is also the only way to use the cluster."""

    def __init__(self, layout: Layout, settings: Mapping[str, Any]) -> None:
        from pysyncobj import SyncObj, SyncObjConf
        from pysyncobj.batteries import ReplDict, ReplLockManager

        assert layout.embedded_member is not None
        self.addresses = [f"127.0.0.1:{ports[0]}" for ports in layout.ports]
        own_address = self.addresses[layout.embedded_member]
        self.keys = ReplDict()
        self.locks = ReplLockManager(autoUnlockTime=LEASE_SECONDS, selfID=f"{own_address}-{time.time_ns()}")
        others = [address for address in self.addresses if address != own_address]
        conf = SyncObjConf(connectionRetryTime=RECONNECT_SECONDS, **settings)
        self.node = SyncObj(own_address, others, consumers=[self.keys, self.locks], conf=conf)

    def put(self, key: str, value: bytes) -> None:
        self.keys.set(key, value, sync=True, timeout=TIMEOUT)

    def put_at(self, member: int) -> contextlib.AbstractContextManager[Put]:
        return contextlib.nullcontext(self.put)

    def read_local(self, key: str) -> None:
        self.keys.get(key)

    def flood(self, window: int, seconds: float) -> Samples:
        def start_put(key: str, value: bytes, on_reply: Callable[[], None]) -> None:
            self.keys.set(key, value, callback=lambda result, error: on_reply())

        return flood_with_callbacks(start_put, window, seconds)

    def lock(self, name: str) -> Lock:
        return SyncLock(self, name)

    def leader(self) -> int | None:
        leader = self.node._getLeader() if self.node.isReady() else None
        return self.addresses.index(leader.address) if leader is not None else None


class PySyncObj(Peer):
    is_embedded = True
    fsync = "nothing on disk: memory of a majority"

    def __init__(
        self, name: str, title: str, via: str, settings: Mapping[str, Any], without: Mapping[str, str]
    ) -> None:
        self.name, self.title, self.via, self.settings = name, title, via, settings
        self.without = {
            "read": "no linearizable reads",
            "contend": "its lock cannot wait",
            "lock-aio": "no asyncio lock",
            **without,
        }

    def missing(self) -> list[str]:
        return missing_module("pysyncobj")

    def version(self) -> str:
        return metadata.version("pysyncobj")

    def client(self, layout: Layout) -> Client:
        return SyncClient(layout, self.settings)


QUICK_SETTINGS = {
    "raftMinTimeout": 0.15,
    "raftMaxTimeout": 0.3,
    "appendEntriesPeriod": 0.015,
    "autoTickPeriod": 0.005,
    "appendEntriesUseBatch": False,
}
QUICK = PySyncObj(
    "pysyncobj-150ms",
    "PySyncObj",
    ", ".join(f"{name}={value}" for name, value in QUICK_SETTINGS.items()),
    QUICK_SETTINGS,
    {},
)
DEFAULT = PySyncObj(
    "pysyncobj",
    "PySyncObj, as documented",
    f"in a member's process, defaults except connectionRetryTime={RECONNECT_SECONDS}",
    {},
    dict.fromkeys(("local", "rest", "inherited", "killed", "paused"), SKIPPED),
)
PEERS = [
    DEFAULT,
    PySyncObj(
        "pysyncobj-one",
        "PySyncObj, tuned for one",
        "in the leader's process, appendEntriesUseBatch=False",
        {"appendEntriesUseBatch": False},
        {},
    ),
    PySyncObj(
        "pysyncobj-many",
        "PySyncObj, tuned for many",
        "in the leader's process, autoTickPeriod and appendEntriesPeriod 1 ms",
        {"autoTickPeriod": 0.001, "appendEntriesPeriod": 0.001},
        dict.fromkeys(("local", "lock", "rest", "inherited", "killed", "paused"), SKIPPED),
    ),
]
