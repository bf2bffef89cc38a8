"""etcd through gRPC: three members.

Puts and reads call the gRPC stubs of aetcd directly, because its wrappers would add time. Locks use etcd's own lock
service with a standing lease, which takes two writes. The lock of aetcd would request a lease for each attempt.
python-etcd3 is not used, because protobuf 4 and later reject its messages.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import subprocess
import urllib.request
from collections.abc import Awaitable, Callable, Iterator, Sequence
from importlib import metadata
from typing import Any

from common.workloads import Samples, flood_with_tasks, lock_and_release, lock_with_tasks
from peers.harness.contract import (
    LEASE_SECONDS,
    Client,
    Layout,
    Lock,
    Peer,
    Put,
    find_program,
    missing_module,
    missing_program,
)

SERVER = "etcd-3.5"
STANDING_LEASE_SECONDS = 3600
LOCK_MESSAGES = """
    name: "v3lock.proto" package: "v3lockpb" syntax: "proto3"
    message_type {
        name: "LockRequest"
        field { name: "name" number: 1 type: TYPE_BYTES }
        field { name: "lease" number: 2 type: TYPE_INT64 }
    }
    message_type { name: "LockResponse" field { name: "key" number: 2 type: TYPE_BYTES } }
    message_type { name: "UnlockRequest" field { name: "key" number: 1 type: TYPE_BYTES } }
"""


class LockService:
    """The stub of etcd's lock service, which aetcd lacks. On an asyncio channel, its results must be awaited."""

    def __init__(self, channel: Any) -> None:
        from google.protobuf import descriptor_pb2, message_factory, text_format

        messages = message_factory.GetMessages([text_format.Parse(LOCK_MESSAGES, descriptor_pb2.FileDescriptorProto())])
        self._lock_request, self._unlock_request = messages["v3lockpb.LockRequest"], messages["v3lockpb.UnlockRequest"]
        self._lock = channel.unary_unary("/v3lockpb.Lock/Lock", None, messages["v3lockpb.LockResponse"].FromString)
        self._unlock = channel.unary_unary("/v3lockpb.Lock/Unlock")

    def lock(self, name: str, lease: int) -> Any:
        return self._lock(self._lock_request(name=name.encode(), lease=lease).SerializeToString())

    def unlock(self, key: bytes) -> Any:
        return self._unlock(self._unlock_request(key=key).SerializeToString())


class EtcdLock(Lock):
    """Each contender has its own lease, because etcd identifies the holder by it."""

    def __init__(self, client: EtcdClient, name: str, lease: int) -> None:
        self.client, self.name, self.lease = client, name, lease

    def acquire(self) -> None:
        self.key = self.client.locks.lock(self.name, self.lease).key

    def release(self) -> None:
        self.client.locks.unlock(self.key)

    def refresh(self) -> None:
        next(self.client.leases.LeaseKeepAlive(iter([self.client.rpc.LeaseKeepAliveRequest(ID=self.lease)])))


class AsyncioLock:
    def __init__(self, locks: LockService, name: str, lease: int) -> None:
        self.locks, self.name, self.lease = locks, name, lease

    async def acquire(self) -> None:
        self.key = (await self.locks.lock(self.name, self.lease)).key

    async def release(self, *exception: object) -> None:
        await self.locks.unlock(self.key)

    __aenter__, __aexit__ = acquire, release


class EtcdClient(Client):
    def __init__(self, layout: Layout) -> None:
        import grpc
        from aetcd import rpc

        self.grpc, self.rpc = grpc, rpc
        self.addresses = [f"127.0.0.1:{ports[0]}" for ports in layout.ports]
        self.leader_address = self.addresses[layout.leader]
        channel = grpc.insecure_channel(self.leader_address)
        self.keys, self.leases, self.locks = rpc.KVStub(channel), rpc.LeaseStub(channel), LockService(channel)
        self.loop = asyncio.new_event_loop()

    def put(self, key: str, value: bytes) -> None:
        self.keys.Put(self.rpc.PutRequest(key=key.encode(), value=value))

    @contextlib.contextmanager
    def put_at(self, member: int) -> Iterator[Put]:
        # A shared connection could still be backing off from an earlier failure of this member.
        with self.grpc.insecure_channel(self.addresses[member], [("grpc.use_local_subchannel_pool", 1)]) as channel:
            yield self._put_through(channel)

    def read(self, key: str) -> None:
        self.keys.Range(self.rpc.RangeRequest(key=key.encode()))

    def read_local(self, key: str) -> None:
        self.keys.Range(self.rpc.RangeRequest(key=key.encode(), serializable=True))

    def flood(self, window: int, seconds: float) -> Samples:
        return self._in_asyncio(lambda channel: flood_with_tasks(self._put_through(channel), window, seconds))

    def lock(self, name: str) -> Lock:
        return EtcdLock(self, name, self._new_lease())

    def expiring_lock(self, name: str) -> Lock:
        return EtcdLock(self, name, self._new_lease(int(LEASE_SECONDS)))

    def flood_locks(self, tasks: int, seconds: float) -> Samples:
        async def flood(channel: Any) -> Samples:
            locks, lease = LockService(channel), self._new_lease()
            return await lock_with_tasks(lambda name: AsyncioLock(locks, name, lease), tasks, seconds)

        return self._in_asyncio(flood)

    def lock_in_asyncio(self, name: str, seconds: float) -> Samples:
        return self._in_asyncio(
            lambda channel: lock_and_release(AsyncioLock(LockService(channel), name, self._new_lease()), seconds)
        )

    def _new_lease(self, seconds: int = STANDING_LEASE_SECONDS) -> int:
        return int(self.leases.LeaseGrant(self.rpc.LeaseGrantRequest(TTL=seconds)).ID)

    def _put_through(self, channel: Any) -> Callable[[str, bytes], Any]:
        put, request = self.rpc.KVStub(channel).Put, self.rpc.PutRequest
        return lambda key, value: put(request(key=key.encode(), value=value))

    def _in_asyncio(self, work: Callable[[Any], Awaitable[Samples]]) -> Samples:
        async def run() -> Samples:
            async with self.grpc.aio.insecure_channel(self.leader_address) as channel:
                return await work(channel)

        return self.loop.run_until_complete(run())


class Etcd(Peer):
    name = "etcd"
    title = "etcd"
    fsync = "fsync on a majority"
    via = "gRPC stubs; its lock service, with a standing lease"
    timing: Sequence[str] = ()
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
            *self.timing,
        ]

    def leader(self, layout: Layout) -> int | None:
        ids: list[str] = []
        leaders: set[str] = set()
        for ports in layout.ports:
            request = urllib.request.Request(f"http://127.0.0.1:{ports[0]}/v3/maintenance/status", b"{}")
            try:
                with urllib.request.urlopen(request, timeout=1.0) as response:
                    status = json.load(response)
            except OSError, ValueError:
                return None
            ids.append(status["header"]["member_id"])
            leaders.add(status.get("leader", "0"))
        leader = leaders.pop()
        return ids.index(leader) if not leaders and leader in ids else None

    def client(self, layout: Layout) -> Client:
        return EtcdClient(layout)


class QuickEtcd(Etcd):
    name = "etcd-150ms"
    timing = ("--election-timeout=150", "--heartbeat-interval=15")  # ten heartbeats, as by default
    via = f"gRPC stubs; {' '.join(timing)}"
