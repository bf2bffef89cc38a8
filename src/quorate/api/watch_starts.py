"""Lets the writes of an asyncio client wait for the start of its watches.

A thread returns from ``client.watch()`` when the watch has started. In an event loop that call cannot wait, and the
next write could overtake the start. So a task that writes a watched key waits here. ``submit`` does not, because the
later calls of its task, such as the release of a lock, would then overtake the write.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final, TypeVar, final

from quorate.backends.command import Operation, decode
from quorate.backends.reply import Reply
from quorate.client.flow import Flow
from quorate.errors import NoQuorum, RequestTimeout
from quorate.limits import KEY_BYTES_MAX
from quorate.store.commands import has_ttl

__all__ = ["WatchStarts"]

T = TypeVar("T")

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
    """The watches of one client that have not started yet."""

    def __init__(self) -> None:
        self.pending: Final[dict[asyncio.Future[None], tuple[bytes, bytes, Reply[None]]]] = {}

    def add(self, first: bytes, end: bytes, begun: asyncio.Future[None]) -> None:
        """Let the writes of a range wait until ``begun`` is done."""
        self.pending[begun] = (first, end or _NO_END, Reply())
        begun.add_done_callback(self._remove)

    def _remove(self, begun: asyncio.Future[None]) -> None:
        if (start := self.pending.pop(begun, None)) is not None:
            start[2].set(None)

    def write(self, commands: Sequence[bytes], send: Callable[[float], Flow[T]], timeout: float) -> Flow[T]:
        """Run ``send(seconds left)`` after the starts of all watches between the lowest and the highest written key."""
        deadline = time.monotonic() + timeout
        ranges = [written for command in commands for written in _written_ranges(command)]
        lowest = min((first for first, _ in ranges), default=_NO_END)
        highest = max((end for _, end in ranges), default=b"")
        for begun, (first, end, started) in self.pending.copy().items():
            if first >= highest or end <= lowest:
                continue
            if begun.get_loop().is_closed():  # the client has moved to another event loop
                self._remove(begun)
            try:
                yield started.within(deadline - time.monotonic())
            except RequestTimeout:
                raise NoQuorum(
                    "the write was not sent, because a watch of its keys did not start in time; check that the cluster "
                    "has a leader"
                ) from None
        return (yield from send(max(deadline - time.monotonic(), 0.0)))
