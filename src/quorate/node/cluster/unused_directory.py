"""A data directory whose node only waited may be used for another cluster.

A directory gets its cluster id and node id at the first start, before the node has asked the others. A node that then
has to wait leaves the file WAITING. While that file exists and the log is empty, the directory counts as new.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from quorate.storage import layout
from quorate.storage._storage import replay, sync_directory
from quorate.storage.directory import DataDirectory, Identity

__all__ = ["binding_identity", "is_unused", "mark_waiting", "reset_unused"]

Directory = str | os.PathLike[str] | None


def mark_waiting(directory: Directory, *, waits: bool) -> None:
    """Record whether the node waits. If the disk fails, the directory only stays bound to its first cluster."""
    if directory is None:
        return
    with contextlib.suppress(OSError):
        if waits:
            Path(directory, layout.WAITING).touch()
        else:
            Path(directory, layout.WAITING).unlink()


def is_unused(directory: Directory) -> bool:
    """Return whether the node of a directory has waited, and has stored neither an entry nor a snapshot."""
    if directory is None or not os.path.exists(Path(directory, layout.WAITING)):
        return False
    # The mark alone proves nothing, because removing it may have failed.
    return replay(os.path.join(directory, layout.LOG)).last == (0, 0) and not any(
        Path(directory, layout.SNAPSHOTS).glob("*")
    )


def binding_identity(directory: Directory) -> Identity | None:
    """Return the identity that a node has to keep, or None if its directory is new or unused."""
    identity = Identity.of(directory)
    return None if identity is None or is_unused(directory) else identity


def reset_unused(directory: Directory, cluster: bytes, node: int) -> None:
    """Let an unused directory begin again, if it was made for another cluster or node."""
    identity = Identity.of(directory)
    if directory is None or not is_unused(directory):
        return
    if identity is not None and (identity.cluster, identity.node) == (cluster, node):
        return  # it may contain a vote in that cluster
    with DataDirectory(directory, node=node if identity is None else None) as locked:
        if not is_unused(directory):
            return
        # The mark goes last, so that the next start finishes this after a crash.
        for file in (locked.path / layout.IDENTITY, *Path(locked.log_path).iterdir(), locked.path / layout.WAITING):
            file.unlink(missing_ok=True)
            sync_directory(str(file.parent))
