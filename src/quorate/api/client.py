"""The client for threads. Generated from aio_client.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

import builtins
import functools
from collections.abc import Callable, Iterable, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Literal, final, overload

from quorate._process.fork_delay import lazy_import
from quorate.api import op
from quorate.api._op import new_compare_and_set, new_delete, new_increment, new_put
from quorate.api._sync.session import Session
from quorate.api._sync.watch import Watch
from quorate.api.core import Committed, Core, Found, TransactionParts
from quorate.client._keys import keys_of, read_key, rows_inside, young_copy
from quorate.client.backend import Member, State
from quorate.client.callbacks import CallbackThread
from quorate.client.capabilities import Capabilities
from quorate.client.flow import Future
from quorate.client.keys import Fence, Key, Value
from quorate.recipes.callback_checks import check_callback
from quorate.recipes.candidates import close_candidates
from quorate.recipes.context import ThreadRunner
from quorate.recipes.options import permit_options
from quorate.recipes.ordered_calls import Backlog
from quorate.store import KeyValue
from quorate.store.views import PermitKind

if TYPE_CHECKING:  # each is imported by the method that makes it: few programs need them all
    from quorate.mapping._sync.mapping import LiveMapping
    from quorate.recipes._sync.barrier import Barrier
    from quorate.recipes._sync.cache import Cache
    from quorate.recipes._sync.counter import Counter
    from quorate.recipes._sync.double_barrier import DoubleBarrier
    from quorate.recipes._sync.election import Election
    from quorate.recipes._sync.group import Group
    from quorate.recipes._sync.limiter import Limiter
    from quorate.recipes._sync.lock import Lock
    from quorate.recipes._sync.multi_lock import MultiLock
    from quorate.recipes._sync.partitions import Partition, Partitions
    from quorate.recipes._sync.queue import Queue
    from quorate.recipes._sync.ring import LiveRing
    from quorate.recipes._sync.rwlock import RWLock
    from quorate.recipes._sync.semaphore import Semaphore
    from quorate.recipes._sync.sticky import StickyLock
    from quorate.recipes.cache_state import ThreadLoad
    from quorate.replicated._sync.replica import Replica
    from quorate.services._sync.services import Services

__all__ = ["Client", "Transaction"]

Consistency = Literal["linearizable", "local"]

_MUTEX: Final = PermitKind.MUTEX

# Servers create these recipes for each request, and repeating a lazy import would cost nearly as much as a put.


@functools.cache
def _lock_class() -> type[Lock]:
    with lazy_import():
        from quorate.recipes._sync.lock import Lock

    return Lock


@functools.cache
def _rwlock_class() -> type[RWLock]:
    with lazy_import():
        from quorate.recipes._sync.rwlock import RWLock

    return RWLock


@functools.cache
def _semaphore_class() -> type[Semaphore]:
    with lazy_import():
        from quorate.recipes._sync.semaphore import Semaphore

    return Semaphore


@functools.cache
def _election_class() -> type[Election]:
    with lazy_import():
        from quorate.recipes._sync.election import Election

    return Election


@functools.cache
def _limiter_class() -> type[Limiter]:
    with lazy_import():
        from quorate.recipes._sync.limiter import Limiter

    return Limiter


@final
class Transaction(TransactionParts):
    """Operations that happen as a whole, at one revision: ``then`` if all conditions hold, else ``otherwise``.

    >>> import quorate
    >>> from quorate import op
    >>> with quorate.local() as client:
    ...     transaction = client.transaction().when(op.missing("k")).then(op.put("k", b"1"), op.get("k"))
    ...     done = transaction.commit()
    ...     done.succeeded, done.results[1].value
    (True, b'1')
    """

    def __init__(self, core: Core, runner: ThreadRunner) -> None:
        TransactionParts.__init__(self)
        self._core = core
        self._runner = runner

    def when(self, *conditions: op.Condition) -> Transaction:
        """Add conditions, such as ``op.version(key) == 0`` or ``op.exists(key)``. All must hold."""
        self._add(self._when, conditions, op.Condition)
        return self

    def then(self, *operations: op.Operation[Any]) -> Transaction:
        """Add operations that run if the conditions hold. A branch writes no key twice."""
        self._add(self._then, operations, op.Operation)
        return self

    def otherwise(self, *operations: op.Operation[Any]) -> Transaction:
        """Add operations that run if they do not hold."""
        self._add(self._otherwise, operations, op.Operation)
        return self

    def commit(
        self,
        *,
        if_fence: Fence | None = None,
        session: Session | None = None,
        reserve: bool = False,
        timeout: float | None = None,
    ) -> Committed:
        """Run the transaction. It raises like :meth:`Client.put`. Conditions that do not hold are not an error.

        With ``reserve`` it may use the reserve of a full store, for the few writes that are needed to make room. Other
        services have no reserve.
        """
        client_session = session and session._client_session
        return self._runner.run(self._core.commit(self, timeout, if_fence, client_session, reserve))


@final
class Client:
    """A client of a cluster, for any number of threads. Made by :func:`quorate.connect`, :meth:`quorate.Node.client` or
    :func:`quorate.local`.

    Keys are ``str`` (stored as UTF-8) or ``bytes``, and values are ``bytes``. Every call takes ``timeout`` in seconds.
    None means the client's own, which is 5 s by default. Calls raise:

    * NotHappened (NotLeader, NoQuorum, Overloaded, Rejected) if nothing was done,
    * Indeterminate (RequestTimeout, ConnectionLost) if that is unknown,
    * InvalidArgument before anything is sent, and LimitExceeded for a limit of the cluster,
    * NodeFailed if the node in this process has stopped.

    >>> import quorate
    >>> with quorate.local() as client:
    ...     revision = client.put("config/rate", b"100")
    ...     row = client.get("config/rate")
    ...     row.value, row.mod_revision == revision
    (b'100', True)
    """

    def __init__(self, core: Core, runner: ThreadRunner | None = None) -> None:
        self._core = core
        self._owns = runner is None  # a client of a namespace shares the runner of the client that it belongs to
        self._runner = runner or ThreadRunner()
        self._services: Services | None = None

    # Writing

    def put(
        self,
        key: Key,
        value: Value,
        *,
        ttl: float | None = None,
        if_fence: Fence | None = None,
        session: Session | None = None,
        timeout: float | None = None,
    ) -> int:
        """Set a key and return the revision. The write is on the disks of a majority.

        With ``if_fence=(lock, token)`` the write happens only while that token holds the lock, otherwise it raises
        Rejected. With ``session`` the key belongs to that session and is deleted with it.

        With ``ttl`` the key belongs to no process, and is deleted after so many seconds, never earlier. Each write of
        the key replaces its time to live, and one without ``ttl`` removes it. Raises Unsupported on other services, and
        until all members support it.
        """
        operation = new_put(key, value, False, ttl)
        return self._runner.write(self._core, operation, if_fence, session and session._client_session, timeout)

    def delete(
        self,
        key: Key,
        *,
        if_fence: Fence | None = None,
        session: Session | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Delete a key. Return whether it existed."""
        operation = new_delete(key)
        return self._runner.write(self._core, operation, if_fence, session and session._client_session, timeout)

    def delete_range(
        self,
        start: Key = "",
        end: Key = "",
        *,
        prefix: Key | None = None,
        if_fence: Fence | None = None,
        session: Session | None = None,
        timeout: float | None = None,
    ) -> int:
        """Delete the keys with start <= key < end, or those with a prefix. Return how many were deleted.

        Up to DELETE_RANGE_KEYS keys (10,000) are deleted as a whole or not at all. More are deleted in several steps,
        each with its own ``timeout``.
        """
        client_session = session and session._client_session
        return self._runner.run(self._core.delete_range(start, end, prefix, timeout, if_fence, client_session))

    def compare_and_set(
        self,
        key: Key,
        value: Value,
        mod_revision: int,
        *,
        ttl: float | None = None,
        if_fence: Fence | None = None,
        session: Session | None = None,
        timeout: float | None = None,
    ) -> op.Swap:
        """Set a key if its ``mod_revision`` is the given one, or if it does not exist (0).

        The result is true if the key was written. Its ``revision`` is the key's current revision. The options are those
        of :meth:`put`.

        >>> import quorate
        >>> with quorate.local() as client:
        ...     first = client.compare_and_set("k", b"1", 0)
        ...     second = client.compare_and_set("k", b"2", 0)
        ...     bool(first), bool(second), second.revision == first.revision
        (True, False, True)
        """
        operation = new_compare_and_set(key, value, mod_revision, False, ttl)
        return self._runner.write(self._core, operation, if_fence, session and session._client_session, timeout)

    def increment(
        self,
        key: Key,
        by: int = 1,
        *,
        ttl: float | None = None,
        if_fence: Fence | None = None,
        session: Session | None = None,
        timeout: float | None = None,
    ) -> int:
        """Add to a key that holds a 64-bit decimal integer, and return the sum. A missing key counts as 0.

        A key that has a deadline keeps it. With ``ttl``, any other key is deleted after so many seconds. With
        ``session``, the key ends with that session instead.

        Raises Rejected if the value is not such a number, or if the sum does not fit. With ``ttl``, raises Unsupported
        on other services, and until all members support it.
        """
        operation = new_increment(key, by, False, ttl)
        return self._runner.write(self._core, operation, if_fence, session and session._client_session, timeout)

    def transaction(self) -> Transaction:
        """Return an empty :class:`Transaction` to fill and commit."""
        return Transaction(self._core, self._runner)

    def put_many(
        self,
        pairs: Mapping[Any, Value] | Iterable[tuple[Key, Value]],
        *,
        if_fence: Fence | None = None,
        session: Session | None = None,
        timeout: float | None = None,
    ) -> list[int]:
        """Set many keys in order, each as a write of its own, without waiting for one before the next is sent.

        This is not atomic. If writes fail, the error of the first is raised, and its ``outcomes`` has a revision or an
        error for each pair. If other pairs may have been written, Indeterminate takes the place of a NotHappened.
        ``timeout`` covers all of them.

        >>> import quorate
        >>> with quorate.local() as client:
        ...     revisions = client.put_many({"a": b"1", "b": b"2"})
        ...     revisions == sorted(revisions), [row.key for row in client.range()]
        (True, [b'a', b'b'])
        """
        return self._runner.run(self._core.put_many(pairs, timeout, if_fence, session and session._client_session))

    def submit[T](
        self,
        operation: op.Operation[T],
        *,
        if_fence: Fence | None = None,
        session: Session | None = None,
        timeout: float | None = None,
    ) -> Future[T]:
        """Send a write without waiting for it, and return a :class:`Future`. One thread can keep many under way.

        >>> import quorate
        >>> from quorate import op
        >>> with quorate.local() as client:
        ...     futures = [client.submit(op.increment("hits")) for _ in range(3)]
        ...     [future.result() for future in futures]
        [1, 2, 3]
        """
        client_session = session and session._client_session
        return self._runner.start(self._core.write(operation, timeout, if_fence, client_session, True))

    # Sessions

    def session(
        self, ttl: float = 10.0, *, label: str = "", timeout: float | None = None, full_lease: bool = False
    ) -> Session:
        """Open a session that owns the keys written with ``session=``.

        The cluster ends it after ``ttl`` seconds without a sign of life. Operators see ``label``. The session also ends
        when a node on the same host sees this process exit, unless it has ``full_lease``.
        """
        client_session = self._runner.run(self._core.open_session(ttl, label, timeout, full_lease))
        return Session(self._core, client_session, self._runner, label)

    # Reading

    def get(
        self,
        key: Key,
        *,
        consistency: Consistency = "linearizable",
        max_age: float | None = None,
        timeout: float | None = None,
    ) -> KeyValue | None:
        """Return a key with its ``value``, ``mod_revision``, ``create_revision``, ``version`` and ``session``, or None.

        A linearizable read sees every write that was acknowledged before the call. A ``"local"`` read returns the copy
        of the nearest node without a round trip: it may be slightly old, but never older than what this client saw
        before. It goes on during an outage. With ``max_age``, it raises NoQuorum instead if no leader has confirmed the
        copy for so many seconds.
        """
        if consistency == "local" and (copy := young_copy(self._core.backend, max_age)) is not None:
            return read_key(copy, key, self._core.prefix)
        return self._runner.run(self._core.get(key, consistency, timeout, max_age))

    def get_many(
        self,
        keys: Iterable[Key],
        *,
        consistency: Consistency = "linearizable",
        max_age: float | None = None,
        timeout: float | None = None,
    ) -> list[KeyValue | None]:
        """Return a row or None for each of up to 10,000 keys, all of one revision. See :meth:`get` for the options.

        >>> import quorate
        >>> with quorate.local() as client:
        ...     revisions = client.put_many({"a": b"1", "c": b"3"})
        ...     [row and row.value for row in client.get_many(["a", "b", "c"])]
        [b'1', None, b'3']
        """
        if consistency == "local" and (copy := young_copy(self._core.backend, max_age)) is not None:
            prefix = self._core.prefix
            return rows_inside(copy.get_many(keys_of(keys, prefix))[1], prefix)
        return self._runner.run(self._core.get_many(keys, consistency, timeout, max_age))

    def ttl(self, key: Key, *, timeout: float | None = None) -> float | None:
        """Return the seconds that a key has left, or None if it is missing or has no time to live."""
        return self._runner.run(self._core.ttl(key, timeout))

    @property
    def age(self) -> float:
        """Seconds since a leader confirmed the copy that local reads return, or ``math.inf`` if none ever has.

        It stays below 2 while the cluster can be reached. The first use may block for a tenth of a second to ask.
        """
        return self._core.confirmations.age()

    def range(
        self,
        start: Key = "",
        end: Key = "",
        *,
        prefix: Key | None = None,
        limit: int = 0,
        consistency: Consistency = "linearizable",
        max_age: float | None = None,
        timeout: float | None = None,
    ) -> Found:
        """Return the keys with start <= key < end, or those with a prefix, in the order of their bytes.

        Without ``end`` this is everything from ``start`` on. ``limit=0`` means no limit. The result is a list with
        ``more`` (the limit left out keys) and ``revision``. It shows one revision, unless it is larger than one answer
        (8 MiB).
        """
        return self._runner.run(self._core.range(start, end, prefix, limit, consistency, timeout, max_age))

    def count(
        self,
        start: Key = "",
        end: Key = "",
        *,
        prefix: Key | None = None,
        consistency: Consistency = "linearizable",
        max_age: float | None = None,
        timeout: float | None = None,
    ) -> int:
        """Return how many keys have start <= key < end, or a prefix."""
        return self._runner.run(self._core.count(start, end, prefix, consistency, timeout, max_age))

    def watch(
        self, key: Key, *, prefix: bool = False, revision: int | None = None, timeout: float | None = None
    ) -> Watch:
        """Return a :class:`Watch` of a key, or with ``prefix=True`` of all keys that begin with it.

        With ``revision`` it yields the changes after that one, for example after the ``revision`` of a range read.
        Otherwise it starts now. ``timeout`` limits the start only; an iteration waits forever.

        >>> import quorate
        >>> with quorate.local() as client, client.watch("config/", prefix=True) as watch:
        ...     revision = client.put("config/rate", b"100")
        ...     event = watch.next()
        ...     event.kind.name, event.key, event.value, event.revision == revision
        ('PUT', b'config/rate', b'100', True)
        """
        return Watch(self._core, self._runner, key, prefix, revision, timeout)

    @overload
    def mapping(self, prefix: Key, *, timeout: float | None = None) -> LiveMapping[dict[str, Any]]: ...

    @overload
    def mapping[T](self, prefix: Key, *, type: builtins.type[T], timeout: float | None = None) -> LiveMapping[T]: ...

    def mapping(self, prefix: Key, *, type: Any = None, timeout: float | None = None) -> LiveMapping[Any]:
        """Return a live copy of the settings below a prefix: see :class:`LiveMapping`.

        ``type`` is a msgspec.Struct, a dataclass or ``dict[str, ...]``. Without it the settings are a dictionary of
        plain values. ``timeout`` limits the first read. Raises ConfigError if a value cannot be used.
        """
        with lazy_import():
            from quorate.mapping._sync.mapping import LiveMapping

        return LiveMapping.open(self._core, self._runner, prefix, type, timeout)

    def replicated[T](
        self,
        name: Key,
        cls: Callable[[], T],
        *,
        version: int = 1,
        log_bytes: int = 512 * 1024,
        timeout: float | None = None,
    ) -> Replica[T]:
        """Load a replicated object, or create it, and return this process's :class:`Replica`.

        - ``cls``: a dataclass or msgspec.Struct with :func:`~quorate.command` methods, or a class with ``apply``,
          ``snapshot`` and ``restore``. ``cls()`` is the initial state.
        - ``version``: the version of this code, if it is higher than the ``since`` of all its commands.
        - ``log_bytes``: a snapshot replaces the log when that has this size, and a quarter of the state's size.
        - ``timeout``: seconds for each call, each linearizable read, and each request while loading.

        Raises ReplicaStopped if this code cannot run the object, and Unsupported on ZooKeeper and Consul.
        """
        with lazy_import():
            from quorate.replicated._sync.replica import Replica

        return Replica._open(self._core, self._runner, name, cls, version, log_bytes, timeout)

    @property
    def services(self) -> Services:
        """Registration and discovery of services: see :class:`Services`."""
        if self._services is None:
            with lazy_import():
                from quorate.services._sync.services import Services

            self._services = Services(self._core, self._runner)
        return self._services

    # Recipes

    def lock(
        self,
        name: Key,
        *,
        lease: float = 10.0,
        timeout: float | None = None,
        reentrant: bool = False,
        max_hold: float | None = None,
        on_suspect: Callable[[], Any] | None = None,
        on_lost: Callable[[str], Any] | None = None,
        full_lease: bool = False,
        background_release: bool = False,
    ) -> Lock:
        """Return a :class:`Lock` that excludes every other process of the cluster. Nothing is sent yet.

        - ``lease``: seconds without a sign of life after which the next process gets the lock. Native threads renew it.
        - ``timeout``: seconds to wait for the lock, or ``math.inf``. Without it, ``acquire()`` waits as long as it
          takes, and a block raises NotHappened after the client's timeout.
        - ``reentrant``: the holder may acquire the lock again, and releases it as often.
        - ``max_hold``: the lock is lost after this many seconds, even if the process runs.
        - ``on_suspect()``: called when the cluster cannot be reached.
        - ``on_lost(reason)``: called when the lock is no longer held.
        - ``full_lease``: if this process dies, others wait until the lease has passed, even on the same host.
        - ``background_release``: leaving the block queues the release and returns. A later acquisition by this client
          finds the lock released, and :meth:`close` waits for the release. If it shows that the lock had been lost,
          ``on_lost`` is called.
        """
        options = permit_options(
            self._core, _MUTEX, "the lock", name, lease=lease, timeout=timeout, reentrant=reentrant, max_hold=max_hold,
            on_suspect=on_suspect, on_lost=on_lost, full_lease=full_lease, background_release=background_release,
        )  # fmt: skip
        return _lock_class()(options, self._runner)

    def multi_lock(
        self,
        names: Iterable[Key],
        *,
        lease: float = 10.0,
        timeout: float | None = None,
        reentrant: bool = False,
        max_hold: float | None = None,
        on_suspect: Callable[[], Any] | None = None,
        on_lost: Callable[[str], Any] | None = None,
        full_lease: bool = False,
    ) -> MultiLock:
        """Return several locks as one, without deadlock: see :class:`MultiLock`.

        The options are those of :meth:`lock`. ``timeout`` covers all of them.
        """
        with lazy_import():
            from quorate.recipes._sync.multi_lock import MultiLock

        return MultiLock(
            self._core, self._runner, names, lease=lease, timeout=timeout, reentrant=reentrant, max_hold=max_hold,
            on_suspect=on_suspect, on_lost=on_lost, full_lease=full_lease,
        )  # fmt: skip

    def counter(self, name: Key) -> Counter:
        """Return an integer that many processes add to, each addition exactly once: see :class:`Counter`."""
        with lazy_import():
            from quorate.recipes._sync.counter import Counter

        return Counter(self._core, self._runner, name)

    def limiter(
        self,
        name: Key,
        *,
        rate: float,
        per: float = 1.0,
        burst: int | None = None,
        when_cut_off: Literal["raise", "deny", "allow"] = "raise",
        timeout: float | None = None,
    ) -> Limiter:
        """Return a rate limit for each key, which all processes with this name share: see :class:`Limiter`.

        - ``rate``, ``per``: a key's bucket gains ``rate`` tokens in ``per`` seconds.
        - ``burst``: how many tokens a full bucket has. The default is ``rate``.
        - ``when_cut_off``: what a hit does if the process holds no tokens for it and cannot ask the cluster.
          ``"raise"`` raises NoQuorum.
        - ``timeout``: seconds that a hit waits to find that out. The default is the client's timeout.

        It needs Quorate's own nodes, and raises Unsupported on other services.
        """
        return _limiter_class()(self._core, self._runner, name, rate, per, burst, when_cut_off, timeout)

    def cache[K: str | bytes | int, V](
        self,
        name: Key,
        load: ThreadLoad[K, V],
        *,
        max_size: int = 100_000,
        ttl: float | None = 600.0,
        lease: float = 3.0,
    ) -> Cache[K, V]:
        """Return a cache in this process, which any process with this name can invalidate: see :class:`Cache`.

        - ``load(key)``: returns the value of a key that is not in memory.
        - ``max_size``: how many values are kept. The least recently used one makes room.
        - ``ttl``: seconds after which a value is loaded again, or None for never.
        - ``lease``: about how long an invalidation waits for this process if it is paused or cut off. It is raised to
          the shortest lease of the service.
        """
        with lazy_import():
            from quorate.recipes._sync.cache import Cache

        return Cache(self._core, self._runner, name, load, max_size, ttl, lease)

    def ring(self, name: Key, *, vnodes: int = 160, seed: int = 0, timeout: float | None = None) -> LiveRing:
        """Return the hash ring of a group, which follows its members: see :class:`LiveRing`.

        All users of the ring must pass the same ``vnodes`` and ``seed``, otherwise it raises Rejected. ``timeout``
        limits the first read of the members.
        """
        with lazy_import():
            from quorate.recipes._sync.ring import LiveRing

        return LiveRing.open(self._core, self._runner, name, vnodes, seed, timeout)

    def group(self, name: Key) -> Group:
        """Return a group of processes that exist as long as they are alive: see :class:`Group`."""
        with lazy_import():
            from quorate.recipes._sync.group import Group

        return Group(self._core, self._runner, name)

    def partitions(
        self,
        name: Key,
        count: int,
        function: Callable[[Partition], Any] | None = None,
        *,
        member: str | None = None,
        data: Value = b"",
        lease: float = 10.0,
        stop_seconds: float = 10.0,
        wait_for_restart: float = 0.0,
        timeout: float | None = None,
    ) -> Partitions:
        """Share ``count`` partitions evenly with the other processes that pass this name: see :class:`Partitions`.

        - ``function(partition)``: runs as a thread for each :class:`Partition` that this process owns, and has to
          return when that is ``stopping``. Without a function, this process only looks up owners.
        - ``member``: the name of this process, unique by default. Others see it with ``data``.
        - ``lease``: seconds without a sign of life after which others get this member's partitions.
        - ``stop_seconds``: how long a planned move waits for the function to return.
        - ``wait_for_restart``: seconds for which this member's partitions stay unowned after it has gone.

        Raises Rejected if the name has another count, or if another process keeps the member's name for two leases, or
        for ``timeout``.
        """
        with lazy_import():
            from quorate.recipes._sync.partitions import Partitions

        return Partitions.open(
            self._core, self._runner, name, count, function, member=member, data=data, lease=lease,
            stop_seconds=stop_seconds, wait_for_restart=wait_for_restart, timeout=timeout,
        )  # fmt: skip

    def queue(self, name: Key, *, lease: float = 10.0) -> Queue:
        """Return a queue of items to work on: see :class:`Queue`.

        If a consumer gives no sign of life for ``lease`` seconds, others get its items.
        """
        with lazy_import():
            from quorate.recipes._sync.queue import Queue

        return Queue(self._core, self._runner, name, lease)

    def barrier(self, name: Key, parties: int, *, lease: float = 10.0) -> Barrier:
        """Return a place where ``parties`` wait until all have arrived, any number of times: see :class:`Barrier`."""
        with lazy_import():
            from quorate.recipes._sync.barrier import Barrier

        return Barrier(self._core, self._runner, name, parties, lease)

    def double_barrier(self, name: Key, parties: int, *, lease: float = 10.0) -> DoubleBarrier:
        """Return a barrier for ``parties`` that start and end together: see :class:`DoubleBarrier`."""
        with lazy_import():
            from quorate.recipes._sync.double_barrier import DoubleBarrier

        return DoubleBarrier(self._core, self._runner, name, parties, lease)

    def rwlock(
        self,
        name: Key,
        *,
        lease: float = 10.0,
        timeout: float | None = None,
        on_suspect: Callable[[], Any] | None = None,
        on_lost: Callable[[str], Any] | None = None,
        full_lease: bool = False,
    ) -> RWLock:
        """Return a read-write lock: see :class:`RWLock`.

        - ``lease``: seconds without a sign of life after which others get the lock.
        - ``timeout``: seconds to wait for the lock, or ``math.inf``. Without it, ``acquire()`` waits as long as it
          takes, and a block raises NotHappened after the client's timeout.
        - ``on_suspect()``: called when the cluster cannot be reached.
        - ``on_lost(reason)``: called when the lock is no longer held.
        - ``full_lease``: if this process dies, others wait until the lease has passed, even on the same host.
        """
        return _rwlock_class()(
            self._core,
            self._runner,
            name,
            lease=lease,
            timeout=timeout,
            on_suspect=on_suspect,
            on_lost=on_lost,
            full_lease=full_lease,
        )

    def semaphore(
        self,
        name: Key,
        permits: int,
        *,
        lease: float = 10.0,
        timeout: float | None = None,
        on_suspect: Callable[[], Any] | None = None,
        on_lost: Callable[[str], Any] | None = None,
        full_lease: bool = False,
    ) -> Semaphore:
        """Return a semaphore with this many units: see :class:`Semaphore`. The other options are those of
        :meth:`rwlock`.
        """
        return _semaphore_class()(
            self._core, self._runner, name, permits, lease=lease, timeout=timeout, on_suspect=on_suspect,
            on_lost=on_lost, full_lease=full_lease,
        )  # fmt: skip

    def election(
        self,
        name: Key,
        *,
        lease: float = 10.0,
        timeout: float | None = None,
        on_suspect: Callable[[], Any] | None = None,
        on_lost: Callable[[str], Any] | None = None,
        full_lease: bool = False,
    ) -> Election:
        """Return an election: see :class:`Election`. The options are those of :meth:`rwlock`."""
        return _election_class()(
            self._core,
            self._runner,
            name,
            lease=lease,
            timeout=timeout,
            on_suspect=on_suspect,
            on_lost=on_lost,
            full_lease=full_lease,
        )

    def sticky_lock(
        self,
        name: Key,
        *,
        lease: float = 10.0,
        timeout: float | None = None,
        on_suspect: Callable[[], Any] | None = None,
        on_lost: Callable[[str], Any] | None = None,
        full_lease: bool = False,
    ) -> StickyLock:
        """Return a lock that stays with this process until another asks for it: see :class:`StickyLock`.

        The options are those of :meth:`rwlock`.
        """
        with lazy_import():
            from quorate.recipes._sync.sticky import StickyLock

        return StickyLock(
            self._core,
            self._runner,
            name,
            lease=lease,
            timeout=timeout,
            on_suspect=on_suspect,
            on_lost=on_lost,
            full_lease=full_lease,
        )

    # The cluster

    @property
    def capabilities(self) -> Capabilities:
        """What the service behind this client can do: see :class:`Capabilities`."""
        return self._core.backend.capabilities

    def status(self, *, timeout: float | None = None) -> dict[str, Any]:
        """Return figures of the node that answers: role, term, leader, queues, disk and more."""
        return self._runner.run(self._core.status(timeout))

    def limits(self, *, timeout: float | None = None) -> dict[str, int]:
        """The store's limits by name: how much the cluster holds, and what one client may take of it.

        >>> import quorate
        >>> with quorate.local() as client:
        ...     client.limits()["session_keys"]
        10000
        """
        return self._runner.run(self._core.limits(timeout))

    def set_limits(self, *, timeout: float | None = None, **limits: int) -> None:
        """Change limits while the cluster runs, on every node at once, all of them or none.

        The names are those of :meth:`limits`, for example ``set_limits(session_keys=20_000)``. Raises InvalidArgument
        for an unknown name or a value outside its range.
        """
        self._runner.run(self._core.set_limits(limits, timeout))

    def members(self, *, timeout: float | None = None) -> list[Member]:
        """Return the members: name, address, whether each votes or leads, and how far it is behind."""
        return self._runner.call(self._core.members, timeout)

    def add_member(self, name: str, address: str, *, promote: bool = False, timeout: float = 60.0) -> None:
        """Add a node that was started with ``join=``, as a learner or, with ``promote=True``, as a voter.

        A learner receives the log and does not vote. It becomes a voter when it has caught up. After a RequestTimeout
        the node is a learner, and the call can be repeated, like all changes of members.
        """
        self._runner.call(self._core.change, "add", name, address, timeout, promote=promote)

    def promote_member(self, name: str, *, timeout: float = 60.0) -> None:
        """Make a learner a voter when it has caught up."""
        self._runner.call(self._core.change, "promote", name, timeout=timeout)

    def remove_member(self, name: str, *, timeout: float = 10.0) -> None:
        """Remove a member, running or not. Its data directory is of no use afterwards.

        Raises Rejected if too few of the other members answer to form a majority.
        """
        self._runner.call(self._core.change, "remove", name, timeout=timeout)

    def replace_member(self, old: str, new: str, address: str, *, timeout: float = 60.0) -> None:
        """Replace a member, dead or alive, in one step. The cluster never has one voter less in between."""
        self._runner.call(self._core.change, "replace", old, address, timeout, new=new)

    def change_address(self, name: str, address: str, *, force: bool = False, timeout: float = 10.0) -> None:
        """Tell all members that one of them has a new address. Start it there before or after this call.

        Raises Rejected if the majority needs the member and it does not answer there yet, unless ``force`` is true.
        """
        self._runner.call(self._core.change, "address", name, address, timeout, force=force)

    def transfer_leadership(self, name: str | None = None, *, timeout: float = 10.0) -> str:
        """Make the named member the leader, or the one with the most complete log. Return the leader's name."""
        return self._runner.call(self._core.transfer, name, timeout)

    # Life

    def wait_ready(self, timeout: float = 10.0) -> None:
        """Wait until the cluster has a leader and answers. Raises NoQuorum with the reason if it does not."""
        self._runner.run(self._core.ready(timeout))

    def on_state(self, callback: Callable[[State], None]) -> Callable[[], None]:
        """Call ``callback`` with each change of :class:`State`. Return a function that removes the callback.

        The calls come in order and never overlap, in a thread of their own, so a callback may block. An exception from
        a callback is logged (``quorate.client``).
        """
        check_callback("callback", callback, ("state",), self._runner.can_await)
        self._runner.attach()
        return self._core.backend.on_state(Backlog(self._runner.in_order(), callback))

    def namespace(self, prefix: Key) -> Client:
        """Return a client that adds ``prefix`` to every key and name, and removes it from results.

        It belongs to this client, so closing it does nothing.

        >>> import quorate
        >>> with quorate.local() as client:
        ...     app = client.namespace("app/")
        ...     revision = app.put("rate", b"1")
        ...     [row.key for row in app.range()], [row.key for row in client.range()]
        ([b'rate'], [b'app/rate'])
        """
        return Client(self._core.inside(prefix), self._runner)

    def close(self) -> None:
        """Close the client and its sessions. A second call does nothing.

        It first closes its candidates and partitions, and waits for releases in the background, at most for the
        client's timeout. While a callback of theirs still runs, as when that is the caller, the client stays open.
        """
        if self._owns:
            closing = close_candidates(self._core.backend, self._close_in_background)
            if closing is not None and not self._runner.run(closing):
                return
            if self._services is not None:
                self._services._end()
            self._runner.call(self._core.close)  # it may stop a node, which takes a moment
            self._runner.close()

    def _close_in_background(self) -> None:
        if self._services is not None:
            self._runner.notify(self._services._end)
        thread = CallbackThread()
        thread.call(self._core.close)
        thread.call(self._runner.notify, self._runner.close)

    def __enter__(self) -> Client:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<{self._core!r}>"
