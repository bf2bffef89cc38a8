"""Tracks when the chores of this worker's slots are due: reminders, messages and sweeps.

The store is authoritative, and the agenda holds only hints for the chores that are due soon. For the others, it keeps
only the time at which to read their slot again. A handler reads its entry first, so an outdated hint does no harm.
"""

from __future__ import annotations

import asyncio
import logging
import math
from typing import Final, Literal, Protocol, TypeAlias, final, get_args

from quorate.app.delivery.timetable import Timetable
from quorate.app.delivery.work import Chore, Group
from quorate.app.model.clock import Alarm
from quorate.app.model.retry import backoff
from quorate.app.runtime.environment import Environment
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.state.store import Address

__all__ = ["Agenda"]

HORIZON_SECONDS: Final = 120.0
"""Chores that are due later are left in the store."""
HINTS_MAX: Final = 20_000
"""The maximum number of chores in memory that are not due yet."""
EARLY_SECONDS: Final = 1.0
"""A slot is read this long before its next chore is due."""
POLL_SECONDS: Final = 60.0
"""The longest wait before the clock is read again, because the system time may be changed."""
RETRY_SECONDS: Final = 1.0
"""The pause after a first failure. It doubles with each further one."""
RETRY_SECONDS_MAX: Final = 60.0
BATCH_CHORES: Final = 200
"""How many chores are dispatched in one pass of the event loop."""

Part: TypeAlias = Group | Literal["later"]
"""What a slot is read for: all chores of a group, or those that were beyond the horizon."""

_log = logging.getLogger("quorate.app")


class Handler(Protocol):
    """The methods of :class:`Courier` that the agenda uses."""

    def take(self, chore: Chore, *, is_new: bool = True) -> None: ...
    async def wait_for_room(self, chore: Chore) -> None: ...
    def refill(self) -> None: ...


@final
class Agenda:
    """The chores of one worker that are not due yet, or have not been read."""

    def __init__(self, environment: Environment, handler: Handler) -> None:
        self._tasks = environment.tasks
        self._clock = environment.runtime.clock
        self._handler = handler
        self._chores: Timetable[Chore] = Timetable()
        self._unread: Timetable[tuple[OwnedSlot, Part]] = Timetable()
        self._reading: dict[str, dict[OwnedSlot, dict[Part, float]]] = {}
        """The slots that wait for the reader of each component, with the time since which each part is due."""
        self.failures: Final[dict[Chore, tuple[int, Address | None]]] = {}
        """For each chore with a hint here or in a backlog: its number of failures, and a message's receiver."""
        self._alarm: Alarm | None = None
        self._alarm_at = math.inf
        self._is_advance_due = False

    @property
    def is_idle(self) -> bool:
        """Whether the agenda is idle until its next timer. A test's clock may be about to fire that timer."""
        now, next_time = self._clock.now(), min(self._chores.next_time, self._unread.next_time)
        return not (self._reading or self._is_advance_due) and (next_time > now or self._alarm_at <= now)

    @property
    def is_reading(self) -> bool:
        """Whether a slot is being read."""
        return bool(self._reading)

    def own(self, owned: OwnedSlot) -> None:
        """Read the timed entries of a slot in the background."""
        for group in get_args(Group):
            self.read(owned, group)

    def disown(self, owned: OwnedSlot) -> None:
        """Forget a closed slot. Its hints are dropped when they are due."""
        for group in get_args(Group):
            self._unread.discard((owned, group))
        self._unread.discard((owned, "later"))

    def add(self, chore: Chore, due: float) -> None:
        """Schedule a chore. If it has a hint already, the earlier time wins."""
        now = self._clock.now()
        if chore.owned.closing:
            self.failures.pop(chore, None)
        elif due > now + HORIZON_SECONDS:
            self._leave_in_store(chore, due - EARLY_SECONDS)
        elif len(self._chores) >= HINTS_MAX and due >= self._chores.last_time and chore not in self._chores:
            self._leave_in_store(chore, due)
        else:
            self._chores.add(chore, due)
            if len(self._chores) > HINTS_MAX:
                self._leave_in_store(*self._chores.pop(-1))
        if due - EARLY_SECONDS < self._alarm_at:
            self._set_alarm(now)

    def _leave_in_store(self, chore: Chore, due: float) -> None:
        self.failures.pop(chore, None)
        self._unread.add(chore.source, due)

    def discard(self, chore: Chore) -> None:
        """Remove the hint of a chore, if it has one."""
        self._chores.discard(chore)

    def is_pausing(self, chore: Chore) -> bool:
        """Return whether a chore waits for its next attempt."""
        return chore in self.failures and chore in self._chores

    @staticmethod
    def pause(failures: int) -> float:
        """Return the seconds until the next attempt at work that has no policy of its own."""
        return backoff(failures, RETRY_SECONDS, RETRY_SECONDS_MAX)

    def _set_alarm(self, now: float) -> None:
        at = min(self._chores.next_time, self._unread.next_time)
        if at <= now:
            if not self._is_advance_due:
                self._is_advance_due = True
                self._tasks.loop.call_soon(self._advance)
        elif at < self._alarm_at:
            if self._alarm is not None:
                self._alarm.cancel()
            seconds = min(at - now, POLL_SECONDS) if self._clock.can_jump else at - now
            self._alarm_at, self._alarm = at, self._clock.call_later(seconds, self._wake_up)

    def _wake_up(self) -> None:
        self._alarm, self._alarm_at = None, math.inf
        self._advance()

    def _advance(self) -> None:
        """Dispatch the due chores, and set the timer for the next one."""
        self._is_advance_due, now = False, self._clock.now()
        for _ in range(BATCH_CHORES):
            if self._chores.next_time > now:
                break
            self._handler.take(self._chores.pop(0)[0])
        while self._unread.next_time <= now:
            (owned, part), due = self._unread.pop(0)
            self.read(owned, part, due)
        self._set_alarm(now)

    # Reading

    def read(self, owned: OwnedSlot, part: Part, since: float = 0.0) -> None:
        """Read a part of a slot in the background. Components do not wait for each other."""
        component = owned.slot_id[0]
        if component not in self._reading:
            self._reading[component] = {}
            self._tasks.start(self._read_slots(component))
        parts = self._reading[component].setdefault(owned, {})
        parts[part] = min(parts.get(part, since), since)

    async def _read_slots(self, component: str) -> None:
        slots = self._reading[component]
        while slots:
            owned = next(iter(slots))
            parts = slots.pop(owned)
            try:
                if not owned.closing:
                    await self._read_slot(owned, parts)
            except Exception as error:
                if not owned.closing:
                    _log.warning("cannot read the reminders and messages of %s: %s", component, error)
                    for part, since in parts.items():
                        self.read(owned, part, since)
                    await asyncio.sleep(RETRY_SECONDS)
        del self._reading[component]
        self._handler.refill()

    async def _read_slot(self, owned: OwnedSlot, parts: dict[Part, float]) -> None:
        await owned.state.take()
        now, later, previous, count = self._clock.now(), parts.get("later", math.inf), None, 0
        until = now + HORIZON_SECONDS
        async for entry in owned.state.storage.store.due(owned.slot_id, until):
            chore = Chore.of(owned, entry.key, entry.kind, entry.name)
            if owned.closing:
                return
            if entry.due > until:
                self._unread.add((owned, "later"), entry.due - EARLY_SECONDS)
                self._set_alarm(self._clock.now())
            elif chore == previous or not (entry.due >= later or chore.source[1] in parts) or self.is_pausing(chore):
                pass
            elif entry.due > now:
                self.add(chore, entry.due)
            else:
                self._handler.take(chore, is_new=False)
                await self._handler.wait_for_room(chore)
            previous, count = chore, count + 1
            if count % BATCH_CHORES == 0:
                await asyncio.sleep(0)
