"""The base class of the singletons that turn rows from outside the app's store into runs and messages, exactly once.

Such a *relay* has one source of rows, the outbox table of a database. It works in
*rounds*. Each round deletes the rows that the previous one has settled, and reads the next rows:

* The start of a workflow goes straight to the owner of its run; see ``row_starts.py``. That of a task becomes its row;
  see ``database/mover.py``. The outbox's row is settled when the run is durable.
* Any other row becomes an ordinary message, and so does a start that has not succeeded at once. The message is stored
  in the same commit as the row's id. So after any crash, a row either has no message, or is listed in the relay's state
  and is deleted before anything is read.

A worker that has lost the singleton may still read rows, and send their starts. But the app's store refuses its
commits, and it cannot delete a row that its successor has read. If it could, the run might be erased just before the
successor stores a message for that row.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections import Counter
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgspec

from quorate.app.common.entropy import random_bits
from quorate.app.core._core import Changes, new_message_id
from quorate.app.core.records.messages import StoredMessage, pair_name
from quorate.app.delivery.in_flight import InFlight
from quorate.app.delivery.outbox import Outbox
from quorate.app.delivery.relay_state import RelayState
from quorate.app.delivery.row_starts import ROW_HEADER, message_id_of
from quorate.app.delivery.start_sender import RelayedRow, StartSender
from quorate.app.model.component import Component
from quorate.app.model.retry import backoff
from quorate.app.runtime.activation import Activation
from quorate.app.state.store import Address, Entry
from quorate.app.stats.problems import first_line
from quorate.errors import Moved, QuorateError, Unreachable

__all__ = ["COMMIT_BYTES", "OVERHEAD_BYTES_MAX", "STOP_SECONDS", "Relay", "Round"]

COMMIT_BYTES: Final = 1 << 20
"""The most bytes of messages that a relay stores in one commit."""
OVERHEAD_BYTES_MAX: Final = 512
"""The most bytes that a stored message needs in addition to its row's receiver and arguments."""
RETRY_SECONDS: Final = 0.1
RETRY_SECONDS_MAX: Final = 5.0
STOP_SECONDS: Final = 1.0
"""The time limit of each wait during a shutdown."""
RECOUNT_SECONDS: Final = 1.0
"""The shortest time between two counts of a relay's undelivered messages."""
RECOUNT_ENTRIES: Final = 100
"""How many undelivered messages a relay reads at a time when it counts them."""
ROUND_SECONDS: Final = 0.1
"""How long a round waits for the answers to its starts. A later round handles the answers that arrive late."""
OPEN_STARTS_MAX: Final = 512
OPEN_BYTES_MAX: Final = 4 << 20
"""Limits on the unanswered starts of one workflow: their number, and the total size of their arguments."""
SUSPECT_ROWS: Final = 512
"""After a crash, the relay sends this many rows as stored messages instead of starting their runs directly. One of the
rows may have caused the crash, and ``poison.py`` can trace a crash only to a stored message."""

_log = logging.getLogger("quorate.app")


class Round(NamedTuple):
    """How a round has ended. ``is_idle`` says that it has found nothing to relay."""

    pause_seconds: float
    is_idle: bool = False


class Relay(Component[None]):
    """A subclass calls :meth:`_start` when it is activated, and implements :meth:`_relay_one_round`."""

    _activation: Activation = None  # type: ignore[assignment]

    def _start(self, name: str, relays: dict[str, Any], outbox: Outbox, rows_shown: str) -> None:
        """Begin the rounds. This instance is ``relays[name]`` until it stops. ``rows_shown`` is for messages."""
        self._name, self._relays, self._outbox, self._rows_shown = name, relays, outbox, rows_shown
        self._key = self._activation.state.key
        self._in_flight, self._counted_at = InFlight(), -math.inf
        self._obstacles: dict[str, str] = {}
        """For each component whose rows cannot be delivered, the reason."""
        self._error, self._failures = "", 0
        self._last_activity_at = -math.inf
        self._waiters: list[asyncio.Future[None]] = []
        self.wake = asyncio.Event()
        self._starts = StartSender(outbox, self._activation.environment.tasks, self.wake.set)
        self._stored_value: object = None
        """The encoded :class:`RelayState` that this instance last read or wrote. None forces a reload."""
        self._undeleted: list[Any] = []
        """The ids in ``RelayState.settled`` whose rows may still exist, and have to be deleted."""
        self._is_sending, self._suspects_left = False, 0
        # If the previous instance is still registered, it ended without on_deactivate(), so stop it now.
        if (former := relays.get(name)) is not None:
            former._stop()
        relays[name] = self
        outbox.relays[self._key.address.component] = self._note_delivery
        self._poll_task = self._activation.environment.tasks.repeat(self._poll, wake=self.wake)

    async def _relay_one_round(self) -> Round:
        """Delete the settled rows, read the next rows, and pass them to :meth:`_relay`."""
        raise NotImplementedError

    async def on_deactivate(self, reason: str, deadline: float) -> None:
        """Let the current round finish. Interrupting it could make a database driver drop its connection."""
        self.wake.set()
        await asyncio.wait([self._poll_task], timeout=STOP_SECONDS)
        self._stop()

    def _stop(self) -> None:
        self._poll_task.cancel()
        self._starts.forget()
        self._release_waiters(len(self._waiters))
        if self._relays.get(self._name) is self:
            self._report_obstacles({})
            del self._relays[self._name], self._outbox.relays[self._key.address.component]

    async def health(self) -> None:
        """Raise if at least two rounds in a row have failed. A single failure may be just a stale connection."""
        if self._failures > 1:
            raise Unreachable(f"cannot relay {self._rows_shown}: {self._error}")

    async def catch_up(self) -> None:
        """For tests: wait until a round that starts after this call has failed, or has found nothing to relay."""
        if self._relays.get(self._name) is self:
            self._waiters.append(waiter := asyncio.get_running_loop().create_future())
            self.wake.set()
            await waiter

    def _release_waiters(self, count: int) -> None:
        for waiter in self._waiters[:count]:
            if not waiter.done():
                waiter.set_result(None)
        del self._waiters[:count]

    def _note_delivery(self, receiver: Address, count: int) -> None:
        daemon_host = receiver.slot.encode() if isinstance(receiver.slot, str) else b""
        self._in_flight.add(receiver.component, daemon_host or receiver.key, -count)
        self._last_activity_at = time.monotonic()

    async def _poll(self) -> float:
        """Make one round, and return the pause before the next, in seconds."""
        waiter_count = len(self._waiters)
        if self._activation.ending is not None:
            # If this fails, the next relay recovers as it would after a crash.
            with contextlib.suppress(QuorateError):
                await self._finish_sending()
            self._stop()
            return math.inf
        try:
            await self._load_state()
            await self._handle_start_answers()
            pause_seconds, is_idle = await self._relay_one_round()
        except Exception as error:  # each driver has its own exception classes
            text = first_line(f"{type(error).__name__}: {error}", 400)
            if text != self._error and not isinstance(error, Moved):
                _log.warning("cannot relay %s: %s", self._rows_shown, text)
            self._error, self._failures = text, self._failures + 1
            self._release_waiters(waiter_count)
            return backoff(self._failures, RETRY_SECONDS, RETRY_SECONDS_MAX)
        self._error, self._failures = "", 0
        if is_idle and not self._starts.open:
            self._release_waiters(waiter_count)
        return pause_seconds

    async def _load_state(self) -> None:
        await self._key.load()
        if (head := self._key.committed).value != self._stored_value:
            state = RelayState.of(head)
            self._starts.forget()  # the loaded state may have settled the rows of these starts
            self._stored_value, self._undeleted, self._is_sending = head.value, state.settled, state.is_sending
            self._suspects_left = SUSPECT_ROWS if state.is_sending else 0

    # Starts

    def _is_saturated(self, workflow: str) -> bool:
        count, size = self._starts.counts[workflow], self._starts.sizes[workflow]
        return (
            count >= OPEN_STARTS_MAX or size >= OPEN_BYTES_MAX or (count > 0 and self._starts.has_busy_owner(workflow))
        )

    async def _relay(self, rows: Sequence[RelayedRow]) -> None:
        """Send each row as a start or store it as a message, and wait briefly for the answers to the starts.

        The caller must leave out any row whose receiver still has an unanswered start.
        """
        starts, others = self._find_direct_starts(rows)
        if others:
            await self._store_messages(others)
        if starts:
            if not self._is_sending:
                await self._commit([], [], is_sending=True)
            if batches := self._starts.send(starts):
                await asyncio.wait(batches, timeout=ROUND_SECONDS)

    def _find_direct_starts(self, rows: Sequence[RelayedRow]) -> tuple[list[RelayedRow], list[RelayedRow]]:
        """Split rows into those that can go straight to their runs, and those that need messages.

        Several rows for the same receiver always become messages, because direct starts could arrive out of order.
        """
        in_flight = self._in_flight
        is_counted = self._key.latest.unsent == in_flight.totals.total()
        if self._suspects_left or not is_counted:
            self._suspects_left = max(self._suspects_left - len(rows), 0)
            return [], list(rows)
        counts = Counter([(row.message.component, row.message.key) for row in rows])
        starts, others = list[RelayedRow](), list[RelayedRow]()
        for row in rows:
            component, key = row.message.component, row.message.key
            is_alone = counts[component, key] == 1 and key not in in_flight.receivers.get(component, ())
            is_direct = row.start and is_alone and not self._outbox.definitions[component].is_task
            (starts if is_direct else others).append(row)
        return starts, others

    async def _handle_start_answers(self) -> None:
        started, failed = self._starts.take_answers()
        if started:
            self._last_activity_at = time.monotonic()
            await self._settle_started([row.id for row in started])
        if failed:
            await self._store_messages(failed)

    async def _settle_started(self, row_ids: list[Any]) -> None:
        """Mark rows for deletion once their runs are durable. If this relay was replaced, the commit fails."""
        await self._commit(row_ids, [], is_sending=True)

    async def _finish_sending(self) -> None:
        if self._is_sending:
            await self._starts.wait(STOP_SECONDS / 2)
            await self._handle_start_answers()
            if not (self._starts.open or self._suspects_left):
                await self._commit([], [], is_sending=False)

    # Messages

    async def _store_messages(self, rows: Sequence[RelayedRow]) -> None:
        """Store the message of each row, in as many commits as they need."""
        store, part, size = self._key.slot.storage.store, list[RelayedRow](), 0
        for row in rows:
            row_bytes = len(row.message.arguments) + len(row.message.key) + OVERHEAD_BYTES_MAX
            if len(part) == store.entries_max or (part and size + row_bytes > min(store.value_max / 4, COMMIT_BYTES)):
                await self._commit([row.id for row in part], part, is_sending=self._is_sending)
                part, size = [], 0
            part.append(row)
            size += row_bytes
        if part:
            await self._commit([row.id for row in part], part, is_sending=self._is_sending)

    async def _commit(self, row_ids: list[Any], rows: Sequence[RelayedRow], *, is_sending: bool) -> None:
        """Add ``row_ids`` to the settled rows, and store the messages of ``rows`` in the same commit.

        A message that has an ``error`` is set aside. Raises Moved if the state has changed since the rows were read.
        """
        key, expected = self._key, self._stored_value
        self._stored_value = None  # if this commit fails, the next round reloads the state
        while key.latest.is_erasing:  # finish erasing old state, or that would delete the new "failed" entries too
            await key.unbundle()
        if self._activation.state.refusal is not None or not key.is_loaded or key.latest.value != expected:
            raise Moved("another instance of the relay may have taken these rows")
        state = RelayState([*self._undeleted, *row_ids], is_sending)
        changes = Changes(schema=1, value=(value := (msgspec.Raw(state.encode()),)))
        changes.advances_task = not rows
        messages = [self._message_to_store(row) for row in rows]
        for message in messages:
            if message.error:
                name_prefix = pair_name(key.address, message.component, message.key, message.place, random_bits(63))
                changes.add(Entry("failed", b"%b%016x" % (name_prefix, 1), message.encode()))
            else:
                changes.messages.append(message)
                self._in_flight.add(message.component, message.place.encode() or message.key, 1)
        await key.submit(changes).wait()
        self._stored_value, self._undeleted, self._is_sending = value, state.settled, is_sending
        self._last_activity_at = time.monotonic()
        problems, definition = self._activation.environment.problems, self._activation.owned.definition
        for message in [message for message in messages if message.error]:
            problems.count("set aside", definition, key.shown, f"{message.component}.{message.method}", message.error)

    def _message_to_store(self, row: RelayedRow) -> StoredMessage:
        """Return the message of a row with an id and a send time.

        The time has to be the present, and not that of the row. A message that was sent before its worker took over is
        suspected of having crashed the previous worker; see ``poison.py``.
        """
        storage, id, headers = self._key.slot.storage, new_message_id(), row.message.headers
        if row.start:
            id, headers = message_id_of(row.start), {**(headers or {}), ROW_HEADER: row.start.decode("latin-1")}
        return msgspec.structs.replace(row.message, id=id, sent_at=storage.clock.now(), headers=headers)

    async def _recount_in_flight(self) -> None:
        """Rebuild ``_in_flight`` from the relay's undelivered messages, if its total no longer matches their count.

        The total can be wrong after the relay has moved, a commit has failed, or an operator has changed the messages.
        A count also misses the deliveries that happen while it reads. So an idle round has to call this too.
        """
        unsent = self._key.latest.unsent
        if unsent == self._in_flight.totals.total() or (
            unsent and time.monotonic() < self._counted_at + RECOUNT_SECONDS
        ):
            return
        in_flight, start = InFlight(), b""
        while unsent and (entries := await self._key.scan("message", start, b"\xff", RECOUNT_ENTRIES)):
            for entry in entries:
                message = msgspec.msgpack.decode(entry.value or b"", type=StoredMessage)
                in_flight.add(message.component, message.place.encode() or message.key, 1)
            start = entries[-1].name + b"\0"
        self._in_flight, self._counted_at = in_flight, time.monotonic()

    def _report_obstacles(self, obstacles: dict[str, str]) -> None:
        """Let ``quorate app status`` say why rows wait."""
        problems, owned_slot = self._activation.environment.problems, self._activation.owned
        for component in self._obstacles:
            if component not in obstacles:
                problems.remove(owned_slot, b"", f"relay to {component}")
        for component, obstacle in obstacles.items():
            if obstacle != self._obstacles.get(component):
                problems.add(owned_slot, b"", f"relay to {component}", obstacle, failures=1)
        self._obstacles = obstacles
