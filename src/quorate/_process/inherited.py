"""Copes with the signal settings and standard streams that a parent or a host program has left to this process.

A process that belongs to Quorate resets these settings. In a host program, Quorate changes them only temporarily.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Final, final

__all__ = [
    "DaemonThread",
    "block_sigpipe",
    "is_main_thread",
    "occupy_standard_descriptors",
    "reset_process",
    "rest_if_forked",
    "restoring_signals",
    "suppress_sigpipe",
]


def reset_process() -> None:
    """Prepare a process that belongs to Quorate. Ignored signals other than SIGCHLD stay ignored, as with nohup."""
    if is_main_thread():
        if not callable(signal.getsignal(signal.SIGCHLD)):  # handlers are not inherited, so keep the app's own
            # While SIGCHLD is ignored, the exit codes of child processes are lost.
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
    occupy_standard_descriptors()
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, "w", encoding="utf-8"))  # noqa: SIM115


def occupy_standard_descriptors() -> None:
    """Open /dev/null for each closed standard stream.

    Otherwise a socket could get the stream's descriptor, and would receive everything that is printed.

    Child processes do not inherit these descriptors, so they see the streams as our parent has left them.
    """
    with contextlib.suppress(OSError):  # a jail may lack /dev/null
        while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:  # takes the lowest free number
            pass
        os.close(descriptor)


def rest_if_forked(process: int) -> None:
    """Never return in a child of ``process``. Threads end at a fork, but the greenlets of gevent survive it.

    Such a greenlet must not repeat its parent's work. It cannot end either, because `threading` has forgotten it.
    """
    while os.getpid() != process and not is_main_thread():  # the thread that has forked is the child's main one
        time.sleep(3600)


@final
class DaemonThread(threading.Thread):
    """A daemon thread that does not end in a forked child, where gevent would print a KeyError.

    If Ctrl-C interrupts :meth:`start`, the thread may or may not run.
    """

    def __init__(self, target: Callable[[], object], name: str) -> None:
        super().__init__(target=target, name=name, daemon=True)

    def start(self) -> None:
        handled = sys.exc_info()[1]
        try:
            super().start()
        except RuntimeError as error:
            if error.__context__ is None or error.__context__ is handled:
                raise
            # After an exception of a signal handler, `threading` may release a lock that it does not hold.
            raise error.__context__ from None

    def run(self) -> None:
        process = os.getpid()
        try:
            super().run()
        finally:
            rest_if_forked(process)


def is_main_thread() -> bool:
    """Return whether this thread can set the handlers of signals."""
    return threading.current_thread() is threading.main_thread()


@contextlib.contextmanager
def restoring_signals(numbers: Iterable[int]) -> Iterator[None]:
    """After the ``with`` block, restore the handlers of these signals, and re-block any that were blocked before."""
    handlers = {number: signal.getsignal(number) for number in numbers}
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_BLOCK, blocked & handlers.keys())
        for number, handler in handlers.items():
            if signal.getsignal(number) is not handler:
                # None stands for a handler that C code has installed, which Python cannot restore.
                signal.signal(number, signal.SIG_DFL if handler is None else handler)


# Python ignores SIGPIPE, but a script may restore the default. Then a write to a peer that has died ends the process.


def block_sigpipe() -> None:
    """In one of Quorate's own threads, make a write to a dead peer raise an error instead of SIGPIPE."""
    if signal.getsignal(signal.SIGPIPE) is signal.SIG_DFL:
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGPIPE])


class _SigpipeSuppression(threading.local):
    def __init__(self) -> None:
        self.count = 0
        self.undo: Final = contextlib.ExitStack()


_suppression: Final = _SigpipeSuppression()


@contextlib.contextmanager
def suppress_sigpipe() -> Iterator[None]:
    """In a host program's thread, make a write to a dead peer raise an error instead of SIGPIPE.

    These blocks may overlap. The previous setting is restored when the thread leaves the last block.
    """
    if signal.getsignal(signal.SIGPIPE) is signal.SIG_DFL:
        try:
            signal.signal(signal.SIGPIPE, signal.SIG_IGN)  # `subprocess` resets this in children, unlike a signal mask
            _suppression.undo.callback(signal.signal, signal.SIGPIPE, signal.SIG_DFL)
        except ValueError:  # this is not the main thread
            if signal.SIGPIPE not in signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGPIPE]):
                _suppression.undo.callback(_unblock_sigpipe)
    _suppression.count += 1
    try:
        yield
    finally:
        _suppression.count -= 1
        if not _suppression.count:
            _suppression.undo.close()


def _unblock_sigpipe() -> None:
    if signal.SIGPIPE in signal.sigpending():
        signal.sigwait([signal.SIGPIPE])
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGPIPE])
