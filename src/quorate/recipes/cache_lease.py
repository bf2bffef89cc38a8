"""The lease under which a process answers from a cache's memory, as in Chubby (Burrows 2006, §2.7).

A process first writes its member's key, which belongs to a session of its own. Only then does it keep values, and only
while that session is certainly alive. It follows the invalidations, drops their keys, and then confirms them in its
key. An invalidation reads the members after its commit (`invalidations.py`). So for each process, one of these holds:

* It is among those members, and has dropped the keys before it confirms.
* Its key is deleted, which happens only after it has stopped trusting its session.
* It wrote its key after the commit, so all loads that it keeps began after the invalidation.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable
from typing import Final, final

from quorate.backends.reply import Reply
from quorate.client.backend import ClientSession
from quorate.client.background import BackgroundTask
from quorate.client.flow import Answer, Flow, Pause
from quorate.client.outcomes import checked
from quorate.client.rollback import HistoryMark
from quorate.errors import QuorateError, Rejected
from quorate.recipes._entries import Entries
from quorate.recipes.cache_rows import MEMBERS, SLOT_NAMES, SLOTS, Invalidation, encode_confirmation
from quorate.recipes.names import THIS_SESSION, Name, wait_for_events
from quorate.store import commands
from quorate.store.views import EventKind, Result, WatchEvent

__all__ = ["CacheLease"]

FIRST_LEASE_SECONDS: Final = 2.0
"""How long the first gets of a process wait for its lease, so that their values can be kept."""
RETRY_SECONDS: Final = 0.25
POLL_SECONDS: Final = 30.0

_log = logging.getLogger("quorate.recipes")


@final
class CacheLease:
    """The leases of one cache in this process, one after the other. All threads may call the public methods.

    ``writer`` is the token of this cache's invalidations. The lease ends when ``is_used`` returns false.
    """

    def __init__(
        self, name: Name, entries: Entries, seconds: float, writer: bytes, is_used: Callable[[], bool]
    ) -> None:
        self.seconds: Final = seconds
        self.member_prefix: Final = name.key(MEMBERS + writer)
        self.revisions = [0] * len(SLOT_NAMES)  # of the slots, as far as they are applied
        self._name: Final = name
        self._context: Final = name.context
        self._entries: Final = entries
        self._writer: Final = writer
        self._is_used: Final = is_used
        self._slots: Final = {name.key(slot_name): slot for slot, slot_name in enumerate(SLOT_NAMES)}
        self._first_attempt: Final = Reply[None]()
        self._is_closed = False
        # Only the background loop changes these.
        self._attempts = 0
        self._is_joining = False
        self._has_warned = False
        self._session: ClientSession | None = None
        self._confirmation: Answer | None = None  # the last one, until its answer is read
        self._tasks: list[BackgroundTask] = []

    def request(self) -> Flow[None]:
        """Ask for a lease. Wait for it only if this process has never had one."""
        try:
            if not self._is_joining and not self._is_closed:
                self._context.backend.background.start(self._join())
        except Rejected:
            return  # the client is closed
        yield self._first_attempt

    def close(self, timeout: float) -> Flow[None]:
        """End the lease, and take no other."""
        self._is_closed = True
        self._first_attempt.set(None)
        self._entries.set_lease(None)
        closed = Reply[None](timeout)
        with contextlib.suppress(QuorateError):  # the client is closed, or else the session expires
            self._context.backend.background.start(self._close(closed))
            yield closed

    # Beginning and ending

    def _join(self) -> Flow[None]:
        if self._is_joining or self._is_closed or self._entries.is_leased:
            return
        backend, timeout = self._context.backend, self._context.timeout
        self._is_joining = True
        self._attempts += 1
        key = b"%s/%d" % (self.member_prefix, self._attempts)
        session = None
        try:
            if self._session is not None:
                self._end(self._session)
            if self._attempts == 1:
                wait_until = time.monotonic() + min(timeout, FIRST_LEASE_SECONDS)
                backend.background.at(wait_until, lambda: self._first_attempt.set(None))
            session = self._session = yield from backend.open_session(self.seconds, "", timeout)
            mark = HistoryMark(backend)
            revision = yield from self._read_slots()
            checked((yield from backend.write(self._confirmation_for(key), timeout, session)))
            if self._is_closed:
                self._end(session)
                return
            self._has_warned = False
            self._entries.set_lease(session)
            self._tasks.append(backend.background.start(self._follow(session, key, revision, mark)))
            self._tasks.append(backend.background.start(self._prolong(session)))
        except QuorateError as error:
            self._first_attempt.set(None)
            if session is not None:
                self._end(session)
            self._warn(error)
            yield Pause(RETRY_SECONDS)
        finally:
            self._first_attempt.set(None)
            self._is_joining = False

    def _warn(self, error: QuorateError) -> None:
        if not self._has_warned and not self._is_closed and not self._context.backend.background.ends:
            self._has_warned = True
            _log.warning("the cache %s has no lease, so each get loads until it has one: %s", self._name, error)

    def _leave(self, session: ClientSession) -> bool:
        """Stop answering from memory under this session. Return whether it was the present one."""
        if self._session is not session:
            return False
        self._session = self._confirmation = None
        self._entries.set_lease(None)
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        return True

    def _end(self, session: ClientSession) -> None:
        """Leave, and only then end the session, so that invalidations stop waiting for this process."""
        if self._leave(session):
            with contextlib.suppress(QuorateError):  # the client is closed, and so is the session
                self._context.backend.background.start(self._close_session(session))

    def _close(self, closed: Reply[None]) -> Flow[None]:
        try:
            if (session := self._session) is not None and self._leave(session):
                yield from self._close_session(session)
        finally:
            closed.set(None)

    def _close_session(self, session: ClientSession) -> Flow[None]:
        with contextlib.suppress(QuorateError):  # then it expires
            yield from self._context.backend.close_session(session, self._context.timeout)

    def _prolong(self, session: ClientSession) -> Flow[None]:
        """Keep the session alive while Python runs. Native renewals would go on for a process that cannot confirm."""
        try:
            while session.held() and self._is_used():
                session.limit(2 * self.seconds)
                yield Pause(self.seconds)
                if self._confirmation is not None and self._confirmation.done:
                    yield from self._check_confirmation()
        except QuorateError:
            pass  # as in _follow
        finally:
            self._end(session)

    # Following the invalidations

    def _follow(self, session: ClientSession, key: bytes, revision: int, mark: HistoryMark) -> Flow[None]:
        start, end = self._name.span(SLOTS)
        try:
            while not mark.is_lost:
                page = yield from wait_for_events(self._context, start, end, revision, POLL_SECONDS)
                if page is None:
                    continue
                if page.compacted:
                    revision, is_awaited = (yield from self._read_slots()), True
                else:
                    revision, is_awaited = max(revision, page.complete), False
                    for event in page.events:
                        is_awaited |= self._apply_event(event)
                if is_awaited:
                    # Waiting for the answer would wake this thread once more for each invalidation.
                    yield from self._check_confirmation()
                    self._confirmation = session.submit(self._confirmation_for(key), self._context.timeout)
        except QuorateError:
            pass  # the next get asks for another lease
        finally:
            self._end(session)

    def _apply_event(self, event: WatchEvent) -> bool:
        slot = self._slots.get(event.name)
        if slot is None or event.revision <= self.revisions[slot]:
            return False
        return self._apply(slot, event.revision, event.value) if event.kind is EventKind.PUT else self._apply(slot, 0)

    def _apply(self, slot: int, revision: int, value: bytes = b"") -> bool:
        """Drop the keys of a slot's new value, or all if it is deleted. Return whether its writer may be waiting."""
        invalidation = Invalidation.decode(value)
        is_complete = invalidation.previous == self.revisions[slot]
        self.revisions[slot] = revision
        if is_complete and invalidation.writer == self._writer:
            return False  # the call has dropped the keys, and does not wait for its own process
        if is_complete and invalidation.keys is not None:
            self._entries.drop(invalidation.keys)
        else:
            self._entries.clear()
        return invalidation.is_awaited or not is_complete

    def _read_slots(self) -> Flow[int]:
        """Apply the slots that have changed. Return the revision after which to follow them."""
        start, end = self._name.span(SLOTS)
        page = yield from self._context.backend.range(start, end, 0, False, self._context.timeout)
        rows = {row.key: (row.mod_revision, row.value) for row in page.rows}
        for key, slot in self._slots.items():
            revision, value = rows.get(key, (0, b""))
            if revision != self.revisions[slot]:
                self._apply(slot, revision, value)
        return page.revision

    def _confirmation_for(self, key: bytes) -> bytes:
        put = commands.do_put(key, encode_confirmation(self.revisions), owned=True)
        return commands.transaction([], [put], session=THIS_SESSION, reserve=True)

    def _check_confirmation(self) -> Flow[None]:
        """Raise the error of the last confirmation. Its invalidation must not wait for a lease that goes on."""
        answer, self._confirmation = self._confirmation, None
        if answer is not None:
            checked(Result.decode((yield answer)[1]))
