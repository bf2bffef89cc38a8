"""The entry point of ``python -m quorate`` and of the ``quorate`` command.

It repairs the process state that a caller may have left, and exits quietly on Ctrl-C during the imports.
"""

from __future__ import annotations

import os
import signal
import sys
from contextlib import suppress

__all__ = ["main"]


def occupy_standard_streams() -> None:
    """Open /dev/null for each closed standard stream, so that no socket or file gets its number.

    Child processes do not inherit these descriptors, so a COMMAND sees the streams as the caller left them.
    """
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        if not is_open(number):
            os.open(os.devnull, os.O_RDWR)  # takes the lowest free number
            if number:
                setattr(sys, name, open(number, "w", encoding="utf-8", closefd=False))  # noqa: SIM115


def is_open(descriptor: int) -> bool:
    """Return whether a file descriptor is open."""
    try:
        os.fstat(descriptor)
    except OSError:
        return False
    return True


# If SIGCHLD is ignored, the exit codes of children are lost. flock(1) resets it too.
with suppress(ValueError):  # only the main thread can set handlers
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
occupy_standard_streams()
try:
    # The entry point has to be the click group itself: programs load it to list the commands.
    from quorate.cli import main
except KeyboardInterrupt:
    sys.exit(128 + signal.SIGINT)

if __name__ == "__main__":
    main(prog_name="quorate")
