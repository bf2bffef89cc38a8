"""Claims rows with the nodes' operation *move*, in the transaction that stores the outcomes. No claim is ever lost."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import math
import time
from collections.abc import Sequence
from typing import Final, cast, final

from msgspec.structs import replace

from quorate.aio import Client
from quorate.api.core import Core
from quorate.app.tasks.row import TaskClaim, decode_row
from quorate.app.tasks.stores.interface import Claimed, StoredRow, Want
from quorate.app.tasks.stores.keys_claims import load_claimed
from quorate.app.tasks.stores.keys_layout import INPUT_MARK, KeyLayout, RowHome, layout_of
from quorate.client.flow import Flow
from quorate.client.native import GOODBYE_SECONDS, TTL_SECONDS
from quorate.client.outcomes import checked
from quorate.errors import Indeterminate, QuorateError
from quorate.store._store import decode_parts
from quorate.store.commands import do_move
from quorate.store.views import Limit, Result, ResultFlag, Status

__all__ = ["MOVES_MAX", "MoveSupport", "is_movable", "move_for", "read_claimed"]

MOVE_KEYS_MAX: Final = 256
MOVE_ROUTES_MAX: Final = 256
STORE_VERSION_MOVES: Final = 7
"""These three are as in csrc/command.h."""
MOVES_MAX: Final = 64
"""How many wants share a transaction."""
PROBE_SECONDS: Final = 30.0
"""How often a worker tries whether all nodes have been upgraded."""
FIRST_PROBE_SECONDS: Final = 1.0
"""How long the first claim waits for that. The answer takes a moment, unless a member is down."""

type _Outcome = tuple[list[tuple[bytes, bytes]], bool, int]
"""The new keys of a move with their old values, whether more follow, and the limit that has stopped it or 0."""

_SHORT: Final = int(ResultFlag.SHORT)
_SIZE_LIMITS: Final = frozenset((Limit.STORE_BYTES, Limit.CLIENT_BYTES))


@final
class MoveSupport:
    """Finds out whether the store can move keys. Other services cannot, nor can nodes beside an older member."""

    def __init__(self, client: Client) -> None:
        self.is_available = False
        self.check_at = 0.0 if client.capabilities.service == "quorate" else math.inf
        """From this time of ``time.monotonic()`` on, :meth:`check` should be called."""
        self._client = client
        self._probe: asyncio.Task[None] | None = None

    async def check(self) -> None:
        """Read the store's version. If it is too low, ask the nodes in the background to raise it."""
        status = await self._client.status()
        if status.get("store", {}).get("version", 1) >= STORE_VERSION_MOVES:
            self.is_available, self.check_at = True, math.inf
        elif self._probe is None or self._probe.done():
            is_first, self.check_at = self._probe is None, time.monotonic() + PROBE_SECONDS
            self._probe = asyncio.create_task(self._try_move(), context=contextvars.Context())
            if is_first:
                await asyncio.wait([self._probe], timeout=FIRST_PROBE_SECONDS)

    async def _try_move(self) -> None:
        """The first move raises the version. It has a session of its own, which it holds up while a member is down."""
        core, run = self._client._core, self._client._runner.run
        nowhere = layout_of(core.prefix).notes + b"nowhere/"
        with contextlib.suppress(QuorateError):
            session = await run(core.open_session(TTL_SECONDS, "", None))
            try:
                await run(core.transact([], [do_move([(nowhere, nowhere, b"")], 1)], [], None, None, session))
                self.is_available, self.check_at = True, math.inf
            finally:
                await run(core.backend.close_session(session, GOODBYE_SECONDS))

    async def close(self) -> None:
        """End the probe that is under way."""
        if self._probe is not None:
            self._probe.cancel()
            await asyncio.wait([self._probe])


def is_movable(want: Want) -> bool:
    """Return whether one move can serve a want."""
    return want.count > 0 and 0 < len(want.tasks) <= MOVE_ROUTES_MAX


def move_for(layout: KeyLayout, want: Want, stamp: bytes) -> bytes:
    """Return the operation that claims the rows of a want."""
    priority, group, tasks, count = want
    routes = []
    for task in tasks:
        folder = layout.lane_folder(priority, group, task)
        routes.append((layout.waiting + folder, layout.claims + folder, layout.marker(priority, group, task)))
    return do_move(routes, min(count, MOVE_KEYS_MAX), stamp)


def read_claimed(
    core: Core, result: Result, moves: Sequence[bytes], claim: TaskClaim | None, stamp: bytes, claimed: list[Claimed]
) -> Flow[None]:
    """Add to ``claimed`` the rows of the moves with which a transaction has ended.

    Raises the error of a limit only if that has prevented all claims.
    """
    outcomes, revision = _outcomes_of(result, len(moves)), result.revision
    if _find_obstacle(outcomes) in _SIZE_LIMITS:
        result = yield from core.transact([], list(moves), [], None, reserve=True)
        outcomes, revision = _outcomes_of(result, len(moves)), result.revision
    if limit := _find_obstacle(outcomes):
        checked(Result(Status.LIMIT, ResultFlag(0), revision, limit))
    for moved, has_more, _ in outcomes:
        rows = [
            StoredRow(replace(decode_row(value), state="executing", claim=claim), RowHome(key, revision, b""))
            for key, value in moved
            if not value.startswith(INPUT_MARK)
        ]
        if len(rows) < len(moved):
            rows = yield from load_claimed(core, [(key, stamp + value, revision) for key, value in moved])
        claimed.append(Claimed(rows, has_more))


def _outcomes_of(result: Result, count: int) -> list[_Outcome]:
    if int(result.flags) & _SHORT:
        raise Indeterminate("tasks were claimed, but the answer was lost, and was too long to be kept")
    return [cast("_Outcome", outcome) for _, outcome in decode_parts(result.body)[-count:]]


def _find_obstacle(outcomes: list[_Outcome]) -> int:
    """Return the limit because of which no key has moved, or 0."""
    obstacle = 0
    for moved, _, limit in outcomes:
        if moved:
            return 0
        obstacle = obstacle or limit
    return obstacle
