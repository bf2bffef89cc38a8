"""Keeps Quorate from relying on a commit in the user's database that a synchronous standby has not confirmed.

PostgreSQL shows a commit as soon as its wait for the standby ends, even if a cancel or the end of its server process
has ended it. A failover can still lose such a commit, whether it is ours or the user's. Two rules deal with that:

1. A commit counts only if it returns without an error and without PostgreSQL's warning; see :func:`confirming`.
2. What a transaction has read counts only after its own commit, which has to wait for the standby even if there was
   nothing to change; see ``AWAIT_STANDBY``. A standby receives commits in order, so it then has all earlier ones.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, Final

from quorate.errors import Indeterminate
from quorate.postgres.sql import COMMIT_OPTIONS, HAS_STANDBY, LOG_NOTHING, STANDBY_WARNING_SOURCE

__all__ = ["AWAIT_STANDBY", "Unconfirmed", "confirming"]

# Only a transaction that has written to the log waits for the standby. This one inserts a row and takes it back, so
# that no trigger at the commit and no logical replication sees it. A role that may not insert logs an empty message.
#
# While the standby is down, a server process keeps waiting even after its client has given up. The advisory locks
# allow five such processes. Any further one waits for a lock instead, which its timeout ends.
AWAIT_STANDBY: Final = f"""DO $$ BEGIN
    PERFORM {COMMIT_OPTIONS};
    PERFORM FROM generate_series(1, 4) n WHERE pg_try_advisory_xact_lock(hashtext('quorate standby'), n) LIMIT 1;
    IF NOT FOUND THEN
        PERFORM pg_advisory_xact_lock(hashtext('quorate standby'), 0);
    END IF;
    BEGIN
        INSERT INTO quorate_marks (app, step, workflow, run, entry) VALUES ('', txid_current(), '', '', '');
        RAISE raise_exception;
    EXCEPTION
        WHEN raise_exception THEN NULL;
        WHEN insufficient_privilege OR undefined_table THEN PERFORM {LOG_NOTHING};
    END;
END $$"""
"""Makes the commit of the current transaction wait for the standby."""


class Unconfirmed(Indeterminate):
    """The server has committed a transaction, but has stopped waiting for its synchronous standby."""


@contextlib.contextmanager
def confirming(connection: Any) -> Iterator[None]:
    """Raise Unconfirmed at the end of the block if a commit in it was not confirmed by the standby.

    ``connection`` is that of the driver itself, without the wrappers of SQLAlchemy or Django. Any other object, such as
    None or a connection to SQLite, never has such a commit.
    """
    sources: list[str | None] = []
    if hasattr(connection, "add_log_listener"):
        yield from _listen_to_asyncpg(connection, sources)
    elif hasattr(connection, "add_notice_handler"):
        yield from _listen_to_psycopg(connection, sources)
    elif hasattr(connection, "notices"):
        yield from _listen_to_notices(connection, sources)
    else:
        yield
    if STANDBY_WARNING_SOURCE in sources:
        raise Unconfirmed(
            "the database may or may not keep the commit: its synchronous standby does not confirm commits"
        )


# Each of these generators yields once. Meanwhile, it adds to `sources` the server's function that has sent each notice.


def _listen_to_asyncpg(connection: Any, sources: list[str | None]) -> Iterator[None]:
    import asyncpg

    def note(connection: Any, message: Any) -> None:
        sources.append(message.server_source_function)

    connection.add_log_listener(note)
    try:
        yield
    finally:
        with contextlib.suppress(asyncpg.InterfaceError):  # the pool has taken a lost connection back
            connection.remove_log_listener(note)


def _listen_to_psycopg(connection: Any, sources: list[str | None]) -> Iterator[None]:
    def note(diagnostic: Any) -> None:
        sources.append(diagnostic.source_function)

    connection.add_notice_handler(note)
    try:
        yield
    finally:
        connection.remove_notice_handler(note)


def _listen_to_notices(connection: Any, sources: list[str | None]) -> Iterator[None]:
    """Listen to pg8000 or psycopg2. Both append to ``notices``, which SQLAlchemy would empty if it were a list."""
    own, notices = connection.notices, list[Any]()
    connection.notices = SimpleNamespace(append=notices.append)
    try:
        yield
    finally:
        connection.notices = own
        for notice in notices:
            own.append(notice)
    if notices and isinstance(notices[0], dict):  # pg8000 keeps the fields of the server's message
        sources += [notice.get(b"R", b"").decode() for notice in notices]
    elif notices and not connection.get_transaction_status():
        # psycopg2 keeps only the text, which the server translates. So with a standby, any notice of a commit counts.
        with connection, connection.cursor() as cursor:
            cursor.execute(f"SELECT WHERE {HAS_STANDBY}")
            sources += [STANDBY_WARNING_SOURCE] * cursor.rowcount
