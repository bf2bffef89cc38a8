"""The cluster of a torture run: its nodes are processes with a directory each, and reach each other through the proxy.

This file knows what can be done to a node. :mod:`quorate.testing.torture.faults` decides when.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
import shutil
import string
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from quorate.config import RaftConfig
from quorate.errors import NoQuorum, QuorateError
from quorate.node.cluster.membership import member_id
from quorate.testing.child_process import Child
from quorate.testing.processes import reserve_port
from quorate.testing.torture.proxy import Network

__all__ = ["Cluster", "ClusterNode"]

CONFIG: Final = RaftConfig(
    snapshot_log_bytes=64 << 10, compaction_tail=200, compaction_tail_bytes=64 << 10, snapshot_chunk_bytes=16 << 10
)
"""Snapshots all the time, and short logs: a node that was away for seconds needs a snapshot in several chunks."""
SEGMENT_BYTES: Final = 256 << 10
START_SECONDS: Final = 60.0


class ClusterNode:
    """A member, or a former one.

    It listens at ``own_address``. The others and the clients know it by ``proxy_address``.
    """

    def __init__(self, name: str, id: int, home: Path, network: Network | None, *, is_first: bool) -> None:
        self.name: Final = name
        self.id: Final = id
        self.is_first: Final = is_first
        """Whether it was a member from the start."""
        self.home: Final = home
        self.data: Final = home / "data"
        self.port: Final = reserve_port()
        self.own_address = f"127.0.0.1:{self.port.getsockname()[1]}"
        self.proxy_address = self.own_address if network is None else network.open(name, id, self.own_address)
        self.child: Final = Child(f"node {name}", "quorate.testing.torture.node_process")
        self.has_small_disk = False
        self.ballast: Final = home / "ballast"
        """The file that fills a small disk."""
        self.may_fail = False
        """Whether a fault of its disk has given the current process a reason to stop."""

    @property
    def running(self) -> bool:
        """Whether its process runs and is not paused."""
        return self.child.running and not self.child.paused

    def close(self) -> None:
        """Kill the process and free the port."""
        with contextlib.suppress(OSError):
            self.child.stop(kill=True)
        self.port.close()

    def copy_data(self, target: Path) -> None:
        """Copy the directory of the running node as of one moment, like a snapshot of a virtual machine's disk."""
        assert self.child.process is not None, "the node runs"
        self.child.pause()
        try:
            os.waitpid(self.child.process.pid, os.WUNTRACED)  # until all its threads have stopped
            shutil.copytree(self.data, target)
        finally:
            self.child.resume()

    def log_tail(self) -> str:
        """Return the end of the node's output."""
        with contextlib.suppress(OSError):
            return (self.home / "log").read_bytes()[-2000:].decode(errors="replace")
        return ""


class Cluster:
    """A cluster of ``count`` nodes with their data in ``directory``. A context manager that ends all processes."""

    def __init__(self, count: int, directory: Path, network: Network | None, *, environment: dict[str, str]) -> None:
        self.directory: Final = directory
        self._network: Final = network
        self._environment = environment
        self._config = CONFIG
        self._names = _names()
        self.nodes: Final[dict[str, ClusterNode]] = {}
        """The current members, by name."""
        self._first: list[ClusterNode] = []
        self._former: list[ClusterNode] = []
        for id in range(1, count + 1):
            node = self._make_node(id)
            self._first.append(node)
            self.nodes[node.name] = node

    def _make_node(self, id: int | None = None) -> ClusterNode:
        """Return a new node. The first members have an ``id``, and one that joins later takes its id from its name."""
        name = next(self._names)
        home = self.directory / name
        home.mkdir()
        return ClusterNode(name, member_id(name) if id is None else id, home, self._network, is_first=id is not None)

    # Start and end

    def start(self) -> None:
        """Start all nodes and wait for a leader. Raises NoQuorum or NodeFailed."""
        for node in self.nodes.values():
            self.start_node(node)
        for node in self.nodes.values():
            node.child.reply(START_SECONDS)
        self.wait_ready(START_SECONDS)

    def start_node(self, node: ClusterNode) -> None:
        """Start the process of a node. Its first reply says whether the node runs."""
        node.may_fail = node.ballast.exists()
        settings = {
            "name": node.name,
            "listen": node.own_address,
            "data_dir": str(node.data),
            "config": dataclasses.asdict(self._config),
            "segment_bytes": SEGMENT_BYTES,
        }
        environment = {name: value.format(home=node.home) for name, value in self._environment.items()}
        with (node.home / "log").open("ab") as log:
            node.child.start(settings | self._membership(node), environment=environment, errors=log)

    def _membership(self, node: ClusterNode) -> dict[str, Any]:
        """Return the settings through which a node finds the others."""
        members = self._first if node.is_first else [node]
        others = [member for member in self.nodes.values() if member is not node]
        return {
            "id": node.id,
            "members": {member.id: (member.name, member.proxy_address) for member in members},
            "join": [] if node.is_first else [member.proxy_address for member in others],
        }

    def ensure_running(self, node: ClusterNode) -> None:
        """Resume a paused node, or start one that does not run, with its data. Raises NodeFailed if it cannot."""
        if node.child.paused:
            node.child.resume()
        if not node.child.running:
            node.child.stop()
            self.start_node(node)
            node.child.reply(START_SECONDS)

    def stop(self) -> None:
        """Stop all nodes, so that their files can be compared."""
        for node in self.nodes.values():
            node.child.stop()

    def close(self) -> None:
        """End every process."""
        for node in [*self.nodes.values(), *self._former]:
            node.close()

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    # State

    @property
    def network(self) -> Network:
        """The proxy between the nodes."""
        assert self._network is not None, "a cluster without a proxy has no faults of the network"
        return self._network

    @property
    def url(self) -> str:
        """The address of the cluster for clients."""
        return f"quorate://{','.join(node.proxy_address for node in self.nodes.values())}"

    @property
    def running(self) -> list[ClusterNode]:
        """The members whose processes run."""
        return [node for node in self.nodes.values() if node.running]

    def status(self, node: ClusterNode, timeout: float = 5.0) -> dict[str, Any]:
        """Return the status of a node. Raises NodeFailed or RequestTimeout."""
        return node.child.ask({"command": "status"}, timeout)

    def leader(self) -> ClusterNode | None:
        """Return the leader of the newest term that a running node knows, or None."""
        newest_term, leader = 0, None
        for node in self.running:
            try:
                status = self.status(node)
            except QuorateError:
                continue
            if status["leader"] is not None and status["term"] > newest_term:
                newest_term, leader = status["term"], status["leader"]
        return self.nodes.get(leader) if leader is not None else None

    def wait_ready(self, seconds: float, nodes: list[ClusterNode] | None = None) -> None:
        """Wait until these members, or all, run, know a leader and have caught up. Raises NoQuorum otherwise."""
        deadline = time.monotonic() + seconds
        for node in nodes or list(self.nodes.values()):
            while True:
                left = deadline - time.monotonic()
                try:
                    node.child.ask({"command": "ready", "timeout": max(min(left, 5.0), 0.1)}, timeout=START_SECONDS)
                    break
                except QuorateError as error:
                    if left <= 0 or not node.running:
                        raise NoQuorum(f"{node.name} is not ready after {seconds:g} s: {error}") from None

    # Members

    def add(self, client: Any, seconds: float) -> ClusterNode:
        """Add a new member, and return it when it votes. Raises the errors of the client."""
        with self._joining() as node:
            client.add_member(node.name, node.proxy_address, promote=True, timeout=seconds)
        return node

    def replace(self, client: Any, old: ClusterNode, seconds: float) -> ClusterNode:
        """Replace a member whose process has ended by a new one."""
        self._former.append(self.nodes.pop(old.name))
        with self._joining() as node:
            client.replace_member(old.name, node.name, node.proxy_address, timeout=seconds)
        self._delete(old)
        return node

    def remove(self, client: Any, node: ClusterNode, seconds: float) -> None:
        """Remove a member, and then end its process."""
        client.remove_member(node.name, timeout=seconds)
        self._former.append(self.nodes.pop(node.name))
        self._delete(node)

    @contextlib.contextmanager
    def _joining(self) -> Iterator[ClusterNode]:
        """Start a new node. It is a member after the block, unless the block raises."""
        node = self._make_node()
        try:
            self.start_node(node)
            node.child.reply(START_SECONDS)
            yield node
        except BaseException:
            node.close()
            self._former.append(node)
            raise
        self.nodes[node.name] = node

    def _delete(self, node: ClusterNode) -> None:
        node.close()
        shutil.rmtree(node.data, ignore_errors=True)


def _names() -> Iterator[str]:
    """Yield a, b, …, z, aa, ab, …"""
    for length in itertools.count(1):
        yield from map("".join, itertools.product(string.ascii_lowercase, repeat=length))
