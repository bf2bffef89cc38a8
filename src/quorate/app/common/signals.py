"""Waits for SIGTERM or SIGINT in a host program's event loop, and then restores that program's handlers."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from typing import Final

from quorate._process.inherited import restoring_signals

__all__ = ["STOP_SIGNALS", "wait_for_stop_signal"]

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)


async def wait_for_stop_signal() -> signal.Signals:
    """Wait for SIGTERM or SIGINT and return it, even if the process ignores or blocks it. Needs the main thread."""
    loop = asyncio.get_running_loop()
    received: asyncio.Future[signal.Signals] = loop.create_future()

    def receive(number: int) -> None:
        if not received.done():
            received.set_result(signal.Signals(number))

    with restoring_signals(STOP_SIGNALS), contextlib.ExitStack() as stack:
        for number in STOP_SIGNALS:
            # add_signal_handler() would replace the host's callback, which could not be restored afterward.
            if _is_handled_by(loop, number):
                signal.signal(number, lambda number, _: loop.call_soon_threadsafe(receive, number))
            else:
                loop.add_signal_handler(number, receive, number)
                stack.callback(loop.remove_signal_handler, number)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)  # after the handlers: a signal may be pending
        return await received


def _is_handled_by(loop: asyncio.AbstractEventLoop, number: int) -> bool:
    handler = signal.getsignal(number)
    is_uvloop_handler = getattr(handler, "__self__", None) is loop
    return is_uvloop_handler or getattr(handler, "__module__", None) == "asyncio.unix_events"
