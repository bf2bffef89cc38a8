"""A few connections to the primary server, which are opened on demand. Errors are those of asyncpg.

The pool of asyncpg is not used: it forgets the types of a statement on release, which doubles the round trips, and
after a timeout it waits for a silent server without limit.

A full server accepts no new connection, and other programs take any connection that we close. So after a failure, idle
connections are not closed, but become *suspect*. A suspect is closed once a new connection has replaced it, and is used
again if no new one can be opened.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import time
from typing import Any, Final, final

from quorate.client.waiting import wait_for
from quorate.postgres.driver import asyncpg
from quorate.postgres.url import DatabaseUrl

__all__ = ["Pool", "PooledConnection"]

TEST_AFTER_IDLE_SECONDS: Final = 0.25
"""A connection that was idle for longer is tested before it is used, because a firewall may have forgotten it."""
ANSWER_SECONDS: Final = 1.0
"""How long the server may take to answer the test of an idle connection, or to cancel a statement."""
NEXT_HOST_SECONDS: Final = 1.0
"""How long a host may be silent before the next one is tried in parallel."""
WITHHOLD_PERMIT_SECONDS: Final = 5.0
"""How long the pool makes do with fewer connections after the server has refused one."""
SERVER_FULL_PAUSES: Final = (0.02, 0.05, 0.1, 0.2, 0.4)
"""The pauses between attempts when the server is full and the pool is down to one connection.

The server may still be counting connections that were just closed or refused.
"""
RECEIVE_BYTES: Final = 64 << 10
"""The buffer size for reads. asyncio's default of 256 KiB makes glibc map and unmap memory for each read."""

_log = logging.getLogger("quorate.postgres")


def _patch_tls_upgrade() -> None:
    """Keep asyncpg from logging "Future exception was never retrieved".

    If connecting is canceled just as the socket opens, asyncpg fails a future that nothing awaits yet. asyncpg also
    opens connections of its own to cancel statements, so its callers cannot avoid that. This patch only suppresses the
    log line.
    """
    upgrade: Any = getattr(asyncpg.connect_utils, "TLSUpgradeProto", None)
    if upgrade is None:
        return
    report_loss = upgrade.connection_lost

    def connection_lost(self: Any, error: Exception | None) -> None:
        report_loss(self, error)
        with contextlib.suppress(AttributeError, asyncio.CancelledError, asyncio.InvalidStateError):
            self.on_data.exception()  # marks it as retrieved

    upgrade.connection_lost = connection_lost


_patch_tls_upgrade()


@final
class PooledConnection:
    """A connection of asyncpg with its statements."""

    def __init__(self, driver: Any) -> None:
        self.driver: Final = driver
        self.statements: Final[dict[str, Any]] = {}
        self.used_at = time.monotonic()
        self.has_permit = False
        self.is_unconfirmed = False
        """Whether the server has committed a statement locally, but gave up waiting for its synchronous standby."""
        driver.add_log_listener(self._on_notice)

    def _on_notice(self, driver: Any, message: Any) -> None:
        # Recognize the warning by its source, because it has no code of its own and its text is translated.
        self.is_unconfirmed |= message.server_source_function == "SyncRepWaitForLSN"

    async def is_answering(self) -> bool:
        """Return whether the server answers soon. asyncpg first completes the cancellation of an earlier statement."""
        try:
            await wait_for(self.driver.execute("SELECT"), ANSWER_SECONDS)
        except Exception:
            return False
        return True


@final
class Pool:
    """Lends out at most ``url.connections`` connections, in the order of the requests.

    A caller marks a statement that must not wait as *urgent*. The connection of the last urgent statement is reserved
    for the next one. Other statements use that connection only if the pool has no other.
    """

    def __init__(self, url: DatabaseUrl) -> None:
        self._url = url
        self._permits = asyncio.Semaphore(url.connections)
        self._permit_holders = 0
        """How many callers hold a permit. Some may still be waiting for their connection."""
        self._lent_count = 0
        self._withheld_permits = 0
        """How many permits are taken out of use, because the server has no room for their connections."""
        self._has_warned = False
        self._idle: list[PooledConnection] = []
        self._suspects: list[PooledConnection] = []
        """Idle connections that may be dead, or lead to a former primary. They are used only if connecting fails."""
        self._reserved: PooledConnection | None = None
        """The connection that is kept for the next urgent statement."""
        self._last_dsn = ""
        """The host that accepted the last connection. It is tried first."""
        self._is_closed = False

    def close(self) -> None:
        """Close idle connections now, and the others when they are released."""
        self._is_closed = True
        self.close_idle()

    def close_idle(self, seconds: float = 0.0) -> None:
        """Close the connections that have not been in use for this long."""
        for connections in (self._suspects, self._idle):
            while connections and time.monotonic() - connections[0].used_at >= seconds:
                connections.pop(0).driver.terminate()

    def suspect_idle(self) -> None:
        """Stop trusting the idle connections. Prefer new connections from now on, which may reach a new primary."""
        for connection in self._idle:
            connection.used_at -= TEST_AFTER_IDLE_SECONDS  # so that it is tested before its next use
        self._suspects += self._idle
        self._idle.clear()

    def release(self, connection: PooledConnection, *, is_reusable: bool) -> None:
        """Return a connection to the pool."""
        self._lent_count -= 1
        if is_reusable and not self._is_closed:
            connection.used_at = time.monotonic()
            self._idle.append(connection)
        else:
            connection.driver.terminate()
        if connection.has_permit:
            self._permit_holders -= 1
            self._permits.release()

    async def acquire(self, *, is_urgent: bool = False) -> PooledConnection:
        """Return a connection, which the caller has to release."""
        # While the server is full, the pool has fewer permits, and none may be left for the reserved connection. So an
        # urgent statement first tries to take an idle connection without a permit.
        connection = await self._take_idle(is_urgent) if is_urgent and self._withheld_permits else None
        has_permit = connection is None
        connection = connection or await self._acquire_with_permit(is_urgent)
        connection.has_permit = has_permit
        self._lent_count += 1
        if is_urgent:
            self._reserved = connection
        return connection

    async def _acquire_with_permit(self, is_urgent: bool) -> PooledConnection:
        pauses = iter(SERVER_FULL_PAUSES)
        while True:
            await (self._wait_for_permit() if self._permits.locked() else self._permits.acquire())
            self._permit_holders += 1
            try:
                return await self._take_idle(is_urgent) or await self._connect_or_take_suspect(is_urgent)
            except BaseException as error:
                self._permit_holders -= 1
                if _is_server_full(error) and self._withheld_permits < self._url.connections - 1:
                    self._withhold_permit(error)
                    continue
                self._permits.release()
                if not _is_server_full(error) or (pause := next(pauses, None)) is None:
                    raise
            await asyncio.sleep(pause)

    async def _wait_for_permit(self) -> None:
        is_acquired = False

        async def acquire() -> None:
            nonlocal is_acquired
            is_acquired = await self._permits.acquire()

        try:
            await wait_for(acquire(), self._url.timeout)
        except BaseException:
            if is_acquired:  # the permit arrived together with a cancellation
                self._permits.release()
            raise

    def _withhold_permit(self, error: BaseException) -> None:
        def restore() -> None:
            self._withheld_permits -= 1
            self._permits.release()

        self._withheld_permits += 1
        asyncio.get_running_loop().call_later(WITHHOLD_PERMIT_SECONDS, restore)
        if not self._has_warned:
            self._has_warned = True
            _log.warning(
                "%s allows fewer than %d connections (%s): raise its limit, or lower connections= in the URL",
                self._url.shown, self._url.connections, error.args[0],
            )  # fmt: skip

    async def _take_idle(self, is_urgent: bool) -> PooledConnection | None:
        if self._is_closed:
            raise ConnectionError("this process has closed it")
        others = [connection for connection in self._idle if connection is not self._reserved]
        if self._reserved in self._idle and (is_urgent or (not others and self._permit_holders == 1)):
            connection = self._reserved
        elif others:
            connection = others[-1]
        else:
            return None
        self._idle.remove(connection)
        is_usable = False
        try:
            is_fresh = time.monotonic() - connection.used_at < TEST_AFTER_IDLE_SECONDS
            is_usable = not connection.driver.is_closed() and (is_fresh or await connection.is_answering())
        finally:
            if not is_usable:
                connection.driver.terminate()
                self.suspect_idle()  # the others are probably dead too, so do not test them one by one
        return connection if is_usable else None

    async def _connect_or_take_suspect(self, is_urgent: bool) -> PooledConnection:
        """Return a new connection, or a suspect one if connecting fails."""
        try:
            connection = await self._connect()
        except Exception as error:
            self._idle[:0], self._suspects = self._suspects, []
            # If the server is only full, the caller can wait until another statement releases its connection. After
            # any other error, treat the caller as urgent, so that it may even take the reserved connection.
            if (suspect := await self._take_idle(is_urgent or not _is_server_full(error))) is None:
                raise
            return suspect
        if self._suspects:
            self._suspects.pop(0).driver.terminate()
        return connection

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
                    if (
                        _is_server_full(error)
                        and dsn == self._last_dsn
                        and (self._lent_count or self._suspects or self._idle)
                    ):
                        raise error  # this full host still serves our other connections, so try no other host
                    errors[dsn] = error
        finally:
            for attempt in attempts:
                attempt.cancel()
                attempt.add_done_callback(_close_if_connected)
        raise max(errors.values(), key=_rank_error)

    async def _connect_to(self, dsn: str) -> PooledConnection:
        driver = await asyncpg.connect(dsn, timeout=self._url.connect_timeout, statement_cache_size=0)
        if hasattr(driver._transport, "max_size"):  # uvloop has a buffer of its own
            driver._transport.max_size = RECEIVE_BYTES
        # asyncpg has no option for keepalives, so set them on the socket.
        stream = driver._transport.get_extra_info("socket")
        if stream is not None and stream.family != socket.AF_UNIX:
            for option in self._url.socket_options:
                with contextlib.suppress(OSError):  # the connection is already lost
                    stream.setsockopt(*option)
        return PooledConnection(driver)


def _is_server_full(error: BaseException) -> bool:
    is_pgbouncer_full = isinstance(error, asyncpg.ProtocolViolationError) and "no more connections" in str(error)
    return is_pgbouncer_full or isinstance(error, asyncpg.TooManyConnectionsError)


def _rank_error(error: BaseException) -> tuple[bool, bool]:
    """Rank the errors of several hosts: an error from a server is more informative than a host that is down."""
    return _is_server_full(error), isinstance(error, (asyncpg.PostgresError, ValueError))


def _close_if_connected(attempt: asyncio.Task[PooledConnection]) -> None:
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().driver.terminate()
