"""Sessions in etcd, which calls them leases, and the *renewer*, a thread that renews them.

If the connected etcd server does not answer or has no leader, the renewer connects to another server.
"""

from __future__ import annotations

import logging
import math
import os
import queue
import secrets
import time
from collections.abc import Callable
from typing import Any, Final, final

from quorate._inherited import DaemonThread, rest_if_forked
from quorate._system import lease_clock
from quorate.backends.etcd.channel import MemberChannel
from quorate.backends.etcd.members import Members
from quorate.backends.etcd.watch import WatchSet, WatchStream
from quorate.backends.etcd.wire import PROXY_ADVICE, MemberConnection, message
from quorate.backends.reply import Reply
from quorate.backends.service import Use
from quorate.engine.queues import get_within
from quorate.engine.slot import Slot
from quorate.errors import Indeterminate, LimitExceeded, NoQuorum, QuorateError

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
"""Seconds between attempts to connect."""
REFUSAL_SECONDS: Final = (1.0, 30.0)
"""The first and the longest pause after a refused login. Checking a password is expensive for the servers."""
PROXY_SECONDS: Final = 0.5
"""The time by which `etcd grpc-proxy` may delay a renewal."""

_log = logging.getLogger("quorate.backends")


@final
class Lease:
    """The lifetime of a session. For ``Use.READING``, etcd is not asked for a lease, and ``id`` stays 0."""

    def __init__(self, renewer: LeaseRenewer, ttl: float, report: Callable[[str], None], use: Use) -> None:
        self.opened: Final[Reply[None]] = Reply()
        self.ended: Final[Reply[None]] = Reply()  # set when the client stops using the lease
        self.is_over = False
        self.id = 0
        self.ttl = ttl
        self.report: Final = report
        self._renewer = renewer
        self._confirmed_at = 0.0  # when the last acknowledged renewal was sent
        self._use = use
        self._sent_at: float | None = None  # when the unanswered renewal was sent
        self._test_read: Reply[Any] | None = None  # if this read succeeds and the renewal hangs, suspect a proxy
        self._next_renewal_at = 0.0  # when the next renewal is due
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
        if (sent := self._sent_at) is not None:
            if now - sent > max(self.ttl * SILENCE_SHARE, PROXY_SECONDS):
                if self._test_read is not None and self._test_read.done and self._test_read.error is None:
                    self._renewer.warn_of_proxy(connection)
                connection.fail(f"etcd at {connection.address} has not answered for {now - sent:.1f} s")
        elif self._use is Use.READING:
            # Without a lease, only a read shows whether the member still answers.
            if not self.opened.set(None) and not self._renewer.has_leases:
                self._sent_at = now
                self._renewer.members.probe(connection).then(self._on_probe_reply)
        elif self.id:
            self._sent_at = now
            connection.renew(self.id).then(lambda reply: self._on_renewal_reply(reply, now))
            is_in_doubt = connection.has_user and self._renewer.is_renewal_untested
            self._test_read = self._renewer.members.probe(connection) if is_in_doubt else None
        else:
            lease_id = secrets.randbits(62) | 1
            request = message["LeaseGrantRequest"](TTL=max(math.ceil(self.ttl), 1), ID=lease_id)
            # If the answer is lost, the client requests another lease. The first one has no keys and expires.
            connection.ask("Lease/LeaseGrant", request).then(lambda reply: self._on_grant_reply(reply, now))
        self._next_renewal_at = now + self.ttl * RENEW_SHARE
        return self._next_renewal_at

    def renew_at_once(self) -> None:
        """Renew at once, because there is a new connection."""
        self._sent_at = None
        self._next_renewal_at = 0.0

    def _on_grant_reply(self, reply: Reply[Any], sent: float) -> None:
        if isinstance(reply.error, (NoQuorum, Indeterminate)):
            self._next_renewal_at = 0.0
            return
        if reply.error is not None:
            self.opened.fail(reply.error)
            self.close()
            return
        grant = reply.wait()
        if self.id or self.is_over:
            return  # a late answer
        self.id, self._confirmed_at = grant.ID, sent
        if self.ttl < 1 or math.ceil(self.ttl) < grant.TTL:
            self._renewer.min_ttl = float(grant.TTL)
            self.opened.fail(
                LimitExceeded(
                    f"etcd keeps leases for {grant.TTL} s at least, but {self.ttl:g} s was requested; choose a longer "
                    "lease, or a shorter --election-timeout of the servers"
                )
            )
            self.close()
            return
        self.ttl = float(grant.TTL)
        self.opened.set(None)

    def _on_probe_reply(self, reply: Reply[Any]) -> None:
        self._sent_at = None

    def _on_renewal_reply(self, reply: Reply[int], sent: float) -> None:
        self._sent_at = None
        if reply.error is not None:
            return  # the renewer connects again
        self._renewer.is_renewal_untested = False
        remaining = reply.wait()
        if remaining <= 0:
            self.lose()
        else:
            # A proxy that could not renew the lease answers with less than the full time to live. Backdate the renewal
            # by the difference.
            self._confirmed_at = max(self._confirmed_at, sent - max(self.ttl - remaining, 0.0))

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
            self._renewer.revoke(self, self._closed)
            self.ended.set(None)
        return self._closed


@final
class LeaseRenewer:
    """Keeps a client connected to etcd, and renews its leases. The first :meth:`grant` starts its thread."""

    def __init__(self, channel: MemberChannel, members: Members, watches: WatchSet) -> None:
        self.members: Final = members
        self.min_ttl = 0.0  # see `Service.min_ttl`
        self.is_renewal_untested = True  # until it is known whether the servers answer renewals
        self._channel = channel
        self._watches = watches
        self._process = os.getpid()
        self._refusal: QuorateError | None = None  # why the servers refused the last login
        self._refusal_seconds = 0.0
        self._refused_until = 0.0
        self._leases: dict[Lease, None] = {}
        self._to_revoke: dict[Lease, tuple[Reply[None], float]] = {}  # leases to revoke, and when they expire anyway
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
        self._wake()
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

    def revoke(self, lease: Lease, ended: Reply[None]) -> None:
        """Revoke a lease now, or as soon as there is a connection."""
        self._leases.pop(lease, None)
        if not lease.id:
            ended.set(None)
            return
        self._to_revoke[lease] = ended, time.monotonic() + lease.ttl
        self._send_revocation(lease)

    def _send_revocation(self, lease: Lease) -> None:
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
                self._channel.ask("Lease/LeaseRevoke", message["LeaseRevokeRequest"](ID=lease.id)).then(handle_answer)

    def close(self) -> None:
        """End the thread and its connection. The leases expire."""
        self._is_closed = True
        self._wake()

    # In the thread of the renewer

    def _wake(self) -> None:
        self._wake_ups.put(None)

    def _wait(self, seconds: float) -> None:
        """Wait for ``seconds``, or until :meth:`_wake` is called."""
        try:
            get_within(self._wake_ups, seconds)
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
            connection = self.members.connect(min(CONNECT_SECONDS, max(ttl * SILENCE_SHARE, 0.5)), self._wake)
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
        self._watches.resume()
        for lease in list(self._to_revoke):
            self._send_revocation(lease)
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
