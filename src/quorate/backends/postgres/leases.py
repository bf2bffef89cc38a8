"""Leases, which are the sessions of PostgreSQL, and the *supervisor*, which renews its own and ends expired ones.

No server process ends a session, and no wall clock does. A session's row counts its renewals. Every client looks at
all rows, and ends a session whose count has stood still for a whole lease, on that client's monotonic clock and in one
run of the server. The last renewal was sent before the client first saw its count, so the holder has given up by then.

A client measures its own leases with ``lease_clock``, which includes the time for which its machine sleeps. It measures
its waits for other clients' leases without that time.

A program that only tries a lock would exit before it has watched a dead holder's session for a whole lease. So it keeps
waiting if the holder is *overdue*: by the server's time of day, the holder's last renewal is more than a lease ago. If
that clock is wrong, the program only waits for the next renewal.

Only the thread of the client's loop uses this file, except where a method says otherwise.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import secrets
import time
from collections.abc import Callable, Collection, Iterable
from typing import Final, NamedTuple, final

from quorate._system import lease_clock
from quorate.backends.postgres.channel import StatementChannel
from quorate.backends.postgres.thread import LoopThread, wait_until_set
from quorate.backends.service import KeyRow
from quorate.errors import AccessDenied, LimitExceeded, QuorateError, Unreachable

__all__ = ["PAUSE_SECONDS", "TTL_MIN", "Lease", "LeaseSupervisor"]

TTL_MIN: Final = 0.5
RENEW_SHARE: Final = 1 / 5
"""The time between two renewals, as a share of the time to live."""
MARGIN_SHARE: Final = 1 / 10
"""The margin for different clock speeds, as a share of the time to live."""
SILENCE_SHARE: Final = 1 / 3
"""The time to wait for a renewal before the client connects again, as a share of the time to live."""
LOOK_SECONDS: Final = (0.5, 5.0)
"""The shortest and the longest time between two looks at all sessions."""
LOOKS_PER_SECOND: Final = 50
"""With many sessions, each client looks less often. The first one that notices a death is enough."""
PAUSE_SECONDS: Final = 0.1
REFUSAL_SECONDS: Final = 1.0
"""The pause after an error that is not an outage, such as a wrong password."""
IDLE_SECONDS: Final = 30.0
"""How long a connection stays open without a statement."""

_OPEN: Final = "CALL {schema}.quorate_kv_open($1, $2, $3, $4, $5, NULL, NULL)"
_RENEW: Final = "CALL {schema}.quorate_kv_renew($1, $2, $3, NULL, NULL)"
_END: Final = "CALL {schema}.quorate_kv_end($1, $2, $3, $4, NULL)"
_COUNT_DOWN: Final = "CALL {schema}.quorate_kv_count_down($1, $2, $3, NULL)"

_log = logging.getLogger("quorate.backends")


@final
class Lease:
    """The lifetime of a session. One that only reads has no row, and its ``id`` is 0. Any thread may read it."""

    def __init__(self, id: int, ttl: float, sent: float, report: Callable[[str], None]) -> None:
        self.id: Final = id
        self.ttl: Final = ttl
        self.report: Final = report
        self.confirmed = sent
        """When the last acknowledged renewal was sent."""
        self.is_over = False

    @property
    def deadline(self) -> float:
        """See :attr:`quorate.backends.service.Session.deadline`."""
        return self.confirmed + self.ttl * (1 - MARGIN_SHARE)

    @property
    def due(self) -> float:
        """The time of the next renewal."""
        return self.confirmed + self.ttl * RENEW_SHARE if self.id else math.inf


class _Sighting(NamedTuple):
    """The renewals of another client's session, and when it has expired if they stay the same."""

    renewals: int
    expires: float
    was_renewed: bool
    """Whether this client has seen a renewal in this run."""


@final
class LeaseSupervisor:
    """Keeps the leases of one client. ``looked`` is called after each contact, ``ended`` with each ended lease."""

    def __init__(
        self, thread: LoopThread, channel: StatementChannel, looked: Callable[[], None], ended: Callable[[Lease], None]
    ) -> None:
        self.is_connected = False
        self._thread = thread
        self._channel = channel
        self._looked = looked
        self._ended = ended
        self._leases: set[Lease] = set()
        self._abandoned: set[int] = set()
        """Sessions of this client that could not be ended yet."""
        self._sightings: dict[int, _Sighting] = {}
        self._sighted_at = 0.0
        self._overdue: set[int] = set()
        self._wake = asyncio.Event()
        self._keeping: asyncio.Task[None] | None = None
        self._tidying: asyncio.Task[None] | None = None
        self._may_tidy = True
        self._is_counted_down = False

    def follow(self, has_lost: bool) -> None:
        """Begin with a new run of the server."""
        self._sightings, self._may_tidy, self._is_counted_down = {}, True, False
        for lease in [lease for lease in self._leases if lease.id and has_lost]:
            self._lose(lease)  # its keys may differ from what its owner believes
        self._wake.set()

    # Own sessions

    async def open(self, ttl: float, label: str, report: Callable[[str], None], *, has_row: bool) -> Lease:
        """Return a new lease. Wait for the database without a timeout."""
        if ttl < TTL_MIN:
            raise LimitExceeded(f"a lease of {ttl:g} s is too short; choose a longer lease, of at least {TTL_MIN:g} s")
        while True:
            try:
                await self._channel.attached()
                lease = Lease(secrets.randbits(62) | 1 if has_row else 0, ttl, lease_clock(), report)
                if not has_row or await self._insert(lease, label):
                    break
            except Unreachable:  # a row without keys may be left, and expires
                await asyncio.sleep(PAUSE_SECONDS)
        self._report(is_connected=True)
        self._leases.add(lease)
        self._thread.deliver(report, "connected")  # which also ends the state that a lost session has left
        self._keeping = self._keeping or self._thread.start(self._keep())
        self._wake.set()
        return lease

    async def _insert(self, lease: Lease, label: str) -> bool:
        ttl_ms = min(math.ceil(lease.ttl * 1000), 2**31 - 1)
        text = label.encode("ascii", "backslashreplace").decode().replace("\0", "")  # valid in every encoding
        [(_, max_lease_ms)] = await self._channel.fetch(_OPEN, lambda: (lease.id, ttl_ms, text))
        if ttl_ms > max_lease_ms:
            raise LimitExceeded(
                f"the database {self._channel.url.shown} allows leases of at most {max_lease_ms / 1000:g} s, but "
                f"{lease.ttl:g} s was requested; choose a shorter lease, or raise max_lease_ms in quorate_kv_head"
            )
        return lease_clock() < lease.deadline  # otherwise the statement has waited too long

    async def close(self, lease: Lease) -> None:
        """End a lease. If the database is away until its deadline, return, and end it later."""
        self._forget(lease)
        while lease.id in self._abandoned:
            with contextlib.suppress(QuorateError):
                return await self._end(lease.id, None)
            if lease_clock() >= lease.deadline:
                return None
            await asyncio.sleep(PAUSE_SECONDS)
        return None

    def _forget(self, lease: Lease) -> None:
        lease.is_over = True
        if lease in self._leases:
            self._leases.remove(lease)
            self._abandoned.update([lease.id] if lease.id else [])
            self._ended(lease)

    def _lose(self, lease: Lease) -> None:
        self._forget(lease)
        self._thread.deliver(lease.report, "lost")

    async def _end(self, session: int, renewals: int | None) -> None:
        sighting = self._sightings.get(session)

        def arguments() -> tuple[int, int | None]:
            if renewals is not None and self._sightings.get(session) is not sighting:
                raise Unreachable("the session was renewed, or the server has changed")
            return session, renewals

        await self._channel.fetch(_END, arguments, is_commit=True)
        self._abandoned.discard(session)
        self._sightings.pop(session, None)
        self._looked()

    # The supervisor's round

    async def _keep(self) -> None:
        while True:
            seconds = None
            if self._leases or self._abandoned:
                try:
                    seconds = await self._renew()
                except QuorateError as error:
                    self._channel.trouble = str(error)
                    self._report(is_connected=False)
                    await asyncio.sleep(PAUSE_SECONDS if isinstance(error, Unreachable) else REFUSAL_SECONDS)
                    continue
            await wait_until_set(self._wake, seconds)

    async def _renew(self) -> float:
        """Renew the leases if one is due, and look at all sessions. Return the seconds until the next round."""
        renewed: list[Lease] = []
        sent = 0.0

        def arguments() -> tuple[list[int]]:
            nonlocal sent
            sent = lease_clock()
            for lease in [lease for lease in self._leases if lease.id and lease.deadline <= sent]:
                self._lose(lease)  # a renewal would tell others that it is alive
            is_due = any(lease.due - lease.ttl * RENEW_SHARE / 4 <= sent for lease in self._leases)
            renewed[:] = [lease for lease in self._leases if lease.id and is_due]
            return ([lease.id for lease in renewed],)

        shortest = min((lease.ttl for lease in self._leases), default=math.inf)
        [(_, rows)] = await self._channel.fetch(_RENEW, arguments, urgent_seconds=max(shortest * SILENCE_SHARE, 1.0))
        now, answered = time.monotonic(), lease_clock()
        sessions = {session: (renewals, ttl_ms) for session, renewals, ttl_ms, _ in rows}
        self._overdue = {session for session, _, _, is_overdue in rows if is_overdue}
        for lease in renewed:
            # After its deadline, a session may have been ended by a server that this one does not know of.
            if lease.id in sessions and answered < lease.deadline:
                lease.confirmed = sent
            elif not lease.is_over:
                self._lose(lease)
        self._report(is_connected=True)
        self._looked()
        self._channel.database.close_idle(IDLE_SECONDS)
        self._abandoned.intersection_update(sessions)
        self._sight(sessions, now)
        expiries = [sighting.expires for sighting in self._sightings.values()] if self._may_tidy else []
        is_untidy = self._abandoned or not self._is_counted_down or min(expiries, default=math.inf) <= now
        if is_untidy and self._may_tidy and (self._tidying is None or self._tidying.done()):
            self._tidying = self._thread.start(self._tidy())
        look = min(max(len(sessions) / LOOKS_PER_SECOND, LOOK_SECONDS[0]), LOOK_SECONDS[1])
        renewals = (lease.due - answered for lease in self._leases)
        return min([look, *renewals, *(at - now for at in expiries if at > now)])

    def _report(self, *, is_connected: bool) -> None:
        if is_connected != self.is_connected:
            self.is_connected = is_connected
            for lease in list(self._leases):
                self._thread.deliver(lease.report, "connected" if is_connected else "suspended")
        if is_connected:
            self._channel.trouble = ""

    # What others have left

    def doubts(self, row: KeyRow) -> bool:
        """Return whether the first entry of a permit may not hold it. Any thread may call this.

        An old entry may be back from the past, after its owner has given it up. A new one waits for its grant.
        """
        channel, sighting = self._channel, self._sightings.get(row.session)
        if channel.head is None or channel.withheld_until < time.monotonic():
            return False
        if row.create_revision >= channel.head.era:
            return True
        is_own = any(lease.id == row.session and lease_clock() < lease.deadline for lease in self._leases.copy())
        return not is_own and not (sighting is not None and sighting.was_renewed)

    async def outlast(self, sessions: Iterable[int]) -> None:
        """Wait until each session has been renewed or has ended, as far as this client can bring that about."""
        started = time.monotonic()
        while self._sighted_at < started and self.is_connected:
            await asyncio.sleep(PAUSE_SECONDS)
        await self._outlast(sessions)

    async def overdue(self) -> set[int]:
        """Return the sessions that were overdue at the last look, or none during an outage."""
        while not self._sighted_at and self.is_connected:
            await asyncio.sleep(PAUSE_SECONDS / 10)
        return self._overdue if self.is_connected else set()

    async def outlast_overdue(self, sessions: Collection[int]) -> bool:
        """Outlast those of the sessions that are overdue. Return whether one of the sessions has ended."""
        await self._outlast(self._overdue.intersection(sessions))
        return any(session not in self._sightings for session in sessions)

    async def _outlast(self, sessions: Iterable[int]) -> None:
        for session, seen in [(session, self._sightings.get(session)) for session in sessions]:
            while seen and self._sightings.get(session) is seen and self.is_connected and self._may_tidy:
                if time.monotonic() > seen.expires + self._channel.url.timeout:
                    return  # the database refuses to end it
                await asyncio.sleep(PAUSE_SECONDS)

    def _sight(self, sessions: dict[int, tuple[int, int]], now: float) -> None:
        sightings = {}
        for session, (renewals, ttl_ms) in sessions.items():
            sighting = self._sightings.get(session)
            if sighting is None or sighting.renewals != renewals:
                sighting = _Sighting(renewals, now + ttl_ms / 1000, was_renewed=sighting is not None)
            sightings[session] = sighting
        self._sightings, self._sighted_at = sightings, now

    async def _tidy(self) -> None:
        """End dead sessions, and record how long grants are still withheld. Renewals do not wait for this."""
        channel = self._channel
        try:
            for session in list(self._abandoned):
                await self._end(session, None)
            for session in list(self._sightings):
                sighting = self._sightings.get(session)
                if sighting is not None and sighting.expires <= time.monotonic():
                    await self._end(session, sighting.renewals)
            head, is_over = channel.head, channel.withheld_until <= time.monotonic()
            if not self._is_counted_down and head is not None and head.withheld_ms:
                await channel.fetch(
                    _COUNT_DOWN, lambda: (max(math.ceil((channel.withheld_until - time.monotonic()) * 1000), 0),)
                )
            self._is_counted_down = is_over and head is channel.head
        except AccessDenied:
            self._may_tidy = False  # this role only reads
        except QuorateError as error:
            _log.debug("dead sessions are ended later: %s", error)
