"""Reads rows and ranges of keys, as flows that serve threads and event loops alike."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from msgspec.structs import replace

from quorate.api.core import Core
from quorate.app.tasks.row import RowKey
from quorate.app.tasks.stores.interface import StoredRow
from quorate.app.tasks.stores.keys_layout import PLACE_MARK, RowHome, decode_value, layout_of
from quorate.client.flow import Flow
from quorate.client.keys import prefix_end
from quorate.client.native import NativeBackend
from quorate.errors import LimitExceeded, Unsupported
from quorate.store import KeyValue

if TYPE_CHECKING:
    from quorate.backends.backend import ServiceBackend

__all__ = ["Entry", "ListedKeys", "get_keys", "get_rows", "list_earliest", "list_keys", "load_rows", "read_mark"]

type Entry = tuple[bytes, bytes, int]
"""A complete key, its value and its ``mod_revision``."""

READ_KEYS_MAX: Final = 120
"""How many keys one request reads. All services allow that many."""


class ListedKeys(NamedTuple):
    """The first keys of a range, whether more follow, and the revision of the read."""

    keys: list[bytes]
    has_more: bool
    revision: int


def list_keys(core: Core, start: bytes, end: bytes, limit: int) -> Flow[ListedKeys]:
    """Read up to ``limit`` complete keys without their values, or all for 0."""
    backend, keys, revision = core.backend, list[bytes](), 0
    while True:
        wanted = limit and limit - len(keys)
        if isinstance(backend, NativeBackend):
            page = ListedKeys(*(yield from backend.range_keys(start, end, wanted, core.timeout)))
        else:
            rows = yield from backend.range(start, end, wanted, False, core.timeout, keys_only=True)
            page = ListedKeys([row.key for row in rows.rows], rows.more, rows.revision)
        keys += page.keys
        revision = revision or page.revision
        if not page.has_more or len(keys) == limit:
            return ListedKeys(keys, page.has_more, revision)
        start = keys[-1] + b"\0"


def list_earliest(core: Core, folder: bytes, limit: int) -> Flow[ListedKeys]:
    """Like :func:`list_keys`, for the first keys of a folder in which each name begins with a time.

    Consul sends all names of a prefix, whatever the limit is. So there, this lists the times up to their slash, and
    then the names of as few of them as seem necessary.
    """
    if core.backend.capabilities.service != "consul":
        return (yield from list_keys(core, folder, prefix_end(folder), limit))
    listing = yield from cast("ServiceBackend", core.backend).list_keys(folder, b"/", core.timeout)
    keys, periods, count = list[bytes](), listing.keys, 0
    while count < len(periods) and len(keys) < limit:
        step = -((len(keys) - limit) * count // len(keys)) if keys else 1
        first, count = count, min(count + step, len(periods))
        keys += (yield from list_keys(core, periods[first], prefix_end(periods[count - 1]), 0)).keys
    return ListedKeys(keys[:limit], len(keys) > limit or count < len(periods), listing.revision)


def read_mark(core: Core) -> Flow[int]:
    """Return a revision from which to watch, or 0 if that of the next read will do.

    On ZooKeeper and Consul, the revision of a read may be older than a change of other keys.
    """
    if core.backend.capabilities.watch == "every":
        return 0
    return (yield from core.backend.barrier(core.timeout))


def get_keys(core: Core, keys: Sequence[bytes], timeout: float | None = None) -> Flow[dict[bytes, KeyValue]]:
    """Return those of some complete keys that exist. They may be read at different revisions."""
    backend, seconds, rows = core.backend, core.seconds(timeout), list[KeyValue | None]()
    for batch in map(list, itertools.batched(dict.fromkeys(keys), READ_KEYS_MAX, strict=False)):
        if not isinstance(backend, NativeBackend):
            rows += yield from cast("ServiceBackend", backend).get_existing(batch, seconds)
            continue
        try:
            rows += (yield from backend.get_together(batch, False, seconds))[1]
        except LimitExceeded, Unsupported:  # the values are too large together, or the node is too old
            for key in batch:
                rows.append((yield from backend.get(key, False, seconds)))
    return {row.key: row for row in rows if row is not None}


def get_rows(core: Core, keys: Sequence[RowKey], timeout: float | None = None) -> Flow[list[StoredRow | None]]:
    """Return the row of each key, in the app whose namespace ``core`` has.

    A home has the whole row, so the reads need no common revision. If a row has moved between them, they are repeated.
    """
    layout = layout_of(core.prefix)
    rows: dict[RowKey, StoredRow] = {}
    unread = [layout.id_key(key) for key in keys]
    while unread:
        existing = yield from get_keys(core, unread, timeout)
        homes, places = [], list[bytes]()
        for entry in existing.values():
            if (value := entry.value).startswith(PLACE_MARK):
                places += layout.waiting + value[1:], layout.claims + value[1:]
            else:
                homes.append(entry)
        homes += (yield from get_keys(core, places, timeout)).values()
        homes.sort(key=lambda home: home.mod_revision)  # a row that was claimed meanwhile may be there twice
        entries = [(home.key, home.value, home.mod_revision) for home in homes]
        rows |= {stored.row.key: stored for stored in (yield from load_rows(core, entries, timeout))}
        unread = [id_key for key in keys if key not in rows and (id_key := layout.id_key(key)) in existing]
    return [rows.get(key) for key in keys]


def load_rows(core: Core, homes: Iterable[Entry], timeout: float | None = None) -> Flow[list[StoredRow]]:
    """Decode homes, and add the large inputs. A row whose input is gone has changed meanwhile, and is left out."""
    layout, rows, input_keys = layout_of(core.prefix), list[StoredRow](), dict[int, bytes]()
    for key, value, revision in homes:
        row, token = decode_value(value)
        if token:
            input_keys[len(rows)] = layout.input_key(row.task, token)
        rows.append(StoredRow(row, RowHome(key, revision, token)))
    if not input_keys:
        return rows
    inputs = yield from get_keys(core, list(input_keys.values()), timeout)
    for position, key in reversed(input_keys.items()):
        if key in inputs:
            rows[position] = StoredRow(replace(rows[position].row, input=inputs[key].value), rows[position].revision)
        else:
            del rows[position]
    return rows
