"""Pins paths, so that they keep their meaning after ``chdir()``, or after a deployment has removed an old release.

A node restarts, a client reconnects, and a forked child opens its files again, long after the program has named them.
Imports only ``_process``.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final, final

from quorate._process.system import SOCKET_PATH_BYTES_MAX

__all__ = ["PinnedFile", "absolute_if_exists", "pin_address", "real_directory", "real_socket"]


def real_directory(path: str | os.PathLike[str]) -> Path:
    """Return the absolute path of a directory, which need not exist, without symbolic links.

    A dangling link stays. It may lead to a volume that is not mounted, so its target must not be created.
    """
    absolute = Path(os.path.abspath(path))
    existing = next(filter(os.path.exists, (absolute, *absolute.parents)))
    return existing.resolve() / absolute.relative_to(existing)


def real_socket(path: str) -> str:
    """Return the path of a Unix socket in its real directory, or ``path`` itself if that would be too long."""
    folder, name = os.path.split(path)
    try:
        real = os.path.join(os.path.realpath(folder), name)
    except FileNotFoundError, ValueError:  # the working directory was deleted, or the path is invalid
        return path
    return real if len(os.fsencode(real)) <= SOCKET_PATH_BYTES_MAX else path


def pin_address(address: str) -> str:
    """Make the relative path of a ``unix:`` address absolute. Return any other address as it is."""
    path = address.removeprefix("unix:")
    return address if path == address or os.path.isabs(path) else f"unix:{real_socket(path)}"


def absolute_if_exists(path: str) -> str:
    """Return the absolute path of a file. Its links stay, because secrets and certificates are renewed through them."""
    try:
        return str(Path(path).absolute()) if os.path.exists(path) else path
    except FileNotFoundError:  # the working directory was deleted
        return path


@final
class PinnedFile:
    """The path of an existing file. If that path disappears, it stands for the file to which its links used to lead."""

    def __init__(self, path: str) -> None:
        self._named: Final = os.path.abspath(path)
        self._real: Final = os.path.realpath(self._named)

    def __fspath__(self) -> str:
        return next(filter(os.path.exists, (self._named, self._real)), self._named)
