"""Timers: functions that an activation calls at an interval, as invocations of its key."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Container
from typing import Final, final

from quorate.app.model.functions import resolve
from quorate.app.runtime.invocation import InternalCall
from quorate.app.runtime.mailbox import Mailbox
from quorate.app.runtime.slot import OwnedSlot
from quorate.errors import QuorateError

__all__ = ["Timer"]

LIMIT_SECONDS: Final = 30.0


@final
class Timer:
    """A timer of an activation. The next interval begins when the function has returned, so calls never pile up."""

    def __init__(
        self,
        turns: Mailbox,
        owned: OwnedSlot,
        seconds: float,
        function: Callable[[], Awaitable[None]],
        other_names: Container[str],
    ) -> None:
        self.name = name = getattr(function, "__name__", "timer")
        number = 1
        while self.name in other_names:  # problems are kept by name
            number += 1
            self.name = f"{name} #{number}"
        self.is_cancelled = False
        self._turns = turns
        self._problem = (owned, turns.state.key.address.key, self.name)
        self._seconds = seconds
        self._function = owned.definition.guard(function, turns.component)
        self._clock = turns.environment.runtime.clock
        self._alarm = self._clock.call_later(seconds, self._ring)

    def _ring(self) -> None:
        work = InternalCall("timer", self.name, LIMIT_SECONDS, self._run)
        work.outcome.add_done_callback(self._ended)
        self._turns.receive_own(work)

    async def _run(self, work: InternalCall, *_: object) -> None:
        if not self.is_cancelled:
            await work.around(lambda: resolve(self._function()))

    def _ended(self, outcome: asyncio.Future[QuorateError | None]) -> None:
        if self.is_cancelled:
            return
        error, problems = outcome.result(), self._turns.environment.problems
        if error is None:
            problems.remove(*self._problem)
        else:
            problems.add(*self._problem, error, retry_at=self._clock.now() + self._seconds)
        self._alarm = self._clock.call_later(self._seconds, self._ring)

    def cancel(self) -> None:
        """Stop the timer."""
        self.is_cancelled = True
        self._alarm.cancel()
        self._turns.environment.problems.remove(*self._problem)
