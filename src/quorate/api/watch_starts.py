"""Lets the writes of an asyncio client wait for the start of its watches.

A thread returns from ``client.watch()`` when the watch has started. In an event loop that call cannot wait, and the
next write could overtake the start. So a task that writes a watched key waits here, and later writes wait behind it.
``submit`` does not, because the later calls of its task, such as the release of a lock, would then overtake the write.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final, final

from quorate.backends.command import Operation, decode
from quorate.backends.reply import Reply
from quorate.client.flow import Flow
from quorate.errors import NoQuorum, RequestTimeout
from quorate.limits import KEY_BYTES_MAX
from quorate.store.commands import has_ttl

__all__ = ["WatchStarts"]


_NO_END: Final = b"\xff" * (KEY_BYTES_MAX + 1)
"""Sorts after every key. It stands for the empty end of a range."""


def _written_ranges(command: bytes) -> Iterator[tuple[bytes, bytes]]:
    if command[1] == Operation.TRANSACTION and has_ttl(command):  # decode() cannot read these
        yield b"", _NO_END
        return
    decoded = decode(command)
    for part in (*decoded.then, *decoded.otherwise) if decoded.part is None else (decoded.part,):
        if part.operation is Operation.DELETE_RANGE:
            yield part.key, part.end or _NO_END
        elif part.operation not in (Operation.GET, Operation.RANGE):
            yield part.key, part.key + b"\0"


@final
class WatchStarts:
    """The watches of one client that have not started yet, and the writes that wait for them."""

    def __init__(self) -> None:
        self.is_holding = False
        """Whether writes have to pass through :meth:`write`."""
        self._pending: Final[dict[asyncio.Future[None], tuple[bytes, bytes, Reply[None]]]] = {}
        self._last_write: Reply[None] | None = None
        """Settled when all writes that wait now have been sent, or have given up."""
        self._loop: asyncio.AbstractEventLoop | None = None

    def add(self, first: bytes, end: bytes, begun: asyncio.Future[None]) -> None:
        """Let the writes of a range wait until ``begun`` is done."""
        self._forget_closed_loop()
        self._pending[begun] = (first, end or _NO_END, Reply())
        self._loop, self.is_holding = begun.get_loop(), True
        begun.add_done_callback(self._remove)

    def _forget_closed_loop(self) -> None:
        if self._loop is not None and self._loop.is_closed():  # the client has moved to another event loop
            self._pending.clear()
            self._last_write = self._loop = None

    def _remove(self, begun: asyncio.Future[None]) -> None:
        if (start := self._pending.pop(begun, None)) is not None:
            self._settle(start[2])

    def _settle(self, wait: Reply[None]) -> None:
        if wait is self._last_write:
            self._last_write = None
        self.is_holding = bool(self._pending) or self._last_write is not None
        wait.set(None)

    def write[T](self, commands: Sequence[bytes], send: Callable[[float], Flow[T]], timeout: float) -> Flow[T]:
        """Run ``send(seconds left)`` after the starts of all watches between the lowest and the highest written key.

        It also stays behind the writes that wait already.
        """
        deadline = time.monotonic() + timeout
        ranges = [written for command in commands for written in _written_ranges(command)]
        lowest = min((first for first, _ in ranges), default=_NO_END)
        highest = max((end for _, end in ranges), default=b"")
        self._forget_closed_loop()
        starts = [started for first, end, started in list(self._pending.values()) if first < highest and end > lowest]
        earlier, own = self._last_write, Reply[None]()
        self._last_write = own
        try:
            for wait in starts if earlier is None else [*starts, earlier]:
                yield wait.within(deadline - time.monotonic())
        except RequestTimeout:
            raise NoQuorum(
                "the write was not sent, because a watch of this client did not start in time; check that the cluster "
                "has a leader"
            ) from None
        finally:
            if earlier is None:
                self._settle(own)  # the next write resumes in a later pass of the event loop
            else:
                earlier.then(lambda _: self._settle(own))
        return (yield from send(max(deadline - time.monotonic(), 0.0)))
