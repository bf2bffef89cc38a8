"""The keys of a set of partitions, and the copy of them that a process follows with one watch. ::

live/member/MEMBER   belongs to the member's session: a line of JSON, and the member's data
live/plan            see plan.py
live/claim/NUMBER    belongs to the owner's session: its name; see recipes/claims.py
checkpoint/NUMBER    outside the watched range, so that a commit wakes no other process
"""

from __future__ import annotations

import contextlib
import json
import logging
import math
import time
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple, final

from quorate._process.forks import after_fork, resume_in_child
from quorate.client.background import BackgroundTask
from quorate.client.flow import Flow, Pause
from quorate.client.keys import Key
from quorate.client.rollback import HistoryMark
from quorate.errors import QuorateError, Rejected
from quorate.recipes.context import RecipeContext
from quorate.recipes.names import Name, wait_for_events
from quorate.recipes.partitioning.plan import Plan, Seat, Seating
from quorate.store import KeyValue
from quorate.store.views import EventKind

__all__ = ["CHECKPOINTS", "KIND", "PARTITIONS_MAX", "Claim", "PartitionOwner", "Table", "encode_member", "read_rows"]

PARTITIONS_MAX: Final = 4096
"""One session must be able to own all claims on every backend, and each partition may take a thread."""

KIND: Final = "partitions"
LIVE: Final = b"live/"
MEMBERS: Final = b"live/member/"
PLAN: Final = b"live/plan"
CLAIMS: Final = b"live/claim/"
CHECKPOINTS: Final = b"checkpoint/"

POLL_SECONDS: Final = 30.0
"""How long one query for further changes stays open."""
RETRY_SECONDS: Final = 0.25
"""Pause when no node can answer."""

_log = logging.getLogger("quorate.recipes")


@dataclass(frozen=True, slots=True)
class PartitionOwner:
    """A member of a set of partitions: its ``name``, and the ``data`` that it has joined with."""

    name: str
    data: bytes


class Registration(NamedTuple):
    """The key of a member."""

    owner: PartitionOwner
    seat: Seat


class Claim(NamedTuple):
    """The key of an owned partition."""

    member: str
    session: int


def encode_member(data: bytes, wait_for_restart: float) -> bytes:
    """Return the value of a member's key.

    >>> encode_member(b"data", 30.0)
    b'{"wait_for_restart":30.0}\\ndata'
    """
    return json.dumps({"wait_for_restart": wait_for_restart}, separators=(",", ":")).encode() + b"\n" + data


def _decode_member(name: str, value: bytes, session: int) -> Registration | None:
    line, _, data = value.partition(b"\n")
    try:
        wait = float(json.loads(line)["wait_for_restart"])
    except ValueError, KeyError, TypeError, OverflowError, RecursionError:
        return None
    # A key without a session, as from a copy of the keys, would get partitions and never claim them.
    return Registration(PartitionOwner(name, data), Seat(session, wait)) if session and wait >= 0 else None


def read_rows(context: RecipeContext, start: bytes, end: bytes, timeout: float) -> Flow[tuple[list[KeyValue], int]]:
    """Return the rows of a range, and the revision of its first page. Later pages may be newer."""
    page = yield from context.backend.range(start, end, 0, False, timeout)
    rows, revision = list(page.rows), page.revision
    while page.more:
        page = yield from context.backend.range(rows[-1].key + b"\0", end, 0, False, timeout)
        rows += page.rows
    return rows, revision


@final
class Table:
    """The members, the plan and the claims, with at least the changes up to :attr:`revision`.

    One thread at a time changes it. Any thread may read :attr:`routes`.
    """

    def __init__(self, context: RecipeContext, name: Key, count: int) -> None:
        self.context: Final = context
        self.name: Final = Name(context, KIND, name, str(count))
        self.count: Final = count
        self.plan_key: Final = self.name.key(PLAN)
        self.revision = 0
        self.members: dict[str, Registration] = {}
        self.claims: dict[int, Claim] = {}
        self.plan = self._no_plan = Plan({}, (None,) * count)
        self.plan_revision = 0  # 0 if none is stored
        self.plan_error: Rejected | None = None  # if another program has written the plan's key
        self.routes: Final[list[PartitionOwner | None]] = [None] * count
        """For each partition, the member that owns it or is about to."""
        self.on_change: Callable[[], None] = lambda: None
        self.is_closed = False
        self._start, self._end = self.name.span(LIVE)
        self._mark: HistoryMark | None = None  # None if the table has to be read
        self._absent_since: dict[Seat, float] = {}  # for the seats of the plan whose members are gone
        self._ended_session = 0
        self._task: BackgroundTask | None = None

    def member_key(self, member: str) -> bytes:
        """Return the key of a member."""
        return self.name.key(MEMBERS + member.encode())

    def claim_key(self, number: int) -> bytes:
        """Return the key of a partition's claim."""
        return self.name.key(b"%s%d" % (CLAIMS, number))

    def checkpoint_key(self, number: int) -> bytes:
        """Return the key of a partition's checkpoint."""
        return self.name.key(b"%s%d" % (CHECKPOINTS, number))

    def seating(self, leaver: int = 0) -> Seating:
        """Return the members for the next plan. ``leaver`` is the session of this process if it wants none."""
        seats = {name: member.seat for name, member in self.members.items()}
        leaving = (self.plan.leaving | {leaver}).intersection(seat.session for seat in seats.values())
        present = {name: seat for name, seat in seats.items() if seat.session not in leaving}
        now, awaited, valid_until = time.monotonic(), {}, math.inf
        for name, seat in self.plan.seats.items():
            if name not in seats and now < (until := self._absent_since[seat] + seat.wait_for_restart):
                awaited[name], valid_until = seat, min(valid_until, until)
        return Seating(present, awaited, leaving, valid_until)

    def disown(self, session: int) -> None:
        """Route nothing to a session of this process that has ended. A process that is cut off sees no deletions."""
        self._ended_session = session
        self._route_all()

    # Reading

    def open(self, timeout: float) -> Flow[None]:
        """Read the table, and follow it from then on. Raises Rejected if the name has another use or count."""
        yield from self.name.check(timeout)
        yield from self.read(timeout)
        if self.plan_error is not None:
            raise self.plan_error
        self._follow_in_background()
        _followed.add(self)

    def read(self, timeout: float) -> Flow[list[KeyValue]]:
        """Read the table anew, and return its rows."""
        mark = HistoryMark(self.context.backend)
        rows, self.revision = yield from read_rows(self.context, self._start, self._end, timeout)
        self.members, self.claims, self._mark = {}, {}, mark
        self.plan, self.plan_revision, self.plan_error = self._no_plan, 0, None
        for row in rows:
            self._apply(row.key, row.value, row.session, row.mod_revision)
        self._route_all()
        return rows

    def close(self) -> None:
        """Stop following. The garbage collector calls this, so it may interrupt any other code."""
        self.is_closed = True
        _followed.discard(self)
        if self._task is not None:
            self._task.cancel()

    def follow_in_child(self) -> None:
        """Go on in a forked child, which is no member. The fork may have come in the middle of a change."""
        self.on_change, self._mark = lambda: None, None
        with contextlib.suppress(QuorateError):  # this client has no node in the child
            self._follow_in_background()

    def _follow_in_background(self) -> None:
        self._task = self.context.backend.background.start(self._follow())

    def _follow(self) -> Flow[None]:
        while not self.is_closed:
            try:
                if self._mark is None or self._mark.is_lost:
                    yield from self.read(self.context.timeout)
                elif not (yield from self._next_changes()):
                    continue
            except QuorateError:
                yield Pause(RETRY_SECONDS)
            else:
                self.on_change()

    def _next_changes(self) -> Flow[bool]:
        """Wait for changes, and return whether there were any."""
        page = yield from wait_for_events(self.context, self._start, self._end, self.revision, POLL_SECONDS)
        if page is None:
            return False
        if page.compacted:
            self._mark = None
            return False
        changed = {
            self._apply(event.name, event.value if event.kind is EventKind.PUT else None, event.session, event.revision)
            for event in page.events
        }
        self.revision = max(self.revision, page.complete)
        if None in changed:
            self._route_all()
        else:
            for number in changed:
                assert number is not None, "only claims have changed"
                self.routes[number] = self._route(number)
        return bool(changed)

    def _apply(self, key: bytes, value: bytes | None, session: int, revision: int) -> int | None:
        """Apply a put or a deletion. Return the number of the partition if the key is a claim."""
        key = key[len(self.name.home) :]
        if key.startswith(CLAIMS):
            digits = key[len(CLAIMS) :]
            if digits.isdigit() and (number := int(digits)) < self.count:
                if value is None:
                    self.claims.pop(number, None)
                else:
                    self.claims[number] = Claim(value.decode(errors="backslashreplace"), session)
                return number
        elif key.startswith(MEMBERS):
            name = key[len(MEMBERS) :].decode(errors="backslashreplace")
            if value is not None and (member := _decode_member(name, value, session)) is not None:
                self.members[name] = member
            else:
                self.members.pop(name, None)
        elif key == PLAN:
            self._apply_plan(value, revision)
        return None

    def _apply_plan(self, value: bytes | None, revision: int) -> None:
        self.plan_revision, self.plan_error = 0 if value is None else revision, None
        plan = None if value is None else Plan.decode(value, self.count)
        self.plan = plan or self._no_plan
        if value is not None and plan is None:
            self.plan_error = self.name.foreign_value(self.plan_key, value)
            _log.error("no partition can move: %s", self.plan_error)

    def _route_all(self) -> None:
        now, absent = time.monotonic(), (seat for name, seat in self.plan.seats.items() if name not in self.members)
        self._absent_since = {seat: self._absent_since.get(seat, now) for seat in absent}
        for number in range(self.count):
            self.routes[number] = self._route(number)

    def _route(self, number: int) -> PartitionOwner | None:
        claim = self.claims.get(number)
        name = self.plan.owners[number] if claim is None else claim.member
        member = None if name is None else self.members.get(name)
        return None if member is None or member.seat.session == self._ended_session else member.owner


_followed: Final[weakref.WeakSet[Table]] = weakref.WeakSet()


def _follow_in_child() -> None:
    for table in list(_followed):
        resume_in_child(table.follow_in_child)


after_fork(_follow_in_child)
