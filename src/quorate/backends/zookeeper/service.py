"""ZooKeeper as a service, over kazoo.

`names.py` stores the keys as nodes, `scan.py` reads ranges, and `writer.py` writes.

**Revisions** are ZooKeeper's transaction ids: `czxid` and `mzxid` of a node.

**Guards.** ZooKeeper checks only `dataVersion`, which restarts when a node is deleted and created again. So each
creation also writes a *generation* node, which many keys share, and guards check it too.

**Deadlines.** A follower acknowledges pings without the leader, and reports them to it every half tick. Only an answer
of the leader proves that it keeps the session. So a session sends `sync` every twelfth of its timeout, and its deadline
is a third of the timeout early. Half a tick is at most a quarter of the timeout, because the minimum is two ticks.
"""

from __future__ import annotations

import contextlib
import importlib.util
import logging
import re
import socket
import ssl
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar, final

from kazoo.client import KazooClient
from kazoo.exceptions import (
    AuthFailedError,
    ConnectionClosedError,
    ConnectionDropped,
    ConnectionLoss,
    NoAuthError,
    NoNodeError,
    SASLException,
    SessionClosedRequireSaslError,
    SessionExpiredError,
    SessionMovedError,
)
from kazoo.protocol.serialization import Connect
from kazoo.protocol.states import KazooState, WatchedEvent

from quorate.backends.reply import Reply, carry, failed, no_pause
from quorate.backends.service import Committed, Feed, Found, KeyRow, Use, Write
from quorate.backends.service import Session as ServiceSession
from quorate.backends.tls import context_of
from quorate.backends.urls import ServiceUrl
from quorate.backends.zookeeper.names import directory_of, generation_of, path_of, row_of
from quorate.backends.zookeeper.scan import PAGE_ROWS, Scan
from quorate.backends.zookeeper.watch import ZooKeeperWatch
from quorate.backends.zookeeper.wire import Handler
from quorate.backends.zookeeper.writer import Writer
from quorate.client.capabilities import Capabilities
from quorate.client.flow import Flow
from quorate.errors import (
    AccessDenied,
    ConfigError,
    ConnectionLost,
    Indeterminate,
    LimitExceeded,
    NoQuorum,
    SessionLost,
)

__all__ = ["ZooKeeper", "ZooKeeperSession"]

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
COMMAND_SECONDS: Final = 2.0
TTL_MIN: Final = 0.1
"""The shortest timeout to try. No server accepts a shorter one, and connecting takes longer."""

SASL_REQUIRED: Final = (
    "ZooKeeper requires SASL; write zookeeper://user:password@host/prefix?sasl=digest-md5, or ?sasl=gssapi for Kerberos"
)

T = TypeVar("T")

_log = logging.getLogger("quorate.backends")
_kazoo_log = logging.getLogger("quorate.backends.kazoo")
_kazoo_log.setLevel(logging.ERROR)  # it warns of each attempt to connect, and the errors of calls have the reason


def _settle(reply: Reply[Any], result: Any, session: ZooKeeperSession) -> None:
    """Settle a reply with the result of kazoo. The calling flow handles kazoo's own exceptions about nodes."""
    error = result.exception
    if error is None:
        reply.set(result.value)
    elif isinstance(error, (SessionExpiredError, ConnectionClosedError)) or session.over:
        reply.fail(SessionLost("the ZooKeeper session is over", outcome=Indeterminate("it may have been done")))
    elif isinstance(error, (ConnectionLoss, SessionMovedError, RuntimeError)):  # see `_read_answer` for RuntimeError
        reply.fail(ConnectionLost("the connection to ZooKeeper ended before the answer came"))
    elif isinstance(error, SessionClosedRequireSaslError):
        reply.fail(AccessDenied(SASL_REQUIRED))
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
class ZooKeeperSession:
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
        self._watches: set[ZooKeeperWatch] = set()
        self._closed: Reply[None] | None = None
        self.client: Final = service.client(ttl)
        self._handler: Final[Handler] = self.client.handler
        self._invoke = self.client._connection._invoke
        self.client._connection._invoke = self._introduce
        self._read_response = self.client._connection._read_response
        self.client._connection._read_response = self._read_answer
        self._expand = self.client._connection._expand_client_hosts
        self.client._connection._expand_client_hosts = self._resolve
        self._authenticate = self.client._connection._authenticate_with_sasl
        self.client._connection._authenticate_with_sasl = self._log_in
        self._denial = "ZooKeeper refused the user or password"
        self._heard = 0.0  # when the last answer arrived
        self._writer = Writer(self, service)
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
        except SessionClosedRequireSaslError as error:
            self._denial = SASL_REQUIRED
            raise AuthFailedError from error
        except Exception as error:
            self._handler.trouble = f"a server did not accept the connection: {error or type(error).__name__}"
            raise
        self._handler.trouble = ""
        if isinstance(request, Connect) and answer[0].time_out > 0:
            self.ttl = answer[0].time_out / 1000
            self._confirmed = max(self._confirmed, began)
        return answer

    def _log_in(self, host: str, timeout: float) -> None:
        """Log in by SASL. Raise only errors that kazoo handles."""
        try:
            self._authenticate(host, timeout)
        except (AuthFailedError, SASLException, SessionClosedRequireSaslError) as error:
            if self.id and isinstance(error.__cause__, ConnectionDropped):
                raise error.__cause__ from None  # the same login has worked before, so try another server
            reason = error.__cause__ or type(error).__name__
            self._denial = f"the SASL login to ZooKeeper failed: {reason}; check the user and password, or the ticket"
            raise AuthFailedError from error

    def _read_answer(self, *arguments: Any) -> Any:
        """Connect again when an answer is missing. kazoo raises RuntimeError, which would end its thread."""
        self._heard = time.monotonic()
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
            # kazoo reports the connection before it logs in. The first answer shows whether the server accepts it.
            self.call("sync_async", "/").then(self._open)
        else:
            self._report("connected" if state == KazooState.CONNECTED else "suspended")
            for watch in list(self._watches):
                watch.refresh()

    def _open(self, answered: Reply[Any]) -> None:
        if isinstance(answered.error, AccessDenied):
            self.opened.fail(answered.error)
            self.close()
        elif answered.error is not None:
            return  # the next connection tries again
        elif self.ttl > self._wanted * 1.001:
            self._service.least_ttl = self.ttl
            self.opened.fail(_too_short(self._wanted, self.ttl))
            self.close()
        else:
            self.id = self.client._session_id & (1 << 63) - 1
            self.opened.set(self)

    def _end_lost_session(self) -> None:
        denied = self.client.client_state == "AUTH_FAILED"
        self.close()
        self.opened.fail(AccessDenied(self._denial) if denied else SessionLost())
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
        elif time.monotonic() - max(self._renewing_since, self._heard) > max(self.ttl * SILENCE_SHARE, SILENCE_SECONDS):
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

    def write(self, request: Any) -> Reply[Any]:
        """Send a write request without kazoo's slower methods."""
        result = self._handler.async_result()
        self.client._call(request, result)
        return self._sent(result, True)

    def describe_server(self) -> str:
        """Wait for the answer to the command `srvr`. kazoo's own method leaks its socket if there is none."""
        current = self.client._connection._socket
        name = getattr(current, "server_hostname", "")
        with contextlib.closing(self._handler.create_connection(current.getpeername()[:2], self.ttl, name)) as line:
            line.settimeout(COMMAND_SECONDS)
            line.sendall(b"srvr")
            return str(line.recv(4096), errors="replace")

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
        return self._run(self._get(keys, fresh or self._is_behind, stamped))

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
                rows.append(KeyRow(key))
            else:
                rows.append(row_of(key, value, stat, None if stamp is None else stamp.version))
        return Found(rows, revision or self.client.last_zxid)

    def range(self, start: bytes, end: bytes, *, limit: int, fresh: bool, keys_only: bool = False) -> Reply[Found]:
        return self._run(Scan(self, self._service, start, end).read(limit, fresh or self._is_behind, keys_only))

    def deletable(self, start: bytes, end: bytes, limit: int) -> Reply[Found]:
        return self._run(Scan(self, self._service, start, end).deletable(limit))

    @property
    def _is_behind(self) -> bool:
        """Whether another session of the client has written something that this one's server may not have."""
        return bool(self.client.last_zxid < self._service.revision)

    # Writing

    def commit(
        self, expected: Sequence[KeyRow], writes: Sequence[Write], look: tuple[bytes, bytes] | None = None
    ) -> Reply[Committed]:
        size = sum(len(path_of(write.key)) + len(write.value or b"") + 100 for write in writes)
        if size > REQUEST_BYTES:
            return failed(
                LimitExceeded(
                    f"ZooKeeper takes {REQUEST_BYTES:,} bytes in one transaction, and this one has {size:,}; "
                    "write less at once"
                )
            )
        return self._run(self._writer.commit(expected, writes, look))

    # Watching

    def watch(self, start: bytes, end: bytes, after: int, feed: Feed) -> Callable[[], None]:
        watch = ZooKeeperWatch(self, self._service, start, end, feed)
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


def _sasl_options(url: ServiceUrl) -> dict[str, str] | None:
    """Return kazoo's options for the URL option ``sasl``."""
    mechanism = url.choice("sasl", "digest-md5", "gssapi")
    if mechanism is None:
        return None
    if importlib.util.find_spec("puresasl") is None:
        raise ConfigError("SASL needs the package pure-sasl: pip install pure-sasl")
    if mechanism == "gssapi":
        if importlib.util.find_spec("kerberos") is None:
            raise ConfigError("sasl=gssapi needs the package kerberos: pip install kerberos")
        return {"mechanism": "GSSAPI"} | ({"principal": url.user} if url.user else {})
    if not url.user or not url.password:
        raise ConfigError(f"{url.shown}: sasl=digest-md5 needs a user and a password; write user:password@host")
    return {"mechanism": "DIGEST-MD5", "username": url.user, "password": url.password}


@final
class ZooKeeper:
    """See :class:`~quorate.backends.service.Service`."""

    reads_in_session = True
    page_rows = PAGE_ROWS

    def __init__(self, url: ServiceUrl) -> None:
        self.url: Final = url
        self.least_ttl = 0.0
        self.revision = 0  # of the latest write of this client
        self.sasl: Final = _sasl_options(url)
        self.inherits_acl: Final = url.choice("acl", "private", "inherit") == "inherit"
        self._has_warned = False
        self._context = context_of(url)
        if self._context is not None:  # accept the same certificates as kazoo
            self._context.load_default_certs()
            self._context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self.root: Final = directory_of(url.namespace.encode().split(b"/")[:-1])
        self._sessions: set[ZooKeeperSession] = set()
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
        return generation_of(self.root, path)

    def skip_protected(self, path: str, base: str) -> None:
        """Leave out a node that the user may not read, in a range in the directory ``base``, or raise AccessDenied.

        Recipes must see all their nodes: a lock whose holder is left out would be granted again.
        """
        if path == base or ".quorate" in base.split("/"):
            raise AccessDenied(f"ZooKeeper does not allow reading {path}: NoAuthError; check user and password")
        if not self._has_warned:
            self._has_warned = True
            _log.warning("ranges and watches leave out the nodes that this user may not read, such as %s", path)

    def client(self, ttl: float) -> Any:
        """Return a client of kazoo that is not started."""
        url = self.url
        credentials = [] if url.user is None or self.sasl else [("digest", f"{url.user}:{url.password or ''}")]
        return KazooClient(
            ",".join(f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in url.hosts),
            timeout=ttl,
            handler=Handler(len(url.hosts), self._context),
            auth_data=credentials,
            sasl_options=self.sasl,
            connection_retry={"max_tries": -1, "delay": 0.05, "max_delay": 0.25},
            logger=_kazoo_log,
        )

    def open(
        self, ttl: float, label: str, report: Callable[[str], None], use: Use = Use.SHARED
    ) -> Reply[ServiceSession]:
        if ttl < TTL_MIN:
            return failed(_too_short(ttl, 4.0))
        session = ZooKeeperSession(self, ttl, report)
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

    def forget(self, session: ZooKeeperSession) -> None:
        """Remove a session that has ended."""
        self._sessions.discard(session)

    def status(self) -> Reply[dict[str, Any]]:
        reply: Reply[dict[str, Any]] = Reply()
        threading.Thread(target=lambda: reply.set(self._status()), name="quorate-zookeeper-status", daemon=True).start()
        return reply

    def _status(self) -> dict[str, Any]:
        session = next((session for session in list(self._sessions) if session.client.connected), None)
        version = None
        if session is not None:
            with contextlib.suppress(Exception):  # the command may be forbidden
                version = re.search(r"version: ([\d.]+)", session.describe_server())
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
