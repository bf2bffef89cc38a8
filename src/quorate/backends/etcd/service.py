"""etcd as a service, over its gRPC interface.

Keys, revisions and transactions are those of etcd. A session is a lease with the same id.

All sessions of a client share one connection to one member. A thread, the *keeper*, renews the leases. If the member
does not answer or has no leader, the keeper asks all members at once and uses the first that answers.
"""

from __future__ import annotations

import functools
import math
import queue
import random
import re
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, final

from quorate.backends.etcd.watch import EtcdWatch, WatchStream
from quorate.backends.etcd.wire import CREATE, MOD, Connection, message, range_request, row_of
from quorate.backends.reply import Reply, carry, failed, no_pause, settled
from quorate.backends.service import OWN, Committed, Feed, Found, KeyRow, Use, Write
from quorate.backends.service import Session as ServiceSession
from quorate.backends.tls import context_of
from quorate.backends.urls import ServiceUrl
from quorate.client.capabilities import Capabilities
from quorate.client.flow import Flow
from quorate.client.keys import prefix_end
from quorate.engine.slot import Slot
from quorate.errors import (
    AccessDenied,
    ConfigError,
    Indeterminate,
    LimitExceeded,
    NoQuorum,
    Overloaded,
    QuorateError,
    Rejected,
    SessionLost,
)

__all__ = ["Etcd"]

CAPABILITIES: Final = Capabilities(
    service="etcd", exactly_once=True, watch="every", version=True, transaction_operations=127,
    value_max=1_500_000, ttl_range=(2.0, 9_000_000_000.0), keepalive="thread", same_host_exit=False,
)  # fmt: skip
SOUND: Final = ((3, 4, 31), (3, 5, 13))
"""The first version of each release line without renewals of expired leases (etcd#12528, etcd#15247)."""
RENEW_SHARE: Final = 1 / 5
"""The time between two renewals, as a share of the time to live."""
MARGIN_SHARE: Final = 1 / 10
"""The margin for different clock speeds, as a share of the time to live."""
SILENCE_SHARE: Final = 1 / 3
"""The time to wait for the answer to a renewal before the client connects again, as a share of the time to live."""
CONNECT_SECONDS: Final = 2.0
"""The time to wait for members when a client connects, or less if a session would be lost."""
OTHERS_SECONDS: Final = 0.05
"""The time to wait for the versions of the other members after the first answer."""
PAUSE_SECONDS: Final = 0.1
"""Seconds between attempts to connect."""
REFUSAL_SECONDS: Final = (1.0, 30.0)
"""The first and the longest pause after a refused login. Checking a password is expensive for the servers."""
PROXY_SECONDS: Final = 0.5
"""The time by which `etcd grpc-proxy` may delay a renewal."""


@final
class _Session:
    """See :class:`~quorate.backends.service.Session`."""

    def __init__(self, service: Etcd, ttl: float, report: Callable[[str], None], use: Use) -> None:
        self.opened: Final[Reply[ServiceSession]] = Reply()
        self.over = False
        self.id = 0
        self.ttl = ttl
        self.watches: Final[set[EtcdWatch]] = set()
        self.report: Final = report
        self._service = service
        self._confirmed = 0.0  # when the last acknowledged renewal was sent
        self._use = use
        self._sent: float | None = None  # when the unanswered renewal was sent
        self._next = 0.0  # when the next renewal is due
        self._closed: Reply[None] | None = None

    @property
    def deadline(self) -> float:
        # etcd counts from the arrival of the renewal, and a new leader restarts the time.
        return self._confirmed + self.ttl * (1 - MARGIN_SHARE)

    def soon(self, call: Callable[[], Any]) -> None:
        """Call in the thread of the connection."""
        self._service.soon(call)

    # Renewal, called by the keeper

    def renew(self, connection: Connection, now: float) -> float:
        """Open or renew the lease if it is due. Return when to call again."""
        if now < self._next:
            return self._next
        if (sent := self._sent) is not None:
            if now - sent > max(self.ttl * SILENCE_SHARE, PROXY_SECONDS):
                connection.fail(f"etcd at {connection.address} has not answered for {now - sent:.1f} s")
        elif self._use is Use.READING:
            # Without a lease, only a read shows whether the member still answers.
            if not self.opened.set(self) and not self._service.has_leases:
                self._sent = now
                self._service.probe(connection).then(self._probed)
        elif self.id:
            self._sent = now
            connection.renew(self.id).then(lambda reply: self._renewed(reply, now))
        else:
            lease = random.getrandbits(62) | 1
            request = message["LeaseGrantRequest"](TTL=max(math.ceil(self.ttl), 1), ID=lease)
            # If the answer is lost, the client requests another lease. The first one has no keys and expires.
            connection.ask("Lease/LeaseGrant", request).then(lambda reply: self._granted(reply, now))
        self._next = now + self.ttl * RENEW_SHARE
        return self._next

    def renew_at_once(self) -> None:
        """Renew at once, because there is a new connection."""
        self._sent = None
        self._next = 0.0

    def _granted(self, reply: Reply[Any], sent: float) -> None:
        if isinstance(reply.error, (NoQuorum, Indeterminate)):
            self._next = 0.0
            return
        if reply.error is not None:
            self.opened.fail(reply.error)
            self.close()
            return
        lease = reply.wait()
        if self.id or self.over:
            return  # a late answer
        self.id, self._confirmed = lease.ID, sent
        if self.ttl < 1 or math.ceil(self.ttl) < lease.TTL:
            self._service.least_ttl = float(lease.TTL)
            self.opened.fail(
                LimitExceeded(
                    f"etcd keeps leases for {lease.TTL} s at least, and {self.ttl:g} s were asked for; choose a longer "
                    "lease, or a shorter --election-timeout of the servers"
                )
            )
            self.close()
            return
        self.ttl = float(lease.TTL)
        self.opened.set(self)

    def _probed(self, reply: Reply[Any]) -> None:
        self._sent = None

    def _renewed(self, reply: Reply[int], sent: float) -> None:
        self._sent = None
        if reply.error is not None:
            return  # the keeper connects again
        remaining = reply.wait()
        if remaining <= 0:
            self.lose()
        else:  # a proxy that could not renew the lease answers with the rest of its time
            self._confirmed = max(self._confirmed, sent - max(self.ttl - remaining, 0.0))

    def lose(self) -> None:
        """Handle the end of the lease."""
        if not self.over:
            self.close()
            self.report("lost")

    def close(self) -> Reply[None]:
        if self._closed is None:
            self.over = True
            self._closed = Reply()
            self._service.end(self, self._closed)
            for watch in list(self.watches):
                watch.end()
        return self._closed

    # Reading

    def _ask(self, method: str, request: Any) -> Reply[Any]:
        if self.over:
            return failed(SessionLost("the etcd session is over", outcome=Indeterminate("it may have been done")))
        return self._service.ask(method, request)

    def get(self, keys: Sequence[bytes], *, fresh: bool, stamped: bool = False) -> Reply[Found]:
        return carry(self._get(keys, fresh or not keys), no_pause)

    def _get(self, keys: Sequence[bytes], fresh: bool) -> Flow[Found]:
        requests = [message["RangeRequest"](key=key) for key in keys or [self._service.absent]]
        answers, revision = yield from self._read(requests, fresh)
        return Found(_in_order(keys, [kv for answer in answers for kv in answer.kvs]), revision)

    def range(self, start: bytes, end: bytes, *, limit: int, fresh: bool, keys_only: bool = False) -> Reply[Found]:
        if end and start >= end:
            return self.get((), fresh=True)  # etcd denies an empty range to users with limited rights
        return carry(self._range(range_request(start, end, limit=limit, keys_only=keys_only), fresh), no_pause)

    def deletable(self, start: bytes, end: bytes, limit: int) -> Reply[Found]:
        return self.range(start, end, limit=limit, fresh=True, keys_only=True)

    def _range(self, request: Any, fresh: bool) -> Flow[Found]:
        (answer,), revision = yield from self._read([request], fresh)
        return Found([row_of(kv) for kv in answer.kvs], revision, answer.more)

    def _read(self, requests: list[Any], fresh: bool) -> Flow[tuple[list[Any], int]]:
        """Return the answers to range requests, and their revision."""
        if fresh and len(requests) == 1:
            answer = yield self._ask("KV/Range", requests[0])
            return [answer], answer.header.revision
        # A local read is always a transaction. A proxy would answer it from a cache that misses the end of a lease.
        transaction = message["TxnRequest"]()
        for request in requests:
            transaction.success.add(request_range=request).request_range.serializable = not fresh
        answer = yield self._ask("KV/Txn", transaction)
        if not fresh and answer.header.revision < self._service.revision:
            return (yield from self._read(requests, True))  # this member does not have the client's last write yet
        return [response.response_range for response in answer.responses], answer.header.revision

    # Writing

    def commit(
        self, expected: Sequence[KeyRow], writes: Sequence[Write], look: tuple[bytes, bytes] | None = None
    ) -> Reply[Committed]:
        guards = {row.key: row for row in expected}
        request = message["TxnRequest"]()
        for row in expected:
            if row.exists:
                request.compare.add(key=row.key, target=MOD, mod_revision=row.mod_revision)
            else:
                request.compare.add(key=row.key, target=CREATE, create_revision=0)
        is_large = len(writes) > CAPABILITIES.transaction_operations
        singles = [write for write in writes if write.span is None] if is_large else writes
        for write in singles:
            operation = request.success.add()
            if write.value is None:
                operation.request_delete_range.key = write.key
            else:
                put = operation.request_put
                put.key, put.value = write.key, write.value
                put.lease = self.id if write.owned else 0
                put.prev_kv = write.key not in guards and not write.unique
        if is_large:
            for span in {write.span for write in writes if write.span is not None}:
                for start, end in _without_prefix(*span, self._service.own):
                    request.success.add(request_delete_range={"key": start or b"\0", "range_end": end or b"\0"})
        if look is not None:
            request.success.add(request_range=range_request(*look))
        reply: Reply[Committed] = Reply()

        def take(answered: Reply[Any]) -> None:
            if answered.error is not None:
                reply.fail(answered.error)
                return
            answer = answered.wait()
            if not answer.succeeded:
                reply.set(Committed(0))
                return
            revision = answer.header.revision
            self._service.revision = max(self._service.revision, revision)
            rows = []
            responses = iter(answer.responses)
            for write in writes:
                previous = None if is_large and write.span else next(responses).response_put.prev_kv
                before = guards.get(write.key) or (write.before if write.unique else None)
                rows.append(self._written(write, before, previous, revision))
            seen = None if look is None else tuple(map(row_of, answer.responses[-1].response_range.kvs))
            reply.set(Committed(revision, tuple(rows), seen))

        self._ask("KV/Txn", request).then(take)
        return reply

    def _written(self, write: Write, before: KeyRow | None, previous: Any, revision: int) -> KeyRow:
        """Return the row after a write. ``previous`` is etcd's previous row, if it was requested."""
        if write.value is None:
            return KeyRow(write.key)
        created, version = (
            (previous.create_revision, previous.version) if before is None else (before.create_revision, before.version)
        )
        return KeyRow(write.key, write.value, created or revision, revision, version + 1, self.id if write.owned else 0)

    # Watching

    def watch(self, start: bytes, end: bytes, after: int, feed: Feed) -> Callable[[], None]:
        watch = EtcdWatch(self._service, self.watches, start, end, after, feed)
        if self.over:
            watch.end()
        else:
            watch.begin()
        return watch.stop


def _without_prefix(start: bytes, end: bytes, prefix: bytes) -> list[tuple[bytes, bytes]]:
    """Return the parts of a range that lie before and after the keys with a prefix."""
    parts = [(start, min(end or prefix, prefix)), (max(start, prefix_end(prefix)), end)]
    return [(first, last) for first, last in parts if not last or first < last]


def _in_order(keys: Sequence[bytes], kvs: Iterable[Any]) -> list[KeyRow]:
    """Return a row for each key."""
    rows = {kv.key: row_of(kv) for kv in kvs}
    return [rows.get(key) or KeyRow(key) for key in keys]


@final
class Etcd:
    """See :class:`~quorate.backends.service.Service`."""

    reads_in_session = False
    page_rows = 0

    def __init__(self, url: ServiceUrl) -> None:
        self.url: Final = url
        self.own: Final = url.namespace.encode() + OWN
        self.absent: Final = self.own + b"absent"  # a key that every user of the namespace may read
        self.least_ttl = 0.0
        self.watch_stream: WatchStream | None = None
        self.revision = 0  # of the latest write of this client
        self._context: Final = context_of(url)
        if self._context is not None:
            self._context.set_alpn_protocols(["h2"])
        self._connection: Connection | None = None
        self._refusal: QuorateError | None = None  # why the servers refused the last login
        self._refusal_seconds = 0.0
        self._refused_until = 0.0
        self._sessions: dict[_Session, None] = {}
        self._ending: dict[_Session, tuple[Reply[None], float]] = {}  # leases to revoke, and when they have expired
        self._suspended = False
        self._trouble = ""
        self._over = False
        self._signals: queue.SimpleQueue[None] = queue.SimpleQueue()  # a value wakes the keeper
        self._starts = Slot(True)  # taken by the call that starts the keeper

    @property
    def capabilities(self) -> Capabilities:
        return CAPABILITIES

    @property
    def trouble(self) -> str:
        return self._trouble

    @property
    def is_connected(self) -> bool:
        """Whether requests can be sent."""
        connection = self._connection
        return connection is not None and not connection.why

    @property
    def has_leases(self) -> bool:
        """Whether any session is being renewed."""
        return any(session.id for session in list(self._sessions))

    def open(
        self, ttl: float, label: str, report: Callable[[str], None], use: Use = Use.SHARED
    ) -> Reply[ServiceSession]:
        session = _Session(self, ttl, report, use)
        self._sessions[session] = None
        self._wake()
        if self._starts.take():
            threading.Thread(target=self._keep, name="quorate-etcd", daemon=True).start()
        return session.opened

    def ask(self, method: str, request: Any) -> Reply[Any]:
        """Send a request, if there is a connection."""
        connection = self._connection
        if connection is None or connection.why:
            return failed(NoQuorum(f"no server of {self.url.shown} can be reached: {self._trouble}"))
        return connection.ask(method, request)

    def soon(self, call: Callable[[], Any]) -> None:
        """Call in the thread that receives the answers, or at once without a connection."""
        connection = self._connection
        if connection is None:
            call()
        else:
            connection.soon(call)

    def probe(self, connection: Connection) -> Reply[Any]:
        """Send a read that only a voting member with a leader answers."""
        return connection.ask("KV/Range", message["RangeRequest"](key=self.absent))

    def end(self, session: _Session, ended: Reply[None]) -> None:
        """Revoke the lease of a session now, or as soon as there is a connection."""
        self._sessions.pop(session, None)
        if not session.id:
            ended.set(None)
            return
        self._ending[session] = ended, time.monotonic() + session.ttl
        self._revoke(session)

    def _revoke(self, session: _Session) -> None:
        def take(answered: Reply[Any]) -> None:
            if not isinstance(answered.error, (NoQuorum, Indeterminate)):
                self._ending.pop(session, None)
                ended.set(None)

        found = self._ending.get(session)
        if found is not None:
            ended, until = found
            if time.monotonic() >= until:
                self._ending.pop(session, None)  # it has expired
                ended.set(None)
            else:
                self.ask("Lease/LeaseRevoke", message["LeaseRevokeRequest"](ID=session.id)).then(take)

    def status(self) -> Reply[dict[str, Any]]:
        connection = self._connection
        return settled(
            {
                "service": "etcd",
                "version": "" if connection is None else connection.version,
                "servers": [f"{host}:{port}" for host, port in self.url.hosts],
                "connected": self.is_connected,
            }
        )

    def close(self) -> None:
        self._over = True
        self._wake()

    # The keeper

    def _wake(self) -> None:
        self._signals.put(None)

    def _wait(self, seconds: float) -> None:
        """Wait for ``seconds`` or until a signal."""
        try:
            self._signals.get(timeout=max(seconds, 0.0))
            while True:
                self._signals.get_nowait()
        except queue.Empty:
            pass

    def _keep(self) -> None:
        while not self._over:
            connection, stream = self._connection, self.watch_stream
            if connection is None or stream is None or connection.why:
                if self._refusal is not None and (pause := self._refused_until - time.monotonic()) > 0:
                    self._refuse(self._refusal)
                    self._wait(pause)
                elif not self._sessions and not self._ending:
                    self._wait(60.0)
                elif not self._connect():
                    time.sleep(PAUSE_SECONDS)
                continue
            now = time.monotonic()
            stream.check(now)
            due = [session.renew(connection, now) for session in list(self._sessions)]
            self._wait(min(due, default=now + 60.0) - now)
        if self._connection is not None:
            self._connection.close()

    def _connect(self) -> bool:
        """Connect to the first member that answers. Return whether one did."""
        old, self._connection, self.watch_stream = self._connection, None, None
        if old is not None:
            self._trouble = old.why
            old.close()
        try:
            connection = self._choose()
        except QuorateError as error:
            self._trouble = str(error)
            if not isinstance(error, NoQuorum):
                first, longest = REFUSAL_SECONDS
                self._refusal, self._refusal_seconds = error, min(max(2 * self._refusal_seconds, first), longest)
                self._refused_until = time.monotonic() + self._refusal_seconds
                self._refuse(error)
            if not self._suspended:
                self._suspended = True
                self._report("suspended")
            return False
        self._trouble = ""
        self._refusal, self._refusal_seconds = None, 0.0
        self.watch_stream = WatchStream(connection)
        self._connection = connection
        for session in list(self._sessions):
            session.renew_at_once()
            for watch in list(session.watches):
                watch.begin()
        for session in list(self._ending):
            self._revoke(session)
        if self._suspended:
            self._suspended = False
            self._report("connected")
        return True

    def _report(self, what: str) -> None:
        for session in list(self._sessions):
            if session.opened.done:
                session.report(what)

    def _refuse(self, error: QuorateError) -> None:
        """Fail all sessions that are being opened, because another attempt to connect would fail too."""
        for session in list(self._sessions):
            if session.opened.fail(error):
                session.close()
            elif not session.id:  # it only reads, and the next read gets the error
                session.lose()

    def _choose(self) -> Connection:
        """Ask all members, and return a connection to the first one with a leader."""
        least = min((session.ttl for session in list(self._sessions)), default=math.inf)
        deadline = time.monotonic() + min(CONNECT_SECONDS, max(least * SILENCE_SHARE, 0.5))
        answers: queue.SimpleQueue[tuple[Connection, Reply[Any]]] = queue.SimpleQueue()
        asked = []
        chosen = None
        trouble = "it has not answered"
        try:
            for host, port in self.url.hosts:
                connection = Connection(host, port, self._context, self._wake)
                asked.append(connection)
                carry(self._greet(connection), no_pause).then(functools.partial(_queued, answers, connection))
            for _ in asked:
                try:
                    left = deadline - time.monotonic() if chosen is None else OTHERS_SECONDS
                    connection, reply = answers.get(timeout=max(left, 0.0))
                except queue.Empty:
                    break
                if isinstance(reply.error, (NoQuorum, Overloaded, Indeterminate)):
                    trouble = str(reply.error)
                    continue
                reply.wait()  # raises a refusal
                chosen = chosen or connection
            if chosen is None:
                raise NoQuorum(trouble)
        except BaseException:
            chosen = None
            raise
        finally:
            for connection in asked:
                if connection is not chosen:
                    connection.close()
        return chosen

    def _check(self, version: str, address: str) -> None:
        """Refuse versions in which two clients can hold a lock."""
        found = tuple(int(part) for part in re.findall(r"\d+", version)[:3])
        sound = next((least for least in SOUND if least[:2] == found[:2]), (3, 4, 31))
        if found < sound and self.url.switch("check_version", True):
            raise ConfigError(
                f"{address} runs etcd {version}, which may renew a lease that has ended (etcd#12528, etcd#15247), so "
                "that two clients hold a lock; upgrade to 3.4.31, 3.5.13 or later, or add check_version=no to the URL"
            )

    def _greet(self, connection: Connection) -> Flow[None]:
        """Log in if the URL has a user, and check that the member can be used."""
        if self.url.user is not None:
            request = message["AuthenticateRequest"](name=self.url.user, password=self.url.password or "")
            try:
                connection.log_in((yield connection.ask("Auth/Authenticate", request)).token)
            except Rejected as error:
                if "not enabled" not in str(error):
                    raise
        try:
            member = yield connection.ask("Maintenance/Status", message["StatusRequest"]())
        except AccessDenied:
            # Some releases show their status only to root (etcd#21466). They are newer than the defects of leases.
            try:
                yield self.probe(connection)
            except Rejected as error:  # by a learner
                raise NoQuorum(f"{connection.address}: {error}") from error
            return
        self._check(member.version, connection.address)
        if not member.leader or member.isLearner:
            raise NoQuorum(f"{connection.address} has no leader, or no vote")
        connection.version = member.version


def _queued(answers: queue.SimpleQueue[Any], connection: Connection, reply: Reply[Any]) -> None:
    answers.put((connection, reply))
