"""A sign of life that passes through the database, for workers whose port cannot be reached.

The tunnel's connection is named after its process. The kernel of a frozen process keeps that connection open, and
closes it when the process dies. A missing connection proves nothing: a worker has none behind a pooler or a proxy, or
while nobody reaches it through the tunnel. So this sign is never "ended".
"""

from __future__ import annotations

import asyncio
import functools
import ipaddress
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple, final

from quorate.app.core.records.processes import LifeSign, WorkerProcess
from quorate.app.tunnel.table import SIGN, UNANSWERED_MS
from quorate.errors import QuorateError, Unreachable

__all__ = ["FIND_ENDS", "CombinedLifeSigns", "DatabaseLifeSigns", "Ends", "has_remote_proxy", "life_sign_sql"]

type Watch = Callable[[WorkerProcess, Callable[[LifeSign], None]], Awaitable[None]]

POLL_SECONDS: Final = 0.5
FAILURES_MAX: Final = 10
"""How many queries in a row must fail before a process is reported as "silent", which may give its attempts away."""
_PRECEDENCE: Final[tuple[LifeSign, ...]] = ("alive", "unknown", "ended", "silent")

# Any role can set an application_name, so a connection counts only if its role can get the rights of a worker.
_FIND_SIGN: Final = """
SELECT FROM pg_stat_activity WHERE application_name = $1 AND datname = current_database() AND EXISTS (
    SELECT FROM pg_roles
    WHERE pg_has_role(usesysid, oid, 'MEMBER') AND has_table_privilege(oid, '{schema}.quorate_kv_rows', 'INSERT')
)
"""
FIND_ENDS: Final = "SELECT host(inet_client_addr()), inet_client_port(), host(inet_server_addr()), inet_server_port()"


class Ends(NamedTuple):
    """The two ends of a connection, as one side sees them. A Unix socket has None in each field."""

    client_host: str | None = None
    client_port: int | None = None
    server_host: str | None = None
    server_port: int | None = None


def has_remote_proxy(own: Ends, at_server: Ends) -> bool:
    """Return whether a proxy on another machine answers the server's keepalives, even after this machine is gone.

    NAT changes addresses too, but passes keepalives on. In doubt this returns False, because a false sign only delays
    work, while a missing one repeats it. Only ``keepalives.py`` can tell a proxy from NAT that changes both ports.
    """
    if own.server_host is None or own.server_host == own.client_host:
        return False  # a proxy on this machine vanishes with it
    if ipaddress.ip_address(own.server_host).is_loopback or at_server.client_port == own.client_port:
        return False
    return at_server.server_port != own.server_port or at_server.client_host in (own.server_host, at_server.server_host)


def life_sign_sql(process: str) -> str:
    """Return the statements that make a connection the sign of life of a process.

    With these settings, the server drops the connection of a vanished machine within a default lease, not after hours.
    It keeps that of a frozen process, however long that is idle. Older servers lack some of those timeouts.
    """
    return f"""SET tcp_keepalives_idle = 1; SET tcp_keepalives_interval = 1; SET tcp_keepalives_count = 3;
        SET tcp_user_timeout = {UNANSWERED_MS}; SET application_name = '{SIGN}{process}';
        SELECT set_config(name, '0', false) FROM pg_settings
        WHERE name IN ('idle_session_timeout', 'idle_in_transaction_session_timeout', 'transaction_timeout')"""


@final
class DatabaseLifeSigns:
    """Watches the connections of workers that have no session. ``fetch`` runs a statement."""

    def __init__(self, fetch: Callable[..., Awaitable[list[Any]]]) -> None:
        self._fetch = fetch

    async def watch(self, process: WorkerProcess, on_sign: Callable[[LifeSign], None]) -> None:
        """Report each change in the signs of a process until this coroutine is canceled."""
        latest: LifeSign = "unknown"
        failures = 0
        while True:
            try:
                sign: LifeSign = "alive" if await self._fetch(_FIND_SIGN, SIGN + process.id) else "silent"
                failures = 0
            except Unreachable:
                failures += 1
                sign = latest if failures < FAILURES_MAX else "silent"
            except QuorateError:  # the server hides its connections
                sign = "silent"
            if sign != latest:
                on_sign(latest := sign)
            await asyncio.sleep(POLL_SECONDS)


@final
class CombinedLifeSigns:
    """Combines sources of signs of life. A process is alive if any source says so, and gone only if all agree."""

    def __init__(self, *watches: Watch) -> None:
        self._watches = watches

    async def watch(self, process: WorkerProcess, on_sign: Callable[[LifeSign], None]) -> None:
        """Report each change in the signs of a process until this coroutine is canceled."""
        signs: dict[Watch, LifeSign] = dict.fromkeys(self._watches, "unknown")

        def report(source: Watch, sign: LifeSign) -> None:
            before = min(signs.values(), key=_PRECEDENCE.index)
            signs[source] = sign
            if (after := min(signs.values(), key=_PRECEDENCE.index)) != before:
                on_sign(after)

        await asyncio.gather(*(watch(process, functools.partial(report, watch)) for watch in self._watches))
