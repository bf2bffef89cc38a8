"""The base of the singletons that turn rows outside of the app's store into ordinary messages, exactly once.

Such a *relay* has one source of rows: the outbox table of a database, or the tasks that were enqueued. It works in
*rounds*. Each round deletes the rows of the previous round, and reads the next rows. It then stores their messages and
the rows' ids in the app's store, in one commit. Those ids are the singleton's whole state, and the next commit replaces
them. So after any crash, each row of the source either has no message yet, or is listed in that state and is deleted
before anything is read.

A worker that has lost the singleton may still read and delete rows. That is safe: the app's store refuses that worker's
commit, and the worker deletes only rows whose messages are already stored.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import Counter
from collections.abc import Sequence
from typing import Any, Final, NamedTuple, final

import msgspec

from quorate.app.core._core import Changes
from quorate.app.core.records.messages import StoredMessage, pair_name
from quorate.app.delivery.outbox import Outbox
from quorate.app.model.component import Component
from quorate.app.model.retry import backoff
from quorate.app.runtime.activation import Activation
from quorate.app.state.store import Address, Entry
from quorate.app.stats.problems import first_line
from quorate.errors import Moved, Unreachable

__all__ = ["COMMIT_BYTES", "OVERHEAD_BYTES_MAX", "STOP_SECONDS", "InFlight", "Relay", "Round"]

RECEIVERS_MAX: Final = 2000
"""How many receivers of one component may have messages that are relayed and not yet delivered."""
RECEIVER_MESSAGES_MAX: Final = 128
"""How many relayed and undelivered messages one receiver may have."""
COMPONENT_MESSAGES_MAX: Final = 4000
"""Once a component has this many undelivered messages, a row is relayed only if its receiver has no such message."""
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

_log = logging.getLogger("quorate.app")


@final
class InFlight:
    """Counts the messages that the relay has stored but not yet delivered, by component and receiver."""

    def __init__(self) -> None:
        self.receivers: dict[str, Counter[bytes]] = {}
        self.totals = Counter[str]()

    def add(self, component: str, receiver: bytes, count: int) -> None:
        """Add ``count`` new messages, or subtract delivered ones if ``count`` is negative."""
        receivers = self.receivers.get(component) or self.receivers.setdefault(component, Counter())
        count = max(count, -receivers[receiver])
        receivers[receiver] += count
        self.totals[component] += count
        if not receivers[receiver]:
            del receivers[receiver]

    def copy(self) -> InFlight:
        """Return a copy, which another thread may use."""
        copy = InFlight()
        copy.receivers = {component: receivers.copy() for component, receivers in self.receivers.items()}
        copy.totals = self.totals.copy()
        return copy

    def is_full(self, component: str) -> bool:
        """Return whether a component has ``RECEIVERS_MAX`` receivers with undelivered messages."""
        return len(self.receivers.get(component, ())) >= RECEIVERS_MAX

    def has_room(self, component: str, receiver: bytes) -> bool:
        """Return whether a receiver may get another message."""
        count = self.receivers[component][receiver] if component in self.receivers else 0
        return (
            count < RECEIVER_MESSAGES_MAX and self.totals[component] < COMPONENT_MESSAGES_MAX
            if count
            else not self.is_full(component)
        )


class Round(NamedTuple):
    """How a round has ended. ``is_idle`` says that it has found nothing to relay."""

    pause_seconds: float
    is_idle: bool = False


class Relay(Component[None]):
    """A subclass calls :meth:`_start` when it is activated, and implements :meth:`_relay_one_round`."""

    _activation: Activation = None  # type: ignore[assignment]
    _may_use_reserve = False
    """Whether a round may commit in a full store, because deleting its rows makes room there."""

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
        # If the previous instance is still registered, it ended without on_deactivate(), so stop it now.
        if (former := relays.get(name)) is not None:
            former._stop()
        relays[name] = self
        outbox.relays[self._key.address.component] = self._note_delivery
        self._poll_task = self._activation.environment.tasks.repeat(self._poll, wake=self.wake)

    async def _relay_one_round(self) -> Round:
        """Delete the rows of the last round, and commit the messages of the next rows."""
        raise NotImplementedError

    async def on_deactivate(self, reason: str, deadline: float) -> None:
        """Let the current round finish. Interrupting it could make a database driver drop its connection."""
        self.wake.set()
        await asyncio.wait([self._poll_task], timeout=STOP_SECONDS)
        self._stop()

    def _stop(self) -> None:
        self._poll_task.cancel()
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
            self._stop()
            return math.inf
        try:
            pause_seconds, is_idle = await self._relay_one_round()
        except Exception as error:  # each driver has its own exception classes
            text = first_line(f"{type(error).__name__}: {error}", 400)
            if text != self._error and not isinstance(error, Moved):
                _log.warning("cannot relay %s: %s", self._rows_shown, text)
            self._error, self._failures = text, self._failures + 1
            self._release_waiters(waiter_count)
            return backoff(self._failures, RETRY_SECONDS, RETRY_SECONDS_MAX)
        self._error, self._failures = "", 0
        if is_idle:
            self._release_waiters(waiter_count)
        return pause_seconds

    async def _commit(
        self, state: object, row_ids: Sequence[object], messages: Sequence[tuple[StoredMessage, int]]
    ) -> None:
        """Commit messages, and the ids of their rows as the relay's new state.

        Each message comes with a random number. One that has an ``error`` is set aside under that number. ``state`` is
        the relay's state from before the rows were read. Raises Moved if it has changed since.

        A message's send time has to be the present, and not that of its row. A message that was sent before its worker
        took over is suspected of having crashed the previous worker; see ``poison.py``.
        """
        key, storage = self._key, self._key.slot.storage
        if not storage.formats.is_ready_for_messages:
            await storage.formats.prepare_message()
            await storage.formats.require("the outbox of a database")
        while key.latest.is_erasing:  # finish erasing old state, or that would delete the new "failed" entries too
            await key.unbundle()
        if self._activation.ending is not None or not key.is_loaded or key.latest.value != state:
            raise Moved("another instance of the relay may have taken these rows")
        changes = Changes(schema=1, value=(msgspec.Raw(msgspec.msgpack.encode(row_ids)),))
        changes.advances_task = self._may_use_reserve
        for message, number in messages:
            if message.error:
                name_prefix = pair_name(key.address, message.component, message.key, message.place, number)
                changes.add(Entry("failed", b"%b%016x" % (name_prefix, 1), message.encode()))
            else:
                changes.messages.append(message)
                self._in_flight.add(message.component, message.place.encode() or message.key, 1)
        await key.submit(changes).wait()
        self._last_activity_at = time.monotonic()
        problems, definition = self._activation.environment.problems, self._activation.owned.definition
        for message in [message for message, _ in messages if message.error]:
            problems.count("set aside", definition, key.shown, f"{message.component}.{message.method}", message.error)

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
