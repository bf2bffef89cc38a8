"""The singleton that turns the rows of the outbox into ordinary messages, exactly once.

Each round deletes the rows of the previous round, and reads the next rows. It then stores their messages and their ids
in one commit of the singleton. Those ids are its whole state, and the next commit replaces them. So after any crash,
each row in the table either has no message yet, or is listed in that state and is deleted before anything is read.

A former owner of the singleton may still read and delete rows. That is safe: the store refuses its commit, and it
deletes only rows whose messages are already stored.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import math
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, TypeVar, final

import msgspec

from quorate.app.core._core import Changes, new_message_id
from quorate.app.core.records.messages import StoredMessage, pair_name
from quorate.app.core.records.slots import Declaration
from quorate.app.database import tables
from quorate.app.database.drivers import Script, SqlPool
from quorate.app.database.lanes import PAGE_ROWS, Choice, InFlight
from quorate.app.database.marks import DatabaseMarks
from quorate.app.database.rows import FORMAT, OutboxRow, OutboxTable, RowId, decode_message, owner_of
from quorate.app.delivery.outbox import Outbox
from quorate.app.delivery.work import Absent
from quorate.app.health.status import Backlog
from quorate.app.model.component import Component
from quorate.app.model.definition import Declarer, Definition
from quorate.app.model.methods import read
from quorate.app.model.retry import backoff
from quorate.app.placement.table import Table
from quorate.app.runtime.activation import Activation
from quorate.app.runtime.host import Host
from quorate.app.state.store import Address, Entry
from quorate.app.stats.problems import first_line
from quorate.app.transport.waiting import wait_for
from quorate.app.workflows.attempts.transaction import StepMark
from quorate.errors import ConfigError, Moved, Unreachable

__all__ = ["Databases", "define_relay", "is_callable"]

T = TypeVar("T")

PREFIX: Final = "outbox:"
BUSY_SECONDS = 0.004
IDLE_SECONDS = 0.1
"""The pause between two polls is a tenth of the time since a row was last relayed or delivered.

It is at least ``BUSY_SECONDS`` and at most ``IDLE_SECONDS``.
"""
RETRY_SECONDS: Final = 0.1
RETRY_SECONDS_MAX: Final = 5.0
TIMEOUT_SECONDS: Final = 30.0
SWEEP_SECONDS = 30.0
"""The interval between two sweeps for marks that are no longer needed."""
ASK_SECONDS: Final = 5.0
"""The timeout for asking a run whether it still needs a mark."""
STOP_SECONDS: Final = 1.0
RECOUNT_SECONDS: Final = 1.0
"""The shortest time between two counts of the relay's undelivered messages."""
RECOUNT_ENTRIES: Final = 100
"""How many messages that count reads at a time."""
COMMIT_BYTES: Final = 1 << 20
"""The most bytes of messages that one round commits."""
SPARE_BYTES: Final = 512
"""An upper bound on the size of a stored message, not counting the receiver and the message of its row."""

_log = logging.getLogger("quorate.app")


def is_callable(definition: Definition, name: str) -> bool:
    """Return whether a row may call this method. Methods that only Quorate itself calls are refused."""
    extensions, method = definition.app.extensions, definition.methods.get(name)
    is_hidden = definition.extensions is not extensions or (definition.name, name) in extensions.hidden
    return method is not None and method.is_exactly_once and (not is_hidden or name == "resume")


@final
class Databases:
    """The databases of one worker. ``pools`` has their pools by name, and ``relays`` the relays that run here.

    Each sync pool has one thread for the outbox. So the outbox needs only one connection, even with a driver that keeps
    a connection for each thread.
    """

    def __init__(
        self, app: str, pools: Mapping[str, SqlPool], definitions: Mapping[str, Definition], host: Host, table: Table,
        outbox: Outbox,
    ) -> None:  # fmt: skip
        self.app: Final = app
        self.pools: Final = pools
        self.relays: Final[dict[str, Relay]] = {}
        self.outbox: Final = outbox
        self._definitions = definitions
        self._storage = host.storage
        self._table = table
        self._threads = {name: ThreadPoolExecutor(1, f"{app}-{name}") for name in pools if not pools[name].is_async}
        self.marks: Final = {
            name: DatabaseMarks(app, name, pool, functools.partial(self.run, name), host.environment.tasks.start)
            for name, pool in pools.items()
        }
        self._runtime = host.environment.runtime

    async def close(self) -> None:
        """Finish removing marks, and stop the threads. Wait briefly for each thread to return its connection."""
        for marks in self.marks.values():
            await marks.finish(STOP_SECONDS)
        for name, thread in self._threads.items():
            released = asyncio.wrap_future(thread.submit(self.pools[name].release))
            thread.shutdown(wait=False)
            await asyncio.wait([released], timeout=STOP_SECONDS)

    async def run(self, name: str, script: Script[T], context: Any = None) -> T:
        """Run a script in a context of the pool, by default in a transaction that only reads."""
        pool = self.pools[name]
        context = context or pool.transaction("read committed", writes=False)
        try:
            with tables.explaining_missing_tables(name):
                return await wait_for(pool.run(script, context, self._threads.get(name)), TIMEOUT_SECONDS)
        except asyncio.TimeoutError:
            raise Unreachable(f"the database {name} has not answered within {TIMEOUT_SECONDS:g} s") from None

    async def add_rows(self, backlog: dict[str, Backlog]) -> None:
        """Add the rows of each outbox table to the count of waiting messages of its relay in ``backlog``."""
        for name, pool in self.pools.items():
            table = OutboxTable(owner_of(self.app, name), pool.dialect)
            try:
                rows = await self.run(name, table.measure(self._storage.clock.now()))
                waiting = backlog[PREFIX + name].waiting
            except Exception:  # the count is unknown; the relay's health() reports the error
                backlog.pop(PREFIX + name, None)
            else:
                waiting.count, waiting.age = waiting.count + rows.count, max(waiting.age, rows.age)
                waiting.is_partial |= rows.is_partial

    async def needs_mark(self, mark: StepMark) -> bool:
        """Ask a run whether it needs a mark. Marks of an unknown workflow are kept, because newer code may have it."""
        definition = self._definitions.get(mark.workflow)
        if definition is None or not definition.is_workflow:
            return True
        run = self._runtime.reference(definition, mark.run, definition.slot_of(mark.run), ASK_SECONDS)
        return bool(await run.needs_mark(mark.key, mark.step))

    def address_of(self, row: OutboxRow) -> Address:
        """Return the receiver of a row for a known component."""
        definition = self._definitions[row.component]
        if definition.is_daemon:
            return Address(row.component, row.receiver.decode(errors="replace"), b"")
        return Address(row.component, definition.slot_of(row.receiver), row.receiver)

    def find_obstacle(self, component: str, row: OutboxRow | None) -> str:
        """See :class:`Choice`. Any thread may call this."""
        definition = self._definitions.get(component)
        if definition is None or not (row is None or is_callable(definition, row.method)):
            name = component if row is None else f"{component}.{row.method}()"
            return f"the relay's worker has no {name} that takes messages: run a version of the app that has it"
        if row is None:
            return "" if self._table.claims.get(component) else f"no worker hosts {component}: start one"
        if row.format != FORMAT:
            return f"row {row.number} has the format {row.format!r}: upgrade Quorate in all workers"
        if type(row.id) is not int:  # SQLite stores any type, and the relay could not delete this row
            return f"row {row.number} has the id {row.id!r}, which is not a number: delete it"
        if row.size + len(row.receiver) + SPARE_BYTES > self._storage.store.value_max:
            return f"row {row.number} has {row.size:,} bytes, which do not fit into the app's store: delete it"
        owner = self.outbox.find_owner(self.address_of(row), row.method)
        return owner.reason if isinstance(owner, Absent) else ""

    def check_key(self, row: OutboxRow) -> None:
        """Raise ValueError if the receiver of a row is not a key of its component."""
        definition = self._definitions[row.component]
        if not definition.is_daemon and definition.encode_key(definition.decode_key(row.receiver)) != row.receiver:
            raise ValueError(f"{row.receiver!r} is not a key of {row.component}")


class Relay(Component[None]):
    """Relays the rows of one database, and sweeps its marks."""

    databases: Databases
    _activation: Activation = None  # type: ignore[assignment]

    async def on_activate(self) -> None:
        """Start the rounds."""
        activation, databases = self._activation, self.databases
        self._name = activation.owned.definition.name.removeprefix(PREFIX)
        self._key, self._pool = activation.state.key, databases.pools[self._name]
        self._table = OutboxTable(owner_of(databases.app, self._name), self._pool.dialect)
        self._in_flight, self._counted_at = InFlight(), -math.inf
        self._deleted: list[RowId] | None = None
        """The relayed rows that are known to be deleted from the table. None before the first round."""
        self._positions: dict[str, bytes] = {}
        self._obstacles: dict[str, str] = {}
        self._error, self._failures = "", 0
        self._last_activity_at = -math.inf
        self._waiters: list[asyncio.Future[None]] = []
        self.wake = asyncio.Event()
        # The previous instance ended without on_deactivate().
        if (former := databases.relays.get(self._name)) is not None:
            former._stop()
        databases.relays[self._name] = self
        databases.outbox.relays[PREFIX + self._name] = self._note_delivery
        self._task = activation.environment.tasks.repeat(self._step, wake=self.wake)
        self._remaining_marks: set[str] = set()
        """The step ids of the marks that remained after the last sweep."""
        self._sweeps = activation.environment.tasks.repeat(self._sweep, after=SWEEP_SECONDS)

    async def _sweep(self) -> float:
        try:
            self._remaining_marks = await self.databases.marks[self._name].sweep(
                self.databases.needs_mark, self._remaining_marks
            )
        except Exception as error:  # if the database is unreachable, the relay's rounds report that
            _log.info("cannot look for unneeded marks in the database %s: %r", self._name, error)
        return SWEEP_SECONDS

    async def on_deactivate(self, reason: str, deadline: float) -> None:
        """Let the current round finish, because a driver that is interrupted may have to drop its connection."""
        self.wake.set()
        await asyncio.wait([self._task], timeout=STOP_SECONDS)
        self._stop()

    def _stop(self) -> None:
        self._task.cancel()
        self._sweeps.cancel()
        self._release_waiters(len(self._waiters))
        if self.databases.relays.get(self._name) is self:
            self._show_obstacles({})
            del self.databases.relays[self._name], self.databases.outbox.relays[PREFIX + self._name]

    async def health(self) -> None:
        """Raise if at least two rounds in a row have failed. A single failure may be just a stale connection."""
        if self._failures > 1:
            raise Unreachable(f"cannot relay the rows of the database {self._name}: {self._error}")

    @read
    async def first_message(self, component: str, key: bytes) -> bytes | None:
        """Return the arguments of the first message for a key that has been relayed but not yet delivered."""
        await self._key.load()
        pair = pair_name(self._key.address, component, key, "", self._key.committed.series or 0)
        entries = await self._key.messages_of(pair, 1)
        return msgspec.msgpack.decode(entries[0].value or b"", type=StoredMessage).arguments if entries else None

    async def catch_up(self) -> None:
        """For tests: wait until a round that starts after this call has failed, or has found nothing to relay."""
        if self.databases.relays.get(self._name) is self:
            self._waiters.append(waiter := asyncio.get_running_loop().create_future())
            self.wake.set()
            await waiter

    def _release_waiters(self, count: int) -> None:
        for waiter in self._waiters[:count]:
            if not waiter.done():
                waiter.set_result(None)
        del self._waiters[:count]

    def _note_delivery(self, receiver: Address, count: int) -> None:
        place = receiver.slot.encode() if isinstance(receiver.slot, str) else b""
        self._in_flight.add(receiver.component, place or receiver.key, -count)
        self._last_activity_at = time.monotonic()

    async def _step(self) -> float:
        """Do one round. Returns the pause before the next one."""
        began, waiters = time.monotonic(), len(self._waiters)
        if self._activation.ending is not None:
            self._stop()
            return math.inf
        try:
            choice = await self._round()
        except Exception as error:  # each driver has its own exception classes
            text = first_line(f"{type(error).__name__}: {error}", 400)
            if text != self._error and not isinstance(error, Moved):
                _log.warning("cannot relay the rows of the database %s: %s", self._name, text)
            self._error, self._failures = text, self._failures + 1
            self._deleted = self._deleted and []
            self._release_waiters(waiters)
            return backoff(self._failures, RETRY_SECONDS, RETRY_SECONDS_MAX)
        self._error, self._failures, now = "", 0, time.monotonic()
        if choice is not None and choice.rows:
            self._last_activity_at = now
            # Pause, so that deleting the rows does not compete with delivering them.
            return 0.0 if choice.is_complete else BUSY_SECONDS
        if choice is not None and choice.is_searching:  # spend at most a quarter of the time on searching
            return 3 * (now - began)
        self._release_waiters(waiters)
        return min(max((now - self._last_activity_at) / 10, BUSY_SECONDS), IDLE_SECONDS)

    async def _round(self) -> Choice | None:
        key, databases, store = self._key, self.databases, self._key.slot.storage.store
        await key.load()
        state = key.committed.value
        relayed = msgspec.msgpack.decode(state[0], type=list[RowId]) if state else []
        if self._deleted is None:
            await databases.run(self._name, tables.warn_of_open_rights(self._pool.dialect, self._name))
            self._deleted = []
        undeleted = [] if relayed == self._deleted else relayed
        if not (undeleted or self._positions):  # the table was empty
            has_rows = await databases.run(self._name, self._table.has_rows(), self._pool.reading())
            if not has_rows:
                return None
        await self._recount()
        choice = Choice(
            self._table, self._in_flight.copy(), databases.find_obstacle, self._positions,
            int(min(store.entries_max, PAGE_ROWS)), min(store.value_max / 4, COMMIT_BYTES),
        )  # fmt: skip
        transaction = self._pool.transaction("read committed", writes=bool(undeleted))
        stored = await databases.run(self._name, self._read(undeleted, choice), transaction)
        self._deleted, self._positions = relayed, choice.positions
        self._show_obstacles(choice.obstacles)
        if not stored.keys().isdisjoint(relayed):
            raise ConfigError(
                "a deleted row of quorate_outbox is still there: remove the table's policies and triggers"
            )
        if rows := [row for row in choice.rows.values() if row[:2] in stored]:
            await self._commit(state, rows, stored)
        return choice

    def _read(self, undeleted: list[RowId], choice: Choice) -> Script[dict[RowId, bytes]]:
        yield from self._table.configure()
        if undeleted:
            yield from self._table.delete(undeleted)
        yield from choice.make()
        # Read the deleted rows too, to check that they are gone. A policy or a trigger can prevent a deletion without
        # an error.
        rows = [*undeleted, *choice.rows.values()]
        return (yield from self._table.messages(rows)) if rows else {}

    async def _commit(self, state: object, rows: list[OutboxRow], stored: Mapping[RowId, bytes]) -> None:
        """Store the messages of some rows. Raises Moved if the relay's ``state`` has changed since they were read."""
        key, storage = self._key, self._key.slot.storage
        if not storage.formats.is_ready_for_messages:
            await storage.formats.prepare_message()
            await storage.formats.require("the outbox of a database")
        while key.latest.is_erasing:  # an erase in progress would also delete the messages that we set aside
            await key.unbundle()
        if self._activation.ending is not None or not key.is_loaded or key.latest.value != state:
            raise Moved("another instance of the relay may have taken these rows")
        changes = Changes(schema=1, value=(msgspec.Raw(msgspec.msgpack.encode([row[:2] for row in rows])),))
        set_aside = []
        for row in rows:
            message = self._message_of(row, stored[row[:2]], storage.clock.now())
            if message.error:
                pair = pair_name(key.address, message.component, message.key, message.place, row.id)
                changes.add(Entry("failed", b"%b%016x" % (pair, 1), message.encode()))
                set_aside.append(message)
            else:
                changes.messages.append(message)
                self._in_flight.add(row.component, row.receiver, 1)
        await key.submit(changes).wait()
        problems, definition = self._activation.environment.problems, self._activation.owned.definition
        for message in set_aside:
            problems.count("set aside", definition, key.shown, f"{message.component}.{message.method}", message.error)

    def _message_of(self, row: OutboxRow, data: bytes, now: float) -> StoredMessage:
        """Return the message of a row, with an error if it cannot be decoded.

        Its send time is ``now``, not the row's. A receiver suspects an old message of having crashed an earlier worker,
        and would run it as a trial.
        """
        receiver = self.databases.address_of(row)
        place = receiver.slot if isinstance(receiver.slot, str) else ""
        fields = new_message_id(), row.component, receiver.key, place, row.method
        try:
            self.databases.check_key(row)
            arguments, headers, signature = decode_message(data)
        except (ValueError, msgspec.DecodeError) as error:
            return StoredMessage(*fields, data, now, None, 1, first_line(f"the row cannot be decoded: {error}"))
        return StoredMessage(*fields, arguments, now, headers, signature=signature)

    async def _recount(self) -> None:
        """Recount the undelivered messages if the counts are wrong, as after a move, a failed commit or a repair."""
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

    def _show_obstacles(self, obstacles: dict[str, str]) -> None:
        """Let ``quorate app status`` say why rows wait."""
        problems, owned = self._activation.environment.problems, self._activation.owned
        for component in self._obstacles:
            if component not in obstacles:
                problems.remove(owned, b"", f"relay to {component}")
        for component, obstacle in obstacles.items():
            if obstacle != self._obstacles.get(component):
                problems.add(owned, b"", f"relay to {component}", obstacle, failures=1)
        self._obstacles = obstacles


def define_relay(app: Declarer, database: str) -> Definition:
    """Return the hidden component of a database."""
    return Definition(app, type(PREFIX + database, (Relay,), {}), Declaration("singleton"), is_internal=True)
