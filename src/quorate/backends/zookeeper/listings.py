"""Caches the keys of an app's tasks, because ZooKeeper would send all of them for each page and each count.

While such a directory is large, a session lists it once, and a persistent watch then reports each new and deleted node.
The session does not rely on that watch, which ends with the connection. Each read asks for the directory's `cversion`,
which counts its changes. If the watch has reported fewer, the session checks the rows that it has read lately, because
a claim deletes those. If that does not explain the difference, it lists the directory again.
"""

from __future__ import annotations

import contextlib
import itertools
import string
import time
from bisect import bisect_left
from collections.abc import Sequence
from typing import Any, Final, final

from kazoo.exceptions import MarshallingError, NoNodeError, UnimplementedError
from kazoo.protocol.serialization import GetChildren2, stat_struct
from kazoo.protocol.states import EventType, WatchedEvent, ZnodeStat

from quorate.backends.reply import Reply, carry, no_pause
from quorate.backends.service import Listing
from quorate.backends.zookeeper.connection import SessionConnection
from quorate.backends.zookeeper.names import base_of, children_of, directory_of, path_of
from quorate.backends.zookeeper.wire import ListNames
from quorate.client.flow import Flow

__all__ = ["DECODED_NAMES_MAX", "read_cached_keys"]

CACHED_FOLDERS: Final = frozenset((b"task-waiting", b"task-lanes", b"task-times", b"task-index", b"incoming"))
"""The last one has the enqueued tasks of earlier formats, which are converted page by page."""
SMALL_LISTING_MAX: Final = 64
"""The number of nodes up to which a directory is listed for each read instead of being cached."""
IDLE_SECONDS: Final = 150.0
"""How long a listing stays cached after its last read. Health checks read it often enough to keep it cached."""
DECODED_NAMES_MAX: Final = 5000
"""How many names of a listing are decoded at a time. The session cannot be renewed meanwhile."""
READ_KEYS_MAX: Final = 4096
"""How many recently read keys are remembered."""
CHECKS_AT_ONCE: Final = 128
"""How many recently read keys are checked for deletion at a time."""

_PLAIN_BYTES: Final = f"{string.ascii_letters}{string.digits}_.~/-".encode()


def read_cached_keys(connection: SessionConnection, start: bytes, end: bytes, page_rows: int) -> Flow[Listing | None]:
    """Return the keys of a range from the cache, or None if the range is not cached.

    ``page_rows`` is the number of rows that the caller is going to read.
    """
    parts = base_of(start, end)
    if parts[-4:-2] != [b".quorate", b"app"] or parts[-1] not in CACHED_FOLDERS:
        return None
    stat = yield connection.call("exists_async", directory_of(parts))
    cached = [watch for watch in list(connection.watchers) if isinstance(watch, CachedListing) and watch.parts == parts]
    if stat is not None and stat.numChildren > SMALL_LISTING_MAX:
        return (
            yield from (cached[0] if cached else CachedListing(connection, parts)).read(stat, start, end, page_rows)
        )
    for listing in cached:
        listing.end()
    return None


class _ListNamesWithStatus(GetChildren2):  # type: ignore[misc]
    """Like :class:`ListNames`, and also returns the status of the directory."""

    def deserialize(self, answer: bytes, offset: int) -> tuple[list[str], Any]:
        names = ListNames(self.path, None).deserialize(answer[: -stat_struct.size], offset)
        return names, ZnodeStat._make(stat_struct.unpack(answer[-stat_struct.size :]))


@final
class CachedListing:
    """The cached keys of a directory without subdirectories. All methods run in the thread of the connection."""

    def __init__(self, connection: SessionConnection, parts: Sequence[bytes]) -> None:
        self._connection = connection
        self.parts: Final = parts
        self._path = directory_of(parts)
        self._listing: Reply[None] | None = None  # shared by all reads, so it continues if one of them times out
        self._read_at = 0.0
        self._held_events: list[WatchedEvent] | None = None  # the events that arrive while a listing is decoded
        self._clear()

    def _clear(self) -> None:
        self._czxid = self._cversion = 0  # the directory's `czxid` and `cversion` that `_keys` reflects
        self._keys: list[bytes] = []  # in order
        self._read_keys: dict[bytes, None] = {}  # the keys whose rows were read, the most recent last

    def read(self, stat: Any, start: bytes, end: bytes, page_rows: int) -> Flow[Listing | None]:
        """See :func:`read_cached_keys`. ``stat`` is the status of the directory, which has just arrived."""
        self._read_at, revision = time.monotonic(), self._connection.client.last_zxid
        if self._listing is not None and not self._listing.done:
            yield self._listing  # this listing may be older than `stat`, so check again below
        if self._count_missed(stat) != 0:
            if self._listing is None or self._listing.done:
                self._listing = carry(self._catch_up(stat), no_pause)
            yield self._listing
        if not self._czxid:  # the cache was dropped meanwhile
            return None
        keys = self._keys[bisect_left(self._keys, start) : bisect_left(self._keys, end)]
        for key in keys[:page_rows]:
            self._read_keys[key] = self._read_keys.pop(key, None)
        for key in list(itertools.islice(self._read_keys, max(len(self._read_keys) - READ_KEYS_MAX, 0))):
            del self._read_keys[key]
        return Listing(keys, revision)

    def _count_missed(self, stat: Any) -> int | None:
        """Return how many changes the cache has missed, or None if it is not a cache of the current directory."""
        if stat is None or stat.czxid != self._czxid:
            return None
        missed: int = (stat.cversion - self._cversion) % 2**32
        return missed if missed < 2**31 else 0  # the keys may be newer than `stat`

    def _catch_up(self, stat: Any) -> Flow[None]:
        surplus = len(self._keys) - stat.numChildren
        has_missed_only_deletions = self._count_missed(stat) == surplus
        # A server that uses `WatchManagerOptimized` has no persistent watches.
        with contextlib.suppress(MarshallingError, UnimplementedError):
            yield self._connection.watch_children(self._path, self)
        if not (
            has_missed_only_deletions and surplus <= len(self._read_keys) and (yield from self._drop_deleted_keys())
        ):
            yield from self._list()

    def _drop_deleted_keys(self) -> Flow[bool]:
        """Drop the recently read keys that no longer exist. Return whether that explains all missed changes."""
        keys = list(reversed(self._read_keys))
        for first in range(0, len(keys), CHECKS_AT_ONCE):
            part = keys[first : first + CHECKS_AT_ONCE]
            for key, reply in [(key, self._connection.call("exists_async", path_of(key))) for key in part]:
                if (yield reply) is None:
                    self._apply(key, EventType.DELETED)
            if self._count_missed((yield self._connection.call("exists_async", self._path))) == 0:
                return True
        return False

    def _apply(self, key: bytes, change: str) -> None:
        at = bisect_left(self._keys, key)
        is_known = self._keys[at : at + 1] == [key]
        if change == (EventType.DELETED if is_known else EventType.CREATED):
            self._keys[at : at + is_known] = [] if is_known else [key]
            self._read_keys.pop(key, None)
            self._cversion += 1

    def _list(self) -> Flow[None]:
        self._clear()
        try:
            names, stat = yield self._connection.read_large(_ListNamesWithStatus(self._path, None))
        except NoNodeError:
            return
        keys, self._held_events = list[bytes](), []
        try:
            for first in range(0, len(names), DECODED_NAMES_MAX):
                if first:  # renew the session, because the listing would be lost if it expired
                    yield self._connection.call("sync_async", "/")
                keys += self._keys_of(names[first : first + DECODED_NAMES_MAX])
                keys.sort()
        finally:
            events, self._held_events = self._held_events, None
        self._czxid, self._cversion, self._keys = stat.czxid, stat.cversion, keys
        for event in events:
            self.handle_event(event)

    def _keys_of(self, names: list[str]) -> list[bytes]:
        """Decode node names into keys. Plain names take a fast path, because the session's renewals wait meanwhile."""
        leaves = " ".join(names).replace("%2F", "/").encode() + b" "
        if leaves.translate(None, _PLAIN_BYTES) == b"= " * len(names) and leaves.count(b"= ") == len(names):
            prefix = b"/".join([*self.parts, b""])
            return [prefix + leaf for leaf in leaves.split(b"= ")[:-1]]
        return [key for key, is_directory in children_of(self.parts, names, b"", b"") if not is_directory]

    # See :class:`~quorate.backends.zookeeper.connection.Watcher`.

    def handle_event(self, event: WatchedEvent) -> None:
        directory, _, name = (event.path or "").rpartition("/")
        if directory != self._path:
            return
        if time.monotonic() > self._read_at + IDLE_SECONDS:
            self.end()
        elif self._held_events is not None:
            self._held_events.append(event)
        elif self._czxid:
            for key in self._keys_of([name]):
                self._apply(key, event.type)

    def paths(self) -> list[str]:
        return [self._path]

    def refresh(self) -> None:
        """Do nothing: the next read finds out whether changes were missed."""

    def end(self) -> None:
        if self in self._connection.watchers:
            self._connection.remove_watcher(self)
        self._clear()
