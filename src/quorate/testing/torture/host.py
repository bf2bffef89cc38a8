"""What the machine must offer for some faults: libfaketime for clocks, and mounts for a full disk or a host name.

If something is missing, the run leaves the fault out or causes it in another way, and says so.
"""

from __future__ import annotations

import contextlib
import ctypes
import glob
import importlib.util
import os
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

__all__ = [
    "HostName",
    "fake_clock_environment",
    "missing_tools",
    "mount_small_disk",
    "private_mounts",
    "private_name",
    "set_clock",
    "unmount",
]

FAKETIME_PATHS: Final = (
    "/usr/lib/*/faketime/libfaketimeMT.so.1",
    "/usr/lib*/faketime/libfaketimeMT.so.1",
    "/usr/local/lib/faketime/libfaketimeMT.so.1",
)
SMALL_DISK_BYTES: Final = 32 << 20
SMALL_DISK_BYTES_A_MINUTE: Final = 8 << 20
"""The store grows during a run. A disk without room for a snapshot could never recover from being full."""
CLONE_NEWNS: Final = 0x00020000
HOSTS: Final = Path("/etc/hosts")
NAME_CACHE: Final = Path("/var/run/nscd/socket")
"""If this daemon runs, it answers from the machine's hosts file."""

_has_private_mounts = False


def missing_tools(kinds: Sequence[str]) -> dict[str, str]:
    """Return the kinds of faults that this machine cannot cause, each with the reason."""
    missing: dict[str, str] = {}
    if "worker" in kinds and importlib.util.find_spec("msgspec") is None:
        missing["worker"] = "quorate.app is not installed (pip install msgspec cronsim)"
    if "clock" in kinds and _faketime_library() is None:
        missing["clock"] = "libfaketime is not installed (Debian: apt install libfaketime)"
    return missing


def _faketime_library() -> str | None:
    return next((path for pattern in FAKETIME_PATHS for path in sorted(glob.glob(pattern))), None)


def fake_clock_environment(cache_seconds: int = 0) -> dict[str, str]:
    """Return the environment of a server whose wall clock can jump: by the seconds in the file ``{home}/clock``.

    With ``cache_seconds`` the server reads the file only that often, and not whenever it reads the clock.
    """
    library = _faketime_library()
    if library is None:
        return {}
    return {
        "LD_PRELOAD": library,
        "FAKETIME_TIMESTAMP_FILE": "{home}/clock",
        **({"FAKETIME_CACHE_DURATION": str(cache_seconds)} if cache_seconds else {"FAKETIME_NO_CACHE": "1"}),
        # Only wall clocks jump. No working kernel has a monotonic clock that does.
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        # Otherwise libfaketime reads the deadlines of condition variables as wall clock times.
        "FAKETIME_FORCE_MONOTONIC_FIX": "0",
    }


def set_clock(home: Path, seconds: int) -> None:
    """Set how far the wall clock of a server with that environment is ahead."""
    (home / "clock").touch()
    with (home / "clock").open("r+", encoding="ascii") as file:  # in place, because the disk may be full
        file.write(f"{seconds:+012d}\n")


def private_mounts() -> bool:
    """Give this process and its children mounts of their own, which disappear with them. False if not permitted.

    Call this before any thread is started.
    """
    global _has_private_mounts
    if sys.platform != "linux" or os.geteuid() != 0:
        return False
    with contextlib.suppress(OSError, AttributeError):
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS) == 0:
            _has_private_mounts = _mount("--make-rprivate", "/")
    return _has_private_mounts


def mount_small_disk(directory: Path, minutes: float) -> bool:
    """Mount a small file system at an empty directory, for a run of this length.

    Return False if :func:`private_mounts` was not permitted.
    """
    size = SMALL_DISK_BYTES + int(minutes * SMALL_DISK_BYTES_A_MINUTE)
    return _has_private_mounts and _mount("-t", "tmpfs", "-o", f"size={size}", "quorate-torture", str(directory))


class HostName:
    """A name at the head of a copy of the hosts file."""

    TEXT: Final = "nodes.quorate.test"
    HEAD_BYTES: Final = 2048

    def __init__(self, file: Path) -> None:
        self.file: Final = file
        file.write_bytes(b" " * self.HEAD_BYTES + b"\n" + HOSTS.read_bytes())

    def point_to(self, hosts: Iterable[str]) -> None:
        """Replace the addresses of the name, in place and with one write, because a mounted file cannot be renamed."""
        with self.file.open("r+b", buffering=0) as file:
            file.write("".join(f"{host:15} {self.TEXT}\n" for host in hosts).encode().ljust(self.HEAD_BYTES))


@contextlib.contextmanager
def private_name(directory: Path) -> Iterator[HostName | None]:
    """Yield a name that only this process and its children know, or None without :func:`private_mounts`."""
    name = HostName(directory / "hosts") if _has_private_mounts and HOSTS.exists() and not NAME_CACHE.exists() else None
    if name is None or not _mount("--bind", str(name.file), str(HOSTS)):
        yield None
        return
    try:
        yield name
    finally:
        unmount(HOSTS)


def unmount(path: Path) -> None:
    """Remove a mount of this run."""
    with contextlib.suppress(OSError):
        subprocess.run(["umount", "-l", str(path)], check=False, stderr=subprocess.DEVNULL)


def _mount(*arguments: str) -> bool:
    try:
        return subprocess.run(["mount", *arguments], check=False, stderr=subprocess.DEVNULL).returncode == 0
    except OSError:
        return False
