"""The members of a group as they are in the store, and their changes: for watches and live rings, as flows.

Each member is a key, ``m/<member>``, that belongs to the session of the process that joined. Its value is a line of
JSON (weight, zone, and a token of the registration) and the member's data.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final, final

from quorate.client.confirmations import range_barrier
from quorate.client.flow import Flow
from quorate.client.rollback import HistoryMark
from quorate.recipes.context import RecipeContext
from quorate.recipes.names import Name, wait_for_events
from quorate.store import KeyValue
from quorate.store.views import EventKind, WatchEvent

__all__ = ["Change", "GroupMember", "GroupView", "decode_member", "encode_member", "member_key"]

PREFIX: Final = b"m/"
CATCH_UP_SECONDS: Final = 0.05
"""How long a query waits for a revision that the leader has."""


@dataclass(frozen=True)
class GroupMember:
    """A member of a group, with its ``data``, ``weight`` and ``zone``.

    ``joined`` and ``changed`` are the revisions of its joining and of its last update. ``session`` is the session that
    it belongs to.
    """

    name: str
    data: bytes
    weight: float
    zone: str | None
    joined: int
    changed: int
    session: int


@dataclass(frozen=True)
class Change:
    """A change of a group at ``revision``. ``kind`` is "joined", "left" or "changed".

    ``member`` is the member after the change, or the last state of one that left.
    """

    kind: str
    member: GroupMember
    revision: int


def member_key(name: Name, member: str) -> bytes:
    """Return the key of a member."""
    return name.key(PREFIX + member.encode())


def encode_member(token: bytes, data: bytes, weight: float, zone: str | None) -> bytes:
    """Return the value of a member's key.

    >>> encode_member(b"5f", b"data", 1.0, None)
    b'{"weight":1.0,"zone":null,"token":"5f"}\\ndata'
    """
    head = {"weight": weight, "zone": zone, "token": token.decode()}
    return json.dumps(head, separators=(",", ":")).encode() + b"\n" + data


def decode_member(value: bytes) -> tuple[bytes, bytes, float, str | None]:
    """Return (token, data, weight, zone). A value that another program wrote is all data.

    >>> decode_member(encode_member(b"5f", b"data", 2.0, "east"))
    (b'5f', b'data', 2.0, 'east')
    >>> decode_member(b"by hand")
    (b'', b'by hand', 1.0, None)
    """
    line, _, data = value.partition(b"\n")
    try:
        head: dict[str, Any] = json.loads(line)
        return str(head["token"]).encode(), data, float(head["weight"]), head["zone"]
    except ValueError, KeyError, TypeError, OverflowError, RecursionError:
        return b"", value, 1.0, None


@final
class GroupView:
    """The members at :attr:`revision`. :meth:`next_changes` continues from there."""

    def __init__(self, context: RecipeContext, name: Name) -> None:
        self.members: dict[str, GroupMember] = {}
        self.revision = 0
        self.last_change = 0  # the revision of the last change, or of the last full read
        self.confirmed_at = 0.0  # the view has all changes before this time of time.monotonic()
        self._barrier = (0, 0.0)  # the revision of the last barrier, and the time before its request
        self._context = context
        self._mark = HistoryMark(context.backend)
        self._start, self._end = name.span(PREFIX)

    def read(self, timeout: float) -> Flow[list[Change]]:
        """Read all members linearizably, and return the differences."""
        rows: list[KeyValue] = []
        start = self._start
        revisions = []
        mark, began = HistoryMark(self._context.backend), time.monotonic()
        while True:
            page = yield from self._context.backend.range(start, self._end, 0, False, timeout)
            rows += page.rows
            revisions.append(page.revision)
            if not page.more:
                break
            start = page.rows[-1].key + b"\0"
        before, self.members = self.members, {}
        for row in rows:
            member = self._member(row.key, row.value, row.create_revision, row.mod_revision, row.session)
            self.members[member.name] = member
        self.revision, self._mark = revisions[0], mark
        while self.revision < revisions[-1]:  # the pages have several revisions; the history brings them to one
            yield from self.next_changes(timeout)
        self.last_change = self.revision
        self.confirmed_at = began
        return list(self._differences(before))

    def next_changes(self, seconds: float) -> Flow[list[Change]]:
        """Wait up to ``seconds`` for changes, and return them. Return nothing if no node can answer.

        If the history since the last call is not kept any more, only its result is returned, not each step.
        """
        if self._mark.is_lost:
            return (yield from self.read(self._context.timeout))
        page = yield from wait_for_events(self._context, self._start, self._end, self.revision, seconds)
        if page is None:
            return []
        if page.compacted:
            return (yield from self.read(self._context.timeout))
        changes = [change for event in page.events if (change := self._apply(event)) is not None]
        self.revision = max(self.revision, page.complete)
        self._note_progress()
        if changes:
            self.last_change = changes[-1].revision
        return changes

    def confirm(self, timeout: float) -> Flow[list[Change]]:
        """Return the changes up to the leader's revision. The answer of a node that is cut off confirms nothing."""
        began = time.monotonic()
        backend, count = self._context.backend, len(self.members)
        revision = yield from range_barrier(backend, self._start, self._end, self.revision, count, timeout)
        self._barrier = (revision, began)
        self._note_progress()
        changes: list[Change] = []
        while self.revision < revision and not changes and time.monotonic() < began + timeout:
            changes = yield from self.next_changes(CATCH_UP_SECONDS)
        return changes

    def _note_progress(self) -> None:
        revision, began = self._barrier
        if self.revision >= revision:
            self.confirmed_at = max(self.confirmed_at, began)

    def _member(self, key: bytes, value: bytes, joined: int, changed: int, session: int) -> GroupMember:
        _, data, weight, zone = decode_member(value)
        name = key[len(self._start) :].decode(errors="backslashreplace")
        return GroupMember(name, data, weight, zone, joined, changed, session)

    def _apply(self, event: WatchEvent) -> Change | None:
        name = event.name[len(self._start) :].decode(errors="backslashreplace")
        known = self.members.get(name)
        if event.kind is not EventKind.PUT:
            if known is None:
                return None
            del self.members[name]
            return Change("left", known, event.revision)
        joined = known.joined if known is not None and event.version > 1 else event.revision
        member = self._member(event.name, event.value, joined, event.revision, event.session)
        self.members[name] = member
        return Change("joined" if known is None else "changed", member, event.revision)

    def _differences(self, before: dict[str, GroupMember]) -> Iterable[Change]:
        for name, member in before.items():
            now = self.members.get(name)
            if now is None or now.joined != member.joined:
                yield Change("left", member, self.revision)
        for name, member in self.members.items():
            old = before.get(name)
            if old is None or old.joined != member.joined:
                yield Change("joined", member, member.changed)
            elif old != member:
                yield Change("changed", member, member.changed)
