"""Broadcasts: functions that every worker calls when a value is published on a topic to which they subscribe.

Each subscription has a bounded queue and handles its messages one at a time, in the order of their arrival.
"""

from __future__ import annotations

import asyncio
import functools
from typing import Final, final

from quorate.app.core.records.wire import Publish
from quorate.app.model.context import Runtime
from quorate.app.model.extensions import CallInfo
from quorate.app.model.methods import Method
from quorate.app.model.resources import Resources
from quorate.app.model.topics import Subscription, matches
from quorate.app.runtime.standalone import run_standalone
from quorate.errors import Overloaded

__all__ = ["Topics"]

QUEUE_MAX: Final = 1000
"""Highest number of messages that wait for one function."""
HANDLE_SECONDS: Final = 60.0
"""Time limit for handling one message."""


@final
class Topics:
    """The subscriptions of one worker, with their queues."""

    def __init__(self, runtime: Runtime, subscriptions: list[Subscription], resources: Resources) -> None:
        methods = [subscription.method for subscription in subscriptions]
        self._resources = {method: resources.for_function(method.function, method.shown, skip=1) for method in methods}
        self._runtime = runtime
        self._queues: dict[Subscription, asyncio.Queue[Publish]] = {
            subscription: asyncio.Queue(QUEUE_MAX) for subscription in subscriptions
        }
        self._unhandled = 0

    @property
    def is_idle(self) -> bool:
        """Whether no message waits or is being handled."""
        return not self._unhandled

    def receive(self, message: Publish) -> None:
        """Queue a message for all matching subscriptions. Raises Overloaded, or InvalidArgument if the value has a
        wrong type."""
        wanted = [queue for subscription, queue in self._queues.items() if matches(subscription.pattern, message.topic)]
        if any(queue.full() for queue in wanted):
            raise Overloaded(f"{QUEUE_MAX} messages on {message.topic!r} wait in this worker; publish more slowly")
        for subscription in self._queues:
            if matches(subscription.pattern, message.topic):
                subscription.method.check_broadcast(message.value)
        for queue in wanted:
            queue.put_nowait(message)
        self._unhandled += len(wanted)

    async def handle(self) -> None:
        """Call the functions for the queued messages. Never returns."""
        await asyncio.gather(*(self._handle(subscription, queue) for subscription, queue in self._queues.items()))

    async def _handle(self, subscription: Subscription, queue: asyncio.Queue[Publish]) -> None:
        method = subscription.method
        while True:
            message = await queue.get()
            call = CallInfo("broadcast", "", message.topic, method.name, message.headers or {})
            function = functools.partial(_call, method, message, self._resources[method])
            await run_standalone(self._runtime, call, f"{method.shown} for {message.topic!r}", function, HANDLE_SECONDS)
            self._unhandled -= 1


async def _call(method: Method, message: Publish, resources: dict[str, object]) -> object:
    return await method.function(*method.decode_arguments(message.value), **resources)
