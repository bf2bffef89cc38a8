"""Passes the messages of one caller to the host, and the answers back."""

from __future__ import annotations

import asyncio
import math
import time
from typing import Final, final

from quorate.app.hosting.host import Host
from quorate.app.hosting.incoming import Incoming, Stream
from quorate.app.hosting.topics import Topics
from quorate.app.hosting.watchdog import Watchdog
from quorate.app.transport.failures import encode_error
from quorate.app.transport.wire import (
    Call,
    Cancel,
    Connection,
    Credit,
    End,
    HandOver,
    Message,
    Publish,
    Reply,
    SendAnswer,
)
from quorate.errors import LimitExceeded, QuorateError, RequestTimeout

__all__ = ["Dispatcher", "RemoteDispatcher"]

LATE_SECONDS: Final = 0.05
"""A call that has spent longer in buffers has not found a worker that keeps up."""
QUIET_SECONDS: Final = 0.1
DRIFT: Final = 0.001
"""How much faster the clock of a worker may run than that of a caller."""


class Dispatcher:
    """Serves one caller. For the caller in this process, it takes the place of a connection."""

    def __init__(self, host: Host, topics: Topics, answer: SendAnswer) -> None:
        self._host = host
        self._topics = topics
        self._answer = answer
        self._calls: dict[int, Incoming] = {}
        self.open = True

    def send(self, message: Message, *, now: bool = True) -> None:
        """Start a call, or update a running one. Raises an error only if the call was not started."""
        if type(message) is Call:
            incoming = self._host.receive(message, self._answered)
            if message.id and incoming is not None and not incoming.is_answered:
                self._calls[message.id] = incoming
        elif isinstance(message, Publish):
            self._topics.receive(message)
            self._answer(End(message.id))
        elif isinstance(message, HandOver):
            self._host.take_over(message, self._answer)
        elif isinstance(message, Cancel) and message.id in self._calls:
            self._calls[message.id].abandon()
        elif isinstance(message, Credit) and isinstance(stream := self._calls.get(message.id), Stream):
            stream.add_credit(message.values)

    def _answered(self, message: Message) -> None:
        incoming = self._calls.get(message.id)
        if incoming is not None and not (incoming.is_stream and type(message) is Reply):
            del self._calls[message.id]
        try:
            if self.open:
                self._answer(message)
        except LimitExceeded as error:
            self._answer(encode_error(message.id, LimitExceeded(f"{error}. The method has run")))

    def leave(self) -> None:
        """Answer the calls whose code or commit outlasts the worker."""
        for incoming in list(self._calls.values()):
            incoming.fail(
                RequestTimeout(f"the worker stopped during {incoming.method.shown}; it may have happened")
                if incoming.is_started
                else self._host.moved_error(incoming)
            )

    def close(self) -> None:
        """The caller is gone."""
        self.open = False
        for incoming in list(self._calls.values()):
            incoming.abandon()


@final
class RemoteDispatcher(Dispatcher):
    """Serves a connection. While its peer is behind with reading answers, its further calls wait.

    A call says when it was sent, by the caller's clock. The quickest call shows how the two clocks differ, and whatever
    another call takes longer is time that it has spent in buffers. That time counts against its deadline.
    """

    def __init__(self, host: Host, topics: Topics, watchdog: Watchdog, connection: Connection) -> None:
        super().__init__(host, topics, connection.send)
        self._watchdog = watchdog
        self._connection = connection
        self._held: list[Message] = []
        self._offset = math.inf
        self._heard_at = 0.0
        connection.on_room = self._resume

    def receive(self, messages: list[Message]) -> None:
        """Handle messages of the peer."""
        connection, held, host, now = self._connection, self._held, self._host, time.monotonic()
        quiet, self._heard_at = now - self._heard_at, now
        if quiet > QUIET_SECONDS and not self._watchdog.has_stalled(now):
            self._offset = math.inf  # nothing has waited here, and the caller's clock may have stood still
        offset, late_before, answered = self._offset + quiet * DRIFT, now - LATE_SECONDS, self._answered
        for message in messages:
            if held or connection.is_congested or (not message.id and self._must_wait(message)):
                if not held:
                    connection.set_reading(False)
                held.append(message)
                continue
            try:
                if type(message) is not Call:
                    self.send(message)
                    continue
                arrived_at = message.sent_at + offset
                if not message.sent_at:
                    arrived_at = now
                elif arrived_at >= now:
                    arrived_at, offset = now, now - message.sent_at
                incoming = host.receive(message, answered, arrived_at, True, arrived_at < late_before)
                if incoming is not None and not incoming.is_answered and message.id:
                    self._calls[message.id] = incoming
            except QuorateError as error:
                if message.id:
                    connection.send(encode_error(message.id, error))
                elif isinstance(message, Call):
                    host.cast_not_run(message, error)
        self._offset = offset

    def _must_wait(self, message: Message) -> bool:
        """Return whether a cast waits for the next pass of the loop. Nobody would send it again if it was refused."""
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
        """The peer is gone. Its casts do not depend on it."""
        self._held = [message for message in self._held if not message.id]
        self._connection.is_congested = False
        self._resume()
        super().close()
