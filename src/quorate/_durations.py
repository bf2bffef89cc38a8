"""Durations as people write them, in options and in live settings."""

from __future__ import annotations

import re
from datetime import timedelta
from typing import Final

import durationpy

__all__ = ["parse_duration"]

_UNITS: Final = {
    name: names.split()[0]
    for names in (
        "ms millisecond milliseconds",
        "s sec secs second seconds",
        "m min mins minute minutes",
        "h hr hrs hour hours",
        "d day days",
        "w week weeks",
    )
    for name in names.split()
}
"""The names of each unit, and the one that the library reads. Live settings store them, so none may be removed."""


def parse_duration(text: str) -> timedelta:
    """Parse numbers with units, or hours, minutes and seconds with colons. Raises ValueError that names the cause.

    >>> [parse_duration(text).total_seconds() for text in ("500ms", "1h30m", "2 days", "1:30:00")]
    [0.5, 5400.0, 172800.0, 5400.0]
    """
    spelled = re.sub(r"^(\d+):([0-5]\d):([0-5]\d)$", r"\1h\2m\3s", text.strip())  # but 03:00 may be hours or minutes
    if spelled.startswith("-"):
        raise ValueError("is negative")
    try:
        duration: timedelta = durationpy.from_str(re.sub(r" *([^\W\d]+) *", _short_unit, spelled))
    except durationpy.DurationError:
        raise ValueError("is not a valid duration") from None
    return duration


def _short_unit(match: re.Match[str]) -> str:
    if match[1] == "M":  # `runs erase --older-than 6M` must not erase what is seven minutes old
        raise ValueError("has the unit 'M', which could mean minutes or months (a month is 30d)")
    if match[1].lower() not in _UNITS:
        raise ValueError(f"has the unknown unit {match[1]!r}")
    return _UNITS[match[1].lower()]
