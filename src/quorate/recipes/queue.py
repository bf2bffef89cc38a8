"""Queues of work for any number of processes. The logic is in work_queue.py."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, final

from quorate.client.keys import Key, Value, value_of
from quorate.recipes.blocks import TaskBlock
from quorate.recipes.context import RecipeContext, TaskRunner
from quorate.recipes.work_queue import ACKNOWLEDGED, RETURNED, Delivery, WorkQueue, values_of

__all__ = ["AsyncItem", "AsyncQueue"]


class ItemView:
    """The properties of an item, the same for threads and for asyncio."""

    __slots__ = ("_delivery", "_runner")

    def __init__(self, delivery: Delivery, runner: Any) -> None:
        self._delivery = delivery
        self._runner = runner

    @property
    def value(self) -> bytes:
        """The value that was put."""
        return self._delivery.value

    @property
    def id(self) -> str:
        """The id of the item in its queue. Later items have greater ids."""
        return self._delivery.id.decode()

    @property
    def deliveries(self) -> int:
        """How often the item was handed out, this time included."""
        return self._delivery.deliveries

    @property
    def held(self) -> bool:
        """Whether certainly no other consumer has the item. This compares the clock with a deadline."""
        return self._delivery.held()

    def __repr__(self) -> str:
        return f"<Item {self._delivery}>"


@final
class AsyncItem(ItemView, TaskBlock):
    """An item of a queue that this consumer works on, until :meth:`ack`, :meth:`reject` or the end of its session.

    A context manager: the end of the block acknowledges the item, and an error returns it to the queue.
    """

    __slots__ = ()

    async def ack(self, *, timeout: float | None = None) -> None:
        """Remove the item from the queue, because it is done.

        Raises SessionLost if another consumer may have it, and Rejected if it was ended before. After RequestTimeout,
        repeat the call.
        """
        await self._runner.run(self._delivery.finish(ACKNOWLEDGED, timeout))

    async def reject(self, *, timeout: float | None = None) -> None:
        """Return the item to its old place in the queue. Raises like :meth:`ack`."""
        await self._runner.run(self._delivery.finish(RETURNED, timeout))

    async def _end(self, error: BaseException | None) -> None:
        if error is not None:
            self._delivery.give_back()
        elif self._delivery.end is None:
            await self.ack()

    def _abandon(self) -> None:
        self._delivery.give_back()


class TaskQueue:
    """Nothing: asyncio cannot wait for the cluster inside of ``len()``."""

    __slots__ = ()


class ThreadQueue:
    """What only a queue for threads has."""

    __slots__ = ()

    def size(self) -> int:
        """Return how many items are not acknowledged yet."""
        raise NotImplementedError

    def __len__(self) -> int:
        return self.size()

    def __bool__(self) -> bool:
        return True  # even if the queue is empty


@final
class AsyncQueue(TaskQueue):
    """A first-in, first-out queue of work for any number of processes. Made by :meth:`Client.queue`.

    An item stays in the queue until a consumer acknowledges it. If the consumer fails, the next one gets the item. So
    an item can be worked on more than once. Iterating takes items forever.

    * CONNECTED: an item belongs to this consumer alone.
    * SUSPENDED: it does as long as the item's ``held`` is true. Calls wait for the cluster.
    * LOST: others get the item, and ``ack`` raises SessionLost.

    asyncio: A canceled ``get`` takes nothing. A canceled ``put`` may have happened.

    >>> import quorate.aio
    >>> async with quorate.aio.local() as client:
    ...     jobs = client.queue("jobs")
    ...     ids = await jobs.put_many([b"first", b"second"])
    ...     async with await jobs.get() as item:
    ...         item.value, item.deliveries, await jobs.size()
    (b'first', 1, 2)
    """

    __slots__ = ("_queue", "_runner")

    def __init__(self, context: RecipeContext, runner: TaskRunner, name: Key, lease: float) -> None:
        self._queue = WorkQueue(context, name, lease)
        self._runner = runner

    async def put(self, value: Value, *, once: Key | None = None, timeout: float | None = None) -> str:
        """Put an item at the end of the queue, and return its id.

        With ``once``, a name of up to 255 bytes, nothing is put if that name was used within the last hour; the result
        is the id of the first item. So a producer can safely repeat a put whose outcome it does not know.
        """
        if once is not None:
            return await self._runner.run(self._queue.put_once(value_of(value), once, timeout))
        return (await self._runner.run(self._queue.put([value_of(value)], timeout)))[0]

    async def put_many(self, values: Iterable[Value], *, timeout: float | None = None) -> list[str]:
        """Put items in this order, in steps of up to 60 items and about 4 MiB, and return their ids.

        Each step happens as a whole or not at all. If one fails, its error has an ``outcomes`` list with an id or an
        error for each item.
        """
        return await self._runner.run(self._queue.put(values_of(values), timeout))

    async def get(self, timeout: float | None = None) -> AsyncItem | None:
        """Return the next item, or None if there is none within ``timeout`` seconds.

        Without a timeout this waits as long as it takes, and 0 looks once. Consumers that wait are served in order. A
        wait that ends early takes nothing.
        """
        taken: list[Delivery] = []
        try:
            delivery = await self._runner.run(self._queue.take(timeout, taken))
            return None if delivery is None else AsyncItem(delivery, self._runner)
        except BaseException:  # perhaps an interruption after the end of the flow
            for lost in taken:
                lost.give_back()
            raise

    async def size(self, *, timeout: float | None = None) -> int:
        """Return how many items are not acknowledged yet."""
        return await self._runner.run(self._queue.size(timeout))

    def __aiter__(self) -> AsyncQueue:
        return self

    async def __anext__(self) -> AsyncItem:
        while True:
            item = await self.get()
            if item is not None:
                return item

    def __repr__(self) -> str:
        return f"<Queue {self._queue.name}>"
