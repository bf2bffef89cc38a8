"""The parameters of a request."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from quorate.app.admin.times import parse_time
from quorate.errors import InvalidArgument

__all__ = ["Query"]


class Query(dict[str, str]):
    """Parameters by name. A missing or malformed one raises InvalidArgument."""

    repeated: frozenset[str] = frozenset()
    """The parameters that had several values. The last one is kept."""

    @classmethod
    def from_pairs(cls, pairs: Sequence[tuple[str, str]]) -> Query:
        """Return the parameters of a link, and note those that it repeats."""
        query = cls(pairs)
        query.repeated = frozenset(name for name, text in pairs if text != query[name])
        return query

    def __missing__(self, name: str) -> str:
        raise InvalidArgument(f"this link lacks the parameter {name!r}: check that it was copied whole")

    def binary(self, name: str) -> bytes:
        """Return a parameter that :func:`~quorate.console.display.link` was given as bytes."""
        text = self[name]
        try:
            return bytes.fromhex(text)
        except ValueError:
            raise InvalidArgument(f"invalid {name} {text!r} in this link: expected hexadecimal digits") from None

    def integer(self, name: str) -> int:
        """Return a parameter that is a number."""
        if not self[name].isdecimal() or len(self[name]) > 20:
            raise InvalidArgument(f"invalid {name} {self[name]!r} in this link: expected a number")
        return int(self[name])

    def moment(self, name: str) -> datetime | None:
        """Return an optional parameter that is a time. Without a zone, it is in UTC."""
        if not self.get(name):
            return None
        try:
            return parse_time(self[name])
        except InvalidArgument as error:
            raise InvalidArgument(f"invalid {name}: {error}") from None
