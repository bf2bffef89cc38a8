"""Passes the messages of one caller to the host, and the answers back."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from typing import Final, NamedTuple, final

from quorate.app.core._core import BaseEndpoint
from quorate.app.core.records.failures import encode_error
from quorate.app.core.records.wire import ADMIN, Call, Cancel, Credit, End, HandOver, Message, Publish, SendAnswer
from quorate.app.runtime.host import Host
from quorate.app.runtime.incoming import Incoming, Stream
from quorate.app.runtime.topics import Topics
from quorate.app.runtime.watchdog import Watchdog
from quorate.app.transport.connection import Connection
from quorate.errors import QuorateError, RequestTimeout

__all__ = ["Endpoint", "Recipients", "RemoteEndpoint"]

QUIET_SECONDS: Final = 0.1
DRIFT: Final = 0.001
"""How much faster the clock of a worker may run than that of a caller."""


class Recipients(NamedTuple):
    """The parts of a worker that receive messages."""

    host: Host
    topics: Topics
    administer: Callable[[Call, SendAnswer], None]
    take_over: Callable[[HandOver, SendAnswer], None]


class Endpoint(BaseEndpoint):
    """Serves one caller. For the caller in this process, it takes the place of a connection."""

    _host: Host
    _calls: dict[int, Incoming]

    def __init__(self, recipients: Recipients, answer: SendAnswer, connection: Connection | None = None) -> None:
        super().__init__(recipients.host, answer, connection)
        self._recipients = recipients

    def _handle(self, message: Message) -> None:
        """Handle a message that is not a call of a component."""
        if isinstance(message, Call):
            if message.method != ADMIN:
                raise self._host.unknown_error(message)
            self._recipients.administer(message, self._answered)
        elif isinstance(message, Publish):
            self._recipients.topics.receive(message)
            self._answer(End(message.id))
        elif isinstance(message, HandOver):
            self._recipients.take_over(message, self._answer)
        elif isinstance(message, Cancel) and message.id in self._calls:
            self._calls[message.id].abandon()
        elif isinstance(message, Credit) and isinstance(stream := self._calls.get(message.id), Stream):
            stream.add_credit(message.values)

    def leave(self) -> None:
        """Answer the calls whose code or commit outlasts the worker."""
        for incoming in list(self._calls.values()):
            incoming.fail(
                RequestTimeout(f"the worker stopped during {incoming.method.shown}; it may have happened")
                if incoming.is_started
                else self._host.moved_error(incoming)
            )

    def close(self) -> None:
        """Abandon the open calls, because the caller has disconnected."""
        self.open = False
        for incoming in list(self._calls.values()):
            incoming.abandon()


@final
class RemoteEndpoint(Endpoint):
    """Serves a connection. While its peer is behind with reading answers, its further calls wait.

    A call says when it was sent, by the caller's clock. The fastest call gives the offset between the two clocks, and
    any extra delay of another call is time that it has spent in buffers. That time counts against its deadline.
    """

    _connection: Connection

    def __init__(self, recipients: Recipients, watchdog: Watchdog, connection: Connection) -> None:
        super().__init__(recipients, connection.send, connection)
        self._watchdog = watchdog
        self._offset = math.inf
        self._heard_at = 0.0
        connection.on_room = self._resume

    def receive(self, messages: list[Message]) -> None:
        """Handle messages of the peer."""
        now = time.monotonic()
        quiet, self._heard_at = now - self._heard_at, now
        if quiet > QUIET_SECONDS and not self._watchdog.has_stalled(now):
            self._offset = math.inf  # nothing has waited here, and the caller's clock may have stood still
        self._offset = self._receive(messages, now, self._offset + quiet * DRIFT)

    def _refuse(self, message: Message, error: QuorateError) -> None:
        if message.id:
            self._connection.send(encode_error(message.id, error))
        elif isinstance(message, Call):
            self._host.cast_not_run(message, error)

    def _must_wait(self, message: Message) -> bool:
        """Return whether a cast waits for the next pass of the loop. A refused cast is never sent again."""
        if not (self.open and isinstance(message, Call) and self._host.is_crowded(message)):
            return False
        asyncio.get_running_loop().call_soon(self._resume)
        return True

    def _resume(self) -> None:
        if self._held:
            messages, self._held, self._heard_at = self._held, [], time.monotonic()
            self._connection.set_reading(True)
            self.receive(messages)

    def close(self) -> None:
        """Handle the peer's disconnect. Its queued casts still run."""
        self._held = [message for message in self._held if not message.id]
        self._connection.is_congested = False
        self._resume()
        super().close()
