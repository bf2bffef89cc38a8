"""The singleton that starts the runs of the rows of ``enqueue``, exactly once.

It makes the rounds that ``delivery/relay.py`` describes, and ``turns.py`` chooses the rows of each. While there are no
rows, the relay watches their prefix.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import operator
import time
from collections.abc import Mapping, Sequence
from typing import Final, cast, final

import msgspec

from quorate.aio import Client
from quorate.api import op
from quorate.api.watch import POLL_SECONDS, WatchedHistory
from quorate.app.common.batches import in_batches
from quorate.app.core.records.messages import StoredMessage
from quorate.app.core.records.slots import Declaration, claim_key
from quorate.app.delivery.outbox import Outbox
from quorate.app.delivery.relay import OVERHEAD_BYTES_MAX, Relay, Round
from quorate.app.delivery.row_starts import ENQUEUE_SOURCE
from quorate.app.delivery.start_sender import RelayedRow
from quorate.app.health.status import Backlog
from quorate.app.model.clock import Clock
from quorate.app.model.definition import Declarer, Definition
from quorate.app.placement.table import Table
from quorate.app.stats.problems import first_line
from quorate.app.tasks.intake.listing import name_cache_of, unwatch_rows
from quorate.app.tasks.intake.lookups import count_enqueued
from quorate.app.tasks.intake.rows import INCOMING, VERSION, IncomingRow, task_of
from quorate.app.tasks.intake.turns import FairRowReader, in_fair_order
from quorate.app.tasks.stand_ins import is_stand_in
from quorate.app.transport.waiting import gather_all
from quorate.app.workflows.workflow import ID_BYTES_MAX
from quorate.errors import Moved, QuorateError
from quorate.store import KeyValue, commands

__all__ = ["RELAY", "IncomingTasks", "find_missing_relay", "group_by_run"]

RELAY: Final = "outbox::enqueue"
"""The name of the relay's component. No database can have the name ``:enqueue``."""
TASK_MESSAGES_MAX: Final = 1024
"""How many starts of one task may wait as messages. If more starts fail, their rows stay, and are skipped."""
SKIP_SECONDS: Final = 1.0
"""How long the relay skips a row whose start has failed, at most."""
SKIPPED_ROWS_MAX: Final = 10_000
"""If more rows than this are being skipped, the relay tries them all again."""
DELETIONS_AT_ONCE: Final = 4
"""How many transactions that delete rows are sent concurrently. Their timeouts run at the same time, but Consul
executes them one by one, so the 14 that it needs for a page of rows could time out if they were all sent at once."""
WAIT_SECONDS: Final = 0.05
"""The pause if all rows wait for something that is usually brief, such as the delivery of earlier starts."""
BLOCKED_SECONDS: Final = 0.5
"""The pause if all rows wait for a worker that can take them."""
WATCHED_BYTES_MAX: Final = 64 << 10
"""The estimated memory use at which the relay ends its watch, to free the watch's copies of rows."""
EVENT_BYTES: Final = 1024
"""The assumed memory that a watch needs for each row, in addition to the row's value."""

_create_revision: Final = operator.attrgetter("create_revision")
_decode_row: Final = msgspec.msgpack.Decoder(IncomingRow).decode


@final
class IncomingTasks:
    """One worker's access to the rows of ``enqueue``. ``relays`` has the relay while it runs in this worker."""

    def __init__(
        self, client: Client, definitions: Mapping[str, Definition], table: Table, outbox: Outbox, clock: Clock
    ) -> None:
        self.client: Final = client
        self.outbox: Final = outbox
        self.relays: Final[dict[str, Relay]] = {}
        self.started_rows: Final[list[bytes]] = []
        """The names of rows that have started their runs, and still have to be deleted. The list outlives an instance
        of the relay, so that the next instance deletes these rows first."""
        self._definitions = definitions
        self._table = table
        self._clock = clock

    def find_obstacle(self, task: str) -> str:
        """Return why no row of a task can be delivered now, or an empty string."""
        definition = self._definitions.get(task)
        program = None if definition is None else getattr(definition.cls, "__quorate_program__", None)
        if definition is None or not (is_stand_in(definition) or (program is not None and program.task is not None)):
            return f"no worker has a task {task}: run a version that has it, or `quorate app remove APP {task}`"
        if self._table.claims.get(task):
            return ""
        return f"no worker hosts {task}: {self._table.explain_no_host(task) or 'start one'}"

    async def add_rows_to_backlog(self, backlog: dict[str, Backlog]) -> None:
        """Add the number and the age of the rows to the relay's waiting messages. Raises the errors of the cluster."""
        if RELAY not in backlog:
            return
        waiting = backlog[RELAY].waiting
        for pile in (await count_enqueued(self.client, self._clock.now())).values():
            waiting.count, waiting.age = waiting.count + pile.count, max(waiting.age, pile.age)

    def has_all_owners(self, task: str) -> bool:
        """Return whether each slot of a task has an owner."""
        return len(self._table.claims.get(task, ())) >= self._definitions[task].declaration.slots

    def has_owner(self, task: str, key: bytes) -> bool:
        """Return whether the slot of a run has an owner."""
        return self._table.claim(task, self._definitions[task].slot_of(key)) is not None


class IncomingRelay(Relay):
    """Starts the runs of the rows of ``enqueue``."""

    incoming: IncomingTasks
    _may_use_reserve = True

    async def on_activate(self) -> None:
        """Start the rounds."""
        self._client = self.incoming.client
        self._turns = FairRowReader(self._client, self)
        self._skipped_rows: set[bytes] = set()
        """The rows that could not be started in the last second or so."""
        self._skipped_runs: set[tuple[str, bytes]] = set()
        """The task and the id of each of those rows. Later rows with that id are skipped too, so the first one wins."""
        self._skip_until = 0.0
        self._found_obstacles: dict[str, str] = {}
        self._watch: asyncio.Task[None] | None = None
        self._watched_bytes = 0
        self._start(RELAY, self.incoming.relays, self.incoming.outbox, "the enqueued tasks")

    def _stop(self) -> None:
        self._end_watch()
        super()._stop()

    def _end_watch(self) -> None:
        if self._watch is not None:
            self._watch.cancel()
            self._watch, self._watched_bytes = None, 0
            unwatch_rows(self._client)

    async def _relay_one_round(self) -> Round:
        began = time.monotonic()
        await self._delete(self._undeleted)
        await self._delete(self.incoming.started_rows)
        await self._recount_in_flight()
        if began >= self._skip_until or len(self._skipped_rows) > SKIPPED_ROWS_MAX:
            self._skipped_rows, self._skipped_runs, self._skip_until = set(), set(), began + SKIP_SECONDS
        self._found_obstacles = {}
        turn = await self._turns.read_next({cast(bytes, row.id) for row in self._starts.open.values()})
        # On services other than Quorate's nodes, a watch keeps a copy of all rows under its prefix, and of their last
        # changes.
        is_copied = self._client.capabilities.service != "quorate"
        may_watch = turn.is_empty or not (turn.has_many_rows and is_copied)
        if is_copied and self._watch is not None:
            self._watched_bytes += sum([len(row.value) + EVENT_BYTES for row in turn.rows])
        if not may_watch or self._watched_bytes > WATCHED_BYTES_MAX:
            self._end_watch()
        rows = self._choose_rows(turn.rows)
        served = {row.message.component for row in rows}
        unread = (
            {} if turn.has_read_all else {task: text for task, text in self._obstacles.items() if task not in served}
        )
        self._report_obstacles(unread | self._found_obstacles)
        if rows:
            await self._relay(rows)
            await self._handle_start_answers()
            if self._last_activity_at >= began or self._starts.open:
                return Round(0.0)
        if not turn.has_read_all:
            # Pause, so that skipping the rows that cannot be started takes at most a quarter of the time.
            await asyncio.sleep(min(max(3 * (time.monotonic() - began), WAIT_SECONDS / 10), BLOCKED_SECONDS))
            return Round(0.0, is_idle=bool(self._skipped_rows))
        if may_watch and (self._watch is None or self._watch.done()):
            self._watch = self._activation.environment.tasks.start(self._wake_at_change(turn.revision))
        if not turn.is_empty:
            is_brief = turn.rows or self._key.latest.unsent
            return Round(WAIT_SECONDS if is_brief else BLOCKED_SECONDS, is_idle=True)
        self._suspects_left = 0
        # While messages are in flight, poll anyway: a later round corrects their count if a delivery was missed.
        return Round(BLOCKED_SECONDS if self._in_flight.totals.total() else math.inf, is_idle=True)

    # Choosing rows

    def may_start(self, task: str) -> bool:
        """See :class:`RowFilter`."""
        if obstacle := self.incoming.find_obstacle(task):
            self._found_obstacles[task] = obstacle
        return not (obstacle or self._is_saturated(task))

    def has_many_failures(self, task: str) -> bool:
        """See :class:`RowFilter`."""
        return self._in_flight.totals[task] >= TASK_MESSAGES_MAX

    def is_blocked(self, row: KeyValue) -> bool:
        """See :class:`RowFilter`."""
        if len(row.value) + OVERHEAD_BYTES_MAX > self._key.slot.storage.store.value_max:
            self._found_obstacles[task_of(row.key)] = (
                f"the row {row.key!r} does not fit into the app's store: delete it"
            )
            return True
        return row.key in self._skipped_rows

    def _choose_rows(self, rows: list[KeyValue]) -> list[RelayedRow]:
        """Decode the rows of a turn, and return them in the order in which they are relayed."""
        by_run = group_by_run(rows)
        for run in self._skipped_runs.intersection(by_run):
            self._skipped_rows.update(cast(bytes, row.id) for row in by_run.pop(run))
        moving = {task for task in {task for task, _ in by_run} if not self.incoming.has_all_owners(task)}
        by_first_name = {
            cast(bytes, same_run[0].id): same_run
            for run, same_run in by_run.items()
            if run not in self._starts.open and (run[0] not in moving or self.incoming.has_owner(*run))
        }
        return [row for name in in_fair_order(list(by_first_name)) for row in by_first_name[name]]

    # Settling rows

    async def _store_messages(self, rows: Sequence[RelayedRow]) -> None:
        counts, fitting = self._in_flight.totals.copy(), []
        for row in rows:
            if row.message.error or counts[row.message.component] < TASK_MESSAGES_MAX:
                counts[row.message.component] += not row.message.error
                fitting.append(row)
            else:
                self._skipped_rows.add(cast(bytes, row.id))
                self._skipped_runs.add((row.message.component, row.message.key))
        await super()._store_messages(fitting)

    async def _settle_started(self, row_ids: list[bytes]) -> None:
        """Delete the rows at once, without first recording them in the relay's state.

        The relay's claim is stored in the same service as the rows, so the deletion itself can check that this worker
        is still the relay.
        """
        self.incoming.started_rows.extend(row_ids)
        await self._delete(self.incoming.started_rows)

    async def _delete(self, names: list[bytes]) -> None:
        """Delete rows, and clear the list of their names. Raises Moved if another worker has the relay."""
        while part := names[: DELETIONS_AT_ONCE * (self._client.capabilities.transaction_operations - 1)]:
            await self._delete_at_once(part)
            if names[: len(part)] == part:  # an earlier instance of the relay may have removed them already
                del names[: len(part)]

    async def _delete_at_once(self, names: list[bytes]) -> None:
        core, owned = self._client._core, self._activation.owned
        fence = [(op.create_revision(claim_key(*owned.slot_id)) == owned.epoch).encoded(core.prefix)]
        deletions = [commands.do_delete(core.prefix + name) for name in names]
        batches = in_batches(deletions, self._client.capabilities.transaction_operations - 1)
        writes = [self._client._runner.run(core.transact(fence, batch, [], None)) for batch in batches]
        if not all(result.succeeded for result in await gather_all(writes)):
            raise Moved("another worker relays the enqueued tasks now")
        if (name_cache := name_cache_of(self._client)) is not None:
            name_cache.forget(names)

    async def _wake_at_change(self, revision: int) -> None:
        history = WatchedHistory(self._client._core, INCOMING, True, revision)
        with contextlib.suppress(QuorateError):  # the next round reads the rows, and reports an error that lasts
            while not history.events:
                await self._client._runner.run(history.fetch(POLL_SECONDS))
        if not history.events:
            await asyncio.sleep(WAIT_SECONDS)
        self.wake.set()


def group_by_run(rows: list[KeyValue]) -> dict[tuple[str, bytes], list[RelayedRow]]:
    """Decode rows, and group them by the task and the key of their runs."""
    # Of two rows with one id, the first to be stored has to win, even if the clocks of the senders differ.
    by_run: dict[tuple[str, bytes], list[RelayedRow]] = {}
    for row in sorted(rows, key=_create_revision):
        relayed = _decode(row)
        by_run.setdefault((relayed.message.component, relayed.message.key), []).append(relayed)
    return by_run


def _decode(row: KeyValue) -> RelayedRow:
    """Return a row with its message. If the row cannot be decoded, the message's ``error`` says why."""
    name, task = row.key, task_of(row.key)
    try:
        start = _decode_row(row.value)
        if start.version != VERSION or not 0 < len(key := start.id.encode()) <= ID_BYTES_MAX:
            raise ValueError(f"it has the version {start.version}, and an id of {len(start.id)} characters")
    except (ValueError, msgspec.DecodeError) as error:
        problem = first_line(f"the row cannot be decoded: {error}")
        return RelayedRow(name, StoredMessage("", task, b"?", "", "start_with", row.value, 0.0, None, 1, problem), b"")
    message = StoredMessage(
        "", task, key, "", "start_with", start.arguments, 0.0, start.headers, signature=start.signature
    )
    return RelayedRow(name, message, ENQUEUE_SOURCE + name.split(b"/", 2)[-1])


def find_missing_relay(app: Declarer, definitions: Mapping[str, Definition], table: Table) -> dict[str, Definition]:
    """Return the definition of the relay by its name, if the app has ever enqueued and ``definitions`` lacks it."""
    if RELAY in definitions or not (table.has_incoming or RELAY in table.declarations):
        return {}
    cls = type(RELAY, (IncomingRelay,), {})
    return {RELAY: Definition(app, cls, Declaration("singleton"), is_internal=True, is_fenced=True)}
