"""Real clusters for tests: each node is a process of this machine that can be killed, paused and started again."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import shutil
import socket
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Literal, final

from quorate._paths import real_directory
from quorate._process.system import expand_home, keep_port
from quorate._switches import refuse_boolean
from quorate.config import RaftConfig
from quorate.errors import ConfigError, InvalidArgument, NodeFailed, NoQuorum, RequestTimeout
from quorate.testing.child_process import Child

__all__ = ["ProcessCluster", "reserve_port"]

LETTERS: Final = "abcdefghijklmnopqrstuvwxyz"


def reserve_port() -> socket.socket:
    """Return a socket that keeps a free port of this machine reserved. A node can listen on it all the same."""
    return keep_port("127.0.0.1")


@final
class _Node:
    """One node: its process, and the port that stays its own while it is down."""

    def __init__(self, name: str, id: int) -> None:
        self.name = name
        self.id = id
        self.port = reserve_port()
        self.address = f"127.0.0.1:{self.port.getsockname()[1]}"
        self.child = Child(f"node {name}", "quorate.testing.node_process")

    @property
    def running(self) -> bool:
        return self.child.running and not self.child.paused

    def ask(self, command: str, timeout: float) -> dict[str, Any]:
        return self.child.ask({"command": command, "timeout": timeout}, timeout + 5.0)


@final
class ProcessCluster:
    """A cluster of real nodes on this machine, one process each, on free ports. A context manager.

    * ``nodes``: how many, named a, b, c …, or a list of names.
    * ``directory``: where the nodes keep their data. None means a temporary directory that is deleted with the cluster.
    * ``durability="memory"``: store nothing on disk. A killed node cannot come back then.
    * ``config``: Raft settings, a :class:`quorate.RaftConfig`.

    >>> with ProcessCluster() as cluster:
    ...     killed = cluster.leader()
    ...     cluster.kill(killed)
    ...     cluster.leader() != killed
    True
    """

    def __init__(
        self,
        nodes: int | Iterable[str] = 3,
        *,
        directory: str | os.PathLike[str] | None = None,
        durability: Literal["fsync", "memory"] = "fsync",
        config: RaftConfig | None = None,
    ) -> None:
        refuse_boolean("nodes", nodes)
        names = list(LETTERS[:nodes]) if isinstance(nodes, int) else list(nodes)
        if not names or len(set(names)) != len(names) or (isinstance(nodes, int) and len(names) != nodes):
            raise InvalidArgument(f"invalid nodes {nodes!r}: expected 1 to {len(LETTERS)}, or distinct names")
        self._config = dataclasses.asdict(config or RaftConfig())
        self._durability = durability
        self._given_directory = directory
        self._directory: Path | None = None
        self._nodes: dict[str, _Node] = {}
        self._names = tuple(names)
        self._clients: list[Any] = []

    # Start and end

    def start(self, timeout: float = 30.0) -> ProcessCluster:
        """Start all nodes and wait for a leader. A second call does nothing.

        Raises NoQuorum if there is no leader in time, and NodeFailed if a node cannot start.
        """
        if self._nodes:
            return self
        if self._durability == "fsync":
            self._directory = real_directory(expand_home(self._given_directory or tempfile.mkdtemp(prefix="quorate-")))
            if self._given_directory:
                self._given_directory = self._directory
        try:
            self._nodes = {name: _Node(name, id) for id, name in enumerate(self._names, 1)}
            for node in self._nodes.values():
                self._start_node(node)
            for node in self._nodes.values():
                node.child.reply(timeout)
            self.wait_ready(timeout)
        except BaseException:
            self.stop()
            raise
        return self

    def _start_node(self, node: _Node) -> None:
        node.child.start(
            {
                "name": node.name,
                "id": node.id,
                "members": {member.id: (member.name, member.address) for member in self._nodes.values()},
                "data_dir": None if self._directory is None else str(self._directory / node.name),
                "durability": self._durability,
                "config": self._config,
            }
        )

    def stop(self) -> None:
        """End all nodes and the clients from :meth:`client`. A second call does nothing."""
        for client in self._clients:
            client.close()
        self._clients.clear()
        for node in self._nodes.values():
            with contextlib.suppress(OSError):
                node.child.stop(kill=True)
            node.port.close()
        self._nodes = {}
        if self._directory is not None and self._given_directory is None:
            shutil.rmtree(self._directory, ignore_errors=True)

    def __enter__(self) -> ProcessCluster:
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    # State

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the nodes."""
        return self._names

    @property
    def members(self) -> dict[str, str]:
        """The address of each node, by name."""
        return {name: self._node(name).address for name in self._names}

    @property
    def url(self) -> str:
        """The address of the cluster, for :func:`quorate.connect`."""
        return f"quorate://{','.join(self.members.values())}"

    @property
    def running(self) -> tuple[str, ...]:
        """The nodes that are neither stopped nor paused."""
        return tuple(name for name, node in self._nodes.items() if node.running)

    def client(self) -> Any:
        """Return a new :class:`quorate.Client`. It is closed with the cluster."""
        from quorate.api.connect import connect

        client = connect(self.url)
        self._clients.append(client)
        return client

    def status(self, name: str, timeout: float = 10.0) -> dict[str, Any]:
        """Return the status of a node. Raises NodeFailed if it does not run."""
        return self._node(name).ask("status", timeout)

    def pid(self, name: str) -> int:
        """Return the process id of a node. Raises NodeFailed if the node is not running."""
        process = self._node(name).child.process
        if process is None:
            raise NodeFailed(f"node {name} is not running")
        return process.pid

    def leader(self, timeout: float = 10.0) -> str:
        """Return the name of the leader when the running nodes agree on one. Raises NoQuorum otherwise."""
        deadline = time.monotonic() + timeout
        while True:
            statuses = [self.status(name) for name in self.running]
            leaders = {status["leader"] for status in statuses}
            terms = {status["term"] for status in statuses}
            if len(leaders) == 1 and len(terms) == 1 and leaders <= set(self.running):
                leader: str = leaders.pop()
                return leader
            if time.monotonic() >= deadline:
                raise NoQuorum(f"the running nodes ({', '.join(self.running)}) do not agree on a leader among them")
            time.sleep(0.01)

    def wait_ready(self, timeout: float = 10.0) -> None:
        """Wait until every running node knows a leader and is up to date. Raises NoQuorum otherwise."""
        deadline = time.monotonic() + timeout
        for name in self.running:
            try:
                self._node(name).ask("ready", max(deadline - time.monotonic(), 0.1))
            except (NodeFailed, RequestTimeout) as error:
                if not self._node(name).child.running:
                    raise
                raise NoQuorum(f"not ready within {timeout:g} s: {error}") from None

    # Faults

    def kill(self, name: str) -> None:
        """End a node at once, like ``kill -9``. It cannot clean up."""
        self._node(name).child.stop(kill=True)

    def stop_node(self, name: str) -> None:
        """End a node in an orderly way."""
        self._node(name).child.stop(kill=False)

    def restart(self, name: str, timeout: float = 30.0) -> None:
        """Start a node again on its data. A running node is killed first. It may still have to catch up."""
        if self._durability == "memory":
            raise ConfigError(
                'a node with durability="memory" cannot restart as the same member; use durability="fsync"'
            )
        node = self._node(name)
        node.child.stop(kill=True)
        self._start_node(node)
        node.child.reply(timeout)

    def pause(self, name: str) -> None:
        """Pause a node's process with SIGSTOP, and wait until it has stopped."""
        child = self._node(name).child
        if not child.running:
            raise NodeFailed(f"node {name} is not running")
        child.pause()

    def resume(self, name: str) -> None:
        """Let a paused node continue."""
        self._node(name).child.resume()

    def _node(self, name: str) -> _Node:
        try:
            return self._nodes[name]
        except KeyError:
            if not self._nodes:
                raise InvalidArgument(f"no node {name!r}: the cluster is not running") from None
            raise InvalidArgument(f"unknown node {name!r}: expected one of {', '.join(self._nodes)}") from None

    def __repr__(self) -> str:
        def state(name: str) -> str:
            node = self._nodes.get(name)
            if node is None or not node.child.running:
                return "stopped"
            return "paused" if node.child.paused else node.address

        return f"<ProcessCluster {', '.join(f'{name}: {state(name)}' for name in self._names)}>"
