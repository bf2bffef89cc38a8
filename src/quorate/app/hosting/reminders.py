"""Reminders: durable timers of keys, which survive their activations and workers.

A reminder is a row of the store that only the owner of the key's slot writes::

    reminders/<component>/<slot>/<name>/<key>       when it is due, in seconds since 1970

A worker reads the reminders of each slot that it takes over, and waits for their times. In memory it keeps only the
time at which to read a row again. The row decides whether the reminder is due, and is deleted after ``on_reminder`` has
returned. A reminder is therefore delivered at least once.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, final
from urllib.parse import quote, unquote

import msgspec

from quorate.aio import Client
from quorate.api import op
from quorate.app.hosting.problems import Problems
from quorate.app.model.component import Component
from quorate.app.model.slots import SlotId, claim_key
from quorate.errors import ConfigError, InvalidArgument, Moved, QuorateError

if TYPE_CHECKING:
    from quorate.app.hosting.host import Host, OwnedSlot

__all__ = ["Reminder", "Reminders"]

REMINDERS: Final = "reminders/"

NAME_MAX: Final = 100
"""Longest name, in characters."""
CALL_SECONDS: Final = 30.0
"""Time limit of ``on_reminder``, including the wait for its turn."""
LOOK_SECONDS: Final = 60.0
"""Longest wait before the clock is read again, because the system time may be changed."""
RETRY_SECONDS: Final = 1.0
"""Pause after the first failure. It doubles with each further failure."""
RETRY_SECONDS_MAX: Final = 60.0
DOUBLED_MAX: Final = 16

_log = logging.getLogger("quorate.app")


@final
class Reminder:
    """Waits until one reminder is due, and then runs once as one of the calls of its key: see :class:`Invocation`."""

    __slots__ = ("_failures", "_reminders", "_timer", "deadline", "due", "owned", "row", "task")

    name = "on_reminder"
    is_read = False
    is_stream = False
    chain: tuple[str, ...] = ()

    def __init__(
        self, reminders: Reminders, owned: OwnedSlot, row: bytes, due: float, failures: int = 0
    ) -> None:  # fmt: skip
        self.owned = owned
        self.row = row
        self.due = due
        self.deadline = 0.0
        self.task: asyncio.Task[None] | None = None
        self._reminders = reminders
        self._failures = failures
        self._wait()

    def _wait(self) -> None:
        seconds = min(max(self.due - time.time(), 0.0), LOOK_SECONDS)
        self._timer = asyncio.get_running_loop().call_later(seconds, self._wake)

    def cancel(self) -> None:
        """Stop waiting."""
        self._timer.cancel()

    def _wake(self) -> None:
        if self.owned.closing:
            return  # the next owner of the slot reads the row
        if self.due > time.time():
            self._wait()
            return
        del self.owned.reminders[self.row]
        self.deadline = time.monotonic() + CALL_SECONDS
        try:
            self._reminders.host.remind(self.owned, _parse_row(self.row)[1], self)
        except QuorateError as error:
            self.fail(error)

    async def start(self, component: Component[Any]) -> None:
        """See :class:`Invocation`. The row may have been deleted or replaced since the wait began."""
        row = await self._reminders.client.get(self.row)
        if row is None:
            self._reminders.solved(self.owned, self.row)
            return
        due = msgspec.json.decode(row.value, type=float)
        if due > time.time():
            self._reminders.schedule(self.owned, self.row, due)
            return
        await component.on_reminder(_parse_row(self.row)[0])
        await self._reminders.write(self.owned, op.delete(self.row), op.mod_revision(self.row) == row.mod_revision)
        self._reminders.solved(self.owned, self.row)

    def done(self, result: None) -> None:
        """See :class:`Invocation`."""

    def fail(self, error: QuorateError) -> None:
        """See :class:`Invocation`. The error has been logged; try again after a pause."""
        pause = min(RETRY_SECONDS * 2.0 ** min(self._failures, DOUBLED_MAX), RETRY_SECONDS_MAX)
        retry_at = time.time() + pause
        self._reminders.failed(self.owned, self.row, error, self._failures + 1, retry_at)
        self._reminders.schedule(self.owned, self.row, retry_at, self._failures + 1)


@final
class Reminders:
    """The reminders of the slots that this worker owns."""

    def __init__(self, client: Client, host: Host, problems: Problems) -> None:
        self.client: Final = client
        self.host: Final = host
        self._problems = problems
        self._unread: asyncio.Queue[OwnedSlot] = asyncio.Queue()

    def own(self, owned: OwnedSlot) -> None:
        """Read the reminders of a slot that this worker has claimed."""
        self._unread.put_nowait(owned)

    async def read(self) -> None:
        """Read the reminders of claimed slots. Never returns."""
        while True:
            owned = await self._unread.get()
            if owned.closing:
                continue
            try:
                rows = await self.client.range(prefix=_slot_prefix(owned.slot_id))
            except QuorateError as error:
                _log.warning("cannot read the reminders of %s: %s", owned.slot_id[0], error)
                self._unread.put_nowait(owned)
                await asyncio.sleep(RETRY_SECONDS)
                continue
            for row in rows:
                try:
                    self.schedule(owned, row.key, msgspec.json.decode(row.value, type=float))
                except msgspec.DecodeError as error:  # written by hand, or by a later version  # noqa: PERF203
                    _log.warning("ignored the reminder %r, which cannot be read: %s", row.key, error)

    def failed(self, owned: OwnedSlot, row: bytes, error: QuorateError, failures: int, retry_at: float) -> None:
        """Let ``quorate app status`` show a reminder that has failed."""
        name, key = _parse_row(row)
        self._problems.add(owned, key, _action(name), error, failures=failures, retry_at=retry_at)

    def solved(self, owned: OwnedSlot, row: bytes) -> None:
        """The reminder has been delivered, replaced or deleted."""
        name, key = _parse_row(row)
        self._problems.remove(owned, key, _action(name))

    def schedule(self, owned: OwnedSlot, row: bytes, due: float, failures: int = 0) -> None:
        """Read a row again at this time, unless an earlier time is planned already."""
        reminder = owned.reminders.get(row)
        if reminder is None or reminder.due > due:
            self._forget(owned, row)
            owned.reminders[row] = Reminder(self, owned, row, due, failures)

    def _forget(self, owned: OwnedSlot, row: bytes) -> None:
        reminder = owned.reminders.pop(row, None)
        if reminder is not None:
            reminder.cancel()

    async def write(self, owned: OwnedSlot, operation: op.Operation[Any], *conditions: op.Condition) -> bool:
        """Write to the store if this worker still owns the slot. Returns whether it was done."""
        owns = op.create_revision(claim_key(*owned.slot_id)) == owned.epoch
        return bool(await self.client.transaction().when(owns, *conditions).then(operation).commit())

    async def remind(self, component: Component[Any], name: str, after: float | None, at: datetime | None) -> None:
        """Set a reminder; see :meth:`Component.remind`."""
        due = _due_time(after, at)
        if type(component).on_reminder is Component.on_reminder:
            name = type(component).__name__
            raise ConfigError(f"{name} cannot be reminded: define `async def on_reminder(self, name)`")
        owned, row = _reminder_row(component, name)
        self.schedule(owned, row, due)  # before the write, whose outcome may remain unknown
        if not await self.write(owned, op.put(row, msgspec.json.encode(due))):
            raise _moved_error(component, name)
        self._forget(owned, row)
        self.schedule(owned, row, due)
        self.solved(owned, row)

    async def forget(self, component: Component[Any], name: str) -> None:
        """Delete a reminder; see :meth:`Component.forget`."""
        owned, row = _reminder_row(component, name)
        if not await self.write(owned, op.delete(row)):
            raise _moved_error(component, name)
        self._forget(owned, row)
        self.solved(owned, row)


def _due_time(after: float | None, at: datetime | None) -> float:
    """Return the time of a reminder in seconds since 1970."""
    if (after is None) is (at is None):
        raise InvalidArgument("remind() takes one time: write after=SECONDS or at=DATETIME")
    if at is not None:
        if not isinstance(at, datetime) or at.tzinfo is None:
            raise InvalidArgument(f"invalid at={at!r}: expected a datetime with a time zone")
        return at.timestamp()
    if not isinstance(after, (int, float)) or not 0 <= after < math.inf:
        raise InvalidArgument(f"invalid after={after!r}: expected a number of seconds, at least 0")
    return time.time() + after


def _slot_prefix(slot_id: SlotId) -> str:
    """Return the prefix of the keys of a slot's reminders.

    >>> _slot_prefix(("Cart", 17)), _slot_prefix(("Metrics", "rack 1/host 2"))
    ('reminders/Cart/17/', 'reminders/Metrics/rack%201%2Fhost%202/')
    """
    component, slot = slot_id
    return f"{REMINDERS}{component}/{quote(str(slot), safe='')}/"


def _reminder_row(component: Component[Any], name: str) -> tuple[OwnedSlot, bytes]:
    """Return the slot of a component, and the key of its reminder in the store."""
    if not isinstance(name, str) or not 1 <= len(name) <= NAME_MAX:
        raise InvalidArgument(f"invalid name of a reminder {name!r}: expected text of 1 to {NAME_MAX} characters")
    definition, owned = type(component).__quorate__, component._owned
    assert definition is not None, "components are created by their definition"
    row = f"{_slot_prefix(owned.slot_id)}{quote(name, safe='')}/".encode()
    return owned, row + definition.encode_key(component.key)


def _action(name: str) -> str:
    """Return what a problem with a reminder is called."""
    return f"on_reminder({name!r})"


def _parse_row(row: bytes) -> tuple[str, bytes]:
    """Return the name of a reminder and the component's key, given the reminder's key in the store.

    >>> _parse_row(b"reminders/Cart/17/pay%2Fnow/customers/anna")
    ('pay/now', b'customers/anna')
    """
    _, _, _, name, key = row.split(b"/", 4)
    return unquote(name.decode()), key


def _moved_error(component: Component[Any], name: str) -> Moved:
    return Moved(
        f"{component._activation} does not belong to this worker any more (epoch {component.epoch}), so its reminder "
        f"{name!r} was not changed"
    )
