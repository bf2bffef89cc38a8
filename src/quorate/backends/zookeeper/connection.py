"""The lifetime of one ZooKeeper session, which has its own connection: login, renewals and requests.

A follower acknowledges pings without the leader, and reports them to it every half tick. Only an answer
of the leader proves that it keeps the session. So a session sends `sync` every twelfth of its timeout, and its deadline
is a third of the timeout early. Half a tick is at most a quarter of the timeout, because the minimum is two ticks.

But the leader answers `sync` without asking a quorum. If its followers have left it, it may not notice for `syncLimit`
ticks, while its successor ends the session. Only a transaction needs a quorum, and a successor starts the timeout again
after the last one. So a session that has written, and may thus own keys, also needs a recent transaction. If it has
none, it sends an empty one before its `sync`.

A former leader cannot end a session: that is a transaction too, and the followers accept none of an earlier epoch.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import math
import socket
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol, final

from kazoo.exceptions import (
    AuthFailedError,
    ConnectionClosedError,
    ConnectionDropped,
    ConnectionLoss,
    NoAuthError,
    SASLException,
    SessionClosedRequireSaslError,
    SessionExpiredError,
    SessionMovedError,
)
from kazoo.protocol.serialization import Connect, Transaction
from kazoo.protocol.states import EventType, KazooState, WatchedEvent

from quorate._process.inherited import DaemonThread
from quorate._process.system import lease_clock
from quorate.backends.reply import Reply, carry, failed, no_pause
from quorate.backends.zookeeper.probes import Address, Probes
from quorate.backends.zookeeper.wire import AddTreeWatch, Handler, RemoveWatches, decode_event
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

__all__ = ["RENEWAL_SHARE", "SessionConnection", "too_short"]

RENEWAL_SHARE: Final = 1 / 12
MARGIN_SHARE: Final = 1 / 3
COMMIT_SHARE: Final = 1 / 5
COMMIT_MARGIN_SHARE: Final = 1 / 10
"""The age of the last transaction from which a renewal adds one, and the margin for different clock speeds."""
SILENCE_SHARE: Final = 1 / 6
SILENCE_SECONDS: Final = 0.2
"""The time that a server may be silent, as a share of the timeout and as a minimum."""
LARGE_READ_SILENCE_SHARE: Final = 1 / 3
"""The value of ``SILENCE_SHARE`` during a large read. It is higher, because another server would be just as slow."""
PROBE_SHARE: Final = 1 / 4
"""The longest time for which a silent server is skipped, as a share of the timeout."""
COMMAND_SECONDS: Final = 2.0
REMOVALS_MAX: Final = 500
"""The maximum number of unused watches that are removed after one renewal."""

SASL_REQUIRED: Final = (
    "ZooKeeper requires SASL; write zookeeper://user:password@host/prefix?sasl=digest-md5, or ?sasl=gssapi for Kerberos"
)


_log = logging.getLogger("quorate.backends")

_CLIENT_NAMES: Final = ("_call", "_child_watchers", "_connection", "_data_watchers", "_session_id")
_CONNECTION_NAMES: Final = (
    "_authenticate_with_sasl", "_connect_attempt", "_expand_client_hosts", "_invoke", "_read_response",
    "_read_watch_event", "_socket", "_write_sock",
)  # fmt: skip


class Watcher(Protocol):
    """Receives the events of a connection, in its thread."""

    def handle_event(self, event: WatchedEvent) -> None:
        """Handle a change of any watched node, or the loss of the connection."""

    def paths(self) -> Iterable[str]:
        """Return the paths of the watched nodes."""

    def refresh(self) -> None:
        """Read again what is missing, because the state of the connection has changed."""

    def end(self) -> None:
        """Handle the end of the session."""


def _settle(reply: Reply[Any], result: Any, is_over: bool) -> None:
    """Settle a reply with the result of kazoo. The calling flow handles kazoo's own exceptions about nodes."""
    error = result.exception
    if error is None:
        reply.set(result.value)
    elif isinstance(error, (SessionExpiredError, ConnectionClosedError)) or is_over:
        reply.fail(SessionLost("the ZooKeeper session has ended", outcome=Indeterminate("it may have been applied")))
    elif isinstance(error, (ConnectionLoss, SessionMovedError, RuntimeError)):  # see `_read_answer` for RuntimeError
        reply.fail(ConnectionLost("the connection to ZooKeeper ended before the answer arrived"))
    elif isinstance(error, SessionClosedRequireSaslError):
        reply.fail(AccessDenied(SASL_REQUIRED))
    elif isinstance(error, (NoAuthError, AuthFailedError)):
        reply.fail(AccessDenied(f"ZooKeeper refused the request: {type(error).__name__}; check user and password"))
    else:
        reply.fail(error)


def too_short(wanted: float, minimum: float) -> LimitExceeded:
    """Return the error for a timeout that the servers do not allow."""
    return LimitExceeded(
        f"ZooKeeper keeps sessions for {minimum:g} s at least, but {wanted:g} s was requested; choose a longer lease, "
        "or a smaller minSessionTimeout of the servers"
    )


def _check_private_names(client: Any) -> None:
    """Raise ConfigError if kazoo lacks a private name that this module uses. No other module uses any."""
    missing = [name for name in _CLIENT_NAMES if not hasattr(client, name)]
    if missing := missing or [name for name in _CONNECTION_NAMES if not hasattr(client._connection, name)]:
        raise ConfigError(f"ZooKeeper needs {missing[0]}, which this kazoo lacks: pip install 'kazoo>=2.11,<2.12'")


@final
class SessionConnection:
    """A kazoo client and its session. It connects to other servers as long as the session lives.

    ``client`` must not be started yet. ``report`` is that of :meth:`quorate.backends.service.Service.open`.
    """

    def __init__(self, client: Any, ttl: float, report: Callable[[str], None], shown: str) -> None:
        _check_private_names(client)
        self.opened: Final[Reply[None]] = Reply()
        self.ended: Final[Reply[None]] = Reply()  # set when the client stops using this session
        self.watchers: Final[set[Watcher]] = set()
        self.is_over = False
        self.id = 0
        self.ttl = ttl
        self._requested_ttl = ttl
        self._shown = shown
        self._report = report
        self._confirmed_at = 0.0  # the send time, by `lease_clock`, of the last request that the leader answered
        self._committed_at = math.inf  # the same for the last transaction, if there was one
        self._renewing_since: float | None = None  # when the unanswered renewal was sent
        self._closed: Reply[None] | None = None
        self.client: Final = client
        self._handler: Final[Handler] = self.client.handler
        self._invoke = self.client._connection._invoke
        self.client._connection._invoke = self._introduce
        self._read_response = self.client._connection._read_response
        self.client._connection._read_response = self._read_answer
        self.client._connection._read_watch_event = self._read_events
        self._persistent_watches: dict[str, None] = {}  # the directories with persistent watches
        self._deferred_calls: dict[Callable[[], None], None] = {}  # an ordered set; see after_events()
        self._expand = self.client._connection._expand_client_hosts
        self.client._connection._expand_client_hosts = self._resolve
        self._attempt = self.client._connection._connect_attempt
        self.client._connection._connect_attempt = self._try_server
        self._probes = Probes(lambda address: self._describe(address, self.ttl * PROBE_SHARE))
        self._authenticate = self.client._connection._authenticate_with_sasl
        self.client._connection._authenticate_with_sasl = self._log_in
        self._denial_message = "ZooKeeper refused the user or password"
        self._last_answer_at = 0.0  # when the last answer or event was handled; infinity during the handling
        self._large_reads: set[Reply[Any]] = set()
        self._last_event: WatchedEvent | None = None
        self._may_have_unused_watches = False
        self.client.add_listener(self._handle_state)
        self.client.start_async()

    @property
    def trouble(self) -> str:
        """Why there is no connection, for users."""
        return self._handler.trouble

    @property
    def deadline(self) -> float:
        """See :attr:`quorate.backends.service.Session.deadline`."""
        return min(
            self._confirmed_at + self.ttl * (1 - MARGIN_SHARE),
            self._committed_at + self.ttl * (1 - COMMIT_MARGIN_SHARE),
        )

    def _try_server(self, host: str, ip: str, port: int, retry: Any) -> Any:
        """Connect to a server and use it until the connection ends. An open session skips a silent server."""
        if self.id and len(self.client.hosts) > 1 and self._probes.skips((host, ip, port)):
            self._handler.trouble = self._handler.trouble or f"{ip}:{port} does not answer"
            return None
        return self._attempt(host, ip, port, retry)

    def _introduce(self, timeout: float, request: Any, xid: int | None = None) -> Any:
        """Send a request that starts a connection, and store the negotiated timeout, which kazoo does not provide."""
        began = lease_clock()
        if self.id:
            timeout /= 2  # leave time for another server before the session expires
        try:
            answer = self._invoke(timeout, request, xid)
        except SessionClosedRequireSaslError as error:
            self._denial_message = SASL_REQUIRED
            raise AuthFailedError from error
        except Exception as error:
            self._handler.trouble = f"a server did not accept the connection: {error or type(error).__name__}"
            if isinstance(error, ConnectionDropped):
                self._handler.trouble += "; it may have no leader, or this host has more sessions than maxClientCnxns"
            raise
        self._handler.trouble = ""
        if isinstance(request, Connect) and answer[0].time_out > 0:
            self.ttl = answer[0].time_out / 1000
            self._confirmed_at = max(self._confirmed_at, began)
            self._probes.forget()
        return answer

    def _log_in(self, host: str, timeout: float) -> None:
        """Log in by SASL. Raise only errors that kazoo handles."""
        try:
            self._authenticate(host, timeout)
        except (AuthFailedError, SASLException, SessionClosedRequireSaslError) as error:
            if self.id and isinstance(error.__cause__, ConnectionDropped):
                raise error.__cause__ from None  # the same login has worked before, so try another server
            reason = error.__cause__ or type(error).__name__
            self._denial_message = (
                f"the SASL login to ZooKeeper failed: {reason}; check the user and password, or the ticket"
            )
            raise AuthFailedError from error

    def _read_answer(self, *arguments: Any) -> Any:
        """Connect again when an answer is missing. kazoo raises RuntimeError, which would end its thread."""
        self._last_answer_at = math.inf
        try:
            return self._read_response(*arguments)
        except RuntimeError as error:
            raise ConnectionDropped(str(error)) from error
        finally:
            self._last_answer_at = time.monotonic()

    def _resolve(self) -> Any:
        """Look up the addresses of the servers. Store the error if there are none, which kazoo only logs."""
        addresses = self._expand()
        if not addresses:
            self._handler.trouble = "the names of the servers cannot be resolved"
        return addresses

    def _handle_state(self, state: str) -> None:
        """Handle a new state of the connection, in its thread."""
        self._handler.make_calls()
        if self.is_over:
            return
        if state == KazooState.LOST:
            self._end_lost_session()
        elif not self.opened.done:
            # kazoo reports the connection before it logs in. The first answer shows whether the server accepts it.
            self.call("sync_async", "/").then(self._open)
        else:
            if state == KazooState.SUSPENDED and self._persistent_watches:  # kazoo does not know the persistent watches
                self._persistent_watches.clear()
                self.handle_event(WatchedEvent(EventType.NONE, self.client.client_state, None))
            self._report("connected" if state == KazooState.CONNECTED else "suspended")
            for watch in list(self.watchers):
                watch.refresh()

    def _open(self, answered: Reply[Any]) -> None:
        if isinstance(answered.error, AccessDenied):
            self.opened.fail(answered.error)
            self.close()
        elif answered.error is not None:
            return  # the next connection tries again
        elif self.ttl > self._requested_ttl * 1.001:
            self.opened.fail(too_short(self._requested_ttl, self.ttl))
            self.close()
        else:
            self.id = self.client._session_id & (1 << 63) - 1
            self.opened.set(None)

    def _end_lost_session(self) -> None:
        denied = self.client.client_state == "AUTH_FAILED"
        self.close()
        self.opened.fail(AccessDenied(self._denial_message) if denied else SessionLost())
        self._report("lost")

    def close(self) -> Reply[None]:
        """End the session and its watches."""
        if self._closed is None:
            self.is_over = True
            self._closed = Reply()
            self.ended.set(None)
            # kazoo waits for its own thread, which may be the calling one.
            DaemonThread(self._stop, "quorate-zookeeper-close").start()
        return self._closed

    def _stop(self) -> None:
        assert self._closed is not None, "close() was called"
        try:
            self.client.stop()
            self.client.close()
        except Exception as error:  # the connection did not end in time and will end with the process
            _log.debug("a connection to ZooKeeper did not end: %s", error)
        for watch in list(self.watchers):
            watch.end()
        self._handler.make_calls()
        self._closed.set(None)

    def renew(self) -> None:
        """Renew the deadline. If a server does not answer, connect to another one while there is time."""
        if self.is_over or not self.client.connected:
            self._renewing_since = None
            self._handler.make_calls()  # they were waiting for a connection
        elif (since := self._renewing_since) is None:
            self._renewing_since = time.monotonic()
            # Remove unused watches only after the renewal. By then, the last reads of a stopped watch have been
            # answered, so kazoo knows all nodes that they have set watches on.
            may_have_unused, self._may_have_unused_watches = self._may_have_unused_watches, False
            if lease_clock() - self._committed_at > self.ttl * COMMIT_SHARE:
                self.send(Transaction([]), is_write=False)  # the leader does not check its session, unlike for `sync`
            renewal = self.call("sync_async", "/")
            renewal.then(self._renewed)
            if may_have_unused:
                renewal.then(lambda _: self.soon(self._remove_unused_watches))
        elif self._is_server_silent(since):
            self._renewing_since = None
            with contextlib.suppress(OSError, AttributeError):  # it is being closed
                self.client._connection._socket.shutdown(socket.SHUT_RDWR)

    def _is_server_silent(self, since: float) -> bool:
        """Return whether a renewal is late because the server is silent, and not because this process is busy.

        Reconnecting would only add to the work of a busy process, because all watches would read their keys again.
        """
        now, current = time.monotonic(), self.client._connection._socket
        with contextlib.suppress(ValueError, AttributeError):  # the socket is being closed
            if current.has_unread_bytes():
                return False
        heard_at = max(since, getattr(current, "received_at", 0.0), self._last_answer_at)
        share = LARGE_READ_SILENCE_SHARE if self._large_reads else SILENCE_SHARE
        return now - heard_at > max(self.ttl * share, SILENCE_SECONDS)

    def _renewed(self, answered: Reply[Any]) -> None:
        self._renewing_since = None

    def call(self, method: str, *arguments: Any, **options: Any) -> Reply[Any]:
        """Send a request of kazoo."""
        return self._refusal() or self._sent(
            getattr(self.client, method)(*arguments, **options), method == "sync_async"
        )

    def read(self, request: Any) -> Reply[Any]:
        """Like :meth:`call`, for a request of `wire.py` that writes nothing."""
        return self._refusal() or self.send(request, is_write=False)

    def read_large(self, request: Any) -> Reply[Any]:
        """Like :meth:`read`, for an answer that may have megabytes."""
        self._large_reads.add(reply := self.read(request))
        reply.then(self._large_reads.discard)
        return reply

    def _refusal(self) -> Reply[Any] | None:
        if self.is_over:
            return failed(
                SessionLost("the ZooKeeper session has ended", outcome=Indeterminate("it may have been applied"))
            )
        if not self.client.connected:
            return failed(NoQuorum(f"no server of {self._shown} can be reached"))
        return None

    def send(self, request: Any, *, is_write: bool = True) -> Reply[Any]:
        """Send a request, bypassing kazoo's slower methods.

        ``is_write`` says that the request passes through the leader, so that its answer counts as a renewal.
        """
        result = self._handler.async_result()
        self.client._call(request, result)
        return self._sent(result, is_write, is_transaction=isinstance(request, Transaction))

    def describe_server(self) -> str:
        """Return the status of the current server."""
        current = self.client._connection._socket
        ip, port = current.getpeername()[:2]
        return self._describe((getattr(current, "server_hostname", ""), ip, port), COMMAND_SECONDS)

    def _describe(self, address: Address, timeout: float) -> str:
        """Wait for the answer to the command `srvr`. kazoo's own method leaks its socket if there is none."""
        name, ip, port = address
        with contextlib.closing(self._handler.connect((ip, port), timeout, name)) as command:
            command.settimeout(timeout)
            command.sendall(b"srvr")
            return str(command.recv(4096), errors="replace")

    def _sent(self, result: Any, proves: bool, *, is_transaction: bool = False) -> Reply[Any]:
        sent = lease_clock()
        reply: Reply[Any] = Reply()

        def settle(answered: Any) -> None:
            if proves and answered.exception is None:
                self._confirmed_at = max(self._confirmed_at, sent)
            if is_transaction and answered.exception is None:
                self._committed_at = sent  # answers arrive in order
            _settle(reply, answered, self.is_over)

        result.rawlink(settle)
        return reply

    def soon(self, call: Callable[[], Any]) -> None:
        """Make a call in the thread of the connection, which does all work of this session."""
        if self.is_over or not self.client.connected or threading.get_ident() == self._handler.thread:
            call()
            return
        self._handler.calls.append(call)
        with contextlib.suppress(OSError, AttributeError):  # it is being closed
            self.client._connection._write_sock.send(b"\0")

    def run[T](self, flow: Flow[T]) -> Reply[T]:
        """Run a flow without pauses in the thread of the connection."""
        reply: Reply[T] = Reply()
        self.soon(lambda: carry(flow, no_pause, reply))
        return reply

    def handle_event(self, event: WatchedEvent) -> None:
        """Pass an event to all watches. kazoo registers one function only once for each node."""
        if event is self._last_event:
            return  # kazoo reports a lost connection once for each watched node
        self._last_event = event
        for watch in list(self.watchers):
            watch.handle_event(event)

    def watch_children(self, path: str, watch: Watcher) -> Reply[Any]:
        """Pass each change of a directory's children to a watch, until it is removed or the connection ends.

        The directory must get no ordinary watch meanwhile. Before ZooKeeper 3.9, each kind replaces the other
        (ZOOKEEPER-4466).
        """
        self.watchers.add(watch)
        self._persistent_watches[path] = None
        return self.read(AddTreeWatch(path))

    def after_events(self, call: Callable[[], None]) -> None:
        """Schedule one call for after the current batch of events. Duplicate calls are merged."""
        self._deferred_calls[call] = None

    def _read_events(self, buffer: bytes, offset: int) -> None:
        """Deliver events in place of kazoo, which would drop those of persistent watches."""
        self._last_answer_at = math.inf
        try:
            self._deliver_events([decode_event(buffer, offset), *self.client._connection._socket.take_events()])
        finally:
            self._last_answer_at = time.monotonic()

    def _deliver_events(self, events: list[WatchedEvent]) -> None:
        for event in events:
            if event.type != EventType.CHILD:
                self.client._data_watchers.pop(event.path, None)
            if event.type in (EventType.CHILD, EventType.DELETED):
                self.client._child_watchers.pop(event.path, None)
            self._handler.callback_queue.put(functools.partial(self.handle_event, event))
        calls, self._deferred_calls = self._deferred_calls, {}
        for call in calls:
            call()

    def remove_watcher(self, watch: Watcher) -> None:
        """Stop passing events to a watch. Any thread may call this."""
        self.watchers.discard(watch)
        self._may_have_unused_watches = True

    def _remove_unused_watches(self) -> None:
        """Remove unused watches from the server, which would keep each in memory until its node changes."""
        if self.is_over or not self.client.connected:
            return  # the watches have ended with the connection
        registries = self.client._data_watchers, self.client._child_watchers, self._persistent_watches
        unused = set().union(*registries).difference(*(watch.paths() for watch in list(self.watchers)))
        if len(unused) > REMOVALS_MAX:
            self._may_have_unused_watches = True
        for path in list(unused)[:REMOVALS_MAX]:
            for registry in registries:
                registry.pop(path, None)
            self.send(RemoveWatches(path), is_write=False)
