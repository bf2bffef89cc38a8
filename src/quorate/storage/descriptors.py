"""Descriptors above 2 for files and sockets that Python opens. ``csrc/descriptor.h`` does the same for native code.

If a program closes its standard streams, the next files that it opens get the descriptors 0, 1 and 2. Everything that a
library prints would then be written into them.
"""

from __future__ import annotations

import fcntl
import os
import socket
from typing import Final

from quorate._process.system import HAS_EVENTFD

__all__ = ["above_standard", "open_notifier", "socket_above_standard"]

STANDARD_ERROR: Final = 2


def above_standard(descriptor: int) -> int:
    """Return the descriptor, or a duplicate above 2 that replaces it and is close-on-exec."""
    if descriptor > STANDARD_ERROR:
        return descriptor
    try:
        return fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, STANDARD_ERROR + 1)
    finally:
        os.close(descriptor)


def open_notifier() -> tuple[int, int]:
    """Return non-blocking descriptors to read and to write wake-ups: an eventfd if the system has it, else a pipe."""
    if HAS_EVENTFD:
        descriptor = above_standard(os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK))
        return descriptor, descriptor
    reading, writing = (above_standard(end) for end in os.pipe())
    os.set_blocking(reading, False)
    os.set_blocking(writing, False)
    return reading, writing


def socket_above_standard(opened: socket.socket) -> socket.socket:
    """Return the socket, or one with a descriptor above 2 that replaces it."""
    if opened.fileno() > STANDARD_ERROR:
        return opened
    timeout = opened.gettimeout()
    moved = socket.socket(fileno=above_standard(opened.detach()))
    moved.settimeout(timeout)
    return moved
