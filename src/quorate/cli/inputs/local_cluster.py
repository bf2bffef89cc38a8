"""Finds the cluster that ``quorate up`` runs for the current directory, also a temporary one."""

from __future__ import annotations

import contextlib
import hashlib
import os
from pathlib import Path

from quorate._process.system import temporary_parent
from quorate.cli.data.cluster_directory import running_url
from quorate.errors import ConfigError

__all__ = ["local_url", "temporary_prefix"]


def temporary_prefix() -> str:
    """Return how the names of the temporary clusters of the current directory begin."""
    try:
        directory = os.getcwdb()
    except OSError:  # it was removed
        directory = os.urandom(8)
    return f"quorate-{hashlib.blake2b(directory, digest_size=6).hexdigest()}-"


def local_url() -> str | None:
    """Return the URL of that cluster, or None. Raises ConfigError if several temporary ones are running."""
    if (url := running_url()) is not None:
        return url
    urls: list[str] = []
    with contextlib.suppress(OSError):  # there is no temporary directory
        for path in Path(temporary_parent()).glob(f"{temporary_prefix()}*"):
            with contextlib.suppress(OSError):  # it has just been removed
                if path.lstat().st_uid == os.geteuid():  # other users can create directories there too
                    urls += filter(None, [running_url(path)])
    if len(urls) > 1:
        raise ConfigError(f"several clusters of `quorate up` run in this directory: pass --url {' or '.join(urls)}")
    return urls[0] if urls else None
