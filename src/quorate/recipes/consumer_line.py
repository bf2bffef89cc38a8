"""The line of consumers that wait on a queue. Knows nothing of items; work_queue.py decides when to wait.

A place in the line is a key ``w/<revision>-<token>`` of the consumer's session, so the order of the keys is the order
of arrival. The line only decides whose turn it is. Which consumer gets an item is decided by a transaction, so every
read here may be stale.

Each consumer watches one place, and sleeps until that place is deleted. The first few watch their predecessors. The
others watch the place FRONT steps ahead, and wake up when they have reached the front. So a consumer that leaves wakes
two others, and no consumer reads the whole line.
"""

from __future__ import annotations

import time
from typing import Final, final

from quorate.client.backend import Rows
from quorate.client.flow import Flow
from quorate.recipes.names import Name, query_seconds, wait_for_events

__all__ = ["FRONT", "Place"]

FRONT: Final = 4
"""The number of consumers that notice quickly when the consumers ahead of them are paused."""
WINDOW_REVISIONS: Final = 32
"""How far a consumer looks back for the places just ahead of it. Each further window is four times as large."""


@final
class Place:
    """The place of one consumer. ``front`` holds the first places ahead of it, at most FRONT, as of :meth:`refresh`."""

    def __init__(self, name: Name, revision: int, token: bytes, deadline: float) -> None:
        self.key: Final = name.key(b"w/%016x-%s" % (revision, token))
        self.front: list[bytes] = []
        self._name = name
        self._revision = revision
        self._deadline = deadline
        self._watched: bytes | None = None
        self._watched_after = 0  # a revision at which the watched place existed

    @property
    def is_at_front(self) -> bool:
        """Whether the consumer is one of the first FRONT."""
        return len(self.front) < FRONT

    def refresh(self) -> Flow[None]:
        """Read the front of the line, and choose the place to watch."""
        # ZooKeeper and Consul send all names below a prefix anyway.
        is_paged = self._name.context.backend.capabilities.service in ("quorate", "etcd", "postgresql")
        page = yield from self._read(self._name.key(b"w/"), FRONT if is_paged else 0)
        self.front = [row.key for row in page.rows[:FRONT]]
        if self._watched is not None and not self.is_at_front:
            return
        if page.more:
            page = yield from self._read_nearest()
        distance = 1 if len(page.rows) < FRONT else FRONT
        self._watched = page.rows[-distance].key if page.rows else None
        self._watched_after = page.revision

    def wait(self, seconds: float) -> Flow[bool]:
        """Wait until the watched place is deleted. Return False if it is still there after ``seconds``."""
        until = min(self._deadline, time.monotonic() + seconds)
        while self._watched is not None:
            left = until - time.monotonic()
            if left <= 0:
                return False
            key = self._watched
            page = yield from wait_for_events(self._name.context, key, key + b"\0", self._watched_after, left)
            if page is None:
                continue
            if page.events or page.compacted:
                self._watched = None
            self._watched_after = page.complete
        return True

    def _read_nearest(self) -> Flow[Rows]:
        """Return at least the FRONT places just ahead, or all if there are fewer. Ranges cannot be read backward."""
        window = WINDOW_REVISIONS
        while window < self._revision:
            page = yield from self._read(self._name.key(b"w/%016x" % (self._revision - window)), 0)
            if len(page.rows) >= FRONT:
                return page
            window *= 4
        return (yield from self._read(self._name.key(b"w/"), 0))

    def _read(self, start: bytes, limit: int) -> Flow[Rows]:
        context = self._name.context
        timeout = query_seconds(context, self._deadline)
        return context.backend.range(start, self.key, limit, True, timeout, keys_only=True)
