"""Reads the rows of ``enqueue`` from Consul, which would send the names of all rows for each page and each count.

So a client keeps the names, and asks only for the values of a page. To find new rows, it lists just the lanes, and then
the rows of those lanes for which it has no names. A new row in any other lane has to wait for the known ones anyway.

The other services have pages. For ZooKeeper, ``backends/zookeeper/listings.py`` provides them.
"""

from __future__ import annotations

import asyncio
import itertools
import time
import weakref
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final, TypeAlias, cast, final

from quorate.aio import Client
from quorate.api.core import Found
from quorate.app.tasks.intake.rows import INCOMING, folder_of, task_of, time_of
from quorate.client.keys import prefix_end
from quorate.store import KeyValue

if TYPE_CHECKING:
    from quorate.backends.backend import ServiceBackend

__all__ = [
    "ListedRows", "RowReader", "estimate_rows", "find_folders", "listed_rows_of", "open_rows", "peek_rows",
    "unwatch_rows",
]  # fmt: skip

FEW_NAMES: Final = 500
"""Up to this many rows or lanes are listed at each refresh."""
SECONDS_PER_NAME: Final = 0.001
"""A longer listing is used for this long for each of its names. So the bytes per second do not grow with the rows."""
NAMES_PER_REQUEST: Final = 100
"""A request for one lane takes about as long as this many names in a listing of all rows."""
READ_ROWS_MAX: Final = 256
SAMPLE_NAMES: Final = 16
LANE_END: Final = b"/0"
"""The end of a lane's prefix in both forms of names, with the first digit of any time before the year 2112."""

_by_client: Final[weakref.WeakKeyDictionary[Client, ListedRows]] = weakref.WeakKeyDictionary()


@final
class ListedRows:
    """The names of the rows, as far as they are known. ``client`` is in the app's namespace, and must outlive this."""

    def __init__(self, client: Client, folder: bytes = INCOMING) -> None:
        self._folder = folder
        self._client: Client = weakref.proxy(client)
        self._prefix = client._core.prefix
        self._backend = cast("ServiceBackend", client._core.backend)
        self._refreshing = asyncio.Lock()
        self._names: list[bytes] = []
        self._revision = 0
        """The revision of the last listing of all rows."""
        self._rows_due_at = self._lanes_due_at = 0.0
        self._samples: dict[bytes, list[bytes]] = {}
        """A few names of each large folder that :func:`open_rows` has listed, with the oldest first."""
        self.delay_seconds = 0.0
        """How long a change may stay unknown in spite of refreshes."""

    async def refresh(self) -> None:
        """Learn at least the first rows of each lane. Raises the errors of the cluster."""
        async with self._refreshing:
            if len(self._names) <= FEW_NAMES:
                await self._list_rows()
            elif time.monotonic() >= self._lanes_due_at:
                await self._list_lanes()

    async def _list_rows(self) -> None:
        self._names, self._revision = await self._list(self._folder)
        self._rows_due_at = _next_listing_at(self._names)
        self.delay_seconds = 2 * max(self._rows_due_at - time.monotonic(), 0.0)  # the lanes have to be due as well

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
        if not lane.endswith(LANE_END):  # it is a whole name, which another program has written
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
        # Deleted rows come in long runs, so each one makes the next read larger.
        while len(rows) < limit and (names := self.names(start, end, min(limit - len(rows) + missing, READ_ROWS_MAX))):
            page = await self._read(names)
            self.forget(set(names).difference(row.key for row in page))
            rows, start, missing = rows + page, names[-1] + b"\0", missing + len(names) - len(page)
        has_more = len(rows) > limit or bool(self.names(start, end, 1))
        return Found(rows[:limit], more=has_more, revision=revision)

    async def knows_earlier_row(self, folder: bytes, revision: int) -> bool:
        """Return whether a sample proves that a folder still has a row that was stored up to a revision."""
        sample = self._samples.get(folder, [])
        while oldest := sample[:1]:
            if rows := await self._read(oldest):
                return rows[0].create_revision <= revision
            if sample[:1] == oldest:  # another request may have been faster
                del sample[0]
        return False

    async def _read(self, names: Sequence[bytes]) -> list[KeyValue]:
        reading = self._backend.get_listed([self._prefix + name for name in names], self._client._core.seconds(None))
        return [row.without(len(self._prefix)) for row in await self._client._runner.run(reading)]


RowReader: TypeAlias = Client | ListedRows
"""Both have ``range(start, end, limit=)`` and ``count(start, end)``."""


def _next_listing_at(names: list[bytes]) -> float:
    return time.monotonic() + SECONDS_PER_NAME * len(names) if len(names) > FEW_NAMES else 0.0


def listed_rows_of(client: Client) -> ListedRows | None:
    """Return the names that the relay and the counts of a client share, or None if its service has pages."""
    if client.capabilities.service != "consul":
        return None
    return _by_client.get(client) or _by_client.setdefault(client, ListedRows(client))


async def open_rows(client: Client, folder: bytes = INCOMING) -> RowReader:
    """Return a reader for many pages. It has all rows that a folder has now, and may lack later ones."""
    if (listed := listed_rows_of(client)) is None:
        return client
    rows = ListedRows(client, folder)
    await rows.refresh()
    if len(rows._names) > FEW_NAMES:
        sample = rows._names[:: -(len(rows._names) // SAMPLE_NAMES + 1)]
        listed._samples[folder] = sorted(sample, key=lambda name: time_of(name) or 0.0)
    return rows


async def estimate_rows(client: Client, folders: Sequence[bytes]) -> int:
    """Return the number of rows in some folders. On Consul, it may be :attr:`ListedRows.delay_seconds` old."""
    if (listed := listed_rows_of(client)) is not None and folders:
        await listed.refresh()
    return sum([await (listed or client).count(folder, prefix_end(folder)) for folder in folders])


async def find_folders(client: Client) -> list[bytes]:
    """Return the folders that have rows."""
    if (listed := listed_rows_of(client)) is not None:
        names, _ = await listed._list(INCOMING, b"/")
        return list(dict.fromkeys(folder_of(task_of(name)) for name in names))
    folders, start = [], INCOMING
    while rows := await client.range(start, prefix_end(INCOMING), limit=1):
        folders.append(folder_of(task_of(rows[0].key)))
        start = max(prefix_end(folders[-1]), rows[0].key + b"\0")
    return folders


async def peek_rows(client: Client, folder: bytes) -> tuple[bool, int]:
    """Return whether a folder has rows, and a revision up to which all of them were stored."""
    if (listed := listed_rows_of(client)) is None:
        rows = await client.range(folder, prefix_end(folder), limit=1)
        return bool(rows), rows.revision
    names, revision = await listed._list(folder.removesuffix(b"/"), b"/")
    return any(name.startswith(folder) for name in names), revision


def unwatch_rows(client: Client) -> None:
    """Stop following the rows. Except on nodes, a client would go on with that for minutes after a watch."""
    if client.capabilities.service != "quorate":
        start = client._core.prefix + INCOMING
        cast("ServiceBackend", client._core.backend).unwatch(start, prefix_end(start))
