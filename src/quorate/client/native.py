"""The requests of Quorate's own protocol, to a node in this process or over a connection.

The two subclasses provide the native loop. `engine/messages.py` encodes the requests, and `store/decode.pxi` decodes
the answers.
"""

from __future__ import annotations

import bisect
import contextlib
import os
import sys
import time
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, cast

from quorate._process.fork_delay import lazy_import
from quorate.client import full_leases
from quorate.client._requests import VALUE_BYTES, BaseBackend
from quorate.client.backend import ClientSession, Copy, Events, Member, Rows, State
from quorate.client.background import BackgroundLoop, EventDispatcher, dispatcher_of, run_callback
from quorate.client.capabilities import QUORATE
from quorate.client.flow import Answer, Flow, Pause, run, wait_for
from quorate.client.outcomes import RETRY_MARGIN_SECONDS, check_repeatable, checked, error_of, invalid_answer
from quorate.engine import messages
from quorate.engine._engine import PendingReply
from quorate.engine.messages import Kind
from quorate.engine.slot import Slot, Turn
from quorate.errors import (
    ConnectionLost,
    Indeterminate,
    InvalidArgument,
    LimitExceeded,
    NoQuorum,
    NotHappened,
    NotLeader,
    Overloaded,
    QuorateError,
    Rejected,
    SessionLost,
    Unsupported,
)
from quorate.node.cluster.membership import Manager
from quorate.store import _store, commands
from quorate.store.views import Acquisition, Expiry, Limit, Permit, Result, ResultFlag, SessionEnd, SessionView, Status

__all__ = ["NativeBackend", "own_label"]


RETRY_SECONDS: Final = 0.01
"""The pause before a request is sent again, in which a new leader may be elected."""
PIECE_COMMANDS: Final = 16_384
"""Commands that are passed to a session in one call."""
PIECES_IN_FLIGHT: Final = 2
"""More pieces of one call would only fill the queue that all calls share."""
TTL_SECONDS: Final = 10.0
"""The ttl of the session for writes that belong to no other session."""
GOODBYE_SECONDS: Final = 1.0
"""How long closing a client waits for the end of its sessions. Without an answer they end after their ttl."""
ANSWER_BYTES: Final = 4 << 20
"""The maximum size of the rows in one answer. Larger ranges are read in pieces."""


_STATES: Final = {"connected": State.CONNECTED, "suspended": State.SUSPENDED, "stopped": State.LOST}


def own_label() -> str:
    """Return host, process and program, which tell an operator who holds a lock. At most 255 bytes."""
    path = Path(sys.argv[0] if sys.argv else "")
    program = path.parent.name if path.name == "__main__.py" else path.name
    if program in ("", "-", "-c", "-m"):
        program = "python"
    return f"{os.uname().nodename} {os.getpid()} {program}".encode(errors="replace")[:255].decode(errors="ignore")


def _background() -> BackgroundLoop:
    if "gevent.monkey" in sys.modules:
        with lazy_import():
            from quorate.client import greenlets  # only programs with gevent need it

        if greenlets.is_patched():
            greenlets.prepare()
            return cast(BackgroundLoop, greenlets.GreenletLoop())
    return BackgroundLoop()


def _may_retry(error: QuorateError, seconds_left: float, idempotent: bool) -> bool:
    """Whether a failed request can safely be sent again, and its answer could still arrive in time."""
    is_safe = isinstance(error, (NotLeader, NoQuorum)) or (idempotent and isinstance(error, ConnectionLost))
    return is_safe and seconds_left > RETRY_MARGIN_SECONDS


def _queue_was_full(outcomes: list[Any]) -> bool:
    """Whether the queue refused a whole piece, so that none of its commands was applied."""
    return bool(outcomes) and all(isinstance(outcome, Overloaded) for outcome in outcomes)


class NativeBackend(BaseBackend):
    """A :class:`~quorate.client.backend.Backend` over the native loop of a node or client, the *engine*.

    The first attempt of a write or a query is compiled, in ``_requests.pyx``.
    """

    capabilities: Final = QUORATE

    def __init__(self, label: str = "") -> None:
        self._given_label = label
        self._callbacks: list[Callable[[State], None]] = []
        self._begin()

    def _begin(self) -> None:
        """Set everything that belongs to this process. A forked child calls it again for an inherited client."""
        self._closed = False
        self._label = self._given_label or own_label()
        self._closes = Slot(True)  # taken by the caller that closes the client
        self._turn = Turn()  # for callers that open a shared session
        # Shared sessions by their ttl, each with its engine. Key 0 is for writes without a session, and a
        # full lease has its negative ttl.
        self._pools: dict[float, tuple[Any, ClientSession]] = {}
        self._remember_default_session(None)
        self._background = _background()
        weakref.finalize(self, self._background.abandon).atexit = False
        # Open sessions by their ids in events. A session ends when its last reference is dropped.
        self._client_sessions: weakref.WeakValueDictionary[int, ClientSession] = weakref.WeakValueDictionary()
        # Sessions with callbacks for their events, by the same ids.
        self._watched: dict[int, tuple[ClientSession, list[Callable[[str], None]]]] = {}
        # The value of `rollbacks` when each session was opened.
        self._opened_after: weakref.WeakKeyDictionary[ClientSession, int] = weakref.WeakKeyDictionary()
        self._reported_state: State | None = None
        self._value_limit = 0  # bytes, as the cluster reported last
        self._dispatcher: EventDispatcher | None = None

    def _engine(self) -> Any:
        """Return the native node or client. Raises if there is none that can be used."""
        raise NotImplementedError

    @property
    def rollbacks(self) -> int:
        """How often this client has found that the cluster went back in time."""
        raise NotImplementedError

    @property
    def age(self) -> float:
        """See :class:`~quorate.client.backend.Backend`."""
        raise NotImplementedError

    def _check_open(self) -> None:
        if self._closed:
            raise Rejected("the client is closed")

    def load(self, commands: list[bytes], *, count: int, window: int, timeout: float) -> dict[str, Any]:
        """Send many commands natively and measure them; see ``client/load.pxi``. Blocks."""
        with lazy_import():
            from quorate.client._client import load

        self._check_open()
        return load(self._engine(), commands, count=count, window=window, timeout=timeout)

    def _default_session(self) -> ClientSession:
        return self._shared_session(0.0, TTL_SECONDS)

    def _shared_session(self, key: float, ttl: float) -> ClientSession:
        """Return the shared session, or a new one if it has ended or belongs to an earlier engine."""
        engine = self._engine()
        pooled = self._pools.get(key)
        if pooled is not None and pooled[0] is engine and pooled[1].state in ("opening", "open"):
            return pooled[1]
        with self._turn.taken(self._check_open):
            self._check_open()
            pooled = self._pools.get(key)
            if pooled is not None and pooled[0] is engine and pooled[1].state in ("opening", "open"):
                return pooled[1]
            if pooled is not None:
                self._client_sessions.pop(pooled[1].id, None)
            open_session = self._new_full_lease if key < 0 else engine.client_session
            client_session: ClientSession = open_session(ttl, label=self._label.encode()[:255])
            self._client_sessions[client_session.id] = client_session
            self._opened_after[client_session] = self.rollbacks
            self._pools[key] = (engine, client_session)
            if not key:
                self._remember_default_session(client_session)
            if self._closed:  # close() has run meanwhile, and did not see this session
                self._forget_shared_sessions()
                self._check_open()
            return client_session

    def _new_full_lease(self, ttl: float, *, label: bytes, timeout: float = 5.0) -> ClientSession:
        client_session = self._anonymous_session(ttl, label, timeout)
        full_leases.keep(self, client_session)
        return client_session

    def _anonymous_session(self, ttl: float, label: bytes, timeout: float) -> ClientSession:
        """Begin to open a session that no node can attribute to this process, and so none ends at its exit."""
        raise NotImplementedError

    def _forget_shared_sessions(self) -> None:
        self._pools.clear()
        self._remember_default_session(None)

    def _request(self, send: Callable[[Any, float], Answer], timeout: float, *, idempotent: bool = False) -> Flow[Any]:
        """Send a request, and send it again while it is proven that nothing happened.

        An idempotent request is also sent again if its outcome is unknown.
        """
        deadline = time.monotonic() + timeout
        while True:
            self._check_open()
            engine = self._engine()
            answer = None
            try:
                answer = send(engine, max(deadline - time.monotonic(), 0.0))
                return (yield answer)
            except QuorateError as error:
                if not _may_retry(error, deadline - time.monotonic(), idempotent):
                    raise
            except BaseException:
                # The caller has given up. The node would keep a long poll until its timeout.
                if isinstance(answer, PendingReply) and engine.alive:
                    answer.expire()
                raise
            yield Pause(RETRY_SECONDS)

    def _pause_before_retry(self, error: QuorateError, seconds_left: float) -> Pause:
        """Return the pause after a read that has failed, or raise its error."""
        if not _may_retry(error, seconds_left, True):
            raise error
        return Pause(RETRY_SECONDS)

    def _query_again(self, error: QuorateError, body: bytes, seconds_left: float) -> Flow[Any]:
        """Repeat a query whose first attempt has failed, or raise the error of that attempt."""
        yield self._pause_before_retry(error, seconds_left)
        return (yield from self._ask(Kind.QUERY, body, seconds_left - RETRY_SECONDS))

    def _explain_refused_keys(self, error: QuorateError) -> None:
        """Raise a clearer error if a node has refused to read several keys."""
        if type(error) is InvalidArgument:
            raise Unsupported("the node's release cannot read several keys at once; upgrade all nodes") from None
        if type(error) is Rejected and not self._closed:
            raise LimitExceeded("the rows have more than 32 MiB together; read fewer keys at once") from None

    def _ask(self, kind: Kind, body: bytes, timeout: float) -> Flow[Any]:
        """Send a request that changes nothing."""
        return self._request(lambda engine, seconds: engine.ask(kind, body, seconds), timeout, idempotent=True)

    def _read[T](self, kind: Kind, body: bytes, decode: Callable[[bytes], T], timeout: float) -> Flow[T]:
        _, result = yield from self._ask(kind, body, timeout)
        try:
            return decode(result or b"")
        except InvalidArgument as error:
            raise invalid_answer(error) from None

    # Writing

    def _too_large(self, command: bytes, timeout: float) -> Flow[QuorateError | None]:
        """Return the error for a value above the cluster's limit. Such a command is not sent."""
        size = commands.largest_value(command)
        if size <= max(VALUE_BYTES, self._value_limit):
            return None
        status = yield from self._read(Kind.STATUS, b"", messages.decode_status, timeout)
        self._value_limit = status["store"]["value_bytes_max"]
        if size <= self._value_limit:
            return None
        return error_of(Result(Status.LIMIT, ResultFlag(0), 0, int(Limit.VALUE_BYTES)))

    def _check_repeatable(self, client_session: ClientSession, lost: SessionLost, seconds_left: float) -> None:
        """Return if a write can be repeated after the loss of the shared session. Otherwise raise the write's error."""
        over_limit = self._over_limit(client_session)
        if over_limit is not None:
            raise over_limit from None
        check_repeatable(lost, seconds_left)

    def _over_limit(self, client_session: ClientSession) -> LimitExceeded | None:
        """Return the limit that kept the cluster from opening a shared session. A new one would be refused too."""
        refused = self.refusal(client_session)
        return refused if isinstance(refused, LimitExceeded) else None

    def write_many(
        self, commands: Sequence[bytes], timeout: float, client_session: ClientSession | None = None
    ) -> Flow[list[bytes | QuorateError]]:
        """See :class:`~quorate.client.backend.Backend`."""
        self._check_open()
        deadline = time.monotonic() + timeout
        too_large = {}
        for i, command in enumerate(commands):
            if len(command) > VALUE_BYTES and (error := (yield from self._too_large(command, timeout))) is not None:
                too_large[i] = error
        if too_large:
            commands = [command for i, command in enumerate(commands) if i not in too_large]
        session = self._default_session() if client_session is None else client_session
        outcomes = yield from self._write_pieces(commands, deadline, session)
        if client_session is None:
            over_limit = self._over_limit(session)
            for i, outcome in enumerate(outcomes):
                if isinstance(outcome, SessionLost):
                    kind = NotHappened if isinstance(outcome.outcome, NotHappened) else Indeterminate
                    lost = kind(f"the client's session was lost during the request: {outcome}")
                    outcomes[i] = over_limit or lost
        for i, error in too_large.items():
            outcomes.insert(i, error)
        return outcomes

    def _write_pieces(
        self, commands: Sequence[bytes], deadline: float, client_session: ClientSession
    ) -> Flow[list[Any]]:
        """Return the outcome of each command, in order."""
        pieces = deque(list(commands[i : i + PIECE_COMMANDS]) for i in range(0, len(commands), PIECE_COMMANDS))
        sent: deque[tuple[list[bytes], Answer]] = deque()
        outcomes: list[Any] = []
        failure: QuorateError | None = None
        in_flight_max = PIECES_IN_FLIGHT
        while sent or (pieces and failure is None):
            while pieces and failure is None and len(sent) < in_flight_max:
                try:
                    answer = client_session.submit_many(pieces[0], max(deadline - time.monotonic(), 0.0))
                    sent.append((pieces.popleft(), answer))
                except Overloaded as full:
                    if sent:
                        break  # its answers make room
                    if time.monotonic() >= deadline:
                        failure = full
                    else:
                        yield Pause(RETRY_SECONDS)
                except QuorateError as error:
                    failure = error
            if not sent:
                continue
            # The queue is bounded, and other calls use it too. If it had no room for a piece, the whole piece was
            # refused. Send it again, unless a later piece was accepted: commands are applied in order.
            answered = [(sent[0][0], (yield sent.popleft()[1]))]
            if _queue_was_full(answered[0][1]) and time.monotonic() < deadline:
                while sent:
                    answered.append((sent[0][0], (yield sent.popleft()[1])))
                if all(_queue_was_full(piece_outcomes) for _, piece_outcomes in answered):
                    pieces.extendleft(piece for piece, _ in reversed(answered))
                    in_flight_max = 1
                    yield Pause(RETRY_SECONDS)
                    continue
            for _, piece_outcomes in answered:
                outcomes += piece_outcomes
        if failure is not None:
            outcomes += [failure] * (len(commands) - len(outcomes))
        return outcomes

    # Reading

    def copy(self) -> Copy | None:
        """See :class:`~quorate.client.backend.Backend`."""
        return None

    def range(
        self, start: bytes, end: bytes, limit: int, local: bool, timeout: float, *, keys_only: bool = False
    ) -> Flow[Rows]:
        """See :class:`~quorate.client.backend.Backend`."""
        body = messages.range_query(start, end, limit=limit, bytes_most=ANSWER_BYTES, local=local)
        revision, more, rows = yield from self._query(body, _store.decode_range, timeout)
        return Rows(rows, more, revision)  # type: ignore[arg-type]

    def range_keys(self, start: bytes, end: bytes, limit: int, timeout: float) -> Flow[tuple[list[bytes], bool, int]]:
        """Like a linearizable :meth:`range`, without values. Returns keys, whether more follow, and the revision."""
        body = messages.range_query(start, end, limit=limit, bytes_most=ANSWER_BYTES, keys_only=True)
        revision, more, keys = yield from self._query(body, lambda data: _store.decode_range(data, True), timeout)
        return keys, more, revision  # type: ignore[return-value]

    def count(self, start: bytes, end: bytes, local: bool, timeout: float) -> Flow[int]:
        """See :class:`~quorate.client.backend.Backend`."""
        body = messages.count_query(start, end, local=local)
        return (yield from self._query(body, _store.decode_count, timeout))[1]

    def expiries(self, keys: Sequence[bytes], local: bool, timeout: float) -> Flow[dict[bytes, Expiry | None]]:
        """See :class:`~quorate.client.backend.Backend`."""
        expiries: dict[bytes, Expiry | None] = {}
        done = 0
        while done < len(keys):
            body = messages.expiries_query(keys[done], messages.prefix_end(keys[-1]), len(keys) - done, local=local)
            page = yield from self._query(body, messages.decode_expiries, timeout)
            if not page:
                break
            expiries |= page
            done = bisect.bisect_right(keys, max(page))
        return {key: expiries[key] for key in keys if key in expiries}

    def session_view(self, session: int, timeout: float) -> Flow[SessionView | None]:
        """See :class:`~quorate.client.backend.Backend`."""
        body = messages.session_query(session)
        return (yield from self._read(Kind.QUERY, body, _store.decode_session, timeout))[1]

    def permit(self, name: bytes, limit: int, timeout: float) -> Flow[Permit | None]:
        """See :class:`~quorate.client.backend.Backend`."""
        body = messages.permit_query(name, limit=limit)
        return (yield from self._read(Kind.QUERY, body, lambda data: _store.decode_permit(data, name), timeout))[1]

    def permit_names(self, start: bytes, end: bytes, limit: int, timeout: float) -> Flow[list[bytes]]:
        """See :class:`~quorate.client.backend.Backend`."""
        deadline = time.monotonic() + timeout
        names: list[bytes] = []
        while True:
            body = messages.permit_names_query(start, end, limit and limit - len(names))
            left = deadline - time.monotonic()
            page, start = yield from self._read(Kind.QUERY, body, messages.decode_permit_names, left)
            names += page
            if not start or 0 < limit <= len(names):
                return names

    def acquisition(self, session: int, acquisition: int, timeout: float) -> Flow[Acquisition | None]:
        """See :class:`~quorate.client.backend.Backend`."""
        body = messages.acquisition_query(session, acquisition)
        return (yield from self._read_acquisition(Kind.QUERY, body, session, acquisition, timeout))

    def granted(self, session: int, acquisition: int, since: int, timeout: float) -> Flow[Acquisition | None]:
        """See :class:`~quorate.client.backend.Backend`."""
        body = messages.await_request(session, acquisition, min_revision=since)
        return (yield from self._read_acquisition(Kind.AWAIT, body, session, acquisition, timeout))

    def _read_acquisition(
        self, kind: Kind, body: bytes, session: int, acquisition: int, timeout: float
    ) -> Flow[Acquisition | None]:
        def decode(data: bytes) -> tuple[int, Acquisition | None]:
            return _store.decode_acquisition(data, session, acquisition)

        return (yield from self._read(kind, body, decode, timeout))[1]

    def events(self, start: bytes, end: bytes, after: int, permits: bool, timeout: float) -> Flow[Events]:
        """See :class:`~quorate.client.backend.Backend`."""
        spaces = messages.WATCH_PERMITS if permits else messages.WATCH_KEYS
        body = messages.watch_request(start, end, after=after, spaces=spaces)
        compacted, complete, first, events = yield from self._read(Kind.WATCH, body, _store.decode_events, timeout)
        return Events(events, complete, compacted, first)

    # Sessions

    def open_session(self, ttl: float, label: str, timeout: float) -> Flow[ClientSession]:
        """See :class:`~quorate.client.backend.Backend`."""
        self._check_open()
        client_session: Any = self._engine().client_session(
            ttl, label=(label or self._label).encode()[:255], timeout=timeout
        )
        return (yield from self._wait_until_open(client_session, timeout))

    def open_full_lease(self, ttl: float, label: str, timeout: float) -> Flow[ClientSession]:
        """See :class:`~quorate.client.backend.Backend`."""
        self._check_open()
        client_session = self._new_full_lease(ttl, label=(label or self._label).encode()[:255], timeout=timeout)
        return (yield from self._wait_until_open(client_session, timeout))

    def _wait_until_open(self, client_session: Any, timeout: float) -> Flow[ClientSession]:
        try:
            _, result = yield client_session.opening
            checked(Result.decode(result))
            yield from full_leases.catch_up(self, client_session, timeout)
            self._client_sessions[client_session.id] = client_session
            self._check_open()  # close() may have run meanwhile, and did not see this session
        except BaseException:
            with contextlib.suppress(QuorateError):
                client_session.close(timeout)
            raise
        self._opened_after[client_session] = self.rollbacks
        opened: ClientSession = client_session
        return opened

    def pooled(self, ttl: float) -> ClientSession:
        """See :class:`~quorate.client.backend.Backend`."""
        pooled = self._pools.get(ttl)
        if pooled is not None and pooled[1].state == "open" and pooled[1].held() and not self._closed:
            return pooled[1]  # its engine runs in this process, so there is no need to ask for it
        self._check_open()
        return self._shared_session(ttl, ttl)

    def pooled_full_lease(self, ttl: float) -> ClientSession:
        """See :class:`~quorate.client.backend.Backend`."""
        self._check_open()
        return self._shared_session(-ttl, ttl)

    def refusal(self, client_session: ClientSession) -> QuorateError | None:
        """See :class:`~quorate.client.backend.Backend`."""
        if client_session.state != "lost" or not client_session.opening.done:
            return None
        try:
            _, result = client_session.opening.wait(0.0)
        except QuorateError as error:
            return error
        return error_of(Result.decode(result))

    @property
    def background(self) -> BackgroundLoop:
        """See :class:`~quorate.client.backend.Backend`."""
        return self._background

    def close_session(self, client_session: ClientSession, timeout: float) -> Flow[None]:
        """See :class:`~quorate.client.backend.Backend`."""
        self._client_sessions.pop(client_session.id, None)
        self._watched.pop(client_session.id, None)
        is_lost = client_session.state == "lost"
        with contextlib.suppress(SessionLost):  # it has ended, as the caller wants
            yield client_session.close(timeout)
        if is_lost:
            with contextlib.suppress(QuorateError):
                yield from self.end_lost_session(client_session, min(timeout, GOODBYE_SECONDS))
        self._opened_after.pop(client_session, None)

    def end_lost_session(self, client_session: ClientSession, timeout: float) -> Flow[None]:
        """See :class:`~quorate.client.backend.Backend`."""
        if not client_session.session:
            return  # it was never open
        deadline = time.monotonic() + timeout
        yield from self.barrier(timeout)  # reveals a rollback, after which the id may belong to another client
        if self.rollbacks == self._opened_after.get(client_session, 0):
            end = commands.session_end(client_session.session, SessionEnd.GOODBYE)
            left = deadline - time.monotonic()
            yield from self._request(lambda engine, seconds: engine.propose(end, seconds), left, idempotent=True)

    # Callbacks

    def on_state(self, callback: Callable[[State], None]) -> Callable[[], None]:
        """See :class:`~quorate.client.backend.Backend`."""
        self._check_open()
        self._callbacks.append(callback)
        self._listen(self._engine())

        def end() -> None:
            with contextlib.suppress(ValueError):
                self._callbacks.remove(callback)
            dispatcher = self._dispatcher
            if not self._callbacks and not self._watched and dispatcher is not None:
                dispatcher.forget(self._handle_event)
                self._dispatcher = None
                if self._callbacks or self._watched:  # added meanwhile by another thread
                    self._dispatcher = dispatcher
                    dispatcher.listen(self._handle_event)

        return end

    def on_session_event(self, client_session: ClientSession, callback: Callable[[str], None]) -> Callable[[], None]:
        """See :class:`~quorate.client.backend.Backend`."""
        self._check_open()
        while True:
            watched = self._watched.setdefault(client_session.id, (client_session, []))
            watched[1].append(callback)
            if self._watched.get(client_session.id) is watched or client_session.state not in ("opening", "open"):
                break  # otherwise another thread has removed the list meanwhile
        if self._dispatcher is None:
            self._listen(self._engine())

        def end() -> None:
            with contextlib.suppress(ValueError):
                watched[1].remove(callback)
            if not watched[1] and client_session.state not in ("opening", "open"):
                self._watched.pop(client_session.id, None)  # the list of a live session will be used again

        return end

    def _listen(self, engine: Any) -> None:
        """Listen to the events of an engine, if there are callbacks."""
        if self._callbacks or self._watched:
            dispatcher = dispatcher_of(engine)
            dispatcher.listen(self._handle_event)
            self._dispatcher = dispatcher  # only now, so that the next caller tries again after Ctrl-C

    def _handle_event(self, event: tuple[Any, ...]) -> None:
        self._call_session_callbacks(event)
        state = None
        if event[0] == "state":
            state = _STATES.get(event[1])
        elif event[0] == "session" and event[1] in self._client_sessions:
            if event[2] == "lost":
                state = State.LOST
            elif event[2] == "open" and self._reported_state is State.LOST:
                state = State.CONNECTED
        if state is None or state == self._reported_state:
            return
        self._reported_state = state
        for callback in list(self._callbacks):
            run_callback(callback, state)

    def _call_session_callbacks(self, event: tuple[Any, ...]) -> None:
        has_stopped = event == ("state", "stopped")
        for client_session, callbacks in list(self._watched.values()):
            # An event that was dropped from a full queue may have been the loss of any session.
            lost = has_stopped or (
                client_session.state == "lost"
                if event[0] == "overflow"
                else event == ("session", client_session.id, "lost")
            )
            state = "lost" if lost else event[1] if event[0] == "state" else None
            if lost:
                self._watched.pop(client_session.id, None)
            if state is not None:
                for callback in list(callbacks):
                    run_callback(callback, state)

    # The cluster

    def status(self, timeout: float) -> Flow[dict[str, Any]]:
        """See :class:`~quorate.client.backend.Backend`."""
        return (yield from self._read(Kind.STATUS, b"", messages.decode_status, timeout))

    @property
    def client_name(self) -> str:
        """The name under which this backend's writes count toward per-client limits, or "" if there is none."""
        name, at, _ = self._label.partition("@")
        return name if at else ""

    def client_bytes(self, timeout: float) -> Flow[int]:
        """Return how many bytes count toward this client's limit."""
        status = yield from self._read(Kind.STATUS, f"{self.client_name}@".encode(), messages.decode_status, timeout)
        size: int = status["client"]["bytes"]
        return size

    def largest_clients(self, count: int, timeout: float) -> Flow[list[messages.ClientUse]]:
        """Return the clients that use the largest part of one of their limits."""
        try:
            return (yield from self._read(Kind.QUERY, messages.clients_query(count), messages.decode_clients, timeout))
        except InvalidArgument:
            raise Unsupported(
                "the cluster counts what clients use only after all members have run; start them"
            ) from None

    def _manager(self) -> Manager:
        def ask(kind: int, body: bytes, timeout: float) -> tuple[int, bytes | None]:
            flow = self._request(lambda engine, seconds: engine.ask(kind, body, seconds), timeout)
            answer: tuple[int, bytes | None] = run(flow)
            return answer

        return Manager(ask, self._engine().secret)

    def members(self, timeout: float) -> list[Member]:
        """See :class:`~quorate.client.backend.Backend`."""
        return [
            Member(
                member.id,
                member.name,
                member.address,
                member.role == "voter",
                member.leader,
                member.connected,
                member.match,
                member.lag,
                member.trouble,
            )
            for member in self._manager().members(timeout=timeout).members
        ]

    def change(
        self, action: str, name: str, address: str = "", timeout: float = 10.0, *,
        promote: bool = False, new: str = "", force: bool = False,
    ) -> None:  # fmt: skip
        """See :class:`~quorate.client.backend.Backend`."""
        manager = self._manager()
        if action == "add":
            manager.add(name, address, promote=promote, timeout=timeout)
        elif action == "promote":
            manager.promote(name, timeout=timeout)
        elif action == "remove":
            manager.remove(name, timeout=timeout)
        elif action == "address":
            manager.change_address(name, address, force=force, timeout=timeout)
        else:
            manager.replace(name, new, address, timeout=timeout)

    def transfer(self, name: str | None, timeout: float) -> str:
        """See :class:`~quorate.client.backend.Backend`."""
        return self._manager().transfer(name, timeout=timeout).name

    def close(self) -> None:
        """See :class:`~quorate.client.backend.Backend`."""
        if not self._closes.take():
            return
        self._background.ends = True
        self._closed = True
        client_sessions = [
            client_session
            for reference in self._client_sessions.valuerefs()
            if (client_session := reference()) is not None
        ]
        self._client_sessions.clear()
        self._callbacks.clear()
        self._watched.clear()
        self._forget_shared_sessions()
        full_leases.forget_all(self)
        self._background.close()
        if self._dispatcher is not None:
            self._dispatcher.forget(self._handle_event)
        deadline = time.monotonic() + GOODBYE_SECONDS
        answers = []
        for client_session in client_sessions:
            with contextlib.suppress(QuorateError):
                answers.append(client_session.close(GOODBYE_SECONDS))
        for answer in answers:
            with contextlib.suppress(QuorateError):
                wait_for(answer, max(deadline - time.monotonic(), 0.0))
        self._end()

    def _end(self) -> None:
        """Release what the client owns, after its sessions have ended."""
