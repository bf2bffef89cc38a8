"""Pieces of SQL that the tables of a store and those of the coordination service share.

Functions cache their plans, also behind PgBouncer. A plan may be made while a table is empty and still be in use when
it has millions of rows, so the settings and the form of each query force the planner to use the index.

Even a table with one row is read through its index. While a long transaction holds back vacuum, old versions of rows
fill new pages. Vacuum then empties those pages but leaves them in the table, and a sequential scan reads them all.
"""

from __future__ import annotations

from typing import Final

__all__ = [
    "BY_INDEX", "COMMIT_OPTIONS", "CREATE_SCHEMA", "HAS_STANDBY", "LOG_NOTHING", "OTHER_OWNER", "OTHER_SERVER",
    "OTHER_VERSION", "STANDBY_WARNING_SOURCE", "exclusively", "has_table",
]  # fmt: skip

OTHER_VERSION: Final = "QR001"
OTHER_OWNER: Final = "QR002"
OTHER_SERVER: Final = "QR003"

STANDBY_WARNING_SOURCE: Final = "SyncRepWaitForLSN"
"""The server's function that warns if a commit's wait for the standby was cut short.

The warning has no code of its own, and its text is translated.
"""
HAS_STANDBY: Final = """(current_setting('synchronous_standby_names') <> ''
    AND current_setting('synchronous_commit') <> 'local' AND current_setting('transaction_read_only') = 'off')"""
"""The condition that this connection can write, and that its commits wait for a standby."""
COMMIT_OPTIONS: Final = """
    CASE current_setting('synchronous_commit') WHEN 'off' THEN set_config('synchronous_commit', 'on', true) END,
    CASE current_setting('client_min_messages') WHEN 'error' THEN set_config('client_min_messages', 'warning', true) END
"""
"""Columns of a SELECT that make the commit wait for the disk and the standby, and let the client get that warning."""
LOG_NOTHING: Final = "pg_logical_emit_message(true, 'quorate', '')"
"""Writes an empty message to the server's log, so that even a role that may change no table waits for the standby."""

# IF NOT EXISTS would need the right to create schemas even if this one exists.
CREATE_SCHEMA: Final = """
IF NOT EXISTS (SELECT FROM pg_namespace WHERE '"' || nspname || '"' = '{schema}') THEN
    CREATE SCHEMA {schema};
END IF;
"""

_SETTINGS: Final = """LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET jit = off SET enable_seqscan = off
    SET enable_bitmapscan = off SET enable_sort = off"""

# Makes the planner use indexes. A procedure that commits cannot have SET clauses, so it runs this in each transaction.
BY_INDEX: Final = """PERFORM set_config('enable_seqscan', 'off', true), set_config('enable_bitmapscan', 'off', true),
        set_config('jit', 'off', true);"""

# After waiting for a lock, a procedure must see what the lock's holder committed. That needs READ COMMITTED, whatever
# the database's default is.
_READ_COMMITTED: Final = """IF current_setting('transaction_isolation') <> 'read committed' THEN
        COMMIT;
        SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    END IF;"""

# Makes the commit wait for the disk, and lets the client see the warning if a standby has not confirmed it.
_DURABLY: Final = """PERFORM set_config('lock_timeout', '5s', true), set_config('client_min_messages', 'warning', true);
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;"""

_LOCK_KEY: Final = "hashtext('quorate'), hashtext('{schema}')"

# Takes the lock, or else waits for its holder without queuing behind other waiters. The error releases the shared lock.
_LOCK_OR_AWAIT_HOLDER: Final = f"""IF NOT pg_try_advisory_xact_lock({_LOCK_KEY}) THEN
        BEGIN
            PERFORM pg_advisory_xact_lock_shared({_LOCK_KEY});
            RAISE raise_exception;
        EXCEPTION WHEN raise_exception THEN
            NULL;
        END;
    END IF;"""


def exclusively(body: str, *, unless: str = "") -> str:
    """Return one statement that runs ``body`` under a lock, so that only one client at a time changes the schema.

    Routines in ``body`` replace existing ones, and may use ``{settings}``, ``{by_index}``, ``{read_committed}`` and
    ``{durably}``.

    ``unless`` is the condition that the work is done. With it, clients that start together wait only for the first one.
    """
    lock = f"PERFORM pg_advisory_xact_lock({_LOCK_KEY});"
    if unless:
        return_if_done = f"IF {unless} THEN RETURN; END IF;"
        lock = f"{_LOCK_OR_AWAIT_HOLDER} {return_if_done} {lock} {return_if_done}"
    statement = f"DO $do$ BEGIN {lock} {body} END $do$"
    for placeholder, text in (
        ("{settings}", _SETTINGS),
        ("{by_index}", BY_INDEX),
        ("{read_committed}", _READ_COMMITTED),
        ("{durably}", _DURABLY),
        ("CREATE FUNCTION", "CREATE OR REPLACE FUNCTION"),
        ("CREATE PROCEDURE", "CREATE OR REPLACE PROCEDURE"),
    ):
        statement = statement.replace(placeholder, text)
    return statement


def has_table(name: str) -> str:
    """Return the condition that the schema has a table."""
    return f"""EXISTS (SELECT FROM pg_tables WHERE '"' || schemaname || '"' = '{{schema}}' AND tablename = '{name}')"""
