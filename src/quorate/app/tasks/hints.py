"""Tells workers to read rows again: the one that executes a canceled task, and those that wait for a result.

A hint only saves time. It may get lost, so whoever waits for a change also reads the row every few seconds.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from typing import Final, final

import msgspec

from quorate.app.calling.caller import Caller
from quorate.app.calling.worker_requests import ask_worker
from quorate.app.runtime.tasks import Tasks
from quorate.app.tasks.row import RowKey, TaskRow
from quorate.errors import QuorateError

__all__ = ["Hints", "ReadAgain"]

SEND_SECONDS: Final = 2.0
UNSENT_MAX: Final = 4096
"""Further hints for a worker that does not answer are dropped."""


class ReadAgain(msgspec.Struct, tag=True):
    """The hints for one worker."""

    keys: list[tuple[str, str]]


@final
class Hints:
    """The hints that one process sends and receives."""

    def __init__(self, tasks: Tasks, caller: Caller, worker_name: Callable[[], str]) -> None:
        self.listeners: Final[list[Callable[[RowKey], None]]] = []
        """Called with the key of each row that this worker should read again."""
        self._tasks, self._caller, self._worker_name = tasks, caller, worker_name
        self._unsent: dict[str, list[RowKey]] = {}

    @property
    def is_idle(self) -> bool:
        """Whether no hint is on its way."""
        return not self._unsent

    def note_change(self, old: TaskRow | None, new: TaskRow) -> None:
        """Send the hints for a row that this process has changed."""
        if old is None:
            return
        if new.ended is not None:
            for worker in old.waiters:
                self._send(worker, new.key)
        if old.claim is not None and (new.cancel != old.cancel or new.claim is None):
            self._send(old.claim.worker, new.key)

    def receive(self, keys: Iterable[RowKey]) -> None:
        """Pass hints on to the listeners."""
        for key in keys:
            for listener in self.listeners:
                listener(key)

    def _send(self, worker: str, key: RowKey) -> None:
        if worker == self._worker_name():
            self.receive((key,))
        elif worker not in self._unsent:
            self._unsent[worker] = [key]
            self._tasks.start(self._send_all(worker))
        elif len(self._unsent[worker]) < UNSENT_MAX:
            self._unsent[worker].append(key)

    async def _send_all(self, worker: str) -> None:
        try:
            while keys := self._unsent[worker]:
                self._unsent[worker] = []
                with contextlib.suppress(QuorateError):
                    await ask_worker(self._caller, worker, ReadAgain(keys), None, SEND_SECONDS)
        finally:
            del self._unsent[worker]
