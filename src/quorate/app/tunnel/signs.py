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

from quorate.app.core.records.processes import Sign, WorkerProcess
from quorate.app.tunnel.table import SIGN, UNANSWERED_MS
from quorate.errors import QuorateError, Unreachable

__all__ = ["AnySign", "DatabaseSigns", "sign_statements"]

Watch: TypeAlias = Callable[[WorkerProcess, Callable[[Sign], None]], Awaitable[None]]

LOOK_SECONDS: Final = 0.5
FAILURES_MAX: Final = 10
"""A single report of "silent" may give attempts away, so it takes this many failed looks in a row."""
_PRECEDENCE: Final[tuple[Sign, ...]] = ("alive", "unknown", "ended", "silent")

# Any role can set an application_name, so a connection counts only if its role has the rights of a worker.
_FIND_SIGN: Final = """
SELECT FROM pg_stat_activity WHERE application_name = $1 AND datname = current_database()
    AND has_table_privilege(usesysid, '{schema}.quorate_kv_rows', 'INSERT')
"""


def sign_statements(process: str) -> str:
    """Return the statements that make a connection the sign of life of a process.

    With these settings, the server drops the connection of a vanished machine within a default lease, not after hours.
    """
    return f"""SET tcp_keepalives_idle = 1; SET tcp_keepalives_interval = 1; SET tcp_keepalives_count = 3;
        SET tcp_user_timeout = {UNANSWERED_MS}; SET application_name = '{SIGN}{process}'"""


@final
class DatabaseSigns:
    """Watches the connections of workers that have no session. ``fetch`` runs a statement."""

    def __init__(self, fetch: Callable[..., Awaitable[list[Any]]]) -> None:
        self._fetch = fetch

    async def watch(self, process: WorkerProcess, on_sign: Callable[[Sign], None]) -> None:
        """Report each change in the signs of a process until this coroutine is canceled."""
        latest: Sign = "unknown"
        failures = 0
        while True:
            try:
                sign: Sign = "alive" if await self._fetch(_FIND_SIGN, SIGN + process.id) else "silent"
                failures = 0
            except Unreachable:
                failures += 1
                sign = latest if failures < FAILURES_MAX else "silent"
            except QuorateError:  # the server hides its connections
                sign = "silent"
            if sign != latest:
                on_sign(latest := sign)
            await asyncio.sleep(LOOK_SECONDS)


@final
class AnySign:
    """Joins several sources of signs. A process is alive if one says so, and gone only when all have looked."""

    def __init__(self, *watches: Watch) -> None:
        self._watches = watches

    async def watch(self, process: WorkerProcess, on_sign: Callable[[Sign], None]) -> None:
        """Report each change in the signs of a process until this coroutine is canceled."""
        signs: dict[Watch, Sign] = dict.fromkeys(self._watches, "unknown")

        def report(source: Watch, sign: Sign) -> None:
            before = min(signs.values(), key=_PRECEDENCE.index)
            signs[source] = sign
            if (after := min(signs.values(), key=_PRECEDENCE.index)) != before:
                on_sign(after)

        await asyncio.gather(*(watch(process, functools.partial(report, watch)) for watch in self._watches))
