"""HTTP requests to Consul agents, with callbacks for the answers.

This file handles HTTP and the errors of Consul, but not sessions or keys. Each thread has its own connection, so that a
request needs at most one thread switch. The standard library's client never sends a request twice, while others do so
when a keep-alive connection was closed.
"""

from __future__ import annotations

import http.client
import io
import json
import os
import queue
import select
import socket
import ssl
import sys
import threading
from collections.abc import Callable
from typing import Any, Final, NamedTuple, final

from quorate._process.inherited import DaemonThread, block_sigpipe, rest_if_forked
from quorate.backends.reply import Reply
from quorate.engine.handshakes import start_tls
from quorate.engine.slot import Slot
from quorate.errors import (
    AccessDenied,
    ConfigError,
    ConnectionLost,
    Indeterminate,
    LimitExceeded,
    NoQuorum,
    Overloaded,
    QuorateError,
    Rejected,
)

__all__ = ["OPERATIONS_MAX", "WATCH_CONNECTIONS", "AgentConnection", "Agents", "Answer"]

THREADS_MAX: Final = 32
"""The maximum number of concurrent requests, not counting watches."""
WATCH_CONNECTIONS: Final = 64
"""The default limit on connections for watches. With ``THREADS_MAX``, it stays below half of the 200 connections that
an agent accepts from one address."""
IDLE_SECONDS: Final = 20.0
"""Seconds after which an idle thread ends."""
OPERATIONS_MAX: Final = 64
"""The maximum number of operations in a transaction."""
CONNECT_SECONDS: Final = 2.0

INDEX: Final = "X-Consul-Index"


class Answer(NamedTuple):
    """The answer of an agent. A refused transaction has the status 409."""

    status: int
    revision: int
    body: Any
    size: int = 0  # of the body, in bytes


def _error_of(status: int, details: str) -> QuorateError:
    """Return the exception for a failed request."""
    quoted = f"Consul says: {details or status}"
    if status == 403 or "Permission denied" in details or "ACL not found" in details:
        return AccessDenied(f"{quoted}; check the token of the URL, and its policies")
    if "No cluster leader" in details:
        return NoQuorum(quoted)
    if status == 429:
        return Overloaded(f"{quoted}; its limit is http_max_conns_per_client")
    if "Invalid Session TTL" in details:
        return LimitExceeded(f"{quoted}; choose a longer lease, or a smaller session_ttl_min of the servers")
    if status == 413:
        return LimitExceeded(f"the transaction is too large for Consul: {details}")
    if status < 500 or "invalid key name" in details:
        return Rejected(quoted)
    return ConnectionLost(f"the request may have been applied; {quoted}")


@final
class _GreenletInput(io.RawIOBase):
    """The input of a socket under gevent, where a reader survives a fork and must leave the bytes to its parent."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock, self._process = sock, os.getpid()
        self._file = sock.makefile("rb", buffering=0)  # keeps the socket open until the answer has been read
        self._timeout = sock.gettimeout()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while (count := self._read_at_once(buffer)) is None:
            try:
                sys.modules["gevent.socket"].wait_read(self._file.fileno(), self._timeout)
            finally:
                rest_if_forked(self._process)
        return count

    def _read_at_once(self, buffer: Any) -> int | None:
        self._sock.setblocking(False)
        try:
            return self._file.readinto(buffer)
        except ssl.SSLWantReadError:
            return None
        finally:
            self._sock.settimeout(self._timeout)

    def close(self) -> None:
        self._file.close()
        super().close()


@final
class _GreenletResponse(http.client.HTTPResponse):
    def __init__(self, sock: socket.socket, *arguments: Any, **options: Any) -> None:
        super().__init__(sock, *arguments, **options)
        self.fp.close()
        self.fp = io.BufferedReader(_GreenletInput(sock))


@final
class AgentConnection:
    """A connection to the current agent. One thread sends requests, and any thread may interrupt them."""

    def __init__(self, agents: Agents, *, leaves: bool = True) -> None:
        self._agents = agents
        self._leaves = leaves  # whether a missing answer makes the client switch to another agent
        self._host = -1
        self._http: http.client.HTTPConnection | None = None
        self._interrupted = False

    def ask(
        self, method: str, path: str, body: Any = None, timeout: float | None = None, *, raw: bool = False
    ) -> Answer:
        """Send a request and wait for its answer. Raise a QuorateError if it fails. A ``raw`` body stays bytes."""
        agents = self._agents
        rest_if_forked(agents.process)
        connection = self._connected()
        rest_if_forked(agents.process)
        data = None if body is None else json.dumps(body).encode()
        host = self._host
        try:
            if self._interrupted:
                raise ConnectionError("the request was interrupted")
            if connection.sock is not None:
                connection.sock.settimeout(agents.timeout if timeout is None else timeout)
            connection.request(method, path, data, agents.headers)
            response = connection.getresponse()
            read = response.read()
        except (OSError, http.client.HTTPException) as error:
            self._interrupted = False
            self.close()
            lost = ConnectionLost(f"Consul at {agents.name(host)} did not answer: {error!r}")
            if self._leaves:
                agents.leave(host, str(lost))
            raise lost from error
        if response.status in (200, 404, 409):
            if agents.failures:
                agents.failures = 0
                agents.trouble = ""
                agents.on_recovery()
            content = None
            if read and response.status != 404:
                content = read if raw else json.loads(read)
            return Answer(response.status, int(response.getheader(INDEX) or 0), content, len(read))
        problem = _error_of(response.status, read.decode(errors="replace").strip())
        if isinstance(problem, (NoQuorum, Indeterminate)):
            agents.leave(host, str(problem))
        raise problem

    def _connected(self) -> http.client.HTTPConnection:
        """Return a connection that seems to be open."""
        agents = self._agents
        connection = self._http
        if connection is not None and (
            self._host != agents.current or connection.sock is None or _is_readable(connection.sock)
        ):
            self.close()  # another agent is used now, or the agent closed the connection
            connection = None
        trouble = ""
        for _ in agents.hosts:
            if connection is not None:
                return connection
            self._host = agents.current
            host, port = agents.hosts[self._host]
            block_sigpipe()  # only our own threads send requests
            connection = http.client.HTTPConnection(host, port, CONNECT_SECONDS)
            connection.auto_open = 0  # it would connect again without TLS
            if socket.socket.__module__.startswith("gevent."):
                connection.response_class = _GreenletResponse
            try:
                connection.connect()
                if agents.context is not None:
                    connection.sock = start_tls(agents.context, connection.sock, agents.server_name or host)
            except OSError as error:
                rest_if_forked(agents.process)
                connection = None
                trouble = f"{agents.name(self._host)}: {error}"
                agents.leave(self._host, trouble)
            else:
                self._http = connection
        if connection is None:
            raise NoQuorum(f"no agent of Consul can be reached: {trouble}")
        return connection

    def interrupt(self) -> None:
        """Make the current request fail at once, or the next one if there is none. Any thread may call it."""
        self._interrupted = True  # set it before reading `_http`; `ask` does it in the opposite order
        connection = self._http
        sock = None if connection is None else connection.sock
        if sock is not None:
            try:
                sock.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass

    def close(self) -> None:
        if self._http is not None:
            self._http.close()
            self._http = None


def _is_readable(sock: socket.socket) -> bool:
    """Return whether there is unexpected input. This means that the agent closed the connection."""
    waiting = select.poll()
    waiting.register(sock, select.POLLIN)
    return bool(waiting.poll(0))


type _Job = tuple[Reply[Answer], str, str, Any] | Callable[[], Any]


def _run(connection: AgentConnection, reply: Reply[Answer], method: str, path: str, body: Any) -> None:
    try:
        answer = connection.ask(method, path, body)
    except QuorateError as error:
        reply.fail(error)
    except Exception as error:
        reply.fail(Indeterminate(f"an answer of Consul could not be read: {error!r}"))
    else:
        reply.set(answer)


@final
class Agents:
    """The agents of a URL, of which one is used at a time, and threads that send requests to it."""

    def __init__(
        self,
        hosts: tuple[tuple[str, int], ...],
        context: ssl.SSLContext | None,
        token: str | None,
        on_failure: Callable[[], None],
        on_recovery: Callable[[], None],
        server_name: str | None = None,
        watch_connections: int = WATCH_CONNECTIONS,
    ) -> None:
        if token and not (token.isascii() and token.isprintable()):  # the error of http.client would quote it
            raise ConfigError(
                "the token for Consul has a line break or another invalid character; give only its SecretID"
            )
        self.server_name: Final = server_name  # the name in the agents' certificates, if it is not their host name
        self.hosts: Final = hosts
        self.process: Final = os.getpid()
        self.context: Final = context
        self.headers: Final = {"Content-Type": "application/json"} | ({"X-Consul-Token": token} if token else {})
        self.watch_budget: Final = threading.Semaphore(watch_connections)  # see `blocking.py`
        self.poll_lock: Final = threading.Lock()  # held by the watch that polls
        self.current = 0
        self.failures = 0  # since the last answer
        self.trouble = ""  # the last error, until an agent answers
        self.on_recovery: Final = on_recovery
        self.is_strict = False  # whether an agent has refused the characters of a path
        self.timeout = 10.0
        """Seconds to wait for an agent before the next one is tried."""
        self._on_failure = on_failure
        self._jobs: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        self._own = threading.local()  # `jobs`: the requests of callbacks in a thread of `_work`
        self._startable: Slot[bool] = Slot(*[True] * THREADS_MAX)  # a value for each thread that can be started
        self._unstarted = Slot(True)  # taken by the first request
        self._waiting: Slot[bool] = Slot()  # a value for each thread that waits for work

    def name(self, host: int) -> str:
        address, port = self.hosts[host]
        return f"{address}:{port}"

    def learn_strictness(self, error: QuorateError) -> bool:
        """Return whether Consul refused the characters of a path, and if so avoid them from now on."""
        is_refused = "invalid key name" in str(error)
        self.is_strict |= is_refused
        return is_refused

    def leave(self, host: int, why: str) -> None:
        """Switch to the next agent after a failure, unless another thread has already done so."""
        self.trouble = why
        if host == self.current:
            self.current = (host + 1) % len(self.hosts)
            self.failures += 1
            self._on_failure()

    def ask(self, method: str, path: str, body: Any = None) -> Reply[Answer]:
        """Send a request. Never blocks."""
        reply: Reply[Answer] = Reply()
        job = reply, method, path, body
        own: list[_Job] | None = getattr(self._own, "jobs", None)
        if own is None:
            self._jobs.put(job)
            if self._unstarted.take():
                self._start()
        else:
            own.append(job)
        return reply

    def soon(self, call: Callable[[], Any]) -> None:
        """Run a callback in a request thread."""
        if hasattr(self._own, "jobs"):
            call()
        else:
            self._jobs.put(call)

    def _start(self) -> None:
        """Start a thread. Busy threads start all but the first one, so that callers do not wait for thread creation."""
        if self._startable.take():
            DaemonThread(self._work, "quorate-consul").start()

    def _work(self) -> None:
        connection = AgentConnection(self)
        job = self._next_job()
        while job is not None:
            own = self._own.jobs = []
            if isinstance(job, tuple):
                _run(connection, *job)
            else:
                job()
            # This thread runs the first request of its callbacks itself, which saves a thread switch.
            del self._own.jobs
            for other in own[1:]:
                self._jobs.put(other)
            job = own[0] if own else self._next_job()
        connection.close()
        self._startable.put(True)

    def _next_job(self) -> _Job | None:
        """Wait for the next job. Return None if there are enough other threads."""
        self._waiting.put(True)
        while True:
            try:
                job = self._jobs.get(timeout=IDLE_SECONDS)
            except queue.Empty:
                rest_if_forked(self.process)
                job = None
                self._waiting.take()
                if self._waiting:
                    return None
                self._waiting.put(True)
                continue
            rest_if_forked(self.process)
            self._waiting.take()
            if job is not None and not self._waiting:
                self._start()
            return job

    def close(self) -> None:
        """End the threads after their current jobs."""
        for _ in range(THREADS_MAX):
            self._jobs.put(None)
