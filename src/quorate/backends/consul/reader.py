"""Reads keys and ranges from Consul, under the names that `names.py` gives them.

Consul cannot paginate: it answers with all values of a prefix, and needs several times their size in memory. So the
reader first lists the names, and estimates the size from a sample. It reads a small prefix in one request. From a large
prefix, it reads only the wanted keys, in transactions. The result must be a snapshot, so the reader starts again if a
key has changed since the listing. If keys keep changing, it falls back to reading the whole prefix.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Sequence
from typing import Any, Final, final
from urllib.parse import quote

from quorate.backends.consul.names import key_of, name_of, names_of, path_of, request_of, rows_of
from quorate.backends.consul.wire import OPERATIONS_MAX, Agents, Answer
from quorate.backends.layout import OWN
from quorate.backends.pages import PAGE_BYTES, next_page_rows
from quorate.backends.reply import carry, no_pause
from quorate.backends.service import MANY_KEYS, Found, KeyRow, Listing
from quorate.client.flow import Flow
from quorate.client.keys import prefix_end
from quorate.errors import AccessDenied, ConfigError, Rejected

__all__ = ["KeyReader", "not_consul"]

SAMPLE_ROWS: Final = 8
LISTINGS_MAX: Final = 3
SMALL_PREFIX_SECONDS: Final = 10.0
"""How long a prefix that was found to be small is read directly, without listing its keys first."""
SMALL_PREFIXES_MAX: Final = 1000
"""How many small prefixes are remembered."""
APP_TABLE: Final = re.compile(rb"\.quorate/app/[^/]+/live/$")
"""Matches an app's table, which is always read whole. The workers' large rows would skew a sample of its size."""


def not_consul(shown: str) -> ConfigError:
    """Return the error for an HTTP server that does not know the paths of Consul."""
    return ConfigError(f"{shown} is not a Consul agent: it answers with HTTP 404")


@final
class KeyReader:
    """The reads of one client. They need no session. ``absent`` is a key that never exists."""

    def __init__(self, agents: Agents, absent: bytes, shown: str) -> None:
        self._agents = agents
        self._absent = absent
        self._shown = shown
        self._small_prefixes: dict[str, float] = {}
        """The prefixes whose last answer fit into one page, each with the time at which its entry expires."""

    def get(self, keys: Sequence[bytes], fresh: bool) -> Flow[Found]:
        """See :meth:`quorate.backends.service.Session.get`."""
        # The index of a key that never existed is the latest index.
        items, revision = yield from self._items(keys or [self._absent], fresh)
        rows = {row.key: row for row in rows_of(items.values(), b"", b"")}
        return Found([rows.get(key) or KeyRow(key) for key in keys], revision)

    def get_batched(self, keys: Sequence[bytes], fresh: bool) -> Flow[Found]:
        """Like :meth:`get`, but needs only two requests for many keys, or three if some are missing."""
        if MANY_KEYS <= len(keys) <= OPERATIONS_MAX:
            revision = (yield from self.get([], fresh)).revision  # the answer to a transaction has no revision
            if (rows := (yield from self._read_in_transaction(keys, fresh))) is not None:
                return Found([rows.get(key) or KeyRow(key) for key in keys], revision)
        return (yield from self.get(keys, fresh))

    def _read_in_transaction(self, keys: Sequence[bytes], fresh: bool) -> Flow[dict[bytes, KeyRow] | None]:
        """Return the rows of those keys that exist, or None if each key has to be read by itself."""
        while keys:
            reads = [{"KV": {"Verb": "get", "Key": name_of(key)}} for key in keys]
            answer: Answer = yield self._agents.ask("PUT", "/v1/txn" + "?consistent" * fresh, reads)
            if answer.status == 200:
                items = (result["KV"] for result in answer.body["Results"] or ())
                rows = {row.key: row for row in rows_of(items, b"", b"")}
                return rows if rows.keys() == set(keys) else None  # Consul leaves out what a token may not read
            missing = {keys[error["OpIndex"]] for error in answer.body["Errors"] if "doesn't exist" in error["What"]}
            if not missing or any(len(names_of(key)) > 1 for key in missing):
                return None
            keys = [key for key in keys if key not in missing]
        return {}

    def range(self, start: bytes, end: bytes, limit: int, fresh: bool, keys_only: bool) -> Flow[Found]:
        """See :meth:`quorate.backends.service.Session.range`."""
        name, query = request_of(start, end)
        may_be_large = bool(query) and not keys_only and OWN not in start  # the entries of a permit need a snapshot
        may_be_large = may_be_large and not APP_TABLE.search(start)
        if may_be_large and self._small_prefixes.pop(name, 0.0) < time.monotonic():
            for _ in range(LISTINGS_MAX):
                listing = yield from self._read(name, "keys", fresh)
                if listing.body and not (yield from self._values_exceed_page(listing.body)):
                    break
                if (snapshot := (yield from self._read_pages(listing, start, end, limit, fresh))) is not None:
                    return snapshot
        answer = yield from self._read(name, "keys" if keys_only else query, fresh)
        if may_be_large and answer.size <= PAGE_BYTES:
            if len(self._small_prefixes) >= SMALL_PREFIXES_MAX:
                self._small_prefixes.clear()
            self._small_prefixes[name] = time.monotonic() + SMALL_PREFIX_SECONDS
        if keys_only:
            keys = sorted(set(map(key_of, answer.body or ())))
            rows = [KeyRow(key) for key in keys if start <= key and (not end or key < end)]
        else:
            rows = rows_of(answer.body or (), start, end)
        return Found(rows[:limit] if limit else rows, answer.revision, 0 < limit < len(rows))

    def list_keys(self, prefix: bytes, separator: bytes) -> Flow[Listing]:
        """See :meth:`quorate.backends.service.ListingSession.list_keys`."""
        name, _ = request_of(prefix, prefix_end(prefix))
        answer = yield from self._read(name, f"keys&separator={quote(separator)}" if separator else "keys", True)
        keys = sorted(map(key_of, answer.body or ()))
        if separator and any(map(prefix.startswith, keys)):  # the requested prefix was cut before a separator
            return (yield from self.list_keys(prefix, b""))
        return Listing([key for key in keys if key.startswith(prefix)], answer.revision)

    def get_existing(self, keys: Sequence[bytes]) -> Flow[list[KeyRow]]:
        """See :meth:`quorate.backends.service.ListingSession.get_existing`."""
        names, items = [name for key in keys for name in names_of(key)], []
        for first in range(0, len(names), OPERATIONS_MAX):
            items += (yield from self._read_existing(names[first : first + OPERATIONS_MAX], True))[0]
        return rows_of(items, b"", b"")

    def _values_exceed_page(self, names: list[str]) -> Flow[bool]:
        """Estimate from a sample whether the values of these keys exceed ``PAGE_BYTES`` in total."""
        if len(names) <= 2 * SAMPLE_ROWS:  # so few values always fit, because each has at most 512 KiB
            return False
        sample = [names[(len(names) - 1) * at // (SAMPLE_ROWS - 1)] for at in range(SAMPLE_ROWS)]
        items, size = yield from self._read_existing(sample, False)
        return size * len(names) > PAGE_BYTES * len(items)

    def _read_pages(self, listing: Answer, start: bytes, end: bytes, limit: int, fresh: bool) -> Flow[Found | None]:
        """Read the listed keys that are in a range. Return None if one has changed since the listing."""
        names: dict[bytes, str] = {}
        for name in listing.body or ():
            key = key_of(name)
            if start <= key and (not end or key < end) and (key not in names or name == name_of(key)):
                names[key] = name
        unread = [names[key] for key in sorted(names)]
        rows: list[KeyRow] = []
        count = SAMPLE_ROWS
        while page := unread[: min(limit - len(rows), count) if limit else count]:
            del unread[: len(page)]
            items, size = yield from self._read_existing(page, fresh)
            if len(items) < len(page) or any(item["ModifyIndex"] > listing.revision for item in items):
                return None
            rows += rows_of(items, start, end)
            count = next_page_rows(len(page), size, OPERATIONS_MAX)
        return Found(rows, listing.revision, bool(unread))

    def _read_existing(self, names: list[str], fresh: bool) -> Flow[tuple[list[dict[str, Any]], int]]:
        """Return Consul's entries for the names that still exist, and the size of the answer in bytes."""
        while names:
            reads = [{"KV": {"Verb": "get", "Key": name}} for name in names]
            answer: Answer = yield self._agents.ask("PUT", "/v1/txn" + "?consistent" * fresh, reads)
            if answer.status == 200:
                items = [result["KV"] for result in answer.body["Results"] or ()]
                if hidden := set(names).difference(item["Key"] for item in items):  # denied, rather than deleted
                    raise AccessDenied(
                        f"the token of the URL may not read {min(hidden)!r} in Consul; check its policies"
                    )
                return items, answer.size
            errors = answer.body["Errors"]
            deleted = {error["OpIndex"] for error in errors if "doesn't exist" in error["What"]}
            if not deleted:
                raise Rejected(f"Consul says: {errors[0]['What']}")
            names = [name for at, name in enumerate(names) if at not in deleted]
        return [], 0

    def names(self, keys: Iterable[bytes]) -> Flow[dict[bytes, list[str]]]:
        """Return the names in use for keys that another program may have stored under a second name."""
        ambiguous = [key for key in keys if len(names_of(key)) > 1]
        items, _ = yield from self._items(ambiguous, True)
        return {key: names for key in ambiguous if (names := [name for name in names_of(key) if name in items])}

    def _items(self, keys: Iterable[bytes], fresh: bool) -> Flow[tuple[dict[str, dict[str, Any]], int]]:
        """Return what Consul stores under the names of some keys, and the revision."""
        asked = {name: carry(self._read_name(name, fresh), no_pause) for key in keys for name in names_of(key)}
        items: dict[str, dict[str, Any]] = {}
        revisions = []
        for name, reply in asked.items():
            answer = yield reply
            revisions.append(answer.revision)
            items.update((name, item) for item in answer.body or () if item["Key"] == name)
        return items, min(revisions, default=0)

    def _read_name(self, name: str, fresh: bool) -> Flow[Answer]:
        """Read at least a name. If no path can hold it, use a transaction: a shorter prefix may have many keys."""
        if name and "?recurse" in path_of(name, "", self._agents.is_strict):
            revision = (yield from self._read(name_of(self._absent), "", fresh)).revision  # a transaction has none
            read = {"KV": {"Verb": "get-tree", "Key": name}}  # unlike "get", this does not fail for a missing key
            answer: Answer = yield self._agents.ask("PUT", "/v1/txn" + "?consistent" * fresh, [read])
            if answer.status == 200:
                return answer._replace(body=[item["KV"] for item in answer.body["Results"] or ()], revision=revision)
        return (yield from self._read(name, "", fresh))

    def _read(self, name: str, query: str, fresh: bool) -> Flow[Answer]:
        """Read at least a name, or with the query "recurse" or "keys" at least all names that begin with it."""
        while True:
            is_strict = self._agents.is_strict
            try:
                answer: Answer = yield self._agents.ask(
                    "GET", path_of(name, query, is_strict) + ("consistent" if fresh else "")
                )
            except Rejected as error:
                if is_strict or not self._agents.learn_strictness(error):
                    raise
            else:
                if answer.status == 404 and not answer.revision:
                    raise not_consul(self._shown)
                return answer
