"""The requests that search an index or list keys on a worker, and the cursor of a search. Pure."""

from __future__ import annotations

import base64
import zlib
from collections.abc import Sequence
from typing import Final, TypeAlias

import msgspec
from msgspec.structs import replace

from quorate.app.core._core import TERM_BYTES_MAX
from quorate.app.values.terms import END, FAMILIES
from quorate.client.keys import prefix_end
from quorate.errors import InvalidArgument, Rejected

__all__ = [
    "Count", "Find", "Hit", "IndexNotReady", "KeyPage", "ListKeys", "Page", "Query", "SearchRequest", "index_prefix",
]  # fmt: skip

PAGE_ROWS: Final = 256


class IndexNotReady(Rejected):
    """The index is not complete, so it cannot be searched yet. The message has the progress of its build."""


def index_prefix(name: str, version: int) -> bytes:
    """Return the bytes with which the names of an index's rows begin."""
    return b"%b/%d/" % (name.encode(), version)


class Query(msgspec.Struct, frozen=True, array_like=True):
    """The part of an index that a search has yet to read. Positions lack the :func:`index_prefix`."""

    component: str
    index: str
    version: int
    parts: bytes
    """The first parts, which all matches share."""
    start: bytes
    end: bytes
    family: bytes = b""
    """The type family of the bounds, if there are any."""
    reverse: bool = False
    build: str = ""
    """The build from which the earlier pages came."""

    @classmethod
    def of(
        cls, index: tuple[str, str, int], parts: Sequence[bytes], since: bytes, before: bytes, reverse: bool = False
    ) -> Query:
        """Return the query for encoded parts and bounds. An empty bound is open."""
        first, family, shown = b"".join(parts), (since or before)[:1], ".".join(index[:2])
        if since and before and since[:1] != before[:1]:
            raise InvalidArgument(f"since= and before= of {shown} cannot be compared: pass values of the same type")
        if len(first) + max(len(since), len(before)) > TERM_BYTES_MAX:
            raise InvalidArgument(f"the conditions for {shown} are too long: an index holds {TERM_BYTES_MAX} bytes")
        end = before or (prefix_end(family) if family else b"\xff")
        return cls(*index, first, first + (since or family or END), first + end, family, reverse)

    def after(self, position: bytes) -> Query:
        """Return the rest of the query after a position."""
        return replace(self, end=position) if self.reverse else replace(self, start=position + b"\0")

    def to_cursor(self) -> str:
        """Return the query as text for a URL."""
        data = msgspec.msgpack.encode(self)
        return base64.urlsafe_b64encode(data + zlib.crc32(data).to_bytes(4, "big")).decode().rstrip("=")

    def resume(self, cursor: str) -> Query:
        """Return the rest of a search from a cursor, within the conditions of this query. Raises InvalidArgument."""
        shown = f"{self.component}.{self.index}"
        try:
            data = base64.urlsafe_b64decode(str.strip(cursor) + "==")
            other = msgspec.msgpack.decode(data[:-4], type=Query)
            if other.to_cursor() != cursor.strip() or other.family not in (b"", *FAMILIES):
                raise ValueError
        except TypeError, ValueError, msgspec.DecodeError:
            raise InvalidArgument(f"invalid cursor {cursor!r:.80}: pass the cursor of a search of {shown}") from None
        if (other.component, other.index) != (self.component, self.index):
            raise InvalidArgument(f"the cursor belongs to {other.component}.{other.index}: pass one of {shown}")
        if other.version != self.version:
            raise InvalidArgument(f"the cursor belongs to version {other.version} of {shown}: start again without it")
        has_conditions = bool(self.parts or self.family)
        if self.reverse > other.reverse or (
            has_conditions and (self.parts != other.parts or self.family not in (b"", other.family))
        ):
            raise InvalidArgument(f"the cursor belongs to another search of {shown}: pass the conditions of that one")
        return replace(other, start=max(self.start, other.start), end=min(self.end, other.end))


class Find(msgspec.Struct, tag=True):
    """Return the next :class:`Page` of at most ``limit`` rows."""

    query: Query
    limit: int


class Count(msgspec.Struct, tag=True):
    """Return the number of matches."""

    query: Query


class ListKeys(msgspec.Struct, tag=True):
    """Return the next :class:`KeyPage` of the keys with a prefix that have a value or map items."""

    component: str
    prefix: bytes
    start: bytes


class Hit(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A key with its stored value. Its position is ``term + key``."""

    term: bytes
    key: bytes
    schema: int
    value: msgspec.Raw


class Page(msgspec.Struct, array_like=True):
    """Matches of a build. ``last`` is the position up to which rows were read, or None at the end of the search."""

    hits: list[Hit]
    build: str
    last: bytes | None


class KeyPage(msgspec.Struct, array_like=True):
    """Keys, and the start of the next page if there is one."""

    keys: list[bytes]
    next: bytes | None


SearchRequest: TypeAlias = Find | Count | ListKeys
