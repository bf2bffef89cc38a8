"""The clock of reminders, timers, messages and jobs. Time limits of calls do not use it."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Final, Protocol

__all__ = ["Alarm", "Clock", "MonotonicClock", "outside_clock", "use_outside"]


class Alarm(Protocol):
    """A scheduled callback."""

    def cancel(self) -> None:
        """Cancel the callback."""


class Clock:
    """The system's clock. Tests replace it with one that they can advance."""

    is_manual = False
    """Whether a test moves the time."""
    can_jump = True
    """Whether the time may jump without affecting timers, so that long waits must read the clock again."""

    def now(self) -> float:
        """Return the seconds since 1970."""
        return time.time()

    def call_later(self, seconds: float, function: Callable[[], object]) -> Alarm:
        """Have the event loop call a function after some time."""
        return asyncio.get_running_loop().call_later(seconds, function)


class MonotonicClock(Clock):
    """The clock of time limits and of idle keys, which tests do not advance."""

    can_jump = False

    def now(self) -> float:
        """Return the seconds of ``time.monotonic()``."""
        return time.monotonic()


_test_clocks: Final[list[Clock]] = []
_own_test_clock: Final[ContextVar[Clock | None]] = ContextVar("quorate.app clock", default=None)


def outside_clock() -> Clock:
    """Return the clock for code outside of components and jobs: that of a running test, or else the system's."""
    clocks, own = list(_test_clocks), _own_test_clock.get()
    if own is not None and own in clocks:
        return own
    return clocks[-1] if clocks else Clock()  # a fixture may have started the app in another context than the test's


@contextlib.contextmanager
def use_outside(clock: Clock) -> Iterator[None]:
    """Let :func:`outside_clock` return a test's clock during a block."""
    _own_test_clock.set(clock)
    _test_clocks.append(clock)
    try:
        yield
    finally:
        _test_clocks.remove(clock)
