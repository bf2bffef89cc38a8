"""The queues whose receiver is absent or fails. A change of its placement unblocks them, and so does a pause's end."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Iterator
from typing import Final, final

from quorate.app.core.records.slots import SlotId
from quorate.app.core.records.tasks import TASK
from quorate.app.delivery.scheduler import retry_pause
from quorate.app.delivery.work import Prevented, Queue, WorkItem
from quorate.app.placement.watcher import TableWatcher
from quorate.app.runtime.environment import Environment
from quorate.app.state.store import Address
from quorate.app.stats.problems import describe_error
from quorate.errors import CallFailed, Overloaded

__all__ = ["BlockedQueues"]

QUICK_RETRIES: Final = 4
QUICK_SECONDS: Final = 0.05
"""A receiver that has moved or lost a connection gets a few quick retries."""
PROBE_SECONDS_MAX: Final = 10.0
PROBES_PER_SECOND: Final = 100
"""Later pauses grow to ``PROBE_SECONDS_MAX``, or further if the probes of many receivers would exceed this rate."""


@final
class BlockedQueues:
    """The blocked queues of one worker. ``wake`` is called when one is unblocked."""

    def __init__(self, environment: Environment, watcher: TableWatcher, wake: Callable[[], None]) -> None:
        self._environment = environment
        self._table = watcher.table
        self._wake = wake
        self._by_slot: dict[SlotId, tuple[object, dict[Queue, None]]] = {}
        """For each slot: its claim and its worker when a queue first blocked on it, and the blocked queues."""
        self._count = 0
        watcher.listen(self._placement_changed)

    def __iter__(self) -> Iterator[Queue]:
        return iter([queue for _, queues in self._by_slot.values() for queue in queues])

    def _placement(self, slot_id: SlotId) -> object:
        if self._table.declarations.get(slot_id[0]) == TASK:
            return self._table.worker_changes
        claim = self._table.claim(*slot_id)
        return claim, None if claim is None else self._table.workers.get(claim.worker)

    def block(self, queue: Queue, slot_id: SlotId, obstacle: str) -> None:
        """Block a queue until the placement of a slot changes."""
        self._count += queue.blocked_on is None
        self._by_slot.setdefault(slot_id, (self._placement(slot_id), {}))[1][queue] = None
        queue.blocked_on = slot_id
        queue.fair_queue.set_obstacle(queue, obstacle)

    def pause(self, queue: Queue, receiver: Address, item: WorkItem, verdict: Prevented) -> None:
        """Block the queue of a receiver that has failed, and let it try a single item after a pause."""
        slot_id, obstacle = (receiver.component, receiver.slot), describe_error(verdict.error)
        if queue.obstacle or self._table.claim(*slot_id) != verdict.owner:
            return
        queue.failures, queue.window = queue.failures + 1, 1
        self.block(queue, slot_id, obstacle)
        failures = queue.failures - (0 if isinstance(verdict.error, (CallFailed, Overloaded)) else QUICK_RETRIES)
        unblock, clock = functools.partial(self.unblock, queue), self._environment.runtime.clock
        queue.is_quick = failures <= 0
        if queue.is_quick:  # in real time, like the retries of a call
            queue.alarm = asyncio.get_running_loop().call_later(QUICK_SECONDS * 2 ** (queue.failures - 1), unblock)
            return
        seconds = min(retry_pause(failures), PROBE_SECONDS_MAX + self._count / PROBES_PER_SECOND)
        queue.alarm = clock.call_later(seconds, unblock)
        action, retry_at = item.kind.label(item.name, receiver), clock.now() + seconds
        self._environment.problems.add(item.owned, item.key, action, obstacle, failures=failures, retry_at=retry_at)

    def unblock(self, queue: Queue) -> None:
        """Unblock a queue, if it is blocked."""
        if queue.blocked_on is None:
            return
        _, queues = self._by_slot[queue.blocked_on]
        del queues[queue]
        if not queues:
            del self._by_slot[queue.blocked_on]
        if queue.alarm is not None:
            queue.alarm.cancel()
        queue.blocked_on, queue.alarm, queue.is_quick, self._count = None, None, False, self._count - 1
        queue.fair_queue.set_obstacle(queue, "")
        self._wake()

    def _placement_changed(self) -> None:
        for slot_id, (placement, queues) in list(self._by_slot.items()):
            if placement != self._placement(slot_id):
                for queue in list(queues):
                    queue.failures = 0
                    self.unblock(queue)
