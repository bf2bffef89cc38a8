"""Three members of Quorate, etcd or ZooKeeper, and the chores that other clients and operators do on them."""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import cached_property
from pathlib import Path
from typing import Any

import quorate
from common.nodes import free_addresses, run_quorate, serve_command, url_of
from common.processes import TIMEOUT, stop
from peers.harness.contract import Layout, Peer
from peers.systems.etcd import Etcd
from peers.systems.zookeeper import ZooKeeper
from quorate.node.cluster.membership import read_status
from quorate.testing.processes import reserve_port

MEMBERS = range(3)
GROUP = 10_000
"""Keys are filled, scanned and erased in groups of this size."""
VALUE = bytes(100)
BULK_KEYS = 64
BULK_VALUE = bytes(13_000)


class System(ABC):
    """A running cluster. ``servers`` has the members that are processes of their own."""

    title: str
    peer: Peer | None = None
    served: Sequence[int] = MEMBERS

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self.stack, self.folder = stack, folder
        self.servers: dict[int, subprocess.Popen[bytes]] = {}

    def start(self, member: int) -> None:
        with (self.folder / "log").open("ab") as log:
            self.servers[member] = subprocess.Popen(self.command(member), cwd=self.folder, stdout=log, stderr=log)
        self.stack.callback(stop, self.servers[member])

    def leader(self) -> int:
        """Wait until all members run, agree on a leader, and have caught up. Return the leader."""
        deadline = time.monotonic() + 5 * TIMEOUT
        while (leader := self.agreed_leader()) is None:
            if time.monotonic() > deadline:
                raise TimeoutError(f"{self.title} did not recover: {(self.folder / 'log').read_text()[-1000:]}")
            time.sleep(0.1)
        return leader

    def follower(self) -> int:
        leader = self.leader()
        return max(member for member in self.served if member != leader)

    def arrange(self, *, needs_served_leader: bool) -> None:  # noqa: B027 - only an embedded node has a choice
        """Put the leadership where the next scene needs it."""

    @abstractmethod
    def command(self, member: int) -> Sequence[str]: ...

    @abstractmethod
    def agreed_leader(self) -> int | None: ...

    @abstractmethod
    def service_settings(self) -> dict[str, Any]: ...

    @abstractmethod
    def fill(self, group: int) -> None: ...

    @abstractmethod
    def scan(self, group: int) -> None: ...

    @abstractmethod
    def erase(self, group: int) -> None:
        """Erase a group with as few requests as the system allows."""

    @abstractmethod
    def write_bulk(self, count: int) -> None:
        """Write so many values of BULK_VALUE at once, each with a request of its own."""

    @abstractmethod
    def back_up(self) -> None:
        """Make a backup, and compare the members if the system has a command for that."""


class Quorate(System):
    title = "Quorate over sockets"

    def __init__(self, stack: ExitStack, folder: Path, python: str = sys.executable) -> None:
        super().__init__(stack, folder)
        self.python = python
        self.addresses = free_addresses()
        self.names, self.url = list(self.addresses), url_of(self.addresses)

    @cached_property
    def client(self) -> quorate.Client:
        return self.stack.enter_context(quorate.connect(self.url, timeout=TIMEOUT))

    def command(self, member: int) -> Sequence[str]:
        return [self.python, *serve_command(self.names[member], self.addresses, self.folder)]

    def agreed_leader(self) -> int | None:
        statuses = [read_status(address, None) for address in self.addresses.values()]
        if not all(statuses) or len({status["leader"] for status in statuses}) > 1:
            return None
        applied = [status["applied"] for status in statuses]
        leaders = [member for member in MEMBERS if statuses[member]["role"] == "leader"]
        return leaders[0] if leaders and max(applied) - min(applied) < 500 else None

    def service_settings(self) -> dict[str, Any]:
        return {"client": "quorate", "url": self.url}

    def fill(self, group: int) -> None:
        self.client.put_many((f"key/{group:05}/{number:04}", VALUE) for number in range(GROUP))

    def scan(self, group: int) -> None:
        self.client.range(prefix=f"key/{group:05}/")

    def erase(self, group: int) -> None:
        self.client.delete_range(prefix=f"key/{group:05}/")

    def write_bulk(self, count: int) -> None:
        self.client.put_many((f"bulk/{number % BULK_KEYS}", BULK_VALUE) for number in range(count))

    def back_up(self) -> None:
        (self.folder / "backup").unlink(missing_ok=True)
        run_quorate("snapshot", "save", "--url", self.url, self.folder / "backup", python=self.python)
        run_quorate("status", "--verify", "--url", self.url, python=self.python)


class EmbeddedQuorate(Quorate):
    """The service's own node leads, except where the leader is throttled: that would throttle the service too."""

    title = "Quorate embedded"
    served = (1, 2)

    def service_settings(self) -> dict[str, Any]:
        node = {"name": self.names[0], "members": self.addresses, "data_dir": str(self.folder / self.names[0])}
        return {**super().service_settings(), "node": node}

    def arrange(self, *, needs_served_leader: bool) -> None:
        wanted = int(needs_served_leader)
        while self.leader() != wanted:
            with suppress(quorate.Rejected):
                self.client.transfer_leadership(self.names[wanted])


class OtherSystem(System):
    """A system that `python -m bench peers` knows how to start. Its clients connect to the leader first."""

    peer: Peer

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        super().__init__(stack, folder)
        ports = [[stack.enter_context(reserve_port()) for _ in range(self.peer.ports_per_member)] for _ in MEMBERS]
        self.layout = Layout(folder, [[port.getsockname()[1] for port in own] for own in ports])
        self.peer.prepare(self.layout)

    def agreed_leader(self) -> int | None:
        return self.peer.leader(self.layout)

    def hosts(self) -> str:
        ports = Layout(self.folder, self.layout.ports, self.leader()).leader_first()
        return ",".join(f"127.0.0.1:{port}" for port in ports)

    def service_settings(self) -> dict[str, Any]:
        return {"client": self.peer.name, "hosts": self.hosts()}


class CompactingEtcd(OtherSystem):
    title = "etcd"
    peer = Etcd()
    TRANSACTION = 125
    """etcd allows 128 operations."""

    @cached_property
    def stubs(self) -> tuple[Any, Any, Any]:
        import grpc
        from aetcd import rpc

        options = [("grpc.max_receive_message_length", -1)]
        channel = self.stack.enter_context(grpc.insecure_channel(f"ipv4:{self.hosts()}", options))
        return rpc, rpc.KVStub(channel), rpc.MaintenanceStub(channel)

    def command(self, member: int) -> Sequence[str]:
        return [
            *self.peer.command(self.layout, member),
            *("--auto-compaction-mode=periodic", "--auto-compaction-retention=30s"),
            *("--snapshot-count=10000", f"--quota-backend-bytes={8 << 30}"),
        ]

    def agreed_leader(self) -> int | None:
        import grpc
        from aetcd import rpc

        if (leader := super().agreed_leader()) is not None:
            for ports in self.layout.ports:  # a member answers a linearizable read when it has caught up
                with grpc.insecure_channel(f"127.0.0.1:{ports[0]}") as channel:
                    try:
                        rpc.KVStub(channel).Range(rpc.RangeRequest(key=b"none"), timeout=1.0)
                    except grpc.RpcError:
                        return None
        return leader

    def fill(self, group: int) -> None:
        rpc, keys, _ = self.stubs
        puts = [
            rpc.RequestOp(request_put=rpc.PutRequest(key=b"key/%05d/%04d" % (group, number), value=VALUE))
            for number in range(GROUP)
        ]
        parts = (puts[first : first + self.TRANSACTION] for first in range(0, GROUP, self.TRANSACTION))
        for call in [keys.Txn.future(rpc.TxnRequest(success=part)) for part in parts]:
            call.result()

    def scan(self, group: int) -> None:
        rpc, keys, _ = self.stubs
        keys.Range(rpc.RangeRequest(key=b"key/%05d" % group, range_end=b"key/%05d" % (group + 1)))

    def erase(self, group: int) -> None:
        rpc, keys, _ = self.stubs
        keys.DeleteRange(rpc.DeleteRangeRequest(key=b"key/%05d" % group, range_end=b"key/%05d" % (group + 1)))

    def write_bulk(self, count: int) -> None:
        rpc, keys, _ = self.stubs
        requests = (rpc.PutRequest(key=b"bulk/%d" % (number % BULK_KEYS), value=BULK_VALUE) for number in range(count))
        for call in [keys.Put.future(request) for request in requests]:
            call.result()

    def back_up(self) -> None:
        rpc, _, maintenance = self.stubs
        with (self.folder / "backup").open("wb") as file:
            file.writelines(piece.blob for piece in maintenance.Snapshot(rpc.SnapshotRequest()))
        maintenance.HashKV(rpc.HashKVRequest())


class PurgingZooKeeper(OtherSystem):
    title = "ZooKeeper"
    peer = ZooKeeper()
    TRANSACTION = 1000

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        super().__init__(stack, folder)
        for member in MEMBERS:
            with (folder / f"m{member}/zoo.cfg").open("a") as file:
                file.write("autopurge.purgeInterval=1\nautopurge.snapRetainCount=3\n")

    @cached_property
    def kazoo(self) -> Any:
        from kazoo.client import KazooClient

        kazoo = KazooClient(self.hosts(), timeout=TIMEOUT, randomize_hosts=False)
        kazoo.start(TIMEOUT)
        self.stack.callback(kazoo.stop)
        for number in range(BULK_KEYS):
            kazoo.ensure_path(f"/bulk/{number}")
        return kazoo

    def command(self, member: int) -> Sequence[str]:
        # A run of minutes needs the optimizing compiler, and a million keys need a larger heap.
        words = [word for word in self.peer.command(self.layout, member) if "TieredStopAtLevel" not in word]
        return ["-Xmx1500m" if word.startswith("-Xmx") else word for word in words]

    def _for_each_key(self, group: int, add: Callable[[Any, str], object]) -> None:
        for first in range(0, GROUP, self.TRANSACTION):
            transaction = self.kazoo.transaction()
            for number in range(first, first + self.TRANSACTION):
                add(transaction, f"/key/{group:05}/{number:04}")
            if errors := [result for result in transaction.commit() if isinstance(result, Exception)]:
                raise errors[0]

    def fill(self, group: int) -> None:
        self.kazoo.ensure_path(f"/key/{group:05}")
        self._for_each_key(group, lambda transaction, path: transaction.create(path, VALUE))

    def scan(self, group: int) -> None:
        folder = f"/key/{group:05}"
        for result in [self.kazoo.get_async(f"{folder}/{name}") for name in self.kazoo.get_children(folder)]:
            result.get()

    def erase(self, group: int) -> None:
        self._for_each_key(group, lambda transaction, path: transaction.delete(path))

    def write_bulk(self, count: int) -> None:
        for result in [self.kazoo.set_async(f"/bulk/{number % BULK_KEYS}", BULK_VALUE) for number in range(count)]:
            result.get()

    def back_up(self) -> None:
        """Copy the newest snapshot and log, as the manual advises."""
        for kind in ("snapshot", "log"):
            files = (self.folder / "m0/data/version-2").glob(f"{kind}.*")
            shutil.copyfile(max(files, key=lambda file: int(file.suffix[1:], 16)), self.folder / f"backup.{kind}")


SYSTEMS: dict[str, type[System]] = {
    "sockets": Quorate,
    "embedded": EmbeddedQuorate,
    "etcd": CompactingEtcd,
    "zookeeper": PurgingZooKeeper,
}
