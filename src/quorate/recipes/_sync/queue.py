"""Classes for threads. Generated from recipes/queue.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

from collections.abc import Iterable
from typing import final

from quorate.client.keys import Key, Value, value_of
from quorate.recipes.blocks import ThreadBlock
from quorate.recipes.context import RecipeContext, ThreadRunner
from quorate.recipes.queue import ItemView, ThreadQueue
from quorate.recipes.work_queue import ACKNOWLEDGED, RETURNED, Delivery, WorkQueue, values_of

__all__ = ["Item", "Queue"]


@final
class Item(ItemView, ThreadBlock):
    """An item of a queue that this consumer works on, until :meth:`ack`, :meth:`reject` or the end of its session.

    A context manager: the end of the block acknowledges the item, and an error returns it to the queue.
    """

    __slots__ = ()

    def ack(self, *, timeout: float | None = None) -> None:
        """Remove the item from the queue, because it is done.

        Raises SessionLost if another consumer may have it, and Rejected if it was ended before. After RequestTimeout,
        repeat the call.
        """
        self._runner.run(self._delivery.finish(ACKNOWLEDGED, timeout))

    def reject(self, *, timeout: float | None = None) -> None:
        """Return the item to its old place in the queue. Raises like :meth:`ack`."""
        self._runner.run(self._delivery.finish(RETURNED, timeout))

    def _end(self, error: BaseException | None) -> None:
        if error is not None:
            self._delivery.give_back()
        elif self._delivery.end is None:
            self.ack()

    def _abandon(self) -> None:
        self._delivery.give_back()


@final
class Queue(ThreadQueue):
    """A first-in, first-out queue of work for any number of processes. Made by :meth:`Client.queue`.

    An item stays in the queue until a consumer acknowledges it. If the consumer fails, the next one gets the item. So
    an item can be worked on more than once. Iterating takes items forever.

    * CONNECTED: an item belongs to this consumer alone.
    * SUSPENDED: it does as long as the item's ``held`` is true. Calls wait for the cluster.
    * LOST: others get the item, and ``ack`` raises SessionLost.

    >>> import quorate
    >>> with quorate.local() as client:
    ...     jobs = client.queue("jobs")
    ...     ids = jobs.put_many([b"first", b"second"])
    ...     with jobs.get() as item:
    ...         item.value, item.deliveries, jobs.size()
    (b'first', 1, 2)
    """

    __slots__ = ("_queue", "_runner")

    def __init__(self, context: RecipeContext, runner: ThreadRunner, name: Key, lease: float) -> None:
        self._queue = WorkQueue(context, name, lease)
        self._runner = runner

    def put(self, value: Value, *, once: Key | None = None, timeout: float | None = None) -> str:
        """Put an item at the end of the queue, and return its id.

        With ``once``, a name of up to 255 bytes, nothing is put if that name was used within the last hour; the result
        is the id of the first item. So a producer can safely repeat a put whose outcome it does not know.
        """
        if once is not None:
            return self._runner.run(self._queue.put_once(value_of(value), once, timeout))
        return self._runner.run(self._queue.put([value_of(value)], timeout))[0]

    def put_many(self, values: Iterable[Value], *, timeout: float | None = None) -> list[str]:
        """Put items in this order, in steps of up to 60 items and about 4 MiB, and return their ids.

        Each step happens as a whole or not at all. If one fails, its error has an ``outcomes`` list with an id or an
        error for each item.
        """
        return self._runner.run(self._queue.put(values_of(values), timeout))

    def get(self, timeout: float | None = None) -> Item | None:
        """Return the next item, or None if there is none within ``timeout`` seconds.

        Without a timeout this waits as long as it takes, and 0 looks once. Consumers that wait are served in order. A
        wait that ends early takes nothing.
        """
        taken: list[Delivery] = []
        try:
            delivery = self._runner.run(self._queue.take(timeout, taken))
            return None if delivery is None else Item(delivery, self._runner)
        except BaseException:  # perhaps an interruption after the end of the flow
            for lost in taken:
                lost.give_back()
            raise

    def size(self, *, timeout: float | None = None) -> int:
        """Return how many items are not acknowledged yet."""
        return self._runner.run(self._queue.size(timeout))

    def __iter__(self) -> Queue:
        return self

    def __next__(self) -> Item:
        while True:
            item = self.get()
            if item is not None:
                return item

    def __repr__(self) -> str:
        return f"<Queue {self._queue.name}>"
