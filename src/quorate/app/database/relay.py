"""The singleton that turns the rows of the outbox into runs and ordinary messages, exactly once.

It polls the table ``quorate_outbox`` in the rounds that ``delivery/relay.py`` describes. ``mover.py`` starts tasks.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import math
import time
from collections.abc import Coroutine, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final, final

import msgspec

from quorate._untraced import starts_no_trace
from quorate.app.core.records.messages import StoredMessage, pair_name
from quorate.app.core.records.slots import Declaration
from quorate.app.database import tables
from quorate.app.database.breaker import Breaker
from quorate.app.database.drivers import Script, SqlPool
from quorate.app.database.marks import DatabaseMarks
from quorate.app.database.mover import OutboxMover
from quorate.app.database.pairing import read_place
from quorate.app.database.rows import (
    BAIT,
    FORMAT,
    RANDOM_ID_HEADER,
    OutboxRow,
    OutboxTable,
    RowId,
    app_column_value,
    decode_message,
)
from quorate.app.database.selection import PAGE_ROWS, RowSelection
from quorate.app.delivery.outbox import Outbox
from quorate.app.delivery.relay import COMMIT_BYTES, OVERHEAD_BYTES_MAX, STOP_SECONDS, Relay, Round
from quorate.app.delivery.relay_state import RelayState
from quorate.app.delivery.row_starts import RELAY_PREFIX
from quorate.app.delivery.start_sender import RelayedRow
from quorate.app.delivery.work import Absent
from quorate.app.health.status import Backlog, WorkCount
from quorate.app.model.definition import Declarer, Definition
from quorate.app.model.methods import read
from quorate.app.placement.table import Table
from quorate.app.runtime.host import Host
from quorate.app.runtime.invocation import Refused
from quorate.app.state.store import Address
from quorate.app.stats.problems import first_line
from quorate.app.tasks.editor import RowEditor
from quorate.app.workflows.attempts.transaction import StepMark
from quorate.app.workflows.journal.send_time import with_send_time
from quorate.errors import ConfigError, Moved, Unreachable

__all__ = ["START_METHODS", "Databases", "define_relay", "is_callable_from_outbox"]

START_METHODS: Final = ("start", "start_with", "execute")

BUSY_SECONDS = 0.004
IDLE_SECONDS = 0.1
"""The pause between two polls is a tenth of the time since a row was last relayed or delivered.

It is at least ``BUSY_SECONDS`` and at most ``IDLE_SECONDS``.
"""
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

_log = logging.getLogger("quorate.app")


def is_callable_from_outbox(definition: Definition, name: str) -> bool:
    """Return whether a row of the outbox may call this method.

    The method must be idempotent. Quorate's internal methods (those that bypass middleware) are not allowed, except for
    a workflow's ``resume``.
    """
    extensions, method = definition.app.extensions, definition.methods.get(name)
    is_internal = definition.extensions is not extensions or (definition.name, name) in extensions.hidden
    return method is not None and method.is_exactly_once and (not is_internal or name == "resume")


async def _run_or_abandon[T](statements: Coroutine[Any, Any, T], breaker: Breaker) -> T:
    """Like ``wait_for`` with ``TIMEOUT_SECONDS``, but do not wait long for a cancel. A driver may never finish it."""
    task = asyncio.create_task(statements)
    task.add_done_callback(lambda task: task.cancelled() or task.exception())  # marks a late error as retrieved
    try:
        await asyncio.wait([task], timeout=TIMEOUT_SECONDS)
        if not task.done():
            breaker.cut()
            raise TimeoutError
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
        self.relays: Final[dict[str, OutboxRelay]] = {}
        self.outbox: Final = outbox
        self.has_session = host.is_alive
        self.definitions: Final = definitions
        self.editor: RowEditor | None = None
        """Is set before any relay runs, if the app has tasks."""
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

    @starts_no_trace
    async def run[T](self, name: str, script: Script[T], context: Any = None) -> T:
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
            elif isinstance(error, TimeoutError):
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
        for name in self.pools:
            try:
                piles = await self.measure_outbox(name)
                waiting = backlog[RELAY_PREFIX + name].waiting
            except Unreachable, KeyError:  # the count is unknown; the relay's health() reports the error
                backlog.pop(RELAY_PREFIX + name, None)
                continue
            for pile in piles.values():
                waiting.count, waiting.age = waiting.count + pile.count, max(waiting.age, pile.age)
                waiting.is_partial |= pile.is_partial

    async def measure_outbox(self, name: str) -> dict[str, WorkCount]:
        """Return the rows in the outbox of a database, by component. Raises Unreachable."""
        if (pool := self.pools.get(name)) is None:
            raise Unreachable(f"this worker does not declare the database {name}")
        table = OutboxTable(app_column_value(self.app, name), pool.dialect)
        try:
            return await self.run(name, table.confirmed(table.measure(self._storage.clock.now())))
        except Exception as error:  # each driver has its own exception classes
            raise Unreachable(first_line(f"{type(error).__name__}: {error}")) from None
        finally:
            self.release(name)

    def release(self, name: str) -> None:
        """Close a connection that only a relay would need again, or else Django would keep one in every worker."""
        if name in self._threads and name not in self.relays:
            self._threads[name].submit(self.pools[name].release)

    async def needs_mark(self, mark: StepMark) -> bool:
        """Ask a run whether it still needs a step's row in ``quorate_marks``.

        Returns True for a workflow that this worker does not know, because a newer version of the app may declare it.
        """
        definition = self.definitions.get(mark.workflow)
        if definition is None or not definition.is_workflow:
            return True
        run = self._runtime.reference(definition, mark.run, definition.slot_of(mark.run), NEEDS_MARK_TIMEOUT_SECONDS)
        return bool(await run.needs_mark(mark.key, mark.step))

    def address_of(self, row: OutboxRow) -> Address:
        """Return the address of a row's receiver. The row's component must be one that this worker knows."""
        definition = self.definitions[row.component]
        if definition.is_daemon:
            return Address(row.component, row.receiver.decode(errors="replace"), b"")
        return Address(row.component, definition.slot_of(row.receiver), row.receiver)

    def find_obstacle(self, component: str, row: OutboxRow | None) -> str:
        """Return why a row cannot be delivered now, or an empty string if it can. Any thread may call this.

        With ``row=None``, the answer is for the whole component.
        """
        definition = self.definitions.get(component)
        if definition is None or not (row is None or is_callable_from_outbox(definition, row.method)):
            name = component if row is None else f"{component}.{row.method}()"
            return f"the relay's worker has no {name} that takes messages: run a version of the app that has it"
        if row is None:
            is_hosted = definition.is_task or self._table.claims.get(component)
            return "" if is_hosted else f"no worker hosts {component}: start one"
        if row.format not in range(1, FORMAT + 1):
            return f"row {row.number} has the format {row.format!r}: upgrade Quorate in all workers"
        if type(row.id) is not int:  # SQLite stores any type, and the relay could not delete this row
            return f"row {row.number} has the id {row.id!r}, which is not a number: delete it"
        if row.size + len(row.receiver) + OVERHEAD_BYTES_MAX > self._storage.store.value_max:
            return f"row {row.number} has {row.size:,} bytes, which do not fit into the app's store: delete it"
        if definition.is_task and row.method in START_METHODS:
            return ""
        owner = self.outbox.find_owner(self.address_of(row), row.method)
        return owner.reason if isinstance(owner, Absent) else ""

    def check_key(self, row: OutboxRow) -> None:
        """Raise ValueError if the receiver of a row is not a key of its component."""
        definition = self.definitions[row.component]
        if not definition.is_daemon and definition.encode_key(definition.decode_key(row.receiver)) != row.receiver:
            raise ValueError(f"{row.receiver!r} is not a key of {row.component}")

    def starts_run(self, row: OutboxRow) -> bool:
        """Return whether a row starts a run."""
        return self.definitions[row.component].is_workflow and row.method in START_METHODS


class OutboxRelay(Relay):
    """Turns the outbox rows of one database into runs and messages, and deletes leftovers in ``quorate_marks``."""

    databases: Databases

    async def on_activate(self) -> None:
        """Start polling the outbox table, and sweeping ``quorate_marks``."""
        databases, name = self.databases, self._activation.owned.definition.name.removeprefix(RELAY_PREFIX)
        self._pool = databases.pools[name]
        self._table = OutboxTable(app_column_value(databases.app, name), self._pool.dialect)
        self._has_checked_rights = False
        self._search_positions: dict[str, bytes] = {}
        """The last :attr:`RowSelection.positions`: for each component, the receiver where the next poll reads on."""
        self._look_aheads = {task: 0 for task, definition in databases.definitions.items() if definition.is_task}
        self._mover = None
        if databases.editor is not None:
            clock = self._activation.environment.runtime.clock
            self._mover = OutboxMover(
                RELAY_PREFIX + name, databases.editor, databases.definitions, clock, self._confirm
            )
        self._start(name, databases.relays, databases.outbox, f"the rows of the database {name}")
        self._remaining_marks: set[str] = set()
        """The step ids of the rows that remained in ``quorate_marks`` after the last sweep."""
        self._sweep_task = self._activation.environment.tasks.repeat(self._sweep, after=SWEEP_SECONDS)

    async def _sweep(self) -> float:
        try:
            self._remaining_marks = await self.databases.marks[self._name].sweep(
                self.databases.needs_mark, self._remaining_marks
            )
        except Exception as error:  # not a warning, because _poll() already warns of an unreachable database
            _log.info("cannot look for unneeded marks in the database %s: %r", self._name, error)
        return SWEEP_SECONDS

    def _stop(self) -> None:
        self._sweep_task.cancel()
        super()._stop()

    @read
    async def first_message(self, component: str, key: bytes) -> bytes | None:
        """Return the arguments of the first message for a key that has been relayed but not yet delivered."""
        await self._key.load()
        name_prefix = pair_name(self._key.address, component, key, "", self._key.committed.series or 0)
        entries = await self._key.messages_of(name_prefix, 1)
        return msgspec.msgpack.decode(entries[0].value or b"", type=StoredMessage).arguments if entries else None

    @read
    async def place(self) -> str:
        """Return the place of the database; see ``pairing.py``."""
        return await self.databases.run(self._name, read_place(self._pool.dialect))

    @read
    async def last_rows(self) -> dict[str, int]:
        """Return the number of the last row of each component that has any."""
        return await self.databases.run(self._name, self._table.confirmed(self._table.last_rows()))

    @read
    async def count_rows(self, last_rows: dict[str, int]) -> int:
        """Return how many rows are left up to these numbers."""
        return await self.databases.run(self._name, self._table.confirmed(self._table.count_rows(last_rows)))

    @read
    async def has_rows(self, rows: list[RowId]) -> list[bool]:
        """Return whether each row exists. Called by run owners, which may lack this database."""
        try:
            stored = await self.databases.run(self._name, self._table.find(rows))
        except Exception as error:  # each driver has its own exception classes
            text = first_line(f"cannot read the outbox of {self._name}: {type(error).__name__}: {error}")
            raise Refused(Unreachable(text)) from None
        return [row in stored for row in rows]

    async def _relay_one_round(self) -> Round:
        started_at = time.monotonic()
        selection, now = await self._relay_next_rows(), time.monotonic()
        if selection is not None and selection.rows:
            # Poll again at once only if more rows are waiting. Otherwise pause: the next poll deletes the relayed rows,
            # and that work would compete with the delivery of their messages.
            return Round(0.0 if selection.is_commit_full else BUSY_SECONDS)
        # The poll found only blocked rows, but has not read all rows yet. Pause three times as long as the poll took,
        # so that the search for deliverable rows uses at most a quarter of the time.
        if selection is not None and selection.has_unfinished_search:
            return Round(3 * (now - started_at))
        return Round(min(max((now - self._last_activity_at) / 10, BUSY_SECONDS), IDLE_SECONDS), is_idle=True)

    async def _relay_next_rows(self) -> RowSelection | None:
        databases, store, to_delete = self.databases, self._key.slot.storage.store, self._undeleted
        if self._failures or not self._has_checked_rights:  # the tables may have been missing until now
            await databases.run(self._name, tables.refuse_public_rights(self._pool.dialect, self._name))
            self._has_checked_rights = True
        # If the previous round failed, delete all settled rows again, in case their deletion did not take effect.
        relayed_ids: list[Any] = RelayState.of(self._key.committed).settled
        to_delete = relayed_ids if self._failures else to_delete
        await self._recount_in_flight()
        if not (to_delete or self._search_positions):  # the table was empty at the last poll
            has_rows = await databases.run(self._name, self._table.has_rows(), self._pool.reading())
            if not has_rows:
                self._suspects_left = 0
                return None
        in_flight = self._in_flight.copy()
        in_flight.starting = set(self._starts.open)
        in_flight.saturated = set(filter(self._is_saturated, self._starts.counts))
        selection = RowSelection(
            self._table, in_flight, databases.find_obstacle, self._search_positions, self._look_aheads,
            int(min(store.entries_max, PAGE_ROWS)), min(store.value_max / 4, COMMIT_BYTES),
        )  # fmt: skip
        transaction = self._pool.transaction("read committed", writes=bool(to_delete))
        messages = await databases.run(self._name, self._delete_and_select_rows(to_delete, selection), transaction)
        self._search_positions, self._look_aheads = selection.positions, selection.look_aheads
        self._report_obstacles(selection.obstacles)
        if not messages.keys().isdisjoint(relayed_ids):
            self._undeleted = relayed_ids
            raise ConfigError(
                "a deleted row of quorate_outbox is still there: remove the table's policies and triggers"
            )
        self._undeleted = []
        # Without a session, another worker may have become the relay. Direct starts are not fenced, so a start from
        # this worker could overtake a message of the new relay.
        if not databases.has_session():
            raise Moved("another worker may relay these rows now")
        rows = [self._decode(row, messages[row[:2]]) for row in selection.rows.values() if row[:2] in messages]
        await self._relay(await self._move_tasks(rows))
        return selection

    async def _confirm(self) -> None:
        await self._commit([], [], is_sending=True)

    async def _move_tasks(self, rows: Sequence[RelayedRow]) -> Sequence[RelayedRow]:
        """Turn the starts of tasks into their rows, and return the rows that remain to be relayed."""
        first_rows: dict[tuple[str, bytes], RelayedRow] = {}
        for row in rows:
            if row.message.component in self._look_aheads:
                first_rows.setdefault((row.message.component, row.message.key), row)
        if not first_rows or self._mover is None:
            return rows
        # A start must not overtake a message for its run.
        receivers = self._in_flight.receivers
        if self._key.latest.unsent != self._in_flight.totals.total():
            first_rows = {}
        starts = [row for (task, id), row in first_rows.items() if row.start and id not in receivers.get(task, ())]
        if moved := await self._mover.move(starts):
            await self._settle_started(list(moved))
        return [row for row in rows if row.id not in moved]

    def _delete_and_select_rows(self, to_delete: list[RowId], selection: RowSelection) -> Script[dict[RowId, bytes]]:
        has_standby = yield from self._table.set_transaction_options()
        if to_delete:
            yield from self._table.delete(to_delete)
        yield from selection.select()
        if selection.obstacles.pop(BAIT, None):
            yield from self._table.delete_baits()
        # Read the deleted rows too, to check that they are gone. A row-level security policy or a trigger can prevent a
        # deletion without an error.
        rows = [*to_delete, *selection.rows.values()]
        if not rows:
            return {}
        messages = yield from self._table.messages(rows)
        # A failover must neither take back a row that is relayed now, nor bring back one that the relay then forgets.
        # The DELETE does not suffice for that: if an interrupted one has removed the rows, it waits for no standby.
        if has_standby:
            yield from self._table.await_standby()
        return messages

    def _decode(self, row: OutboxRow, data: bytes) -> RelayedRow:
        """Return a row with its message. If the row cannot be decoded, the message's ``error`` says why."""
        receiver, start = self.databases.address_of(row), b""
        daemon_host = receiver.slot if isinstance(receiver.slot, str) else ""
        fields = "", row.component, receiver.key, daemon_host, row.method
        try:
            self.databases.check_key(row)
            arguments, headers, signature = decode_message(data)
        except (ValueError, msgspec.DecodeError) as error:
            problem = first_line(f"the row cannot be decoded: {error}")
            return RelayedRow(row[:2], StoredMessage(*fields, data, 0.0, None, 1, problem), start)
        has_random_id = headers is not None and headers.pop(RANDOM_ID_HEADER, None) is not None
        if self.databases.starts_run(row):
            headers = with_send_time(headers, row.component, receiver.key, row.sent_at)
            start = b"%b/%x.%x" % (self._name.encode(), row.number, row.id)
        message = StoredMessage(*fields, arguments, 0.0, headers, signature=signature)
        return RelayedRow(row[:2], message, start, has_random_id)


def define_relay(app: Declarer, database: str) -> Definition:
    """Return the definition of the internal singleton that relays the outbox of a database."""
    cls = type(RELAY_PREFIX + database, (OutboxRelay,), {})
    return Definition(app, cls, Declaration("singleton"), is_internal=True, is_fenced=True)
