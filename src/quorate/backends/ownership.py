"""Bounds the keys that one session owns.

ZooKeeper and etcd delete all keys of a session in one step when it ends, and accept more keys than that step can
handle. A process may be killed at any time, so deleting the keys before the end is no remedy. The client refuses the
write that would cross the bound.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple, final

from quorate.client.flow import Flow
from quorate.errors import LimitExceeded

__all__ = ["OwnedKeys", "SessionBound"]

FUTILE_LISTINGS: Final = 5
"""How many times per ``FUTILE_SECONDS`` a full session may list its keys without finding enough room."""
FUTILE_SECONDS: Final = 5.0
"""The period for ``FUTILE_LISTINGS``. Listings are rate-limited because each can take megabytes."""


class SessionBound(NamedTuple):
    """How much one session may own. ``size_of`` returns the size of a key, and the strings go into error messages."""

    limit: int
    size_of: Callable[[bytes], int]
    unit: str
    reason: str
    how_to_raise: str

    def describe(self) -> str:
        """Return the bound and its reason."""
        return f"a session may own {self.limit:,} {self.unit}, because {self.reason}"


@final
class OwnedKeys[Key: (str, bytes)]:
    """The keys that a session possibly owns, by their names in the service. Only the running commit uses this object.

    A key counts from before its write is sent, so a lost answer cannot hide it. The total is too high after a failed
    write, or if another session has deleted a key. So the session lists its keys before it refuses a write. An earlier
    write that is still in flight may be missing from that listing. But it expects the same sentinel as the new write,
    or an older one, so at most one of them is applied; see `transactions.py`.
    """

    def __init__(self, bound: SessionBound) -> None:
        self._bound = bound
        self._sizes: dict[Key, int] = {}
        self._total = 0
        self._listed_revision = 0  # the total is exact while the service has this revision
        self._futile_at = deque([-math.inf] * FUTILE_LISTINGS, FUTILE_LISTINGS)

    def try_add(self, sizes: Mapping[Key, int]) -> bool:
        """Add keys that are about to be written, if they certainly fit. Return whether they were added."""
        total = self._total + sum(size for name, size in sizes.items() if name not in self._sizes)
        if total > self._bound.limit:
            return False
        self._sizes.update(sizes)
        self._total, self._listed_revision = total, 0
        return True

    def recount_and_add(
        self, sizes: Mapping[Key, int], revision: int, list_owned: Callable[[], Flow[Iterable[Key]]]
    ) -> Flow[None]:
        """Recount the owned keys, and add those that :meth:`try_add` has refused, or raise LimitExceeded.

        ``revision`` has to come from a fresh read.
        """
        if revision != self._listed_revision and time.monotonic() - self._futile_at[0] >= FUTILE_SECONDS:
            owned = yield from list_owned()
            self.remove(self._sizes.keys() - owned)
            if self.try_add(sizes):
                return
            self._listed_revision = revision
            self._futile_at.append(time.monotonic())
        raise LimitExceeded(
            f"the session is full with {len(self._sizes):,} keys and locks: {self._bound.describe()}. Delete or "
            f"release some, spread them over several sessions or clients, or {self._bound.how_to_raise}"
        )

    def remove(self, names: Iterable[Key]) -> None:
        """Stop counting keys that the session certainly does not own."""
        for name in names:
            self._total -= self._sizes.pop(name, 0)
