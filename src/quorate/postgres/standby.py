"""Lets a reader wait until a synchronous standby has all that it has read.

PostgreSQL shows a commit as soon as its wait for the standby ends, even if a cancel or a timeout has ended it. Only the
writer learns the difference. But a standby receives commits in order. So what a reader has seen is safe once the
standby has confirmed a later commit of the same server.
"""

from __future__ import annotations

from typing import Final, final

from quorate.errors import Unreachable
from quorate.postgres.database import Database
from quorate.postgres.sql import COMMIT_OPTIONS, HAS_STANDBY, LOG_NOTHING

__all__ = ["SERVER_START", "Standby"]

SERVER_START: Final = "(extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint::text"
"""Identifies the server that answers, until it restarts."""

_INSPECT: Final = f"SELECT {SERVER_START}, {HAS_STANDBY}, has_table_privilege($1::text, 'UPDATE')"
# Taking a row lock counts as a write, so it waits for the standby. FOR KEY SHARE is the weakest lock, so other
# transactions are not blocked. If there is no row that the role may lock, an empty message is logged instead.
_CONFIRM: Final = f"SELECT {SERVER_START}, {HAS_STANDBY}, {COMMIT_OPTIONS}, %s"
_LOCK_ROW: Final = f"coalesce((SELECT true FROM %s LIMIT 1 FOR KEY SHARE), {LOG_NOTHING} IS NULL)"


@final
class Standby:
    """The synchronous standby of a database, if it has one. The rows of ``table`` may be locked."""

    def __init__(self, database: Database, table: str) -> None:
        self.exists = False
        self.server = ""
        """The ``SERVER_START`` of the server that has answered last. ``exists`` is about that server."""
        self._database = database
        self._table = table
        self._confirm_statement = ""
        """Empty while the server has to be inspected."""

    async def inspect(self) -> None:
        """Find out which server answers, and whether it has a standby."""
        [(self.server, self.exists, may_lock)] = await self._database.fetch(
            _INSPECT, self._database.expand(self._table)
        )
        self._confirm_statement = _CONFIRM % (_LOCK_ROW % self._table if may_lock else LOG_NOTHING)

    async def confirm(self, timeout: float | None = None) -> str:
        """Wait until the standby has all commits that were visible before this call. Raises Unreachable.

        Returns the ``SERVER_START`` of the server that vouches for that. It says nothing about reads of another server.
        """
        if not (self.exists and self._confirm_statement):
            await self.inspect()
            if not self.exists:
                return self.server
        try:
            [(self.server, self.exists, *_)] = await self._database.fetch(self._confirm_statement, timeout=timeout)
        except Unreachable as error:
            self._confirm_statement = ""  # the server may have become read-only
            raise Unreachable(f"{error}, while a read waited for its synchronous standby") from None
        return str(self.server)
