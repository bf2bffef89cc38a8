"""A session over any service that runs commands exactly once and in order.

For a Quorate cluster, `engine/client_session.pxi` does the same natively. Here each command reads the rows that it
needs, decides, and commits. It starts again if a row has changed in between.

To run each command exactly once, the session owns a row, its *mark*, which every transaction expects and changes. After
a lost answer, the mark shows whether the transaction was committed, and prevents it from being committed later. The
mark also has the name of the client for operators. A session that only reads is never *activated*, and has no mark.

The local deadline ends the session in this process before the service ends it.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import math
import os
import random
import time
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, final

from quorate.backends import permits
from quorate.backends.command import Command, Operation, Part, decode, encode_result
from quorate.backends.deletion import delete_range
from quorate.backends.interpreter import decide, needs_of
from quorate.backends.reply import Reply, carry, settled
from quorate.backends.service import REFUSED, Committed, Found, KeyRow, NoSpace, Service, Session, Use, Write
from quorate.client.background import BackgroundLoop
from quorate.client.flow import Flow, Pause
from quorate.client.flow import seconds as seconds_of
from quorate.engine.slot import Slot
from quorate.errors import (
    Indeterminate,
    NodeFailed,
    NoQuorum,
    NotHappened,
    QuorateError,
    SessionLost,
)
from quorate.store.views import Result, ResultFlag, Status

if TYPE_CHECKING:
    from quorate.backends.backend import ServiceBackend

__all__ = ["Request", "ServiceSession", "unanswered", "weakly"]

PAUSE_SECONDS: Final = 0.02
"""Seconds between attempts while no server can be reached."""
PUTS_AT_ONCE: Final = 50
PUT_BYTES_AT_ONCE: Final = 256 << 10
"""The most puts of different callers, and their bytes, in one transaction."""
CONFLICT_SECONDS: Final = 0.002
"""The pause after a conflict. It grows with each attempt."""

_ids = itertools.count(1)
_log = logging.getLogger("quorate.backends")


def unanswered(what: str, service: Service) -> str:
    """Return the text of an error, with the reason if the service has one."""
    return f"{what}: {service.trouble}" if service.trouble else what


def weakly(method: Callable[..., Any]) -> Callable[..., None]:
    """Return a function that calls a method while its object exists, without a reference to the object."""
    reference = weakref.WeakMethod(method)

    def call(*arguments: Any) -> None:
        found = reference()
        if found is not None:
            found(*arguments)

    return call


def _end_soon(background: BackgroundLoop, session: Session) -> None:
    with contextlib.suppress(QuorateError):  # the client is closed, and so are its sessions
        background.call(session.close)


def _is_plain_put(command: Command) -> bool:
    """Return whether a command needs no reads, so that a transaction can have several such commands."""
    return command.operation is Operation.PUT and command.fence is None


@final
class Request(Reply[tuple[int, bytes]]):
    """A command in the queue of a session. The answer is (revision, encoded result)."""

    def __init__(self, client_session: ServiceSession, command: bytes, timeout: float) -> None:
        super().__init__(timeout)
        self.command = command
        self._client_session = client_session
        self.turn = Slot(True)  # taken by the session that starts it or by the caller that gives up

    def expire(self) -> None:
        if self.turn.take():
            what = "the request was not sent in time, so that nothing was done"
            reachable = self._client_session.backend.reachable
            self.fail(
                NotHappened(what) if reachable else NoQuorum(unanswered(what, self._client_session.backend.service))
            )
        else:
            super().expire()


@final
class ServiceSession:
    """See :class:`quorate.client.backend.Session`."""

    def __init__(self, backend: ServiceBackend, ttl: float, label: str, use: Use) -> None:
        self.id: Final = next(_ids)
        self.state = "opening"
        self.loss: str | None = None
        self.opening: Final[Reply[tuple[int, bytes]]] = Reply()
        self.readable: Final[Reply[Session]] = Reply()
        self.ready: Final[Reply[Session]] = Reply()  # once it can write
        self.places: Final[dict[int, permits.Place]] = {}  # entries in permits, by acquisition
        self.backend: Final = backend
        self._ttl = ttl
        self._label = label
        self._use = use
        self._is_active = False
        self._activated: Reply[None] = Reply()
        self._process = os.getpid()
        self._session: Session | None = None
        self._latest_deadline = math.inf  # the latest deadline, even if the session is renewed
        self._requests: deque[Request] = deque()
        self._current: dict[Request, Command] = {}  # commands that are being run
        self._idle = Slot(True)  # taken while commands are run
        self._closing: Reply[None] | None = None
        self._mark = KeyRow(b"")
        self._number = 0
        # Ctrl-C may interrupt this thread, and other threads may share the session, so open it in the background.
        backend.background.call(lambda: carry(self._open(), backend.at).then(self._opened))

    def activate(self) -> ServiceSession:
        """Prepare the session for writes, and return it."""
        if not self._is_active:
            self.backend.background.call(lambda: self._activated.set(None))
            self._is_active = True
        return self

    # The interface for recipes

    @property
    def session(self) -> int:
        return 0 if self._session is None else self._session.id

    @property
    def ttl(self) -> float:
        return self._ttl

    @property
    def deadline(self) -> float:
        return 0.0 if self._session is None else min(self._session.deadline, self._latest_deadline)

    def limit(self, seconds: float | None) -> None:
        self._latest_deadline = math.inf if seconds is None else time.monotonic() + seconds_of(seconds)
        self._watch_deadline()

    def held(self) -> bool:
        return self.state == "open" and time.monotonic() < self.deadline and self._process == os.getpid()

    def submit(self, command: bytes, timeout: float) -> Request:
        request = Request(self, command, timeout)
        if self._process != os.getpid():
            raise NodeFailed(
                "this client belongs to the parent process; connect again in the child",
                outcome=NotHappened("nothing was sent"),
            )
        if self.state not in ("opening", "open"):
            raise SessionLost(
                f"the session is over: {self.loss or self.state}", outcome=NotHappened("nothing was sent")
            )
        self._requests.append(request)
        if self.state in ("opening", "open"):
            self._start()
        else:  # it has ended in between
            self._refuse()
        return request

    def submit_many(self, commands: list[bytes], timeout: float) -> Reply[list[bytes | QuorateError]]:
        return carry(self._gather([self.submit(command, timeout) for command in commands]), self.backend.at)

    def _gather(self, requests: list[Request]) -> Flow[list[bytes | QuorateError]]:
        found: list[bytes | QuorateError] = []
        for request in requests:
            try:
                found.append((yield request)[1])
            except QuorateError as error:  # noqa: PERF203
                found.append(error)
        return found

    def close(self, timeout: float) -> Reply[None]:
        closing = self._closing = self._closing or Reply(timeout)
        if self.state in ("lost", "closed"):
            closing.set(None)
        elif self._is_active:
            self._start()
        else:
            self.state = "closed"
            for reply in (self.readable, self.ready, self.opening):
                reply.fail(SessionLost("the session is closed", outcome=NotHappened("nothing was sent")))
            (settled(None) if self._session is None else self._session.close()).then(lambda _: closing.set(None))
        return closing

    # Opening and losing the session

    def _open(self) -> Flow[None]:
        try:
            session: Session = yield self.backend.service.open(
                self._ttl, self._label, weakly(self._handle_event), self._use
            )
        except QuorateError as error:
            self.opening.fail(error)
            self.lose(str(error))
            return
        self._session = session
        # End the session when this object is collected. The garbage collector may run anywhere, so end it in the
        # background.
        background = self.backend.background
        weakref.finalize(self, lambda: _end_soon(background, session)).atexit = False
        self._ttl = session.ttl
        self._mark = KeyRow(b"%s%016x" % (self.backend.sessions, session.id))
        if self.state != "opening":  # it was closed in between
            session.close()
            return
        self.backend.reachable = True
        self.readable.set(session)
        yield self._activated
        try:
            yield from self.commit([], [], math.inf)  # create the mark, which every later transaction expects
        except QuorateError as error:
            self.opening.fail(error)
            self.lose(str(error))
            return
        self.state = "open"
        self.backend.reachable = True
        self.ready.set(session)
        self.opening.set((session.id, encode_result(Result(Status.OK, ResultFlag(0), 0, session.id))))
        self._watch_deadline()
        self._pump()

    def _opened(self, opened: Reply[None]) -> None:
        if opened.error is not None:  # a bug in this package; the flow reports all other errors
            _log.error("a session could not be opened", exc_info=opened.error)
            self.lose(f"it could not be opened: {opened.error}")

    def _handle_event(self, what: str) -> None:
        if what == "lost":
            self.lose("the service has ended the session")
        else:
            self.backend.client_session_says(self, what)

    def _watch_deadline(self) -> None:
        if self.state != "open":
            return
        deadline = self.deadline
        if time.monotonic() >= deadline:
            self.lose("the session was not renewed in time, or reached its limit")
        else:
            self.backend.at(deadline, weakly(self._watch_deadline))

    def lose(self, why: str) -> None:
        """End the session for this client. A second call does nothing."""
        if self.state in ("lost", "closed"):
            return
        self.state, self.loss = "lost", why
        session = self._session
        if session is not None:
            session.close()  # so that others need not wait until it expires
        for request in self._current:
            request.fail(SessionLost(f"the session was lost: {why}", outcome=Indeterminate("it may have been done")))
        self._refuse()
        over = SessionLost(f"the session was lost: {why}", outcome=NotHappened("nothing was sent"))
        self.readable.fail(over)
        self.ready.fail(over)
        self.opening.fail(over)
        if self._closing is not None:
            self._closing.set(None)
        self.backend.client_session_says(self, "lost")

    def _refuse(self) -> None:
        """Fail all queued requests."""
        words = f"the session was lost: {self.loss or self.state}"
        with contextlib.suppress(IndexError):  # another thread may empty the queue too
            while True:
                self._requests.popleft().fail(SessionLost(words, outcome=NotHappened("nothing was sent")))

    # Running commands, one after the other

    def _start(self) -> None:
        """Run the queued commands in a thread that Ctrl-C does not interrupt."""
        session = self._session
        if session is not None:  # otherwise _open() starts them
            soon: Callable[[Callable[[], None]], None] = self.backend.background.call
            if self.backend.reachable:
                soon = getattr(session, "soon", soon)
            soon(self._pump)

    def _pump(self) -> None:
        if (self._requests or self._closing is not None) and self._idle.take():
            carry(self._work(), self.backend.at).then(self._finish_work)

    def _finish_work(self, worked: Reply[None]) -> None:
        current, self._current = self._current, {}
        if worked.error is not None:  # a bug in this package
            _log.error("a command could not be carried out", exc_info=worked.error)
            for request in current:
                request.fail(Indeterminate(f"the command could not be carried out: {worked.error}"))
        self._idle.put(True)
        if self.state in ("opening", "open"):
            self._pump()  # a request may have arrived before `_idle` was free

    def _work(self) -> Flow[None]:
        try:
            session: Session = yield self.ready
        except QuorateError:
            return  # lose() has failed the requests
        while requests := self._next():
            self._current = requests
            yield from self._carry_out(requests)
            self._current = {}
        if self._closing is not None and self.state == "open":
            self.state = "closing"
            self._refuse()
            yield session.close()
            self.state = "closed"
            self._closing.set(None)

    def _next(self) -> dict[Request, Command]:
        """Return the next request, and following plain puts of other keys that fit into the same transaction.

        So many concurrent writers need only a few transactions.
        """
        found: dict[Request, Command] = {}
        keys: set[bytes] = set()
        size = 0
        most = min(PUTS_AT_ONCE, self.backend.capabilities.transaction_operations)
        while len(found) < most:
            try:
                request = self._requests.popleft()
            except IndexError:
                break
            command = decode(request.command)
            part = command.part
            is_put = _is_plain_put(command)
            size += len(request.command)
            if found and (part is None or not is_put or part.key in keys or size > PUT_BYTES_AT_ONCE):
                self._requests.appendleft(request)
                if self.state == "lost":
                    self._refuse()
                break
            if request.turn.take():  # otherwise the caller has given up
                found[request] = command
                if part is None or not is_put:
                    break
                keys.add(part.key)
        return found

    def _carry_out(self, requests: dict[Request, Command]) -> Flow[None]:
        try:
            request, command = next(iter(requests.items()))
            if not _is_plain_put(command):
                result = yield from self.execute(command, request.until)
            else:
                parts = [command.part for command in requests.values() if command.part is not None]
                writes = [Write(part.key, part.value, part.owned) for part in parts]
                done = yield from self.commit([], writes, max(request.until for request in requests))
                result = Result(Status.OK, ResultFlag(0), done.revision, 0)
        except SessionLost as lost:
            self.lose(str(lost))
        except QuorateError as error:
            if len(requests) == 1:
                request.fail(error)
                return
            for each in requests.items():  # run them separately, so that only the refused one fails
                yield from self._carry_out(dict([each]))
        else:
            answer = (result.revision, encode_result(result))
            for request in requests:
                request.set(answer)

    def execute(self, command: Command, until: float) -> Flow[Result]:
        """Run a command at once. In an active session only one may run at a time."""
        if command.operation in permits.OPERATIONS:
            return (yield from permits.execute(self, command, until))
        if command.operation is Operation.DELETE_RANGE:
            return (yield from delete_range(self, command, until))
        needs = needs_of(command)
        for attempt in itertools.count():
            # First use a cheaper local read. If a row has changed elsewhere, the commit is refused.
            found = yield from self.get(needs.keys, until, fresh=attempt > 0)
            ranges: dict[Part, Found] = {}
            for part in needs.ranges:
                ranges[part] = yield from self.rows_of(part, until)
            plan = decide(command, {row.key: row for row in found.rows}, ranges)
            if command.fence is not None:
                holder = yield from permits.holder_of(self, *command.fence, until)
                if holder is None:
                    return Result(Status.FENCED, ResultFlag(0), found.revision, 0)
                plan.expected.append(holder)
            if plan.writes or (attempt and len(plan.expected) > 1):
                done = yield from self.commit(plan.expected, plan.writes, until)
                if done.revision:
                    return plan.result(done)
                yield Pause(random.uniform(0, CONFLICT_SECONDS * min(attempt, 50)))
            elif attempt or not needs.keys:
                # There is nothing to write, and the only row is as new as the request.
                return plan.result(Committed(found.revision))
        raise AssertionError("the loop has no end")

    def get(self, keys: Sequence[bytes], until: float, *, fresh: bool = False, stamped: bool = True) -> Flow[Found]:
        """Read rows. A transaction can expect them if they are ``stamped``."""
        if not keys:
            return Found([], 0)
        return (yield from self._read(lambda session: session.get(keys, fresh=fresh, stamped=stamped), until))

    def range(self, start: bytes, end: bytes, until: float, *, limit: int = 0, fresh: bool = False) -> Flow[Found]:
        """Read a range."""
        return (yield from self._read(lambda session: session.range(start, end, limit=limit, fresh=fresh), until))

    def rows_of(self, part: Part, until: float) -> Flow[Found]:
        """Read the rows that an operation on a range returns or deletes."""

        def read(start: bytes, end: bytes, limit: int) -> Flow[Found]:
            if part.operation is Operation.DELETE_RANGE:
                return self._read(lambda session: session.deletable(start, end, limit), until)
            return self.range(start, end, until, limit=limit, fresh=True)

        return self.backend.visible(read, part.key, part.end, part.limit)

    def _read(self, ask: Callable[[Session], Reply[Found]], until: float) -> Flow[Found]:
        while True:
            try:
                found: Found = yield ask(self._alive())
            except REFUSED:
                raise
            except (NotHappened, Indeterminate) as error:
                if time.monotonic() >= until:
                    raise NoQuorum(f"the service could not be read in time: {error}") from error
            else:
                return found
            yield Pause(PAUSE_SECONDS)

    def _alive(self) -> Session:
        if self._session is None or self.state == "lost":
            raise SessionLost(f"the session was lost: {self.loss}", outcome=Indeterminate("it may have been done"))
        return self._session

    def commit(
        self, expected: Sequence[KeyRow], writes: Sequence[Write], until: float, look: tuple[bytes, bytes] | None = None
    ) -> Flow[Committed]:
        """Commit a transaction exactly once. The result has ``revision`` 0 if an expected row has changed."""
        if self._use is Use.READING:
            return (yield from self._delete_without_mark(expected, writes))
        done = yield from self._commit(expected, writes, until, look)
        for write, row in zip(writes, done.rows, strict=False):
            if row.session and not write.owned and write.value is not None:
                # The key was set without a read, and still belongs to a session. Remove it from the session, unless the
                # key has changed since then.
                (now,) = (yield from self.get([write.key], math.inf)).rows
                if now.mod_revision != row.mod_revision:
                    continue
                again = yield from self._commit([now], [Write(write.key, write.value, before=now)], math.inf)
                if again.revision:
                    rows = tuple(again.rows[0] if each is row else each for each in done.rows)
                    done = Committed(again.revision, rows)
        return done

    def _commit(
        self, expected: Sequence[KeyRow], writes: Sequence[Write], until: float, look: tuple[bytes, bytes] | None = None
    ) -> Flow[Committed]:
        while True:
            mark = self._next_mark()
            try:
                done: Committed = yield self._alive().commit([self._mark, *expected], [*writes, mark], look)
            except Indeterminate:
                row = yield from self._settle(mark)
                if row is not None:
                    return (yield from self._recover(row, writes))
                if time.monotonic() >= until:
                    raise NoQuorum("the service has not received the request in time") from None
            except NoSpace:
                # etcd may apply the transaction that fills it, and report the error nevertheless.
                (row,) = (yield from self.get([mark.key], math.inf, fresh=True)).rows
                if row.value == mark.value:
                    self._mark = row
                    return (yield from self._recover(row, writes))
                if not row.exists or any(write.value is not None for write in writes):
                    raise
                return (yield from self._delete_without_mark([row, *expected], writes))
            except REFUSED:
                raise
            except NotHappened as error:
                if time.monotonic() >= until:
                    raise NoQuorum(f"the service could not be reached in time: {error}") from error
            else:
                if done.revision:
                    self._mark = done.rows[-1]
                    return Committed(done.revision, done.rows[:-1], done.seen)
                if not expected:  # only the mark was expected, and only the end of the session deletes it
                    raise SessionLost("the service has ended the session", outcome=NotHappened("nothing was done"))
                return done
            yield Pause(PAUSE_SECONDS)

    def _recover(self, mark: KeyRow, writes: Sequence[Write]) -> Flow[Committed]:
        """Return the result of a transaction that its mark has shown to be committed."""
        keys = [write.key for write in writes if write.value is not None]
        found = yield from self.get(keys, math.inf, stamped=not all(write.unique for write in writes))
        rows = {row.key: row for row in found.rows}
        return Committed(mark.mod_revision, tuple(rows.get(write.key, KeyRow(write.key)) for write in writes))

    def _delete_without_mark(self, expected: Sequence[KeyRow], writes: Sequence[Write]) -> Flow[Committed]:
        """Delete keys of a full service. The transaction is sent once, and a lost answer raises Indeterminate."""
        done: Committed = yield self._alive().commit(expected, writes)
        return done

    def _next_mark(self) -> Write:
        self._number += 1
        value = b"%d %d %s" % (self._number, self._ttl * 1000, self._label.encode())
        return Write(self._mark.key, value, owned=True, before=self._mark, unique=True)

    def _settle(self, lost: Write) -> Flow[KeyRow | None]:
        """Find out whether a transaction with a lost answer was committed. Return its mark, or None if it was not.

        Reading the mark is not enough, because the transaction may still arrive. So this method changes the mark. If
        that succeeds, the transaction can no longer be committed. If it fails, the transaction was committed before.
        """
        while True:
            mark = self._next_mark()
            try:
                done: Committed = yield self._alive().commit([self._mark], [mark])
            except REFUSED as error:
                raise Indeterminate(
                    f"the answer was lost, and the service does not tell what it was: {error}"
                ) from error
            except (Indeterminate, NotHappened):
                yield Pause(PAUSE_SECONDS)
                continue
            if done.revision:
                self._mark = done.rows[-1]
                return None
            (row,) = (yield from self.get([lost.key], math.inf, fresh=True, stamped=False)).rows
            if not row.exists:
                raise SessionLost("the service has ended the session", outcome=Indeterminate("it may have been done"))
            self._mark = row
            return row if row.value == lost.value else None

    def __repr__(self) -> str:
        return f"<session {self.session:#x} of {self.backend!r}, {self.state}>"
