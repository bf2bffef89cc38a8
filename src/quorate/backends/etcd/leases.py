"""Sessions in etcd, which calls them leases, and the *renewer*, a thread that renews them.

If the connected etcd server does not answer or has no leader, the renewer connects to another server.

A leader that wakes from a pause may revoke the leases that have expired by its clock, although its successor has
renewed them. A revocation has no term, so the new leader accepts it (`revokeExpiredLeases` in etcd's `server.go`). But
a former leader can name only leases that it knew. So a session relies on a lease only in the term that granted it:

- A renewal counts only if a linearizable read after it shows that term. The header of the renewal itself does not
  prove that, because etcd fills it before it renews the lease.
- In another term, the session keeps its deadline, takes a new lease, and moves its keys there; see `moves.py`. No
  leader can consider the former lease expired before that deadline. If the move takes longer, the session ends.
"""

from __future__ import annotations

import logging
import math
import os
import queue
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, final

from quorate._process.inherited import DaemonThread, rest_if_forked
from quorate._process.system import lease_clock
from quorate.backends.etcd.channel import MemberChannel
from quorate.backends.etcd.lease_ids import new_session_id, successor_id
from quorate.backends.etcd.members import Members
from quorate.backends.etcd.moves import KeyMover
from quorate.backends.etcd.watch import WatchSet, WatchStream
from quorate.backends.etcd.wire import PROXY_ADVICE, MemberConnection, message
from quorate.backends.layout import Layout
from quorate.backends.reply import Reply, carry, no_pause, settled
from quorate.backends.service import REFUSED, Use
from quorate.client.flow import Flow
from quorate.engine.slot import Slot
from quorate.errors import Indeterminate, LimitExceeded, NoQuorum, QuorateError, SessionLost

__all__ = ["Lease", "LeaseRenewer"]

RENEW_SHARE: Final = 1 / 5
"""The time between two renewals, as a share of the time to live."""
MARGIN_SHARE: Final = 1 / 10
"""The margin for different clock speeds, as a share of the time to live."""
SILENCE_SHARE: Final = 1 / 3
"""The time to wait for the answer to a renewal before the client connects again, as a share of the time to live."""
CONNECT_SECONDS: Final = 2.0
"""The longest wait for the servers when a client connects. With a short lease, the client waits less."""
PAUSE_SECONDS: Final = 0.1
"""Seconds between attempts to connect, or to move keys."""
REFUSAL_SECONDS: Final = (1.0, 30.0)
"""The first and the longest pause after a refused login. Checking a password is expensive for the servers."""
PROXY_SECONDS: Final = 0.5
"""The time by which `etcd grpc-proxy` may delay a renewal."""

_log = logging.getLogger("quorate.backends")


@final
class Lease:
    """The lifetime of a session, with one lease of etcd after the other.

    For ``Use.READING``, etcd is not asked for a lease, and ``id`` stays 0.
    """

    def __init__(self, renewer: LeaseRenewer, ttl: float, report: Callable[[str], None], use: Use) -> None:
        self.opened: Final[Reply[None]] = Reply()
        self.ended: Final[Reply[None]] = Reply()  # set when the client stops using the lease
        self.is_over = False
        self.id = 0  # of the session, and of its first lease
        self.leases: tuple[int, ...] = ()  # the newest is last; there are others until their keys have moved
        self.mover = KeyMover(renewer.layout, 0)
        self.ttl = ttl
        self.report: Final = report
        self._renewer = renewer
        self._confirmed_at = 0.0  # when the last renewal that counts was sent
        self._use = use
        self._term = 0  # etcd's term just before it granted the newest lease
        self._successors = 0  # how many further leases were requested
        self._attempt: Reply[None] = settled(None)  # the latest attempt to open or renew the lease
        self._sent_at = 0.0  # when that attempt sent its latest request
        self._test_read: Reply[Any] | None = None  # if this read succeeds and the renewal hangs, suspect a proxy
        self._next_renewal_at = 0.0  # when the next renewal is due
        self._has_warned = False  # of a move that etcd refuses
        self._closed: Reply[None] | None = None

    @property
    def deadline(self) -> float:
        """See :attr:`quorate.backends.service.Session.deadline`."""
        # etcd never expires the lease before this time. It counts the time to live from the arrival of the renewal,
        # which is later than its sending, and a new leader starts that count again.
        return self._confirmed_at + self.ttl * (1 - MARGIN_SHARE)

    def renew(self, connection: MemberConnection, now: float) -> float:
        """Open or renew the lease if that is due. Return the ``lease_clock()`` time at which to call again."""
        if now < self._next_renewal_at:
            return self._next_renewal_at
        self._next_renewal_at = now + self.ttl * RENEW_SHARE
        if self._attempt.done:
            self._sent_at = now
            if self._use is Use.READING:
                flow = self._probe(connection)
            else:
                flow = self._renew(connection) if self.id else self._open(connection)
            self._attempt = carry(flow, no_pause)
            self._attempt.then(self._finish_attempt)
        elif (silence := now - self._sent_at) > max(self.ttl * SILENCE_SHARE, PROXY_SECONDS):
            if self._test_read is not None and self._test_read.done and self._test_read.error is None:
                self._renewer.warn_of_proxy(connection)
            connection.fail(f"etcd at {connection.address} has not answered for {silence:.1f} s")
        return self._next_renewal_at

    def renew_at_once(self) -> None:
        """Renew at once, because there is a new connection."""
        self._sent_at = lease_clock()
        self._next_renewal_at = 0.0

    def _finish_attempt(self, attempt: Reply[None]) -> None:
        error = attempt.error
        if error is None or self.is_over or self._use is Use.READING:
            return
        if not self.id and not isinstance(error, (NoQuorum, Indeterminate)):
            self.opened.fail(error)
            self.close()
        elif isinstance(error, SessionLost):
            self.lose()
        elif isinstance(error, QuorateError) and not isinstance(error, (*REFUSED, LimitExceeded)):
            self._next_renewal_at = min(self._next_renewal_at, lease_clock() + PAUSE_SECONDS)
            self._renewer.wake()
        elif not self._has_warned:
            self._has_warned = True
            _log.warning("cannot renew a session of etcd, so its locks and keys are about to end: %s", error)

    def _probe(self, connection: MemberConnection) -> Flow[None]:
        """Without a lease, only a read shows whether the member still answers."""
        if not self.opened.set(None) and not self._renewer.has_leases:
            yield self._renewer.members.probe(connection)

    def _read_term(self, connection: MemberConnection) -> Flow[int]:
        self._sent_at = lease_clock()
        return int((yield self._renewer.members.probe(connection)).header.raft_term)

    def _grant(self, connection: MemberConnection, lease: int) -> Reply[Any]:
        """Request a lease. If the answer is lost, the client requests another. The first has no keys and expires."""
        self._sent_at = lease_clock()
        return connection.ask("Lease/LeaseGrant", message["LeaseGrantRequest"](TTL=math.ceil(self.ttl) or 1, ID=lease))

    def _open(self, connection: MemberConnection) -> Flow[None]:
        # The header of the grant may have a later term than the grant itself, so read the term before.
        self._term = yield from self._read_term(connection)
        sent = lease_clock()
        grant = yield self._grant(connection, new_session_id())
        if self.ttl < 1 or math.ceil(self.ttl) < grant.TTL:
            self._renewer.min_ttl = float(grant.TTL)
            self._renewer.revoke([grant.ID], grant.TTL)
            raise LimitExceeded(
                f"etcd keeps leases for {grant.TTL} s at least, but {self.ttl:g} s was requested; choose a longer "
                "lease, or a shorter --election-timeout of the servers"
            )
        self.id, self.leases, self.ttl, self._confirmed_at = grant.ID, (grant.ID,), float(grant.TTL), sent
        self.mover = KeyMover(self._renewer.layout, self.id)
        self.opened.set(None)

    def _renew(self, connection: MemberConnection) -> Flow[None]:
        while not self.is_over:
            self._sent_at = sent = lease_clock()
            renewal = connection.renew(self.leases[-1])
            is_in_doubt = connection.has_user and self._renewer.is_renewal_untested
            self._test_read = self._renewer.members.probe(connection) if is_in_doubt else None
            remaining = yield renewal
            self._renewer.is_renewal_untested = False
            if remaining <= 0:
                raise SessionLost("etcd has ended the session")
            term = yield from self._read_term(connection)
            if term == self._term and len(self.leases) == 1:
                # A proxy that could not renew the lease answers with less than the full time to live. Backdate the
                # renewal by the difference.
                self._confirmed_at = max(self._confirmed_at, sent - max(self.ttl - remaining, 0.0))
                self._has_warned = False
                return
            yield from self._replace_lease(connection, term)

    def _replace_lease(self, connection: MemberConnection, term: int) -> Flow[None]:
        """Move the keys to a lease of this term, and revoke the former leases."""

        def ask(method: str, request: Any) -> Reply[Any]:
            self._sent_at = lease_clock()  # a long move is not a silence
            return connection.ask(method, request)

        if term != self._term:
            self._successors += 1
            grant = yield self._grant(connection, successor_id(self.id, self._successors))
            self.leases, self._term = (*self.leases, grant.ID), term
        if self.is_over:  # close() may have missed the new lease, which has no keys and expires
            return
        *former, newest = self.leases
        yield from self.mover.move(ask, newest)
        self.leases = (newest,)
        self._renewer.revoke(former, self.ttl)

    def lose(self) -> None:
        """Close the lease, and report it as lost."""
        if not self.is_over:
            self.close()
            self.report("lost")

    def close(self) -> Reply[None]:
        """Stop renewing the lease, and revoke it."""
        if self._closed is None:
            self.is_over = True
            self._closed = Reply()
            self._renewer.forget(self)
            self._renewer.revoke(self.leases, self.ttl, self._closed)
            self.ended.set(None)
        return self._closed


@final
class LeaseRenewer:
    """Keeps a client connected to etcd, and renews its leases. The first :meth:`grant` starts its thread."""

    def __init__(self, channel: MemberChannel, members: Members, watches: WatchSet, layout: Layout) -> None:
        self.members: Final = members
        self.layout: Final = layout
        self.min_ttl = 0.0  # see `Service.min_ttl`
        self.is_renewal_untested = True  # until it is known whether the servers answer renewals
        self._channel = channel
        self._watches = watches
        self._process = os.getpid()
        self._refusal: QuorateError | None = None  # why the servers refused the last login
        self._refusal_seconds = 0.0
        self._refused_until = 0.0
        self._leases: dict[Lease, None] = {}
        self._to_revoke: dict[int, tuple[Reply[None], float]] = {}  # leases to revoke, and when they expire anyway
        self._is_suspended = False
        self._is_closed = False
        self._wake_ups: queue.SimpleQueue[None] = queue.SimpleQueue()  # a value wakes the thread
        self._may_start_thread = Slot(True)  # taken by the call that starts the thread

    @property
    def has_leases(self) -> bool:
        """Whether any lease is being renewed."""
        return any(lease.id for lease in list(self._leases))

    def grant(self, ttl: float, report: Callable[[str], None], use: Use) -> Lease:
        """Start to open a lease, and return it at once. Its ``opened`` is set when it is ready."""
        lease = Lease(self, ttl, report, use)
        self._leases[lease] = None
        self.wake()
        if self._may_start_thread.take():
            DaemonThread(self._run_renewals, "quorate-etcd").start()
        return lease

    def warn_of_proxy(self, connection: MemberConnection) -> None:
        """Log a warning, only once, that a proxy seems to block the renewals."""
        if self.is_renewal_untested:
            self.is_renewal_untested = False
            _log.warning(
                "etcd at %s answers reads, but does not renew leases, so locks and sessions expire. %s",
                connection.address,
                PROXY_ADVICE,
            )

    def forget(self, lease: Lease) -> None:
        """Stop renewing a lease."""
        self._leases.pop(lease, None)

    def revoke(self, leases: Sequence[int], ttl: float, ended: Reply[None] | None = None) -> None:
        """Revoke leases now, or as soon as there is a connection. Set ``ended`` when all have ended."""

        def revoke_all() -> Flow[None]:
            replies = []
            for lease in leases:
                replies.append(self._to_revoke.setdefault(lease, (Reply(), time.monotonic() + ttl))[0])
                self._send_revocation(lease)
            for reply in replies:  # noqa: UP028
                yield reply

        carry(revoke_all(), no_pause, ended)

    def _send_revocation(self, lease: int) -> None:
        def handle_answer(answered: Reply[Any]) -> None:
            if not isinstance(answered.error, (NoQuorum, Indeterminate)):
                self._to_revoke.pop(lease, None)
                ended.set(None)

        pending = self._to_revoke.get(lease)
        if pending is not None:
            ended, until = pending
            if time.monotonic() >= until:
                self._to_revoke.pop(lease, None)  # it has expired
                ended.set(None)
            else:
                self._channel.ask("Lease/LeaseRevoke", message["LeaseRevokeRequest"](ID=lease)).then(handle_answer)

    def close(self) -> None:
        """End the thread and its connection. The leases expire."""
        self._is_closed = True
        self.wake()

    def wake(self) -> None:
        """Make the thread check the connection and the leases."""
        self._wake_ups.put(None)

    # In the thread of the renewer

    def _wait(self, seconds: float) -> None:
        """Wait for ``seconds``, or until :meth:`wake` is called."""
        try:
            self._wake_ups.get(timeout=max(seconds, 0))
            while True:
                self._wake_ups.get_nowait()
        except queue.Empty:
            pass

    def _run_renewals(self) -> None:
        while not self._is_closed:
            rest_if_forked(self._process)
            connection, stream = self._channel.connection, self._watches.stream
            if connection is None or stream is None or connection.why:
                if self._refusal is not None and (pause := self._refused_until - time.monotonic()) > 0:
                    self._fail_opening_leases(self._refusal)
                    self._wait(pause)
                elif not self._leases and not self._to_revoke:
                    self._wait(60.0)
                elif not self._connect():
                    time.sleep(PAUSE_SECONDS)
                continue
            stream.check(time.monotonic(), self.members.probe)
            now = lease_clock()
            due = [lease.renew(connection, now) for lease in list(self._leases)]
            self._wait(min(due, default=now + 60.0) - now)
        if self._channel.connection is not None:
            self._channel.connection.close()

    def _connect(self) -> bool:
        """Connect to the first member that answers. Return whether one did."""
        old, self._channel.connection = self._channel.connection, None
        self._watches.stream = None
        if old is not None:
            self._channel.trouble = old.why
            old.close()
        ttl = min((lease.ttl for lease in list(self._leases)), default=math.inf)
        try:
            connection = self.members.connect(min(CONNECT_SECONDS, max(ttl * SILENCE_SHARE, 0.5)), self.wake)
        except QuorateError as error:
            rest_if_forked(self._process)
            self._channel.trouble = str(error)
            if not isinstance(error, NoQuorum):
                first, longest = REFUSAL_SECONDS
                self._refusal, self._refusal_seconds = error, min(max(2 * self._refusal_seconds, first), longest)
                self._refused_until = time.monotonic() + self._refusal_seconds
                self._fail_opening_leases(error)
            if not self._is_suspended:
                self._is_suspended = True
                self._report("suspended")
            return False
        self._channel.trouble = ""
        self._refusal, self._refusal_seconds = None, 0.0
        self._watches.stream = WatchStream(connection)
        self._channel.connection = connection
        for lease in list(self._leases):
            lease.renew_at_once()
        self._watches.resume(lambda: self.members.probe(connection))
        for lease_id in list(self._to_revoke):
            self._send_revocation(lease_id)
        if self._is_suspended:
            self._is_suspended = False
            self._report("connected")
        return True

    def _report(self, event: str) -> None:
        for lease in list(self._leases):
            if lease.opened.done:
                lease.report(event)

    def _fail_opening_leases(self, error: QuorateError) -> None:
        """Fail all leases that are being opened, because another attempt to connect would fail too."""
        for lease in list(self._leases):
            if lease.opened.fail(error):
                lease.close()
            elif not lease.id:  # a read-only session; its next read raises the error
                lease.lose()
