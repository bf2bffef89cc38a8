"""The sessions of a client: shared ones for recipes, one for reads, and those that callers open."""

from __future__ import annotations

import contextlib
import time
import weakref
from collections.abc import Callable
from typing import Final, final

from quorate.backends.client_session import ServiceSession
from quorate.backends.layout import Layout
from quorate.backends.link import Link
from quorate.backends.listeners import Listeners
from quorate.backends.reply import Reply
from quorate.backends.service import LAST_SECONDS, REFUSED, RETRY_SECONDS, Session, Use
from quorate.client import full_leases
from quorate.client.backend import ClientSession
from quorate.client.flow import Flow, Pause
from quorate.client.native import own_label
from quorate.engine.slot import Turn
from quorate.errors import (
    Indeterminate,
    LimitExceeded,
    NoQuorum,
    NotHappened,
    QuorateError,
    RequestTimeout,
    SessionLost,
)
from quorate.store.views import Acquisition

__all__ = ["Sessions"]


TTL_SECONDS: Final = 10.0
"""The time to live of the session for plain reads and writes."""
CLOSE_SECONDS: Final = 1.0
"""How long closing a client waits for its sessions to end."""


@final
class Sessions:
    """Opens, shares and closes the sessions of one client. See :class:`quorate.client.backend.Backend`."""

    def __init__(self, link: Link, layout: Layout, label: str) -> None:
        self.listeners: Final = Listeners(link)
        self._link = link
        self._layout = layout
        self._given_label = label
        self._turn = Turn()  # held while a shared session is opened
        self.reset()

    def reset(self) -> None:
        """Start without sessions. A forked child must not use those of its parent."""
        self.listeners.reset()
        self._label = self._given_label or own_label()
        self._writers: dict[float, ServiceSession] = {}  # by ttl
        self._full_leases: dict[float, ServiceSession] = {}
        self._readers: dict[float, ServiceSession] = {}
        # All open sessions by id. A session without other references ends.
        self._open: weakref.WeakValueDictionary[int, ServiceSession] = weakref.WeakValueDictionary()

    def _new(self, ttl: float, label: str, use: Use, full_lease: bool) -> ServiceSession:
        client_session = ServiceSession(
            self._link, self._layout, ttl, label or self._label, use, self._handle_event, full_lease
        )
        self._open[client_session.id] = client_session
        self._link.check_open()  # close() may have run in between, without seeing this session
        return client_session

    def _handle_event(self, session_id: int, event: str) -> None:
        if event == "lost":
            self._open.pop(session_id, None)
        else:
            self._link.is_reachable = event == "connected"
        self.listeners.notify(session_id, event)

    def close(self) -> None:
        """End all sessions, and wait briefly for the service to confirm."""
        client_sessions = list(self._open.values())
        self._writers.clear()
        self._full_leases.clear()
        self._readers.clear()
        full_leases.forget_all(self)
        deadline = time.monotonic() + CLOSE_SECONDS
        for closing in [client_session.close(CLOSE_SECONDS) for client_session in client_sessions]:
            with contextlib.suppress(QuorateError):
                closing.wait(max(deadline - time.monotonic(), 0.0))
        self._open.clear()
        self.listeners.reset()

    # Sessions of callers

    def open_session(self, ttl: float, label: str, timeout: float, *, full_lease: bool = False) -> Flow[ClientSession]:
        self._link.check_open()
        client_session = self._new(ttl, label, Use.PRIVATE, full_lease).activate()
        try:
            yield client_session.opening.within(timeout)
        except BaseException as error:
            client_session.close(timeout)
            message = self._link.explained(
                f"no session was opened within {timeout:g} s; {self._link.shown} does not answer"
            )
            client_session.abandon()
            if isinstance(error, RequestTimeout):
                raise NoQuorum(message) from error
            raise
        return client_session

    def open_full_lease(self, ttl: float, label: str, timeout: float) -> Flow[ClientSession]:
        client_session = yield from self.open_session(ttl, label, timeout, full_lease=True)
        full_leases.keep(self, client_session)
        return client_session

    def close_session(self, client_session: ClientSession, timeout: float) -> Flow[None]:
        with contextlib.suppress(SessionLost):
            yield client_session.close(timeout)

    # Shared sessions

    @property
    def default_ttl(self) -> float:
        """The time to live of the session for plain writes."""
        service = self._link.service
        return max(min(TTL_SECONDS, service.capabilities.ttl_range[1]), service.min_ttl)

    def pooled(self, ttl: float) -> ServiceSession:
        return self._from_pool(self._writers, ttl, Use.SHARED).activate()

    def pooled_full_lease(self, ttl: float) -> ServiceSession:
        client_session = self._from_pool(self._full_leases, ttl, Use.SHARED).activate()
        full_leases.keep(self, client_session)
        return client_session

    def reader(self) -> ServiceSession:
        """Return the session for reads and watches, which need no right to write."""
        if self._link.service.reads_in_session:
            return self._from_pool(self._writers, self.default_ttl, Use.SHARED)
        return self._from_pool(self._readers, TTL_SECONDS, Use.READING)

    def _from_pool(self, pool: dict[float, ServiceSession], ttl: float, use: Use) -> ServiceSession:
        self._link.check_open()
        client_session = pool.get(ttl)
        if client_session is not None and client_session.is_usable:
            return client_session
        with self._turn.taken(self._link.check_open):
            self._link.check_open()
            client_session = pool.get(ttl)
            if client_session is None or not client_session.is_usable:
                client_session = pool[ttl] = self._new(ttl, "", use, full_lease=pool is self._full_leases)
            return client_session

    def refusal(self, client_session: ClientSession) -> QuorateError | None:
        if client_session.state != "lost" or not client_session.opening.done:
            return None
        try:
            client_session.opening.wait(0.0)
        except QuorateError as error:
            return error
        return None

    def lasting_refusal(self, shared: ServiceSession) -> QuorateError | None:
        """Return why a shared session was refused, unless the next one may be accepted."""
        refusal = self.refusal(shared)
        had_other_ttl = isinstance(refusal, LimitExceeded) and shared.ttl != self.default_ttl
        return None if had_other_ttl or isinstance(refusal, SessionLost) else refusal

    def read[T](self, request: Callable[[Session], Reply[T]], timeout: float) -> Flow[T]:
        """Send a read request. Repeat it if it fails, in a new session if necessary, because reads have no effect."""
        deadline = time.monotonic() + timeout
        while True:
            reader = self.reader()
            try:
                session: Session = yield reader.readable.within(max(deadline - time.monotonic(), 0.0))
                answer: T = yield request(session).within(max(deadline - time.monotonic(), 0.0))
            except REFUSED:
                raise
            except (SessionLost, NotHappened, Indeterminate) as error:
                refusal = self.lasting_refusal(reader)
                if refusal is not None and reader.readable.error is not None:
                    raise refusal from error
                if deadline - time.monotonic() <= LAST_SECONDS:
                    raise NoQuorum(self._link.explained(f"{self._link.shown} did not answer in time")) from error
            else:
                return answer
            yield Pause(RETRY_SECONDS)

    # Acquisitions, which only their own session knows

    def _find(self, session: int) -> ServiceSession | None:
        return next((candidate for candidate in list(self._open.values()) if candidate.session == session), None)

    def acquisition(self, session: int, acquisition: int, timeout: float) -> Flow[Acquisition | None]:
        owner = self._find(session)
        if owner is None or owner.executor is None:
            return None
        try:
            return (yield from owner.executor.permits.state_of(acquisition, time.monotonic() + timeout))
        except SessionLost:
            return None  # it ended with its session

    def granted(self, session: int, acquisition: int, since: int, timeout: float) -> Flow[Acquisition | None]:
        owner = self._find(session)
        if owner is None or owner.executor is None:
            return None
        return (yield from owner.executor.permits.granted(acquisition, time.monotonic() + timeout, owner.submit))
