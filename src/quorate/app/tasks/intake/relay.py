"""The singleton that turns the rows of ``enqueue`` into the messages that start runs, exactly once.

It makes the rounds that ``delivery/relay.py`` describes. A round reads one page of rows, and the next round goes on
with the following task. So tasks take turns, and one that cannot be started holds up only its own rows. While there are
no rows, the relay watches their prefix.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
from collections.abc import Mapping, Sequence
from typing import Final, final

import msgspec

from quorate.aio import Client
from quorate.api import op
from quorate.api.core import Found
from quorate.api.watch import POLL_SECONDS, WatchedHistory
from quorate.app.core._core import new_message_id
from quorate.app.core.batches import in_batches
from quorate.app.core.entropy import random_bits
from quorate.app.core.records.messages import StoredMessage
from quorate.app.core.records.slots import Declaration
from quorate.app.delivery.outbox import Outbox
from quorate.app.delivery.relay import COMMIT_BYTES, OVERHEAD_BYTES_MAX, Relay, Round
from quorate.app.health.status import Backlog
from quorate.app.model.clock import Clock
from quorate.app.model.definition import Declarer, Definition
from quorate.app.placement.table import Table
from quorate.app.stats.problems import first_line
from quorate.app.tasks.intake.rows import INCOMING, VERSION, IncomingRow, folder_of, task_of, time_of
from quorate.app.tasks.stand_ins import is_stand_in
from quorate.app.workflows.workflow import ID_BYTES_MAX
from quorate.client.keys import prefix_end
from quorate.errors import QuorateError
from quorate.store import KeyValue

__all__ = ["RELAY", "IncomingTasks", "find_missing_relay"]

RELAY: Final = "outbox::enqueue"
"""The name of the relay's component. No database can have the name ``:enqueue``."""
PAGE_ROWS: Final = 256
FIRST_PAGE_ROWS: Final = 16
"""Rows come with their values, whose size is not known before the first page."""
TASK_MESSAGES_MAX: Final = 1024
"""How many starts of one task may be relayed and not yet delivered. The others wait as rows."""
BUSY_SECONDS: Final = 0.004
"""The pause after a round that has left no rows, so that the deletion of its rows does not delay their starts."""
FULL_SECONDS: Final = 0.05
"""The pause if all rows wait until earlier starts are delivered."""
BLOCKED_SECONDS: Final = 0.5
"""The pause if all rows wait for a worker that can take them."""

_END: Final = prefix_end(INCOMING)
_decode_row: Final = msgspec.msgpack.Decoder(IncomingRow).decode
_decode_names: Final = msgspec.msgpack.Decoder(list[bytes]).decode


@final
class IncomingTasks:
    """One worker's access to the rows of ``enqueue``. ``relays`` has the relay while it runs in this worker."""

    def __init__(
        self, client: Client, definitions: Mapping[str, Definition], table: Table, outbox: Outbox, clock: Clock
    ) -> None:
        self.client: Final = client
        self.outbox: Final = outbox
        self.relays: Final[dict[str, Relay]] = {}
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
        waiting, start, now = backlog[RELAY].waiting, INCOMING, self._clock.now()
        while rows := await self.client.range(start, _END, limit=1):
            waiting.age = max(waiting.age, now - (time_of(rows[0].key) or now))
            start = _after_task_of(rows[0])
        if start != INCOMING:
            waiting.count += await self.client.count(INCOMING, _END)


def _after_task_of(row: KeyValue) -> bytes:
    """Return the position at which the rows of the next task begin."""
    folder = folder_of(task_of(row.key))
    return prefix_end(folder) if row.key.startswith(folder) else row.key + b"\0"


class IncomingRelay(Relay):
    """Turns the rows of ``enqueue`` into messages."""

    incoming: IncomingTasks
    _may_use_reserve = True

    async def on_activate(self) -> None:
        """Start the rounds."""
        self._client = self.incoming.client
        self._deleted_names: list[bytes] = []
        """The relayed rows that are known to be deleted."""
        self._position = INCOMING
        """Where the next round begins to read."""
        self._page_rows = FIRST_PAGE_ROWS
        self._watch: asyncio.Task[None] | None = None
        self._start(RELAY, self.incoming.relays, self.incoming.outbox, "the enqueued tasks")

    def _stop(self) -> None:
        if self._watch is not None:
            self._watch.cancel()
        super()._stop()

    async def _relay_one_round(self) -> Round:
        await self._key.load()
        state = self._key.committed.value
        if (relayed := _decode_names(state[0]) if state else []) != self._deleted_names:
            for names in in_batches(relayed, self._client.capabilities.transaction_operations):
                await self._client.transaction().then(*map(op.delete, names)).commit()
            self._deleted_names = relayed
        await self._recount_in_flight()
        obstacles: dict[str, str] = {}
        # Read from the position to the end, and then from the beginning, until a page has rows that can be relayed.
        passes_left, has_seen_rows = 1 if self._position == INCOMING else 2, False
        while passes_left:
            page = await self._read_page()
            rows, has_seen_rows = self._choose_rows(page, obstacles), has_seen_rows or bool(page)
            if rows:
                is_last = not page.more and len(rows) == len(page)
                self._position = INCOMING if is_last else _after_task_of(rows[-1])
                await self._relay(state, rows, obstacles)
                return Round(BUSY_SECONDS if is_last else 0.0)
            self._position = _after_task_of(page[-1]) if page.more else INCOMING
            passes_left -= not page.more
        self._report_obstacles(obstacles)
        if has_seen_rows:
            return Round(FULL_SECONDS if self._key.latest.unsent else BLOCKED_SECONDS, is_idle=True)
        if self._watch is None or self._watch.done():
            self._watch = self._activation.environment.tasks.start(self._wake_at_change(page.revision))
        # A later round corrects the count of the starts under way, in case it has missed a delivery.
        return Round(BLOCKED_SECONDS if self._in_flight.totals.total() else math.inf, is_idle=True)

    async def _relay(self, state: object, rows: list[KeyValue], new_obstacles: dict[str, str]) -> None:
        served = {task_of(row.key) for row in rows}
        earlier = {task: obstacle for task, obstacle in self._obstacles.items() if task not in served}
        self._report_obstacles(earlier | new_obstacles)
        messages = [(self._message_of(row), random_bits(63)) for row in rows]
        await self._commit(state, [row.key for row in rows], messages)

    async def _read_page(self) -> Found:
        """Return the rows from the position on, and adapt the size of the next page to theirs."""
        page = await self._client.range(self._position, _END, limit=self._page_rows)
        if page:
            rows_max = min(self._key.slot.storage.store.entries_max, PAGE_ROWS, 2 * self._page_rows)
            self._page_rows = int(min(rows_max, 1 + COMMIT_BYTES // max(len(row.value) + 1 for row in page)))
        return page

    def _choose_rows(self, page: Sequence[KeyValue], obstacles: dict[str, str]) -> list[KeyValue]:
        """Return the rows of a page that fit into one commit and can be delivered. Adds to ``obstacles``."""
        store, chosen = self._key.slot.storage.store, list[KeyValue]()
        bytes_left = min(store.value_max / 4, COMMIT_BYTES)
        for task, part in itertools.groupby(page, lambda row: task_of(row.key)):
            rows, count = list(part), self._in_flight.totals[task]
            if obstacle := self.incoming.find_obstacle(task):
                obstacles[task] = obstacle
            elif not count or count + len(rows) <= TASK_MESSAGES_MAX:
                # Of two rows with one id, the first to be stored has to win, even if the clocks of the senders differ.
                for row in sorted(rows, key=lambda row: row.create_revision):
                    if len(row.value) + OVERHEAD_BYTES_MAX > store.value_max:
                        obstacles[task] = f"the row {row.key!r} does not fit into the app's store: delete it"
                        continue
                    bytes_left -= len(row.key) + len(row.value) + OVERHEAD_BYTES_MAX
                    if len(chosen) == store.entries_max or (chosen and bytes_left < 0):
                        return chosen
                    chosen.append(row)
        return chosen

    def _message_of(self, row: KeyValue) -> StoredMessage:
        """Convert a row to a message. If the row cannot be decoded, the message's ``error`` says why."""
        task, now = task_of(row.key), self._key.slot.storage.clock.now()
        try:
            start = _decode_row(row.value)
            if start.version != VERSION or not 0 < len(key := start.id.encode()) <= ID_BYTES_MAX:
                raise ValueError(f"it has the version {start.version}, and an id of {len(start.id)} characters")
        except (ValueError, msgspec.DecodeError) as error:
            problem = first_line(f"the row cannot be decoded: {error}")
            return StoredMessage(new_message_id(), task, b"?", "", "start_with", row.value, now, None, 1, problem)
        return StoredMessage(
            new_message_id(),
            task,
            key,
            "",
            "start_with",
            start.arguments,
            now,
            start.headers,
            signature=start.signature,
        )

    async def _wake_at_change(self, revision: int) -> None:
        history = WatchedHistory(self._client._core, INCOMING, True, revision)
        with contextlib.suppress(QuorateError):  # the next round reads the rows, and reports an error that lasts
            while not history.events:
                await self._client._runner.run(history.fetch(POLL_SECONDS))
        if not history.events:
            await asyncio.sleep(FULL_SECONDS)
        self.wake.set()


def find_missing_relay(app: Declarer, definitions: Mapping[str, Definition], table: Table) -> dict[str, Definition]:
    """Return the definition of the relay by its name, if the app has ever enqueued and ``definitions`` lacks it."""
    if RELAY in definitions or not (table.has_incoming or RELAY in table.declarations):
        return {}
    cls = type(RELAY, (IncomingRelay,), {})
    return {RELAY: Definition(app, cls, Declaration("singleton"), is_internal=True, is_fenced=True)}
