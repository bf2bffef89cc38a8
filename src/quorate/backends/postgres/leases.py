"""Sessions in PostgreSQL, and the *supervisor*, which renews its client's sessions and ends those that have expired.

The clients end expired sessions. Neither the server nor a wall clock decides that. Each session has a row that counts
its renewals, and every client polls all rows. If a count has not changed for a whole lease, the client ends that
session. It measures this time on its monotonic clock, and starts over when the server restarts or is replaced.

This is safe, because the holder counts its lease from the sending of its last renewal. Other clients see the new count
only later. So the holder has given up before any of them ends the session.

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

from quorate._process.system import lease_clock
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
POLL_SECONDS: Final = (0.5, 5.0)
"""The shortest and the longest time between two polls of all sessions."""
POLLS_PER_SECOND: Final = 50
"""The target rate of polls by all clients together. It is enough that one client notices an expired session."""
PAUSE_SECONDS: Final = 0.1
REFUSAL_SECONDS: Final = 1.0
"""The pause after an error that is not an outage, such as a wrong password."""

_OPEN: Final = "CALL {schema}.quorate_kv_open($1, $2, $3, $4, $5, NULL, NULL)"
_RENEW: Final = "CALL {schema}.quorate_kv_renew($1, $2, $3, NULL, NULL)"
_END: Final = "CALL {schema}.quorate_kv_end($1, $2, $3, $4, 0)"
_COUNT_DOWN: Final = "CALL {schema}.quorate_kv_count_down($1, $2, $3, NULL)"

_log = logging.getLogger("quorate.backends")


@final
class Lease:
    """The lifetime of a session. A read-only session has no row, and its ``id`` is 0.

    Any thread may read this object.
    """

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
    """The last renewal count seen for a session, and the time at which the session expires if that count stays."""

    renewals: int
    expires: float
    was_renewed: bool
    """Whether this client has seen the count change since the server last restarted or was replaced."""


class _Poll(NamedTuple):
    revision: int
    sessions: frozenset[int]


@final
class LeaseSupervisor:
    """Renews the leases of one client, and ends the expired sessions of other clients.

    It calls ``on_contact`` after it has polled the sessions or ended one. It calls ``on_lease_end`` with each of the
    client's own leases that ends.
    """

    def __init__(
        self,
        thread: LoopThread,
        channel: StatementChannel,
        on_contact: Callable[[], None],
        on_lease_end: Callable[[Lease], None],
    ) -> None:
        self.is_connected = False
        self._thread = thread
        self._channel = channel
        self._on_contact = on_contact
        self._on_lease_end = on_lease_end
        self._leases: set[Lease] = set()
        self._abandoned: set[int] = set()
        """Sessions of this client that could not be ended yet."""
        self._sightings: dict[int, _Sighting] = {}
        self._first_poll: _Poll | None = None
        """What the database had when this client first polled its current server."""
        self._polled_at = 0.0
        self._overdue: set[int] = set()
        self._wake = asyncio.Event()
        self._renewal_task: asyncio.Task[None] | None = None
        self._tidy_task: asyncio.Task[None] | None = None
        self._may_tidy = True
        self._is_counted_down = False

    def follow(self, has_lost: bool) -> None:
        """Start over after the server has restarted or was replaced. ``has_lost`` says whether it has lost commits."""
        self._sightings, self._may_tidy, self._is_counted_down = {}, True, False
        self._first_poll = None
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
            except Unreachable:  # if the row was inserted anyway, it owns no keys and will expire
                await asyncio.sleep(PAUSE_SECONDS)
        self._report(is_connected=True)
        self._leases.add(lease)
        self._thread.deliver(report, "connected")  # this also replaces the "lost" of an earlier session
        self._renewal_task = self._renewal_task or self._thread.start(self._run_renewals())
        self._wake.set()
        return lease

    async def _insert(self, lease: Lease, label: str) -> bool:
        ttl_ms = min(math.ceil(lease.ttl * 1000), 2**31 - 1)
        text = label.encode("ascii", "backslashreplace").decode().replace("\0", "")  # valid in every encoding
        [(_, max_lease_ms)] = await self._channel.write(_OPEN, lambda: (lease.id, ttl_ms, text))
        if ttl_ms > max_lease_ms:
            raise LimitExceeded(
                f"the database {self._channel.url.shown} allows leases of at most {max_lease_ms / 1000:g} s, but "
                f"{lease.ttl:g} s was requested; choose a shorter lease, or raise max_lease_ms in quorate_kv_head"
            )
        return lease_clock() < lease.deadline  # False if the insert took so long that the lease may have expired

    async def close(self, lease: Lease) -> None:
        """End a lease. If the database is still unreachable at the lease's deadline, leave that to :meth:`_tidy`."""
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
            self._on_lease_end(lease)

    def _lose(self, lease: Lease) -> None:
        self._forget(lease)
        self._thread.deliver(lease.report, "lost")

    async def _end(self, session: int, renewals: int | None) -> None:
        sighting = self._sightings.get(session)

        def arguments() -> tuple[int, int | None]:
            if renewals is not None and self._sightings.get(session) is not sighting:
                raise Unreachable("the session was renewed, or the server has changed")
            return session, renewals

        await self._channel.commit(_END, arguments, hint="")
        self._abandoned.discard(session)
        self._sightings.pop(session, None)
        self._on_contact()

    # Renewing and polling

    async def _run_renewals(self) -> None:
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
        """Renew the leases if one is due, and poll all sessions. Return the seconds until the next round."""
        renewed: list[Lease] = []
        sent = 0.0

        def arguments() -> tuple[list[int]]:
            nonlocal sent
            sent = lease_clock()
            for lease in [lease for lease in self._leases if lease.id and lease.deadline <= sent]:
                self._lose(lease)  # past its deadline; a renewal would make it look alive to other clients
            is_due = any(lease.due - lease.ttl * RENEW_SHARE / 4 <= sent for lease in self._leases)
            renewed[:] = [lease for lease in self._leases if lease.id and is_due]
            return ([lease.id for lease in renewed],)

        shortest = min((lease.ttl for lease in self._leases), default=math.inf)
        has_session = any(lease.id for lease in self._leases)
        [(revision, rows)] = await self._channel.fetch(
            _RENEW, arguments, urgent_seconds=max(shortest * SILENCE_SHARE, 1.0), is_renewal=has_session
        )
        now, answered = time.monotonic(), lease_clock()
        sessions = {session: (renewals, ttl_ms) for session, renewals, ttl_ms, _ in rows}
        self._overdue = {session for session, _, _, is_overdue in rows if is_overdue}
        for lease in renewed:
            # Distrust an answer that arrives after the deadline. After a failover, another server may have ended the
            # session without this server knowing.
            if lease.id in sessions and answered < lease.deadline:
                lease.confirmed = sent
            elif not lease.is_over:
                self._lose(lease)
        self._report(is_connected=True)
        self._on_contact()
        self._abandoned.intersection_update(sessions)
        self._first_poll = self._first_poll or _Poll(revision, frozenset(sessions))
        self._update_sightings(sessions, now)
        expiries = [sighting.expires for sighting in self._sightings.values()] if self._may_tidy else []
        is_untidy = self._abandoned or not self._is_counted_down or min(expiries, default=math.inf) <= now
        if is_untidy and self._may_tidy and (self._tidy_task is None or self._tidy_task.done()):
            self._tidy_task = self._thread.start(self._tidy())
        poll_seconds = min(max(len(sessions) / POLLS_PER_SECOND, POLL_SECONDS[0]), POLL_SECONDS[1])
        renewals = (lease.due - answered for lease in self._leases)
        return min([poll_seconds, *renewals, *(at - now for at in expiries if at > now)])

    def _report(self, *, is_connected: bool) -> None:
        if is_connected != self.is_connected:
            self.is_connected = is_connected
            for lease in list(self._leases):
                self._thread.deliver(lease.report, "connected" if is_connected else "suspended")
        if is_connected:
            self._channel.trouble = ""

    # The sessions of other clients

    @property
    def session_count(self) -> int:
        """How many sessions all clients had at the last poll."""
        return len(self._sightings)

    def doubts(self, row: KeyRow) -> bool:
        """Return whether ``row``, the first entry in a permit's queue, might not hold the permit.

        This is possible only while grants are withheld, because the database may have lost commits. An entry from
        before the loss may have reappeared after its owner deleted it. A newer entry is still waiting for its grant.
        Any thread may call this.
        """
        channel = self._channel
        if channel.head is None or channel.withheld_until < time.monotonic():
            return False
        if row.create_revision >= channel.head.era:
            return True
        is_own = any(lease.id == row.session and lease_clock() < lease.deadline for lease in set(self._leases))
        return not is_own and not self.was_renewed(row.session)

    def was_renewed(self, session: int) -> bool:
        """Return whether this client has seen a renewal of a session on this server. Any thread may call this."""
        sighting = self._sightings.get(session)
        return sighting is not None and sighting.was_renewed

    def was_opened(self, session: int, wrote_at: int) -> bool:
        """Return whether a session was opened since this client first polled this server. Any thread may call this.

        ``wrote_at`` is a revision of the session, which tells it from one that had already ended by then.
        """
        first = self._first_poll
        return first is not None and session not in first.sessions and wrote_at > first.revision

    async def outlast(self, sessions: Iterable[int]) -> None:
        """Wait until each session has been renewed or has ended. Give up if this client cannot end sessions now."""
        started = time.monotonic()
        while self._polled_at < started and self.is_connected:
            await asyncio.sleep(PAUSE_SECONDS)
        await self._outlast(sessions)

    async def overdue(self) -> set[int]:
        """Return the sessions that were overdue at the last poll. During an outage, return an empty set."""
        while not self._polled_at and self.is_connected:
            await asyncio.sleep(PAUSE_SECONDS / 10)
        return self._overdue if self.is_connected else set()

    async def outlast_overdue(self, sessions: Collection[int]) -> bool:
        """Wait until each overdue one of ``sessions`` is renewed or ends. Return whether any of them is gone."""
        await self._outlast(self._overdue.intersection(sessions))
        return any(session not in self._sightings for session in sessions)

    async def _outlast(self, sessions: Iterable[int]) -> None:
        await self._await_change(sessions)
        # Readers see the keys of an ended session while its placeholder exists; see quorate_kv_end.
        await self._await_change(session for session in self._sightings if session < 0)

    async def _await_change(self, sessions: Iterable[int]) -> None:
        for session, seen in [(session, self._sightings.get(session)) for session in sessions]:
            while seen and self._sightings.get(session) is seen and self.is_connected and self._may_tidy:
                if time.monotonic() > seen.expires + self._channel.url.timeout:
                    return  # the database refuses to end it
                await asyncio.sleep(PAUSE_SECONDS)

    def _update_sightings(self, sessions: dict[int, tuple[int, int]], now: float) -> None:
        sightings = {}
        for session, (renewals, ttl_ms) in sessions.items():
            sighting = self._sightings.get(session)
            if sighting is None or sighting.renewals != renewals:
                sighting = _Sighting(renewals, now + ttl_ms / 1000, was_renewed=sighting is not None)
            sightings[session] = sighting
        self._sightings, self._polled_at = sightings, now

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
                await channel.write(
                    _COUNT_DOWN, lambda: (max(math.ceil((channel.withheld_until - time.monotonic()) * 1000), 0),)
                )
            self._is_counted_down = is_over and head is channel.head
        except AccessDenied:
            self._may_tidy = False  # this role only reads
        except QuorateError as error:
            _log.debug("dead sessions are ended later: %s", error)
