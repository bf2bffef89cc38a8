"""What a client does in Python when its cluster has gone back in time, as after the restore of a virtual machine.

`revision.pxi` finds that out for a remote client, and `embedded.py` for a client of a node in this process.
"""

from __future__ import annotations

import logging
from typing import final

__all__ = ["HistoryMark", "log_rival", "log_rollback"]

_log = logging.getLogger("quorate.client")


def log_rival(address: str) -> None:
    """Log that two clusters answer at the addresses of one client."""
    _log.error(
        "there are two clusters, so a lock can have two holders: the node at %r does not belong to the cluster that "
        "this client uses. The client stays with its cluster; run `quorate status` with its URL",
        address,
    )


def log_rollback(seen: int, found: int) -> None:
    """Log that the cluster, which is at the revision ``found``, lacks the one that the client had ``seen``."""
    if found >= seen:
        _log.error(
            "the cluster was replaced by a new one with the same members. It lacks the earlier writes, and this client "
            "has given up its sessions and locks. Check whether nodes were started without their data"
        )
        return
    _log.error(
        "the cluster went back in time: this client has seen revision %d, but the cluster was then at %d. Acknowledged "
        "writes are lost, tokens will repeat, and this client has given up its sessions and locks. Check whether nodes "
        "were started from older copies of their disks, or without their data and with a clock that is behind",
        seen,
        found,
    )


@final
class HistoryMark:
    """Tells whether the cluster has gone back since this object was created.

    Code that keeps a revision between requests needs it, because the new history soon reaches that revision too.
    """

    __slots__ = ("_backend", "_rollbacks")

    def __init__(self, backend: object) -> None:
        self._backend = backend
        self._rollbacks: int = getattr(backend, "rollbacks", 0)

    @property
    def is_lost(self) -> bool:
        """Whether the revisions of that time may name other changes now."""
        return getattr(self._backend, "rollbacks", 0) > self._rollbacks
