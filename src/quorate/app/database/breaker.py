"""Cuts a connection to the user's database that has stopped answering, as after a firewall has forgotten it.

A cancel does not help then: async drivers wait for the server to confirm it, and a thread cannot be canceled at all.
But if the socket is shut down, every driver raises at once, and its pool discards the connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import socket
import threading
import time
from contextvars import ContextVar
from typing import Any, Final, final

from quorate.app.common.durations import FOREVER_SECONDS
from quorate.postgres.driver_internals import transport_of

__all__ = ["Breaker", "watch"]

CANCEL_SECONDS: Final = 5.0

_current: Final[ContextVar[Breaker | None]] = ContextVar("quorate.breaker", default=None)


@final
class Breaker:
    """A context manager that cuts the first connection that its block borrows, if the block keeps it for ``seconds``.

    Enter it in the event loop. The block may borrow the connection in a thread that has its context variables.

    Pass ``is_canceled_first`` if the block's task is canceled before the cut. It is then canceled again until the block
    ends, because asyncpg may still wait for the server to confirm the first cancel.
    """

    def __init__(self, seconds: float, *, is_canceled_first: bool = False) -> None:
        self.has_cut = False
        self.has_borrowed = False
        """Whether the ``with`` block has borrowed a connection from a pool, even one with a closed socket."""
        self._task = asyncio.current_task() if is_canceled_first else None
        self._seconds = min(seconds, FOREVER_SECONDS)
        self._attached_at = math.inf
        self._lock = threading.Lock()
        self._is_waiting = True
        """Whether the block is running, and has not borrowed a connection yet."""
        self._descriptor: int | None = None
        """A duplicate of the connection's socket. The driver may close its own, whose number is then used again."""

    def __enter__(self) -> Breaker:
        self._cut_when_due()
        _current.set(self)
        return self

    def __exit__(self, *exception: object) -> None:
        self._timer.cancel()
        del self._timer  # the timer's context refers to the task's previous breaker, so breakers would pile up
        self._task = None  # its context refers to this object
        with self._lock:
            self._is_waiting = False
        if self._descriptor is not None:
            os.close(self._descriptor)

    def attach(self, descriptor: int) -> None:
        """Note the socket of a connection that the block has borrowed. Any thread may call this."""
        with self._lock:
            if self._is_waiting:
                self._descriptor = os.dup(descriptor)
                self._attached_at, self._is_waiting = time.monotonic(), False

    def _cut_when_due(self) -> None:
        seconds = min(self._attached_at - time.monotonic(), 0.0) + self._seconds
        if seconds > 0:
            self._timer = asyncio.get_running_loop().call_later(seconds, self._cut_when_due)
        else:
            self.cut()
            self._timer = asyncio.get_running_loop().call_later(CANCEL_SECONDS, self._cancel_again)

    def cut(self) -> None:
        """Cut the connection now, if the block has borrowed one."""
        if self._descriptor is not None:
            descriptor, self._descriptor, self.has_cut = self._descriptor, None, True
            with socket.socket(fileno=descriptor) as duplicate, contextlib.suppress(OSError):  # it may have just ended
                duplicate.shutdown(socket.SHUT_RDWR)

    def _cancel_again(self) -> None:
        if self._task is not None and self._task.cancel():
            self._timer = asyncio.get_running_loop().call_later(CANCEL_SECONDS, self._cancel_again)


def watch(connection: Any) -> Any:
    """Return a driver's connection, and attach its socket to the current :class:`Breaker` if there is one."""
    if (breaker := _current.get()) is not None:
        breaker.has_borrowed = True
        transport = transport_of(connection)
        if transport is not None and not transport.is_closing():
            breaker.attach(transport.get_extra_info("socket").fileno())
        elif hasattr(connection, "fileno") and not connection.closed:
            breaker.attach(connection.fileno())
        elif (own_socket := getattr(connection, "_usock", None)) is not None:  # pg8000 also keeps its socket private
            breaker.attach(own_socket.fileno())
    return connection
