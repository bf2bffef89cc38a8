"""Reads the rows of ``enqueue`` from Consul, which cannot paginate: each page or count would list all names.

So a client caches the names, and reads only the values of a page. To find new rows, it lists the lanes, and then the
rows of each lane that has no cached names. A new row in any other lane has to wait behind the cached rows anyway.

The other services can paginate. For ZooKeeper, ``backends/zookeeper/listings.py`` provides that.
"""

from __future__ import annotations

import asyncio
import itertools
import time
import weakref
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final, cast, final

from quorate.aio import Client
from quorate.api.core import Found
from quorate.app.tasks.intake.rows import INCOMING, folder_of, task_of, time_of
from quorate.client.keys import prefix_end
from quorate.store import KeyValue

if TYPE_CHECKING:
    from quorate.backends.backend import ServiceBackend

__all__ = [
    "RowNameCache", "RowReader", "estimate_row_count", "find_folders", "name_cache_of", "open_row_reader", "peek_rows",
    "unwatch_rows",
]  # fmt: skip

SMALL_LISTING_MAX: Final = 500
"""The largest number of rows or lanes that is cheap enough to list again at every refresh."""
SECONDS_PER_NAME: Final = 0.001
"""How long a listing above ``SMALL_LISTING_MAX`` is cached, per name in the listing. Longer listings are thus repeated
less often, and the traffic does not grow with the number of rows."""
NAMES_PER_REQUEST: Final = 100
"""The cost of one extra request, as the number of names that could be listed in the same time. It decides whether to
list each new lane separately, or all rows at once."""
READ_ROWS_MAX: Final = 256
SAMPLE_NAMES: Final = 16
LANE_END: Final = b"/0"
"""The separator for listing lanes: the slash after a lane, and the first digit of any time before the year 2112."""

_by_client: Final[weakref.WeakKeyDictionary[Client, RowNameCache]] = weakref.WeakKeyDictionary()


@final
class RowNameCache:
    """A cache of the rows' names. ``client`` is in the app's namespace, and must outlive the cache."""

    def __init__(self, client: Client, folder: bytes = INCOMING) -> None:
        self._folder = folder
        self._client: Client = weakref.proxy(client)
        self._prefix = client._core.prefix
        self._backend = cast("ServiceBackend", client._core.backend)
        self._refresh_lock = asyncio.Lock()
        self._names: list[bytes] = []
        self._revision = 0
        """The revision of the last listing of all rows."""
        self._rows_due_at = self._lanes_due_at = 0.0
        self._samples: dict[bytes, list[bytes]] = {}
        """A few names of each large folder that :func:`open_row_reader` has listed, with the oldest first."""
        self.delay_seconds = 0.0
        """How far the cache may lag behind the store, even if it is refreshed."""

    async def refresh(self) -> None:
        """Update the cache so that it has at least the first rows of each lane. Raises the errors of the cluster."""
        async with self._refresh_lock:
            if len(self._names) <= SMALL_LISTING_MAX:
                await self._list_rows()
            elif time.monotonic() >= self._lanes_due_at:
                await self._list_lanes()

    async def _list_rows(self) -> None:
        self._names, self._revision = await self._list(self._folder)
        self._rows_due_at = _next_listing_at(self._names)
        # Doubled, because all rows are listed again only when the next listing of the lanes is due as well.
        self.delay_seconds = 2 * max(self._rows_due_at - time.monotonic(), 0.0)

    async def _list_lanes(self) -> None:
        lanes, revision = await self._list(self._folder, LANE_END)
        self._lanes_due_at = _next_listing_at(lanes)
        known = {lane: self._names_in(lane) for lane in lanes}
        new_lanes = [lane for lane in lanes if not known[lane]]
        is_outdated = revision != self._revision and time.monotonic() >= self._rows_due_at
        if is_outdated or len(new_lanes) * NAMES_PER_REQUEST > len(self._names):
            await self._list_rows()
            return
        for lane in new_lanes:
            known[lane], _ = await self._list(lane)
        self._names = list(itertools.chain(*known.values()))

    def _names_in(self, lane: bytes) -> list[bytes]:
        if not lane.endswith(LANE_END):  # not a lane, but the full name of a row that another program wrote
            return [lane]
        return self._names[bisect_left(self._names, lane) : bisect_left(self._names, prefix_end(lane))]

    async def _list(self, prefix: bytes, separator: bytes = b"") -> tuple[list[bytes], int]:
        listing = await self._client._runner.run(
            self._backend.list_keys(self._prefix + prefix, separator, self._client._core.seconds(None))
        )
        return [key.removeprefix(self._prefix) for key in listing.keys], listing.revision

    def forget(self, names: Iterable[bytes]) -> None:
        """Drop the names of rows that were deleted."""
        for name in names:
            at = bisect_left(self._names, name)
            if self._names[at : at + 1] == [name]:
                del self._names[at]

    def names(self, start: bytes, end: bytes, limit: int) -> list[bytes]:
        """Return the first known names of a range. Another process may have deleted their rows."""
        first = bisect_left(self._names, start)
        return self._names[first : min(first + limit, bisect_left(self._names, end))]

    async def count(self, start: bytes, end: bytes) -> int:
        """Return the number of known names in a range."""
        return bisect_left(self._names, end) - bisect_left(self._names, start)

    async def range(self, start: bytes, end: bytes, *, limit: int) -> Found:
        """Return the first known rows of a range that still exist."""
        rows, revision, missing = list[KeyValue](), self._revision, 0
        # Deleted rows tend to be adjacent, so each missing row makes the next read larger.
        while len(rows) < limit and (names := self.names(start, end, min(limit - len(rows) + missing, READ_ROWS_MAX))):
            page = await self._read(names)
            self.forget(set(names).difference(row.key for row in page))
            rows, start, missing = rows + page, names[-1] + b"\0", missing + len(names) - len(page)
        has_more = len(rows) > limit or bool(self.names(start, end, 1))
        return Found(rows[:limit], more=has_more, revision=revision)

    async def sample_has_earlier_row(self, folder: bytes, revision: int) -> bool:
        """Return True if a row in the folder's sample still exists, and was stored at or before ``revision``.

        False proves nothing, because the sample has only a few of the folder's rows.
        """
        sample = self._samples.get(folder, [])
        while oldest := sample[:1]:
            if rows := await self._read(oldest):
                return rows[0].create_revision <= revision
            if sample[:1] == oldest:  # a concurrent request may have removed this name already
                del sample[0]
        return False

    async def _read(self, names: Sequence[bytes]) -> list[KeyValue]:
        reading = self._backend.get_existing([self._prefix + name for name in names], self._client._core.seconds(None))
        return [row.without(len(self._prefix)) for row in await self._client._runner.run(reading)]


type RowReader = Client | RowNameCache
"""An object that reads rows, with the methods ``range(start, end, limit=)`` and ``count(start, end)``."""


def _next_listing_at(names: list[bytes]) -> float:
    return time.monotonic() + SECONDS_PER_NAME * len(names) if len(names) > SMALL_LISTING_MAX else 0.0


def name_cache_of(client: Client) -> RowNameCache | None:
    """Return a client's cache, which the relay and the counts share, or None if its service can paginate."""
    if client.capabilities.service != "consul":
        return None
    return _by_client.get(client) or _by_client.setdefault(client, RowNameCache(client))


async def open_row_reader(client: Client, folder: bytes = INCOMING) -> RowReader:
    """Return a reader for paging through a folder. It sees all current rows, and may miss rows that are added later."""
    if (name_cache := name_cache_of(client)) is None:
        return client
    rows = RowNameCache(client, folder)
    await rows.refresh()
    if len(rows._names) > SMALL_LISTING_MAX:
        sample = rows._names[:: -(len(rows._names) // SAMPLE_NAMES + 1)]
        name_cache._samples[folder] = sorted(sample, key=lambda name: time_of(name) or 0.0)
    return rows


async def estimate_row_count(client: Client, folders: Sequence[bytes]) -> int:
    """Return the number of rows in some folders. On Consul, it may be :attr:`RowNameCache.delay_seconds` old."""
    if (name_cache := name_cache_of(client)) is not None and folders:
        await name_cache.refresh()
    return sum([await (name_cache or client).count(folder, prefix_end(folder)) for folder in folders])


async def find_folders(client: Client) -> list[bytes]:
    """Return the folders that have rows."""
    if (name_cache := name_cache_of(client)) is not None:
        names, _ = await name_cache._list(INCOMING, b"/")
        return list(dict.fromkeys(folder_of(task_of(name)) for name in names))
    folders, start = [], INCOMING
    while rows := await client.range(start, prefix_end(INCOMING), limit=1):
        folders.append(folder_of(task_of(rows[0].key)))
        start = max(prefix_end(folders[-1]), rows[0].key + b"\0")
    return folders


async def peek_rows(client: Client, folder: bytes) -> tuple[bool, int]:
    """Return whether a folder has rows, and a revision up to which all of them were stored."""
    if (name_cache := name_cache_of(client)) is None:
        rows = await client.range(folder, prefix_end(folder), limit=1)
        return bool(rows), rows.revision
    names, revision = await name_cache._list(folder.removesuffix(b"/"), b"/")
    return any(name.startswith(folder) for name in names), revision


def unwatch_rows(client: Client) -> None:
    """Stop watching the rows. On services other than Quorate's nodes, a client keeps an unused watch for minutes."""
    if client.capabilities.service != "quorate":
        start = client._core.prefix + INCOMING
        cast("ServiceBackend", client._core.backend).unwatch(start, prefix_end(start))
