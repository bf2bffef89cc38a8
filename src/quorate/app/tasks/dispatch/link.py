"""One worker's exchange with the dispatcher of one queue.

As an owner, the worker reports the rows that it writes. As an executor, it reports its room, and gets offers. It polls
only if it has something to report, or has room for a task that it knows to be waiting. So an idle queue costs nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import operator
from collections.abc import Callable, Iterable
from typing import Final, final

from quorate.app.model.retry import backoff
from quorate.app.placement.table import Worker
from quorate.app.tasks.dispatch.admission import TaskPermit
from quorate.app.tasks.dispatch.execution import Execution, ExecutorParts
from quorate.app.tasks.dispatch.held_starts import TURN_SECONDS, HeldStarts
from quorate.app.tasks.dispatch.messages import Offers, Poll, TaskRow
from quorate.app.tasks.dispatch.pings import CHECK_SECONDS
from quorate.app.tasks.dispatch.roster import Roster
from quorate.app.tasks.dispatch.stall_marks import StallMarks
from quorate.app.workflows.journal.backlog import WAITING, lane_of
from quorate.errors import QuorateError

__all__ = ["QueueLink"]

TAKES_MAX: Final = 64
"""How many tasks a worker is taking from their owners at a time."""
STALLED_MAX: Final = 512
"""How many offers a worker keeps whose owners do not answer, so that it gets the tasks behind them."""
CHANGES_MAX: Final = 2000
"""How many changed rows wait for the next poll. Beyond this number, their tasks are reported as stale instead."""
REMOVAL_SECONDS: Final = 0.2
"""How long the report of a deleted row may wait. The dispatcher usually learns of it from the executor."""
HEARTBEAT_SECONDS: Final = 3.0
"""How often a worker polls while it holds offers."""
RETRY_SECONDS: Final = 0.02
RETRY_SECONDS_MAX: Final = 1.0

_poll_numbers: Final = itertools.count(1)
_state_of: Final = operator.attrgetter("state")


@final
class QueueLink:
    """A worker's side of one queue. Links take turns through ``shared_room`` if their tasks share threads or children.

    Otherwise the queue with the nearest dispatcher would get every place that becomes free.
    """

    def __init__(
        self, queue: str, parts: ExecutorParts, shared_room: asyncio.Lock, stall_marks: StallMarks,
        admit_new: Callable[[str], TaskPermit | None],
    ) -> None:  # fmt: skip
        self.starts: Final = HeldStarts(parts.admission, admit_new)
        self.served_at = 0
        """The number of the last poll that has brought a task."""
        self._queue = queue
        self._parts, self._admission = parts, parts.admission
        self._shared_room = shared_room
        self._stall_marks = stall_marks
        self._worker: Worker | None = None
        self._dispatcher = ("", 0)
        """The name and the session of the dispatcher."""
        self._tasks: dict[str, None] = {}
        self._waiting: dict[str, None] = {}
        """The tasks that may have waiting runs."""
        self._refused: dict[str, None] = {}
        """The tasks whose offers this worker has refused since the last poll that returned no offers. Each poll reports
        the worker's room for these tasks, as well as for those in ``_waiting``. Otherwise two tasks that share a limit
        would be offered and refused alternately in a busy loop."""
        self._held: dict[TaskRow, Execution] = {}
        self._changes: dict[TaskRow, bool] = {}
        """The rows that are not reported yet, each with whether it exists."""
        self._stale: dict[str, None] = {}
        self._failures = 0
        self._is_polling = False
        self._wake = asyncio.Event()
        self._removal_timer: asyncio.TimerHandle | None = None
        self._stall_timer: asyncio.TimerHandle | None = None
        """Runs from a poll until the dispatcher answers, through any failed polls in between."""
        self._poller = self._start_polling()

    @property
    def is_idle(self) -> bool:
        """Whether nothing happens until an attempt ends, a limit grants a permit, or a dispatcher nudges."""
        return not (self._wake.is_set() or self._is_polling or self._changes or self._count("taking", "stalled"))

    def close(self) -> None:
        """Stop polling, and give the offers up."""
        self._poller.cancel()
        self._end_stall_checks()
        self.starts.release()
        for execution in self._held.values():
            execution.stop()

    def set_roster(self, roster: Roster, worker: Worker | None) -> None:
        """Follow a change of the app's workers or pauses. ``worker`` is this one, unless it has lost its session."""
        dispatcher, tasks = roster.dispatcher_of(self._queue), dict.fromkeys(roster.tasks[self._queue])
        new_tasks = {task: None for task in tasks if task not in self._tasks}
        has_moved = (dispatcher.name, dispatcher.session) != self._dispatcher
        if has_moved and self._stall_timer is not None:  # do not wait for the former dispatcher's answer
            self._poller.cancel()
            self._poller, self._failures = self._start_polling(), 0
        if has_moved or worker is None:
            self._end_stall_checks()
        # The former dispatcher may have got a report after the new one had read the store.
        self._stale |= tasks if has_moved else new_tasks
        self._waiting |= new_tasks
        # An idle worker has nothing to report. If all polled, each join would cost the dispatcher a poll of each.
        if self._waiting or self._stale or self._held or worker is not self._worker:
            self._wake.set()
        self._worker, self._dispatcher, self._tasks = worker, (dispatcher.name, dispatcher.session), tasks
        for row, execution in self._held.items():
            if not self._admission.is_allowed(row.task):
                execution.stop()

    # Reasons to poll

    def has_room_for_backlog(self) -> bool:
        """Return whether this worker could execute a task that is waiting."""
        return any(map(self._admission.has_room, self._waiting))

    def note_room(self) -> None:
        """Poll if a waiting task fits into this worker now, and otherwise give the room to held starts."""
        self.starts.note_room()
        may_poll = self._waiting and not self._wake.is_set()
        if may_poll and self.has_room_for_backlog() and self._count_wanted_offers() > 0:
            self._wake.set()

    def note_waiting(self, tasks: Iterable[str]) -> None:
        """Poll, because these tasks have waiting runs."""
        self._waiting |= dict.fromkeys(tasks)
        self._wake.set()

    def note_stale(self, task: str) -> None:
        """Have the dispatcher read a task again."""
        self._stale[task] = None
        self._wake.set()

    def note_row(self, row: TaskRow, exists: bool) -> None:
        """Report that a row was written or deleted."""
        if len(self._changes) < CHANGES_MAX:
            self._changes[row] = exists
        else:
            self.note_stale(row.task)
        if exists:
            self.note_waiting([row.task] if row.name.startswith(WAITING) else ())
        elif self._removal_timer is None:
            seconds = 0.0 if self._parts.clock.is_manual else REMOVAL_SECONDS
            self._removal_timer = self._parts.tasks.loop.call_later(seconds, self._wake.set)

    def _on_answer(self, row: TaskRow, is_gone: bool) -> None:
        del self._held[row]
        if is_gone:
            self.note_row(row, False)
        if not is_gone or row.task in self._parts.limits:  # the dispatcher has this task or the next one to offer
            self._wake.set()
        self.note_room()

    def _count(self, *states: str) -> int:
        return sum(execution.state in states for execution in self._held.values())

    def _count_wanted_offers(self) -> int:
        states = list(map(_state_of, self._held.values()))
        taking = states.count("taking")
        return min(TAKES_MAX - taking, STALLED_MAX - taking - states.count("stalled"))

    # A dispatcher that does not answer

    def _check_for_stall_later(self) -> None:
        self._stall_timer = self._parts.tasks.loop.call_later(CHECK_SECONDS, self._check_for_stall)

    def _check_for_stall(self) -> None:
        self._stall_marks.check(self._dispatcher[0])
        self._check_for_stall_later()

    def _end_stall_checks(self) -> None:
        if self._stall_timer is not None:
            self._stall_timer.cancel()
            self._stall_timer = None

    # Polling

    def _start_polling(self) -> asyncio.Task[None]:
        return self._parts.tasks.repeat(self._poll_once, after=math.inf, wake=self._wake)

    async def _poll_once(self) -> float:
        """Poll, and return the seconds until the next poll is due without a further reason."""
        # A dispatcher that does not answer must not hold up the other queues again and again.
        takes_turns = not (self._failures or self._admission.sharing.isdisjoint(self._waiting))
        self._is_polling = True
        try:
            async with self._shared_room if takes_turns else contextlib.nullcontext():
                if self._worker is not None:
                    await self._poll(self._worker)
                    self.note_room()
        except QuorateError:
            self._failures += 1
            await asyncio.sleep(backoff(self._failures, RETRY_SECONDS, RETRY_SECONDS_MAX))
            return 0.0
        finally:
            self._is_polling = False
        self._failures = 0
        await asyncio.sleep(0)  # a dispatcher in this worker may have answered without a wait
        return HEARTBEAT_SECONDS if self._held else math.inf

    async def _poll(self, worker: Worker) -> None:
        if self._removal_timer is not None:
            self._removal_timer.cancel()
        changes, stale, number = self._changes, self._stale, next(_poll_numbers)
        self._changes, self._stale, self._removal_timer = {}, {}, None
        room = self._admission.describe(self._queue, self._waiting | self._refused, self._count_wanted_offers())
        added, removed = ([row for row in changes if changes[row] is exists] for exists in (True, False))
        poll = Poll(self._queue, worker.session, number, room, list(self._held), added, removed, list(stale))
        if self._stall_timer is None and self._dispatcher[0] != worker.name:
            self._check_for_stall_later()
        try:
            offers: Offers = await self._parts.messenger.ask(self._dispatcher[0], poll, Offers)
        except BaseException:
            self._stale |= stale | dict.fromkeys(row.task for row in changes)
            raise
        self._end_stall_checks()
        unreported = (row.task for row, exists in self._changes.items() if exists and row.name.startswith(WAITING))
        self._waiting = dict.fromkeys((*offers.waiting, *unreported))
        for row in offers.gone:
            if row in self._held and self._held[row].state == "limited":
                self._held[row].stop()
        if not self.starts.note_offers(offers.rows, has_backlog=bool(self._waiting)):
            self.note_waiting(row.task for row in offers.rows)  # the next poll gives them back, and reports the starts
            await asyncio.sleep(TURN_SECONDS)
            return
        if not offers.rows:
            self._refused.clear()
        for row in offers.rows:
            if row in self._held or (permit := self._admission.admit(row.task)) is None:
                self.note_waiting([row.task])  # the next poll gives the offer back
                self._refused[row.task] = None
            else:
                self.served_at = number
                self._held[row] = Execution(
                    self._parts, worker, row, permit, self._on_answer, expects_grant=self._expects_grant(row)
                )

    def _expects_grant(self, row: TaskRow) -> bool:
        """Return whether the task has a limit that may grant at once, because no task of its lane waits there."""
        limits = self._parts.limits
        return row.task in limits and not any(
            execution.state == "limited"
            and lane_of(other.name) == lane_of(row.name)
            and limits[other.task] is limits[row.task]
            for other, execution in self._held.items()
        )
