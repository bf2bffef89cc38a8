"""Quorate with its default settings: embedded in the client's process, and over sockets to `quorate serve`.

Single calls use the client for threads, and floods use the client for asyncio.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
from collections.abc import Callable, Coroutine, Iterator, Sequence
from typing import Any

import quorate
import quorate.aio
from common.nodes import NAMES, asyncio_client, serve_command, url_of
from common.workloads import TIMEOUT, Samples, flood_with_tasks, lock_and_release, lock_with_tasks
from peers.harness.contract import LEASE_SECONDS, Client, Layout, Lock, Peer, Put
from quorate.raft import BUILD


def _members(layout: Layout) -> dict[str, str]:
    return {name: f"127.0.0.1:{ports[0]}" for name, ports in zip(NAMES, layout.ports, strict=False)}


class QuorateLock(Lock):
    def __init__(self, lock: Any) -> None:
        self.lock = lock

    def acquire(self) -> None:
        self.lock.acquire(timeout=TIMEOUT)

    def release(self) -> None:
        self.lock.release()

    def enter_and_exit(self) -> None:
        with self.lock:
            pass


class QuorateClient(Client):
    def __init__(self, layout: Layout) -> None:
        self.members = _members(layout)
        self.node = None
        if layout.embedded_member is None:
            self.client = quorate.connect(url_of(self.members))
            self.client.wait_ready(TIMEOUT)
        else:
            name = NAMES[layout.embedded_member]
            self.node = quorate.Node(name, members=self.members, data_dir=layout.folder / name)
            self.node.start()
            self.client = self.node.client()

    def put(self, key: str, value: bytes) -> None:
        self.client.put(key, value)

    @contextlib.contextmanager
    def put_at(self, member: int) -> Iterator[Put]:
        url = f"quorate://{self.members[NAMES[member]]}/?follow=no"
        with self.node.client() if self.node else quorate.connect(url) as client:
            yield client.put

    def read(self, key: str) -> None:
        self.client.get(key)

    def read_local(self, key: str) -> None:
        self.client.get(key, consistency="local")

    def flood(self, window: int, seconds: float) -> Samples:
        return self._in_asyncio(lambda client: flood_with_tasks(client.put, window, seconds))

    def lock(self, name: str) -> Lock:
        return QuorateLock(self.client.lock(name, lease=LEASE_SECONDS))

    def background_lock(self, name: str) -> Lock:
        options: dict[str, Any] = {"lease": LEASE_SECONDS, "background_release": True}
        try:
            return QuorateLock(self.client.lock(name, **options))
        except TypeError:  # an older build, with --before
            raise NotImplementedError from None

    def flood_locks(self, tasks: int, seconds: float) -> Samples:
        return self._in_asyncio(
            lambda client: lock_with_tasks(lambda name: client.lock(name, lease=LEASE_SECONDS), tasks, seconds)
        )

    def lock_in_asyncio(self, name: str, seconds: float) -> Samples:
        return self._in_asyncio(lambda client: lock_and_release(client.lock(name, lease=LEASE_SECONDS), seconds))

    def leader(self) -> int | None:
        if self.node is None:
            raise NotImplementedError
        name = self.node.status()["leader"]
        return NAMES.index(name) if name in self.members else None

    def _in_asyncio(self, work: Callable[[quorate.aio.Client], Coroutine[Any, Any, Samples]]) -> Samples:
        async def run() -> Samples:
            async with asyncio_client(self.node or url_of(self.members)) as client:
                return await work(client)

        return asyncio.run(run())


class Quorate(Peer):
    fsync = "fsync on a majority"

    def __init__(self, name: str, title: str, via: str, *, is_embedded: bool, raft: Sequence[str] = ()) -> None:
        self.name, self.title, self.via, self.is_embedded = name, title, via, is_embedded
        self.flags = [f"--raft={setting}" for setting in raft]

    def with_python(self, python: str) -> Quorate:
        """Return this configuration for the build that is installed in another interpreter."""
        other = copy.copy(self)
        other.python = python
        return other

    def missing(self) -> list[str]:
        return []

    def version(self) -> str:
        return f"{quorate.__version__}, build {BUILD}"

    def command(self, layout: Layout, member: int) -> Sequence[str]:
        return [self.python, *serve_command(NAMES[member], _members(layout), layout.folder), *self.flags]

    def leader(self, layout: Layout) -> int | None:
        members = _members(layout)
        leaders = set()
        try:
            for address in members.values():
                with quorate.connect(f"quorate://{address}/?follow=no", timeout=1.0) as client:
                    leaders.add(client.status()["leader"])
        except quorate.QuorateError:
            return None
        leader = leaders.pop()
        return NAMES.index(leader) if not leaders and leader in members else None

    def client(self, layout: Layout) -> Client:
        return QuorateClient(layout)


ONE_SECOND = ("heartbeat_ms=100", "election_timeout_min_ms=1000", "election_timeout_max_ms=2000")
PATIENT = Quorate("quorate-1s", "Quorate", ", ".join(ONE_SECOND), is_embedded=False, raft=ONE_SECOND)
OVER_SOCKETS = Quorate("quorate", "Quorate, over sockets", "quorate.connect, defaults", is_embedded=False)
PEERS = [
    Quorate("quorate-embedded", "Quorate, embedded", "in the leader's process, defaults", is_embedded=True),
    OVER_SOCKETS,
]
