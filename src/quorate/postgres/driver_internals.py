"""The private names of asyncpg that Quorate uses. It works without each of them. Does not import asyncpg."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any, Final

__all__ = ["abandon_tls_request", "cancel_tasks_of", "declare_array_types", "transport_of"]

_ARRAY_TYPES: Final = (("_bool", 1000, 16), ("_bytea", 1001, 17), ("_int8", 1016, 20), ("_float8", 1022, 701))
"""The name, the id and the element type of the arrays in our statements. These ids are the same in every server."""


def transport_of(connection: object) -> asyncio.Transport | None:
    """Return the transport of a connection that the program has opened, or None if it is not known."""
    return getattr(connection, "_transport", None)


def cancel_tasks_of(connection: object) -> set[asyncio.Task[Any]]:
    """Return the set in which a connection keeps the tasks that cancel its statements."""
    tasks = getattr(connection, "_cancellations", None)
    return tasks if isinstance(tasks, set) else set()


def declare_array_types(connection: Any) -> None:
    """Spare a new connection the queries with which asyncpg looks up types.

    They cost the server more than the connection itself, and pools open connections just when the server is busy.
    """
    common = {"ns": "pg_catalog", "elemdelim": b",", "range_subtype": None, "attrtypoids": None, "basetype": None}
    types = [{"name": name, "oid": oid, "elemtype": element, **common} for name, oid, element in _ARRAY_TYPES]
    with contextlib.suppress(AttributeError, LookupError, TypeError):
        connection.get_settings().register_data_types(types)


def abandon_tls_request(protocol: object) -> None:
    """Prevent the log line "Future exception was never retrieved".

    If connecting is canceled just as the socket opens, asyncpg fails a future that nothing awaits yet.
    """
    if isinstance(answer := getattr(protocol, "on_data", None), asyncio.Future):
        answer.cancel()
