"""Keeps the keys of an app's enqueued tasks, because ZooKeeper would send all of them for each page and each count.

They are in one directory, where earlier releases expect them. While it is large, a session lists it once, and a
persistent watch then reports each new and deleted node. The session does not rely on that watch, which ends with the
connection. Each read asks for the directory's `cversion`, which counts its changes. If the watch has reported fewer,
the session lists the directory again.
"""

from __future__ import annotations

import contextlib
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
from quorate.backends.zookeeper.names import base_of, children_of, directory_of
from quorate.backends.zookeeper.wire import ListNames
from quorate.client.flow import Flow

__all__ = ["read_kept_keys"]

FEW_NAMES: Final = 64
"""A directory with at most this many nodes is listed for each read."""
IDLE_SECONDS: Final = 150.0
"""How long a listing is kept after its last read. Health counts the tasks more often than that."""

_PLAIN_BYTES: Final = f"{string.ascii_letters}{string.digits}_.~/-".encode()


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


class _ListNamesWithStatus(GetChildren2):  # type: ignore[misc]
    """Like :class:`ListNames`, and also returns the status of the directory."""

    def deserialize(self, answer: bytes, offset: int) -> tuple[list[str], Any]:
        names = ListNames(self.path, None).deserialize(answer[: -stat_struct.size], offset)
        return names, ZnodeStat._make(stat_struct.unpack(answer[-stat_struct.size :]))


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
        self._created = self._changes = 0  # the `czxid` and the `cversion` of the directory that has `_keys`
        self._keys: list[bytes] = []  # in order

    def read(self, stat: Any, start: bytes, end: bytes) -> Flow[Listing | None]:
        """See :func:`read_kept_keys`. ``stat`` is the status of the directory, which has just arrived."""
        self._read_at, revision = time.monotonic(), self._connection.client.last_zxid
        if stat.czxid != self._created or (stat.cversion - self._changes) % 2**32:
            if self._listing is None or self._listing.done:
                self._listing = carry(self._list(), no_pause)
            yield self._listing
        if not self._created:  # it has ended meanwhile
            return None
        return Listing(self._keys[bisect_left(self._keys, start) : bisect_left(self._keys, end)], revision)

    def _list(self) -> Flow[None]:
        self._clear()
        with contextlib.suppress(MarshallingError, UnimplementedError):  # `WatchManagerOptimized` has no such watches
            yield self._connection.watch_children(self._path, self)
        try:
            names, stat = yield self._connection.read(_ListNamesWithStatus(self._path, None))
        except NoNodeError:
            return
        self._created, self._changes, self._keys = stat.czxid, stat.cversion, sorted(self._keys_of(names))

    def _keys_of(self, names: list[str]) -> list[bytes]:
        """Decode names. The usual ones take a shortcut, because the renewals of the session wait meanwhile."""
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
        elif self._created:
            for key in self._keys_of([name]):
                at = bisect_left(self._keys, key)
                is_known = self._keys[at : at + 1] == [key]
                if event.type == (EventType.DELETED if is_known else EventType.CREATED):
                    self._keys[at : at + is_known] = [] if is_known else [key]
                    self._changes += 1

    def paths(self) -> list[str]:
        return [self._path]

    def refresh(self) -> None:
        """The next read finds out whether changes were missed."""

    def end(self) -> None:
        if self in self._connection.watchers:
            self._connection.remove_watcher(self)
        self._clear()
