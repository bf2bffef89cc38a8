"""The client for asyncio, and the source of the client for threads: tools/sync_faces.py generates client.py.

A client belongs to the event loop in which it is used first. No thread waits for a request.
"""

from __future__ import annotations

import asyncio
import builtins
import functools
from collections.abc import Callable, Iterable, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Literal, final, overload

from quorate._process.fork_delay import lazy_import
from quorate.api import op
from quorate.api._op import new_compare_and_set, new_delete, new_increment, new_put
from quorate.api.core import Committed, Core, Found, TransactionParts
from quorate.api.session import AsyncSession
from quorate.api.watch import AsyncWatch
from quorate.client._keys import keys_of, read_key, rows_inside, young_copy
from quorate.client.backend import Member, State
from quorate.client.callbacks import CallbackThread
from quorate.client.capabilities import Capabilities
from quorate.client.keys import Fence, Key, Value
from quorate.client.runner import AsyncRunner
from quorate.recipes.callback_checks import check_callback
from quorate.recipes.candidates import close_candidates
from quorate.recipes.context import TaskRunner
from quorate.recipes.opening import Opening, opening
from quorate.recipes.options import permit_options
from quorate.recipes.ordered_calls import Backlog
from quorate.store import KeyValue
from quorate.store.views import PermitKind

if TYPE_CHECKING:  # each is imported by the method that makes it: few programs need them all
    from quorate.mapping.mapping import AsyncLiveMapping
    from quorate.recipes.barrier import AsyncBarrier
    from quorate.recipes.cache import AsyncCache
    from quorate.recipes.cache_state import TaskLoad
    from quorate.recipes.counter import AsyncCounter
    from quorate.recipes.double_barrier import AsyncDoubleBarrier
    from quorate.recipes.election import AsyncElection
    from quorate.recipes.group import AsyncGroup
    from quorate.recipes.limiter import AsyncLimiter
    from quorate.recipes.lock import AsyncLock
    from quorate.recipes.multi_lock import AsyncMultiLock
    from quorate.recipes.partitions import AsyncPartition, AsyncPartitions
    from quorate.recipes.queue import AsyncQueue
    from quorate.recipes.ring import AsyncLiveRing
    from quorate.recipes.rwlock import AsyncRWLock
    from quorate.recipes.semaphore import AsyncSemaphore
    from quorate.recipes.sticky import AsyncStickyLock
    from quorate.replicated.replica import AsyncReplica
    from quorate.services.services import AsyncServices

__all__ = ["Client", "Transaction"]

Consistency = Literal["linearizable", "local"]

_MUTEX: Final = PermitKind.MUTEX

# Servers create these recipes for each request, and repeating a lazy import would cost nearly as much as a put.


@functools.cache
def _lock_class() -> type[AsyncLock]:
    with lazy_import():
        from quorate.recipes.lock import AsyncLock

    return AsyncLock


@functools.cache
def _rwlock_class() -> type[AsyncRWLock]:
    with lazy_import():
        from quorate.recipes.rwlock import AsyncRWLock

    return AsyncRWLock


@functools.cache
def _semaphore_class() -> type[AsyncSemaphore]:
    with lazy_import():
        from quorate.recipes.semaphore import AsyncSemaphore

    return AsyncSemaphore


@functools.cache
def _election_class() -> type[AsyncElection]:
    with lazy_import():
        from quorate.recipes.election import AsyncElection

    return AsyncElection


@functools.cache
def _limiter_class() -> type[AsyncLimiter]:
    with lazy_import():
        from quorate.recipes.limiter import AsyncLimiter

    return AsyncLimiter


@final
class Transaction(TransactionParts):
    """Operations that happen as a whole, at one revision: ``then`` if all conditions hold, else ``otherwise``.

    >>> import quorate.aio
    >>> from quorate import op
    >>> async with quorate.aio.local() as client:
    ...     transaction = client.transaction().when(op.missing("k")).then(op.put("k", b"1"), op.get("k"))
    ...     done = await transaction.commit()
    ...     done.succeeded, done.results[1].value
    (True, b'1')
    """

    def __init__(self, core: Core, runner: TaskRunner) -> None:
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

    async def commit(
        self,
        *,
        if_fence: Fence | None = None,
        session: AsyncSession | None = None,
        reserve: bool = False,
        timeout: float | None = None,
    ) -> Committed:
        """Run the transaction. It raises like :meth:`Client.put`. Conditions that do not hold are not an error.

        With ``reserve`` it may use the reserve of a full store, for the few writes that are needed to make room. Other
        services have no reserve.
        """
        client_session = session and session._client_session
        return await self._runner.run(self._core.commit(self, timeout, if_fence, client_session, reserve))


@final
class Client:
    """A client of a cluster, for any number of tasks. Made by :func:`quorate.connect`, :meth:`quorate.Node.client` or
    :func:`quorate.local`.

    Keys are ``str`` (stored as UTF-8) or ``bytes``, and values are ``bytes``. Every call takes ``timeout`` in seconds.
    None means the client's own, which is 5 s by default. Calls raise:

    * NotHappened (NotLeader, NoQuorum, Overloaded, Rejected) if nothing was done,
    * Indeterminate (RequestTimeout, ConnectionLost) if that is unknown,
    * InvalidArgument before anything is sent, and LimitExceeded for a limit of the cluster,
    * NodeFailed if the node in this process has stopped.

    asyncio: A client belongs to the event loop that uses it first. A canceled call may or may not have happened, like
    one that timed out.

    >>> import quorate.aio
    >>> async with quorate.aio.local() as client:
    ...     revision = await client.put("config/rate", b"100")
    ...     row = await client.get("config/rate")
    ...     row.value, row.mod_revision == revision
    (b'100', True)
    """

    def __init__(self, core: Core, runner: TaskRunner | None = None, *, waker: AsyncRunner | None = None) -> None:
        self._core = core
        self._owns = runner is None  # a client of a namespace shares the runner of the client that it belongs to
        self._runner = runner or TaskRunner(waker)  # threads: self._runner = runner or ThreadRunner()
        self._services: AsyncServices | None = None

    # Writing

    async def put(
        self,
        key: Key,
        value: Value,
        *,
        ttl: float | None = None,
        if_fence: Fence | None = None,
        session: AsyncSession | None = None,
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
        return await self._runner.write(self._core, operation, if_fence, session and session._client_session, timeout)

    async def delete(
        self,
        key: Key,
        *,
        if_fence: Fence | None = None,
        session: AsyncSession | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Delete a key. Return whether it existed."""
        operation = new_delete(key)
        return await self._runner.write(self._core, operation, if_fence, session and session._client_session, timeout)

    async def delete_range(
        self,
        start: Key = "",
        end: Key = "",
        *,
        prefix: Key | None = None,
        if_fence: Fence | None = None,
        session: AsyncSession | None = None,
        timeout: float | None = None,
    ) -> int:
        """Delete the keys with start <= key < end, or those with a prefix. Return how many were deleted.

        Up to DELETE_RANGE_KEYS keys (10,000) are deleted as a whole or not at all. More are deleted in several steps,
        each with its own ``timeout``.
        """
        client_session = session and session._client_session
        return await self._runner.run(self._core.delete_range(start, end, prefix, timeout, if_fence, client_session))

    async def compare_and_set(
        self,
        key: Key,
        value: Value,
        mod_revision: int,
        *,
        ttl: float | None = None,
        if_fence: Fence | None = None,
        session: AsyncSession | None = None,
        timeout: float | None = None,
    ) -> op.Swap:
        """Set a key if its ``mod_revision`` is the given one, or if it does not exist (0).

        The result is true if the key was written. Its ``revision`` is the key's current revision. The options are those
        of :meth:`put`.

        >>> import quorate.aio
        >>> async with quorate.aio.local() as client:
        ...     first = await client.compare_and_set("k", b"1", 0)
        ...     second = await client.compare_and_set("k", b"2", 0)
        ...     bool(first), bool(second), second.revision == first.revision
        (True, False, True)
        """
        operation = new_compare_and_set(key, value, mod_revision, False, ttl)
        return await self._runner.write(self._core, operation, if_fence, session and session._client_session, timeout)

    async def increment(
        self,
        key: Key,
        by: int = 1,
        *,
        ttl: float | None = None,
        if_fence: Fence | None = None,
        session: AsyncSession | None = None,
        timeout: float | None = None,
    ) -> int:
        """Add to a key that holds a 64-bit decimal integer, and return the sum. A missing key counts as 0.

        A key that has a deadline keeps it. With ``ttl``, any other key is deleted after so many seconds. With
        ``session``, the key ends with that session instead.

        Raises Rejected if the value is not such a number, or if the sum does not fit. With ``ttl``, raises Unsupported
        on other services, and until all members support it.
        """
        operation = new_increment(key, by, False, ttl)
        return await self._runner.write(self._core, operation, if_fence, session and session._client_session, timeout)

    def transaction(self) -> Transaction:
        """Return an empty :class:`Transaction` to fill and commit."""
        return Transaction(self._core, self._runner)

    async def put_many(
        self,
        pairs: Mapping[Any, Value] | Iterable[tuple[Key, Value]],
        *,
        if_fence: Fence | None = None,
        session: AsyncSession | None = None,
        timeout: float | None = None,
    ) -> list[int]:
        """Set many keys in order, each as a write of its own, without waiting for one before the next is sent.

        This is not atomic. If writes fail, the error of the first is raised, and its ``outcomes`` has a revision or an
        error for each pair. If other pairs may have been written, Indeterminate takes the place of a NotHappened.
        ``timeout`` covers all of them.

        >>> import quorate.aio
        >>> async with quorate.aio.local() as client:
        ...     revisions = await client.put_many({"a": b"1", "b": b"2"})
        ...     revisions == sorted(revisions), [row.key for row in await client.range()]
        (True, [b'a', b'b'])
        """
        return await self._runner.run(
            self._core.put_many(pairs, timeout, if_fence, session and session._client_session)
        )

    def submit[T](
        self,
        operation: op.Operation[T],
        *,
        if_fence: Fence | None = None,
        session: AsyncSession | None = None,
        timeout: float | None = None,
    ) -> asyncio.Future[T]:
        """Send a write without waiting for it, and return a :class:`Future`. One thread can keep many under way.

        >>> import quorate.aio
        >>> from quorate import op
        >>> async with quorate.aio.local() as client:
        ...     futures = [client.submit(op.increment("hits")) for _ in range(3)]
        ...     [await future for future in futures]
        [1, 2, 3]
        """
        client_session = session and session._client_session
        return self._runner.start(self._core.write(operation, timeout, if_fence, client_session, True))

    # Sessions

    @opening
    async def session(
        self, ttl: float = 10.0, *, label: str = "", timeout: float | None = None, full_lease: bool = False
    ) -> AsyncSession:
        """Open a session that owns the keys written with ``session=``.

        The cluster ends it after ``ttl`` seconds without a sign of life. Operators see ``label``. The session also ends
        when a node on the same host sees this process exit, unless it has ``full_lease``.
        """
        client_session = await self._runner.run(self._core.open_session(ttl, label, timeout, full_lease))
        return AsyncSession(self._core, client_session, self._runner, label)

    # Reading

    async def get(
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
            row = read_key(copy, key, self._core.prefix)
            if self._runner.is_turn_over(0):  # only asyncio
                await asyncio.sleep(0)
            return row
        return await self._runner.run(self._core.get(key, consistency, timeout, max_age))

    async def get_many(
        self,
        keys: Iterable[Key],
        *,
        consistency: Consistency = "linearizable",
        max_age: float | None = None,
        timeout: float | None = None,
    ) -> list[KeyValue | None]:
        """Return a row or None for each of up to 10,000 keys, all of one revision. See :meth:`get` for the options.

        >>> import quorate.aio
        >>> async with quorate.aio.local() as client:
        ...     revisions = await client.put_many({"a": b"1", "c": b"3"})
        ...     [row and row.value for row in await client.get_many(["a", "b", "c"])]
        [b'1', None, b'3']
        """
        if consistency == "local" and (copy := young_copy(self._core.backend, max_age)) is not None:
            prefix = self._core.prefix
            rows = rows_inside(copy.get_many(keys_of(keys, prefix))[1], prefix)
            if self._runner.is_turn_over(len(rows)):  # only asyncio
                await asyncio.sleep(0)
            return rows
        return await self._runner.run(self._core.get_many(keys, consistency, timeout, max_age))

    async def ttl(self, key: Key, *, timeout: float | None = None) -> float | None:
        """Return the seconds that a key has left, or None if it is missing or has no time to live."""
        return await self._runner.run(self._core.ttl(key, timeout))

    @property
    def age(self) -> float:
        """Seconds since a leader confirmed the copy that local reads return, or ``math.inf`` if none ever has.

        It stays below 2 while the cluster can be reached. The first use may block for a tenth of a second to ask.
        """
        return self._core.confirmations.age()

    async def range(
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
        rows = await self._runner.run(self._core.range(start, end, prefix, limit, consistency, timeout, max_age))
        if consistency == "local" and self._runner.is_turn_over(len(rows)):  # only asyncio
            await asyncio.sleep(0)
        return rows

    async def count(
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
        count = await self._runner.run(self._core.count(start, end, prefix, consistency, timeout, max_age))
        if consistency == "local" and self._runner.is_turn_over(count):  # only asyncio
            await asyncio.sleep(0)
        return count

    def watch(
        self, key: Key, *, prefix: bool = False, revision: int | None = None, timeout: float | None = None
    ) -> AsyncWatch:
        """Return a :class:`Watch` of a key, or with ``prefix=True`` of all keys that begin with it.

        With ``revision`` it yields the changes after that one, for example after the ``revision`` of a range read.
        Otherwise it starts now. ``timeout`` limits the start only; an iteration waits forever.

        >>> import quorate.aio
        >>> async with quorate.aio.local() as client, client.watch("config/", prefix=True) as watch:
        ...     revision = await client.put("config/rate", b"100")
        ...     event = await watch.next()
        ...     event.kind.name, event.key, event.value, event.revision == revision
        ('PUT', b'config/rate', b'100', True)
        """
        return AsyncWatch(self._core, self._runner, key, prefix, revision, timeout)

    @overload
    def mapping(self, prefix: Key, *, timeout: float | None = None) -> Opening[AsyncLiveMapping[dict[str, Any]]]: ...

    @overload
    def mapping[T](
        self, prefix: Key, *, type: builtins.type[T], timeout: float | None = None
    ) -> Opening[AsyncLiveMapping[T]]: ...

    @opening
    async def mapping(self, prefix: Key, *, type: Any = None, timeout: float | None = None) -> AsyncLiveMapping[Any]:
        """Return a live copy of the settings below a prefix: see :class:`LiveMapping`.

        ``type`` is a msgspec.Struct, a dataclass or ``dict[str, ...]``. Without it the settings are a dictionary of
        plain values. ``timeout`` limits the first read. Raises ConfigError if a value cannot be used.
        """
        with lazy_import():
            from quorate.mapping.mapping import AsyncLiveMapping

        return await AsyncLiveMapping.open(self._core, self._runner, prefix, type, timeout)

    @opening
    async def replicated[T](
        self,
        name: Key,
        cls: Callable[[], T],
        *,
        version: int = 1,
        log_bytes: int = 512 * 1024,
        timeout: float | None = None,
    ) -> AsyncReplica[T]:
        """Load a replicated object, or create it, and return this process's :class:`Replica`.

        - ``cls``: a dataclass or msgspec.Struct with :func:`~quorate.command` methods, or a class with ``apply``,
          ``snapshot`` and ``restore``. ``cls()`` is the initial state.
        - ``version``: the version of this code, if it is higher than the ``since`` of all its commands.
        - ``log_bytes``: a snapshot replaces the log when that has this size, and a quarter of the state's size.
        - ``timeout``: seconds for each call, each linearizable read, and each request while loading.

        Raises ReplicaStopped if this code cannot run the object, and Unsupported on ZooKeeper and Consul.
        """
        with lazy_import():
            from quorate.replicated.replica import AsyncReplica

        return await AsyncReplica._open(self._core, self._runner, name, cls, version, log_bytes, timeout)

    @property
    def services(self) -> AsyncServices:
        """Registration and discovery of services: see :class:`Services`."""
        if self._services is None:
            with lazy_import():
                from quorate.services.services import AsyncServices

            self._services = AsyncServices(self._core, self._runner)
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
    ) -> AsyncLock:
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
    ) -> AsyncMultiLock:
        """Return several locks as one, without deadlock: see :class:`MultiLock`.

        The options are those of :meth:`lock`. ``timeout`` covers all of them.
        """
        with lazy_import():
            from quorate.recipes.multi_lock import AsyncMultiLock

        return AsyncMultiLock(
            self._core, self._runner, names, lease=lease, timeout=timeout, reentrant=reentrant, max_hold=max_hold,
            on_suspect=on_suspect, on_lost=on_lost, full_lease=full_lease,
        )  # fmt: skip

    def counter(self, name: Key) -> AsyncCounter:
        """Return an integer that many processes add to, each addition exactly once: see :class:`Counter`."""
        with lazy_import():
            from quorate.recipes.counter import AsyncCounter

        return AsyncCounter(self._core, self._runner, name)

    def limiter(
        self,
        name: Key,
        *,
        rate: float,
        per: float = 1.0,
        burst: int | None = None,
        when_cut_off: Literal["raise", "deny", "allow"] = "raise",
        timeout: float | None = None,
    ) -> AsyncLimiter:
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
        self, name: Key, load: TaskLoad[K, V], *, max_size: int = 100_000, ttl: float | None = 600.0, lease: float = 3.0
    ) -> AsyncCache[K, V]:
        """Return a cache in this process, which any process with this name can invalidate: see :class:`Cache`.

        - ``load(key)``: returns the value of a key that is not in memory.
        - ``max_size``: how many values are kept. The least recently used one makes room.
        - ``ttl``: seconds after which a value is loaded again, or None for never.
        - ``lease``: about how long an invalidation waits for this process if it is paused or cut off. It is raised to
          the shortest lease of the service.
        """
        with lazy_import():
            from quorate.recipes.cache import AsyncCache

        return AsyncCache(self._core, self._runner, name, load, max_size, ttl, lease)

    @opening
    async def ring(self, name: Key, *, vnodes: int = 160, seed: int = 0, timeout: float | None = None) -> AsyncLiveRing:
        """Return the hash ring of a group, which follows its members: see :class:`LiveRing`.

        All users of the ring must pass the same ``vnodes`` and ``seed``, otherwise it raises Rejected. ``timeout``
        limits the first read of the members.
        """
        with lazy_import():
            from quorate.recipes.ring import AsyncLiveRing

        return await AsyncLiveRing.open(self._core, self._runner, name, vnodes, seed, timeout)

    def group(self, name: Key) -> AsyncGroup:
        """Return a group of processes that exist as long as they are alive: see :class:`Group`."""
        with lazy_import():
            from quorate.recipes.group import AsyncGroup

        return AsyncGroup(self._core, self._runner, name)

    @opening
    async def partitions(
        self,
        name: Key,
        count: int,
        function: Callable[[AsyncPartition], Any] | None = None,
        *,
        member: str | None = None,
        data: Value = b"",
        lease: float = 10.0,
        stop_seconds: float = 10.0,
        wait_for_restart: float = 0.0,
        timeout: float | None = None,
    ) -> AsyncPartitions:
        """Share ``count`` partitions evenly with the other processes that pass this name: see :class:`Partitions`.

        - ``function(partition)``: runs as a task for each :class:`Partition` that this process owns, and has to
          return when that is ``stopping``. Without a function, this process only looks up owners.
        - ``member``: the name of this process, unique by default. Others see it with ``data``.
        - ``lease``: seconds without a sign of life after which others get this member's partitions.
        - ``stop_seconds``: how long a planned move waits for the function to return.
        - ``wait_for_restart``: seconds for which this member's partitions stay unowned after it has gone.

        Raises Rejected if the name has another count, or if another process keeps the member's name for two leases, or
        for ``timeout``.
        """
        with lazy_import():
            from quorate.recipes.partitions import AsyncPartitions

        return await AsyncPartitions.open(
            self._core, self._runner, name, count, function, member=member, data=data, lease=lease,
            stop_seconds=stop_seconds, wait_for_restart=wait_for_restart, timeout=timeout,
        )  # fmt: skip

    def queue(self, name: Key, *, lease: float = 10.0) -> AsyncQueue:
        """Return a queue of items to work on: see :class:`Queue`.

        If a consumer gives no sign of life for ``lease`` seconds, others get its items.
        """
        with lazy_import():
            from quorate.recipes.queue import AsyncQueue

        return AsyncQueue(self._core, self._runner, name, lease)

    def barrier(self, name: Key, parties: int, *, lease: float = 10.0) -> AsyncBarrier:
        """Return a place where ``parties`` wait until all have arrived, any number of times: see :class:`Barrier`."""
        with lazy_import():
            from quorate.recipes.barrier import AsyncBarrier

        return AsyncBarrier(self._core, self._runner, name, parties, lease)

    def double_barrier(self, name: Key, parties: int, *, lease: float = 10.0) -> AsyncDoubleBarrier:
        """Return a barrier for ``parties`` that start and end together: see :class:`DoubleBarrier`."""
        with lazy_import():
            from quorate.recipes.double_barrier import AsyncDoubleBarrier

        return AsyncDoubleBarrier(self._core, self._runner, name, parties, lease)

    def rwlock(
        self,
        name: Key,
        *,
        lease: float = 10.0,
        timeout: float | None = None,
        on_suspect: Callable[[], Any] | None = None,
        on_lost: Callable[[str], Any] | None = None,
        full_lease: bool = False,
    ) -> AsyncRWLock:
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
    ) -> AsyncSemaphore:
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
    ) -> AsyncElection:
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
    ) -> AsyncStickyLock:
        """Return a lock that stays with this process until another asks for it: see :class:`StickyLock`.

        The options are those of :meth:`rwlock`.
        """
        with lazy_import():
            from quorate.recipes.sticky import AsyncStickyLock

        return AsyncStickyLock(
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

    async def status(self, *, timeout: float | None = None) -> dict[str, Any]:
        """Return figures of the node that answers: role, term, leader, queues, disk and more."""
        return await self._runner.run(self._core.status(timeout))

    async def limits(self, *, timeout: float | None = None) -> dict[str, int]:
        """The store's limits by name: how much the cluster holds, and what one client may take of it.

        >>> import quorate.aio
        >>> async with quorate.aio.local() as client:
        ...     (await client.limits())["session_keys"]
        10000
        """
        return await self._runner.run(self._core.limits(timeout))

    async def set_limits(self, *, timeout: float | None = None, **limits: int) -> None:
        """Change limits while the cluster runs, on every node at once, all of them or none.

        The names are those of :meth:`limits`, for example ``set_limits(session_keys=20_000)``. Raises InvalidArgument
        for an unknown name or a value outside its range.
        """
        await self._runner.run(self._core.set_limits(limits, timeout))

    async def members(self, *, timeout: float | None = None) -> list[Member]:
        """Return the members: name, address, whether each votes or leads, and how far it is behind."""
        return await self._runner.call(self._core.members, timeout)

    async def add_member(self, name: str, address: str, *, promote: bool = False, timeout: float = 60.0) -> None:
        """Add a node that was started with ``join=``, as a learner or, with ``promote=True``, as a voter.

        A learner receives the log and does not vote. It becomes a voter when it has caught up. After a RequestTimeout
        the node is a learner, and the call can be repeated, like all changes of members.
        """
        await self._runner.call(self._core.change, "add", name, address, timeout, promote=promote)

    async def promote_member(self, name: str, *, timeout: float = 60.0) -> None:
        """Make a learner a voter when it has caught up."""
        await self._runner.call(self._core.change, "promote", name, timeout=timeout)

    async def remove_member(self, name: str, *, timeout: float = 10.0) -> None:
        """Remove a member, running or not. Its data directory is of no use afterwards.

        Raises Rejected if too few of the other members answer to form a majority.
        """
        await self._runner.call(self._core.change, "remove", name, timeout=timeout)

    async def replace_member(self, old: str, new: str, address: str, *, timeout: float = 60.0) -> None:
        """Replace a member, dead or alive, in one step. The cluster never has one voter less in between."""
        await self._runner.call(self._core.change, "replace", old, address, timeout, new=new)

    async def change_address(self, name: str, address: str, *, force: bool = False, timeout: float = 10.0) -> None:
        """Tell all members that one of them has a new address. Start it there before or after this call.

        Raises Rejected if the majority needs the member and it does not answer there yet, unless ``force`` is true.
        """
        await self._runner.call(self._core.change, "address", name, address, timeout, force=force)

    async def transfer_leadership(self, name: str | None = None, *, timeout: float = 10.0) -> str:
        """Make the named member the leader, or the one with the most complete log. Return the leader's name."""
        return await self._runner.call(self._core.transfer, name, timeout)

    # Life

    async def wait_ready(self, timeout: float = 10.0) -> None:
        """Wait until the cluster has a leader and answers. Raises NoQuorum with the reason if it does not."""
        await self._runner.run(self._core.ready(timeout))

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

        >>> import quorate.aio
        >>> async with quorate.aio.local() as client:
        ...     app = client.namespace("app/")
        ...     revision = await app.put("rate", b"1")
        ...     [row.key for row in await app.range()], [row.key for row in await client.range()]
        ([b'rate'], [b'app/rate'])
        """
        return Client(self._core.inside(prefix), self._runner)

    async def close(self) -> None:
        """Close the client and its sessions. A second call does nothing.

        It first closes its candidates and partitions, and waits for releases in the background, at most for the
        client's timeout. While a callback of theirs still runs, as when that is the caller, the client stays open.
        """
        if self._owns:
            closing = close_candidates(self._core.backend, self._close_in_background)
            if closing is not None and not await self._runner.run(closing):
                return
            if self._services is not None:
                self._services._end()
            await self._runner.call(self._core.close)  # it may stop a node, which takes a moment
            self._runner.close()

    def _close_in_background(self) -> None:
        if self._services is not None:
            self._runner.notify(self._services._end)
        thread = CallbackThread()
        thread.call(self._core.close)
        thread.call(self._runner.notify, self._runner.close)

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"<{self._core!r}>"
