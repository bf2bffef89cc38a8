"""A session over any service that runs commands exactly once and in order.

For a Quorate cluster, `engine/client_session.pxi` does the same natively. This file opens the session, queues its
commands for `executor.py`, and ends it at its local deadline, before the service does. A session that only reads is
never *activated*, and so writes nothing.
"""

from __future__ import annotations

import contextlib
import copy
import itertools
import logging
import math
import os
import time
import weakref
from collections import deque
from collections.abc import Callable
from typing import Final, final

from quorate._process.system import lease_clock
from quorate.backends.batch import CommandBatch
from quorate.backends.command import Command, decode, encode_result
from quorate.backends.executor import Executor
from quorate.backends.layout import Layout
from quorate.backends.link import Link, weakly
from quorate.backends.reply import Reply, carry, failed, settled
from quorate.backends.service import Session, Use
from quorate.backends.transactions import Transactions
from quorate.client import full_leases
from quorate.client.background import BackgroundLoop
from quorate.client.flow import Flow, Pause
from quorate.client.flow import seconds as seconds_of
from quorate.client.thread_loops import SHORTAGE_SECONDS
from quorate.engine.slot import Slot
from quorate.errors import Indeterminate, NodeFailed, NoQuorum, NotHappened, QuorateError, SessionLost
from quorate.store.views import Result, ResultFlag, Status

__all__ = ["ServiceSession"]

CHECK_SECONDS: Final = 1.0
"""The longest time between two checks of the deadline. One timer is not enough: it pauses while the machine sleeps."""

_ids = itertools.count(1)
_log = logging.getLogger("quorate.backends")


def _end_soon(background: BackgroundLoop, session: Session) -> None:
    with contextlib.suppress(QuorateError):  # the client is closed, and so are its sessions
        background.call(session.close)


@final
class Request(Reply[tuple[int, bytes]]):
    """A command in the queue of a session. The answer is (revision, encoded result)."""

    def __init__(self, link: Link, command: bytes, timeout: float) -> None:
        super().__init__(timeout)
        self.command = command
        self._link = link
        self.turn = Slot(True)  # taken once: by the session to send the request, or by expire() to drop it

    def expire(self) -> None:
        if self.turn.take():
            message = "the request was not sent in time, so it had no effect"
            self.fail(NotHappened(message) if self._link.is_reachable else NoQuorum(self._link.explained(message)))
        else:
            super().expire()


@final
class ServiceSession:
    """See :class:`quorate.client.backend.ClientSession`.

    ``report`` is called with the ``id`` of this session and ``"lost"``, ``"suspended"`` or ``"connected"``.
    """

    def __init__(
        self,
        link: Link,
        layout: Layout,
        ttl: float,
        label: str,
        use: Use,
        report: Callable[[int, str], None],
        full_lease: bool,
    ) -> None:
        self.id: Final = next(_ids)
        self.state = "opening"
        self.loss: str | None = None
        self.opening: Final[Reply[tuple[int, bytes]]] = Reply()
        self.readable: Final[Reply[Session]] = Reply()
        self.executor: Executor | None = None  # set before `readable`
        self._writable: Reply[Executor] = Reply()
        self._link = link
        self._layout = layout
        self._report = report
        self._ttl = ttl
        self._label = label
        self._full_lease = full_lease
        self._use = use
        self._is_active = False
        self._activated: Reply[None] = Reply()
        self._owner_pid = os.getpid()
        self._session: Session | None = None
        self._connecting: Reply[Session] | None = None
        self._latest_deadline = math.inf  # set by limit(), in lease_clock() time; renewals cannot extend it
        self._is_expired = False  # stays true, even if a late renewal succeeds
        self._requests: deque[Request] = deque()
        self._running_commands: dict[Request, Command] = {}  # commands that are being run
        self._idle = Slot(True)  # a lock that is taken while commands are being run
        self._closing: Reply[None] | None = None
        # Ctrl-C may interrupt this thread, and other threads may share the session, so open it in the background.
        link.background.call(lambda: carry(self._open(), link.at).then(self._opened))

    def activate(self) -> ServiceSession:
        """Prepare the session for writes, and return it."""
        if not self._is_active:
            self._link.background.call(lambda: self._activated.set(None))
            self._is_active = True
        return self

    @property
    def is_usable(self) -> bool:
        """Whether the session accepts commands."""
        return self.state in ("opening", "open")

    # The interface for recipes

    @property
    def session(self) -> int:
        return 0 if self._session is None else self._session.id

    @property
    def ttl(self) -> float:
        return self._ttl

    @property
    def deadline(self) -> float:
        if self._session is None:
            return 0.0
        return time.monotonic() + min(self._session.deadline, self._latest_deadline) - lease_clock()

    def limit(self, seconds: float | None) -> None:
        """Lose the session after ``seconds``, even if it is renewed. None removes that limit."""
        self._check_process()
        latest = math.inf if seconds is None else lease_clock() + seconds_of(seconds)
        self._check_deadline()  # the previous deadline may have passed already
        self._latest_deadline = latest
        self._check_deadline()
        if self.state == "open":
            self._link.at(self.deadline, weakly(self._check_deadline))

    def held(self) -> bool:
        """Return whether the session is certainly alive, by the local clock."""
        return self.state == "open" and not self._has_expired() and self._owner_pid == os.getpid()

    def _has_expired(self) -> bool:
        assert self._session is not None, "the session is open"
        now = lease_clock()
        if now >= self._session.deadline or now >= self._latest_deadline:
            self._is_expired = True
        return self._is_expired

    def _check_process(self) -> None:
        if self._owner_pid != os.getpid():
            raise NodeFailed(
                "this client belongs to the parent process; connect again in the child",
                outcome=NotHappened("nothing was sent"),
            )

    def submit(self, command: bytes, timeout: float) -> Request:
        self._check_process()
        request = Request(self._link, command, timeout)
        if not self.is_usable:
            raise SessionLost(
                f"the session has ended: {self.loss or self.state}", outcome=NotHappened("nothing was sent")
            )
        self._requests.append(request)
        if self.is_usable:
            self._start()
        else:  # the session has ended meanwhile
            self._refuse()
        return request

    def submit_many(self, commands: list[bytes], timeout: float) -> Reply[list[bytes | QuorateError]]:
        requests: list[Reply[tuple[int, bytes]]] = []
        try:
            for command in commands:
                requests.append(self.submit(command, timeout))  # noqa: PERF401
        except SessionLost as lost:  # the earlier commands may have been done, so each keeps its own outcome
            requests += [failed(lost)] * (len(commands) - len(requests))
        return carry(self._gather(requests), self._link.at)

    def _gather(self, requests: list[Reply[tuple[int, bytes]]]) -> Flow[list[bytes | QuorateError]]:
        results: list[bytes | QuorateError] = []
        for request in requests:
            try:
                results.append((yield request)[1])
            except QuorateError as error:
                results.append(error)
        return results

    def close(self, timeout: float) -> Reply[None]:
        self._check_process()
        closing = self._closing = self._closing or Reply(timeout)
        if self.state in ("lost", "closed"):
            if self._session is not None and self._is_expired:
                self._session.close()  # lose() postpones this for a full lease
            closing.set(None)
        elif self._is_active:
            self._start()
        else:
            self.state = "closed"
            for reply in (self.readable, self._writable, self.opening):
                reply.fail(SessionLost("the session is closed", outcome=NotHappened("nothing was sent")))
            (settled(None) if self._session is None else self._session.close()).then(lambda _: closing.set(None))
        return closing

    def abandon(self) -> None:
        """Stop connecting, because the caller no longer waits for this session."""
        if (abandon := getattr(self._link.service, "abandon", None)) is not None:
            with contextlib.suppress(QuorateError):  # the client is closed, and so are its connections
                self._link.background.call(lambda: abandon(self._connecting))

    def outlast_dead_holders(self, name: bytes) -> Flow[bool]:
        """Wait until holders of a permit that seem dead are gone, if that is up to clients. Return whether one is."""
        outlast = getattr(self._session, "outlast_owners", None)
        try:
            return outlast is not None and bool((yield outlast(*self._layout.directory(name))))
        except QuorateError:
            return False

    # Opening and losing the session

    def _open(self) -> Flow[None]:
        try:
            self._connecting = self._link.service.open(self._ttl, self._label, weakly(self._handle_event), self._use)
            session: Session = yield self._connecting
        except QuorateError as error:
            self.opening.fail(error)
            self.lose(str(error))
            return
        except OSError as error:  # the process has no descriptors left
            yield Pause(SHORTAGE_SECONDS)  # a request that waits opens the next session at once
            self.lose(f"it could not be opened: {error}")
            return
        self._session = session
        # End the session when this object is collected. The garbage collector may run anywhere, so end it in the
        # background.
        background = self._link.background
        weakref.finalize(self, lambda: _end_soon(background, session)).atexit = False
        self._ttl = session.ttl
        sentinel = None if self._use is Use.READING else self._layout.sentinel(session.id)
        self.executor = executor = Executor(
            Transactions(session, sentinel, self._label, self._full_lease), self._layout
        )
        if self.state != "opening":  # the session was closed meanwhile
            executor.transactions.loss = self.loss
            session.close()
            return
        self._link.is_reachable = True
        self.readable.set(session)
        yield self._activated
        try:
            yield from executor.transactions.commit([], [], math.inf)  # creates the sentinel
        except QuorateError as error:
            self.opening.fail(error)
            self.lose(str(error))
            return
        self.state = "open"
        self._link.is_reachable = True
        self._writable.set(executor)
        self.opening.set((session.id, encode_result(Result(Status.OK, ResultFlag(0), 0, session.id))))
        self._watch_deadline()
        self._pump()

    def _opened(self, opened: Reply[None]) -> None:
        if opened.error is not None:  # a bug in this package; the flow reports all other errors
            _log.error("a session could not be opened", exc_info=opened.error)
            self.lose(f"it could not be opened: {opened.error}")

    def _handle_event(self, event: str) -> None:
        if event == "lost":
            self.lose("the service has ended the session")
        else:
            self._report(self.id, event)

    def _watch_deadline(self) -> None:
        self._check_deadline()
        if self.state == "open":
            self._link.at(min(self.deadline, time.monotonic() + CHECK_SECONDS), weakly(self._watch_deadline))

    def _check_deadline(self) -> None:
        if self.state == "open" and self._has_expired():
            self.lose("the session was not renewed in time, or reached its limit")

    def lose(self, why: str) -> None:
        """End the session for this client. A second call does nothing."""
        if self.state in ("lost", "closed"):
            return
        self.state, self.loss = "lost", why
        if self.executor is not None:
            self.executor.transactions.loss = why
        if self._session is not None and self._is_expired and full_leases.has(self):
            self._link.at(time.monotonic() + self._ttl, self._session.close)  # only the local deadline has passed
        elif self._session is not None:
            self._session.close()  # so that others need not wait until it expires
        for request in self._running_commands:
            request.fail(SessionLost(f"the session was lost: {why}", outcome=Indeterminate("it may have been applied")))
        self._refuse()
        lost = SessionLost(f"the session was lost: {why}", outcome=NotHappened("nothing was sent"))
        self.readable.fail(lost)
        self._writable.fail(lost)
        self.opening.fail(lost)
        if self._closing is not None:
            self._closing.set(None)
        self._report(self.id, "lost")

    def _refuse(self) -> None:
        """Fail all queued requests."""
        message = f"the session was lost: {self.loss or self.state}"
        with contextlib.suppress(IndexError):  # another thread may empty the queue too
            while True:
                self._requests.popleft().fail(SessionLost(message, outcome=NotHappened("nothing was sent")))

    # Running commands, one at a time

    def _start(self) -> None:
        """Run the queued commands in a thread that Ctrl-C does not interrupt."""
        session = self._session
        if session is not None:  # otherwise _open() starts them
            soon: Callable[[Callable[[], None]], None] = self._link.background.call
            if self._link.is_reachable:
                soon = getattr(session, "soon", soon)
            soon(self._pump)

    def _pump(self) -> None:
        if (self._requests or self._closing is not None) and self._idle.take():
            carry(self._work(), self._link.at).then(self._finish_work)

    def _finish_work(self, worked: Reply[None]) -> None:
        current, self._running_commands = self._running_commands, {}
        if worked.error is not None:  # a bug in this package
            _log.error("a command failed unexpectedly", exc_info=worked.error)
            for request in current:
                request.fail(Indeterminate(f"the command failed unexpectedly: {worked.error}"))
        self._idle.put(True)
        if self.is_usable:
            self._pump()  # a request may have arrived before `_idle` was free

    def _work(self) -> Flow[None]:
        try:
            executor: Executor = yield self._writable
        except QuorateError:
            return  # lose() has failed the requests
        while requests := self._next_batch():
            self._running_commands = requests
            yield from self._run(executor, requests)
            self._running_commands = {}
        if self._closing is not None and self.state == "open":
            self.state = "closing"
            self._refuse()
            yield executor.transactions.session.close()
            self.state = "closed"
            self._closing.set(None)

    def _next_batch(self) -> dict[Request, Command]:
        """Return the next request, and the following ones that can share its transaction; see `batch.py`."""
        self._check_deadline()  # the timer may be late, and `held()` does not wait for it
        requests: dict[Request, Command] = {}
        batch = CommandBatch(self._link.service.capabilities.transaction_operations)
        while batch.is_open:
            try:
                request = self._requests.popleft()
            except IndexError:
                break
            command, size = decode(request.command), len(request.command)
            if not batch.has_room_for(command, size):
                self._requests.appendleft(request)
                if self.state == "lost":
                    self._refuse()
                break
            if request.turn.take():  # otherwise the caller has given up
                requests[request] = command
                batch.add(command, size)
        return requests

    def _run(self, executor: Executor, requests: dict[Request, Command]) -> Flow[None]:
        try:
            results = yield from executor.execute_batch([*requests.values()], max(one.until for one in requests))
        except SessionLost as lost:
            self.lose(str(lost))
        except QuorateError as error:
            if len(requests) == 1 or isinstance(error, Indeterminate):
                for request in requests:
                    request.fail(error if len(requests) == 1 else copy.copy(error))  # callers change the message
                return
            for request, command in requests.items():  # run them separately, so that only the refused one fails
                yield from self._run(executor, {request: command})
        else:
            for request, result in zip(requests, results, strict=True):
                request.set((result.revision, encode_result(result)))

    def __repr__(self) -> str:
        return f"<session {self.session:#x} of {self._link.shown}, {self.state}>"
