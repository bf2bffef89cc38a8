"""etcd through gRPC: three members.

Puts and reads call the gRPC stubs of aetcd directly, because its wrappers would add time. Locks are those of aetcd.
python-etcd3 is not used, because protobuf 4 and later reject its messages.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import threading
import urllib.request
from collections.abc import Sequence
from importlib import metadata
from typing import Any

from common.workloads import TIMEOUT, Samples, contend_with_tasks, flood_with_tasks, lock_and_release, lock_with_tasks
from peers.harness.contract import (
    ATTEMPT_SECONDS,
    LEASE_SECONDS,
    Client,
    Layout,
    Lock,
    Peer,
    find_program,
    missing_module,
    missing_program,
)

SERVER = "etcd-3.5"


class EtcdLock(Lock):
    def __init__(self, client: EtcdClient, name: str) -> None:
        self.client = client
        self.lock = client.aetcd.lock(name.encode(), int(LEASE_SECONDS))

    def acquire(self) -> None:
        if not self.client.run_in_loop(self.lock.acquire(timeout=TIMEOUT)):
            raise TimeoutError("the lock was not granted in time")

    def release(self) -> None:
        self.client.run_in_loop(self.lock.release())

    def refresh(self) -> None:
        self.client.run_in_loop(self.lock.refresh())


class EtcdClient(Client):
    def __init__(self, layout: Layout) -> None:
        import aetcd
        import grpc
        from aetcd import rpc

        self.rpc = rpc
        self.channels = [grpc.insecure_channel(f"127.0.0.1:{port}") for port in layout.leader_first()]
        self.stubs = [rpc.KVStub(channel) for channel in self.channels]
        # aetcd needs an event loop, which runs in a thread of its own.
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        self.aetcd = self.run_in_loop(self._connect(aetcd, layout.ports[layout.leader][0]))

    async def _connect(self, aetcd: Any, port: int) -> Any:
        client = aetcd.Client("127.0.0.1", port)
        await client.connect()
        return client

    def run_in_loop(self, work: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(2 * TIMEOUT)

    def put(self, key: str, value: bytes) -> None:
        import grpc

        request = self.rpc.PutRequest(key=key.encode(), value=value)
        try:
            self.stubs[0].Put(request, timeout=ATTEMPT_SECONDS)
        except grpc.RpcError:
            # Try the next member from now on, as a client with several endpoints does.
            self.stubs.append(self.stubs.pop(0))
            raise

    def read(self, key: str) -> None:
        self.stubs[0].Range(self.rpc.RangeRequest(key=key.encode()))

    def read_local(self, key: str) -> None:
        self.stubs[0].Range(self.rpc.RangeRequest(key=key.encode(), serializable=True))

    def flood(self, window: int, seconds: float) -> Samples:
        async def run() -> Samples:
            stub, request = self.aetcd.kvstub, self.rpc.PutRequest

            async def put(key: str, value: bytes) -> None:
                await stub.Put(request(key=key.encode(), value=value))

            return await flood_with_tasks(put, window, seconds)

        samples: Samples = self.run_in_loop(run())
        return samples

    def lock(self, name: str) -> Lock:
        return EtcdLock(self, name)

    def flood_locks(self, tasks: int, seconds: float) -> Samples:
        samples: Samples = self.run_in_loop(
            lock_with_tasks(lambda name: self.aetcd.lock(name.encode(), int(LEASE_SECONDS)), tasks, seconds)
        )
        return samples

    def lock_in_asyncio(self, name: str, seconds: float) -> Samples:
        samples: Samples = self.run_in_loop(
            lock_and_release(self.aetcd.lock(name.encode(), int(LEASE_SECONDS)), seconds)
        )
        return samples

    def contend(self, name: str, contenders: int, seconds: float) -> Samples:
        class Contender:
            def __init__(self, lock: Any) -> None:
                self.lock = lock

            async def acquire(self) -> None:
                if not await self.lock.acquire(timeout=TIMEOUT):
                    raise TimeoutError("the lock was not granted in time")

            async def release(self) -> None:
                await self.lock.release()

        # aetcd does not refresh the lease of a waiter, so the lease must outlast the queue.
        samples: Samples = self.run_in_loop(
            contend_with_tasks(lambda: Contender(self.aetcd.lock(name.encode(), 30)), contenders, seconds)
        )
        return samples


class Etcd(Peer):
    name = "etcd"
    title = "etcd"
    fsync = "fsync on a majority"
    via = "gRPC stubs, locks of aetcd"
    ports_per_member = 2

    def missing(self) -> list[str]:
        return [
            *missing_program("etcd", "apt install etcd-server", SERVER),
            *missing_module("aetcd"),
            *missing_module("grpc", "grpcio"),
        ]

    def version(self) -> str:
        output = subprocess.run(
            [str(find_program("etcd", SERVER)), "--version"], capture_output=True, text=True, check=True
        ).stdout
        return f"{output.split()[2]}, aetcd {metadata.version('aetcd')}"

    def command(self, layout: Layout, member: int) -> Sequence[str]:
        client, peer = (f"http://127.0.0.1:{port}" for port in layout.ports[member])
        cluster = ",".join(f"m{number}=http://127.0.0.1:{ports[1]}" for number, ports in enumerate(layout.ports))
        return [
            str(find_program("etcd", SERVER)),
            *("--name", f"m{member}"),
            *("--data-dir", str(layout.folder / f"m{member}")),
            *("--listen-client-urls", client, "--advertise-client-urls", client),
            *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
            *("--initial-cluster", cluster, "--initial-cluster-state", "new"),
            *("--log-level", "error"),
        ]

    def leader(self, layout: Layout) -> int | None:
        ids: list[str] = []
        leaders: set[str] = set()
        for ports in layout.ports:
            request = urllib.request.Request(f"http://127.0.0.1:{ports[0]}/v3/maintenance/status", b"{}")
            try:
                with urllib.request.urlopen(request, timeout=1.0) as response:
                    status = json.load(response)
            except (OSError, ValueError):
                return None
            ids.append(status["header"]["member_id"])
            leaders.add(status.get("leader", "0"))
        leader = leaders.pop()
        return ids.index(leader) if not leaders and leader in ids else None

    def client(self, layout: Layout) -> Client:
        return EtcdClient(layout)
