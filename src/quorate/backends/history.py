"""The recent changes of a range, for watches.

Recipes repeatedly ask for all changes after revision N, but most services keep no history. So the client keeps one: a
:class:`Mirror` follows a range while there are requests for it, and answers them from its events.

A mirror starts with a state. A request for older events is told that they are gone, and its caller reads the range
again. This is not necessary if nothing has changed since then, or if the range is a single key of a service that
reports only the latest state.
"""

from __future__ import annotations

import itertools
import operator
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, final

from quorate.backends.entries import entries_of, events_between
from quorate.backends.reply import Reply
from quorate.backends.service import Found, KeyRow
from quorate.client.backend import Events
from quorate.engine.slot import Turn
from quorate.errors import ConnectionLost, QuorateError
from quorate.store.views import EventKind, WatchEvent

__all__ = ["Change", "Floor", "Mirror", "key_events", "permit_events"]

EVENTS_MAX: Final = 10_000
"""How many events a mirror keeps.

Until a request has passed them, it keeps one more for each key of its range. Otherwise each burst of changes would make
a watcher of a large range read all of it again.
"""

SMALL_ROWS: Final = 100
"""The most keys of a range that is cheap to read again."""

MakeEvents = Callable[[dict[bytes, KeyRow], dict[bytes, KeyRow], int], list[WatchEvent]]
"""Returns the events between two states. The last argument is the revision of the second state."""


def key_events(before: dict[bytes, KeyRow], after: dict[bytes, KeyRow], revision: int) -> list[WatchEvent]:
    """Return the puts and deletions between two states, in the order of their revisions."""
    events = []
    for key, row in before.items():
        now = after.get(key)
        if now is None or now.create_revision != row.create_revision:
            at = revision if now is None else now.create_revision
            events.append(_event(EventKind.DELETE, row, at))
    for key, row in after.items():
        old = before.get(key)
        if old is None or old.mod_revision != row.mod_revision:
            events.append(_event(EventKind.PUT, row, row.mod_revision))
    events.sort(key=operator.attrgetter("revision"))
    for event, following in itertools.pairwise(events):
        event.last_of_revision = event.revision != following.revision
    return events


def _event(kind: EventKind, row: KeyRow, revision: int) -> WatchEvent:
    return WatchEvent(revision, kind, row.key, row.value, row.version, row.session, 0, 0, True)


def permit_events(name: bytes) -> MakeEvents:
    """Return a function for the events of a permit."""
    return lambda before, after, revision: events_between(
        name, entries_of(before.values()), entries_of(after.values()), revision
    )


@final
class Floor:
    """The lowest revision that a client reports for a read. It is 0 until the revisions of the service go back.

    Mirrors then raise it above the revisions from before, so that they can tell old requests from those of a new read.
    """

    def __init__(self) -> None:
        self.revision = 0


@final
class Mirror:
    """Follows a range; see :class:`~quorate.backends.service.Feed`. Methods may be called from any thread.

    With ``every_change``, changes that the service has skipped count as gone. With a ``floor``, so do all changes
    before the service went back to an earlier state.
    """

    def __init__(
        self,
        start: bytes,
        end: bytes,
        make_events: MakeEvents,
        after: int,
        hidden: bytes = b"\xff",
        *,
        every_change: bool = False,
        floor: Floor | None = None,
    ) -> None:
        self._every_change = every_change
        self._floor = floor
        self._error: QuorateError | None = None  # why the watch has ended
        self.used_at = time.monotonic()
        self.has_ended = False
        self._key = start if end == start + b"\0" else None
        self._make_events = make_events
        self._hidden = hidden  # the prefix of hidden keys
        self._turn = Turn()
        self._after = after  # the revision of the first request
        self._highest_after = after  # the highest revision of any request
        self._rows: dict[bytes, KeyRow] = {}
        self._revision = 0  # the revision of the state, or 0 before the first one
        self._since = 0  # all changes after this revision are known
        self._lost = 0  # the revision of the first request if the service has lost it, until that is reported
        self._events: deque[WatchEvent] = deque()
        self._waiting: list[tuple[int, Reply[Events]]] = []
        self.ready: Final[Reply[None]] = Reply()  # once there is a state

    @property
    def revision(self) -> int:
        """The revision of the state, or 0 before the first one."""
        return self._revision

    @property
    def is_awaited(self) -> bool:
        """Whether a request waits for events."""
        return any(not reply.done for _, reply in self._waiting)

    @property
    def is_small(self) -> bool:
        """Whether it costs little to read the range again."""
        return len(self._rows) <= SMALL_ROWS

    def began_after(self, revision: int) -> bool:
        """Return whether this mirror has never asked the service for the changes that follow a revision."""
        return 0 < revision < self._after

    def inherit(self, former: Mirror) -> None:
        """Continue where a mirror of the same range has ended. Call this before the service feeds this one."""
        with former._turn.taken():
            self._rows, self._events = dict(former._rows), deque(former._events)
            self._revision, self._since, self._after = former._revision, former._since, former._after
            self._highest_after = max(self._highest_after, former._highest_after)

    def ask(self, after: int, timeout: float) -> Reply[Events]:
        """Return the events after a revision, as soon as there are any."""
        reply = _EventsRequest(self, after, timeout)
        with self._turn.taken():
            self.used_at = time.monotonic()
            self._highest_after = max(self._highest_after, after)
            self._drop_old_events()
            events = self._events_after(after)
            if events is not None:
                reply.set(events)
            elif self._error is not None:
                reply.fail(self._error)
            else:
                self._waiting = [(since, other) for since, other in self._waiting if not other.done]
                self._waiting.append((after, reply))
        return reply

    def state(self) -> Found:
        """Return the rows in order, and the revision after which their changes can be requested."""
        with self._turn.taken():
            return Found([self._rows[key] for key in sorted(self._rows)], self._revision)

    def no_events(self, after: int) -> Events:
        """Return the answer for a request without events before its timeout."""
        revision = self._revision  # read it first: events may arrive while the request expires
        is_behind = after < self._since or (self._events and self._events[-1].revision > after)
        return Events([], after if is_behind else max(after, revision), False, 0)

    def _events_after(self, after: int) -> Events | None:
        if not self._revision:
            return None
        if after < self._since or after == self._lost > 0:
            self._lost = 0 if after == self._lost else self._lost
            return Events([], self._revision, True, self._since)
        events = list(itertools.takewhile(lambda event: event.revision > after, reversed(self._events)))[::-1]
        return Events(events, self._revision, False, 0) if events else None

    # The feed of the service

    def reset(self, rows: Sequence[KeyRow], revision: int, since: int, went_back: bool = False) -> None:
        with self._turn.taken():
            state = {row.key: row for row in rows if not row.key.startswith(self._hidden)}
            if went_back:
                self._since, self._lost = revision, self._after if self._after > revision else 0
            elif not self._revision:
                self._begin(state, min(since, revision))
            elif self._floor is not None and self._has_gone_back(self._floor, state, revision):
                self._since = revision = self._floor.revision
            elif not self._every_change:
                self._record(self._rows, state, revision)
            elif state != self._rows or not (since <= self._revision or self._is_unchanged(state, self._revision)):
                self._since = revision
            self._rows, self._revision = state, max(revision, self._revision)
            self._answer()
        self.ready.set(None)

    def _has_gone_back(self, floor: Floor, state: dict[bytes, KeyRow], revision: int) -> bool:
        """Return whether a state has changes that requests would overlook, and raise the floor as necessary."""
        known = max(self._revision, floor.revision)
        if any(event.revision <= known for event in key_events(self._rows, state, revision)):
            self._raise_floor(floor)
            return True
        if revision < self._since:  # nothing has changed, but a new read would seem too old for this mirror
            floor.revision = max(floor.revision, self._since)
        return False

    def _raise_floor(self, floor: Floor) -> int:
        floor.revision = max(floor.revision, self._revision + 1, self._highest_after + 1)
        return floor.revision

    def _begin(self, state: dict[bytes, KeyRow], since: int) -> None:
        self._since = since
        if self._key is None or not 0 < self._after < since:
            return
        if not self._is_unchanged(state, self._after):
            if self._every_change:
                return
            row = state.get(self._key)
            if row is None:
                self._events.append(_event(EventKind.DELETE, KeyRow(self._key), since))
            else:
                self._events.append(_event(EventKind.PUT, row, row.mod_revision))
        self._since = self._after

    def _is_unchanged(self, state: dict[bytes, KeyRow], after: int) -> bool:
        """Return whether a state proves that nothing has changed. In a larger range, a key may have come and gone."""
        return self._key in state and state[self._key].mod_revision <= after

    def changed(self, rows: Sequence[KeyRow], revision: int) -> None:
        with self._turn.taken():
            rows = [row for row in rows if not row.key.startswith(self._hidden)]
            before = {row.key: self._rows.pop(row.key) for row in rows if row.key in self._rows}
            after = {row.key: row for row in rows if row.version}
            if self._floor is not None and any(row.mod_revision <= self._floor.revision for row in rows):
                # The service's revision has gone backward, so requests would overlook these changes.
                self._since = revision = self._raise_floor(self._floor)
            # The events of a key depend only on that key, and those of a permit on all its entries.
            others = {} if self._make_events is key_events else self._rows
            self._record(others | before, others | after, revision)
            self._rows.update(after)
            self._revision = max(revision, self._revision)
            self._answer()

    def ended(self, refusal: QuorateError | None = None) -> None:
        error = self._error = refusal or ConnectionLost("the watch was interrupted; ask again")
        self.has_ended = True
        self.ready.set(None)
        with self._turn.taken():
            waiting, self._waiting = self._waiting, []
        for _, reply in waiting:
            reply.fail(error)

    def _record(self, before: dict[bytes, KeyRow], after: dict[bytes, KeyRow], revision: int) -> None:
        self._events += self._make_events(before, after, max(revision, self._revision))

    def _drop_old_events(self) -> None:
        events, unread_max = self._events, EVENTS_MAX + len(self._rows)
        while len(events) > EVENTS_MAX and (len(events) > unread_max or events[0].revision <= self._highest_after):
            self._since = max(self._since, events.popleft().revision)

    def _answer(self) -> None:
        self._drop_old_events()
        waiting, self._waiting = self._waiting, []
        for after, reply in waiting:
            events = self._events_after(after)
            if events is not None:
                reply.set(events)
            elif not reply.done:
                self._waiting.append((after, reply))


class _EventsRequest(Reply[Events]):
    """A request that waits for events. If there are none before its timeout, it succeeds without events."""

    def __init__(self, mirror: Mirror, after: int, timeout: float) -> None:
        super().__init__(timeout)
        self._mirror = mirror
        self._asked_after = after

    def expire(self) -> None:
        self.set(self._mirror.no_events(self._asked_after))


@final
class Change(Reply[None]):
    """Settled by the first change of a range after a revision. See :class:`~quorate.backends.service.Feed`."""

    def __init__(self, after: int) -> None:
        super().__init__()
        self._after = after
        self._known = False
        self.deleted: list[bytes] = []  # the keys that the change has deleted

    def reset(self, rows: Sequence[KeyRow], revision: int, since: int, went_back: bool = False) -> None:
        if self._known or since > self._after:
            self.set(None)
        self._known = True

    def changed(self, rows: Sequence[KeyRow], revision: int) -> None:
        if not self.done:
            self.deleted = [row.key for row in rows if not row.version]
        self.set(None)

    def ended(self, refusal: QuorateError | None = None) -> None:
        self.set(None)
