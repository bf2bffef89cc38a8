"""Copes with the signal settings and standard streams that a parent or a host program has left to this process.

A process of our own resets them. In a host's process, a change of signals lasts only as long as we need it.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading
from collections.abc import Iterable, Iterator
from typing import Final

__all__ = [
    "block_sigpipe",
    "is_main_thread",
    "occupy_standard_descriptors",
    "reset_process",
    "restoring_signals",
    "surviving_sigpipe",
]


def reset_process() -> None:
    """Prepare a process that belongs to Quorate. Ignored signals other than SIGCHLD stay ignored, as with nohup."""
    if is_main_thread():
        if not callable(signal.getsignal(signal.SIGCHLD)):  # a handler is not inherited, so the app has set it
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it is ignored, the exit codes of children are lost
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
    occupy_standard_descriptors()
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, "w", encoding="utf-8"))  # noqa: SIM115


def occupy_standard_descriptors() -> None:
    """Open /dev/null for each closed standard stream. A socket with its number would receive all that is printed.

    Child processes do not inherit these descriptors, so they see the streams as our parent has left them.
    """
    with contextlib.suppress(OSError):  # a jail may lack /dev/null
        while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:  # takes the lowest free number
            pass
        os.close(descriptor)


def is_main_thread() -> bool:
    """Return whether this thread can set the handlers of signals."""
    return threading.current_thread() is threading.main_thread()


@contextlib.contextmanager
def restoring_signals(numbers: Iterable[int]) -> Iterator[None]:
    """After the block, restore the handlers of these signals, and block again those that were blocked before."""
    handlers = {number: signal.getsignal(number) for number in numbers}
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_BLOCK, blocked & handlers.keys())
        for number, handler in handlers.items():
            if signal.getsignal(number) is not handler:
                signal.signal(number, signal.SIG_DFL if handler is None else handler)  # None: it was set from C


# Python ignores SIGPIPE, but a script may restore the default. Then a write to a peer that has died ends the process.


def block_sigpipe() -> None:
    """In one of Quorate's own threads, make a write to a dead peer raise an error instead of SIGPIPE."""
    if signal.getsignal(signal.SIGPIPE) is signal.SIG_DFL:
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGPIPE])


class _SigpipeBlocks(threading.local):
    def __init__(self) -> None:
        self.count = 0
        self.undo: Final = contextlib.ExitStack()


_open_blocks: Final = _SigpipeBlocks()


@contextlib.contextmanager
def surviving_sigpipe() -> Iterator[None]:
    """In a host's thread, make a write to a dead peer raise an error. The last open block restores SIGPIPE."""
    if signal.getsignal(signal.SIGPIPE) is signal.SIG_DFL:
        try:
            signal.signal(signal.SIGPIPE, signal.SIG_IGN)  # unlike a mask, `subprocess` resets this for programs
            _open_blocks.undo.callback(signal.signal, signal.SIGPIPE, signal.SIG_DFL)
        except ValueError:  # this is not the main thread
            if signal.SIGPIPE not in signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGPIPE]):
                _open_blocks.undo.callback(_unblock_sigpipe)
    _open_blocks.count += 1
    try:
        yield
    finally:
        _open_blocks.count -= 1
        if not _open_blocks.count:
            _open_blocks.undo.close()


def _unblock_sigpipe() -> None:
    if signal.SIGPIPE in signal.sigpending():
        signal.sigwait([signal.SIGPIPE])
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGPIPE])
