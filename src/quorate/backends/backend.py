"""The backend of clients and recipes over another :class:`~quorate.backends.service.Service`.

This file connects sessions (`client_session.py`), permits (`permits.py`) and watches (`history.py`). It does not depend
on any particular service.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
import weakref
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar, cast, final
from urllib.parse import unquote_to_bytes

from quorate.backends import permits
from quorate.backends.client_session import ServiceSession, unanswered, weakly
from quorate.backends.command import decode, key_value
from quorate.backends.history import Change, Mirror, key_events, permit_events
from quorate.backends.reply import Reply, carry, settled
from quorate.backends.service import OWN, REFUSED, Found, KeyReserved, NoSpace, Service, Session, Use
from quorate.client.backend import ClientSession, Events, Member, Rows, State
from quorate.client.background import BackgroundLoop, run_callback
from quorate.client.capabilities import Capabilities
from quorate.client.flow import Flow, Pause
from quorate.client.keys import prefix_end
from quorate.client.native import own_label
from quorate.engine.imports import lazy_import
from quorate.engine.slot import Slot, Turn
from quorate.errors import (
    Indeterminate,
    LimitExceeded,
    NoQuorum,
    NotHappened,
    QuorateError,
    Rejected,
    RequestTimeout,
    SessionLost,
    Unsupported,
)
from quorate.store import KeyValue, Reader, commands
from quorate.store.views import Acquisition, Permit, Result, SessionView

__all__ = ["ServiceBackend"]

T = TypeVar("T")

_living: Final[weakref.WeakSet[ServiceBackend]] = weakref.WeakSet()

TTL_SECONDS: Final = 10.0
"""The time to live of the shared session, through which a client writes everything without a session of its own."""
GOODBYE_SECONDS: Final = 1.0
"""How long closing a client waits for the end of its sessions."""
FOLLOW_SECONDS: Final = 5.0
"""The minimum time that a request for changes waits for the first state."""
LOAD_SECONDS: Final = 60.0
"""The same while a service answers that needs a request for each key."""
RETRY_SECONDS: Final = 0.02
RESERVED_SECONDS: Final = 0.25
"""The time between two attempts to take over a key or permit of a lost session. No event reports when it is free."""
LAST_SECONDS: Final = 0.05
"""A request is repeated only if at least this much time is left."""
IDLE_SECONDS: Final = 120.0
"""How long a watched range is followed after the last request for its changes."""


def _background() -> BackgroundLoop:
    """Return the loop for flows and timers. A program that gevent has patched can run only gevent's own loop."""
    if "gevent.monkey" in sys.modules:
        with lazy_import():
            from quorate.client import greenlets  # other programs need not import it

        if greenlets.is_patched():
            # This is enough, because the locks of replies are patched too.
            return cast(BackgroundLoop, greenlets.GreenletLoop())
    return BackgroundLoop()


@final
class ServiceBackend:
    """See :class:`quorate.client.backend.Backend`.

    ``connect`` returns a connected service. It is called here and in each forked child that uses the client.
    """

    def __init__(self, connect: Callable[[], Service], root: bytes, shown: str, label: str) -> None:
        self._connect: Final = connect
        self._root = root
        self._own = root + OWN
        self.sessions: Final = self._own + b"sessions/"
        self._shown = shown
        self._given_label = label
        self._callbacks: list[Callable[[State], None]] = []
        self._begin()
        # Start the thread now. A signal handler that interrupted its start would wait in vain for its own requests.
        self._background.call(lambda: None)
        _living.add(self)

    def _begin(self) -> None:
        """Initialize everything that belongs to this process. A forked child calls it again."""
        self._process = os.getpid()
        self.service = self._connect()
        self._label = self._given_label or own_label()
        self._background = _background()
        self._ends = [weakref.finalize(self, end) for end in (self._background.abandon, self.service.close)]
        for end in self._ends:
            end.atexit = False
        self._closed = False
        self._closes = Slot(True)  # taken by the first call of close()
        self._turn = Turn()  # held while a shared session or watch is opened
        self._pools: dict[float, ServiceSession] = {}  # by ttl
        self._readers: dict[float, ServiceSession] = {}
        # Open sessions by id. A session without other references ends.
        self._client_sessions: weakref.WeakValueDictionary[int, ServiceSession] = weakref.WeakValueDictionary()
        self._mirrors: dict[tuple[bytes, bytes, bool], tuple[Mirror, Callable[[], None]]] = {}
        self._listeners: dict[int, list[Callable[[str], None]]] = {}  # by the id of their session
        self._state: State | None = None
        self.reachable = False  # whether the service could be reached last

    def begin_in_child(self) -> None:
        """Forget the connections and sessions of the parent process."""
        if not self._closed and self._process != os.getpid():
            for end in self._ends:
                end.detach()
            self._begin()

    @property
    def capabilities(self) -> Capabilities:
        """What the service can do."""
        return self.service.capabilities

    @property
    def background(self) -> BackgroundLoop:
        self.begin_in_child()  # the hook of a live ring runs before this module's, which is imported later
        return self._background

    # Keys of this package

    def directory(self, name: bytes) -> bytes:
        """Return the prefix of the entries of a permit."""
        name = name.removeprefix(self._root).replace(b"%", b"%25").replace(b"/", b"%2F")
        return b"%spermits/%s/" % (self._own, name)

    def revocation(self, session: int, acquisition: int) -> bytes:
        """Return the key with the reason for which an operator has revoked an acquisition."""
        return b"%srevoked/%x.%x" % (self._own, session, acquisition)

    # Sessions

    def at(self, seconds: float, call: Callable[[], Any]) -> None:
        """Call at a time of ``time.monotonic()``, unless the client is closed before."""
        with contextlib.suppress(QuorateError):
            self._background.at(seconds, call)

    def _open(self) -> None:
        if self._closed:
            raise Rejected("the client is closed")

    def _new_session(self, ttl: float, label: str, use: Use) -> ServiceSession:
        client_session = ServiceSession(self, ttl, label or self._label, use)
        self._client_sessions[client_session.id] = client_session
        self._open()  # close() may have run in between, without seeing this session
        return client_session

    def direct_session(self, command: bytes) -> None:
        return None

    def pooled(self, ttl: float) -> ServiceSession:
        return self._from_pool(self._pools, ttl, Use.SHARED).activate()

    @property
    def _shared_ttl(self) -> float:
        return max(TTL_SECONDS, self.service.least_ttl)

    def _reader(self) -> ServiceSession:
        """Return the session for reads and watches, which need no right to write."""
        if self.service.reads_in_session:
            return self._from_pool(self._pools, self._shared_ttl, Use.SHARED)
        return self._from_pool(self._readers, TTL_SECONDS, Use.READING)

    def _from_pool(self, pool: dict[float, ServiceSession], ttl: float, use: Use) -> ServiceSession:
        self._open()
        client_session = pool.get(ttl)
        if client_session is not None and client_session.state in ("opening", "open"):
            return client_session
        with self._turn.taken(self._open):
            self._open()
            client_session = pool.get(ttl)
            if client_session is None or client_session.state not in ("opening", "open"):
                client_session = pool[ttl] = self._new_session(ttl, "", use)
            return client_session

    def refusal(self, client_session: ClientSession) -> QuorateError | None:
        if client_session.state != "lost" or not client_session.opening.done:
            return None
        try:
            client_session.opening.wait(0.0)
        except QuorateError as error:
            return error
        return None

    def _lasting_refusal(self, shared: ServiceSession) -> QuorateError | None:
        """Return why a shared session was refused, unless the next one may be accepted."""
        refused = self.refusal(shared)
        was_too_short = isinstance(refused, LimitExceeded) and shared.ttl < self._shared_ttl
        return None if was_too_short or isinstance(refused, SessionLost) else refused

    def open_session(self, ttl: float, label: str, timeout: float) -> Flow[ClientSession]:
        self._open()
        client_session = self._new_session(ttl, label, Use.PRIVATE).activate()
        try:
            yield client_session.opening.within(timeout)
        except BaseException as error:
            client_session.close(timeout)
            if isinstance(error, RequestTimeout):
                what = f"no session was opened within {timeout:g} s; {self._shown} does not answer"
                raise NoQuorum(unanswered(what, self.service)) from error
            raise
        return client_session

    def close_session(self, client_session: ClientSession, timeout: float) -> Flow[None]:
        with contextlib.suppress(SessionLost):
            yield client_session.close(timeout)

    def on_session_event(self, client_session: ClientSession, callback: Callable[[str], None]) -> Callable[[], None]:
        self._open()
        listeners = self._listeners.setdefault(client_session.id, [])
        listeners.append(callback)

        def end() -> None:
            with contextlib.suppress(ValueError):
                listeners.remove(callback)

        return end

    def client_session_says(self, client_session: ServiceSession, what: str) -> None:
        """Report that a session is lost, suspended or connected again."""
        listeners = self._listeners.get(client_session.id, [])
        if what != "lost":
            self.reachable = what == "connected"
        else:
            self._client_sessions.pop(client_session.id, None)
            self._listeners.pop(client_session.id, None)
        state = {"lost": State.LOST, "suspended": State.SUSPENDED}.get(what, State.CONNECTED)

        def tell() -> None:
            for listener in list(listeners):
                run_callback(listener, what)
            if state is not self._state:
                self._state = state
                for callback in list(self._callbacks):
                    run_callback(callback, state)

        with contextlib.suppress(QuorateError):  # the client is closed
            self._background.call(tell)

    def on_state(self, callback: Callable[[State], None]) -> Callable[[], None]:
        self._open()
        self._callbacks.append(callback)

        def end() -> None:
            with contextlib.suppress(ValueError):
                self._callbacks.remove(callback)

        return end

    # Writing

    def write(self, command: bytes, timeout: float, client_session: ClientSession | None = None) -> Flow[Result]:
        self._open()
        deadline = time.monotonic() + timeout
        while True:
            through = client_session or (shared := self.pooled(self._shared_ttl))
            try:
                return Result.decode((yield through.submit(command, max(deadline - time.monotonic(), 0.0)))[1])
            except KeyReserved:
                if deadline - time.monotonic() <= 2 * RESERVED_SECONDS:
                    raise
                yield Pause(RESERVED_SECONDS)  # here, so that other commands of the session need not wait
            except SessionLost as lost:
                if client_session is not None:
                    raise
                refused = self._lasting_refusal(shared)
                if isinstance(refused, NoSpace) and decode(command).stores_nothing:
                    return (yield from self._write_without_session(command, deadline))
                if refused is not None:
                    raise refused from lost
                # The caller did not choose this session, so SessionLost would be misleading.
                if not isinstance(lost.outcome, NotHappened):
                    raise Indeterminate(f"the client's session was lost on the way: {lost}") from lost
                if deadline - time.monotonic() <= LAST_SECONDS:
                    raise NotHappened(f"the client's session was lost on the way: {lost}") from lost

    def _write_without_session(self, command: bytes, deadline: float) -> Flow[Result]:
        """Delete keys of a service that is too full to open a session."""
        yield from self._asked(settled, deadline - time.monotonic())
        running = carry(self._reader().execute(decode(command), deadline), self.at)
        result: Result = yield running.within(deadline - time.monotonic())
        return result

    def write_many(
        self, commands: Sequence[bytes], timeout: float, client_session: ClientSession | None = None
    ) -> Flow[list[bytes | QuorateError]]:
        self._open()
        through = client_session or (shared := self.pooled(self._shared_ttl))
        found: list[bytes | QuorateError] = yield through.submit_many(list(commands), timeout)
        if client_session is None:
            if (refused := self._lasting_refusal(shared)) is not None:
                return [refused] * len(found)
            if isinstance(self.refusal(shared), LimitExceeded):  # the next session has a longer lease
                return (yield from self.write_many(commands, timeout))
            for at, each in enumerate(found):
                if isinstance(each, SessionLost):
                    kind = NotHappened if isinstance(each.outcome, NotHappened) else Indeterminate
                    found[at] = kind(f"the client's session was lost on the way: {each}")
        return found

    # Reading

    def copy(self) -> Reader | None:
        return None

    def _asked(self, ask: Callable[[Session], Reply[T]], timeout: float) -> Flow[T]:
        """Send a read request. Repeat it if it fails, because reads have no effect."""
        deadline = time.monotonic() + timeout
        while True:
            client_session = self._reader()
            try:
                session: Session = yield client_session.readable.within(max(deadline - time.monotonic(), 0.0))
                found: T = yield ask(session).within(max(deadline - time.monotonic(), 0.0))
            except REFUSED:
                raise
            except (SessionLost, NotHappened, Indeterminate) as error:
                refused = self._lasting_refusal(client_session)
                if refused is not None and client_session.readable.error is not None:
                    raise refused from error
                if deadline - time.monotonic() <= LAST_SECONDS:
                    raise NoQuorum(unanswered(f"{self._shown} did not answer in time", self.service)) from error
            else:
                return found
            yield Pause(RETRY_SECONDS)

    def get(self, key: bytes, local: bool, timeout: float) -> Flow[KeyValue | None]:
        found = yield from self._asked(lambda session: session.get([key], fresh=not local), timeout)
        return key_value(found.rows[0]) if found.rows[0].exists else None

    def visible(
        self, ask: Callable[[bytes, bytes, int], Flow[Found]], start: bytes, end: bytes, limit: int
    ) -> Flow[Found]:
        """Read a range by ``ask(start, end, limit)``, without the keys of this package."""
        last = prefix_end(self._own)
        if start >= last or (end and end <= self._own):
            return (yield from ask(start, end, limit))
        found = yield from ask(start, self._own, limit)
        if found.more:
            return found
        left = limit - len(found.rows)
        if limit and not left:
            rest = yield from ask(last, end, 1)
            return Found(found.rows, found.revision, bool(rest.rows))
        rest = yield from ask(last, end, max(left, 0))
        return Found([*found.rows, *rest.rows], found.revision, rest.more)

    def _range(self, start: bytes, end: bytes, limit: int, local: bool, timeout: float, keys_only: bool) -> Flow[Found]:
        def ask(first: bytes, last: bytes, most: int) -> Flow[Found]:
            return self._asked(
                lambda session: session.range(first, last, limit=most, fresh=not local, keys_only=keys_only), timeout
            )

        return self.visible(ask, start, end, limit)

    def range(
        self, start: bytes, end: bytes, limit: int, local: bool, timeout: float, *, keys_only: bool = False
    ) -> Flow[Rows]:
        if not keys_only and (page := self.service.page_rows):
            limit = min(limit or page, page)
        found = yield from self._range(start, end, limit, local, timeout, keys_only)
        return Rows([key_value(row) for row in found.rows], found.more, found.revision)

    def count(self, start: bytes, end: bytes, local: bool, timeout: float) -> Flow[int]:
        return len((yield from self._range(start, end, 0, local, timeout, True)).rows)

    def barrier(self, timeout: float) -> Flow[int]:
        return (yield from self._asked(lambda session: session.get((), fresh=True), timeout)).revision

    def session_view(self, session: int, timeout: float) -> Flow[SessionView | None]:
        key = b"%s%016x" % (self.sessions, session)
        (row,) = (yield from self._asked(lambda asked: asked.get([key], fresh=True), timeout)).rows
        if not row.exists:
            return None
        number, ttl_ms, label = row.value.split(b" ", 2)
        return SessionView(session, int(float(ttl_ms)), 0, int(number), 0, b"", label)

    # Permits

    def permit(self, name: bytes, limit: int, timeout: float) -> Flow[Permit | None]:
        start = self.directory(name)
        found = yield from self._asked(
            lambda session: session.range(start, prefix_end(start), limit=0, fresh=True), timeout
        )
        return permits.permit_of(name, permits.entries_of(found.rows), limit)

    def permit_names(self, start: bytes, end: bytes, limit: int, timeout: float) -> Flow[list[bytes]]:
        first = self._own + b"permits/"
        found = yield from self._asked(
            lambda session: session.range(first, prefix_end(first), limit=0, fresh=True, keys_only=True), timeout
        )
        directories = {row.key[len(first) :].partition(b"/")[0] for row in found.rows if permits.is_entry(row.key)}
        names = sorted(self._root + unquote_to_bytes(directory) for directory in directories)
        return [name for name in names if start <= name and (not end or name < end)][: limit or None]

    def acquisition(self, session: int, acquisition: int, timeout: float) -> Flow[Acquisition | None]:
        client_session = self._session_of(session)
        if client_session is None:
            return None
        try:
            return (yield from permits.standing(client_session, acquisition, time.monotonic() + timeout))
        except SessionLost:
            return None  # it ended with its session

    def granted(self, session: int, acquisition: int, since: int, timeout: float) -> Flow[Acquisition | None]:
        client_session = self._session_of(session)
        return (
            None
            if client_session is None
            else (yield from self._granted(client_session, acquisition, time.monotonic() + timeout))
        )

    def _session_of(self, session: int) -> ServiceSession | None:
        return next(
            (
                client_session
                for client_session in list(self._client_sessions.values())
                if client_session.session == session
            ),
            None,
        )

    def _granted(self, client_session: ServiceSession, acquisition: int, deadline: float) -> Flow[Acquisition | None]:
        place = client_session.places.get(acquisition)
        if place is None:
            return None
        start = self.directory(place.name)
        while True:
            found = yield from client_session.range(start, prefix_end(start), deadline + LAST_SECONDS)
            rows = yield from permits.clear_lost(client_session, found.rows)
            entries = permits.entries_of(rows, place.row.key)
            at = next((at for at, entry in enumerate(entries) if entry.row.key == place.row.key), None)
            if at is None:
                return (yield from permits.standing(client_session, acquisition, deadline + LAST_SECONDS))
            held = at < permits.holders_in(entries)
            if held and entries[at].capacity > 1 and at + 1 < len(entries):
                # The next waiter watches this entry. Change the entry, because there may be room for that waiter too.
                client_session.submit(
                    commands.holder_value(entries[at].value, session=1, acquisition=acquisition), GOODBYE_SECONDS
                )
            if held or time.monotonic() >= deadline:
                return permits.acquisition_of(entries[at], place.name, held)
            key = permits.obstacle_of(entries, at)
            if any(entry.is_lost and key in (None, entry.row.key) for entry in entries[:at]):
                yield Pause(max(min(RESERVED_SECONDS, deadline - time.monotonic()), 0.0))
                continue
            change = Change(found.revision)
            span = (start, prefix_end(start)) if key is None else (key, key + b"\0")
            end = (yield client_session.ready).watch(*span, found.revision, change)
            try:
                yield change.within(deadline - time.monotonic())
            except RequestTimeout:
                pass
            finally:
                end()
            if key in change.deleted and at == 1 and entries[at].capacity == 1:
                # Only the holder was before this entry, which now has the permit if it still exists.
                (mine,) = (yield from client_session.get([place.row.key], deadline + LAST_SECONDS, stamped=False)).rows
                if mine.exists:
                    return permits.acquisition_of(entries[at], place.name, held=True)

    # Watching

    def events(self, start: bytes, end: bytes, after: int, permits: bool, timeout: float) -> Flow[Events]:
        self._open()
        mirror = self._mirrors.get((start, end, permits), (None, None))[0]
        if mirror is None or mirror.over:
            session: Session = yield from self._asked(settled, max(timeout, FOLLOW_SECONDS))
            # A watch that begins now does not wait, and must not get a deletion for a key that may never have existed.
            is_new = not timeout and self.capabilities.watch == "latest"
            mirror = self._follow(session, start, end, 0 if is_new else after, permits)
        is_loading = self.service.page_rows and self.reachable
        yield mirror.ready.within(max(timeout, LOAD_SECONDS if is_loading else FOLLOW_SECONDS))
        found: Events = yield mirror.ask(after, timeout)
        return found

    def _follow(self, session: Session, start: bytes, end: bytes, after: int, of_permit: bool) -> Mirror:
        if of_permit and end != start + b"\0":
            raise Unsupported("the permits of a range cannot be watched here; watch them one by one")
        which = (start, end, of_permit)
        with self._turn.taken(self._open):
            mirror = self._mirrors.get(which, (None, None))[0]
            if mirror is not None and not mirror.over:
                return mirror
            if of_permit:
                directory = self.directory(start)
                mirror = Mirror(directory, prefix_end(directory), permit_events(start), after)
                stop = session.watch(directory, prefix_end(directory), after, mirror)
            else:
                every_change = self.capabilities.watch == "every"
                mirror = Mirror(start, end, key_events, after, self._own, every_change=every_change)
                stop = session.watch(start, end, after, mirror)
            if not self._mirrors:
                self.at(time.monotonic() + IDLE_SECONDS, weakly(self._tidy))
            self._mirrors[which] = (mirror, stop)
            return mirror

    def _tidy(self) -> None:
        """Stop following ranges without recent requests."""
        now = time.monotonic()
        for which, (mirror, stop) in list(self._mirrors.items()):
            if mirror.over or now - mirror.asked > IDLE_SECONDS:
                self._mirrors.pop(which, None)
                stop()
        if self._mirrors:
            self.at(now + IDLE_SECONDS, weakly(self._tidy))

    # The cluster

    def status(self, timeout: float) -> Flow[dict[str, Any]]:
        self._open()
        found: dict[str, Any] = yield self.service.status().within(timeout)
        return found

    def _members(self) -> Unsupported:
        return Unsupported(f"the members of {self._shown} are managed with its own tools")

    def members(self, timeout: float) -> list[Member]:
        raise self._members()

    def change(
        self, what: str, name: str, address: str = "", timeout: float = 10.0, *, promote: bool = False, new: str = ""
    ) -> None:
        raise self._members()

    def transfer(self, name: str | None, timeout: float) -> str:
        raise self._members()

    def close(self) -> None:
        if not self._closes.take():
            return
        self._background.ends = True
        self._closed = True
        self._callbacks.clear()
        for mirror, stop in list(self._mirrors.values()):
            stop()
            mirror.ended()
        self._mirrors.clear()
        open_sessions = list(self._client_sessions.values())
        self._pools.clear()
        self._readers.clear()
        deadline = time.monotonic() + GOODBYE_SECONDS
        for ending in [client_session.close(GOODBYE_SECONDS) for client_session in open_sessions]:
            with contextlib.suppress(QuorateError):
                ending.wait(max(deadline - time.monotonic(), 0.0))
        self._client_sessions.clear()
        self._listeners.clear()
        self._background.close()
        self.service.close()

    def __repr__(self) -> str:
        return f"{'closed, ' if self._closed else ''}{self._shown}"


def _begin_in_child() -> None:
    for backend in list(_living):
        backend.begin_in_child()


os.register_at_fork(after_in_child=_begin_in_child)
