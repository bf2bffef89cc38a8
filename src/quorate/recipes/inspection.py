"""What operators ask about any permit: who holds it, who waits for it, and taking it away from its holder."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from quorate.client.flow import Flow
from quorate.client.outcomes import checked
from quorate.errors import InvalidArgument, LockBusy, QuorateError, Rejected
from quorate.limits import LABEL_BYTES_MAX
from quorate.recipes.context import RecipeContext, TaskRunner
from quorate.recipes.options import PermitOptions
from quorate.recipes.permits import wall_ms
from quorate.store import commands
from quorate.store.views import SessionView, Status

__all__ = ["CLAIMS_MAX", "LISTED_MAX", "AsyncInspection", "Claim", "claims", "force_release", "refusal"]

CLAIMS_MAX: Final = 100
"""Places of a queue that one query shows by default."""
LISTED_MAX: Final = 16_384
"""Places of a queue that a node puts into one answer."""
NAMED_MAX: Final = 3
"""Holders that an error message names."""
TIME_MAX_MS: Final = 253_402_300_799_999
"""The end of the year 9999, the last that datetime can show. Old data may have any time that a client sent."""


@dataclass(frozen=True)
class Claim:
    """A holder of a lock, or a process that waits for it.

    ``session`` owns the place, and ``label`` describes its client. ``token`` is 0 for a waiter. ``since`` is the time
    of the grant or of the request, by the clock of a client. ``units`` is the part of the capacity, and ``value`` the
    value of a leader. ``full_lease`` says that the place outlives its process.
    """

    session: int
    label: str
    token: int
    since: datetime
    waiting: bool
    units: int = 1
    value: bytes = b""
    full_lease: bool = False

    def __str__(self) -> str:
        client = f"{self.label!r}, session {self.session}" if self.label else f"session {self.session}"
        return f"{client}, {'waiting' if self.waiting else 'holding'} since {self.since:%Y-%m-%d %H:%M:%S}Z"


def claims(
    context: RecipeContext, name: bytes, timeout: float, limit: int = CLAIMS_MAX, *, waiters: bool = True, skip: int = 0
) -> Flow[list[Claim]]:
    """Return up to ``limit`` holders, then waiters in their order, after the first ``skip``. It is linearizable."""
    permit = yield from context.backend.permit(name, min(skip + limit, LISTED_MAX), timeout)
    sessions: dict[int, SessionView | None] = {}
    result: list[Claim] = []
    for place in () if permit is None else permit.queue[skip:]:
        if not (place.token or waiters):
            break
        if place.session not in sessions:
            sessions[place.session] = yield from context.backend.session_view(place.session, timeout)
        session = sessions[place.session]
        label = "" if session is None else session.label.decode(errors="replace")
        full_lease = session is not None and session.full_lease
        since = datetime.fromtimestamp(min(place.since_ms, TIME_MAX_MS) / 1000, UTC)
        result.append(
            Claim(place.session, label, place.token, since, not place.token, place.units, place.value, full_lease)
        )
    return result


def refusal(options: PermitOptions) -> Flow[QuorateError]:
    """Return the error for a permit that was not granted in time. It names the holders."""
    try:
        limit = min(options.capacity, CLAIMS_MAX)
        holders = yield from claims(options.context, options.name, options.context.timeout, limit, waiters=False)
    except QuorateError:
        holders = []  # no node can answer, which is the reason
    named = "; ".join(map(str, holders[:NAMED_MAX]))
    return LockBusy(f"{options.label} was not granted in time{f': {named}' if named else ''}", holders=holders)


def force_release(options: PermitOptions, reason: str, token: int | None, timeout: float | None) -> Flow[int]:
    """Take a permit from the holder with this token, or from all. Return how many lost it."""
    if not isinstance(reason, str) or not 0 < len(reason.encode(errors="replace")) <= LABEL_BYTES_MAX:
        raise InvalidArgument(f"invalid reason {reason!r}: expected text of 1 to {LABEL_BYTES_MAX} bytes")
    if token is not None and (isinstance(token, bool) or not isinstance(token, int) or not 0 < token < 1 << 64):
        raise InvalidArgument(f"invalid token {token!r}: expected the positive integer of a grant")
    command = commands.force_release(
        options.name, reason.encode(errors="replace"), token=token or 0, now_ms=wall_ms()
    )  # fmt: skip
    result = yield from options.context.backend.write(command, options.context.seconds(timeout))
    if result.status in (Status.NOT_HELD, Status.NOT_FOUND):
        holder = "nobody holds it" if token is None else f"nobody holds it with the token {token}"
        raise Rejected(f"cannot take {options.label} away: {holder}")
    return checked(result).number


def _claims(options: PermitOptions, waiting: bool, timeout: float | None) -> Flow[list[Claim]]:
    queue = yield from claims(options.context, options.name, options.context.seconds(timeout))
    return [claim for claim in queue if claim.waiting == waiting]


class AsyncInspection:
    """The methods for operators that every handle of a permit has."""

    _options: PermitOptions
    _runner: TaskRunner

    async def holders(self, *, timeout: float | None = None) -> list[Claim]:
        """Ask the cluster who holds it, with label, token and time."""
        return await self._runner.run(_claims(self._options, False, timeout))

    async def waiters(self, *, timeout: float | None = None) -> list[Claim]:
        """Ask the cluster who waits, in order. Holders and waiters together are limited to the first 100."""
        return await self._runner.run(_claims(self._options, True, timeout))

    async def force_release(self, reason: str, token: int | None = None, *, timeout: float | None = None) -> int:
        """Take it from its holders, who get the ``reason`` with LockLost. For operators.

        With ``token`` only that grant is taken. Return how many holders lost it. Raises Rejected if there is no holder.
        """
        return await self._runner.run(force_release(self._options, reason, token, timeout))
