"""A node as Python sees it: settings, start and stop, requests with a timeout.

One run of a node is native (`_node`). This file checks settings, opens files and sockets, and repeats requests where
that is proven to be safe. `quorate.Node` wraps it.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import os
import secrets
import socket
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from types import TracebackType
from typing import Any, ClassVar, Final, Literal, Protocol

from quorate._paths import pin_address, real_directory
from quorate._process.forks import after_fork
from quorate._switches import check_switch
from quorate.config import RaftConfig
from quorate.engine._engine import ClientSession, PendingReply, RequestQueue, check_interpreter
from quorate.engine.addresses import Address, close_listeners, listen_on, parse_address, unprotected
from quorate.engine.secret import check_readers, pin_secret, read_secret
from quorate.engine.shutdown import at_end
from quorate.engine.slot import Turn
from quorate.errors import ConfigError, InvalidArgument, NodeFailed, NoQuorum, NotHappened, NotLeader, QuorateError
from quorate.limits import MEMBERS_MAX, NODE_NAME_MAX
from quorate.node import _node
from quorate.node.cluster.bulletin import Bulletin
from quorate.node.cluster.copies import check_copy
from quorate.node.cluster.hosts import read_boot_id
from quorate.node.cluster.joining import learn
from quorate.node.cluster.membership import (
    RANDOM_IDS,
    REQUEST_TRANSFER,
    Manager,
    Membership,
    MemberStatus,
    encode_endpoint,
    member_id,
    read_status,
)
from quorate.node.cluster.own_name import is_own_name, wait_for_name
from quorate.node.cluster.split_brain import Placement, SplitBrainGuard
from quorate.node.cluster.unused_directory import binding_identity, is_unused, reset_unused
from quorate.node.memory import MemoryBudget, describe_shortage
from quorate.node.reports.lost_files import LossReporter
from quorate.node.reports.warnings import WarningLog
from quorate.node.secret_watch import SecretWatch
from quorate.storage import Faults, Storage, layout
from quorate.storage.descriptors import open_notifier, socket_above_standard
from quorate.storage.directory import Identity
from quorate.store import Reader
from quorate.store.views import Result
from quorate.version import __version__

__all__ = ["NativeNode", "address_of", "stop_in_order_at_end"]

LEADER: Final = 3
"""The role of a leader."""
LAST_SECONDS: Final = 0.05
"""With less time than this left, a request is not repeated."""
RETRY_SECONDS: Final = 0.05
"""How long a request waits for another leader before it is repeated."""


def cluster_of(members: Mapping[int, tuple[str, Address]]) -> bytes:
    """Return the cluster id that all nodes derive from the same first list of members."""
    text = "\n".join(f"{id} {members[id][0]}" for id in sorted(members))
    return hashlib.blake2b(text.encode(), digest_size=16, person=b"quorate cluster").digest()


class Guard(Protocol):
    """Looks after a node while it runs."""

    def begin(self, node: NativeNode) -> None: ...
    def end(self) -> None: ...


class NativeNode:
    """One member of a cluster, in this process.

    * ``name``, ``id``: of this member. ``members`` maps every id, including this one, to (name, address). The list is
      for the first start. Afterwards the log says who is a member and where. The addresses given here are tried too,
      so that the members find each other if all of them moved.
    * ``join``: addresses of running members, for a node that is not a member yet. ``members`` may then be empty, and
      ``id`` None for the one that :meth:`add_member` derives from the name. The node starts as a learner, and waits
      until it is added.
    * ``data_dir``: where data is stored. ``durability="memory"`` stores nothing, for tests and caches.
    * ``listen``: where to listen, if not at the address in ``members``; or a listening socket, which the node takes
      over; None for a cluster of one. With port 0 the system chooses a port, for a node that is alone or joins.
      :attr:`address` returns it when the node has started, and it stays the same while this object is used.
    * ``beside``: the path of a Unix socket to listen on as well, for processes on this host.
    * ``cluster``: 16 bytes that are the same on all members. None: derived from the ids and names of ``members``.
    * ``only_cluster``: the id of an existing cluster, in hexadecimal. The node neither joins nor forms another.
    * ``max_clients``: how many clients may be connected. Others are told to try another node.
    * ``secret``: the file with the secret of the cluster (None: that of QUORATE_SECRET). Every connection must prove
      it, and is encrypted. ``insecure`` allows connections without it, and, if there is no secret, an address that
      other hosts can reach.
    * ``split_brain_guard``: asks the other members before this node forms a cluster, and reports a second one.
    * ``memory``: the budget of a node that has a memory limit. It joins no cluster that is too large.
    * ``memory_guard``: keeps the store within that budget, and within those of the other members.
    * ``begins_at_clock``: whether the revisions of a cluster that this node founds begin at the clock, above those of
      any cluster that it replaces. Otherwise they begin at 1.
    * ``faults``: makes the disk fail, for tests.

    Raises ConfigError for settings that cannot work. A context manager: :meth:`start` and :meth:`stop`.

    >>> from quorate.store import commands
    >>> with NativeNode("a", 1, {1: ("a", "unix:/unused")}, durability="memory", listen=None) as node:
    ...     node.execute(commands.put("greeting", "hello")).status.name
    ...     node.reader.get("greeting").value
    'OK'
    b'hello'
    """

    leaves_at_stop: ClassVar[bool] = False
    """Whether :meth:`stop` first makes the node leave its cluster."""
    _expected_refusals: tuple[str, ...] = ()

    def __init__(
        self,
        name: str,
        id: int | None,
        members: Mapping[int, tuple[str, str]],
        *,
        join: Sequence[str] = (),
        data_dir: str | os.PathLike[str] | None = None,
        durability: Literal["fsync", "memory"] = "fsync",
        listen: str | socket.socket | None = "",
        beside: str | None = None,
        config: RaftConfig | None = None,
        cluster: bytes | None = None,
        only_cluster: str = "",
        insecure: bool = False,
        secret: str | os.PathLike[str] | None = None,
        max_clients: int = 4096,
        segment_bytes: int | None = None,
        split_brain_guard: SplitBrainGuard | None = None,
        memory: MemoryBudget | None = None,
        memory_guard: Guard | None = None,
        begins_at_clock: bool = True,
        faults: Faults | None = None,
    ) -> None:
        if id is None:
            id = member_id(name)
        joins = bool(join)
        if joins and id not in members:
            if not listen:
                raise ConfigError(
                    "a joining node needs an address where the other members reach it: listen='host:port'"
                )
            own = listen if isinstance(listen, str) else address_of(listen)
            members = {**members, id: (name, own)}
        if id not in members or members[id][0] != name:
            raise ConfigError(
                f"this node is not in members: add {id}: ({name!r}, address), or give the address of "
                "a running member with join="
            )
        if len(members) > MEMBERS_MAX:
            raise ConfigError(f"too many members: {len(members)}, at most {MEMBERS_MAX} are allowed")
        names = [member_name for member_name, _ in members.values()]
        if len(set(names)) != len(names) or not all(0 < len(text.encode()) <= NODE_NAME_MAX for text in names):
            raise ConfigError(
                f"invalid member names {sorted(names)}: they must be distinct and have 1 to {NODE_NAME_MAX} bytes"
            )
        if durability == "fsync" and data_dir is None:
            raise ConfigError('a node needs data_dir to store its data; use durability="memory" to store nothing')
        if durability == "fsync" and isinstance(data_dir, str) and not data_dir.strip():
            raise ConfigError('data_dir is empty; name a directory, or write "." for the current one')
        if durability == "memory" and data_dir is not None:
            raise ConfigError(
                'data_dir has no effect with durability="memory", which stores nothing; remove one of them'
            )
        if listen is None and len(members) > 1:
            raise ConfigError("a node with other members needs an address to listen on: listen='host:port'")
        if cluster is not None and len(cluster) != 16:
            raise InvalidArgument(f"invalid cluster id: {len(cluster)} bytes, expected 16")
        if not 0 <= max_clients <= 65_536:
            raise InvalidArgument(f"invalid max_clients {max_clients}: expected 0 to 65,536")
        self.name: Final = name
        self.id = id
        self.first_members: Final = {
            member: (member_name, parse_address(address, any_port=len(members) == 1))
            for member, (member_name, address) in members.items()
        }
        self.join: Final = tuple(parse_address(address) for address in join)
        self.config: Final = config or RaftConfig()
        self.durability: Final = durability
        self.data_dir = self._named_dir = data_dir
        self._identity: Identity | None = None  # of the data, once the node has started
        self._cluster = cluster
        self._only_cluster = only_cluster
        self._insecure = insecure
        self._secret_path = secret
        self._secret: Any = None  # _secure.Secret, once it has started
        self._max_clients = max_clients
        self._segment_bytes = segment_bytes
        self._begins_at_clock = begins_at_clock
        self._faults = faults
        self.split_brain_guard: Final = split_brain_guard
        self.memory: Final = memory
        self._memory_guard = memory_guard
        self._listen = listen
        self._resolved: Address | None = None  # what wait_for_own_name() has found, for the next start
        self._listen_address = ""  # the address of the listening socket, once the node has started
        self._beside = beside
        self._turn = Turn()  # for start() and stop(); a signal handler may stop a node that its thread is starting
        self._stops = 0  # calls of stop()
        self._run: Any = None  # _node.NodeRun
        self._warnings: WarningLog | None = None
        self._secret_watch: SecretWatch | None = None
        self._started_at = 0.0
        self.bulletin: Final = Bulletin()
        self.boot_id = read_boot_id()
        self.is_taking_over = False
        """Whether the start that is under way only continues a shared node that has just run in another process."""

    # Start and stop

    def start(self, is_canceled: Callable[[], bool] = lambda: False) -> NativeNode:
        """Open the data, listen, and start the thread. Returns at once, even without a leader. May be called again.

        Raises ConfigError (address taken, directory in use or a running member's copy), StorageError (damaged data).
        """
        self.check_secret()
        if self.wait_for_own_name(is_canceled):
            self.start_without_logging()
        return self

    def wait_for_own_name(self, is_canceled: Callable[[], bool]) -> bool:
        """Give the name on which this node listens time to resolve. Return False after a cancel or :meth:`stop`."""
        if self.running or not isinstance(self._listen, str):
            return True
        stops, address = self._stops, self._address_to_listen_on(self._listen)
        if not is_own_name(address.host, self.name, has_run=self._is_old()):
            return True

        def pause(seconds: float) -> bool:
            time.sleep(seconds)
            return self._stops != stops or is_canceled()

        self._resolved = wait_for_name(address, self.name, pause)
        return self._resolved is not None and self._stops == stops

    def check_secret(self) -> None:
        """Raise ConfigError if every user can read the secret. A node that restarts by itself does not ask."""
        if self._listen is not None and not self.running:
            check_readers(self._secret_path)

    def start_without_logging(self) -> None:
        """Do the part of :meth:`start` that calls no code of the program."""
        with self._turn.taken():
            if self.running:
                return
            stops = self._stops
            if self._run is not None:
                self._run.stop()
            self._run = self._open()
            self.bulletin.attach(self._run)
            self._start_thread()
            addresses = [self._listen_address] if self._listen_address else []
            addresses += [f"unix:{self._beside}"] if self._beside else []
            losses = LossReporter(self.name, self.data_dir, addresses)
            self._warnings = WarningLog(self._run, self.name, losses, self._expected_refusals, self.memory)
            if self._secret_watch is not None:  # of a run that has failed
                self._secret_watch.end()
            self._secret_watch = self._run.secret and SecretWatch(self._run, self.name, self._secret_path)
            self._started_at = time.monotonic()
            if self._memory_guard is not None:
                self._memory_guard.begin(self)
            if self._stops != stops:  # a signal handler called stop() before there was a node to stop
                self.stop()

    def _start_thread(self) -> None:
        run = self._run
        try:
            stored = Membership.decode(run.member_list())
            is_copy = self._listen_address and check_copy(
                stored, self.id, self._address_as_copy(), self._listen_address, self._secret
            )
            if self.split_brain_guard is not None and self._listen_address:
                self.split_brain_guard.begin(run, self._placement(), self.bulletin)
            run.start(self.name)
            if is_copy:  # clients would otherwise be redirected to the original
                self.change_address(self.id, self.address, timeout=60.0)
        except BaseException:
            run.stop()
            raise

    def _address_as_copy(self) -> str | None:
        """Return where this node runs if it is a copy of a running sole member, or None if it must not run then."""
        return self.address

    def _placement(self) -> Placement:
        listed = {str(address): name for name, address in self.first_members.values() if name != self.name}
        join = [str(address) for address in self.join]
        return Placement(self.id, self.name, self.address, self._listen_address, listed, join, self.data_dir)

    def pin_paths(self) -> None:
        """Make later starts use the directory and the secret to which their paths lead now."""
        if self._identity is not None and not self._is_old() and Identity.of(self._named_dir) == self._identity:
            self.data_dir = self._named_dir  # the directory was moved, and the program's path still leads to it
        if self.data_dir is not None:
            self.data_dir = real_directory(self.data_dir)
        self._secret_path = pin_secret(self._secret_path)

    def _open(self) -> Any:
        check_interpreter()
        self.pin_paths()
        self._secret = None if self._listen is None else read_secret(self._secret_path)
        if self._secret is not None and not self._secret.is_cluster:
            raise ConfigError(
                f"{self._secret.path} contains a grant, which is for clients; a node needs the secret of the cluster"
            )
        with contextlib.ExitStack() as undo:
            notify = open_notifier()
            for descriptor in set(notify):
                undo.callback(os.close, descriptor)
            listeners = [] if self._listen is None else [undo.enter_context(self._listener())]
            self._listen_address = address_of(listeners[0]) if listeners else ""
            if self._beside is not None:
                listeners.append(undo.enter_context(listen_on(Address("", 0, self._beside))))
            storage = undo.enter_context(self._open_storage(notify[1]))
            voters, endpoints = self._first_configuration()
            run = _node.NodeRun(
                id=self.id,
                storage=storage,
                voters=voters,
                endpoints=endpoints,
                listeners=tuple(listener.fileno() for listener in listeners),
                config=self.config,
                seed=secrets.randbits(63),
                notify=notify,
                payload_max=self.config.max_message_bytes,
                max_clients=self._max_clients,
                secret=self._secret,
                insecure=self._insecure,
                log_growth_max=0 if self.memory is None else self.memory.log_growth_max,
                begins_at_clock=self._begins_at_clock,
                texts={
                    "name": self.name,
                    "durability": self.durability,
                    "version": __version__,
                    "boot_id": self.boot_id,
                    **({} if self.memory is None else {"store_bytes_max": str(self.memory.store_bytes_max)}),
                    "poller": _node.poller_kind(),
                },
            )
            self._identity = storage.identity
            undo.pop_all()
            for listener in listeners:
                listener.detach()
            return run

    def _open_storage(self, notify_fd: int) -> Storage:
        cluster = self._cluster
        if cluster is None and (not self._is_old() or is_unused(self.data_dir)):
            cluster = learn(self.join, secret=self._secret).cluster if self.join else cluster_of(self.first_members)
            self._check_cluster(cluster, has_data=False)
            self._check_room()
            reset_unused(self.data_dir, cluster, self.id)
        with contextlib.ExitStack() as undo:
            storage = undo.enter_context(self._storage_of(cluster, notify_fd))
            self._check_cluster(storage.identity.cluster, has_data=storage.restart.last[1] > 0)
            undo.pop_all()
            return storage

    def _check_cluster(self, cluster: bytes, *, has_data: bool) -> None:
        """Enforce ``only_cluster``. The same list of members gives the same id again, so an id alone proves nothing."""
        if not self._only_cluster:
            return
        if not has_data and not self.join:
            raise ConfigError(
                f"this node has no data, and the setting `cluster` forbids it to form a cluster; check that the volume "
                f"of its data directory is mounted, or add it to the cluster {self._only_cluster} with `join`"
            )
        if cluster.hex() != self._only_cluster:
            place = "the data directory" if binding_identity(self.data_dir) else "the node at the address in `join`"
            raise ConfigError(
                f"{place} belongs to the cluster {cluster.hex()}, but the setting `cluster` is {self._only_cluster}; "
                "correct one of them"
            )

    def _check_room(self) -> None:
        """Refuse to join a store that does not fit. Nobody could ask this node if it was added before its start."""
        if self.memory is None:
            return
        for address in self.join:
            used = read_status(str(address), self._secret).get("store", {}).get("bytes", 0)
            if used > self.memory.store_bytes_max:
                raise ConfigError(f"this node cannot join: {describe_shortage(self.memory.store_bytes_max, used)}")

    def _storage_of(self, cluster: bytes | None, notify_fd: int) -> Storage:
        return Storage(
            self.data_dir,
            node=self.id,
            name=self.name,
            cluster=cluster,
            durability=self.durability,
            segment_bytes=self._segment_bytes,
            notify_fd=notify_fd,
            faults=self._faults,
        )

    def _first_configuration(self) -> tuple[list[int], dict[int, bytes]]:
        """Return the voters of an empty log, and the endpoints that are known at the start."""
        is_founder = not self.join and self.id != member_id(self.name) and self.id not in RANDOM_IDS
        endpoints = {id: encode_endpoint(name, str(address)) for id, (name, address) in self.first_members.items()}
        return sorted(self.first_members) if is_founder else [], endpoints

    def _is_old(self) -> bool:
        return self.data_dir is not None and os.path.exists(os.path.join(self.data_dir, layout.IDENTITY))

    def _listener(self) -> socket.socket:
        may_listen = self._insecure or self._secret is not None
        if isinstance(self._listen, socket.socket):
            # The socket is used once. Later starts listen at its address.
            listener, self._listen = self._listen, pin_address(address_of(self._listen))
            if not may_listen and not parse_address(self._listen).is_local():
                raise ConfigError(unprotected(self._listen))
            listener.setblocking(False)
            return socket_above_standard(listener)
        address = self._address_to_listen_on(self._listen)
        if address.path is not None:
            self._listen = pin_address(str(address))
            address = parse_address(self._listen)
        resolved, self._resolved = self._resolved, None
        listener = listen_on(resolved or address, insecure=may_listen)
        if address.is_any_port:
            self._listen = str(Address(address.host, listener.getsockname()[1]))
            self.first_members[self.id] = (self.name, parse_address(self._listen))
        return listener

    def _address_to_listen_on(self, listen: str | None) -> Address:
        own_address = self.first_members[self.id][1]
        return parse_address(listen, any_port=own_address.is_any_port) if listen else own_address

    def reload_secret(self) -> bool:
        """Read the file with the secret again. Returns whether it has changed.

        Connections continue if the other side knows the new secret. Those whose key is no longer in the file end after
        5 seconds. Raises ConfigError if the file cannot be used: then nothing changes.
        """
        run = self._running()
        if self._secret_watch is None:
            raise ConfigError(
                "cannot replace the secret of a node that started without one; restart it with --secret FILE (secret=)"
            )
        return self._secret_watch.reload(run)

    def stop(self, *, hand_over: float = 1.0, leave_seconds: float = math.inf) -> None:
        """End the thread and close the data. Waiting requests raise NodeFailed. May be called again.

        A leader first transfers leadership, if another member takes it within ``hand_over`` seconds. So the others
        need no election. ``leave_seconds`` limits how long a node with ``peers`` tries to leave its cluster before
        that. With 0 it stays a member, as it should if it only moves to another process.
        """
        self._stops += 1
        with self._turn.taken():
            if self.split_brain_guard is not None:
                self.split_brain_guard.end()
            if self._warnings is not None:
                self._warnings.end()
            if self._secret_watch is not None:
                self._secret_watch.end()
            if self._memory_guard is not None:
                self._memory_guard.end()
            if self._run is not None:
                if hand_over > 0 and self.running:
                    self._hand_over(self._run, hand_over)
                self._run.stop()

    def _hand_over(self, run: Any, patience: float) -> None:
        if run.leadership()[0] != LEADER or len(Membership.decode(run.member_list()).members) < 2:
            return
        with contextlib.suppress(QuorateError):
            run.ask(REQUEST_TRANSFER, bytes(8), patience).wait()

    def discard_inherited_store(self) -> None:
        """In a forked child that has no reader and no row of the parent's store: give up the copy of that store."""
        if self._run is not None:
            self._run.discard_store()

    def __enter__(self) -> NativeNode:
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    @property
    def address(self) -> str:
        """The address at which other nodes find this one."""
        return str(self.first_members[self.id][1])

    def shared_address(self) -> str:
        """Return `address` while another process may run this node."""
        return self.address

    @property
    def running(self) -> bool:
        """Whether the thread runs."""
        return self._run is not None and bool(self._run.alive) and self._run.failed is None

    @property
    def is_live(self) -> bool:
        """Whether the thread runs, or is about to run again without a new start."""
        return self.running

    def waits_for(self) -> str:
        """Return what this node needs besides a leader to be ready, or nothing."""
        return ""

    def _running(self) -> Any:
        run = self._run
        if run is None:
            raise NodeFailed(
                "the node is not running; call start() or use it in a with statement",
                outcome=NotHappened("nothing was sent"),
            )
        if run.failed is not None:
            raise run.failed
        return run

    # Requests

    def propose(self, command: bytes, *, timeout: float = 5.0) -> PendingReply:
        """Submit a command (:mod:`quorate.store.commands`) and return at once.

        ``wait()`` of the returned object returns (index, encoded result). Raises InvalidArgument if the command is
        malformed, Overloaded if the queue is full.
        """
        pending: PendingReply = self._running().propose(command, _seconds(timeout))
        return pending

    def ask(self, kind: int, body: bytes = b"", *, timeout: float = 5.0) -> PendingReply:
        """Send a request of any kind (docs/internals/formats.md) and return at once.

        ``wait()`` of the returned object returns (revision, result), or raises InvalidArgument if the body is
        malformed. :mod:`quorate.engine.messages` encodes bodies and decodes results. Raises Overloaded if the queue is
        full.
        """
        pending: PendingReply = self._running().ask(kind, body, _seconds(timeout))
        return pending

    def execute(self, command: bytes, *, timeout: float = 5.0) -> Result:
        """Apply a command durably on a majority, and return its result as of this node.

        The command is repeated until the timeout, but only while it is proven that it was not applied. Raises NoQuorum,
        NotLeader or Overloaded (it was not applied), RequestTimeout or ConnectionLost (not known), NodeFailed (its
        ``outcome`` says).
        """
        return Result.decode(self._ask(timeout, lambda run, left: run.propose(command, left))[1])

    def barrier(self, *, timeout: float = 5.0) -> int:
        """Wait until :attr:`reader` has everything that was acknowledged before the call, and return its index.

        A read after it is linearizable (dissertation §6.4). Raises the errors of :meth:`execute`, but changes nothing.
        """
        index: int = self._ask(timeout, lambda run, left: run.barrier(left))[0]
        return index

    def _ask(self, timeout: float, ask: Any) -> Any:
        deadline = time.monotonic() + _seconds(timeout)
        while True:
            run = self._running()
            seen = run.leadership()
            try:
                left = max(deadline - time.monotonic(), 0.0)
                return ask(run, left).wait()
            except NotLeader, NoQuorum:
                # At the last moment, the same refusal would come too late and look like an unknown outcome.
                left = deadline - time.monotonic() - LAST_SECONDS
                if left <= RETRY_SECONDS:
                    raise
                run.wait_change(seen, RETRY_SECONDS)

    def client_session(
        self, ttl: float = 10.0, *, label: bytes = b"", margin: float | None = None, timeout: float = 5.0
    ) -> ClientSession:
        """Open a session that applies commands exactly once and in order, and that is kept alive. Returns at once.

        ``ttl`` in seconds. ``margin``: how many seconds before the cluster may end it the session counts as lost here
        (None: a tenth of the ttl).
        """
        session: ClientSession = self._running().client_session(
            ttl, label=label, margin=margin, timeout=_seconds(timeout)
        )
        return session

    def request_queue(self) -> RequestQueue:
        """Return the request queue of this run, for native code that sends many requests."""
        request_queue: RequestQueue = self._running().request_queue()
        return request_queue

    # Members

    def _manager(self) -> Manager:
        def ask(kind: int, body: bytes, timeout: float) -> tuple[int, bytes | None]:
            answer: tuple[int, bytes | None] = self._ask(timeout, lambda run, left: run.ask(kind, body, left))
            return answer

        return Manager(ask, self._secret)

    def members(self, *, timeout: float = 5.0, local: bool = False) -> tuple[MemberStatus, ...]:
        """Return the members as the leader sees them: roles, addresses, lag, and problems.

        ``local``: as this node knows them, even without a leader. Raises NoQuorum, RequestTimeout.
        """
        return self._manager().members(timeout=_seconds(timeout), local=local).members

    def member_ids(self) -> set[int]:
        """Return the ids in this node's newest configuration, without a request."""
        return {member.id for member in Membership.decode(self._running().member_list()).members}

    def add_member(
        self, name: str, address: str, *, id: int | None = None, promote: bool = True, timeout: float = 60.0
    ) -> MemberStatus:
        """Add a member, which is started with ``join=``. Returns when it has caught up and votes.

        See :class:`~quorate.node.cluster.membership.Manager` for this method and the next ones. Each can be called
        on any member, and again after an error.
        """
        check_switch("promote", promote)
        return self._manager().add(name, address, id=id, promote=promote, timeout=_seconds(timeout))

    def promote_member(self, member: int | str, *, timeout: float = 60.0) -> MemberStatus:
        """Make a learner a voter when it has caught up."""
        return self._manager().promote(member, timeout=_seconds(timeout))

    def demote_member(self, member: int | str, *, timeout: float = 10.0) -> MemberStatus:
        """Make a voter a learner."""
        return self._manager().demote(member, timeout=_seconds(timeout))

    def remove_member(self, member: int | str, *, force: bool = False, timeout: float = 10.0) -> None:
        """Remove a member by id or name, whether it runs or not."""
        check_switch("force", force)
        self._manager().remove(member, force=force, timeout=_seconds(timeout))

    def replace_member(
        self, old: int | str, name: str, address: str, *, id: int | None = None, timeout: float = 60.0
    ) -> MemberStatus:
        """Replace a member by a new one in one step, through a joint configuration."""
        return self._manager().replace(old, name, address, id=id, timeout=_seconds(timeout))

    def change_address(self, member: int | str, address: str, *, timeout: float = 10.0) -> MemberStatus:
        """Change the address of a member."""
        return self._manager().change_address(member, address, timeout=_seconds(timeout))

    def transfer_leadership(self, to: int | str | None = None, *, timeout: float = 5.0) -> MemberStatus:
        """Transfer leadership to a member, or to the one with the longest log. Returns the new leader."""
        return self._manager().transfer(to, timeout=_seconds(timeout))

    @property
    def reader(self) -> Reader:
        """This node's copy of the store, for any thread, also after the node has stopped. It may be behind others."""
        reader: Reader = self._running().reader
        return reader

    def wait_ready(self, timeout: float = 10.0) -> None:
        """Wait until this node knows a leader and has applied everything that was acknowledged before.

        Raises NoQuorum after ``timeout`` seconds, NodeFailed if the node stopped.
        """
        self.barrier(timeout=timeout)

    def status(self) -> dict[str, Any]:
        """Return role, term, leader, commit, applied, connections, queues, disk, and more."""
        run = self._running()
        return {
            "name": self.name,
            "id": self.id,
            "durability": self.durability,
            "uptime": time.monotonic() - self._started_at if run.alive else 0.0,
            "poller": _node.poller_kind(),
            **run.status(),
            **self.bulletin.topics,
        }

    def __repr__(self) -> str:
        if not self.running:
            failed = self._run is not None and self._run.failed is not None
            return f"NativeNode({self.name!r}, id={self.id}, {'failed' if failed else 'stopped'})"
        status = self.status()
        return (
            f"NativeNode({self.name!r}, id={self.id}, {status['role']} of term {status['term']}, "
            f"leader {status['leader']!r}, applied {status['applied']})"
        )


def _seconds(timeout: float) -> float:
    if not 0 <= timeout < 1e9:
        raise InvalidArgument(f"invalid timeout {timeout!r}: expected a finite number of seconds, at least 0")
    return float(timeout)


def address_of(listener: socket.socket) -> str:
    """Return the address to which a socket is bound."""
    name = listener.getsockname()
    if isinstance(name, (str, bytes)):
        return f"unix:{os.fsdecode(name)}"
    return str(Address(name[0], name[1]))


class Stoppable(Protocol):
    """A node, or a process's part in a shared node."""

    def stop(self) -> None: ...


def stop_in_order_at_end(node: Stoppable) -> None:
    """Call ``node.stop()`` at the end of the interpreter, where a node's thread otherwise just ends."""
    _orderly.add(node)


def _stop_all() -> None:
    try:
        for node in list(_orderly):
            node.stop()
    finally:
        _node.stop_all()


_orderly: Final[weakref.WeakSet[Stoppable]] = weakref.WeakSet()
at_end(_stop_all)
after_fork(close_listeners)  # a node that starts has them until its run exists
after_fork(_node.abandon_all)
