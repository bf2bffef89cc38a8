"""Lets a reader wait until a synchronous standby has all that it has read.

PostgreSQL shows a commit as soon as its wait for the standby ends, even if a cancel or a timeout has ended it. Only the
writer learns the difference. But a standby receives commits in order. So what a reader has seen is safe once the
standby has confirmed a later commit of the same server.
"""

from __future__ import annotations

import contextlib
from typing import Final, final

from quorate.errors import Unreachable
from quorate.postgres.database import Database, ServerChanged
from quorate.postgres.sql import COMMIT_OPTIONS, HAS_STANDBY, LOG_NOTHING, OTHER_SERVER

__all__ = ["SERVER_START", "Standby"]

SERVER_START: Final = "(extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint::text"
"""Identifies the server that answers, until it restarts."""

_INSPECT: Final = f"SELECT {SERVER_START}, {HAS_STANDBY}"
# Only a transaction that has written to the log waits for the standby. A row lock counts, even if it is taken back at
# once, and it leaves nothing to vacuum or to replicate. It must be exclusive: PostgreSQL records the holders of a
# shared lock in a multixact, and too many of those force a vacuum of all tables. If there is no row that the role may
# lock, an empty message is logged instead.
_CONFIRM: Final = f"""DO $$ BEGIN
    IF {SERVER_START} <> '%s' OR NOT {HAS_STANDBY} THEN
        RAISE 'it was restarted, replaced or reconfigured' USING ERRCODE = '{OTHER_SERVER}';
    END IF;
    PERFORM {COMMIT_OPTIONS};
    BEGIN
        PERFORM FROM {{schema}}.quorate_version FOR UPDATE;
        IF NOT FOUND THEN
            RAISE no_data_found;
        END IF;
        RAISE raise_exception;
    EXCEPTION
        WHEN raise_exception THEN NULL;
        WHEN insufficient_privilege OR no_data_found THEN PERFORM {LOG_NOTHING};
    END;
END $$"""


@final
class Standby:
    """The synchronous standby of a database with the tables of a store, if it has one."""

    def __init__(self, database: Database) -> None:
        self.exists = False
        self.server = ""
        """The ``SERVER_START`` of the server that has answered last. ``exists`` is about that server."""
        self._database = database

    async def inspect(self) -> None:
        """Find out which server answers, and whether it has a standby."""
        [(self.server, self.exists)] = await self._database.fetch(_INSPECT)

    async def confirm(self, timeout: float | None = None) -> str:
        """Wait until the standby has all commits that were visible before this call. Raises Unreachable.

        Returns the ``SERVER_START`` of the server that vouches for that. It says nothing about reads of another server.
        """
        if self.exists and self.server:
            with contextlib.suppress(ServerChanged):
                return await self._wait(timeout)
        await self.inspect()
        return await self._wait(timeout) if self.exists else self.server

    async def _wait(self, timeout: float | None) -> str:
        server = self.server
        try:
            await self._database.fetch(_CONFIRM % int(server), timeout=timeout)
        except ServerChanged:
            raise
        except Unreachable as error:
            raise Unreachable(f"{error}, while a read waited for its synchronous standby") from None
        return server
