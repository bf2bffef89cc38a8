"""Connects the tunnel to an app, and tells operators which workers need it.

A worker that reaches its neighbor through the tunnel, or cannot use the tunnel, says so in the row
``tunnels/<worker>``. That row belongs to its session, and is not a part of the table.
"""

from __future__ import annotations

import asyncio
import dataclasses
from typing import Any, Final

import msgspec

from quorate.aio import Client
from quorate.app.placement.table import Table
from quorate.app.stores.binding import Binding, postgres_of
from quorate.app.tunnel.service import TunnelService
from quorate.app.tunnel.tunnel import Tunnel

__all__ = ["TUNNELS", "TunnelNote", "is_sweeper", "new_tunnel", "new_tunnel_service", "read_tunnel_notes"]

TUNNELS: Final = "tunnels/"


class TunnelNote(msgspec.Struct, frozen=True, omit_defaults=True):
    """The row of a worker under ``TUNNELS``."""

    neighbor: str = ""
    """A worker that this one reaches only through the tunnel."""
    obstacle: str = ""
    """Why this worker cannot use the tunnel, including the SQL that fixes the problem."""


def new_tunnel(client: Client) -> Tunnel | None:
    """Return a tunnel through the client's database, or None if its service is not PostgreSQL."""
    service = postgres_of(client)
    # The URL's timeout is meant for calls, and may be too short for a statement that all streams depend on.
    return service and Tunnel(dataclasses.replace(service.database, timeout=max(service.database.timeout, 10.0)))


def new_tunnel_service(tunnel: Tunnel, client: Client, binding: Binding) -> TunnelService:
    """Return a worker's tunnel service. It shares the store's connections, or the client's if the store is separate."""
    if binding.is_alone and binding.catalog is not None:
        return TunnelService(tunnel, binding.catalog.database.fetch)
    service = postgres_of(client)
    assert service is not None, "there is a tunnel"

    async def fetch(query: str, *arguments: object) -> list[Any]:
        rows: asyncio.Future[list[Any]] = asyncio.get_running_loop().create_future()
        service.fetch(query, *arguments).attach(None, rows)
        return await rows

    return TunnelService(tunnel, fetch)


def is_sweeper(table: Table, name: str) -> bool:
    """Return whether this worker cleans up the tunnel's table, which is the job of the oldest worker that can."""
    workers = (worker for worker in table.workers.values() if worker.id)
    oldest = min(workers, key=lambda worker: worker.joined, default=None)
    return oldest is None or oldest.name == name


async def read_tunnel_notes(client: Client) -> dict[str, TunnelNote]:
    """Return the notes of an app's workers, by worker."""
    rows = [] if postgres_of(client) is None else await client.range(prefix=TUNNELS)
    return {row.key.decode().removeprefix(TUNNELS): msgspec.json.decode(row.value, type=TunnelNote) for row in rows}
