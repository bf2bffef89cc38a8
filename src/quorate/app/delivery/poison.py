"""Finds the message or reminder that blocks or kills its worker, without blaming those that ran at the same time.

A dead worker cannot report anything, so the evidence is a mark that is stored before the code runs. Ordinary work
leaves none. Work that a worker has inherited from another owner goes through these steps, one for each crash::

    no mark ──▶ watched: marked, beside other work ──▶ alone: marked, one at a time in its worker ──▶ failed

So only work that was running at two crashes in a row has to run alone, and only the attempts that ran alone count.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, Literal, TypeAlias, final

from quorate.app.core._core import Deadlines
from quorate.app.transport.waiting import wait_for
from quorate.errors import CallFailed, Overloaded

__all__ = ["TRIAL", "PoisonDetector", "TrialStep", "next_step", "worker_lost"]

TrialStep: TypeAlias = Literal["watch", "run", "run alone", "fail"]

TRIAL: Final = b"trial/"
"""The prefix of the name of a reminder's trial mark, which is stored like a result."""
SUSPECT_WAIT_SECONDS: Final = 1.0
"""How long a suspect keeps its key waiting while another suspect runs."""


def next_step(marked_epoch: int, was_alone: bool, epoch: int) -> TrialStep:
    """Return what to do with inherited work, given its mark. A mark of another epoch has outlived its worker.

    >>> next_step(0, False, 7), next_step(7, False, 7), next_step(5, False, 7), next_step(5, True, 7)
    ('watch', 'run', 'run alone', 'fail')
    """
    if not marked_epoch:
        return "watch"
    if marked_epoch == epoch:
        return "run alone" if was_alone else "run"
    return "fail" if was_alone else "run alone"


def worker_lost(subject: str) -> CallFailed:
    """Return the error for an attempt that ran alone and never ended."""
    text = "its worker died or lost its slots while it ran; see the log for a crash or a blocked event loop"
    return CallFailed(f"{subject} has failed: {text}", type="WorkerLost", text=text)


@final
class PoisonDetector:
    """Lets the suspects of one worker run one at a time. ``is_alive`` says whether the worker still has its session."""

    def __init__(self, is_alive: Callable[[], bool], deadlines: Deadlines) -> None:
        self.is_alive: Final = is_alive
        self.deadlines: Final = deadlines
        """Those of running invocations. The time that a suspect waits here does not count against its limit."""
        self._turn = asyncio.Lock()

    async def enter(self) -> None:
        """Wait until no other suspect runs. Raises Overloaded, and the attempt does not count then."""
        entered = False

        async def acquire() -> None:
            nonlocal entered
            entered = await self._turn.acquire()

        try:
            await wait_for(acquire(), SUSPECT_WAIT_SECONDS)
        except BaseException as error:
            if entered:
                self.leave()
            if isinstance(error, asyncio.TimeoutError):
                raise Overloaded("it was running when a worker died, and waits for its turn to run alone") from None
            raise

    def leave(self) -> None:
        """Let the next suspect run."""
        self._turn.release()
