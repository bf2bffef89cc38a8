"""A few connections to the primary server, which are opened on demand. Errors are those of asyncpg.

The pool of asyncpg is not used: it forgets the types of a statement on release, which doubles the round trips, and
after a timeout it waits for a silent server without limit.

Connections are scarce: a default server has 100 for all programs. So a pool has one, opens more only while statements
keep waiting, and closes those when the load ends or the server is *crowded*, which means that it has few free ones.

A full server accepts no new connection, and other programs take any connection that we close. So after a failure, idle
connections are not closed, but become *suspect*. A suspect is closed once a new connection has replaced it, and is used
again if no new one can be opened.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import math
import socket
import time
from collections import deque
from collections.abc import Coroutine
from typing import Any, Final, NamedTuple, final

from quorate._untraced import starts_no_trace
from quorate.postgres.driver import asyncpg, connect
from quorate.postgres.sql import STANDBY_WARNING_SOURCE
from quorate.postgres.url import DatabaseUrl

__all__ = ["Pool", "PooledConnection"]

TEST_AFTER_IDLE_SECONDS: Final = 0.25
"""A connection that was idle for longer is tested before it is used, because a firewall may have forgotten it."""
ANSWER_SECONDS: Final = 1.0
"""How long the server may take to answer the test of an idle connection, or to cancel a statement."""
NEXT_HOST_SECONDS: Final = 1.0
"""How long a host may be silent before the next one is tried in parallel."""
TICK_SECONDS: Final = 0.01
GROW_TICKS: Final = 5
"""The pool grows when statements were waiting at this many ticks. That is about what a new connection costs."""
CALM_SECONDS: Final = 1.0
"""The count of ticks starts over if no statement was waiting for this long."""
SHRINK_SECONDS: Final = 2.0
"""At this interval, the pool closes the connections that it has not needed since the last time."""
REFUSED_SECONDS: Final = (5.0, 60.0)
"""How long the pool makes do with its connections after the server has refused one, or was crowded.

The time doubles from the first value to the second while that repeats, because each attempt burdens a busy server.
"""
URGENT_SECONDS: Final = 0.25
"""How long an urgent statement waits during that time before the pool tries to connect anyway."""
FREE_CONNECTIONS: Final = 25
"""A server is crowded if it has fewer free connections than this, and fewer than a quarter of all."""
SERVER_FULL_PAUSES: Final = (0.02, 0.05, 0.1, 0.2, 0.4, 0.5, 0.5, 0.5, 0.5, 0.5)
"""The pauses between attempts when the server is full and the pool has no connection.

Together they exceed ``SHRINK_SECONDS``, within which the pools of other processes make room.
"""
RECEIVE_BYTES: Final = 64 << 10
"""The buffer size for reads. asyncio's default of 256 KiB makes glibc map and unmap memory for each read."""

_IS_CROWDED: Final = f"""(
    SELECT total - (SELECT sum(numbackends) FROM pg_catalog.pg_stat_database) < least({FREE_CONNECTIONS}, total / 4)
    FROM CAST(current_setting('max_connections') AS integer) total
)"""

_log = logging.getLogger("quorate.postgres")


@final
class PooledConnection:
    """A connection of asyncpg with its statements."""

    def __init__(self, driver: Any, transport: asyncio.Transport) -> None:
        self.driver: Final = driver
        self.transport: Final = transport
        self.statements: Final[dict[str, Any]] = {}
        self.used_at = time.monotonic()
        self.is_urgent = False
        """Whether the connection was last lent for an urgent statement."""
        self.is_listening = False
        """Whether the connection receives notifications. A pool that shrinks keeps this one."""
        self.is_unconfirmed = False
        """Whether the server has committed a statement locally, but gave up waiting for its synchronous standby."""
        driver.add_log_listener(self._on_notice)

    def _on_notice(self, driver: Any, message: Any) -> None:
        self.is_unconfirmed |= message.server_source_function == STANDBY_WARNING_SOURCE

    def fileno(self) -> int:
        """Return the descriptor of the socket, or -1 if it is closed."""
        stream = None if self.driver.is_closed() else self.transport.get_extra_info("socket")
        return -1 if stream is None else int(stream.fileno())

    @starts_no_trace
    async def is_answering(self) -> bool:
        """Return whether the server answers soon. asyncpg first completes the cancellation of an earlier statement."""
        try:
            await asyncio.wait_for(self.driver.execute("SELECT"), ANSWER_SECONDS)
        except Exception:
            return False
        return True

    @starts_no_trace
    async def is_direct(self, timeout: float, condition: str = "true") -> bool:
        """Return whether the connection leads to the server without a pooler, and an SQL condition holds there."""
        # A pooler invents the id of the process.
        query = f"SELECT WHERE pg_backend_pid() = {self.driver.get_server_pid():d} AND {condition}"
        return bool(await self.driver.execute(query, timeout=timeout) == "SELECT 1")

    async def has_room(self) -> bool:
        """Return whether the server answers and is not crowded. If not, the caller has to close the connection."""
        try:
            return not await self.is_direct(ANSWER_SECONDS, _IS_CROWDED)
        except asyncpg.PostgresError as error:
            return bool(error.severity_en == "ERROR")  # the server hides its statistics
        except Exception:
            return False


class _Waiter(NamedTuple):
    connection: asyncio.Future[PooledConnection]
    since: float


@final
class Pool:
    """Lends out at most ``size_max`` connections, in the order of the requests.

    A caller marks a statement that must not wait as *urgent*. It goes before the others, and gets a new connection even
    from a crowded server. A pool that has had such a statement and has several connections keeps one free for the next.
    """

    def __init__(self, url: DatabaseUrl) -> None:
        self.size_max = url.connections
        self._url = url
        self._idle: list[PooledConnection] = []
        self._suspects: list[PooledConnection] = []
        """Idle connections that may be dead, or lead to a former primary. They are used only if connecting fails."""
        self._lent_count = self._ordinary_count = 0
        """How many connections are lent, and how many of those for statements that are not urgent."""
        self._reserved_count = 0
        """How many connections are kept for urgent statements: 1 after the first such statement."""
        self._urgent_waiters: deque[_Waiter] = deque()
        self._waiters: deque[_Waiter] = deque()
        self._peak_demand = 0
        """The most connections that the pool could have used at once since it last tried to shrink."""
        self._ticker: asyncio.TimerHandle | None = None
        self._busy_ticks = 0
        self._busy_at = self._refused_at = -math.inf
        self._refused_seconds = 0.0
        self._opening: asyncio.Task[None] | None = None
        self._shrinking: asyncio.Task[None] | None = None
        self._has_warned = False
        self._last_dsn = ""
        """The host that accepted the last connection. It is tried first."""
        self._is_closed = False

    @property
    def _size(self) -> int:
        """The number of connections, without the suspects."""
        return self._lent_count + len(self._idle)

    def close(self) -> None:
        """Close idle connections now, and the others when they are released."""
        self._is_closed = True
        self.close_idle()
        self._fail_waiters(_closed_error(), math.inf)
        for work in (self._ticker, self._opening, self._shrinking):
            if work is not None:
                work.cancel()

    def close_idle(self) -> None:
        """Close the connections that are not in use."""
        for connections in (self._suspects, self._idle):
            while connections:
                connections.pop().driver.terminate()

    def suspect_idle(self) -> None:
        """Stop trusting the idle connections. Prefer new connections from now on, which may reach a new primary."""
        for connection in self._idle:
            connection.used_at -= TEST_AFTER_IDLE_SECONDS  # so that it is tested before its next use
        self._suspects += self._idle
        self._idle.clear()

    # Lending

    async def acquire(self, *, is_urgent: bool = False) -> PooledConnection:
        """Return a connection, which the caller has to release."""
        if is_urgent:
            self._reserved_count = 1
        while not self._is_closed:
            is_next = not self._urgent_waiters and (is_urgent or not self._waiters)
            connection = self._lend(is_urgent) if is_next and self._can_lend(is_urgent) else await self._wait(is_urgent)
            is_usable = False
            try:
                is_fresh = time.monotonic() - connection.used_at < TEST_AFTER_IDLE_SECONDS
                is_usable = not connection.driver.is_closed() and (is_fresh or await connection.is_answering())
            finally:
                if not is_usable:
                    self.release(connection, is_reusable=False)
                    self.suspect_idle()  # the others are probably dead too, so do not test them one by one
            if is_usable:
                return connection
        raise _closed_error()

    def acquire_if_idle(self, connection: PooledConnection) -> bool:
        """Lend this very connection, as to end its LISTEN, and return True. Return False if it is not idle."""
        if connection not in self._idle:
            return False
        self._idle.remove(connection)
        self._idle.append(connection)
        self._lend(False)
        return True

    def release(self, connection: PooledConnection, *, is_reusable: bool) -> None:
        """Return a connection to the pool. No waiter gets it before the caller has had the chance to suspect it."""
        self._lent_count -= 1
        self._ordinary_count -= not connection.is_urgent
        if is_reusable and not self._is_closed:
            connection.used_at = time.monotonic()
            self._idle.append(connection)
        else:
            connection.driver.terminate()
        if self._urgent_waiters or self._waiters:
            asyncio.get_running_loop().call_soon(self._serve_waiters)

    def _can_lend(self, is_urgent: bool) -> bool:
        return bool(self._idle) and (is_urgent or self._ordinary_count < max(self._size - self._reserved_count, 1))

    def _lend(self, is_urgent: bool) -> PooledConnection:
        connection = self._idle.pop()
        connection.is_urgent = is_urgent
        self._lent_count += 1
        self._ordinary_count += not is_urgent
        self._note_demand()
        return connection

    def _note_demand(self) -> None:
        ordinary = self._ordinary_count + len(self._waiters)
        demand = ordinary + self._reserved_count if ordinary > 1 else self._lent_count
        self._peak_demand = max(self._peak_demand, demand)

    async def _wait(self, is_urgent: bool) -> PooledConnection:
        loop = asyncio.get_running_loop()
        future: asyncio.Future[PooledConnection] = loop.create_future()
        (self._urgent_waiters if is_urgent else self._waiters).append(_Waiter(future, time.monotonic()))
        self._note_demand()
        self._serve_waiters()
        self._ticker = self._ticker or loop.call_later(TICK_SECONDS, self._tick)
        try:
            return await future
        except asyncio.CancelledError:
            if future.done() and not future.cancelled() and future.exception() is None:
                self.release(future.result(), is_reusable=True)  # it arrived together with the cancellation
            raise

    def _serve_waiters(self) -> None:
        for waiters, is_urgent in ((self._urgent_waiters, True), (self._waiters, False)):
            while waiters and (waiters[0].connection.cancelled() or self._can_lend(is_urgent)):
                if not (future := waiters.popleft().connection).cancelled():
                    future.set_result(self._lend(is_urgent))
            if waiters and not self._size:
                self._opening = self._opening or _start(self._open())

    def _fail_waiters(self, error: Exception, until: float) -> None:
        """Fail the requests that began to wait by the time ``until``."""
        for waiters in (self._urgent_waiters, self._waiters):
            while waiters and waiters[0].since <= until:
                if not (future := waiters.popleft().connection).cancelled():
                    future.set_exception(error)

    # Growing

    def _tick(self) -> None:
        """Time out waiting requests, and open a connection if requests keep waiting."""
        self._ticker, now = None, time.monotonic()
        self._serve_waiters()
        if self._size:  # otherwise they wait for an attempt to connect, which has its own timeout
            self._fail_waiters(TimeoutError(), now - self._url.timeout)
        if not (self._urgent_waiters or self._waiters):
            return
        self._ticker = asyncio.get_running_loop().call_later(TICK_SECONDS, self._tick)
        self._busy_ticks = self._busy_ticks + 1 if now - self._busy_at < CALM_SECONDS else 1
        self._busy_at = now
        is_due = self._busy_ticks >= GROW_TICKS and now - self._refused_at >= self._refused_seconds
        if self._urgent_waiters:
            is_due |= now - max(self._urgent_waiters[0].since, self._refused_at) >= URGENT_SECONDS
        if (is_due or self._suspects) and self._size < self.size_max:
            self._opening = self._opening or _start(self._open())

    async def _open(self) -> None:
        """Add a connection. Meanwhile the waiting requests also take those that are released."""
        started_at = time.monotonic()
        try:
            await self._add(await self._connect_when_room())
        except Exception as error:
            is_refusal = _is_server_full(error) or isinstance(error, asyncpg.InvalidAuthorizationSpecificationError)
            had_suspects = bool(self._suspects)
            self._idle[:0], self._suspects = self._suspects, []
            if not self._size:
                self._fail_waiters(error, started_at)
            elif is_refusal or not had_suspects:
                self._note_refusal()
        finally:
            self._opening, self._busy_ticks = None, 0
        self._serve_waiters()

    async def _connect_when_room(self) -> PooledConnection:
        """Connect. If the server is full, wait for room unless the pool has another connection."""
        pauses = iter(SERVER_FULL_PAUSES)
        while True:
            try:
                return await self._connect()
            except Exception as error:
                if not _is_server_full(error):
                    raise
                self._warn_once(error)
                if self._size or self._suspects or (pause := next(pauses, None)) is None:
                    raise
            await asyncio.sleep(pause)

    def _note_refusal(self) -> None:
        (first, longest), now = REFUSED_SECONDS, time.monotonic()
        if now - self._refused_at > 2 * self._refused_seconds:
            self._refused_seconds = first
        elif now - self._refused_at >= self._refused_seconds:
            self._refused_seconds = min(2 * self._refused_seconds, longest)
        self._refused_at = now

    def _warn_once(self, error: Exception) -> None:
        had_warned, self._has_warned = self._has_warned, True
        if not had_warned and self._url.connections == 1:
            _log.warning("%s has no free connection (%s): raise its limit", self._url.shown, error.args[0])
        elif not had_warned:
            _log.warning(
                "%s allows fewer than %d connections (%s): raise its limit, or lower connections= in the URL",
                self._url.shown, self._url.connections, error.args[0],
            )  # fmt: skip

    async def _add(self, connection: PooledConnection) -> None:
        """Keep a new connection, unless the server is crowded and the pool can do without it."""
        is_kept = False
        try:
            is_kept = bool(self._suspects or self._urgent_waiters or not self._size) or await connection.has_room()
        finally:
            if not is_kept:
                connection.driver.terminate()
                self._note_refusal()
        if is_kept:
            self._idle.append(connection)
            if self._suspects:
                self._suspects.pop(0).driver.terminate()
            if self._size > 1 and (self._shrinking is None or self._shrinking.done()):
                self._shrinking = _start(self._shrink())

    # Shrinking

    async def _shrink(self) -> None:
        while self._size + len(self._suspects) > 1:
            self._peak_demand = 1
            self._note_demand()
            await asyncio.sleep(SHRINK_SECONDS)
            self._idle.sort(key=lambda connection: (not connection.driver.is_closed(), connection.is_listening))
            # A running statement may be blocked, and the server may refuse a new connection for an urgent one.
            needed = max(min(self._peak_demand, self.size_max), self._ordinary_count + self._reserved_count)
            while self._size + len(self._suspects) > needed and (unused := self._suspects or self._idle):
                unused.pop(0).driver.terminate()
            with contextlib.suppress(Exception):  # the statements report an outage
                await self._make_room()

    async def _make_room(self) -> None:
        """Close connections while the server is crowded, although the pool has work for them."""
        is_kept = False
        while not is_kept and self._size > 1 + self._reserved_count:
            connection = await self.acquire()
            try:
                is_kept = self._size <= 1 + self._reserved_count or await connection.has_room()
            finally:
                self.release(connection, is_reusable=is_kept)
            if not is_kept:
                self._note_refusal()

    # Connecting

    async def _connect(self) -> PooledConnection:
        """Connect to the first host that accepts. Each host gets ``connect_timeout``; a silent one blocks no other."""
        hosts = sorted(dict.fromkeys(self._url.dsns), key=lambda dsn: dsn != self._last_dsn)
        untried, errors = list(hosts), dict[str, BaseException]()
        attempts: dict[asyncio.Task[PooledConnection], str] = {}
        done: set[asyncio.Task[PooledConnection]] = set()
        try:
            while len(errors) < len(hosts):
                if untried:
                    due = [untried.pop(0)]
                else:  # while a host has not answered, retry the failed ones, because one may become the primary
                    due = [dsn for dsn in errors if not done and dsn not in attempts.values()]
                attempts |= {asyncio.create_task(self._connect_to(dsn)): dsn for dsn in due}
                done, _ = await asyncio.wait(attempts, timeout=NEXT_HOST_SECONDS, return_when=asyncio.FIRST_COMPLETED)
                for attempt in done:
                    dsn = attempts.pop(attempt)
                    if (error := attempt.exception()) is None:
                        self._last_dsn = dsn
                        return attempt.result()
                    if _is_server_full(error) and dsn == self._last_dsn and (self._size or self._suspects):
                        raise error  # this full host still serves our other connections, so try no other host
                    errors[dsn] = error
        finally:
            for attempt in attempts:
                attempt.cancel()
                attempt.add_done_callback(_close_if_connected)
        raise max(errors.values(), key=_rank_error)

    @starts_no_trace
    async def _connect_to(self, dsn: str) -> PooledConnection:
        driver, transport = await connect(dsn, self._url.connect_timeout)
        if hasattr(transport, "max_size"):  # uvloop has a buffer of its own
            transport.max_size = RECEIVE_BYTES
        # asyncpg has no option for keepalives, so set them on the socket.
        stream = transport.get_extra_info("socket")
        if stream is not None and stream.family != socket.AF_UNIX:
            for option in self._url.socket_options:
                with contextlib.suppress(OSError):  # the connection is already lost
                    stream.setsockopt(*option)
        return PooledConnection(driver, transport)


def _start(work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    """Start a task that is never eager, and does not keep the context of the statement that caused it."""
    return contextvars.Context().run(asyncio.Task, work, loop=asyncio.get_running_loop())


def _closed_error() -> ConnectionError:
    return ConnectionError("this process has closed it")


def _is_server_full(error: BaseException) -> bool:
    is_pgbouncer_full = isinstance(error, asyncpg.ProtocolViolationError) and "no more connections" in str(error)
    return is_pgbouncer_full or isinstance(error, asyncpg.TooManyConnectionsError)


def _rank_error(error: BaseException) -> tuple[bool, bool]:
    """Rank the errors of several hosts: an error from a server is more informative than a host that is down."""
    return _is_server_full(error), isinstance(error, (asyncpg.PostgresError, ValueError))


def _close_if_connected(attempt: asyncio.Task[PooledConnection]) -> None:
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().driver.terminate()
