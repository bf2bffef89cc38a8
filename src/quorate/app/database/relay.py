"""The singleton that turns the rows of the outbox into ordinary messages, exactly once.

The relay polls the table ``quorate_outbox`` in *rounds*. Each round deletes the rows of the previous round, and reads
the next rows. It then stores their messages and the rows' ids in the app's store, in one commit. Those ids are the
singleton's whole state, and the next commit replaces them. So after any crash, each row in the table either has no
message yet, or is listed in that state and is deleted before anything is read.

A worker that has lost the singleton may still read and delete rows. That is safe: the app's store refuses that worker's
commit, and the worker deletes only rows whose messages are already stored.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import math
import time
from collections.abc import Coroutine, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final, TypeVar, final

import msgspec

from quorate.app.core._core import Changes, new_message_id
from quorate.app.core.records.messages import StoredMessage, pair_name
from quorate.app.core.records.slots import Declaration
from quorate.app.database import tables
from quorate.app.database.breaker import Breaker
from quorate.app.database.drivers import Script, SqlPool
from quorate.app.database.lanes import PAGE_ROWS, InFlight, RowSelection
from quorate.app.database.marks import DatabaseMarks
from quorate.app.database.rows import FORMAT, OutboxRow, OutboxTable, RowId, app_column_value, decode_message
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
from quorate.app.workflows.attempts.transaction import StepMark
from quorate.errors import ConfigError, Moved, Unreachable

__all__ = ["Databases", "define_relay", "is_callable_from_outbox"]

T = TypeVar("T")

PREFIX: Final = "outbox:"
"""The name of a relay's component is this prefix plus the name of its database."""
BUSY_SECONDS = 0.004
IDLE_SECONDS = 0.1
"""The pause between two polls is a tenth of the time since a row was last relayed or delivered.

It is at least ``BUSY_SECONDS`` and at most ``IDLE_SECONDS``.
"""
RETRY_SECONDS: Final = 0.1
RETRY_SECONDS_MAX: Final = 5.0
TIMEOUT_SECONDS = 30.0
"""The time limit for the SQL statements of one call of :meth:`Databases.run`."""
SILENCE_SECONDS = 5.0
"""A connection is cut if it needs this long for them. The database may only be slow, so for ``PATIENT_SECONDS`` after
that, the statements get all of ``TIMEOUT_SECONDS``."""
PATIENT_SECONDS: Final = 60.0
SWEEP_SECONDS = 30.0
"""The interval between two searches for rows of ``quorate_marks`` that are no longer needed."""
NEEDS_MARK_TIMEOUT_SECONDS: Final = 5.0
"""The timeout for asking a run whether it still needs a step's row in ``quorate_marks``."""
STOP_SECONDS: Final = 1.0
"""The time limit of each wait during a shutdown."""
RECOUNT_SECONDS: Final = 1.0
"""The shortest time between two counts of the relay's undelivered messages."""
RECOUNT_ENTRIES: Final = 100
"""How many undelivered messages the relay reads at a time when it counts them."""
COMMIT_BYTES: Final = 1 << 20
"""The most bytes of messages that the relay stores in one commit."""
OVERHEAD_BYTES_MAX: Final = 512
"""The most bytes that a stored message needs in addition to its row's ``receiver`` and ``message``."""

_log = logging.getLogger("quorate.app")


def is_callable_from_outbox(definition: Definition, name: str) -> bool:
    """Return whether a row of the outbox may call this method.

    The method must be idempotent. Quorate's internal methods (those that bypass middleware) are not allowed, except for
    a workflow's ``resume``.
    """
    extensions, method = definition.app.extensions, definition.methods.get(name)
    is_internal = definition.extensions is not extensions or (definition.name, name) in extensions.hidden
    return method is not None and method.is_exactly_once and (not is_internal or name == "resume")


async def _run_or_abandon(statements: Coroutine[Any, Any, T], breaker: Breaker) -> T:
    """Like ``wait_for`` with ``TIMEOUT_SECONDS``, but do not wait long for a cancel. A driver may never finish it."""
    task = asyncio.create_task(statements)
    task.add_done_callback(lambda task: task.cancelled() or task.exception())  # marks a late error as retrieved
    try:
        await asyncio.wait([task], timeout=TIMEOUT_SECONDS)
        if not task.done():
            breaker.cut()
            raise asyncio.TimeoutError
        return task.result()
    finally:
        if task.cancel():
            await asyncio.wait([task], timeout=STOP_SECONDS)
            task.cancel()


@final
class Databases:
    """The databases of one worker. ``pools`` has their pools by name, and ``relays`` the relays that run here.

    Each sync pool gets one thread for all queries of the outbox. So the queries need only one connection, even if
    the database driver keeps a connection for each thread.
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
        self._patient_until = dict.fromkeys(pools, -math.inf)
        self._runtime = host.environment.runtime

    async def close(self) -> None:
        """Finish pending deletions in ``quorate_marks``, and stop the threads.

        Waits briefly for each thread to close its connection.
        """
        for marks in self.marks.values():
            await marks.finish(STOP_SECONDS)
        for name in self._threads:
            await asyncio.wait([asyncio.wrap_future(self._end_thread(name))], timeout=STOP_SECONDS)

    async def run(self, name: str, script: Script[T], context: Any = None) -> T:
        """Run a script in the database ``name``, with a time limit.

        ``context`` comes from the pool's ``transaction()`` or ``reading()``. The default is a transaction for reads.
        """
        pool = self.pools[name]
        context = context or pool.transaction("read committed", writes=False)
        thread = self._threads.get(name)
        seconds = TIMEOUT_SECONDS if time.monotonic() < self._patient_until[name] else SILENCE_SECONDS
        try:
            with Breaker(seconds) as breaker, tables.explaining_missing_tables(name):
                return await _run_or_abandon(pool.run(script, context, thread), breaker)
        except Exception as error:
            if breaker.has_cut:
                self._patient_until[name] = time.monotonic() + PATIENT_SECONDS
                await pool.discard_connections()
            elif isinstance(error, asyncio.TimeoutError):
                seconds = TIMEOUT_SECONDS
                if thread is not None and thread is self._threads[name] and pool.dialect == "postgresql":
                    # The thread hangs in the pool, as in the check of a connection. It ends when the system gives up.
                    self._end_thread(name)
                    self._threads[name] = ThreadPoolExecutor(1, f"{self.app}-{name}")
            else:
                raise
            raise Unreachable(f"the database {name} has not answered within {seconds:g} s") from None

    def _end_thread(self, name: str) -> Future[None]:
        released = self._threads[name].submit(self.pools[name].release)
        self._threads[name].shutdown(wait=False)
        return released

    async def add_rows_to_backlog(self, backlog: dict[str, Backlog]) -> None:
        """Count the rows of each outbox table, and add that number to its relay's waiting messages in ``backlog``."""
        for name, pool in self.pools.items():
            table = OutboxTable(app_column_value(self.app, name), pool.dialect)
            try:
                table_backlog = await self.run(name, table.measure(self._storage.clock.now()))
                waiting = backlog[PREFIX + name].waiting
            except Exception:  # the count is unknown; the relay's health() reports the error
                backlog.pop(PREFIX + name, None)
            else:
                waiting.count, waiting.age = waiting.count + table_backlog.count, max(waiting.age, table_backlog.age)
                waiting.is_partial |= table_backlog.is_partial
            if name in self._threads and name not in self.relays:
                self._threads[name].submit(pool.release)  # or else Django would keep a connection in every worker

    async def needs_mark(self, mark: StepMark) -> bool:
        """Ask a run whether it still needs a step's row in ``quorate_marks``.

        Returns True for a workflow that this worker does not know, because a newer version of the app may declare it.
        """
        definition = self._definitions.get(mark.workflow)
        if definition is None or not definition.is_workflow:
            return True
        run = self._runtime.reference(definition, mark.run, definition.slot_of(mark.run), NEEDS_MARK_TIMEOUT_SECONDS)
        return bool(await run.needs_mark(mark.key, mark.step))

    def address_of(self, row: OutboxRow) -> Address:
        """Return the address of a row's receiver. The row's component must be one that this worker knows."""
        definition = self._definitions[row.component]
        if definition.is_daemon:
            return Address(row.component, row.receiver.decode(errors="replace"), b"")
        return Address(row.component, definition.slot_of(row.receiver), row.receiver)

    def find_obstacle(self, component: str, row: OutboxRow | None) -> str:
        """Return why a row cannot be delivered now, or an empty string if it can. Any thread may call this.

        With ``row=None``, the answer is for the whole component.
        """
        definition = self._definitions.get(component)
        if definition is None or not (row is None or is_callable_from_outbox(definition, row.method)):
            name = component if row is None else f"{component}.{row.method}()"
            return f"the relay's worker has no {name} that takes messages: run a version of the app that has it"
        if row is None:
            return "" if self._table.claims.get(component) else f"no worker hosts {component}: start one"
        if row.format != FORMAT:
            return f"row {row.number} has the format {row.format!r}: upgrade Quorate in all workers"
        if type(row.id) is not int:  # SQLite stores any type, and the relay could not delete this row
            return f"row {row.number} has the id {row.id!r}, which is not a number: delete it"
        if row.size + len(row.receiver) + OVERHEAD_BYTES_MAX > self._storage.store.value_max:
            return f"row {row.number} has {row.size:,} bytes, which do not fit into the app's store: delete it"
        owner = self.outbox.find_owner(self.address_of(row), row.method)
        return owner.reason if isinstance(owner, Absent) else ""

    def check_key(self, row: OutboxRow) -> None:
        """Raise ValueError if the receiver of a row is not a key of its component."""
        definition = self._definitions[row.component]
        if not definition.is_daemon and definition.encode_key(definition.decode_key(row.receiver)) != row.receiver:
            raise ValueError(f"{row.receiver!r} is not a key of {row.component}")


class Relay(Component[None]):
    """Turns the outbox rows of one database into messages, and deletes its leftover rows in ``quorate_marks``."""

    databases: Databases
    _activation: Activation = None  # type: ignore[assignment]

    async def on_activate(self) -> None:
        """Start polling the outbox table, and sweeping ``quorate_marks``."""
        activation, databases = self._activation, self.databases
        self._name = activation.owned.definition.name.removeprefix(PREFIX)
        self._key, self._pool = activation.state.key, databases.pools[self._name]
        self._table = OutboxTable(app_column_value(databases.app, self._name), self._pool.dialect)
        self._in_flight, self._counted_at = InFlight(), -math.inf
        self._deleted_row_ids: list[RowId] | None = None
        """The relayed rows that are known to be deleted from the table. None before the first round."""
        self._search_positions: dict[str, bytes] = {}
        """The last :attr:`RowSelection.positions`: for each component, the receiver where the next poll reads on."""
        self._obstacles: dict[str, str] = {}
        """For each component whose rows cannot be delivered, the reason."""
        self._error, self._failures = "", 0
        self._last_activity_at = -math.inf
        self._waiters: list[asyncio.Future[None]] = []
        self.wake = asyncio.Event()
        # If the previous instance is still registered, it ended without on_deactivate(), so stop it now.
        if (former := databases.relays.get(self._name)) is not None:
            former._stop()
        databases.relays[self._name] = self
        databases.outbox.relays[PREFIX + self._name] = self._note_delivery
        self._poll_task = activation.environment.tasks.repeat(self._poll, wake=self.wake)
        self._remaining_marks: set[str] = set()
        """The step ids of the rows that remained in ``quorate_marks`` after the last sweep."""
        self._sweep_task = activation.environment.tasks.repeat(self._sweep, after=SWEEP_SECONDS)

    async def _sweep(self) -> float:
        try:
            self._remaining_marks = await self.databases.marks[self._name].sweep(
                self.databases.needs_mark, self._remaining_marks
            )
        except Exception as error:  # not a warning, because _poll() already warns of an unreachable database
            _log.info("cannot look for unneeded marks in the database %s: %r", self._name, error)
        return SWEEP_SECONDS

    async def on_deactivate(self, reason: str, deadline: float) -> None:
        """Let the current poll finish. Interrupting it could make the database driver drop its connection."""
        self.wake.set()
        await asyncio.wait([self._poll_task], timeout=STOP_SECONDS)
        self._stop()

    def _stop(self) -> None:
        self._poll_task.cancel()
        self._sweep_task.cancel()
        self._release_waiters(len(self._waiters))
        if self.databases.relays.get(self._name) is self:
            self._report_obstacles({})
            del self.databases.relays[self._name], self.databases.outbox.relays[PREFIX + self._name]

    async def health(self) -> None:
        """Raise if at least two polls in a row have failed. A single failure may be just a stale connection."""
        if self._failures > 1:
            raise Unreachable(f"cannot relay the rows of the database {self._name}: {self._error}")

    @read
    async def first_message(self, component: str, key: bytes) -> bytes | None:
        """Return the arguments of the first message for a key that has been relayed but not yet delivered."""
        await self._key.load()
        name_prefix = pair_name(self._key.address, component, key, "", self._key.committed.series or 0)
        entries = await self._key.messages_of(name_prefix, 1)
        return msgspec.msgpack.decode(entries[0].value or b"", type=StoredMessage).arguments if entries else None

    async def catch_up(self) -> None:
        """For tests: wait until a poll that starts after this call has failed, or has found nothing to relay."""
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
        daemon_host = receiver.slot.encode() if isinstance(receiver.slot, str) else b""
        self._in_flight.add(receiver.component, daemon_host or receiver.key, -count)
        self._last_activity_at = time.monotonic()

    async def _poll(self) -> float:
        """Relay one batch of rows, and return the pause before the next poll, in seconds."""
        started_at, waiter_count = time.monotonic(), len(self._waiters)
        if self._activation.ending is not None:
            self._stop()
            return math.inf
        try:
            selection = await self._relay_one_round()
        except Exception as error:  # each driver has its own exception classes
            text = first_line(f"{type(error).__name__}: {error}", 400)
            if text != self._error and not isinstance(error, Moved):
                _log.warning("cannot relay the rows of the database %s: %s", self._name, text)
            self._error, self._failures = text, self._failures + 1
            self._deleted_row_ids = self._deleted_row_ids and []  # repeat the deletion, to be safe; None stays None
            self._release_waiters(waiter_count)
            return backoff(self._failures, RETRY_SECONDS, RETRY_SECONDS_MAX)
        self._error, self._failures, now = "", 0, time.monotonic()
        if selection is not None and selection.rows:
            self._last_activity_at = now
            # Poll again at once only if more rows are waiting. Otherwise pause: the next poll deletes the relayed rows,
            # and that work would compete with the delivery of their messages.
            return 0.0 if selection.is_commit_full else BUSY_SECONDS
        # The poll found only blocked rows, but has not read all rows yet. Pause three times as long as the poll took,
        # so that the search for deliverable rows uses at most a quarter of the time.
        if selection is not None and selection.has_unfinished_search:
            return 3 * (now - started_at)
        self._release_waiters(waiter_count)
        return min(max((now - self._last_activity_at) / 10, BUSY_SECONDS), IDLE_SECONDS)

    async def _relay_one_round(self) -> RowSelection | None:
        key, databases, store = self._key, self.databases, self._key.slot.storage.store
        await key.load()
        state = key.committed.value
        relayed_ids = msgspec.msgpack.decode(state[0], type=list[RowId]) if state else []
        if self._deleted_row_ids is None:
            await databases.run(self._name, tables.warn_of_public_rights(self._pool.dialect, self._name))
            self._deleted_row_ids = []
        to_delete = [] if relayed_ids == self._deleted_row_ids else relayed_ids
        if not (to_delete or self._search_positions):  # the table was empty at the last poll
            has_rows = await databases.run(self._name, self._table.has_rows(), self._pool.reading())
            if not has_rows:
                return None
        await self._recount_in_flight()
        selection = RowSelection(
            self._table, self._in_flight.copy(), databases.find_obstacle, self._search_positions,
            int(min(store.entries_max, PAGE_ROWS)), min(store.value_max / 4, COMMIT_BYTES),
        )  # fmt: skip
        transaction = self._pool.transaction("read committed", writes=bool(to_delete))
        messages = await databases.run(self._name, self._delete_and_select_rows(to_delete, selection), transaction)
        self._deleted_row_ids, self._search_positions = relayed_ids, selection.positions
        self._report_obstacles(selection.obstacles)
        if not messages.keys().isdisjoint(relayed_ids):
            raise ConfigError(
                "a deleted row of quorate_outbox is still there: remove the table's policies and triggers"
            )
        if rows := [row for row in selection.rows.values() if row[:2] in messages]:
            await self._commit(state, rows, messages)
        return selection

    def _delete_and_select_rows(self, to_delete: list[RowId], selection: RowSelection) -> Script[dict[RowId, bytes]]:
        yield from self._table.set_transaction_options()
        if to_delete:
            yield from self._table.delete(to_delete)
        yield from selection.select()
        # Read the deleted rows too, to check that they are gone. A row-level security policy or a trigger can prevent a
        # deletion without an error.
        rows = [*to_delete, *selection.rows.values()]
        return (yield from self._table.messages(rows)) if rows else {}

    async def _commit(self, state: object, rows: list[OutboxRow], encoded_messages: Mapping[RowId, bytes]) -> None:
        """Commit the messages of ``rows``, and the rows' ids as the relay's new state.

        ``state`` is the relay's state from before the rows were read. Raises Moved if it has changed since.
        """
        key, storage = self._key, self._key.slot.storage
        if not storage.formats.is_ready_for_messages:
            await storage.formats.prepare_message()
            await storage.formats.require("the outbox of a database")
        while key.latest.is_erasing:  # finish erasing old state, or that would delete the new "failed" entries too
            await key.unbundle()
        if self._activation.ending is not None or not key.is_loaded or key.latest.value != state:
            raise Moved("another instance of the relay may have taken these rows")
        changes = Changes(schema=1, value=(msgspec.Raw(msgspec.msgpack.encode([row[:2] for row in rows])),))
        undecodable = []
        for row in rows:
            message = self._message_of(row, encoded_messages[row[:2]], storage.clock.now())
            if message.error:
                name_prefix = pair_name(key.address, message.component, message.key, message.place, row.id)
                changes.add(Entry("failed", b"%b%016x" % (name_prefix, 1), message.encode()))
                undecodable.append(message)
            else:
                changes.messages.append(message)
                self._in_flight.add(row.component, row.receiver, 1)
        await key.submit(changes).wait()
        problems, definition = self._activation.environment.problems, self._activation.owned.definition
        for message in undecodable:
            problems.count("set aside", definition, key.shown, f"{message.component}.{message.method}", message.error)

    def _message_of(self, row: OutboxRow, data: bytes, now: float) -> StoredMessage:
        """Convert a row to a message. If the row cannot be decoded, the message's ``error`` says why.

        The message's send time is ``now``, not the row's ``sent_at``. A message that was sent before its worker took
        over is suspected of having crashed the previous worker; see ``delivery/poison.py``.
        """
        receiver = self.databases.address_of(row)
        daemon_host = receiver.slot if isinstance(receiver.slot, str) else ""
        fields = new_message_id(), row.component, receiver.key, daemon_host, row.method
        try:
            self.databases.check_key(row)
            arguments, headers, signature = decode_message(data)
        except (ValueError, msgspec.DecodeError) as error:
            return StoredMessage(*fields, data, now, None, 1, first_line(f"the row cannot be decoded: {error}"))
        return StoredMessage(*fields, arguments, now, headers, signature=signature)

    async def _recount_in_flight(self) -> None:
        """Rebuild ``_in_flight`` from the relay's undelivered messages, if its total no longer matches their count.

        The total can be wrong after the relay has moved, a commit has failed, or an operator has changed the messages.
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


def define_relay(app: Declarer, database: str) -> Definition:
    """Return the definition of the internal singleton that relays the outbox of a database."""
    return Definition(app, type(PREFIX + database, (Relay,), {}), Declaration("singleton"), is_internal=True)
