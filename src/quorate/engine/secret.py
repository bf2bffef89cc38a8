"""Finds the secret of a node or a client: the given file, or the one in the environment variable QUORATE_SECRET."""

from __future__ import annotations

import os
import re
import shlex
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final

from quorate._paths import PinnedFile
from quorate.errors import ConfigError

if TYPE_CHECKING:
    from quorate.engine._engine import Secret

__all__ = ["VARIABLE", "check_readers", "pin_secret", "read_secret", "secret_of"]

VARIABLE: Final = "QUORATE_SECRET"
"""The environment variable that is read if no secret is given."""


def check_readers(path: str | os.PathLike[str] | None) -> None:
    """Raise ConfigError if every user of the machine can read the file that :func:`read_secret` would read.

    ssh accepts a key that only its owner can read; PostgreSQL also one that belongs to root and that a group can read.
    A group is usual for services, and Kubernetes gives the file to one (fsGroup), so only other users count here. On a
    read-only file system `chmod` cannot help: container runtimes mount secrets there, with mode 0644 or 0444 unless
    told otherwise, and only the container sees them.
    """
    try:
        file = Path(os.path.expanduser(_path_in(os.environ) if path is None else path)).resolve()
        is_open = (
            file.is_file()
            and file.stat().st_mode & stat.S_IROTH
            and all(folder.stat().st_mode & stat.S_IXOTH for folder in file.parents)
            and not os.statvfs(file).f_flag & os.ST_RDONLY
        )
    except OSError, ValueError:
        return  # reading the file reports that
    if is_open:
        raise ConfigError(
            f"every user of this machine can read the secret {file}; run: chmod o= {shlex.quote(str(file))}"
        )


def _path_in(environ: Mapping[str, str]) -> str:
    return environ.get(VARIABLE, "").strip().strip("\"'")


def pin_secret(path: str | os.PathLike[str] | None) -> str | os.PathLike[str] | None:
    """Return a path with which :func:`read_secret` later finds the same file as now, or ``path`` if there is none."""
    file = os.path.expanduser(_path_in(os.environ) if path is None else path)
    return PinnedFile(file) if os.path.exists(file) else path


def read_secret(path: str | os.PathLike[str] | None, *, environ: Mapping[str, str] | None = None) -> Secret | None:
    """Read the secret from the given file, or from that in QUORATE_SECRET. Return None without a file.

    Raises ConfigError if the file cannot be used.
    """
    if path is None:
        path = _path_in(os.environ if environ is None else environ)
    if not os.fspath(path):
        return None
    if re.search(r"(?m)^\s*quorate1\s", os.fspath(path)):  # a "file not found" error would reveal the secret
        raise ConfigError("invalid secret: expected the path of a file, not its content; save that in a file")
    from quorate.engine._engine import Secret

    return Secret(path)


def secret_of(path: str | os.PathLike[str] | None, *, environ: Mapping[str, str] | None = None) -> Secret | None:
    """Do the same as :func:`read_secret`, for a client. Refuse a file that every user can read."""
    if (secret := read_secret(path, environ=environ)) is None:
        return None
    check_readers(secret.path)
    if secret.refused and not secret.is_cluster:
        raise ConfigError(
            f"`refuse` revokes nothing in the grant {secret.path}; move the line to the cluster's secret on each node"
        )
    return secret
