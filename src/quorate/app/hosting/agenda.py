"""Runs what is due in this worker's slots: reminders, messages and sweeps.

The store is the truth, and the agenda holds only hints, for what is due soon. For all the rest it knows one time for
each slot, at which it reads the slot again. A handler reads its entry first, so an outdated hint does no harm.

Calls come first: only a few chores start at a time, and a key has at most one reminder in its queue.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import Final, NamedTuple, final

from quorate.app.hosting.owned import OwnedSlot
from quorate.app.hosting.timetable import Timetable
from quorate.app.hosting.turns import Facilities
from quorate.app.model.clock import Alarm
from quorate.app.state.messages import PAIR_BYTES
from quorate.app.state.store import Entry, Kind
from quorate.errors import QuorateError, Rejected

__all__ = ["Agenda", "Chore"]

HORIZON_SECONDS: Final = 120.0
"""Chores that are due later are left in the store."""
HINTS_MAX: Final = 20_000
"""The most chores in memory that wait for their time, and the most that wait behind others of their key."""
OVERDUE_MAX: Final = 1000
"""Reading a slot pauses while this many chores are overdue."""
STARTING_MAX: Final = 128
REMINDER_WEIGHT: Final = 4
"""The most chores that start at a time. A reminder counts several times, because it may have to activate its key."""
TURN_SECONDS: Final = 0.5
"""A chore that takes longer lets another one start."""
RUNNING_MAX: Final = 2000
POLL_SECONDS: Final = 60.0
"""The longest wait before the clock is read again, because the system time may be changed."""
RETRY_SECONDS: Final = 1.0
"""The pause after a first failure. It doubles with each further one."""
RETRY_SECONDS_MAX: Final = 60.0
HOLD_POLL_SECONDS: Final = 0.02

_log = logging.getLogger("quorate.app")


class Chore(NamedTuple):
    """A timed entry to handle. All messages of one pair are one chore, named after the pair."""

    owned: OwnedSlot
    key: bytes
    kind: Kind
    name: bytes

    @classmethod
    def of(cls, owned: OwnedSlot, key: bytes, kind: Kind, name: bytes) -> Chore:
        """Return the chore of an entry."""
        return cls(owned, key, kind, name[:PAIR_BYTES] if kind == "message" else name)

    @property
    def lane(self) -> Chore:
        """The chores of one lane run one after another."""
        return self if self.kind == "message" else Chore(self.owned, self.key, self.kind, b"")

    @property
    def action(self) -> str:
        """What ``quorate app status`` calls the chore."""
        name = self.name.decode(errors="replace")
        return {"reminder": f"on_reminder({name!r})", "message": f"send (pair {name[:8]})"}.get(self.kind, "sweep")


@final
class Agenda:
    """The chores of one worker. ``handle`` does one, and returns when it is due again, if at all."""

    def __init__(self, facilities: Facilities, handle: Callable[[Chore], Awaitable[float | None]]) -> None:
        self._facilities = facilities
        self._clock = facilities.runtime.clock
        self._handle = handle
        self._chores: Timetable[Chore] = Timetable()
        self._unread: Timetable[OwnedSlot] = Timetable()
        self._failures: dict[Chore, int] = {}
        self._lanes: dict[Chore, dict[Chore, None]] = {}
        """The chores that wait in each running lane."""
        self._backlog = 0
        self._overflowed: set[Chore] = set()
        self._starting: dict[Chore, int] = {}
        self._weight = 0
        self._is_reading = False
        self._room = asyncio.Event()
        self._alarm: Alarm | None = None
        self._alarm_at = math.inf

    @property
    def is_idle(self) -> bool:
        """Whether nothing runs, and nothing starts before the alarm rings. A test's clock may be about to ring it."""
        now, next_time = self._clock.now(), min(self._chores.next_time, self._unread.next_time)
        return not self._lanes and not self._is_reading and (next_time > now or self._alarm_at <= now)

    def own(self, owned: OwnedSlot) -> None:
        """Read the timed entries of a slot in the background."""
        self._unread.add(owned, 0.0)
        self._advance()

    def disown(self, owned: OwnedSlot) -> None:
        """Forget a closed slot. Its hints are dropped when they are due."""
        self._unread.discard(owned)

    def written(self, owned: OwnedSlot, key: bytes, entries: Iterable[Entry], is_certain: bool) -> None:
        """Take note of the entries of a commit that has, or may have, been stored."""
        for entry in entries:
            if entry.due is None and entry.kind != "reminder":
                continue
            chore = Chore.of(owned, key, entry.kind, entry.name)
            if is_certain and entry.kind == "reminder":
                self._chores.discard(chore)
                self._forget_failures(chore)
            if entry.due is not None and not self._is_pausing(chore):
                if not entry.due and self._has_room():  # then nothing else is waiting for room
                    self._dispatch(chore)
                else:
                    self._add(chore, entry.due)
                    self._advance()

    def _is_pausing(self, chore: Chore) -> bool:
        """Return whether a chore waits for its next try. A try that is running may have missed a new message."""
        return chore in self._failures and not (chore.kind == "message" and chore in self._lanes)

    def _has_room(self) -> bool:
        return self._weight < STARTING_MAX and len(self._lanes) < RUNNING_MAX

    def _add(self, chore: Chore, due: float) -> None:
        if chore.owned.closing:
            self._failures.pop(chore, None)
            return
        now = self._clock.now()
        if due > now + HORIZON_SECONDS:
            self._unread.add(chore.owned, due - RETRY_SECONDS)
            return
        self._chores.add(chore, due or now)  # messages take their place in the line, and do not starve reminders
        if len(self._chores) > HINTS_MAX:
            latest, due = self._chores.pop(-1)
            self._failures.pop(latest, None)
            self._unread.add(latest.owned, due)

    def _advance(self) -> None:
        """Start what is due, and set the alarm for what comes next."""
        now = self._clock.now()
        while self._has_room() and self._chores.next_time <= now:
            self._dispatch(self._chores.pop(0)[0])
            self._room.set()
        if not self._is_reading and self._unread.next_time <= now:
            self._is_reading = True
            self._facilities.tasks.start(self._read_slots())
        for at in self._chores.next_time, self._unread.next_time:
            if now < at < self._alarm_at:
                if self._alarm is not None:
                    self._alarm.cancel()
                self._alarm_at, self._alarm = at, self._clock.call_later(min(at - now, POLL_SECONDS), self._ring)

    def _ring(self) -> None:
        self._alarm, self._alarm_at = None, math.inf
        self._advance()

    # Reading

    async def _read_slots(self) -> None:
        while self._unread.next_time <= self._clock.now():
            owned, _ = self._unread.pop(0)
            try:
                if not owned.closing:
                    await self._read_slot(owned)
            except Exception as error:
                if not owned.closing:
                    _log.warning("cannot read the reminders and messages of %s: %s", owned.slot_id[0], error)
                    self._unread.add(owned, self._clock.now())
                    await asyncio.sleep(RETRY_SECONDS)
        self._is_reading = False
        self._advance()

    async def _read_slot(self, owned: OwnedSlot) -> None:
        await owned.state.take()
        until = self._clock.now() + HORIZON_SECONDS
        async for entry in owned.state.storage.store.due(owned.slot_id, until):
            chore = Chore.of(owned, entry.key, entry.kind, entry.name)
            if owned.closing:
                return
            if entry.due > until:
                self._unread.add(owned, entry.due - RETRY_SECONDS)
            elif not self._is_pausing(chore):
                self._add(chore, entry.due)
            self._advance()
            while len(self._chores) >= OVERDUE_MAX and self._chores.count_due(self._clock.now()) >= OVERDUE_MAX:
                self._room.clear()
                await self._room.wait()

    # Running

    def _dispatch(self, chore: Chore) -> None:
        lane = chore.lane
        waiting = self._lanes.get(lane)
        if chore.owned.closing:
            self._failures.pop(chore, None)
        elif waiting is None:
            self._lanes[lane] = {chore: None}
            self._backlog += 1
            self._starting[lane] = REMINDER_WEIGHT if chore.kind == "reminder" else 1
            self._weight += self._starting[lane]
            self._facilities.deadlines.add(time.monotonic() + TURN_SECONDS, self._end_turn, lane)
            self._facilities.tasks.start(self._run_lane(lane))
        elif waiting and self._backlog >= HINTS_MAX:
            self._failures.pop(chore, None)
            self._overflowed.add(lane)
        elif chore not in waiting:
            waiting[chore] = None
            self._backlog += 1

    @contextlib.asynccontextmanager
    async def hold(self, chore: Chore, start_by: float) -> AsyncIterator[None]:
        """Occupy the lane of a chore, and then run the chore. Raises Rejected if it is busy until ``start_by``."""
        while chore.lane in self._lanes:
            if time.monotonic() >= start_by:
                raise Rejected("a delivery is under way, so nothing was changed: try again with --timeout 60")
            await asyncio.sleep(HOLD_POLL_SECONDS)
        self._lanes[chore.lane] = {chore: None}
        self._backlog += 1
        try:
            yield
        finally:
            self._facilities.tasks.start(self._run_lane(chore.lane))

    def _end_turn(self, lane: Chore) -> None:
        self._weight -= self._starting.pop(lane, 0)
        self._advance()

    async def _run_lane(self, lane: Chore) -> None:
        waiting = self._lanes[lane]
        while waiting:
            chore = next(iter(waiting))
            del waiting[chore]
            self._backlog -= 1
            try:
                again = None if chore.owned.closing else await self._handle(chore)
            except Exception as error:
                again = self._note_failure(chore, error)
                if chore.kind == "message":  # later messages of the pair do not shorten the pause
                    self._chores.discard(chore)
                    self._backlog -= len(waiting)
                    waiting.clear()
            else:
                self._forget_failures(chore)
            if again is not None:
                self._add(chore, again)
                self._advance()
        del self._lanes[lane]
        if lane in self._overflowed:
            self._overflowed.remove(lane)
            self._unread.add(lane.owned, 0.0)
        self._facilities.deadlines.remove(lane)
        self._end_turn(lane)

    def _note_failure(self, chore: Chore, error: Exception) -> float:
        """Show a failure in ``quorate app status``, and return when to try again."""
        if not isinstance(error, QuorateError):
            _log.error("%s: %s has failed", chore.owned.describe(chore.key), chore.action, exc_info=error)
        failures = self._failures[chore] = self._failures.get(chore, 0) + 1
        retry_at = self._clock.now() + min(RETRY_SECONDS * 2.0 ** min(failures - 1, 16), RETRY_SECONDS_MAX)
        shown = error if isinstance(error, QuorateError) else repr(error)
        self._facilities.problems.add(chore.owned, chore.key, chore.action, shown, failures=failures, retry_at=retry_at)
        return retry_at

    def _forget_failures(self, chore: Chore) -> None:
        if self._failures.pop(chore, None):
            self._facilities.problems.remove(chore.owned, chore.key, chore.action)
