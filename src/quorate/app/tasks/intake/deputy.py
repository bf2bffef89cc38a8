"""Starts the runs of enqueued rows while the worker of the relay is stalled.

The relay itself cannot move before that worker's session ends, because it has stored state and deletes rows. But any
worker may send a row's start, however often; see ``delivery/row_starts.py``. So a second worker, the *deputy*, sends
each start once, and stores and deletes nothing. When the relay is back or replaced, it repeats those starts, finds
their runs, and deletes the rows. Failed starts and all unusual rows are left to it.

::

    watching for a row ──▶ pinging the relay's worker ──a ping is overdue──▶ sending starts
            ▲                   │           ▲                                     │
            └───ALERT_SECONDS───┘           └────it answers, or is replaced───────┘
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from typing import Final, cast, final

from quorate.api.watch import POLL_SECONDS, WatchedHistory
from quorate.app.calling.caller import Caller
from quorate.app.core.records.slots import Claim
from quorate.app.delivery.relay_state import RelayState
from quorate.app.delivery.row_starts import RowSources
from quorate.app.delivery.start_sender import RelayedRow, StartSender
from quorate.app.placement.clock_offsets import owner_of
from quorate.app.placement.table import Table
from quorate.app.placement.watcher import TableWatcher
from quorate.app.runtime.tasks import Tasks
from quorate.app.tasks.dispatch.pings import CHECK_SECONDS, Pings
from quorate.app.tasks.dispatch.roster import Roster
from quorate.app.tasks.intake.listing import peek_rows, unwatch_rows
from quorate.app.tasks.intake.relay import RELAY, IncomingTasks, group_by_run
from quorate.app.tasks.intake.rows import INCOMING
from quorate.app.tasks.intake.turns import FairRowReader, in_fair_order
from quorate.errors import QuorateError
from quorate.store import KeyValue

__all__ = ["RelayDeputy"]

ALERT_SECONDS: Final = 3.0
"""How long the deputy pings after it has seen a row. That is cheaper than watching all rows of a busy app."""
TUNNEL_CHECK_SECONDS: Final = 0.5
"""The pause between pings through the tunnel, each of which costs the database several statements."""
PAUSE_SECONDS: Final = 0.03
RETRY_SECONDS: Final = 1.0
ROWS_MAX: Final = 4096
BYTES_MAX: Final = 8 << 20
"""Limits on the rows of one stall. They are not deleted, so each read has to pass them. Further rows wait."""
RETENTION_SECONDS_MIN: Final = 60.0
"""A task with a shorter retention is left to the relay. A run is not erased before its row, so it would outlast its
retention, and the next ``enqueue`` of its id would count as a duplicate."""

_log = logging.getLogger("quorate.app")


@final
class RelayDeputy:
    """Does the deputy's work whenever the table gives this worker that role, until it is closed."""

    def __init__(
        self, tasks: Tasks, watcher: TableWatcher, caller: Caller, worker_name: Callable[[], str], pings: Pings,
        incoming: IncomingTasks, sources: RowSources,
    ) -> None:  # fmt: skip
        self._tasks, self._table = tasks, watcher.table
        self._caller, self._worker_name = caller, worker_name
        self._pings, self._incoming, self._sources = pings, incoming, sources
        self._seen_table: object = None
        self._claim: Claim | None = None
        """The claim of the relay, while this worker is its deputy."""
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False
        watcher.listen(self._follow_table)
        self._follow_table()

    def close(self) -> None:
        """Give the role up."""
        self._is_closed = True
        self._set_claim(None)

    def _follow_table(self) -> None:
        table = self._table
        claim = table.claim(RELAY, 0)
        if self._is_closed or self._seen_table == (state := (claim, table.roster_changes)):
            return
        self._seen_table = state
        is_deputy = claim is not None and Roster(table).deputy_of(claim.worker) == self._worker_name()
        self._set_claim(claim if is_deputy else None)

    def _set_claim(self, claim: Claim | None) -> None:
        if claim != self._claim:
            if self._task is not None:
                self._task.cancel()
            self._claim = claim
            self._task = None if claim is None else self._tasks.repeat(lambda: self._stand_by(claim.worker))

    async def _stand_by(self, worker: str) -> float:
        try:
            await self._wait_for_row()
            until = time.monotonic() + ALERT_SECONDS
            while time.monotonic() < until:
                is_direct = self._caller.has_reached_port(worker)
                await asyncio.sleep(CHECK_SECONDS if is_direct else TUNNEL_CHECK_SECONDS)
                if not await self._pings.answers(worker):
                    await self._cover_for(worker)
        except QuorateError as error:  # the relay reports an error that lasts
            _log.debug("the relay's deputy cannot read the enqueued tasks: %s", error)
            return RETRY_SECONDS
        return 0.0

    async def _wait_for_row(self) -> None:
        client = self._incoming.client
        has_rows, revision = await peek_rows(client, INCOMING)
        if has_rows:
            return
        history = WatchedHistory(client._core, INCOMING, True, revision)
        try:
            while not history.events:
                await client._runner.run(history.fetch(POLL_SECONDS))
        finally:
            unwatch_rows(client)

    async def _cover_for(self, worker: str) -> None:
        cover = _Cover(self._tasks, self._table, self._incoming, self._sources, worker)
        while not await self._pings.answers(worker):
            began = time.monotonic()
            has_rows = await cover.send_next_rows()
            # Passing the same rows again and again may take at most a quarter of the time.
            await asyncio.sleep(PAUSE_SECONDS + (0.0 if has_rows else 3 * (time.monotonic() - began)))


@final
class _Cover:
    """The deputy's work during one stall of the worker ``stalled``. It implements ``RowFilter``."""

    def __init__(self, tasks: Tasks, table: Table, incoming: IncomingTasks, sources: RowSources, stalled: str) -> None:
        self._table, self._incoming, self._sources, self._stalled = table, incoming, sources, stalled
        self._starts = StartSender(incoming.outbox, tasks, lambda: None)
        self._seen_rows: set[bytes] = set()
        self._seen_runs: set[tuple[str, bytes]] = set()
        self._seen_bytes = 0
        self._turns = FairRowReader(incoming.client, self, self._seen_rows)

    async def send_next_rows(self) -> bool:
        """Send the starts of one turn, and return whether it had rows. Raises the errors of the stores."""
        if len(self._seen_rows) >= ROWS_MAX or self._seen_bytes >= BYTES_MAX:
            return False
        rows = (await self._turns.read_next(())).rows
        self._seen_rows.update(row.key for row in rows)
        self._seen_bytes += sum(len(row.value) for row in rows)
        by_run = group_by_run(rows)
        starts = {
            run: first
            for run, (first, *_) in by_run.items()
            if first.start and run not in self._seen_runs and owner_of(self._table, *run) != self._stalled
        }
        self._seen_runs.update(by_run)
        if starts and (batches := self._starts.send(await self._choose_rows(starts))):
            await asyncio.wait(batches, timeout=CHECK_SECONDS)
        return bool(rows)

    async def _choose_rows(self, starts: dict[tuple[str, bytes], RelayedRow]) -> list[RelayedRow]:
        """Return the rows in order, unless the relay has settled them, or they would overtake one of its messages.

        A message is stored before its row is deleted, so this has to follow the read of the rows.
        """
        head, behind_messages = await self._sources.read_head(RELAY), set[tuple[str, bytes]]()
        for task in dict.fromkeys(task for task, _ in starts) if head.unsent else ():
            keys = [key for name, key in starts if name == task]
            behind_messages.update((task, key) for key in await self._sources.find_receivers(RELAY, task, keys))
        settled = set(RelayState.of(head).settled)
        by_name = {cast(bytes, row.id): row for run, row in starts.items() if run not in behind_messages}
        return [by_name[name] for name in in_fair_order(list(by_name)) if name not in settled]

    def may_start(self, task: str) -> bool:
        if self._incoming.find_obstacle(task):
            return False
        # The retention of a task that only other workers declare is unknown.
        program = getattr(self._incoming.outbox.definitions[task].cls, "__quorate_program__", None)
        return program is not None and min(program.retention, program.failed_retention) >= RETENTION_SECONDS_MIN

    def is_blocked(self, row: KeyValue) -> bool:
        return False

    def has_many_failures(self, task: str) -> bool:
        return False
