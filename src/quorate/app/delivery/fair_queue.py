"""Chores that are due, in one queue for each receiver, with the budgets that decide which start. Pure.

A backlog keeps a bounded number of hints. For those that it drops, it remembers only where they are stored, and asks
for them again when it has room. The longest queues lose their hints first, so a slow receiver cannot crowd out the
others.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from typing import Final, final

from quorate.app.delivery.work import Chore, Source
from quorate.app.model.clock import Alarm

__all__ = ["Backlog", "Queue"]

HINTS_MAX: Final = 20_000
"""The maximum number of waiting chores in one backlog. It may have half as many queues."""
RUNNING_MAX: Final = 1000


@final
class Queue:
    """The chores that wait for one receiver. At most ``window`` of them run, and none while it is blocked."""

    __slots__ = ("alarm", "backlog", "dropped", "failures", "obstacle", "receiver", "running", "waiting", "window")

    def __init__(self, backlog: Backlog, receiver: Hashable, window: int) -> None:
        self.backlog = backlog
        self.receiver = receiver
        self.window = window
        self.running = 0
        self.waiting: OrderedDict[Chore, float] = OrderedDict()
        """The waiting chores, each with the time at which it was queued."""
        self.dropped: dict[Source, None] = {}
        self.obstacle = ""
        """Why the queue is blocked; empty if it is not."""
        self.failures = 0
        self.alarm: Alarm | None = None


@final
class Backlog:
    """The queues of one kind of chore for one component. Its receivers take turns.

    ``starting_max`` chores may be starting at a time. ``forget`` is called with each chore that is dropped.
    """

    def __init__(self, starting_max: int, window: int, forget: Callable[[Chore], None]) -> None:
        self.queues: Final[dict[Hashable, Queue]] = {}
        self.size = 0
        self.starting = 0
        self._starting_max = starting_max
        self._window = window
        self._forget = forget
        self.running = self._blocked = 0
        self._ready: OrderedDict[Queue, None] = OrderedDict()
        self._hungry: dict[Queue, None] = {}
        """The queues that have dropped chores, and have none left."""
        self._dropped: dict[Source, None] = {}

    @property
    def has_ready(self) -> bool:
        """Whether a chore waits for nothing but the budget of the component."""
        return bool(self._ready)

    @property
    def can_start(self) -> bool:
        """Whether :meth:`start` has a chore to return."""
        return bool(self._ready) and self.starting < self._starting_max and self.running < RUNNING_MAX

    @property
    def can_block(self) -> bool:
        """Whether another queue may be blocked. Half of the queues are reserved for receivers that make progress."""
        return self._blocked < HINTS_MAX // 4

    def add(self, receiver: Hashable, chore: Chore, now: float, *, is_new: bool, must_fit: bool) -> Queue | None:
        """Add a chore, and return its queue. Returns None if the chore was dropped.

        A chore that ``is_new`` does not overtake the chores that were dropped before it, or they might never get room.
        """
        queue = self.queues.get(receiver)
        if queue is None:
            is_full = len(self.queues) >= HINTS_MAX // 2 or (is_new and bool(self._dropped and self._ready))
        else:
            is_full = is_new and bool(queue.dropped)
        if is_full and not must_fit:
            (self._dropped if queue is None else queue.dropped)[chore.source] = None
            self._forget(chore)
            return None
        if queue is None:
            queue = self.queues[receiver] = Queue(self, receiver, self._window)
        if self.size >= HINTS_MAX:
            self._trim()
        queue.waiting[chore] = now
        self.size += 1
        self.update(queue)
        return queue

    def _trim(self) -> None:
        length = max(HINTS_MAX // len(self.queues) // 2, 1)
        for queue in self.queues.values():
            while len(queue.waiting) > length:
                chore, _ = queue.waiting.popitem()
                queue.dropped[chore.source] = None
                self.size -= 1
                self._forget(chore)

    def remove(self, queue: Queue, chore: Chore) -> None:
        """Remove a waiting chore."""
        del queue.waiting[chore]
        self.size -= 1
        self.update(queue)

    def start(self) -> tuple[Queue, Chore]:
        """Return the next chore, and count it as starting and running."""
        queue, _ = self._ready.popitem(last=False)
        queue.running += 1
        self.running += 1
        self.starting += 1
        chore = next(iter(queue.waiting))
        self.remove(queue, chore)
        return queue, chore

    def finish(self, queue: Queue) -> None:
        """Count the end of a chore."""
        queue.running -= 1
        self.running -= 1
        self.update(queue)

    def set_obstacle(self, queue: Queue, obstacle: str) -> None:
        """Block a queue, or unblock it if ``obstacle`` is empty."""
        self._blocked += bool(obstacle) - bool(queue.obstacle)
        queue.obstacle = obstacle
        self.update(queue)

    def update(self, queue: Queue) -> None:
        """Update the bookkeeping after a queue has changed."""
        if queue.waiting and queue.running < queue.window and not queue.obstacle:
            self._ready[queue] = None
        else:
            self._ready.pop(queue, None)
        if queue.dropped and not (queue.waiting or queue.obstacle):
            self._hungry[queue] = None
        elif self._hungry:
            self._hungry.pop(queue, None)
        if not (queue.waiting or queue.running or queue.dropped or queue.obstacle):
            del self.queues[queue.receiver]

    def missing(self) -> Iterator[Source]:
        """Yield the next sources of dropped chores for which there is room now. The caller has to read them."""
        if self._hungry:
            source = next(iter(next(iter(self._hungry)).dropped))  # one slot may be enough for all of them
            for queue in [queue for queue in self._hungry if source in queue.dropped]:
                del queue.dropped[source]
                self.update(queue)
            yield source
        if self._dropped and len(self.queues) - self._blocked <= HINTS_MAX // 8:
            source = next(iter(self._dropped))
            del self._dropped[source]
            yield source

    @property
    def is_missing(self) -> bool:
        """Whether :meth:`missing` may yield something."""
        return bool(self._hungry or self._dropped)
