"""Connections to PostgreSQL. Each statement is its own transaction, ends in time, and raises only our errors.

Statements are unnamed and leave no state in the session, so PgBouncer may send each to another server connection.

The pool of asyncpg is not used: it forgets the types of a statement on release, which doubles the round trips, and
after a timeout it waits for the silent server to confirm a cancellation.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final, NamedTuple, final

import asyncpg

from quorate.app.state.postgres.schema import OTHER_OWNER, OTHER_VERSION
from quorate.app.state.postgres.url import DatabaseUrl
from quorate.app.transport.waiting import wait_for
from quorate.errors import (
    AccessDenied,
    ConfigError,
    Indeterminate,
    LimitExceeded,
    QuorateError,
    Rejected,
    Unreachable,
    Unsupported,
)

__all__ = ["Database"]

CONFLICTS_MAX: Final = 20

_REFUSALS: Final[dict[str, type[QuorateError]]] = {
    OTHER_OWNER: ConfigError,
    OTHER_VERSION: Unsupported,
    "22": Rejected,  # invalid data
    "23": Rejected,  # a constraint
    "25": Unreachable,  # read-only, as during a failover
    "28": AccessDenied,
    "3D": ConfigError,  # no such database
    "3F": ConfigError,  # no such schema
    "40001": Unreachable,  # serialization failure
    "40P01": Unreachable,  # deadlock
    "42": ConfigError,  # no such table or function
    "42501": AccessDenied,
    "53100": LimitExceeded,  # disk full
    "54": LimitExceeded,
    "55": Unreachable,  # lock timeout
    "P0": Rejected,  # a trigger
}
"""The SQLSTATE codes and classes that prove a rollback. Any other error, even a cancellation, may follow the commit."""


class _Connection(NamedTuple):
    driver: Any
    statements: dict[str, Any]


@final
class Database:
    """A few connections, which are opened on demand. ``{schema}`` in a statement stands for the schema of the URL."""

    def __init__(self, url: DatabaseUrl) -> None:
        self.url: Final = url
        self._loop = asyncio.get_running_loop()
        self._permits = asyncio.Semaphore(url.connections)
        self._idle: list[_Connection] = []
        self._is_closed = False

    def close(self) -> None:
        """Close idle connections now, and the others when their statements end."""
        self._is_closed = True
        self._close_idle()

    def _close_idle(self) -> None:
        while self._idle:
            self._idle.pop().driver.terminate()

    async def fetch(self, query: str, *arguments: object, is_commit: bool = False) -> list[Any]:
        """Return the rows of a statement.

        If the outcome is unknown, a commit raises Indeterminate. Other statements can be repeated, and raise
        Unreachable.
        """
        await self._acquire_permit()
        try:
            return await self._execute(await self._connection(), query, arguments, is_commit)
        finally:
            self._permits.release()

    async def _acquire_permit(self) -> None:
        is_acquired = False

        async def acquire() -> None:
            nonlocal is_acquired
            is_acquired = await self._permits.acquire()

        try:
            await (wait_for(acquire(), self.url.timeout) if self._permits.locked() else acquire())
        except BaseException as error:
            if is_acquired:  # together with a cancellation
                self._permits.release()
            if isinstance(error, asyncio.TimeoutError):
                raise self._translate(error) from None
            raise

    async def _connection(self) -> _Connection:
        if self._is_closed:
            raise Unreachable(f"the store {self.url.shown} is closed")
        while self._idle:
            connection = self._idle.pop()
            if not connection.driver.is_closed():
                return connection
            connection.driver.terminate()
        try:
            driver = await asyncpg.connect(self.url.dsn, timeout=self.url.connect_timeout, statement_cache_size=0)
        except Exception as error:
            if isinstance(error, (ValueError, OverflowError)) and not isinstance(error, OSError):
                raise ConfigError(f"invalid URL of the store {self.url.shown}: {error}") from None
            raise self._translate(error) from None
        return _Connection(driver, {})

    async def _execute(
        self, connection: _Connection, query: str, arguments: tuple[object, ...], is_commit: bool
    ) -> list[Any]:
        is_sent = is_late = is_reusable = False

        def expire() -> None:
            nonlocal is_late
            is_late = True
            connection.driver.terminate()

        timer = self._loop.call_later(self.url.timeout, expire)
        try:
            statement = connection.statements.get(query)
            if statement is None:
                text = query.replace("{schema}", f'"{self.url.schema}"')
                # asyncpg switches JIT off and on while it looks types up. All of that must reach the same server.
                await connection.driver.execute("BEGIN")
                statement = connection.statements[query] = await connection.driver.prepare(text, name="")
                await connection.driver.execute("COMMIT")
            is_sent = True
            rows = await _fetch_despite_conflicts(statement, arguments)
            is_reusable = True
            return rows
        except Exception as error:
            failure = self._translate(asyncio.TimeoutError() if is_late else error, is_commit and is_sent)
            is_reusable = is_sent and isinstance(failure, (LimitExceeded, Rejected))
            if not is_reusable:
                self._close_idle()  # they lead to the same server; new ones may find its successor
            raise failure from None
        finally:
            timer.cancel()
            if is_reusable and not self._is_closed:
                self._idle.append(connection)
            else:
                connection.driver.terminate()

    def _translate(self, error: Exception, may_be_stored: bool = False) -> QuorateError:
        store = f"the store {self.url.shown}"
        reason = "it did not answer in time" if isinstance(error, asyncio.TimeoutError) else str(error)
        if isinstance(error, asyncpg.PostgresError):
            code, reason = error.sqlstate or "", error.args[0]  # the details may quote stored data
            kind = _REFUSALS.get(code) or _REFUSALS.get(code[:2])
            if code == "08P01" and "authentication failed" in reason:  # PgBouncer has one code for all its errors
                kind = AccessDenied
            if kind is not None and (error.severity_en == "ERROR" or not may_be_stored):
                return kind(f"{store} {'is full' if code == '53100' else 'refused the request'}: {reason}")
        if may_be_stored:
            return Indeterminate(f"{store} may or may not have stored the commit: {reason}")
        return Unreachable(f"{store} is unavailable: {reason or type(error).__name__}")


async def _fetch_despite_conflicts(statement: Any, arguments: tuple[object, ...]) -> list[Any]:
    """Repeat a statement that was rolled back in favor of another transaction."""
    conflicts = 0
    while True:
        try:
            rows: list[Any] = await statement.fetch(*arguments)
            return rows
        except (asyncpg.SerializationError, asyncpg.DeadlockDetectedError):  # noqa: PERF203
            conflicts += 1
            if conflicts == CONFLICTS_MAX:
                raise
