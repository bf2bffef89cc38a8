"""The limits that follow from `jute.maxbuffer`, which ZooKeeper does not report to clients.

A server closes the connection on a request above that size. It reads transactions of up to twice that size from its
leader and from its log, but writes larger ones too. The end of a session is one transaction with the paths of all its
nodes. If that is too large, the followers leave their leader, and a server cannot read its own log (ZOOKEEPER-4306).
"""

from __future__ import annotations

from typing import Final

from quorate.backends.ownership import SessionBound
from quorate.backends.zookeeper.names import path_of
from quorate.errors import LimitExceeded

__all__ = ["BUFFER_BYTES", "BUFFER_BYTES_MIN", "WRITE_BYTES", "check_transaction", "session_bound", "string_bytes"]

BUFFER_BYTES: Final = 0xFFFFF
"""The default of `jute.maxbuffer`."""
BUFFER_BYTES_MIN: Final = 4096
WRITE_BYTES: Final = 1_000_000
"""The maximum size of the keys and values in a transaction. It lets ZooKeeper's own client read every node."""
CLOSING_BYTES: Final = 128
"""Room for the header and the digest of the transaction that ends a session."""


def string_bytes(path: str) -> int:
    """Return the encoded size of a path, including its length prefix. Our paths are ASCII; see `names.py`."""
    return 4 + len(path)


def session_bound(buffer_bytes: int) -> SessionBound:
    """Return the bound of a session for servers with this `jute.maxbuffer`."""
    return SessionBound(
        2 * buffer_bytes - CLOSING_BYTES,
        lambda key: string_bytes(path_of(key)),
        "bytes of paths",
        "the end of a larger one would stop ZooKeeper",
        "raise jute.maxbuffer on all servers and then put that number into the URL as jute_maxbuffer=",
    )


def check_transaction(size: int, limit: int) -> None:
    """Raise LimitExceeded if a transaction has too many bytes."""
    if size > limit:
        raise LimitExceeded(
            f"ZooKeeper allows {limit:,} bytes in one transaction, and this one has {size:,}; write less at once"
        )
