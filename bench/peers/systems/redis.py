"""Redis through redis-py: one server that syncs each write.

A Redis with replicas acknowledges a write before they have it, so replicas would add no durability. Next to three
members that agree, this system shows the cost of a lock that only one machine knows about.
"""

from __future__ import annotations

import asyncio
import socket
import subprocess
from collections.abc import Mapping, Sequence
from importlib import metadata

from common.workloads import TIMEOUT, VALUE, Samples, key, lock_and_release, lock_with_tasks, repeat_for
from peers.harness.contract import LEASE_SECONDS, Client, Layout, Lock, Peer, missing_module, missing_program

POLL_SECONDS = 0.001
"""With the default of 100 ms, a hand-over would only show that interval."""
SINGLE = "one server has no local reads and no failover"


class RedisLock(Lock):
    def __init__(self, client: RedisClient, name: str) -> None:
        # Not thread-local, because another thread refreshes the lease.
        self.lock = client.redis.lock(
            name, timeout=LEASE_SECONDS, blocking_timeout=TIMEOUT, sleep=POLL_SECONDS, thread_local=False
        )

    def acquire(self) -> None:
        if not self.lock.acquire():
            raise TimeoutError("the lock was not granted in time")

    def release(self) -> None:
        self.lock.release()

    def refresh(self) -> None:
        self.lock.reacquire()


class RedisClient(Client):
    def __init__(self, layout: Layout) -> None:
        import redis

        self.port = layout.ports[0][0]
        self.redis = redis.Redis("127.0.0.1", self.port)

    def put(self, key: str, value: bytes) -> None:
        self.redis.set(key, value)

    def read(self, key: str) -> None:
        self.redis.get(key)

    def flood(self, window: int, seconds: float) -> Samples:
        def put_all(_: int) -> None:
            with self.redis.pipeline(transaction=False) as pipeline:
                for number in range(window):
                    pipeline.set(key(number), VALUE)
                pipeline.execute()

        batches = repeat_for(put_all, seconds)
        return Samples(batches.times * window, batches.elapsed)

    def flood_locks(self, tasks: int, seconds: float) -> Samples:
        async def run() -> Samples:
            import redis.asyncio

            async with redis.asyncio.Redis(host="127.0.0.1", port=self.port, max_connections=tasks) as client:
                return await lock_with_tasks(lambda name: client.lock(name, timeout=LEASE_SECONDS), tasks, seconds)

        return asyncio.run(run())

    def lock_in_asyncio(self, name: str, seconds: float) -> Samples:
        async def run() -> Samples:
            import redis.asyncio

            async with redis.asyncio.Redis(host="127.0.0.1", port=self.port) as client:
                return await lock_and_release(
                    client.lock(name, timeout=LEASE_SECONDS, blocking_timeout=TIMEOUT), seconds
                )

        return asyncio.run(run())

    def lock(self, name: str) -> Lock:
        return RedisLock(self, name)


class Redis(Peer):
    name = "redis"
    title = "Redis, one server"
    fsync = "fsync of one server"
    via = f"redis-py; outstanding puts are one pipeline; its lock polls every {1e3 * POLL_SECONDS:g} ms"
    members = 1
    without: Mapping[str, str] = dict.fromkeys(("local", "killed", "paused"), SINGLE)

    def missing(self) -> list[str]:
        return [*missing_program("redis-server", "apt install redis-server"), *missing_module("redis")]

    def version(self) -> str:
        output = subprocess.run(["redis-server", "--version"], capture_output=True, text=True, check=True).stdout
        return f"{output.split('v=')[1].split()[0]}, redis-py {metadata.version('redis')}"

    def command(self, layout: Layout, member: int) -> Sequence[str]:
        settings = {
            "port": layout.ports[0][0],
            "bind": "127.0.0.1",
            "dir": layout.folder,
            "appendonly": "yes",
            "appendfsync": "always",
            "save": "",
            "logfile": layout.folder / "redis.log",
        }
        return ["redis-server", *(str(part) for name, value in settings.items() for part in (f"--{name}", value))]

    def leader(self, layout: Layout) -> int | None:
        try:
            with socket.create_connection(("127.0.0.1", layout.ports[0][0]), 1.0) as connection:
                connection.settimeout(1.0)
                connection.sendall(b"PING\r\n")
                return 0 if connection.recv(16).startswith(b"+PONG") else None
        except OSError:
            return None

    def client(self, layout: Layout) -> Client:
        return RedisClient(layout)
