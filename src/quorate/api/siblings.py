"""The other workers of the server that has started this process, as /proc shows them."""

from __future__ import annotations

import contextlib
import os
import re
import time
from pathlib import Path

__all__ = ["find_siblings"]


def find_siblings() -> dict[int, float]:
    """Return the ages in seconds of the other processes with this parent and this command, by their ids."""
    ages = {}
    with contextlib.suppress(OSError):
        own_command = _command_of(os.getpid())
        lists = Path(f"/proc/{os.getppid()}/task").glob("*/children")
        for sibling in {int(word) for children in lists for word in children.read_bytes().split()} - {os.getpid()}:
            with contextlib.suppress(OSError):  # it has just ended
                if _command_of(sibling) == own_command:
                    ages[sibling] = _age_of(sibling)
    return ages


def _command_of(process: int) -> bytes:
    """Return the command line, without the descriptors that multiprocessing writes there. A zombie has none."""
    return re.sub(rb"(tracker_fd|pipe_handle)=\d+", b"", Path(f"/proc/{process}/cmdline").read_bytes())


def _age_of(process: int) -> float:
    fields = Path(f"/proc/{process}/stat").read_bytes().rpartition(b")")[2].split()
    started_at = int(fields[19]) / os.sysconf("SC_CLK_TCK")  # `starttime` in proc_pid_stat(5)
    return time.clock_gettime(time.CLOCK_BOOTTIME) - started_at
