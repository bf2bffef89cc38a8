"""The ids of sessions and their leases. Every client can tell from the lease of a key which session owns the key.

The first lease of a session has the id of the session. A later lease, a *successor*, has a tag in its highest bits, and
a count in its lowest::

    session      0 (11 bits)     random (40 bits)    1 (12 bits)
    successor    the tag         the same bits       the count

A lease without the tag stands for itself.
"""

from __future__ import annotations

import secrets
from typing import Final

__all__ = ["is_successor", "new_session_id", "session_of", "successor_id"]

TAG: Final = 0x751
COUNT_BITS: Final = 12
RANDOM_BITS: Final = 40
TAG_SHIFT: Final = RANDOM_BITS + COUNT_BITS
COUNT_MASK: Final = (1 << COUNT_BITS) - 1
RANDOM_MASK: Final = (1 << TAG_SHIFT) - 1 - COUNT_MASK


def new_session_id() -> int:
    """Return the id of a new session, and of its first lease."""
    return secrets.randbits(RANDOM_BITS) << COUNT_BITS | 1


def successor_id(session: int, count: int) -> int:
    """Return the id of a later lease of a session.

    >>> session = new_session_id()
    >>> session_of(successor_id(session, 7)) == session_of(session) == session
    True
    """
    return TAG << TAG_SHIFT | session & RANDOM_MASK | count & COUNT_MASK


def is_successor(lease: int) -> bool:
    """Return whether a lease has replaced the first lease of its session."""
    return lease >> TAG_SHIFT == TAG


def session_of(lease: int) -> int:
    """Return the session to which a lease belongs."""
    return lease & RANDOM_MASK | 1 if is_successor(lease) else lease
