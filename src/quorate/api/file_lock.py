"""A lock of flock(2) that belongs to one process, and that its forked children do not inherit."""

from __future__ import annotations

import fcntl
import os
from pathlib import Path
from typing import Final, final

from quorate._process.fork_delay import delay_forks
from quorate.errors import ConfigError
from quorate.storage.descriptors import above_standard

__all__ = ["FileLock"]


@final
class FileLock:
    """Each attempt opens the file anew, so one thread may wait for the lock while another takes or releases it."""

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        self._held: Final[list[int]] = []
        self._descriptors: Final[set[int]] = set()
        """Those that hold the lock, and those that wait for it."""

    @property
    def is_held(self) -> bool:
        """Whether this object has the lock."""
        return bool(self._held)

    def take(self, how: int) -> bool:
        """Call flock with these flags. Return False if they include LOCK_NB, and the lock is not free."""
        with delay_forks():
            descriptor = above_standard(os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600))
            self._descriptors.add(descriptor)
        try:
            fcntl.flock(descriptor, how)
        except OSError as error:
            self._close(descriptor)
            if isinstance(error, BlockingIOError):
                return False
            raise ConfigError(
                f"the file system of {self.path.parent} has no locks ({error.strerror}); put data_dir on a local disk"
            ) from None
        self._held.append(descriptor)
        return True

    def release(self) -> None:
        """Release the lock if this object has it."""
        while self._held:
            descriptor = self._held.pop()
            try:
                fcntl.flock(descriptor, fcntl.LOCK_UN)  # a child that was just forked may still have a copy
            finally:
                self._close(descriptor)

    def forget_in_child(self) -> None:
        """Close the copies in a forked child, which would otherwise keep the lock held after the parent has died."""
        self._held.clear()
        for descriptor in list(self._descriptors):
            self._close(descriptor)

    def _close(self, descriptor: int) -> None:
        self._descriptors.remove(descriptor)
        os.close(descriptor)
