"""Items that are due, in one queue for each receiver, with the budgets that decide which start. Pure.

A fair queue keeps a bounded number of items. For those that it drops, it remembers only where they are stored, and asks
for them again when it has room. The longest queues lose their items first, so a slow receiver cannot crowd out others.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass
from typing import Any, Final, Protocol, final

from quorate.app.core.records.slots import SlotId
from quorate.app.model.clock import Alarm

__all__ = ["FairQueue", "QueuePolicy", "ReceiverQueue"]

QUEUED_MAX: Final = 20_000
"""The maximum number of waiting items in one fair queue. It may have half as many queues."""
RUNNING_MAX: Final = 1000


class Rereadable(Protocol):
    """An item that knows where it can be read again."""

    @property
    def source(self) -> Any: ...


@dataclass(frozen=True, eq=False)
class QueuePolicy:
    """``starting_max`` items of one component start at a time. A new receiver runs ``window`` of them."""

    starting_max: int
    window: int
    is_retry: bool = False
    is_routing: bool = False
    keeps_task: bool = False
    """Whether an item that has more to do goes on at once while no other waits."""


@final
class ReceiverQueue[T: Rereadable]:
    """The items that wait for one receiver. At most ``window`` of them run, and none while it is blocked."""

    __slots__ = (
        "alarm", "blocked_on", "dropped", "failures", "fair_queue", "is_quick", "obstacle", "receiver", "running",
        "waiting", "window",
    )  # fmt: skip

    def __init__(self, fair_queue: FairQueue[T], receiver: Hashable, window: int) -> None:
        self.fair_queue = fair_queue
        self.receiver = receiver
        self.window = window
        self.running = 0
        self.waiting: OrderedDict[T, float] = OrderedDict()
        """The waiting items, each with the time at which it was queued."""
        self.dropped: dict[Any, None] = {}
        self.obstacle = ""
        """Why the queue is blocked; empty if it is not."""
        self.blocked_on: SlotId | None = None
        self.failures = 0
        self.alarm: Alarm | None = None
        self.is_quick = False
        """The alarm that ends its pause, and whether it is one of a few short pauses."""


@final
class FairQueue[T: Rereadable]:
    """The queues of one policy and one component. They take turns. ``forget`` is called with each dropped item."""

    def __init__(self, policy: QueuePolicy, forget: Callable[[T], None]) -> None:
        self.policy: Final = policy
        self.queues: Final[dict[Hashable, ReceiverQueue[T]]] = {}
        self.size = 0
        self.starting = 0
        self._forget = forget
        self.running = self._blocked = 0
        self._ready: OrderedDict[ReceiverQueue[T], None] = OrderedDict()
        self._hungry: dict[ReceiverQueue[T], None] = {}
        """The queues that have dropped items, and have none left."""
        self._dropped: dict[Any, None] = {}

    @property
    def has_ready(self) -> bool:
        """Whether an item waits for nothing but the budget of the component."""
        return bool(self._ready)

    @property
    def can_start(self) -> bool:
        """Whether :meth:`start` has an item to return."""
        return bool(self._ready) and self.starting < self.policy.starting_max and self.running < RUNNING_MAX

    @property
    def can_block(self) -> bool:
        """Whether another queue may be blocked. Half of the queues are reserved for receivers that make progress."""
        return self._blocked < QUEUED_MAX // 4

    def add(self, receiver: Hashable, item: T, now: float, *, is_new: bool, must_fit: bool) -> ReceiverQueue[T] | None:
        """Add an item, and return its queue. Returns None if the item was dropped.

        An item that ``is_new`` does not overtake the items that were dropped before it, or they might never get room.
        """
        queue = self.queues.get(receiver)
        if queue is None:
            is_full = len(self.queues) >= QUEUED_MAX // 2 or (is_new and bool(self._dropped and self._ready))
        else:
            is_full = is_new and bool(queue.dropped)
        if is_full and not must_fit:
            (self._dropped if queue is None else queue.dropped)[item.source] = None
            self._forget(item)
            return None
        if queue is None:
            queue = self.queues[receiver] = ReceiverQueue(self, receiver, self.policy.window)
        if self.size >= QUEUED_MAX:
            self._trim()
        queue.waiting[item] = now
        self.size += 1
        self.update(queue)
        return queue

    def _trim(self) -> None:
        length = max(QUEUED_MAX // len(self.queues) // 2, 1)
        for queue in self.queues.values():
            while len(queue.waiting) > length:
                item, _ = queue.waiting.popitem()
                queue.dropped[item.source] = None
                self.size -= 1
                self._forget(item)

    def remove(self, queue: ReceiverQueue[T], item: T) -> None:
        """Remove a waiting item."""
        del queue.waiting[item]
        self.size -= 1
        self.update(queue)

    def start(self) -> T:
        """Return the next item, and count it as starting and running."""
        queue, _ = self._ready.popitem(last=False)
        queue.running += 1
        self.running += 1
        self.starting += 1
        item = next(iter(queue.waiting))
        self.remove(queue, item)
        return item

    def finish(self, queue: ReceiverQueue[T]) -> None:
        """Count the end of an item."""
        queue.running -= 1
        self.running -= 1
        self.update(queue)

    def set_obstacle(self, queue: ReceiverQueue[T], obstacle: str) -> None:
        """Block a queue, or unblock it if ``obstacle`` is empty."""
        self._blocked += bool(obstacle) - bool(queue.obstacle)
        queue.obstacle = obstacle
        self.update(queue)

    def update(self, queue: ReceiverQueue[T]) -> None:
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

    def missing(self) -> Iterator[Any]:
        """Yield the next sources of dropped items for which there is room now. The caller has to read them."""
        if self._hungry:
            source = next(iter(next(iter(self._hungry)).dropped))  # one slot may be enough for all of them
            for queue in [queue for queue in self._hungry if source in queue.dropped]:
                del queue.dropped[source]
                self.update(queue)
            yield source
        if self._dropped and len(self.queues) - self._blocked <= QUEUED_MAX // 8:
            source = next(iter(self._dropped))
            del self._dropped[source]
            yield source

    @property
    def is_missing(self) -> bool:
        """Whether :meth:`missing` may yield something."""
        return bool(self._hungry or self._dropped)
