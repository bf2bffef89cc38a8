"""The attempts in this worker whose runs other workers own: the runs have moved, or are tasks from a queue.

``handover.py`` has the code with which a run's owner fetches the result of such an attempt.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final, Protocol, final

import msgspec

from quorate.app.core._core import Deadlines
from quorate.app.core.entropy import random_id
from quorate.app.core.records.runs import JournalEntry
from quorate.app.core.records.setbacks import AnySetback
from quorate.app.workflows.machine.steps import decide_setback
from quorate.app.workflows.replay.replay import Fault

__all__ = ["Collect", "Collected", "DetachedAttempts", "Forget"]

RESULT_RETENTION_SECONDS: Final = 3600.0
"""How long an attempt's result is kept for the run's new owner. If it is not fetched in time, the step is repeated."""


class Collect(msgspec.Struct, tag=True):
    """Asks a worker to wait for the end of its attempt with this ``token``, and to reply with :class:`Collected`.

    With ``cancel``, the worker first interrupts the attempt.
    """

    token: str
    cancel: bool = False
    takes_setback: bool = False
    """Whether the owner decides what follows a failure. An owner of Quorate 0.5 expects that decision in the entry."""


class Forget(msgspec.Struct, tag=True):
    """Request to forget attempts, because their results are stored or their runs have ended."""

    token: str
    others: list[str] = []
    """Further tokens, which Quorate 0.5 would ignore."""


class Collected(msgspec.Struct):
    """The reply to :class:`Collect`. If no field is set, the attempt is unknown or has ended without a result."""

    is_running: bool = False
    entry: JournalEntry | None = None
    fault: tuple[str, str] | None = None
    """If the attempt makes the run stuck, the reason and the line of code."""
    warning: str = ""
    """For the status of the run: describes a thread that still runs after its time limit."""
    setback: AnySetback | None = None


class LocalAttempt(Protocol):
    """The parts of :class:`Attempt` that this worker still uses after the attempt's run has moved away."""

    task: asyncio.Task[None]

    @property
    def entry(self) -> JournalEntry | None: ...
    @property
    def fault(self) -> Fault | None: ...
    @property
    def setback(self) -> AnySetback | None: ...
    @property
    def warning(self) -> str: ...
    @property
    def has_result(self) -> bool: ...
    def abandon(self) -> None: ...
    def stop(self) -> None: ...


@final
class DetachedAttempts:
    """The attempts in this worker whose runs are elsewhere. Each is found by a random token.

    An attempt is kept until the new owner has stored its result, so the result is not lost if the run moves again.
    """

    def __init__(self, deadlines: Deadlines) -> None:
        self.attempts: Final[dict[str, LocalAttempt]] = {}
        self._deadlines = deadlines

    def add(self, attempt: LocalAttempt) -> str:
        """Keep an attempt, and return a new random token with which other workers can ask for its result."""
        token = random_id(12)
        self.attempts[token] = attempt

        def expire_later(_: object) -> None:
            if token in self.attempts:
                self._deadlines.add(time.monotonic() + RESULT_RETENTION_SECONDS, self.forget, token)

        attempt.task.add_done_callback(expire_later)
        return token

    async def collect(self, request: Collect, until: float) -> Collected:
        """Wait for an attempt, and return its result. If it has not ended by ``until``, report that it is running."""
        if (attempt := self.attempts.get(request.token)) is None:
            return Collected()
        if request.cancel:
            attempt.abandon()
        if not attempt.task.done():
            await asyncio.wait([attempt.task], timeout=max(until - time.monotonic(), 0.0))
        if not attempt.task.done():
            return Collected(is_running=True, warning=attempt.warning)
        fault = None if attempt.fault is None else (attempt.fault.reason, attempt.fault.line)
        entry, setback = attempt.entry if attempt.has_result else None, attempt.setback
        if entry is not None and setback is not None and not request.takes_setback:
            reason = decide_setback(entry := msgspec.structs.replace(entry), setback, setback.at)
            return Collected(False, entry, (reason, entry.line) if reason else fault)
        return Collected(False, entry, fault, setback=setback)

    def forget(self, token: str) -> None:
        """Remove an attempt, and interrupt it if it is running."""
        if (attempt := self.attempts.pop(token, None)) is not None:
            self._deadlines.remove(token)
            attempt.stop()

    def forget_all(self) -> None:
        """Interrupt and drop all attempts. Once this worker's session has ended, no run waits for their results."""
        for token in list(self.attempts):
            self.forget(token)
