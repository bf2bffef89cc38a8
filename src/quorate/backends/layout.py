"""The keys that this package stores in a namespace for its own use. They are hidden from clients."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, final
from urllib.parse import unquote_to_bytes

from quorate.backends.service import Found
from quorate.client.flow import Flow
from quorate.client.keys import prefix_end

__all__ = ["OWN", "Layout"]

OWN: Final = b".quorate/backend/"
"""The prefix of these keys within the namespace."""


@final
class Layout:
    """The hidden keys of the namespace with the prefix ``root``."""

    def __init__(self, root: bytes) -> None:
        self._root = root
        self.own: Final = root + OWN
        self.permits: Final = self.own + b"permits/"
        self.revocations: Final = self.own + b"revoked/"
        self.absent: Final = self.own + b"absent"  # never written, and readable by every user of the namespace

    def sentinel(self, session: int) -> bytes:
        """Return the key that each transaction of a session changes; see `transactions.py`."""
        return b"%ssessions/%016x" % (self.own, session)

    def guard(self, session: int) -> bytes:
        """Return the key that reserves the permits of a lost session; see `consul/guard.py`."""
        return b"%sguards/%016x" % (self.own, session)

    def witness(self, lease: int) -> bytes:
        """Return the key that stays on a lease while the other keys leave it; see `etcd/moves.py`."""
        return b"%switnesses/%016x" % (self.own, lease)

    def revocation(self, session: int, acquisition: int) -> bytes:
        """Return the key that stores why an operator revoked an acquisition."""
        return b"%s%x.%x" % (self.revocations, session, acquisition)

    def revoked_session(self, key: bytes) -> int:
        """Return the session for which a key of :meth:`revocation` is meant."""
        return int(key.removeprefix(self.revocations).partition(b".")[0], 16)

    def directory(self, name: bytes) -> tuple[bytes, bytes]:
        """Return the range that holds the entries of a permit. Its start is their prefix."""
        name = name.removeprefix(self._root).replace(b"%", b"%25").replace(b"/", b"%2F")
        start = b"%s%s/" % (self.permits, name)
        return start, prefix_end(start)

    def permit_name(self, key: bytes) -> bytes:
        """Return the name of the permit whose directory contains a key."""
        return self._root + unquote_to_bytes(key.removeprefix(self.permits).partition(b"/")[0])

    def visible(
        self, read: Callable[[bytes, bytes, int], Flow[Found]], start: bytes, end: bytes, limit: int
    ) -> Flow[Found]:
        """Read a range with ``read(start, end, limit)``, and skip the hidden keys."""
        own_end = prefix_end(self.own)
        if start >= own_end or (end and end <= self.own):
            return (yield from read(start, end, limit))
        before = yield from read(start, self.own, limit)
        if before.more:
            return before
        remaining = limit - len(before.rows)
        if limit and not remaining:
            after = yield from read(own_end, end, 1)
            return Found(before.rows, before.revision, bool(after.rows))
        after = yield from read(own_end, end, max(remaining, 0))
        return Found([*before.rows, *after.rows], before.revision, after.more)
