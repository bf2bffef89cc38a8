"""Runs the stored work that is due, so that a slow, failing or absent receiver delays only its own items.

An item that waits never has an asyncio task. Each component has a fair queue with a budget of its own for each policy,
and within it each receiving key has a window. ``work.py`` has the states of an item.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import math
import time
from collections.abc import AsyncIterator, Callable
from typing import Final, final

from quorate.app.core._core import Window
from quorate.app.delivery.blocked import BlockedQueues
from quorate.app.delivery.fair_queue import FairQueue, QueuePolicy
from quorate.app.delivery.scheduler import Scheduler, retry_pause
from quorate.app.delivery.work import (
    ROUTING,
    Absent,
    Done,
    Failed,
    ItemId,
    Later,
    Prevented,
    QueueId,
    Routed,
    Verdict,
    WorkItem,
)
from quorate.app.placement.watcher import TableWatcher
from quorate.app.runtime.environment import Environment
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.state.store import Address
from quorate.errors import CallFailed, QuorateError, Rejected

__all__ = ["Dispatcher"]

WINDOW_MAX: Final = 128
WINDOW_SECONDS: Final = 0.5
"""The window of a receiver is the number of messages that it handles in about this time."""
STARTING_SECONDS: Final = 0.5
"""An item that runs longer than this stops counting against the budget, so that another one can start."""
PASS_ITEMS: Final = 32
"""How many items of one fair queue start in one pass of the event loop."""
FAILURE_SECONDS: Final = 0.01
"""The minimum interval between retries that fail again, so that they use little of the worker's time."""
OVERDUE_MAX: Final = 1000
"""Reading a slot pauses while this many pairs wait to be routed, or this many sweeps to be done."""
STALL_SECONDS: Final = 60.0
STALLS_SHOWN: Final = 10
HOLD_POLL_SECONDS: Final = 0.02

_log = logging.getLogger("quorate.app")


@final
class Dispatcher:
    """The due work of one worker."""

    def __init__(self, environment: Environment, watcher: TableWatcher, store: Window) -> None:
        self.scheduler: Final = Scheduler(environment, self)
        self._environment = environment
        self._loop = environment.tasks.loop
        self._clock = environment.runtime.clock
        self._store = store
        self._fair_queues: dict[tuple[QueuePolicy, str], FairQueue[WorkItem]] = {}
        self._blocked = BlockedQueues(environment, watcher, self.wake)
        self._stalls: set[tuple[OwnedSlot, bytes, str]] = set()
        self._is_advance_due = False
        self._paced_until = 0.0
        self._room = asyncio.Event()

    @property
    def is_idle(self) -> bool:
        """Whether nothing happens until the next timer or the next change of the placement."""
        is_busy = self._is_advance_due or any(fair.running or fair.has_ready for fair in self._fair_queues.values())
        return self.scheduler.is_idle and not (is_busy or any(queue.is_quick for queue in self._blocked))

    # Queueing

    def take(self, item: WorkItem, receiver: Address | None = None, *, is_new: bool = True) -> None:
        """Queue a due item. ``receiver`` is the receiver of a message, if it is known."""
        if item.state in ("starting", "running"):
            item.is_due_again = True
        elif item.state != "queued":
            self._queue_for(item, receiver, is_new=is_new)

    def _queue_for(self, item: WorkItem, receiver: Address | None, *, is_new: bool, has_failed: bool = False) -> None:
        has_failed |= item.failures > 0
        self._enqueue(item, item.kind.choose_queue(item, receiver or item.receiver, has_failed), is_new)

    def _enqueue(self, item: WorkItem, id: QueueId, is_new: bool = False) -> bool:
        """Return whether the item is queued now."""
        policy, component, receiver = id
        if item.is_held or item.owned.closing:
            self.scheduler.put_back(item)
            return False
        fair_queue = self._fair_queues.get((policy, component))
        if fair_queue is None:
            fair_queue = self._fair_queues[policy, component] = FairQueue(policy, self._drop)
        self.scheduler.take_out(item)
        item.state = "queued"
        self.wake()
        must_fit = item.is_urgent or policy.is_routing
        if (queue := fair_queue.add(receiver, item, time.monotonic(), is_new=is_new, must_fit=must_fit)) is None:
            return False
        item.queue = queue
        if item.is_urgent and not isinstance(receiver, Absent):
            queue.waiting.move_to_end(item, last=False)
            self._blocked.unblock(queue)
        return True

    def _drop(self, item: WorkItem) -> None:
        item.is_urgent, item.failures, item.receiver = False, 0, None
        self.scheduler.put_back(item)

    async def wait_for_room(self, item: WorkItem) -> None:
        """Pause the reader of a slot while many items that depend only on the store are queued."""
        while item.state == "queued" and item.kind.count_ahead(item.queue) >= OVERDUE_MAX:
            self._room.clear()
            await self._room.wait()

    # Running

    def wake(self) -> None:
        """Start what may start in the next pass of the event loop."""
        if not self._is_advance_due:
            self._is_advance_due = True
            self._loop.call_soon(self._advance)

    def _advance(self) -> None:
        self._is_advance_due, fair_queues = False, self._fair_queues.values()
        for fair_queue in fair_queues:
            for _ in range(PASS_ITEMS):
                if not fair_queue.can_start or self._must_spare_store(fair_queue):  # a running item will wake it
                    break
                item = fair_queue.start()
                item.state = "starting"
                self._environment.deadlines.add(time.monotonic() + STARTING_SECONDS, self._end_start, item)
                self._environment.tasks.start(self._run(item))
            else:
                self.wake()
        self._room.set()
        # Dropped items are read again, a few slots at a time, once the earlier ones have been routed.
        if any(fair.is_missing for fair in fair_queues) and not (
            self.scheduler.is_reading or any(fair.policy.is_routing and fair.has_ready for fair in fair_queues)
        ):
            for source in [source for fair in fair_queues for source in fair.missing()]:
                self.scheduler.read(*source)

    def _end_start(self, item: WorkItem) -> None:
        item.state = "running"
        self._free(item.queue.fair_queue)

    def _free(self, fair_queue: FairQueue[WorkItem]) -> None:
        fair_queue.starting -= 1
        self.wake()

    def _must_spare_store(self, fair_queue: FairQueue[WorkItem]) -> bool:
        """Half of the store's window is reserved for calls. Each fair queue may still run a few items."""
        return 2 * self._store.requests >= self._store.size and 8 * fair_queue.running >= self._store.size

    async def _run(self, item: WorkItem) -> None:
        queue, fair_queue = item.queue, item.queue.fair_queue
        verdict = await self._attempt(item)
        while fair_queue.policy.keeps_task and self._may_go_on(item, verdict):
            verdict = await self._attempt(item)
        if item.state == "starting":
            self._environment.deadlines.remove(item)
            if fair_queue.policy.is_retry and isinstance(verdict, (Failed, Prevented)):
                now = time.monotonic()
                self._paced_until = max(self._paced_until, now) + FAILURE_SECONDS
                self._loop.call_later(self._paced_until - now, self._free, fair_queue)
            else:
                fair_queue.starting -= 1
        item.is_urgent &= isinstance(verdict, Routed)
        self._follow(item, verdict)
        fair_queue.finish(queue)
        self.wake()

    async def _attempt(self, item: WorkItem) -> Verdict:
        queue, began, item.is_due_again = item.queue, time.monotonic(), False
        if item.due < math.inf and item.due <= self._clock.now():
            item.due = math.inf
        try:
            verdict = Done() if item.owned.closing else await item.kind.attempt(item)
        except QuorateError as error:
            verdict = Prevented(error)
        except Exception as error:  # a custom store may raise anything
            _log.exception("%s: %s has failed", item.owned.describe(item.key), _label(item))
            verdict = Prevented(CallFailed(repr(error), type=type(error).__name__, text=str(error)))
        if isinstance(queue.receiver, Address):
            if time.monotonic() - began >= WINDOW_SECONDS:
                queue.window = max(queue.window // 2, 1)
            elif isinstance(verdict, Done):
                queue.window = min(2 * queue.window, WINDOW_MAX)
        return verdict

    def _may_go_on(self, item: WorkItem, verdict: Verdict) -> bool:
        """Return whether an item would be the next to start anyway, so that it need not pass through its queue."""
        queue, fair_queue = item.queue, item.queue.fair_queue
        has_more = isinstance(verdict, Done) and (verdict.has_more or item.is_due_again)
        has_rivals = queue.waiting or queue.obstacle or fair_queue.has_ready or fair_queue.is_missing
        is_unusual = item.owned.closing or queue.failures or item.failures or item.is_held or item.is_urgent
        is_in_turn = item.state == "starting" and not (has_rivals or is_unusual)
        return has_more and is_in_turn and not self._must_spare_store(fair_queue)

    def _follow(self, item: WorkItem, verdict: Verdict) -> None:
        """Give an item its next state after an attempt."""
        queue, problems = item.queue, self._environment.problems
        receiver = queue.receiver if isinstance(queue.receiver, Address) else None
        match verdict:
            case Done() | Later():
                if isinstance(verdict, Done):
                    item.receiver, item.failures, queue.failures = None, 0, 0
                    item.is_due_again |= verdict.has_more
                    if not problems.is_empty:  # making the label takes time
                        problems.remove(item.owned, item.key, _label(item))
                self.scheduler.schedule(item, verdict.due)
                if item.is_due_again:
                    self._queue_for(item, receiver, is_new=True)
                else:
                    self.scheduler.put_back(item)
            case Routed():
                problems.remove(item.owned, item.key, item.kind.label(item.name, None))
                self._queue_for(item, verdict.receiver, is_new=False, has_failed=verdict.has_failed)
            case Absent():
                if self._enqueue(item, (ROUTING, verdict.slot_id[0], verdict)):
                    self._blocked.block(item.queue, verdict.slot_id, verdict.reason)
            case Failed():
                queue.failures = 0
                self._postpone(item, receiver, verdict.error, verdict.failures, verdict.retry_at)
            case Prevented(owner=owner) if receiver and owner and (queue.obstacle or queue.fair_queue.can_block):
                if self._enqueue(item, (queue.fair_queue.policy, receiver.component, receiver)):
                    self._blocked.pause(queue, receiver, item, verdict)
            case Prevented():
                failures = item.failures + 1
                self._postpone(item, receiver, verdict.error, failures, self._clock.now() + retry_pause(failures))

    def _postpone(
        self, item: WorkItem, receiver: Address | None, error: str | QuorateError, failures: int, at: float
    ) -> None:
        self._environment.problems.add(item.owned, item.key, _label(item), error, failures=failures, retry_at=at)
        item.failures, item.receiver = failures, receiver
        self.scheduler.reschedule(item, at)
        self.scheduler.put_back(item)

    # For operators

    def report_stalls(self) -> float:
        """List the queues in ``quorate app status`` whose first item has waited too long. Returns when to repeat."""
        if self.scheduler.has_closed_slots:
            self._drop_closed_slots()
        stalls, problems, before = set(), self._environment.problems, time.monotonic() - STALL_SECONDS
        for fair_queue in self._fair_queues.values():
            queues = (queue for queue in fair_queue.queues.values() if queue.waiting)
            stalled = (queue for queue in queues if next(iter(queue.waiting.values())) < before)
            for queue in itertools.islice(stalled, STALLS_SHOWN):
                item = next(iter(queue.waiting))
                stalls.add(stall := (item.owned, item.key, _label(item)))
                behind = f"the receiver is not keeping up, and {fair_queue.size:,} are waiting in this worker"
                reason = queue.obstacle or behind
                problems.add(*stall, f"has waited for over {STALL_SECONDS:g} s: {reason}", failures=1)
        for stall in self._stalls - stalls:
            problems.remove(*stall)
        self._stalls = stalls
        return STALL_SECONDS / 12

    def _drop_closed_slots(self) -> None:
        self.scheduler.has_closed_slots = False
        for item in list(self.scheduler.items.values()):
            if item.state == "queued" and item.owned.closing:
                item.queue.fair_queue.remove(item.queue, item)
                self._drop(item)
        for queue in self._blocked:
            queue.dropped = {source: None for source in queue.dropped if not source[0].closing}
            if not (queue.waiting or queue.dropped):
                self._blocked.unblock(queue)

    @contextlib.asynccontextmanager
    async def hold(self, id: ItemId, start_by: float) -> AsyncIterator[None]:
        """Pause an item, and then retry it at once. Raises Rejected if it is busy until ``start_by``."""

        async def wait_while(is_busy: Callable[[], bool]) -> None:
            while is_busy():
                if time.monotonic() >= start_by:
                    raise Rejected("a delivery is under way, so nothing was changed: try again with --timeout 60")
                await asyncio.sleep(HOLD_POLL_SECONDS)

        await wait_while(lambda: self.scheduler.find(*id).is_held)
        item = self.scheduler.find(*id)
        item.is_held = True
        try:
            if item.state == "queued":
                item.queue.fair_queue.remove(item.queue, item)
            if item.state not in ("starting", "running"):
                self.scheduler.put_back(item)
            await wait_while(lambda: item.state != "held")
            yield
        finally:
            item.is_held, item.is_urgent, item.due = False, True, math.inf
            self.take(item)


def _label(item: WorkItem) -> str:
    return item.kind.label(item.name, item.queue.receiver)
