"""Keeps the keys of an app's enqueued tasks, because ZooKeeper would send all of them for each page and each count.

They are in one directory, where earlier releases expect them. While it is large, a session lists it once, and a
persistent watch then reports each new and deleted node. The session does not rely on that watch, which ends with the
connection. Each read asks for the directory's `cversion`, which counts its changes. If the watch has reported fewer,
the session lists the directory again.
"""

from __future__ import annotations

import contextlib
import time
from bisect import bisect_left
from collections.abc import Sequence
from typing import Any, Final, final

from kazoo.exceptions import MarshallingError, NoNodeError, UnimplementedError
from kazoo.protocol.states import EventType, WatchedEvent

from quorate.backends.reply import Reply, carry, no_pause
from quorate.backends.service import Listing
from quorate.backends.zookeeper.connection import SessionConnection
from quorate.backends.zookeeper.names import base_of, children_of, directory_of
from quorate.client.flow import Flow

__all__ = ["NAMES_MAX", "read_kept_keys"]

FEW_NAMES: Final = 64
"""A directory with at most this many nodes is listed for each read."""
NAMES_MAX: Final = 5000
"""How many names of a listing are decoded at a time."""
IDLE_SECONDS: Final = 150.0
"""How long a listing is kept after its last read. Health counts the tasks more often than that."""


def read_kept_keys(connection: SessionConnection, start: bytes, end: bytes) -> Flow[Listing | None]:
    """Return the keys of a range, or None if the caller has to list them."""
    parts = base_of(start, end)
    if parts[-4:-2] != [b".quorate", b"app"] or parts[-1] != b"incoming":
        return None
    stat = yield connection.call("exists_async", directory_of(parts))
    kept = [watch for watch in list(connection.watchers) if isinstance(watch, KeptListing) and watch.parts == parts]
    if stat is not None and stat.numChildren > FEW_NAMES:
        return (yield from (kept[0] if kept else KeptListing(connection, parts)).read(stat, start, end))
    for listing in kept:
        listing.end()
    return None


@final
class KeptListing:
    """The keys of a directory that has no directories. All methods run in the thread of the connection."""

    def __init__(self, connection: SessionConnection, parts: Sequence[bytes]) -> None:
        self._connection = connection
        self.parts: Final = parts
        self._path = directory_of(parts)
        self._listing: Reply[None] | None = None  # all reads share it, so it outlasts the timeout of one
        self._read_at = 0.0
        self._clear()

    def _clear(self) -> None:
        self._created = self._changes = 0  # the `czxid` and the `cversion` of the directory that has `_names`
        self._names: set[str] = set()
        self._keys: list[bytes] = []  # in order
        self._undecoded: list[str] = []  # the names whose presence in `_keys` may be outdated

    def read(self, stat: Any, start: bytes, end: bytes) -> Flow[Listing | None]:
        """See :func:`read_kept_keys`. ``stat`` is the status of the directory, which has just arrived."""
        self._read_at, revision = time.monotonic(), self._connection.client.last_zxid
        if stat.czxid != self._created or (stat.cversion - self._changes) % 2**32:
            if self._listing is None or self._listing.done:
                self._listing = carry(self._list(), no_pause)
            yield self._listing
        while len(self._undecoded) > NAMES_MAX:
            self._decode_some()
            yield self._connection.call("sync_async", "/")  # let this thread handle a renewal
        self._decode_some()
        if not self._created:  # it has ended meanwhile
            return None
        return Listing(self._keys[bisect_left(self._keys, start) : bisect_left(self._keys, end)], revision)

    def _list(self) -> Flow[None]:
        self._clear()
        with contextlib.suppress(MarshallingError, UnimplementedError):  # `WatchManagerOptimized` has no such watches
            yield self._connection.watch_children(self._path, self)
        try:
            answer: Any = yield self._connection.call("get_children_async", self._path, include_data=True)
        except NoNodeError:
            return
        names, stat = answer
        self._created, self._changes = stat.czxid, stat.cversion
        self._names, self._undecoded = set(names), sorted(names, reverse=True)  # most keys are then appended

    def _decode_some(self) -> None:
        for _ in range(min(len(self._undecoded), NAMES_MAX)):
            name = self._undecoded.pop()
            for key, is_directory in children_of(self.parts, [name], b"", b""):
                if not is_directory:
                    at = bisect_left(self._keys, key)
                    is_known = self._keys[at : at + 1] == [key]
                    self._keys[at : at + is_known] = [key] if name in self._names else []

    # See :class:`~quorate.backends.zookeeper.connection.Watcher`.

    def handle_event(self, event: WatchedEvent) -> None:
        directory, _, name = (event.path or "").rpartition("/")
        if directory != self._path:
            return
        if time.monotonic() > self._read_at + IDLE_SECONDS:
            self.end()
        elif self._created and event.type == (EventType.DELETED if name in self._names else EventType.CREATED):
            self._names ^= {name}
            self._undecoded.append(name)
            self._changes += 1

    def paths(self) -> list[str]:
        return [self._path]

    def refresh(self) -> None:
        """The next read finds out whether changes were missed."""

    def end(self) -> None:
        if self in self._connection.watchers:
            self._connection.remove_watcher(self)
        self._clear()
