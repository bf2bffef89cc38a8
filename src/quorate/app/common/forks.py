"""Keeps a process that a task forks, as with ``multiprocessing.Pool``, away from its worker's signals and sockets.

A fork inherits the handlers of signals, and the descriptor through which a signal wakes the event loop. So it would
ignore a SIGTERM, and pass that signal on to the worker, which would stop.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import threading
import weakref
from collections.abc import Iterator
from typing import Final, Protocol

from quorate._process.forks import after_fork
from quorate.app.common.variables import current

__all__ = ["close_in_forks", "resetting_signals_in_forks"]

_DEFAULT_HANDLERS: Final = {signal.SIGTERM: signal.SIG_DFL, signal.SIGINT: signal.default_int_handler}

_workers: Final[set[object]] = set()
_forking: Final = threading.local()
_parent_only_sockets: Final[weakref.WeakSet[HasDescriptor]] = weakref.WeakSet()


class HasDescriptor(Protocol):
    """A socket, or an object that wraps a socket."""

    def fileno(self) -> int:
        """Return the descriptor, or -1 if it is closed."""


def close_in_forks(sock: HasDescriptor) -> None:
    """Close this socket in every fork. A fork's copy would keep it open, and make a dead worker seem frozen."""
    _parent_only_sockets.add(sock)


def _close_inherited_sockets() -> None:
    for inherited in list(_parent_only_sockets):
        # Keep the descriptor's number in use, because the inherited transports still refer to it.
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as placeholder:
            os.dup2(placeholder.fileno(), inherited.fileno(), inheritable=False)
    _parent_only_sockets.clear()


@contextlib.contextmanager
def resetting_signals_in_forks() -> Iterator[None]:
    """Give the forks of this process the default handling of SIGTERM and SIGINT, while the block runs."""
    _workers.add(worker := object())
    try:
        yield
    finally:
        _workers.discard(worker)


def _before_fork() -> None:
    if _workers:  # a signal may reach the fork before it has reset anything, so hold signals back until then
        _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _DEFAULT_HANDLERS)
        _forking.is_main_program = threading.current_thread() is threading.main_thread() and current.get() is None


def _unblock_signals() -> None:
    if (mask := vars(_forking).pop("mask", None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _after_fork_in_child() -> None:
    _workers.clear()
    try:
        # A sync program with a worker in another thread has handlers of its own, on which its own forks may rely.
        if hasattr(_forking, "mask") and (signal.set_wakeup_fd(-1) != -1 or not _forking.is_main_program):
            for number, handler in _DEFAULT_HANDLERS.items():
                if callable(signal.getsignal(number)):
                    signal.signal(number, handler)  # type: ignore[arg-type]
    finally:
        _unblock_signals()


after_fork(_close_inherited_sockets)
os.register_at_fork(before=_before_fork, after_in_parent=_unblock_signals, after_in_child=_after_fork_in_child)
