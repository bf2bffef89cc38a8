"""The loop in which a worker stores the outcomes of its tasks and claims the next ones, with one request at a time."""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
import operator
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple, final

from quorate.app.common.repeats import Repeats
from quorate.app.common.transient import is_transient
from quorate.app.model.retry import backoff
from quorate.app.placement.table import Table, Worker
from quorate.app.tasks.execution.executor import Execution, Executor
from quorate.app.tasks.execution.producer import Order, Producer
from quorate.app.tasks.execution.room import RoomPlan
from quorate.app.tasks.row import TaskClaim
from quorate.app.tasks.stores.interface import Claimed, TaskStore
from quorate.app.transport.waiting import gather_all
from quorate.errors import LimitExceeded, NoRoom, NotHappened, QuorateError

__all__ = ["ClaimingWorker", "ExecutionLoop"]

RETRY_SECONDS: Final = 0.05
RETRY_SECONDS_MAX: Final = 1.0
BATCH_WAIT_SECONDS_MIN: Final = 0.002
BATCH_WAIT_SECONDS_MAX: Final = 0.01
"""In a backlog, a worker gives the attempts of one claim the time of two requests to end. Quick ones then share the
next commit, which costs more than they do."""
CHECK_SECONDS: Final = 5.0
"""While a worker has attempts, it reads their rows this often, in case it has missed the hint of a cancel."""
DOUBT_SECONDS: Final = 120.0
"""For so long after a claim without an answer, the worker keeps looking for rows that it has got without knowing."""

_log = logging.getLogger("quorate.app")
_claimed_at: Final = operator.attrgetter("claimed_at")


class ClaimingWorker(NamedTuple):
    """The worker that a loop claims rows for. ``process`` is as in :class:`TaskClaim`."""

    table: Table
    get_name: Callable[[], str]
    process: str
    is_alive: Callable[[], bool]

    def find_row(self) -> Worker | None:
        """Return the worker's row in the app's table, if it has one now."""
        return self.table.workers.get(self.get_name())


@final
class ExecutionLoop:
    """Drives the producers, the executor and the completer of one worker. Setting ``wake`` starts the next turn."""

    def __init__(
        self, store: TaskStore, producers: Mapping[str, Producer], executor: Executor, wake: asyncio.Event,
        worker: ClaimingWorker,
    ) -> None:  # fmt: skip
        self.is_busy = False
        self._store, self._producers, self._wake = store, producers, wake
        self._executor, self._completer, self._worker = executor, executor.completer, worker
        self._numbers = itertools.count(1)
        self._check_at = math.inf
        """When to compare the rows that have this worker's claim with its attempts."""
        self._doubted_at, self._checked_at = -math.inf, 0.0
        self._alarm: asyncio.TimerHandle | None = None
        self._batch: list[Execution] = []
        self._batch_alarm: asyncio.TimerHandle | None = None
        self._repeats = Repeats()
        self._is_reading = False
        self._next_asks: asyncio.Future[None] | None = None
        """Done when the next turn has asked for its permits."""

    async def run(self) -> None:
        """Serve until the asyncio task is canceled."""
        failures = 0
        try:
            while True:
                await self._wake.wait()
                self._wake.clear()
                self.is_busy = True
                if self._awaits_batch():
                    continue
                try:
                    await self._take_turn()
                    failures = 0
                except Exception as error:
                    self._report(error)
                    failures += 1
                    await asyncio.sleep(backoff(failures, RETRY_SECONDS, RETRY_SECONDS_MAX))
                    self._wake.set()
                self.is_busy = False
        finally:
            self._end_batch()
            if self._alarm is not None:
                self._alarm.cancel()

    async def wait_for_asks(self) -> None:
        """Wait until this worker has asked for the permits of the rows that it has stored, or for a second."""
        limited = (task for producer in self._producers.values() for task in producer.limited.values())
        if self._is_reading or any(task.has_new_rows for task in limited):
            self._next_asks = self._next_asks or asyncio.Future()
            self._wake.set()
            await asyncio.wait([self._next_asks], timeout=1.0)

    def _awaits_batch(self) -> bool:
        """Return whether the next request should wait for attempts that have just begun, and may be about to end."""
        if self._batch and not self._executor.running.keys().isdisjoint(self._batch):
            return True
        self._end_batch()
        return False

    def _end_batch(self) -> None:
        if self._batch_alarm is not None:
            self._batch_alarm.cancel()
        self._batch, self._batch_alarm = [], None

    def _stop_awaiting_batch(self) -> None:
        self._end_batch()
        self._wake.set()

    def _report(self, error: Exception) -> None:
        if not isinstance(error, QuorateError):
            _log.exception("cannot claim or end tasks, and will try again")
        elif not is_transient(error) and self._repeats.may_log():
            _log.warning("cannot claim or end tasks, and will try again: %s", error)

    async def _take_turn(self) -> None:
        if time.monotonic() >= self._check_at:
            await self._check_claims()
        if self._completer.has_doubts:
            await self._completer.read_doubted()
        producers = sorted(self._producers.values(), key=_claimed_at) if self._may_claim() else []
        room = self._executor.room
        asked, self._next_asks, self._is_reading = self._next_asks, None, True
        try:
            plan = await self._read_lanes(producers)
        finally:
            self._is_reading = False
            if asked is not None:
                asked.set_result(None)
        claim = self._new_claim()
        orders = [order for producer in producers for order in producer.plan(plan)] if claim else []
        if orders or not self._completer.is_idle:
            await self._exchange(orders, claim if orders else None)
            self._wake.set()
        elif not self._wake.is_set():
            plan = room.plan()
            for producer in producers:
                producer.listen(plan)
            if any(producer.find_stale(plan) for producer in producers):
                self._wake.set()

    async def _read_lanes(self, producers: Sequence[Producer]) -> RoomPlan:
        """Survey the lanes that may have changed, and ask for their permits. Return the room for the next request."""
        plan = self._executor.room.plan()
        limited = [task for producer in producers for task in producer.limited.values()]
        for task in limited:
            task.accept_new_rows()
        if stale := [part for producer in producers for part in producer.find_stale(plan)]:
            await gather_all([lanes.survey(tasks) for lanes, tasks in stale])
        for producer in producers:
            producer.note_request()
        if asks := [task.ask(places, plan) for task in limited if (places := task.find_unasked(plan))]:
            await gather_all(asks)
        return plan

    def _may_claim(self) -> bool:
        """Return whether the worker's session is alive. If not, look again soon."""
        if self._worker.is_alive() or not self._executor.room.allowed:
            return True
        self._wake_after(RETRY_SECONDS)
        return False

    def _new_claim(self) -> TaskClaim | None:
        if (worker := self._worker.find_row()) is None:
            return None
        return TaskClaim(worker.name, worker.joined, self._worker.process, next(self._numbers), self._executor.now())

    async def _exchange(self, orders: Sequence[Order], claim: TaskClaim | None) -> None:
        batch, changes = self._completer.take()
        turns: dict[str, bytes] = {}
        for producer in {order.producer for order in orders}:
            turns |= producer.lanes.turns.take_changes()
        began = time.monotonic()
        try:
            answer = await self._store.exchange(changes, [order.want for order in orders], claim, turns)
        except BaseException as error:
            self._completer.settle(batch, changes, [None] * len(changes))
            for ticket in (ticket for order in orders for ticket in order.tickets):
                ticket.release()
            if orders and not isinstance(error, NotHappened):
                self._check_at = self._doubted_at = time.monotonic()
            if isinstance(error, LimitExceeded) and not isinstance(error, NoRoom):
                await self._completer.store_singly(batch)
            raise
        self._completer.settle(batch, changes, answer.revisions)
        executions = [one for pair in zip(orders, answer.claimed, strict=True) for one in self._begin(*pair)]
        if len(executions) > 1 and any(claimed.has_more for claimed in answer.claimed):
            seconds = min(max(2 * (time.monotonic() - began), BATCH_WAIT_SECONDS_MIN), BATCH_WAIT_SECONDS_MAX)
            self._batch = executions
            self._batch_alarm = asyncio.get_running_loop().call_later(seconds, self._stop_awaiting_batch)
        if orders:
            await asyncio.sleep(0)  # the attempts begin, and the quickest ones end in time for the next request
        if self._check_at == math.inf and self._executor.running:
            self._check_later(CHECK_SECONDS)

    def _begin(self, order: Order, claimed: Claimed) -> list[Execution]:
        order.producer.note_answer(order.want, claimed)
        begin, tickets = self._executor.begin, order.tickets
        executions = [begin(stored, tickets[number : number + 1]) for number, stored in enumerate(claimed.rows)]
        for ticket in order.tickets[len(claimed.rows) :]:
            ticket.release()
        return executions

    # What the store has, and this worker does not know

    def check_soon(self) -> None:
        """Compare the claims with the attempts from the next turn on, as after a lost session."""
        self._check_at = self._doubted_at = time.monotonic()
        self._wake.set()

    async def _check_claims(self) -> None:
        doubt_seconds = time.monotonic() - self._doubted_at
        if doubt_seconds < DOUBT_SECONDS or self._checked_at < self._doubted_at:
            began = time.monotonic()
            await self._compare_all_claims()
            self._checked_at = began
            self._check_later(min(max(doubt_seconds, RETRY_SECONDS), CHECK_SECONDS))
        else:
            for execution in self._executor.attempts.values():
                self._completer.doubt(execution)
            self._check_later(CHECK_SECONDS if self._executor.running else math.inf)

    async def _compare_all_claims(self) -> None:
        executor, process, worker = self._executor, self._worker.process, self._worker.find_row()
        rows = {stored.row.key: stored for stored in await self._store.find_executing(self._worker.get_name())}
        for key, execution in list(executor.attempts.items()):
            execution.note_read(rows.get(key))
        for key, stored in rows.items():
            claim = stored.row.claim
            assert claim is not None, "it is executing"
            is_own = claim.process == process if process else worker and claim.joined == worker.joined
            if is_own and key not in executor.attempts and stored.row.task in executor.codes:
                executor.give_back(stored)

    def _check_later(self, seconds: float) -> None:
        self._check_at = time.monotonic() + seconds
        if self._alarm is not None:
            self._alarm.cancel()
        self._alarm = None if seconds == math.inf else self._wake_after(seconds + RETRY_SECONDS)

    def _wake_after(self, seconds: float) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(seconds, self._wake.set)
