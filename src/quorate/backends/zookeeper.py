"""ZooKeeper as a service, over kazoo.

zookeeper_names.py stores the keys as nodes.

**Revisions** are ZooKeeper's transaction ids: `czxid` and `mzxid` of a node.

**Guards.** ZooKeeper checks only `dataVersion`, which restarts when a node is deleted and created again. So each
creation also writes a *generation* node, which many keys share, and guards check it too.

**Deadlines.** A follower acknowledges pings without the leader, and reports them to it every half tick. Only an answer
of the leader proves that it keeps the session. So a session sends `sync` every twelfth of its timeout, and its deadline
is a third of the timeout early. Half a tick is at most a quarter of the timeout, because the minimum is two ticks.
"""

from __future__ import annotations

import contextlib
import logging
import re
import socket
import ssl
import threading
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, TypeVar, final

from quorate.backends.reply import Reply, carry, failed
from quorate.backends.service import Committed, Feed, Found, Row, Write
from quorate.backends.service import Session as ServiceSession
from quorate.backends.tls import context_of
from quorate.backends.urls import ServiceUrl
from quorate.backends.zookeeper_names import base_of, children_of, directory_of, path_of, row_of
from quorate.backends.zookeeper_watch import Watch, no_pause
from quorate.backends.zookeeper_wire import CreateContainer, Handler
from quorate.client.capabilities import Capabilities
from quorate.client.flow import Flow
from quorate.errors import (
    AccessDenied,
    ConfigError,
    ConnectionLost,
    Indeterminate,
    LimitExceeded,
    NoQuorum,
    QuorateError,
    Rejected,
    SessionLost,
)

try:
    from kazoo.client import KazooClient
    from kazoo.exceptions import (
        AuthFailedError,
        BadVersionError,
        ConnectionClosedError,
        ConnectionDropped,
        ConnectionLoss,
        KazooException,
        NoAuthError,
        NodeExistsError,
        NoNodeError,
        RolledBackError,
        RuntimeInconsistency,
        SessionExpiredError,
        SessionMovedError,
    )
    from kazoo.protocol.serialization import CheckVersion, Connect, Create, Delete, SetData, Transaction
    from kazoo.protocol.states import KazooState, WatchedEvent
    from kazoo.security import OPEN_ACL_UNSAFE, make_digest_acl
except ImportError as error:
    raise ConfigError("ZooKeeper needs the package kazoo: pip install 'kazoo>=2.11'") from error

__all__ = ["ZooKeeper"]

GENERATIONS: Final = 256
"""Generation nodes of a namespace. With more of them, fewer transactions conflict by chance."""

REQUEST_BYTES: Final = 1_000_000
"""ZooKeeper closes the connection on a request above jute.maxbuffer, which is 1 MiB."""

CAPABILITIES: Final = Capabilities(
    service="zookeeper", exactly_once=True, watch="latest", version=True, transaction_operations=256,
    value_max=REQUEST_BYTES - 10_000, ttl_range=(4.0, 40.0), keepalive="thread", same_host_exit=False,
)  # fmt: skip
RENEWAL_SHARE: Final = 1 / 12
MARGIN_SHARE: Final = 1 / 3
SILENCE_SHARE: Final = 1 / 6
SILENCE_SECONDS: Final = 0.2
"""The time that a server may be silent, as a share of the timeout and as a minimum."""
EPHEMERAL_FLAG: Final = 1
CONTAINER_FLAG: Final = 4
TTL_LEAST: Final = 0.1
"""The shortest timeout to try. No server accepts a shorter one, and connecting takes longer."""

T = TypeVar("T")

_log = logging.getLogger("quorate.backends")
_kazoo_log = logging.getLogger("quorate.backends.kazoo")
_kazoo_log.setLevel(logging.ERROR)  # it warns of each attempt to connect, and the errors of calls have the reason


def _settle(reply: Reply[Any], result: Any, session: _Session) -> None:
    """Settle a reply with the result of kazoo. The calling flow handles kazoo's own exceptions about nodes."""
    error = result.exception
    if error is None:
        reply.set(result.value)
    elif isinstance(error, (SessionExpiredError, ConnectionClosedError)) or session.over:
        reply.fail(SessionLost("the ZooKeeper session is over", outcome=Indeterminate("it may have been done")))
    elif isinstance(error, (ConnectionLoss, SessionMovedError, RuntimeError)):  # see `_read_answer` for RuntimeError
        reply.fail(ConnectionLost("the connection to ZooKeeper ended before the answer came"))
    elif isinstance(error, (NoAuthError, AuthFailedError)):
        reply.fail(AccessDenied(f"ZooKeeper refused the request: {type(error).__name__}; check user and password"))
    else:
        reply.fail(error)


def _too_short(wanted: float, least: float) -> LimitExceeded:
    return LimitExceeded(
        f"ZooKeeper keeps sessions for {least:g} s at least, and {wanted:g} s were asked for; choose a longer lease, "
        "or a smaller minSessionTimeout of the servers"
    )


@final
class _Session:
    """See :class:`~quorate.backends.service.Session`. In ZooKeeper each session has its own connection."""

    def __init__(self, service: ZooKeeper, ttl: float, report: Callable[[str], None]) -> None:
        self.opened: Final[Reply[ServiceSession]] = Reply()
        self.over = False
        self.id = 0
        self.ttl = ttl
        self._wanted = ttl
        self._service = service
        self._report = report
        self._confirmed = 0.0  # when the last request with an answer of the leader was sent
        self._renewing_since: float | None = None  # when the request was sent whose answer is missing
        self._watches: set[Watch] = set()
        self._closed: Reply[None] | None = None
        self.client: Final = service.client(ttl)
        self._handler: Final[Handler] = self.client.handler
        self._invoke = self.client._connection._invoke
        self.client._connection._invoke = self._introduce
        self._read_response = self.client._connection._read_response
        self.client._connection._read_response = self._read_answer
        self._expand = self.client._connection._expand_client_hosts
        self.client._connection._expand_client_hosts = self._resolve
        self.client.add_listener(self._handle_state)
        self.client.start_async()

    @property
    def trouble(self) -> str:
        """Why there is no connection, for users."""
        return self._handler.trouble

    @property
    def deadline(self) -> float:
        return self._confirmed + self.ttl * (1 - MARGIN_SHARE)

    def _introduce(self, timeout: float, request: Any, xid: int | None = None) -> Any:
        """Send a request that starts a connection, and store the negotiated timeout, which kazoo does not provide."""
        began = time.monotonic()
        if self.id:
            timeout /= 2  # leave time for another server before the session expires
        try:
            answer = self._invoke(timeout, request, xid)
        except Exception as error:
            self._handler.trouble = f"a server did not accept the connection: {error or type(error).__name__}"
            raise
        self._handler.trouble = ""
        if isinstance(request, Connect) and answer[0].time_out > 0:
            self.ttl = answer[0].time_out / 1000
            self._confirmed = max(self._confirmed, began)
        return answer

    def _read_answer(self, *arguments: Any) -> Any:
        """Connect again when an answer is missing. kazoo raises RuntimeError, which would end its thread."""
        try:
            return self._read_response(*arguments)
        except RuntimeError as error:
            raise ConnectionDropped(str(error)) from error

    def _resolve(self) -> Any:
        """Look up the addresses of the servers. Store the error if there are none, which kazoo only logs."""
        found = self._expand()
        if not found:
            self._handler.trouble = "the names of the servers cannot be resolved"
        return found

    def _handle_state(self, state: str) -> None:
        """Handle a new state of the connection, in its thread."""
        self._handler.make_calls()
        if self.over:
            return
        if state == KazooState.LOST:
            self._end_lost_session()
        elif not self.opened.done:
            self._open()
        else:
            self._report("connected" if state == KazooState.CONNECTED else "suspended")
            for watch in list(self._watches):
                watch.refresh()

    def _open(self) -> None:
        if self.ttl > self._wanted * 1.001:
            self.opened.fail(_too_short(self._wanted, self.ttl))
            self.close()
            return
        self.id = self.client.client_id[0] & (1 << 63) - 1
        self.opened.set(self)

    def _end_lost_session(self) -> None:
        denied = self.client.client_state == "AUTH_FAILED"
        self.close()
        self.opened.fail(AccessDenied("ZooKeeper refused the user or password") if denied else SessionLost())
        self._report("lost")

    def close(self) -> Reply[None]:
        if self._closed is None:
            self.over = True
            self._closed = Reply()
            self._service.forget(self)
            # kazoo waits for its own thread, which may be the calling one.
            threading.Thread(target=self._stop, name="quorate-zookeeper-close", daemon=True).start()
        return self._closed

    def _stop(self) -> None:
        assert self._closed is not None, "close() was called"
        try:
            self.client.stop()
            self.client.close()
        except Exception as error:  # the connection did not end in time and will end with the process
            _log.debug("a connection to ZooKeeper did not end: %s", error)
        for watch in list(self._watches):
            watch.end()
        self._handler.make_calls()
        self._closed.set(None)

    def renew(self) -> None:
        """Renew the deadline. If a server does not answer, connect to another one while there is time."""
        if self.over or not self.client.connected:
            self._renewing_since = None
            self._handler.make_calls()  # they were waiting for a connection
        elif self._renewing_since is None:
            self._renewing_since = time.monotonic()
            self.call("sync_async", "/").then(self._renewed)
        elif time.monotonic() - self._renewing_since > max(self.ttl * SILENCE_SHARE, SILENCE_SECONDS):
            self._renewing_since = None
            with contextlib.suppress(OSError, AttributeError):  # it is being closed
                self.client._connection._socket.shutdown(socket.SHUT_RDWR)

    def _renewed(self, answered: Reply[Any]) -> None:
        self._renewing_since = None

    def call(self, method: str, *arguments: Any, **options: Any) -> Reply[Any]:
        """Send a request of kazoo."""
        if self.over:
            return failed(SessionLost("the ZooKeeper session is over", outcome=Indeterminate("it may have been done")))
        if not self.client.connected:
            return failed(NoQuorum(f"no server of {self._service.url.shown} can be reached"))
        return self._sent(getattr(self.client, method)(*arguments, **options), method == "sync_async")

    def _sent(self, result: Any, proves: bool) -> Reply[Any]:
        sent = time.monotonic()
        reply: Reply[Any] = Reply()

        def settle(answered: Any) -> None:
            if proves and answered.exception is None:
                self._confirmed = max(self._confirmed, sent)
            _settle(reply, answered, self)

        result.rawlink(settle)
        return reply

    def soon(self, call: Callable[[], Any]) -> None:
        """Make a call in the thread of the connection, which does all work of this session."""
        if self.over or not self.client.connected or threading.get_ident() == self._handler.thread:
            call()
            return
        self._handler.calls.append(call)
        with contextlib.suppress(OSError, AttributeError):  # it is being closed
            self.client._connection._write_sock.send(b"\0")

    def _run(self, flow: Flow[T]) -> Reply[T]:
        reply: Reply[T] = Reply()
        self.soon(lambda: carry(flow, no_pause, reply))
        return reply

    # Reading

    def get(self, keys: Sequence[bytes], *, fresh: bool, stamped: bool = False) -> Reply[Found]:
        return self._run(self._get(keys, fresh, stamped))

    def _get(self, keys: Sequence[bytes], fresh: bool, stamped: bool) -> Flow[Found]:
        # Send everything at once. ZooKeeper answers the requests of a session in order.
        asked = [self.call("sync_async", "/")] if fresh or not keys else []
        pairs = []
        for key in keys:
            path = path_of(key)
            # Read the generation first, so that a guard fails if the node is created again in between.
            generation = self.call("exists_async", self._service.generation(path)) if stamped else None
            pairs.append((key, generation, self.call("get_async", path)))
        for reply in asked:
            yield reply
        rows = []
        revision = 0
        for key, generation, reply in pairs:
            stamp = None if generation is None else (yield generation)
            revision = revision or self.client.last_zxid
            try:
                value, stat = yield reply
            except NoNodeError:
                rows.append(Row(key))
            else:
                rows.append(row_of(key, value, stat, None if stamp is None else stamp.version))
        return Found(rows, revision or self.client.last_zxid)

    def range(self, start: bytes, end: bytes, *, limit: int, fresh: bool, keys_only: bool = False) -> Reply[Found]:
        return self._run(self._range(start, end, limit, fresh, keys_only))

    def _range(self, start: bytes, end: bytes, limit: int, fresh: bool, keys_only: bool) -> Flow[Found]:
        synced = self.call("sync_async", "/") if fresh else None
        directories = [base_of(start, end)]
        names: list[bytes] = []
        revision = 0
        while directories:
            asked = [(parts, self.call("get_children_async", directory_of(parts) or "/")) for parts in directories]
            directories = []
            if synced is not None:
                yield synced
                synced = None
            for parts, reply in asked:
                try:
                    children = yield reply
                except NoNodeError:
                    children = []
                revision = revision or self.client.last_zxid
                for key, below in children_of(parts, children, start, end):
                    if below:
                        directories.append([*parts, key])
                    else:
                        names.append(key)
        names.sort()
        more = 0 < limit < len(names)
        names = names[:limit] if limit else names
        if keys_only:
            return Found([Row(key) for key in names], revision, more)
        replies = [(key, self.call("get_async", path_of(key))) for key in names]
        rows = []
        for key, reply in replies:
            try:
                value, stat = yield reply
            except NoNodeError:
                continue  # deleted in between
            rows.append(row_of(key, value, stat, None))
        return Found(rows, revision, more)

    # Writing

    def commit(
        self, expected: Sequence[Row], writes: Sequence[Write], look: tuple[bytes, bytes] | None = None
    ) -> Reply[Committed]:
        size = sum(len(write.key) + len(write.value or b"") + 100 for write in writes)
        if size > REQUEST_BYTES:
            return failed(
                LimitExceeded(
                    f"ZooKeeper takes {REQUEST_BYTES:,} bytes in one transaction, and this one has {size:,}; "
                    "write less at once"
                )
            )
        return self._run(self._commit(expected, writes, look))

    def _commit(
        self, expected: Sequence[Row], writes: Sequence[Write], look: tuple[bytes, bytes] | None
    ) -> Flow[Committed]:
        rows = {row.key: row for row in expected}
        known = {write.key: write.before for write in writes}  # corrected after errors
        while True:
            steps = list(self._steps(rows, writes, known))
            if not self.client.connected or self.over:
                yield self.call("sync_async", "/")  # raises the reason
                continue
            committing = self._request(Transaction([operation for _, _, operation in steps]))
            # This request follows at once, so its answer has the state after the transaction.
            listing = None if look is None else self.call("get_children_async", directory_of(base_of(*look)) or "/")
            results = yield committing
            revision = self.client.last_zxid
            wrong = [at for at, result in enumerate(results) if isinstance(result, KazooException)]
            if not wrong:
                break
            at = next(
                (at for at in wrong if not isinstance(results[at], (RolledBackError, RuntimeInconsistency))), wrong[0]
            )
            (purpose, key, operation), error = steps[at], results[at]
            if isinstance(error, (NoAuthError, AuthFailedError)):
                raise AccessDenied(f"ZooKeeper does not allow to write {operation.path}: {type(error).__name__}")
            if purpose == "generation" and isinstance(error, NoNodeError):
                yield from self._make_directory(operation.path.rpartition("/")[0])
                missing = [step.path for purpose, _, step in steps if purpose == "generation"]
                yield from self._make(*missing, container=False)
            elif purpose in ("create", "absent") and isinstance(error, NoNodeError):
                yield from self._make_directory(operation.path.rpartition("/")[0])
            elif not isinstance(error, (BadVersionError, NoNodeError, NodeExistsError)):
                raise Rejected(f"ZooKeeper refused to write {operation.path}: {type(error).__name__} {error}".rstrip())
            elif key in rows:
                return Committed(0)
            else:
                # The row was not read or has changed. It is not expected, so read it and try again.
                unread = [key, *(key for key, row in known.items() if row is None)]
                known.update((row.key, row) for row in (yield from self._get(unread, False, False)).rows)
        done = self._committed(steps, results, writes, known, revision)
        if look is None or listing is None:
            return done
        try:
            names = yield listing
        except (QuorateError, KazooException):
            return done  # the transaction is committed even if this request failed
        keys = [key for key, _ in children_of(base_of(*look), names, *look)]
        alone = tuple(row for row in done.rows if row.exists and [row.key] == keys)
        return done._replace(seen=alone) if alone else done  # otherwise other rows would have to be read

    def _steps(
        self, expected: dict[bytes, Row], writes: Sequence[Write], known: dict[bytes, Row | None]
    ) -> Iterator[tuple[str, bytes, Any]]:
        """Yield (purpose, key, operation) for each operation of the transaction."""
        written = {write.key for write in writes}
        checked = set()
        for row in expected.values():
            path = path_of(row.key)
            if row.exists and row.stamp is not None:
                generation = self._service.generation(path)
                if generation not in checked:  # if two stamps differ, the transaction fails and starts again
                    checked.add(generation)
                    yield "check", row.key, CheckVersion(generation, row.stamp)
            if row.key in written:
                continue
            if row.exists:
                yield "check", row.key, CheckVersion(path, row.version - 1)
            else:
                yield "absent", row.key, self._create(path, b"")
                yield "check", row.key, Delete(path, -1)
        generations = set()
        for write in writes:
            path = path_of(write.key)
            guard = expected.get(write.key)
            before = guard or known[write.key]
            version = guard.version - 1 if guard is not None else -1
            if write.value is None:
                if before is None or before.exists:
                    yield "delete", write.key, Delete(path, version)
                elif guard is not None:
                    yield "absent", write.key, self._create(path, b"")
                    yield "check", write.key, Delete(path, -1)
                continue
            exists = not write.owned if before is None else before.exists
            owner = self.id if write.owned else 0
            if exists and (before is None or before.session == owner):
                yield "set", write.key, SetData(path, write.value, version)
                continue
            if exists:
                yield "delete", write.key, Delete(path, version)  # because a node cannot change its owner
            yield "create", write.key, self._create(path, write.value, write.owned)
            if not write.unique:
                generations.add(self._service.generation(path))
        for path in generations:
            yield "generation", b"", SetData(path, b"", -1)

    def _create(self, path: str, value: bytes, owned: bool = False) -> Any:
        return Create(path, value, self._service.acl or OPEN_ACL_UNSAFE, EPHEMERAL_FLAG if owned else 0)

    def _request(self, request: Any) -> Reply[Any]:
        """Send a write request without kazoo's slower methods."""
        result = self._handler.async_result()
        self.client._call(request, result)
        return self._sent(result, True)

    def _committed(
        self,
        steps: Sequence[tuple[str, bytes, Any]],
        results: Sequence[Any],
        writes: Sequence[Write],
        known: dict[bytes, Row | None],
        revision: int,
    ) -> Committed:
        """Return the rows after the transaction."""
        stats = {operation.path: result for (_, _, operation), result in zip(steps, results, strict=True)}
        revision = next((stat.mzxid for stat in stats.values() if hasattr(stat, "mzxid")), revision)
        rows = []
        for write in writes:
            path = path_of(write.key)
            stat: Any = stats.get(path)
            if write.value is None:
                rows.append(Row(write.key))
            elif hasattr(stat, "mzxid"):
                before = known[write.key]
                rows.append(row_of(write.key, write.value, stat, None if before is None else before.stamp))
            else:
                generation = stats.get(self._service.generation(path))
                stamp = None if generation is None else generation.version
                owner = self.id if write.owned else 0
                rows.append(Row(write.key, write.value, revision, revision, 1, owner, stamp))
        return Committed(revision, tuple(rows))

    def _make_directory(self, path: str) -> Flow[None]:
        """Create a directory and its parents."""
        try:
            yield from self._make(path, container=True)
        except NoNodeError:
            yield from self._make_directory(path.rpartition("/")[0])
            yield from self._make_directory(path)

    def _make(self, *paths: str, container: bool) -> Flow[None]:
        """Create nodes unless they exist."""
        kind, flags = (CreateContainer, CONTAINER_FLAG) if container else (Create, 0)
        acl = self._service.acl or OPEN_ACL_UNSAFE
        replies = [self._request(kind(path, b"", acl, flags)) for path in paths if path]
        for reply in replies:
            with contextlib.suppress(NodeExistsError):
                yield reply

    # Watching

    def watch(self, start: bytes, end: bytes, after: int, feed: Feed) -> Callable[[], None]:
        watch = Watch(self, start, end, feed)
        self._watches.add(watch)
        if self.over:
            watch.end()
        else:
            self.soon(watch.refresh)

        def stop() -> None:
            self._watches.discard(watch)
            watch.stopped = True

        return stop

    def handle_event(self, event: WatchedEvent) -> None:
        """Pass an event to all watches. kazoo registers one function only once for each node."""
        for watch in list(self._watches):
            watch.handle_event(event)


@final
class ZooKeeper:
    """See :class:`~quorate.backends.service.Service`."""

    def __init__(self, url: ServiceUrl) -> None:
        self.url: Final = url
        self.acl: Final = None if url.user is None else [make_digest_acl(url.user, url.password or "", all=True)]
        self._context = context_of(url)
        if self._context is not None:  # accept the same certificates as kazoo
            self._context.load_default_certs()
            self._context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self._root = directory_of(url.namespace.encode().split(b"/")[:-1])
        self._sessions: set[_Session] = set()
        self._over = threading.Event()
        self._renewer: threading.Thread | None = None

    @property
    def capabilities(self) -> Capabilities:
        return CAPABILITIES

    @property
    def trouble(self) -> str:
        return next((session.trouble for session in list(self._sessions) if session.trouble), "")

    def generation(self, path: str) -> str:
        """Return the path of the generation node of a node."""
        return f"{self._root}/.quorate/backend/generations/{zlib.crc32(path.encode()) % GENERATIONS}"

    def client(self, ttl: float) -> Any:
        """Return a client of kazoo that is not started."""
        url = self.url
        credentials = [] if url.user is None else [("digest", f"{url.user}:{url.password or ''}")]
        return KazooClient(
            ",".join(f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in url.hosts),
            timeout=ttl,
            handler=Handler(len(url.hosts), self._context),
            auth_data=credentials,
            connection_retry={"max_tries": -1, "delay": 0.05, "max_delay": 0.25},
            logger=_kazoo_log,
        )

    def open(self, ttl: float, label: str, report: Callable[[str], None]) -> Reply[ServiceSession]:
        if ttl < TTL_LEAST:
            return failed(_too_short(ttl, 4.0))
        session = _Session(self, ttl, report)
        self._sessions.add(session)
        if self._renewer is None:
            self._renewer = threading.Thread(target=self._renew_sessions, name="quorate-zookeeper", daemon=True)
            self._renewer.start()
        return session.opened

    def _renew_sessions(self) -> None:
        while True:
            least = min((session.ttl for session in list(self._sessions)), default=10.0)
            if self._over.wait(least * RENEWAL_SHARE):
                return
            for session in list(self._sessions):
                session.renew()

    def forget(self, session: _Session) -> None:
        """Remove a session that has ended."""
        self._sessions.discard(session)

    def status(self) -> Reply[dict[str, Any]]:
        reply: Reply[dict[str, Any]] = Reply()
        # kazoo waits for the answer.
        threading.Thread(target=lambda: reply.set(self._status()), name="quorate-zookeeper-status", daemon=True).start()
        return reply

    def _status(self) -> dict[str, Any]:
        session = next((session for session in list(self._sessions) if session.client.connected), None)
        version = None
        if session is not None:
            with contextlib.suppress(Exception):  # the command may be forbidden
                version = re.search(r"version: ([\d.]+)", session.client.command(b"srvr"))
        return {
            "service": "zookeeper",
            "version": "" if version is None else version[1],
            "servers": [f"{host}:{port}" for host, port in self.url.hosts],
            "connected": session is not None,
        }

    def close(self) -> None:
        self._over.set()
        for session in list(self._sessions):
            session.close()
