"""Runs the chores that are due, so that a slow, failing or absent receiver delays only its own chores.

::

    agenda ──▶ backlog ──▶ attempt ──▶ verdict: done, failed or prevented
      ▲           ▲                       │
      └───────────┴── after a pause ──────┘

A chore that waits has a hint in the agenda or in a backlog, or none at all, but never an asyncio task. Each component
has a backlog with a budget of its own for each kind of work, and within it each receiving key has a window. A queue
whose receiver has no owner is blocked until the placement changes. A queue whose receiver fails tries a single chore
after a pause.

The rows of a slot do not say where a message goes. So a pair that was read from the store is first *routed*: its first
message is read, and the pair joins the queue of its receiver.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterable
from typing import Final, Literal, TypeAlias, final

from quorate.app.cleanup.sweeps import sweep
from quorate.app.core._core import Window
from quorate.app.core.records.slots import Claim, SlotId
from quorate.app.delivery.fair_queue import Backlog, Queue
from quorate.app.delivery.outbox import Outbox, receiver_of
from quorate.app.delivery.scheduler import Agenda
from quorate.app.delivery.work import Absent, Chore, Done, Failed, Later, Prevented, Routed, Verdict
from quorate.app.placement.table import Worker
from quorate.app.placement.watcher import TableWatcher
from quorate.app.runtime.environment import Environment
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.state.runs import RUNNING
from quorate.app.state.store import Address, Entry
from quorate.errors import CallFailed, Overloaded, QuorateError, Rejected

__all__ = ["Courier"]

Task: TypeAlias = Literal["route", "message", "message retry", "reminder", "reminder retry", "sweep"]
Placement: TypeAlias = tuple[Claim | None, Worker | None]

BUDGETS: Final[dict[Task, tuple[int, int]]] = {
    "route": (16, 16),
    "message": (128, 16),
    "message retry": (32, 16),
    "reminder": (32, 1),  # it may have to activate its key
    "reminder retry": (32, 1),
    "sweep": (512, 512),  # as many as a pipelined key can create during one commit
}
"""How many chores start at a time for one component, and the initial window of one receiver."""
WINDOW_MAX: Final = 128
WINDOW_SECONDS: Final = 0.5
"""The window of a receiver is the number of messages that it handles in about this time."""
TURN_SECONDS: Final = 0.5
"""A chore that runs longer than this stops counting against the budget, so that another one can start."""
PASS_CHORES: Final = 32
"""How many chores of one backlog start in one pass of the event loop."""
FAILURE_SECONDS: Final = 0.01
"""The minimum interval between retries that fail again, so that they use little of the worker's time."""
OVERDUE_MAX: Final = 1000
"""Reading a slot pauses while this many pairs wait to be routed, or this many sweeps to be done."""
QUICK_RETRIES: Final = 4
QUICK_SECONDS: Final = 0.05
"""A receiver that has moved or lost a connection gets a few quick retries."""
PROBE_SECONDS_MAX: Final = 10.0
PROBES_PER_SECOND: Final = 100
"""Later pauses grow to ``PROBE_SECONDS_MAX``, or further if the probes of many receivers would exceed this rate."""
STALL_SECONDS: Final = 60.0
STALLS_SHOWN: Final = 10
HOLD_POLL_SECONDS: Final = 0.02

_log = logging.getLogger("quorate.app")


@final
class Courier:
    """The chores of one worker. ``remind`` delivers a reminder."""

    def __init__(
        self,
        environment: Environment,
        watcher: TableWatcher,
        store: Window,
        outbox: Outbox,
        remind: Callable[[Chore], Awaitable[Verdict]],
    ) -> None:
        self.agenda: Final = Agenda(environment, self)
        self.rounds = 0
        """The number of janitor rounds in progress."""
        self._facilities = environment
        self._loop = environment.tasks.loop
        self._clock = environment.runtime.clock
        self._table = watcher.table
        self._store = store
        self._outbox = outbox
        self._remind = remind
        self._backlogs: dict[tuple[Task, str], Backlog] = {}
        self._waiting: dict[Chore, Queue] = {}
        self._running: dict[Chore, bool] = {}
        """The running chores, each with whether it has become due again meanwhile."""
        self._starting: dict[Chore, Backlog] = {}
        self._held: set[Chore] = set()
        self._urgent: set[Chore] = set()
        self._blocked: dict[SlotId, tuple[Placement, set[Queue]]] = {}
        self._slot_of_blocked: dict[Queue, SlotId] = {}
        self._quick_pauses: set[Queue] = set()
        self._stalls: set[tuple[OwnedSlot, bytes, str]] = set()
        self._has_closed_slots = self._is_advance_due = False
        self._paced_until = 0.0
        self._room = asyncio.Event()
        watcher.listen(self._placement_changed)

    @property
    def is_idle(self) -> bool:
        """Whether the courier is idle until the next timer or the next change of the placement."""
        is_busy = self._running or self._is_advance_due or self._quick_pauses or self.rounds
        return self.agenda.is_idle and not (is_busy or any(backlog.has_ready for backlog in self._backlogs.values()))

    def disown(self, owned: OwnedSlot) -> None:
        """Forget a closed slot."""
        self.agenda.disown(owned)
        self._has_closed_slots = True

    # Arriving

    def written(self, owned: OwnedSlot, key: bytes, entries: Iterable[Entry], is_certain: bool) -> None:
        """Schedule the chores of a commit that has been stored, or may have been."""
        previous = None
        for entry in entries:
            if entry.due is None and entry.kind != "reminder":
                continue
            chore = Chore.of(owned, key, entry.kind, entry.name)
            if is_certain and entry.kind == "reminder":
                self.agenda.discard(chore)
                self.agenda.failures.pop(chore, None)
                self._remove_problem(chore)
                if entry.name == RUNNING:
                    continue
            if entry.due is None or chore == previous or self.agenda.is_pausing(chore):
                continue
            if entry.due:
                self.agenda.add(chore, entry.due)
            elif chore in self._running:
                self._running[chore] = True
            else:
                self.take(chore, receiver_of(entry) if entry.kind == "message" else None)
            previous = chore

    def take(
        self, chore: Chore, receiver: Address | None = None, *, has_failed: bool = False, is_new: bool = True
    ) -> None:
        """Queue a due chore. ``receiver`` is the receiver of a message, if it is known."""
        if chore.owned.closing:
            if chore not in self._waiting:  # one that is in a queue leaves it in its turn, or with its slot
                self._forget(chore)
        elif chore in self._running:
            self._running[chore] = True
        elif chore not in self._waiting and chore not in self._held:
            if (failure := self.agenda.failures.get(chore)) is not None:
                has_failed, receiver = True, receiver or failure[1]
            component = chore.owned.slot_id[0]
            if chore.kind == "reminder":
                self._enqueue("reminder retry" if has_failed else "reminder", component, chore.key, chore, is_new)
            elif chore.kind != "message":
                self._enqueue("sweep", component, chore.key, chore, is_new)
            elif receiver is None:
                self._enqueue("route", component, None, chore)
            else:
                receiver = self._outbox.locate(receiver)
                self._enqueue("message retry" if has_failed else "message", receiver.component, receiver, chore, is_new)

    def _enqueue(
        self, task: Task, component: str, receiver: Hashable, chore: Chore, is_new: bool = False
    ) -> Queue | None:
        backlog = self._backlogs.get((task, component))
        if backlog is None:
            backlog = self._backlogs[task, component] = Backlog(*BUDGETS[task], self._forget)
        is_urgent = chore in self._urgent
        queue = backlog.add(receiver, chore, time.monotonic(), is_new=is_new, must_fit=is_urgent or task == "route")
        if queue is not None:
            self._waiting[chore] = queue
            if is_urgent and not isinstance(receiver, Absent):
                queue.waiting.move_to_end(chore, last=False)
                self._unblock(queue)
        self._wake()
        return queue

    def _forget(self, chore: Chore) -> None:
        self._waiting.pop(chore, None)
        self._urgent.discard(chore)
        self.agenda.failures.pop(chore, None)

    async def wait_for_room(self, chore: Chore) -> None:
        """Pause the reader of a slot while many chores that depend only on the store are queued."""
        while chore.kind != "reminder" and (queue := self._waiting.get(chore)) is not None:
            is_sweep = chore.kind != "message"
            if not (is_sweep or queue.receiver is None):
                return
            if (queue.backlog.size if is_sweep else len(queue.waiting)) < OVERDUE_MAX:
                return
            self._room.clear()
            await self._room.wait()

    def refill(self) -> None:
        """Reload dropped chores if there is room for them. Called when a reader has finished."""
        self._wake()

    # Running

    def _wake(self) -> None:
        if not self._is_advance_due:
            self._is_advance_due = True
            self._loop.call_soon(self._advance)

    def _advance(self) -> None:
        self._is_advance_due = False
        for (task, _), backlog in self._backlogs.items():
            for _ in range(PASS_CHORES):
                if not backlog.can_start or self._must_spare_store(backlog):  # a running chore will wake it
                    break
                queue, chore = backlog.start()
                del self._waiting[chore]
                self._running[chore], self._starting[chore] = False, backlog
                self._facilities.deadlines.add(time.monotonic() + TURN_SECONDS, self._end_turn, chore)
                self._facilities.tasks.start(self._run(task, queue, chore))
            else:
                self._wake()
        self._room.set()
        if any(backlog.is_missing for backlog in self._backlogs.values()):
            self._read_missing()

    def _read_missing(self) -> None:
        """Read dropped chores again, a few slots at a time, once the earlier ones have been routed."""
        routes = (backlog for (task, _), backlog in self._backlogs.items() if task == "route")
        if not (self.agenda.is_reading or any(backlog.has_ready for backlog in routes)):
            for backlog in self._backlogs.values():
                for source in backlog.missing():
                    self.agenda.read(*source)

    def _end_turn(self, chore: Chore) -> None:
        self._free(self._starting.pop(chore))

    def _free(self, backlog: Backlog) -> None:
        backlog.starting -= 1
        self._wake()

    async def _run(self, task: Task, queue: Queue, chore: Chore) -> None:
        began, backlog = time.monotonic(), queue.backlog
        try:
            verdict = Done() if chore.owned.closing else await self._attempt(task, queue, chore)
            while task == "message" and self._may_go_on(verdict, queue, chore):
                self._resize_window(queue, verdict, time.monotonic() - began)
                self._running[chore], began = False, time.monotonic()
                verdict = await self._attempt(task, queue, chore)
        except QuorateError as error:
            verdict = Prevented(error)
        except Exception as error:  # a custom store may raise anything
            _log.exception("%s: %s has failed", chore.owned.describe(chore.key), self._action(chore, queue))
            verdict = Prevented(CallFailed(repr(error), type=type(error).__name__, text=str(error)))
        now, is_due_again = time.monotonic(), self._running.pop(chore)
        if self._starting.pop(chore, None) is not None:
            self._facilities.deadlines.remove(chore)
            if task.endswith("retry") and isinstance(verdict, (Failed, Prevented)):
                self._paced_until = max(self._paced_until, now) + FAILURE_SECONDS
                self._loop.call_later(self._paced_until - now, self._free, backlog)
            else:
                backlog.starting -= 1
        self._resize_window(queue, verdict, now - began)
        if not isinstance(verdict, Routed):
            self._urgent.discard(chore)
        self._follow(verdict, task, queue, chore, is_due_again)
        backlog.finish(queue)
        self._wake()

    def _may_go_on(self, verdict: Verdict, queue: Queue, chore: Chore) -> bool:
        """Return whether a pair would be the next to start anyway, so that it need not pass through its backlog."""
        backlog = queue.backlog
        has_more = isinstance(verdict, Done) and (verdict.has_more or self._running[chore])
        is_in_turn = chore in self._starting and not (
            queue.waiting or queue.obstacle or backlog.has_ready or backlog.is_missing
        )
        is_usual = not (chore.owned.closing or queue.failures or self._held or self._urgent or self.agenda.failures)
        return has_more and is_in_turn and is_usual and not self._must_spare_store(backlog)

    def _must_spare_store(self, backlog: Backlog) -> bool:
        """Half of the store's window is reserved for calls. Each backlog may still run a few chores."""
        return 2 * self._store.requests >= self._store.size and 8 * backlog.running >= self._store.size

    @staticmethod
    def _resize_window(queue: Queue, verdict: Verdict, seconds: float) -> None:
        if not isinstance(queue.receiver, Address):
            return
        if seconds >= WINDOW_SECONDS:
            queue.window = max(queue.window // 2, 1)
        elif isinstance(verdict, Done):
            queue.window = min(2 * queue.window, WINDOW_MAX)

    async def _attempt(self, task: Task, queue: Queue, chore: Chore) -> Verdict:
        if chore.kind == "reminder":
            return await self._remind(chore)
        is_urgent = chore in self._urgent
        if task == "route":
            return await self._outbox.route(chore, is_urgent=is_urgent)
        with contextlib.closing(chore.owned.open(chore.key)) as state:
            if chore.kind == "message":
                count = max(queue.window // (queue.running + len(queue.waiting)), 1)
                return await self._outbox.deliver(state, chore, count, is_urgent=is_urgent)
            due = await sweep(state, chore.kind, chore.name)
            return Done() if due is None else Later(due)

    def _follow(self, verdict: Verdict, task: Task, queue: Queue, chore: Chore, is_due_again: bool) -> None:
        """Decide where a chore goes after an attempt."""
        receiver = queue.receiver if isinstance(queue.receiver, Address) else None
        if chore.owned.closing:
            self._forget(chore)
        elif isinstance(verdict, (Done, Later)):
            if isinstance(verdict, Later):
                self.agenda.add(chore, verdict.due)
            if isinstance(verdict, Done) or chore.kind not in ("message", "reminder"):
                self.agenda.failures.pop(chore, None)
                self._remove_problem(chore, queue)
                queue.failures = 0
            if is_due_again or (isinstance(verdict, Done) and verdict.has_more):
                self.take(chore, receiver)
        elif isinstance(verdict, Routed):
            self._remove_problem(chore)
            self.take(chore, verdict.receiver, has_failed=verdict.has_failed, is_new=False)
        elif isinstance(verdict, Absent):
            if chore not in self._held and (parked := self._enqueue("route", verdict.slot_id[0], verdict, chore)):
                self._block(parked, verdict.slot_id, verdict.reason)
        elif isinstance(verdict, Failed):
            queue.failures = 0
            self._postpone(chore, queue, verdict.error, verdict.failures, verdict.retry_at)
        elif receiver is not None and verdict.owner is not None and (queue.obstacle or queue.backlog.can_block):
            if chore not in self._held:
                self._enqueue(task, receiver.component, receiver, chore)
                self._pause_receiver(queue, receiver, chore, verdict)
        else:
            failures = self.agenda.failures.get(chore, (0, None))[0] + 1
            self._postpone(chore, queue, verdict.error, failures, self._clock.now() + self.agenda.pause(failures))

    def _postpone(self, chore: Chore, queue: Queue, error: str | QuorateError, failures: int, retry_at: float) -> None:
        self.agenda.discard(chore)
        self.agenda.failures[chore] = failures, queue.receiver if isinstance(queue.receiver, Address) else None
        self.agenda.add(chore, retry_at)
        action = self._action(chore, queue)
        self._facilities.problems.add(chore.owned, chore.key, action, error, failures=failures, retry_at=retry_at)

    def _remove_problem(self, chore: Chore, queue: Queue | None = None) -> None:
        if not self._facilities.problems.is_empty:  # making the label takes time
            self._facilities.problems.remove(chore.owned, chore.key, self._action(chore, queue))

    def _action(self, chore: Chore, queue: Queue | None = None) -> str:
        """Return the label of a chore in ``quorate app status``."""
        if chore.kind == "reminder":
            return f"on_reminder({chore.name.decode(errors='replace')!r})"
        if chore.kind != "message":
            return "sweep"
        receiver = None if queue is None else queue.receiver
        if isinstance(receiver, Absent):
            return f"send to {receiver.slot_id[0]}"
        return self._outbox.action(receiver) if isinstance(receiver, Address) else "send"

    # Blocked receivers

    def _placement(self, slot_id: SlotId) -> Placement:
        claim = self._table.claim(*slot_id)
        return claim, None if claim is None else self._table.workers.get(claim.worker)

    def _block(self, queue: Queue, slot_id: SlotId, obstacle: str) -> None:
        queue.backlog.set_obstacle(queue, obstacle)
        self._blocked.setdefault(slot_id, (self._placement(slot_id), set()))[1].add(queue)
        self._slot_of_blocked[queue] = slot_id

    def _pause_receiver(self, queue: Queue, receiver: Address, chore: Chore, verdict: Prevented) -> None:
        slot_id, error = (receiver.component, receiver.slot), verdict.error
        if queue.obstacle or self._table.claim(*slot_id) != verdict.owner:
            return
        queue.failures, queue.window = queue.failures + 1, 1
        obstacle = (
            f"{error.type}: {error.text}" if isinstance(error, CallFailed) else f"{type(error).__name__}: {error}"
        )
        self._block(queue, slot_id, obstacle)
        failures = queue.failures - (0 if isinstance(error, (CallFailed, Overloaded)) else QUICK_RETRIES)
        unblock = functools.partial(self._unblock, queue)
        if failures <= 0:  # in real time, like the retries of a call
            self._quick_pauses.add(queue)
            queue.alarm = self._loop.call_later(QUICK_SECONDS * 2 ** (queue.failures - 1), unblock)
            return
        seconds = min(self.agenda.pause(failures), PROBE_SECONDS_MAX + len(self._slot_of_blocked) / PROBES_PER_SECOND)
        queue.alarm = self._clock.call_later(seconds, unblock)
        action, retry_at = self._action(chore, queue), self._clock.now() + seconds
        self._facilities.problems.add(chore.owned, chore.key, action, obstacle, failures=failures, retry_at=retry_at)

    def _unblock(self, queue: Queue) -> None:
        slot_id = self._slot_of_blocked.pop(queue, None)
        if slot_id is None:
            return
        self._blocked[slot_id][1].remove(queue)
        if not self._blocked[slot_id][1]:
            del self._blocked[slot_id]
        if queue.alarm is not None:
            queue.alarm.cancel()
            queue.alarm = None
        self._quick_pauses.discard(queue)
        queue.backlog.set_obstacle(queue, "")
        self._wake()

    def _placement_changed(self) -> None:
        for slot_id, (placement, queues) in list(self._blocked.items()):
            if placement != self._placement(slot_id):
                for queue in list(queues):
                    queue.failures = 0
                    self._unblock(queue)

    async def watch_stalls(self) -> None:
        """List the queues in ``quorate app status`` whose first chore has waited too long. Never returns."""
        while True:
            await asyncio.sleep(STALL_SECONDS / 12)
            if self._has_closed_slots:
                self._drop_closed_slots()
            stalls, problems = set(), self._facilities.problems
            before = time.monotonic() - STALL_SECONDS
            for backlog in self._backlogs.values():
                queues = (queue for queue in backlog.queues.values() if queue.waiting)
                stalled = (queue for queue in queues if next(iter(queue.waiting.values())) < before)
                for queue in itertools.islice(stalled, STALLS_SHOWN):
                    chore = next(iter(queue.waiting))
                    stall = (chore.owned, chore.key, self._action(chore, queue))
                    reason = (
                        queue.obstacle or f"the receiver does not keep up, and {backlog.size:,} wait in this worker"
                    )
                    problems.add(*stall, f"has waited for over {STALL_SECONDS:g} s: {reason}", failures=1)
                    stalls.add(stall)
            for stall in self._stalls - stalls:
                problems.remove(*stall)
            self._stalls = stalls

    def _drop_closed_slots(self) -> None:
        self._has_closed_slots = False
        for chore, queue in list(self._waiting.items()):
            if chore.owned.closing:
                queue.backlog.remove(queue, chore)
                self._forget(chore)
        for queue in list(self._slot_of_blocked):
            queue.dropped = {source: None for source in queue.dropped if not source[0].closing}
            if not (queue.waiting or queue.dropped):
                self._unblock(queue)

    # For operators

    @contextlib.asynccontextmanager
    async def hold(self, chore: Chore, start_by: float) -> AsyncIterator[None]:
        """Pause a pair's delivery, and then retry it at once. Raises Rejected if it is busy until ``start_by``."""

        async def wait_while(is_busy: Callable[[], bool]) -> None:
            while is_busy():
                if time.monotonic() >= start_by:
                    raise Rejected("a delivery is under way, so nothing was changed: try again with --timeout 60")
                await asyncio.sleep(HOLD_POLL_SECONDS)

        await wait_while(lambda: chore in self._held)
        self._held.add(chore)
        try:
            if (queue := self._waiting.pop(chore, None)) is not None:
                queue.backlog.remove(queue, chore)
            await wait_while(lambda: chore in self._running)
            yield
        finally:
            self._held.remove(chore)
            self._urgent.add(chore)
            self.agenda.discard(chore)
            self.take(chore)
