"""The private names of asyncpg that Quorate uses. It works without each of them. Does not import asyncpg."""

from __future__ import annotations

import asyncio
from typing import Any

__all__ = ["abandon_tls_request", "cancel_tasks_of", "transport_of"]


def transport_of(connection: object) -> asyncio.Transport | None:
    """Return the transport of a connection that the program has opened, or None if it is not known."""
    return getattr(connection, "_transport", None)


def cancel_tasks_of(connection: object) -> set[asyncio.Task[Any]]:
    """Return the set in which a connection keeps the tasks that cancel its statements."""
    tasks = getattr(connection, "_cancellations", None)
    return tasks if isinstance(tasks, set) else set()


def abandon_tls_request(protocol: object) -> None:
    """Prevent the log line "Future exception was never retrieved".

    If connecting is canceled just as the socket opens, asyncpg fails a future that nothing awaits yet.
    """
    if isinstance(answer := getattr(protocol, "on_data", None), asyncio.Future):
        answer.cancel()
