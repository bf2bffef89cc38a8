"""Signal handling for commands: temporary handlers, and waiting for SIGTERM or SIGINT."""

from __future__ import annotations

import contextlib
import signal
import socket
from collections.abc import Callable, Iterable, Iterator
from types import FrameType
from typing import Final, NoReturn

from quorate._process.inherited import restoring_signals
from quorate._process.system import wait_readable

__all__ = ["TERMINATING", "Signals", "do_nothing", "exit_on_signal", "handling"]

Handler = Callable[[int, FrameType | None], object] | signal.Handlers

TERMINATING: Final = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)
"""The signals that ask a command to exit."""


@contextlib.contextmanager
def handling(numbers: Iterable[int], handler: Handler, *, keep_ignored: bool = False) -> Iterator[None]:
    """Install a handler for the duration of the block. With ``keep_ignored``, ignored signals stay ignored."""
    numbers = [number for number in numbers if not (keep_ignored and signal.getsignal(number) is signal.SIG_IGN)]
    with restoring_signals(numbers):
        for number in numbers:
            signal.signal(number, handler)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)
        yield


def do_nothing(number: int, frame: FrameType | None) -> None:
    """A handler for signals that are read from a wakeup descriptor. Unlike SIG_IGN, it is reset by exec."""


def exit_on_signal(number: int, frame: FrameType | None) -> NoReturn:
    """A handler that exits through an exception, so that cleanup runs. The exit code is the one that shells use."""
    raise SystemExit(128 + number)


class Signals:
    """Waits for SIGTERM, SIGINT or a call of :meth:`wake`."""

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        self._is_stopping = False
        self._stack = contextlib.ExitStack()

    def __enter__(self) -> Signals:
        self._stack.enter_context(self._reader)
        self._stack.enter_context(self._writer)
        self._stack.enter_context(handling((signal.SIGTERM, signal.SIGINT), self._handle))
        previous = signal.set_wakeup_fd(self._writer.fileno(), warn_on_full_buffer=False)
        self._stack.callback(signal.set_wakeup_fd, previous)
        return self

    def __exit__(self, *exception: object) -> None:
        self._stack.close()

    def _handle(self, number: int, frame: object) -> None:
        self._is_stopping = True

    def wake(self) -> None:
        """End the wait. Any thread may call it."""
        self._is_stopping = True
        with contextlib.suppress(OSError):
            self._writer.send(b"!")

    def wait(self, seconds: float) -> bool:
        """Wait up to ``seconds``. Return whether to stop."""
        if not self._is_stopping and wait_readable([self._reader], seconds):
            self._reader.recv(4096)  # other signals with a handler arrive here too
        return self._is_stopping
