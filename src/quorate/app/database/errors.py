"""Classifies the errors of all database drivers, without importing any driver.

An error is also recognized if SQLAlchemy, Django or a step has wrapped it in another exception.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from quorate.app.values.exceptions import members_of

__all__ = [
    "CONFLICTS", "LOCK_TIMEOUT", "MISSING_TABLE", "NO_SAVEPOINT", "NO_TRANSACTION", "is_caused_by_conflict",
    "may_be_disconnect", "sqlstate",
]  # fmt: skip

# PostgreSQL's SQLSTATE codes.
LOCK_TIMEOUT: Final = "55P03"
MISSING_TABLE: Final = "42P01"
NO_SAVEPOINT: Final = "3B001"
NO_TRANSACTION: Final = "25P01"
CONFLICTS: Final = ("40001", "40P01", "busy", "locked")
"""The results of :func:`sqlstate` that mean a conflict with another transaction: a serialization failure, a deadlock,
and SQLite's two errors for a second writer."""
_DISCONNECT_PREFIXES: Final = ("08", "57P")
"""The prefixes of the codes with which a server or a pooler ends a connection."""

_WRAPPERS: Final = ("sqlalchemy", "django")
_SQLITE_DRIVERS: Final = ("sqlite3", "pysqlite3")
_LIBRARIES: Final = (*_WRAPPERS, *_SQLITE_DRIVERS, "asyncpg", "pg8000", "psycopg", "psycopg2")
# SQLite's errors are recognized by their text, because the first two have no codes of their own.
_SQLSTATES_BY_SQLITE_TEXT: Final = {
    "no such table": MISSING_TABLE,
    "no such savepoint": NO_SAVEPOINT,
    "database is locked": "busy",
    "database table is locked": "locked",
    "database schema is locked": "locked",
}


def sqlstate(error: BaseException) -> str:
    """Return the SQLSTATE of a driver's error, which SQLAlchemy or Django may have wrapped, or an empty string.

    SQLite has no SQLSTATE, so its errors map to "busy", "locked", ``MISSING_TABLE`` or ``NO_SAVEPOINT``.
    """
    library = _library_of(error)
    if library in _WRAPPERS:
        cause = getattr(error, "orig", None) or error.__cause__
        return "" if cause is None else sqlstate(cause)
    if library in _SQLITE_DRIVERS and type(error).__name__ == "OperationalError":  # a trigger raises IntegrityError
        return _SQLSTATES_BY_SQLITE_TEXT.get(str(error).partition(":")[0], "")
    if library == "pg8000" and error.args and isinstance(fields := error.args[0], dict):
        return str(fields.get("C", ""))  # the fields of the server's ErrorResponse
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or ""


def is_caused_by_conflict(error: BaseException, is_deliberate: Callable[[BaseException], bool]) -> bool:
    """Return whether an error, or an error that caused it, has one of the codes in ``CONFLICTS``.

    ``is_deliberate`` returns whether a step raised an error on purpose. The causes of a deliberate error are ignored.
    """
    errors, seen = [error], set()
    for link in errors:
        if sqlstate(link) in CONFLICTS:
            return True
        if id(link) in seen or is_deliberate(link):
            continue
        seen.add(id(link))
        # After a conflict, the database also refuses the statements of a `finally` block, so follow the context of a
        # driver's error. Any other error in such a block is a bug in the step.
        context = link.__context__ if _library_of(link) in _LIBRARIES else None
        errors += [origin for origin in (link.__cause__, context, *members_of(link)) if origin is not None]
    return False


def may_be_disconnect(error: BaseException) -> bool:
    """Return whether an error of one of Quorate's own statements may mean that its connection has ended.

    Unless the server's last message has arrived, drivers report a lost connection without an SQLSTATE, and each uses
    its own exception classes.
    """
    if state := sqlstate(error):
        return state.startswith(_DISCONNECT_PREFIXES)
    return isinstance(error, ConnectionError) or _library_of(error) in _LIBRARIES


def _library_of(error: BaseException) -> str:
    return type(error).__module__.partition(".")[0]
