"""Reads keys, sessions and permits. None of this needs the right to write."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from typing import Any, cast, final

from quorate.backends.command import key_value
from quorate.backends.entries import entries_of, holders_in, is_entry, permit_of
from quorate.backends.history import Floor
from quorate.backends.layout import Layout
from quorate.backends.link import Link
from quorate.backends.permits import await_holder
from quorate.backends.service import Found, Listing, ListingSession
from quorate.backends.sessions import Sessions
from quorate.client.backend import Rows
from quorate.client.flow import Flow
from quorate.client.keys import prefix_end
from quorate.store import KeyValue
from quorate.store.views import FULL_LEASE_SUFFIX, Expiry, Permit, SessionView

__all__ = ["Reads"]


@final
class Reads:
    """The reads of :class:`quorate.client.backend.Backend`."""

    def __init__(self, link: Link, layout: Layout, sessions: Sessions, floor: Floor) -> None:
        self._link = link
        self._layout = layout
        self._read = sessions.read
        self._floor = floor
        self.confirmed_at = -math.inf  # when the latest barrier began

    def get(self, key: bytes, local: bool, timeout: float) -> Flow[KeyValue | None]:
        (row,) = (yield from self._read(lambda session: session.get([key], fresh=not local), timeout)).rows
        return key_value(row) if row.exists else None

    def get_together(self, keys: list[bytes], local: bool, timeout: float) -> Flow[tuple[int, list[KeyValue | None]]]:
        """Only PostgreSQL and etcd read several keys at one revision."""
        fetched = yield from self._read(lambda session: session.get(keys, fresh=not local), timeout)
        return fetched.revision, [key_value(row) if row.exists else None for row in fetched.rows]

    def range(
        self, start: bytes, end: bytes, limit: int, local: bool, timeout: float, *, keys_only: bool = False
    ) -> Flow[Rows]:
        if not keys_only and (page := self._link.service.page_rows):
            limit = min(limit or page, page)
        floor = self._floor.revision  # read first: a restore may happen during the request
        fetched = yield from self._range(start, end, limit, local, timeout, keys_only)
        return Rows([key_value(row) for row in fetched.rows], fetched.more, max(fetched.revision, floor))

    def count(self, start: bytes, end: bytes, local: bool, timeout: float) -> Flow[int]:
        if self._link.service.capabilities.service == "zookeeper" and b"" < end <= self._layout.own:
            # The range has no hidden keys, so just count names. Building a row for each key would delay the session's
            # renewals.
            return int((yield from self._read(lambda one: cast(Any, one).count(start, end, fresh=not local), timeout)))
        return len((yield from self._range(start, end, 0, local, timeout, keys_only=True)).rows)

    def _range(self, start: bytes, end: bytes, limit: int, local: bool, timeout: float, keys_only: bool) -> Flow[Found]:
        def read(start: bytes, end: bytes, limit: int) -> Flow[Found]:
            return self._read(
                lambda session: session.range(start, end, limit=limit, fresh=not local, keys_only=keys_only), timeout
            )

        return self._layout.visible(read, start, end, limit)

    def list_keys(self, prefix: bytes, separator: bytes, timeout: float) -> Flow[Listing]:
        """See :class:`~quorate.backends.service.ListingSession`, which the service's sessions must implement."""
        floor = self._floor.revision
        listing = yield from self._read(lambda one: cast(ListingSession, one).list_keys(prefix, separator), timeout)
        return Listing(listing.keys, max(listing.revision, floor))

    def get_existing(self, keys: Sequence[bytes], timeout: float) -> Flow[list[KeyValue]]:
        """Return the rows of the keys that exist, by a fresh read. The keys must fit into one transaction of etcd."""
        if self._link.service.capabilities.service == "consul":
            rows = yield from self._read(lambda session: cast(ListingSession, session).get_existing(keys), timeout)
        else:
            rows = (yield from self._read(lambda session: session.get(keys, fresh=True), timeout)).rows
        return [key_value(row) for row in rows if row.exists]

    def barrier(self, timeout: float) -> Flow[int]:
        floor, began = self._floor.revision, time.monotonic()
        fetched = yield from self._read(lambda session: session.get((), fresh=True), timeout)
        self.confirmed_at = max(self.confirmed_at, began)
        return max(fetched.revision, floor)

    def range_barrier(self, start: bytes, end: bytes, after: int, count: int, timeout: float) -> Flow[int]:
        """See :meth:`quorate.backends.service.Session.range_barrier`."""
        return self._read(lambda session: session.range_barrier(start, end, after, count), timeout)

    def expiries(self, keys: Sequence[bytes], local: bool, timeout: float) -> Flow[dict[bytes, Expiry | None]]:
        return dict.fromkeys(keys)  # only nodes have keys with a time to live
        yield

    def session_view(self, session: int, timeout: float) -> Flow[SessionView | None]:
        key = self._layout.sentinel(session)
        (sentinel,) = (yield from self._read(lambda reader: reader.get([key], fresh=True), timeout)).rows
        if not sentinel.exists:
            return None
        number, ttl_ms, label = sentinel.value.split(b" ", 2)
        nonce = FULL_LEASE_SUFFIX if ttl_ms.startswith(b"+") else b""
        return SessionView(session, int(float(ttl_ms)), 0, int(number), 0, nonce, label)

    def permit(self, name: bytes, limit: int, timeout: float) -> Flow[Permit | None]:
        directory, until = self._layout.directory(name), time.monotonic() + timeout
        doubts = getattr(self._link.service, "doubts", lambda row: False)
        while True:
            fetched = yield from self._read(lambda session: session.range(*directory, limit=0, fresh=True), timeout)
            entries = entries_of(fetched.rows)
            if not any(doubts(entry.row) for entry in entries[: holders_in(entries)]):
                return permit_of(name, entries, limit)
            yield from await_holder(until)
            timeout = max(until - time.monotonic(), 0.0)

    def permit_names(self, start: bytes, end: bytes, limit: int, timeout: float) -> Flow[list[bytes]]:
        prefix = self._layout.permits
        fetched = yield from self._read(
            lambda session: session.range(prefix, prefix_end(prefix), limit=0, fresh=True, keys_only=True), timeout
        )
        names = sorted({self._layout.permit_name(row.key) for row in fetched.rows if is_entry(row.key)})
        return [name for name in names if start <= name and (not end or name < end)][: limit or None]
