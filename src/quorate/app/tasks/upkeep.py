"""The upkeep of rows: due times, deadlines, the rescue of lost attempts, and another try at stuck runs.

The oldest worker with tasks does this. The second oldest does the same a little later, in case the first has stalled.
All changes are conditional, so it does no harm if any number of workers make them.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final, NamedTuple, final

from msgspec.structs import replace

from quorate.app.core.records.slots import Retentions
from quorate.app.model.clock import Alarm, Clock
from quorate.app.placement.absences import Absences
from quorate.app.placement.table import Table
from quorate.app.runtime.tasks import Tasks
from quorate.app.state.origins import next_look
from quorate.app.tasks import transitions
from quorate.app.tasks.editor import RowEditor
from quorate.app.tasks.row import TaskClaim, TaskRow
from quorate.app.tasks.stores.interface import Change, Mark, StoredRow
from quorate.app.transport.waiting import gather_all
from quorate.errors import QuorateError

__all__ = ["Chore", "Keeper", "Upkeep"]

BATCH_ROWS: Final = 256
RETRY_SECONDS: Final = 0.5
BACKUP_SECONDS: Final = 0.25
"""The second worker leaves a row to the first for this long."""
NEWS_SECONDS: Final = 0.05
"""The pause before the upkeep listens for new times again. It bounds the cost of a flow of delayed tasks."""
ALARM_SECONDS_MAX: Final = 60.0
"""The longest wait for a time of the system's clock, which may jump."""
RESCUE_SECONDS_MAX: Final = 600.0
"""The searches for lost attempts after a change of the workers get rarer, because only a late claim can add one."""
PARENT_RETRY_SECONDS_MAX: Final = 30.0


class Keeper(NamedTuple):
    """What the upkeep needs from its worker."""

    editor: RowEditor
    tasks: Tasks
    table: Table
    clock: Clock
    now: Callable[[], float]
    rank: Callable[[], int]
    """Returns 0 in the first worker, and 1 in the second."""
    retentions_of: Callable[[str], Retentions]


@final
class Chore:
    """Repeats one job of the upkeep. The job returns the seconds of the app's clock after which it is due again."""

    def __init__(self, keeper: Keeper, job: Callable[[], Awaitable[float]]) -> None:
        self._keeper, self._job = keeper, job
        self._wake = asyncio.Event()
        self._alarm: Alarm | None = None
        self._is_running = False
        self._task = keeper.tasks.repeat(self._run, after=math.inf, wake=self._wake)

    @property
    def is_idle(self) -> bool:
        """Whether the job neither runs nor is due."""
        return not (self._is_running or self._wake.is_set())

    def wake(self) -> None:
        """Run the job soon."""
        self._wake.set()

    def close(self) -> None:
        """Run the job no more."""
        self._task.cancel()
        self._set_alarm(math.inf)

    async def _run(self) -> float:
        self._is_running = True
        try:
            self._set_alarm(await self._job())
        except QuorateError:  # health reports the outage
            await asyncio.sleep(RETRY_SECONDS)
            self._wake.set()
        finally:
            self._is_running = False
        return math.inf

    def _set_alarm(self, seconds: float) -> None:
        clock = self._keeper.clock
        if self._alarm is not None:
            self._alarm.cancel()
        self._alarm = None
        if seconds <= 0:
            self._wake.set()
        elif seconds < math.inf:
            self._alarm = clock.call_later(seconds if clock.is_manual else min(seconds, ALARM_SECONDS_MAX), self.wake)


@final
class Upkeep:
    """``time_limit_of`` returns for how long an attempt at a task can succeed. ``deliver`` sends a row's outcome."""

    def __init__(
        self, keeper: Keeper, absences: Absences, time_limit_of: Callable[[str], float],
        deliver: Callable[[TaskRow], Awaitable[None]], read_revision: Callable[[], Awaitable[int]],
    ) -> None:  # fmt: skip
        self._keeper, self._absences = keeper, absences
        self._editor, self._store, self._table = keeper.editor, keeper.editor.store, keeper.table
        self._time_limit_of, self._deliver, self._read_revision = time_limit_of, deliver, read_revision
        self._times = Chore(keeper, self._follow_times)
        self._rescue = Chore(keeper, self._rescue_lost)
        self._stuck = Chore(keeper, self._retry_stuck)
        self.chores: Final = (self._times, self._rescue, self._stuck)
        self.awaited = Counter[tuple[str, str]]()
        """In the first worker: by process and task, how many rows the workers without a session are executing."""
        self._next_time = math.inf
        self._listener: asyncio.Task[None] | None = None
        self._rescue_timer: asyncio.TimerHandle | None = None
        self._changed_at = time.monotonic()
        self._workers_at_last_retry: set[int] | None = None

    def note_workers(self) -> None:
        """Note that a worker has joined or left, or has lost its attempts."""
        self._changed_at = time.monotonic()
        for chore in self.chores:
            chore.wake()

    def note_change(self, old: TaskRow | None, new: TaskRow) -> None:
        """Note a row that this worker has stored, which is faster than to hear of it from the store."""
        if (wake_at := new.wake_at) is not None and wake_at < self._next_time:
            self._times.wake()

    def close(self) -> None:
        """Stop the upkeep in this worker."""
        for part in self._listener, self._rescue_timer:
            if part is not None:
                part.cancel()
        for chore in self.chores:
            chore.close()

    async def _find_unseen(self, joins: Iterable[int], revision: int) -> set[int]:
        """Return the joins that are too new for the table at a revision. Those of a former cluster are not."""
        if not (later := {joined for joined in joins if joined > revision}):
            return later
        present = await self._read_revision()
        return {joined for joined in later if joined <= present}

    # Due times and deadlines

    async def _follow_times(self) -> float:
        keeper = self._keeper
        if self._listener is not None:
            self._listener.cancel()
        self._listener, self._next_time = None, math.inf
        if (rank := keeper.rank()) > (0 if keeper.clock.is_manual else 1):
            self._next_time = -math.inf
            return math.inf
        lag = rank * BACKUP_SECONDS
        rows, next_time, mark = await self._store.find_due("wake_at", keeper.now() - lag, BATCH_ROWS)
        if rows:
            await self._wake_rows(rows)
            return 0.0
        self._next_time = math.inf if next_time is None else next_time
        self._listener = keeper.tasks.start(self._listen(mark, NEWS_SECONDS + lag))
        return max(self._next_time + lag - keeper.now(), 1e-6)

    async def _listen(self, mark: Mark, pause: float) -> None:
        await asyncio.sleep(pause)
        try:
            await self._store.wait_for_times(mark)
        except QuorateError:
            await asyncio.sleep(RETRY_SECONDS)
        self._times.wake()

    async def _wake_rows(self, rows: Sequence[StoredRow]) -> None:
        now = self._keeper.now()
        changes = [Change(stored, self._follow_time(stored.row, now)) for stored in rows]
        for (_, row), is_applied in zip(changes, await self._editor.apply(changes), strict=True):
            if is_applied and row is not None and row.ended is not None and row.parents:
                self._keeper.tasks.start(self._deliver_quietly(row))

    def _follow_time(self, row: TaskRow, now: float) -> TaskRow:
        if row.ended is None:
            return transitions.follow_time(row, now, self._keeper.retentions_of(row.task))
        remind_at = min(next_look(row.ended, now), now + PARENT_RETRY_SECONDS_MAX)
        return replace(row, remind_at=remind_at if row.parents else None)

    async def _deliver_quietly(self, row: TaskRow) -> None:
        with contextlib.suppress(QuorateError):  # the row has a time for the next try
            await self._deliver(row)

    # Lost attempts

    async def _rescue_lost(self) -> float:
        keeper = self._keeper
        if self._rescue_timer is not None:
            self._rescue_timer.cancel()
        if keeper.rank() > 1:
            self.awaited = Counter()
            return math.inf
        rows = await self._store.find_executing()
        unseen = await self._find_unseen((row.claim.joined for row, _ in rows if row.claim), self._table.revision)
        absent, now = [stored for stored in rows if self._is_absent(stored.row.claim)], keeper.now()
        self.awaited = Counter((row.claim.process, row.task) for row, _ in absent if row.claim and keeper.rank() == 0)
        changes = [
            Change(stored, transitions.lose(stored.row, now, keeper.retentions_of(stored.row.task)))
            for stored in absent
            if not self._is_awaited(stored.row, unseen)
        ]
        is_done = all(await self._editor.apply(changes)) if changes else True
        pause = RETRY_SECONDS
        if is_done and len(changes) == len(absent):
            pause = min(max(3 * (time.monotonic() - self._changed_at), 2 * RETRY_SECONDS), RESCUE_SECONDS_MAX)
        self._rescue_timer = keeper.tasks.loop.call_later(pause, self._rescue.wake)  # sessions ignore a test's clock
        return math.inf

    def _is_absent(self, claim: TaskClaim | None) -> bool:
        assert claim is not None, "the row is executing"
        worker = self._table.workers.get(claim.worker)
        return worker is None or not (worker.joined == claim.joined or worker.process == claim.process != "")

    def _is_awaited(self, row: TaskRow, unseen: set[int]) -> bool:
        """Return whether an absent worker may still end its attempt. It may also be too new for this worker's table."""
        assert row.claim is not None, "the row is executing"
        return row.claim.joined in unseen or self._absences.is_awaited(row.claim.process, self._time_limit_of(row.task))

    # Stuck runs

    async def _retry_stuck(self) -> float:
        """Try a stuck run again once the worker that has found it stuck is gone, as after a deployment."""
        if self._keeper.rank() > 0:
            self._workers_at_last_retry = None
            return math.inf
        workers = {worker.joined for worker in self._table.workers.values()}
        if workers != self._workers_at_last_retry:
            names = {name for name, offer in self._table.offers() if offer.task is not None}
            await gather_all([self._retry_stuck_of(name, workers, self._table.revision) for name in sorted(names)])
            self._workers_at_last_retry = workers
        return math.inf

    async def _retry_stuck_of(self, task: str, workers: set[int], revision: int) -> None:
        keeper, after = self._keeper, None
        while rows := await self._store.list_rows(task, "stuck", after=after, reverse=False, limit=BATCH_ROWS):
            present = workers | await self._find_unseen((row.stuck_in for row, _ in rows), revision)
            now = keeper.now()
            changes = [
                Change(stored, transitions.retry_stuck(stored.row, now, keeper.retentions_of(task)))
                for stored in rows
                if stored.row.stuck_in not in present
            ]
            if not changes or all(await self._editor.apply(changes)):  # otherwise the page is read again
                after = (rows[-1].row.enqueued, rows[-1].row.id)
