"""Broadcasts: functions that every worker calls when a value is published on a topic to which they subscribe.

Each subscription has a bounded queue and handles its messages one at a time, in the order of their arrival.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import TYPE_CHECKING, Final, final

from quorate.app.model.context import Context, current
from quorate.app.model.methods import Method
from quorate.app.transport.waiting import wait_for
from quorate.app.transport.wire import Publish
from quorate.errors import ConfigError, InvalidArgument, Overloaded

if TYPE_CHECKING:
    from quorate.app.running import Running

__all__ = ["Subscription", "Topics", "matches"]

QUEUE_MAX: Final = 1000
"""Highest number of messages that wait for one function."""
HANDLE_SECONDS: Final = 60.0
"""Time limit for handling one message."""
TOPIC_MAX: Final = 255

_log = logging.getLogger("quorate.app")


def matches(pattern: str, topic: str) -> bool:
    """Return whether the pattern of a subscription matches a topic.

    >>> matches("prices/*", "prices/eur"), matches("prices/*", "orders"), matches("orders", "orders")
    (True, False, True)
    """
    return topic.startswith(pattern[:-1]) if pattern.endswith("*") else topic == pattern


@final
class Subscription:
    """A function and the topics to which it subscribes."""

    def __init__(self, pattern: str, method: Method) -> None:
        if not pattern or len(pattern) > TOPIC_MAX or "*" in pattern[:-1]:
            raise ConfigError(
                f"invalid topic {pattern!r}: expected a name such as 'prices/eur', or a prefix 'prices/*'"
            )
        self.pattern: Final = pattern
        self.method: Final = method


@final
class Topics:
    """The subscriptions of one worker, with their queues."""

    def __init__(self, running: Running, subscriptions: list[Subscription]) -> None:
        self._running = running
        self._queues: dict[Subscription, asyncio.Queue[Publish]] = {
            subscription: asyncio.Queue(QUEUE_MAX) for subscription in subscriptions
        }

    def receive(self, message: Publish) -> None:
        """Queue a message for all matching subscriptions. Raises Overloaded, or InvalidArgument if the value has a
        wrong type."""
        wanted = [queue for subscription, queue in self._queues.items() if matches(subscription.pattern, message.topic)]
        if any(queue.full() for queue in wanted):
            raise Overloaded(f"{QUEUE_MAX} messages on {message.topic!r} wait in this worker; publish more slowly")
        for subscription in self._queues:
            if matches(subscription.pattern, message.topic):
                subscription.method.decode_arguments(message.value)
        for queue in wanted:
            queue.put_nowait(message)

    async def handle(self) -> None:
        """Call the functions for the queued messages. Never returns."""
        await asyncio.gather(*(self._handle(subscription, queue) for subscription, queue in self._queues.items()))

    async def _handle(self, subscription: Subscription, queue: asyncio.Queue[Publish]) -> None:
        method = subscription.method
        while True:
            message = await queue.get()
            current.set(Context(self._running, time.monotonic() + HANDLE_SECONDS))
            try:
                arguments = method.decode_arguments(message.value)
                await wait_for(method.function(*arguments), HANDLE_SECONDS)
            except InvalidArgument as error:
                _log.warning("a message on %r cannot be handled: %s", message.topic, error)
            except Exception as error:
                name = type(error).__name__
                _log.warning("%s raised %s for %r: %s", method.shown, name, message.topic, error, exc_info=error)
