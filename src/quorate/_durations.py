"""Durations as people write and read them: in options, live settings, tables and messages."""

from __future__ import annotations

import re
from datetime import timedelta
from typing import Final

import durationpy

from quorate._process.fork_delay import lazy_import

__all__ = ["format_duration", "parse_duration"]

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
_UNIT: Final = re.compile(r"(?<=[\d.]) *([^\W\d]+)(?: +(?=[\d.]))?")
_SHOWN_UNITS: Final = {"days": 86_400, "hours": 3600, "minutes": 60}


def parse_duration(text: str) -> timedelta:
    """Parse numbers with units, or hours, minutes and seconds with colons. Raises ValueError that names the cause.

    >>> [parse_duration(text).total_seconds() for text in ("500ms", "1h30m", "2 days", "1:30:00")]
    [0.5, 5400.0, 172800.0, 5400.0]
    """
    spelled = re.sub(r"^(\d+):([0-5]\d):([0-5]\d)$", r"\1h\2m\3s", text.strip())  # but 03:00 may be hours or minutes
    if spelled.startswith("-"):
        raise ValueError("is negative")
    try:
        duration: timedelta = durationpy.from_str(_UNIT.sub(_short_unit, spelled))
    except durationpy.DurationError:
        raise ValueError("is not a valid duration") from None
    return duration


def _short_unit(match: re.Match[str]) -> str:
    if match[1] == "M":  # `runs erase --older-than 6M` must not erase what is seven minutes old
        raise ValueError("has the unit 'M', which could mean minutes or months (a month is 30d)")
    if match[1].lower() not in _UNITS:
        raise ValueError(f"has the unknown unit {match[1]!r}")
    return _UNITS[match[1].lower()]


def format_duration(seconds: float) -> str:
    """Format a duration in one unit, with at least two digits of precision.

    >>> [format_duration(seconds) for seconds in (0.0012, 42, 610, 7500, 30 * 86_400)]
    ['1.2 ms', '42 s', '10 minutes', '2.1 hours', '30 days']
    """
    with lazy_import():
        from humanize import metric, precisedelta
    if not 120 <= seconds < timedelta.max.total_seconds():
        return metric(seconds, "s", precision=2)
    unit, length = next(shown for shown in _SHOWN_UNITS.items() if seconds >= 2 * shown[1])
    others = {"years", "months", *_SHOWN_UNITS} - {unit}
    return precisedelta(seconds, unit, suppress=others, format="%.1f" if seconds < 10 * length else "%.0f")
