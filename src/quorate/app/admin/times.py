"""Reads the times that operators type into commands and the console. Pure."""

from __future__ import annotations

import contextlib
import re
from datetime import UTC, datetime
from typing import Final

from quorate.errors import InvalidArgument

__all__ = ["parse_time"]

# Splits a time into parts, from which parse_time() builds a normalized text. fromisoformat() alone is not enough,
# because it accepts any character after the date in place of the "T". It would read the offset of a date as the time of
# day, and a Unix time in milliseconds as a day in the 19th century.
_TIME: Final = re.compile(
    r"(?P<date>\d{4}-?(?:\d\d-?\d\d|W\d\d-?\d?))"
    r"(?:[^\d+-](?P<clock>\d[\d:]*)(?:[.,](?P<fraction>\d+))?)?"
    r" ?(?:Z|UTC|(?P<hours>[+-]\d\d)(?::?(?P<minutes>\d\d))?)?"
)


def parse_time(text: str) -> datetime:
    """Return a time in UTC. A text without an offset is in UTC too. Raises InvalidArgument.

    >>> parse_time("2026-03-01 12:00 +0100").isoformat()
    '2026-03-01T11:00:00+00:00'
    """
    if match := _TIME.fullmatch(text.strip().upper()):
        clock = (match["clock"] or "00:00") + (f".{match['fraction']:0<6.6}" if match["fraction"] else "")
        offset = f"{match['hours'] or '+00'}:{match['minutes'] or '00'}"
        with contextlib.suppress(ValueError, OverflowError):
            return datetime.fromisoformat(f"{match['date']}T{clock}{offset}").astimezone(UTC)
    raise InvalidArgument(f"{text!r} is not a time: write 2026-03-01, 2026-03-01T12:00Z or 2026-03-01T12:00+01:00")
