"""The dispatcher of one queue. It offers the next tasks to the workers that poll, and nudges those that should.

It stores nothing, and holds no task: if it dies, another worker reads the same rows. It learns of new rows from their
owners. Whenever such a report may have been lost, some worker calls the task *stale*, and its rows are read again.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import math
import time
from typing import Final, final

from quorate.app.common.repeats import Repeats
from quorate.app.core.records.runs import BACKLOG
from quorate.app.runtime.environment import Environment
from quorate.app.tasks.dispatch.choice import QueueBacklog
from quorate.app.tasks.dispatch.messages import Nudge, Offers, Poll, TaskRow
from quorate.app.tasks.dispatch.messenger import Messenger
from quorate.app.tasks.dispatch.reader import BacklogReader
from quorate.app.tasks.dispatch.roster import Roster
from quorate.app.tasks.dispatch.timers import BacklogTimers
from quorate.app.tasks.dispatch.windows import RangeRead
from quorate.app.workflows.journal.backlog import WAITING
from quorate.client.keys import prefix_end
from quorate.errors import Moved, QuorateError

__all__ = ["QueueDispatcher"]

SURVEY_ROWS: Final = 8
"""The first read of a task asks for this many rows of any kind. Most tasks have fewer, and need no other read."""
REREAD_SECONDS: Final = 1.0
"""Stale tasks are read at most this often, because all workers call them stale after a change of workers."""
AUDIT_SECONDS: Final = 600.0
"""How often the tasks without waiting runs are read although nobody has called them stale."""
NUDGES_AT_ONCE: Final = 2
NUDGE_SECONDS: Final = 0.05
"""Further workers are nudged after each poll that leaves tasks waiting, or after this long."""
RETRY_SECONDS: Final = 1.0
SILENCE_SECONDS: Final = 10.0
"""A worker that has not polled for this long loses its offers."""

_log = logging.getLogger("quorate.app")


@final
class _Poller:
    """A worker as the dispatcher knows it."""

    def __init__(self, name: str) -> None:
        self.name: Final = name
        self.number = 0
        self.polled_at = self.nudged_at = -math.inf
        self.offers: dict[TaskRow, None] = {}
        self.gone: list[TaskRow] = []
        """Its offers that have left the backlog since its last poll."""
        self.told: set[str] = set()
        """The tasks that it knows to be waiting."""


@final
class QueueDispatcher:
    """Dispatches one queue, until it is closed."""

    def __init__(self, queue: str, environment: Environment, reader: BacklogReader, messenger: Messenger) -> None:
        self._queue = queue
        self._environment = environment
        self._reader = reader
        self._messenger = messenger
        self._lock = asyncio.Lock()
        """Keeps reports away from the windows during a read, whose rows may be older than the report."""
        self._wake = asyncio.Event()
        self._backlog = QueueBacklog()
        self._timers = BacklogTimers(environment, messenger, self._wake.set)
        self._pollers: dict[int, _Poller] = {}
        """By session, beginning with the worker whose last poll is the oldest."""
        self._new_roster: Roster | None = None
        self._stale: dict[str, None] = {}
        self._reread_at, self._audit_at = 0.0, time.monotonic() + AUDIT_SECONDS
        self._nudges_under_way = 0
        self._repeats = Repeats()
        self._upkeep = environment.tasks.repeat(self._keep_up, after=math.inf, wake=self._wake)
        self._is_closed = False

    @property
    def is_idle(self) -> bool:
        """Whether nothing happens until a worker polls, or some time has passed."""
        return self._timers.is_idle and not (self._wake.is_set() or self._lock.locked() or self._nudges_under_way)

    def close(self) -> None:
        """Stop dispatching."""
        self._is_closed = True
        self._upkeep.cancel()
        self._timers.close()

    def set_roster(self, roster: Roster) -> None:
        """Follow a change of the app's workers."""
        self._new_roster = roster
        self._wake.set()

    def _apply_roster(self) -> None:
        roster, self._new_roster = self._new_roster, None
        if roster is None:
            return
        known, tasks = self._backlog.tasks, roster.tasks[self._queue]
        for task in [task for task in known if task not in tasks]:
            self._replace_rows(task, [])
        self._backlog.tasks = tasks
        if new_tasks := [task for task in tasks if task not in known]:
            self._stale, self._reread_at = self._stale | dict.fromkeys(new_tasks), 0.0
        names = {worker.session: worker.name for worker in roster.members}
        for session in [session for session in self._pollers if session not in names]:
            self._withdraw_offers(self._pollers.pop(session))
        for session, name in names.items():
            if session not in self._pollers:
                self._pollers[session] = _Poller(name)

    # Polls

    async def poll(self, poll: Poll) -> Offers:
        """Take a worker's report, and return its next tasks. Raises Moved, and the errors of the store."""
        async with self._lock:
            self._apply_roster()
            poller = self._pollers.get(poll.session)
            if self._is_closed or poller is None or poll.number <= poller.number:
                raise Moved(f"the workers of the queue {self._queue} have changed; try again")
            self._wake.set()
            self._pollers[poll.session] = self._pollers.pop(poll.session)
            self._note_report(poller, poll)
            await self._read_stale_tasks()
            await self._fill_windows()
            rows = []
            while (row := self._backlog.choose(poll.room)) is not None:
                rows.append(row)
                poller.offers[row] = None
                await self._fill_windows()
            offers = Offers(rows, poller.gone, self._backlog.waiting_tasks())
            poller.gone, poller.told, poller.nudged_at = [], set(offers.waiting), -math.inf
            return offers

    def _note_report(self, poller: _Poller, poll: Poll) -> None:
        poller.number, poller.polled_at = poll.number, time.monotonic()
        self._stale |= dict.fromkeys(poll.stale)
        for row in poll.added:
            self._add(row)
        held = dict.fromkeys(row for row in poll.held if row not in poller.gone)
        for row in held:
            if row not in poller.offers:  # an earlier dispatcher has offered it
                self._backlog.mark_offered(row)
        returned, poller.offers = [row for row in poller.offers if row not in held], held
        for row in poll.removed:
            self._remove(row)
        for row in reversed(returned):
            self._backlog.put_back(row)

    def _add(self, row: TaskRow) -> None:
        if row.task in self._backlog.tasks:
            (self._backlog if row.name.startswith(WAITING) else self._timers).add(row)

    def _remove(self, row: TaskRow) -> None:
        (self._backlog if row.name.startswith(WAITING) else self._timers).remove(row)
        if (task := self._backlog.tasks.get(row.task)) and task.limit:  # any other offer soon finds that out itself
            for poller in self._pollers.values():
                if row in poller.offers:
                    del poller.offers[row]
                    poller.gone.append(row)

    def _withdraw_offers(self, poller: _Poller) -> None:
        while poller.offers:
            self._backlog.put_back(poller.offers.popitem()[0])

    # Reading

    async def _read_stale_tasks(self) -> None:
        if self._stale and time.monotonic() >= self._reread_at:
            self._stale = {task: None for task in self._stale if task in self._backlog.tasks}
            await self._reader.perform([
                RangeRead(task, BACKLOG, prefix_end(BACKLOG), SURVEY_ROWS, functools.partial(self._replace_rows, task))
                for task in self._stale
            ])  # fmt: skip
            self._reread_at = 0.0 if self._environment.runtime.clock.is_manual else time.monotonic() + REREAD_SECONDS

    def _replace_rows(self, task: str, first_rows: list[TaskRow]) -> None:
        are_all = len(first_rows) < SURVEY_ROWS
        self._stale.pop(task, None)
        self._backlog.reset(task, is_empty=are_all)
        self._timers.reset(task, is_empty=are_all)
        for row in first_rows if are_all else ():
            self._add(row)

    async def _fill_windows(self) -> None:
        while reads := self._backlog.wanted_reads():
            await self._reader.perform(reads)

    # Between polls

    async def _keep_up(self) -> float:
        """Do the work that no poll triggers, and return the seconds until more such work may be due."""
        async with self._lock:
            self._apply_roster()
            now = time.monotonic()
            holders = [poller for poller in self._pollers.values() if poller.offers]
            for poller in holders:
                if now > poller.polled_at + SILENCE_SECONDS:
                    self._withdraw_offers(poller)
            if now >= self._audit_at:
                self._stale |= {task: None for task in self._backlog.tasks if not self._backlog.has_rows(task)}
                self._audit_at = now + AUDIT_SECONDS
            try:
                await self._read_stale_tasks()
                await self._fill_windows()
                while reads := self._timers.wanted_reads():
                    await self._reader.perform(reads)
            except QuorateError as error:
                if self._repeats.may_log():
                    _log.warning("cannot read the waiting tasks of the queue %s: %s", self._queue, error)
                return RETRY_SECONDS
            if self._nudge_workers():
                return NUDGE_SECONDS
            has_offers = any(poller.offers for poller in holders)
            return REREAD_SECONDS if self._stale or has_offers else AUDIT_SECONDS

    def _nudge_workers(self) -> bool:
        """Nudge a few of the workers that have missed a change. Returns whether there are any such workers."""
        waiting, now = self._backlog.waiting_tasks(), time.monotonic()
        behind = [poller for poller in self._pollers.values() if poller.gone or not poller.told.issuperset(waiting)]
        for poller in [poller for poller in behind if now > poller.nudged_at + RETRY_SECONDS][:NUDGES_AT_ONCE]:
            poller.nudged_at = now
            self._nudges_under_way += 1
            self._environment.tasks.start(self._nudge(poller.name, Nudge(self._queue, waiting)))
        return bool(behind)

    async def _nudge(self, worker: str, nudge: Nudge) -> None:
        await self._messenger.nudge(worker, nudge)  # it is repeated until the worker polls
        self._nudges_under_way -= 1
