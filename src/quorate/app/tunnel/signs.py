"""A sign of life that passes through the database, for workers whose port cannot be reached.

The tunnel's connection is named after its process. The kernel of a frozen process keeps that connection open, and
closes it when the process dies. A missing connection proves nothing: a worker has none behind a pooler, or while nobody
reaches it through the tunnel. So this sign is never "ended".
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeAlias, final

from quorate.app.core.records.processes import LifeSign, WorkerProcess
from quorate.app.tunnel.table import SIGN, UNANSWERED_MS
from quorate.errors import QuorateError, Unreachable

__all__ = ["CombinedLifeSigns", "DatabaseLifeSigns", "life_sign_sql"]

Watch: TypeAlias = Callable[[WorkerProcess, Callable[[LifeSign], None]], Awaitable[None]]

POLL_SECONDS: Final = 0.5
FAILURES_MAX: Final = 10
"""How many queries in a row must fail before a process is reported as "silent", which may give its attempts away."""
_PRECEDENCE: Final[tuple[LifeSign, ...]] = ("alive", "unknown", "ended", "silent")

# Any role can set an application_name, so a connection counts only if its role has the rights of a worker.
_FIND_SIGN: Final = """
SELECT FROM pg_stat_activity WHERE application_name = $1 AND datname = current_database()
    AND has_table_privilege(usesysid, '{schema}.quorate_kv_rows', 'INSERT')
"""


def life_sign_sql(process: str) -> str:
    """Return the statements that make a connection the sign of life of a process.

    With these settings, the server drops the connection of a vanished machine within a default lease, not after hours.
    """
    return f"""SET tcp_keepalives_idle = 1; SET tcp_keepalives_interval = 1; SET tcp_keepalives_count = 3;
        SET tcp_user_timeout = {UNANSWERED_MS}; SET application_name = '{SIGN}{process}'"""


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
