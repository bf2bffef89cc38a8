"""Keeps the writes of an asyncio client behind the start of its watches.

A thread returns from ``client.watch()`` when the watch has started. In an event loop that call cannot wait, and the
next write could overtake the start. So a write of a watched key waits here, for at most its own timeout. Later writes
queue behind it, because a client's writes are applied in order.
"""

from __future__ import annotations

import asyncio
import functools
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, TypeVar, final

from quorate.backends.command import Operation, decode
from quorate.backends.reply import Reply
from quorate.client.flow import Flow
from quorate.errors import NoQuorum
from quorate.recipes.context import TaskRunner
from quorate.store.commands import has_ttl

__all__ = ["WatchStarts"]

T = TypeVar("T")


class _Start(NamedTuple):
    """A watch of the keys from ``first`` to before ``end``, which has started when ``begun`` is done."""

    first: bytes
    end: bytes
    begun: asyncio.Future[None]
    runner: TaskRunner

    def is_written_by(self, command: bytes) -> bool:
        if has_ttl(command):  # decode() does not know these, and only nodes have them, where a start is short
            return True
        decoded = decode(command)
        for part in (*decoded.then, *decoded.otherwise) if decoded.part is None else (decoded.part,):
            end = part.end if part.operation is Operation.DELETE_RANGE else part.key + b"\0"
            is_read = part.operation in (Operation.GET, Operation.RANGE)
            if not is_read and (not self.end or part.key < self.end) and (not end or self.first < end):
                return True
        return False


@final
class _HeldWrite(Reply[Any]):
    """A write that waits for some starts, and later its result."""

    def __init__(
        self, starts: list[_Start], make: Callable[[float], Flow[Any]], timeout: float, on_expiry: Callable[[], None]
    ) -> None:
        super().__init__(timeout)
        self.starts: Final = starts
        self._make = make
        self._on_expiry = on_expiry
        self._task: asyncio.Future[Any] | None = None

    @property
    def must_wait(self) -> bool:
        return not self.done and not all(start.begun.done() for start in self.starts)

    def send(self, runner: TaskRunner) -> None:
        """Send the write now, even if its caller was canceled. Otherwise a closed session would live on."""
        try:
            self._task = runner.start(self._make(max(self.until - time.monotonic(), 0.0)))
        except Exception as error:
            self.fail(error)
        else:
            self._task.add_done_callback(self._pass_result)

    def _pass_result(self, task: asyncio.Future[Any]) -> None:
        try:
            self.set(task.result())
        except BaseException as error:
            self.fail(error)

    def expire(self) -> None:
        if self._task is None:  # a write that was sent has its own timeout
            self.fail(NoQuorum("a watch of these keys did not start in time, so the write was not sent"))
            self._on_expiry()


@final
class WatchStarts:
    """The watches of one client that have not started yet, and the writes that wait for them."""

    def __init__(self) -> None:
        self.pending: Final[list[_Start]] = []
        self._held: deque[_HeldWrite] = deque()

    def add(self, first: bytes, end: bytes, begun: asyncio.Future[None], runner: TaskRunner) -> None:
        """Hold the writes of a range until ``begun`` is done."""
        self._forget_closed_loop()
        start = _Start(first, end, begun, runner)
        self.pending.append(start)
        begun.add_done_callback(lambda _: self._remove(start))

    def write(self, commands: Sequence[bytes] | None, make: Callable[[float], Flow[T]], timeout: float) -> Flow[T]:
        """Run ``make(seconds left)`` when it is the turn of these commands. None stands for a change of any key."""
        self._forget_closed_loop()
        starts = [start for start in self.pending if commands is None or any(map(start.is_written_by, commands))]
        if not starts and not self._held:
            return (yield from make(timeout))
        held = _HeldWrite(starts, make, timeout, functools.partial(self._send_due, self.pending[0].runner))
        self._held.append(held)
        result: T = yield held
        return result

    def _forget_closed_loop(self) -> None:
        """A client may move to another event loop. The tasks of the former one never go on."""
        if self.pending and self.pending[0].begun.get_loop().is_closed():
            self.pending.clear()
            self._held.clear()

    def _remove(self, start: _Start) -> None:
        self.pending.remove(start)
        self._send_due(start.runner)

    def _send_due(self, runner: TaskRunner) -> None:
        while self._held and not self._held[0].must_wait:
            held = self._held.popleft()
            if not held.done:
                held.send(runner)
