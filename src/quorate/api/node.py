"""A node in this process, as people write it: names instead of numbers, and a client to talk to it.

The node itself is `quorate.node.node.NativeNode`. Knows nothing of what clients ask.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from types import TracebackType
from typing import Any, Final, Literal, final

from quorate._process.fork_delay import lazy_import
from quorate._process.system import expand_home
from quorate._switches import check_switch
from quorate.api.client import Client
from quorate.api.core import Core
from quorate.api.sharing import Sharing, socket_address, socket_path
from quorate.client._client import NativeClient
from quorate.client.embedded import EmbeddedBackend
from quorate.client.flow import Flow, Pause, run
from quorate.client.shared import SharedBackend
from quorate.config import RaftConfig
from quorate.engine.secret import pin_secret, secret_of
from quorate.errors import ConfigError, NoQuorum
from quorate.node.autopilot.settings import parse_cluster, review_without_peers
from quorate.node.cluster.membership import first_members
from quorate.node.cluster.split_brain import SplitBrainGuard
from quorate.node.cluster.unused_directory import binding_identity
from quorate.node.memory import find_budget
from quorate.node.memory_guard import MemoryGuard
from quorate.node.node import RETRY_SECONDS, NativeNode
from quorate.recipes.candidates import step_down_before
from quorate.recipes.endless import wait_limit
from quorate.recipes.release_queue import ReleaseQueue
from quorate.recipes.weak_values import WeakValues
from quorate.storage.directory import Identity

__all__ = ["Node", "local"]

_QUICK: Final = RaftConfig(election_timeout_min_ms=100, election_timeout_max_ms=110)
"""A single node need not wait for others."""


@final
class Node:
    """One member of a cluster, in this process.

    * ``name``: the name of this member. With ``peers``, the default is the stored name, or else that of the host.
    * ``peers``: addresses of the nodes, or a name that resolves to all of them: ``host:port``, ``[IPv6]:port`` or
      ``unix:/path``. The nodes then form, join, repair and scale their cluster by themselves.
    * ``size``: with ``peers``, how many nodes form the cluster, and the fewest voters that it keeps (None: 3).
    * ``advertise``: with ``peers``, where the others reach this node (None: the address from which it reaches them).
    * ``cluster``: the id of the only cluster that this node joins. It then never forms one.
    * ``replace_after``: with ``peers``, the seconds of silence after which a voter is demoted (None: 60).
    * ``zone``: with ``peers``, the node's failure domain, such as a rack. The voters are spread over the zones.
    * ``voter``: with ``peers``, False makes this node stay a learner. It still has all data (None: True).
    * ``members``: a fixed list instead, which maps the name of each member, this one included, to its address. It
      serves the first start only. Without it and ``peers``, the node is a cluster of its own.
    * ``join``: addresses of a running cluster instead, for a node that is added with ``client.add_member(name,
      address)``.
    * ``listen``: where to listen, if that is not the address in ``members``, or port 7400 with ``peers``. A
      listening socket works too.
    * ``data_dir``: the directory of the data. ``durability="memory"`` stores nothing on disk.
    * ``secret``: the file with the secret of the cluster, the same on each node (None: that of QUORATE_SECRET).
      Connections are then encrypted, and refused without it.
    * ``insecure=True``: take connections without a secret too, also from other hosts.
    * ``shared=True``: one node for all processes of this host that name the same ``data_dir``, such as the workers of a
      web server. One of them runs it, and another one takes over when that process ends.
    * ``config``: Raft settings, a :class:`quorate.RaftConfig`.

    Use it as a context manager, or call :meth:`start` and :meth:`stop`. Raises ConfigError for settings that cannot
    work.

    >>> with Node("a", durability="memory") as node:
    ...     node.wait_ready()
    ...     client = node.client()
    ...     client.put("greeting", b"hello") > 0
    True
    """

    def __init__(
        self,
        name: str | None = None,
        *,
        peers: str | Sequence[str] | None = None,
        size: int | None = None,
        advertise: str | None = None,
        cluster: str | None = None,
        replace_after: float | None = None,
        zone: str | None = None,
        voter: bool | None = None,
        listen: str | socket.socket | None = None,
        data_dir: str | os.PathLike[str] | None = None,
        members: Mapping[str, str] | None = None,
        join: str | Sequence[str] | None = None,
        durability: Literal["fsync", "memory"] = "fsync",
        insecure: bool = False,
        secret: str | os.PathLike[str] | None = None,
        config: RaftConfig | None = None,
        shared: bool = False,
    ) -> None:
        check_switch("insecure", insecure, ConfigError)
        check_switch("shared", shared, ConfigError)
        if data_dir is not None and os.fspath(data_dir).startswith("~"):
            data_dir = expand_home(data_dir)
        if shared and data_dir is not None and os.fspath(data_dir).strip():
            data_dir = os.path.abspath(data_dir)  # the working directory may change before this process takes over
        identity = binding_identity(data_dir)
        if config is None:
            config = _QUICK if peers is None and join is None and members is None else RaftConfig()
        kept: dict[str, Any] = {
            "data_dir": data_dir, "durability": durability, "insecure": insecure, "secret": secret,
            "split_brain_guard": SplitBrainGuard(), **_within_memory(config, durability, data_dir),
        }  # fmt: skip
        self._secret = pin_secret(secret)
        self._release_queues: WeakValues[int, ReleaseQueue] = WeakValues()  # of the clients of this node
        self._socket = socket_path(data_dir) if shared else None
        self._sharing: Sharing | None = None
        if self._socket is not None:
            if peers is None and members is None and join is None and listen is None:
                listen = f"unix:{self._socket}"
            else:
                kept["beside"] = self._socket
        self._native: NativeNode
        policy: dict[str, Any] = {
            "size": size,
            "advertise": advertise,
            "replace_after": replace_after,
            "zone": zone,
            "voter": voter,
        }
        if peers is not None:
            with lazy_import():
                from quorate.node.autopilot.node import PeerNode

            self._native = PeerNode(
                name, peers, members=members, join=join, listen=listen, cluster=cluster, **policy, **kept
            )
            self._share(data_dir)
            return
        if name is None:
            raise ConfigError("a node needs a name, as in Node('a', …), unless it has peers=")
        review_without_peers(policy, founds_alone=members is None and join is None and identity is None)
        kept["only_cluster"] = parse_cluster(cluster)
        if join is not None:
            if members is not None:
                raise ConfigError(
                    "a node is one of the first members (members=), or joins them later (join=), not both"
                )
            if listen is None:
                raise ConfigError("a node that joins has to listen where the others find it: listen='host:port'")
            others = [join] if isinstance(join, str) else list(join)
            id = identity.node if identity is not None else None
            self._native = NativeNode(name, id, {}, join=others, listen=listen, **kept)
            self._share(data_dir)
            return
        alone = members is None
        if members is None:
            members = {name: listen if isinstance(listen, str) else "unix:/nowhere"}
        if name not in members and identity is not None and isinstance(listen, str):
            members = {**members, name: listen}  # the list serves the first start
        if name not in members:
            raise ConfigError(
                f"members must name this node, {name!r}, with its address; they are {sorted(members)}. To add it to a "
                "cluster that has already run, use join= instead"
            )
        where: str | socket.socket | None = "" if listen is None else listen
        if alone:
            where = listen
        id, numbered = first_members(name, members, identity)
        self._native = NativeNode(name, id, numbered, listen=where, **kept)
        self._share(data_dir)

    def _share(self, data_dir: str | os.PathLike[str] | None) -> None:
        if self._socket is not None and data_dir is not None:
            self._sharing = Sharing(self._native, data_dir)

    def _data_directory_id(self) -> str:
        """Return an id of the data directory; empty if there is none, or if the node is shared or stopped."""
        identity = Identity.of(self._native.data_dir) if self._sharing is None and self.running else None
        return "" if identity is None else f"{identity.incarnation:016x}"

    @property
    def name(self) -> str:
        """The name of this member."""
        return self._native.name

    @property
    def address(self) -> str:
        """The address at which others reach this node. For port 0 it has the port that the system chose."""
        if self._sharing is not None and not self._native.is_live:
            return self._native.shared_address()
        return self._native.address

    @property
    def running(self) -> bool:
        """Whether the node runs in this process: it was started, and has neither stopped nor failed."""
        return self._native.running

    def start(self) -> Node:
        """Open the data, listen and run. Return at once, even without a leader. A second call does nothing.

        If the node listens on its host's name, it first waits up to two minutes for that to resolve to this host.
        Raises ConfigError if the address or the directory is in use, and StorageError if the data is damaged.
        """
        self._start(lambda: False)
        return self

    def _start(self, is_canceled: Callable[[], bool]) -> None:
        if self._sharing is None:
            self._native.start(is_canceled)
        elif self._sharing.wanted or self._native.wait_for_own_name(is_canceled):
            self._sharing.start()

    def stop(self) -> None:
        """Stop the node and close its data. Waiting calls raise NodeFailed. A second call does nothing.

        With ``peers``, a voter first lets another node replace it, which takes at most ten seconds.

        A shared node continues in another process that has started it, and stays a voter. It is replaced only when its
        last process stops. If a server is just restarting its other workers, that process first waits up to 20 seconds
        for one of them.

        If the node is not shared, the candidates of its clients step
        down first; called from one of their callbacks, this returns at once, and the node stops afterwards.
        """
        step_down_before(
            self._stop, lambda backend: isinstance(backend, EmbeddedBackend) and backend.node is self._native
        )

    def _stop(self) -> None:
        try:
            for releases in self._release_queues.values():
                releases.drain()
        finally:
            if self._sharing is not None:
                self._sharing.stop()
            else:
                self._native.stop()

    def reload_secret(self) -> bool:
        """Read the secret's file now, instead of within a second. Return whether it has changed since the last call.

        Connections go on if the other side has the new secret too; otherwise they end after 5 seconds. Raises
        ConfigError if the file cannot be used, and then nothing changes.
        """
        return self._native.reload_secret()

    def __enter__(self) -> Node:
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    def wait_ready(self, timeout: float = 10.0) -> None:
        """Wait until this node knows a leader and has applied everything that was acknowledged before.

        With ``peers``, it also waits until the node has been promoted, if it is to become a voter. Raises NoQuorum
        after ``timeout`` seconds, and NodeFailed if the node stops.
        """
        run(self._ready(wait_limit(timeout)))

    def _ready(self, timeout: float) -> Flow[None]:
        deadline = time.monotonic() + timeout
        while waits_for := self._native.waits_for():
            if time.monotonic() >= deadline:
                raise NoQuorum(f"{self.name} waits for {waits_for}")
            yield Pause(RETRY_SECONDS)
        core = self._core()
        try:
            yield from core.ready(max(deadline - time.monotonic(), 0.0))
        finally:
            if self._sharing is not None:
                core.backend.close()

    def _core(self) -> Core:
        if self._socket is None:
            core = Core(EmbeddedBackend(self._native))
        else:
            path, secret = self._socket, self._secret
            core = Core(
                SharedBackend(
                    lambda parent: NativeClient([socket_address(path)], secret=secret_of(secret), parent=parent),
                    self._native,
                )
            )
        self._release_queues[id(core.releases)] = core.releases
        return core

    def client(self) -> Client:
        """Return a client of the cluster that uses this node.

        While the node is stopped, its calls raise NodeFailed. Its live settings and services keep their last values,
        and follow the cluster again after :meth:`start`. Close the client to end them.

        The client of a shared node goes on while the node moves to another process, and works in forked children.
        """
        return Client(self._core())

    def status(self) -> dict[str, Any]:
        """Return the node's figures: role, term, leader, connections, queues, disk and more. Never waits.

        For a shared node that runs in another process, they are asked for, within a second.
        """
        if self._sharing is None or self._native.running:
            return self._native.status()
        with self.client() as client:
            return client.status(timeout=1.0)

    def __repr__(self) -> str:
        return repr(self._native).replace("NativeNode", "Node", 1)


def _within_memory(config: RaftConfig, durability: str, data_dir: str | os.PathLike[str] | None) -> dict[str, Any]:
    """Return the arguments that keep a node within what its program leaves of the memory limit."""
    budget = find_budget(is_durable=durability != "memory", data_dir=data_dir)
    config = config if budget is None else budget.fit(config)
    return {"config": config, "memory": budget, "memory_guard": MemoryGuard(shares_limit=True)}


def local() -> Client:
    """Return a client of a single node in this process that stores nothing on disk, for development and tests.

    It excludes no other process. Closing the client ends the node.

    >>> import quorate
    >>> with quorate.local() as client:
    ...     client.put("k", b"v") > 0
    True
    """
    options = _within_memory(_QUICK, "memory", None)
    node = NativeNode(
        "local", 1, {1: ("local", "unix:/nowhere")}, durability="memory", listen=None, begins_at_clock=False, **options
    )
    return Client(Core(EmbeddedBackend(node.start(), owns=True)))
