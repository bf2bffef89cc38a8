"""The process that last ran a node in a data directory, and the proof that it has died.

A node records its process in the directory, and removes the record before it unlocks the directory. So if the next node
gets the same lock and finds a record, the system has released the lock at the exit of that process, and the process's
sessions can end at once. In a copy of the directory or after a reboot, the lock is another one and proves nothing.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Final

from quorate.storage import layout
from quorate.storage.directory import DataDirectory

__all__ = ["remove_record", "replace_record"]

FORMAT: Final = 1


def _identify_lock(directory: DataDirectory) -> str:
    boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    lock = os.fstat(directory.descriptors[1])
    return f"{FORMAT} {boot} {lock.st_dev} {lock.st_ino}"


def replace_record(directory: DataDirectory, birth: int) -> tuple[int, int] | None:
    """Record this process, and return the id and birth of its predecessor if that has died.

    Without a record, as on a full disk or on other systems than Linux, sessions end with their leases.
    """
    path, predecessor = directory.path / layout.PROCESS, None
    with contextlib.suppress(OSError):
        lock = _identify_lock(directory)
        with contextlib.suppress(FileNotFoundError, ValueError):
            recorded_lock, process, recorded_birth = path.read_text(encoding="ascii").rsplit(" ", 2)
            if recorded_lock == lock and recorded_birth.endswith("\n"):
                predecessor = int(process), int(recorded_birth)
        path.write_text(f"{lock} {os.getpid()} {birth}\n", encoding="ascii")
    return predecessor


def remove_record(directory: DataDirectory) -> None:
    """Remove the record, because this process will outlive its node."""
    with contextlib.suppress(OSError):
        (directory.path / layout.PROCESS).unlink()
