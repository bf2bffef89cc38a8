"""Reads a range of etcd in pages. All pages have the revision of the first one, so the result is still a snapshot."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from quorate.backends.etcd.wire import row_of
from quorate.backends.pages import FIRST_PAGE_ROWS, next_page_rows
from quorate.backends.service import Found
from quorate.client.flow import Flow
from quorate.errors import NoQuorum, Rejected

__all__ = ["read_pages"]

ROWS_MAX: Final = 10_000
"""The maximum number of rows in a page. It is high, because etcd counts the rest of the range for every page."""


def read_pages(request: Any, read: Callable[[Any], Flow[tuple[Any, int]]]) -> Flow[Found]:
    """Return all rows of a RangeRequest, which is modified in place. ``read`` returns an answer and its revision."""
    limit = request.limit
    request.limit = min(limit or ROWS_MAX, ROWS_MAX if request.keys_only else FIRST_PAGE_ROWS)
    answer, revision = yield from read(request)
    request.revision = request.revision or revision
    rows = [row_of(kv) for kv in answer.kvs]
    while answer.more and len(rows) != limit:
        most = min(limit - len(rows), ROWS_MAX) if limit else ROWS_MAX
        request.key, request.limit = rows[-1].key + b"\0", next_page_rows(len(answer.kvs), answer.ByteSize(), most)
        try:
            answer, _ = yield from read(request)
        except Rejected as error:  # raise NoQuorum, because every caller retries that error
            raise NoQuorum(f"etcd compacted its history while a range was read: {error}") from error
        rows += map(row_of, answer.kvs)
    return Found(rows, request.revision, answer.more)
