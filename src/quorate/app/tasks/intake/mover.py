"""Moves staged rows to the table, the most urgent first. ``staging.py`` has the steps that make this exactly once.

The oldest worker with tasks does this. The second oldest looks a little later, in case the first has stalled.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Final, final

from msgspec.structs import replace

from quorate.app.placement.table import Table
from quorate.app.runtime.tasks import Tasks
from quorate.app.tasks.editor import RowEditor
from quorate.app.tasks.intake.staging import FENCE, MOVER, StagedStore
from quorate.app.tasks.new_rows import check_same_input, start_arguments
from quorate.app.tasks.roster import counters_of
from quorate.app.tasks.row import TaskLane, TaskRow
from quorate.app.tasks.stores.interface import InsertFence, Mark, Want
from quorate.app.workflows.replay.program import Program
from quorate.errors import InvalidArgument, QuorateError

__all__ = ["StagingMover"]

BATCH_ROWS: Final = 256
LANES_MAX: Final = 16
"""How many lanes share one batch."""
BACKUP_SECONDS: Final = 1.0
"""The second worker leaves new rows to the first for this long. After that time, any mover may take another's rows."""
RETRY_SECONDS: Final = 0.5


@final
class StagingMover:
    """The mover of one worker. Call :meth:`follow_table` after each change of the app's table."""

    def __init__(
        self, store: StagedStore, editor: RowEditor, programs: Mapping[str, Program], table: Table, tasks: Tasks,
        get_name: Callable[[], str],
    ) -> None:  # fmt: skip
        self._store, self._staging, self._editor = store, store.staging, editor
        self._programs, self._table, self._tasks, self._get_name = programs, table, tasks, get_name
        self._seen_table: object = None
        self._fence: InsertFence | None = None
        self._next_lanes: tuple[int, str] | None = None
        """Where the next survey begins, if the highest priority has more lanes than one batch serves."""
        self._taken_revisions: Collection[object] = ()
        """The revisions of the rows that some mover had taken at the last check."""
        self._checked_at = -math.inf
        self._needs_check = True
        self._listeners: list[asyncio.Task[None]] = []
        self._moving = asyncio.Lock()
        self._wake = asyncio.Event()
        self._task = tasks.repeat(self._run, after=math.inf, wake=self._wake)
        store.is_staging_used, store.find_conflict = lambda: table.has_incoming, self._find_conflict

    def follow_table(self) -> None:
        """Note that the workers may have changed, or that the app has staged its first row."""
        if self._seen_table != (seen := (self._table.worker_changes, self._table.has_incoming, self._get_name())):
            self._seen_table, self._needs_check = seen, True
            self._wake.set()

    def close(self) -> None:
        """Move no more rows. Another mover takes over those that this one has taken."""
        self._task.cancel()
        self._stop_listening()

    async def catch_up(self) -> None:
        """For tests: move all rows that are staged, also those that other movers have taken."""
        async with self._moving:
            while (await self._move_batch())[0]:
                pass
            if rows := await self._staging.find_executing(MOVER.worker):
                self._announce(await self._store.take_and_move(rows))

    async def _run(self) -> float:
        self._stop_listening()
        names = [worker.name for worker in counters_of(self._table)[:2]]
        if not self._table.has_incoming or self._get_name() not in names:
            return math.inf
        lag = names.index(self._get_name()) * BACKUP_SECONDS
        try:
            async with self._moving:
                await self._take_over()
                has_moved, marks = await self._move_batch()
        except QuorateError:  # health reports an outage
            self._fence, self._needs_check = None, True
            return RETRY_SECONDS
        if has_moved:
            self._needs_check = True
            return 0.0
        self._listeners = [
            self._tasks.start(self._listen(lambda: self._staging.wait_for_rows(self._task_names(), marks[0]), lag)),
            self._tasks.start(self._listen(lambda: self._staging.wait_for_times(marks[1]), lag)),
        ]
        return BACKUP_SECONDS if self._needs_check else math.inf

    async def _listen(self, wait: Callable[[], Awaitable[object]], lag: float) -> None:
        try:
            await wait()
        except QuorateError:
            lag = max(lag, RETRY_SECONDS)
        await asyncio.sleep(lag)
        self._needs_check = True
        self._wake.set()

    def _stop_listening(self) -> None:
        for listener in self._listeners:
            listener.cancel()

    def _task_names(self) -> set[str]:
        """Return the tasks that some worker declares. The rows of others stay staged."""
        return {name for name, offer in self._table.offers() if offer.task is not None}

    async def _move_batch(self) -> tuple[bool, tuple[Mark, Mark]]:
        """Move the first waiting and the first delayed rows. Return whether there were any, and the marks of both."""
        names, start = self._task_names(), self._next_lanes
        survey = await self._staging.survey(names, None, LANES_MAX + 1)
        if lanes := _first_priority(survey.lanes):
            if start is not None and start[0] == lanes[0].priority:
                lanes = _first_priority((await self._staging.survey(names, start, LANES_MAX + 1)).lanes) or lanes
            self._next_lanes = (lanes[-1].priority, lanes[-1].group) if len(lanes) > LANES_MAX else None
            await self._move_lanes(lanes)
        timed, _, time_mark = await self._staging.find_due("wake_at", math.inf, BATCH_ROWS)
        if delayed := [stored for stored in timed if stored.row.claim is None]:
            self._announce(await self._store.take_and_move(delayed))
        return bool(lanes or delayed), (survey.mark, time_mark)

    async def _move_lanes(self, lanes: Sequence[TaskLane]) -> None:
        fence = self._fence = self._fence or await self._store.read_fence(FENCE)
        count = max(BATCH_ROWS // len(lanes), 1)
        wants = [Want(lane.priority, lane.group, (lane.task,), count) for lane in lanes]
        claimed = (await self._staging.exchange((), wants, replace(MOVER, number=fence.number))).claimed
        self._announce(await self._store.move([stored for rows, _ in claimed for stored in rows], fence))

    async def _take_over(self) -> None:
        """Move the rows that a mover has taken, and has not moved since the last check."""
        if self._needs_check and time.monotonic() >= self._checked_at + BACKUP_SECONDS:
            rows = await self._staging.find_executing(MOVER.worker)
            if stalled := [stored for stored in rows if stored.revision in self._taken_revisions]:
                self._fence = None
                self._announce(await self._store.take_and_move(stalled))
            self._taken_revisions = {stored.revision for stored in rows}
            self._checked_at, self._needs_check = time.monotonic(), bool(rows)

    def _announce(self, rows: Sequence[TaskRow]) -> None:
        for row in rows:
            self._editor.announce(None, row)

    def _find_conflict(self, new: TaskRow, old: TaskRow) -> bool:
        if (program := self._programs.get(new.task)) is None:
            return True
        try:
            start = program.cls.__quorate__.methods["start"]
            check_same_input(program, start.decode_arguments(start_arguments(new.input))[0], old)
        except InvalidArgument:
            return True
        return False


def _first_priority(lanes: Sequence[TaskLane]) -> list[TaskLane]:
    return list(itertools.takewhile(lambda lane: lane.priority == lanes[0].priority, lanes))
