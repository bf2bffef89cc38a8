"""Runs statements on PostgreSQL. Each is its own transaction, has a timeout, and raises only Quorate's errors.

Statements are unnamed and leave no state in the session, so PgBouncer may send each to another server connection.
"""

from __future__ import annotations

import asyncio
import os
import time
from typing import Any, Final, final

from quorate._untraced import starts_no_trace
from quorate.errors import (
    AccessDenied,
    ConfigError,
    Indeterminate,
    LimitExceeded,
    QuorateError,
    Rejected,
    StoreFull,
    Unreachable,
    Unsupported,
)
from quorate.postgres.driver import asyncpg
from quorate.postgres.pool import Pool, PooledConnection
from quorate.postgres.sql import OTHER_OWNER, OTHER_SERVER, OTHER_VERSION
from quorate.postgres.url import DatabaseUrl

__all__ = ["Database", "NotReady", "ServerChanged", "WaitInterrupted"]

CONFLICTS_MAX: Final = 20


class ServerChanged(Unreachable):
    """The statement was meant for a server that has since been restarted or replaced."""


class NotReady(Unreachable):
    """The server answers, but the tables are not in a state in which they can be used."""


class WaitInterrupted(Exception):
    """The cause of an error if the server has committed a statement, but stopped waiting for its standby."""


_REFUSALS: Final[dict[str, type[QuorateError]]] = {
    OTHER_OWNER: ConfigError,
    OTHER_VERSION: Unsupported,
    OTHER_SERVER: ServerChanged,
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
    "53100": StoreFull,  # disk full
    "54": LimitExceeded,
    "55": Unreachable,  # lock timeout
    "55000": NotReady,
    "P0": Rejected,  # a trigger
}
"""The SQLSTATE codes and classes that prove a rollback. Any other error, even a cancellation, may follow the commit."""


@final
class Database:
    """The database at a URL. ``{schema}`` in a statement stands for the schema of the URL.

    ``role`` is the word for the database in error messages.
    """

    def __init__(self, url: DatabaseUrl, role: str = "store") -> None:
        self.url: Final = url
        self._subject = f"the {role} {url.shown}"
        self.pool: Final = Pool(url)

    def close(self) -> None:
        """Close idle connections now, and the others when their statements end."""
        self.pool.close()

    def expand(self, query: str) -> str:
        """Return a statement as the server gets it."""
        return query.replace("{schema}", f'"{self.url.schema}"')

    @starts_no_trace
    async def fetch(
        self,
        query: str,
        *arguments: object,
        is_commit: bool = False,
        timeout: float | None = None,
        may_cancel: bool = True,
        is_urgent: bool = False,
    ) -> list[Any]:
        """Return the rows of a statement. ``timeout`` can shorten that of the URL.

        If the outcome is unknown, a statement with ``is_commit`` raises Indeterminate. Other statements can be
        repeated, and raise Unreachable. The outcome of a write is also unknown if a synchronous standby has not
        confirmed it.

        Canceling a write that waits for the standby makes it visible to others. So with ``may_cancel=False``, a
        statement is not canceled if it takes too long or its task is canceled; only its connection is closed.

        If the pool has more than one connection, it reserves one for statements with ``is_urgent``.
        """
        try:
            connection = await self.pool.acquire(is_urgent=is_urgent)
        except Exception as error:
            raise self._translate_connect_error(error) from None
        deadline = time.monotonic() + min(self.url.timeout, timeout or self.url.timeout)
        is_sent = is_reusable = is_suspect = is_read_only = False
        try:
            try:
                statement = connection.statements.get(query) or await self._prepare(connection, query, deadline)
                is_sent = True
                if may_cancel:
                    rows = await _fetch_despite_conflicts(statement, arguments, deadline)
                else:
                    rows = await _fetch_or_hang_up(connection, statement, arguments, deadline)
            except TimeoutError, asyncio.CancelledError:
                # Let asyncpg finish canceling the statement. Closing the socket is not enough: a server process that
                # waits for a standby or a lock would not notice, and would linger.
                is_reusable = await connection.is_answering() and is_sent
                raise
        except Exception as error:
            failure = self._translate(error, is_commit and is_sent)
            is_suspect = not is_sent or not isinstance(failure, (LimitExceeded, Rejected, ServerChanged))
            if isinstance(error, asyncpg.PostgresError):
                is_read_only = (error.sqlstate or "").startswith("25")
                is_reusable = not is_suspect or (is_sent and error.severity_en == "ERROR")
            if not connection.is_unconfirmed:
                raise failure from None
        else:
            is_reusable = True
            if not connection.is_unconfirmed:
                return rows
        finally:
            connection.is_unconfirmed = False
            self.pool.release(connection, is_reusable=is_reusable)
            if is_read_only:
                self.pool.close_idle()  # the idle connections go to the same read-only server
            elif is_suspect:
                self.pool.suspect_idle()
        raise self._outage_error("its synchronous standby does not confirm commits", is_commit) from WaitInterrupted()

    async def _prepare(self, connection: PooledConnection, query: str, deadline: float) -> Any:
        # asyncpg switches JIT off and on while it looks up types. The transaction keeps all of that on one server
        # connection behind PgBouncer.
        await connection.driver.execute("BEGIN", timeout=_seconds_until(deadline))
        statement = await connection.driver.prepare(self.expand(query), name="", timeout=_seconds_until(deadline))
        await connection.driver.execute("COMMIT", timeout=_seconds_until(deadline))
        connection.statements[query] = statement
        return statement

    def _translate_connect_error(self, error: Exception) -> QuorateError:
        invalid = f"invalid URL of {self._subject}"
        if isinstance(error, (ValueError, OverflowError)) and not isinstance(error, OSError):
            return ConfigError(f"{invalid}: {error}")
        if isinstance(error, FileNotFoundError):
            for name, path in self.url.files.items():
                if not os.path.exists(path):
                    return ConfigError(f"{invalid}: the file {path} of {name} does not exist")
        if isinstance(error, asyncpg.PostgresError) and (
            error.sqlstate in ("22023", "42704", "55P02") or "unsupported startup parameter" in error.args[0]
        ):
            return ConfigError(f"{invalid}: {error.args[0]}; correct or remove that option")
        return self._translate(error)

    def _translate(self, error: Exception, may_have_committed: bool = False) -> QuorateError:
        reason = "it did not answer in time" if isinstance(error, TimeoutError) else str(error)
        if isinstance(error, asyncpg.PostgresError):
            # Only the main message, because the details may quote stored data.
            code, reason = error.sqlstate or "", error.args[0]
            kind = _REFUSALS.get(code) or _REFUSALS.get(code[:2])
            if may_have_committed and error.server_source_filename in ("async.c", "slru.c"):
                kind = None  # an error in the NOTIFY queue may occur after the commit
            if code == "08P01" and "authentication failed" in reason:  # PgBouncer has one code for all its errors
                kind = AccessDenied
            if code == "28P01":
                reason += "; if the password has changed, restart this process with the new URL"
            if code == "42501" and "quorate_" in reason:
                rights = ["EXECUTE ON ALL ROUTINES"]
                if "function" not in reason and "procedure" not in reason:
                    rights.insert(0, "SELECT, INSERT, UPDATE, DELETE ON ALL TABLES")
                grants = "; ".join(f"GRANT {right} IN SCHEMA {{schema}} TO the role" for right in rights)
                reason += self.expand(f"; have the owner of the tables run: {grants}")
            if kind is not None and (error.severity_en == "ERROR" or not may_have_committed):
                verdict = "is full" if kind is StoreFull else "refused the request"
                return kind(f"{self._subject} {verdict}: {reason}")
        return self._outage_error(reason or type(error).__name__, may_have_committed)

    def _outage_error(self, reason: str, may_have_committed: bool) -> QuorateError:
        if may_have_committed:
            return Indeterminate(f"{self._subject} may or may not have stored the commit: {reason}")
        return Unreachable(f"{self._subject} is unavailable: {reason}")


def _seconds_until(deadline: float) -> float:
    return max(deadline - time.monotonic(), 0.001)


async def _fetch_or_hang_up(
    connection: PooledConnection, statement: Any, arguments: tuple[object, ...], deadline: float
) -> list[Any]:
    alarm = asyncio.get_running_loop().call_later(_seconds_until(deadline), connection.driver.terminate)
    try:
        rows: list[Any] = await statement.fetch(*arguments)
    except asyncio.CancelledError:
        connection.driver.terminate()  # asyncpg would cancel the statement in the next turn of the loop
        raise
    except asyncpg.ConnectionDoesNotExistError:
        if time.monotonic() >= deadline:
            raise TimeoutError from None
        raise
    finally:
        alarm.cancel()
    return rows


async def _fetch_despite_conflicts(statement: Any, arguments: tuple[object, ...], deadline: float) -> list[Any]:
    """Repeat a statement that was rolled back in favor of another transaction."""
    conflicts = 0
    while True:
        try:
            rows: list[Any] = await statement.fetch(*arguments, timeout=_seconds_until(deadline))
            return rows
        except asyncpg.SerializationError, asyncpg.DeadlockDetectedError:
            conflicts += 1
            if conflicts == CONFLICTS_MAX:
                raise
