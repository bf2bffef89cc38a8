"""What only a worker does for the tunnel: it creates the table, looks for callers, and cleans up after dead processes.

All of that uses existing connections, so a worker that nobody calls through the tunnel needs no extra connection. The
worker polls for callers, because each additional listener would slow down every notification in the database.
"""

from __future__ import annotations

import contextlib
import logging
import socket
from collections.abc import Callable
from typing import Final, final

from quorate.app.tunnel.line import Fetch
from quorate.app.tunnel.signs import DatabaseLifeSigns
from quorate.app.tunnel.table import CREATE, FIND_ROW, INSPECT, SWEEP, TABLE
from quorate.app.tunnel.tunnel import SILENT_SECONDS, Tunnel
from quorate.errors import ConfigError, QuorateError, Unreachable

__all__ = ["TunnelService"]

POLL_SECONDS: Final = 0.5
RETRY_SECONDS: Final = 5.0
SWEEP_SECONDS: Final = 60.0

_log = logging.getLogger("quorate.app")


@final
class TunnelService:
    """Lets others reach a worker through a tunnel. ``fetch`` runs a statement."""

    def __init__(self, tunnel: Tunnel, fetch: Fetch) -> None:
        self.signs: Final = DatabaseLifeSigns(fetch)
        self._tunnel = tunnel
        self._fetch = tunnel.fallback_fetch = fetch

    async def start(self, accept: Callable[[socket.socket, str], None], *, has_port: bool) -> None:
        """Pass new connections to ``accept``. Raises ConfigError if the worker has neither a port nor the table."""
        tunnel = self._tunnel
        tunnel.obstacle, tunnel.accept = await self._prepare(raises_outage=not has_port), accept
        if tunnel.obstacle and not has_port:
            raise ConfigError(f"cannot run with listen='none': {tunnel.obstacle}")
        if tunnel.obstacle:
            _log.warning("others can reach this worker only at its port: %s", tunnel.obstacle)
        elif not has_port:
            tunnel.log_use("this worker has no port")
            tunnel.stays_open = True
            tunnel.open()

    async def _prepare(self, *, raises_outage: bool = False) -> str:
        """Create the table if it is missing. Return why this worker cannot use it, or an empty text."""
        try:
            [(role, exists, may_create, may_use)] = await self._fetch(INSPECT)
            if not exists and may_create:
                # Try twice: above READ COMMITTED, the first try misses a table that another worker has just created.
                try:
                    await self._fetch(CREATE)
                except QuorateError:
                    await self._fetch(CREATE)
                [(role, exists, may_create, may_use)] = await self._fetch(INSPECT)
        except QuorateError as error:
            if raises_outage and isinstance(error, Unreachable):
                raise
            return f"cannot create the table {TABLE}: {error}"
        if exists and may_use:
            return ""
        schema = f'"{self._tunnel.url.schema}"'
        rights = f"SELECT, INSERT, UPDATE, DELETE ON {schema}.{TABLE}" if exists else f"CREATE ON SCHEMA {schema}"
        return (
            f"the role {role} may not {'use' if exists else 'create'} the table {TABLE}; have an administrator run: "
            f"GRANT {rights} TO {role};"
        )

    async def poll_for_callers(self) -> float:
        """Open the tunnel if a row waits for this worker. Return the seconds until the next poll."""
        tunnel = self._tunnel
        # Retry only a set-up that has failed. Recreating a table that has vanished later would break a restore in
        # progress.
        if tunnel.obstacle:
            tunnel.obstacle = await self._prepare()
            return RETRY_SECONDS if tunnel.obstacle else 0.0
        if tunnel.is_open:
            return POLL_SECONDS
        try:
            if (await self._fetch(FIND_ROW, tunnel.id))[0][0] is not None:
                tunnel.open()
        except QuorateError as error:
            if not isinstance(error, Unreachable):
                tunnel.note_outcome(error)
                return RETRY_SECONDS
        else:
            tunnel.note_outcome(None)
        return POLL_SECONDS

    async def sweep(self, is_responsible: bool) -> float:
        """Delete old unread rows, if this worker ``is_responsible``. Return the seconds until the next sweep."""
        if is_responsible and not self._tunnel.obstacle:
            with contextlib.suppress(QuorateError):
                await self._fetch(SWEEP, SILENT_SECONDS)
        return SWEEP_SECONDS
