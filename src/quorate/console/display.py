"""Numbers, times, links and charts for the templates. Nothing here returns markup."""

from __future__ import annotations

import json
import math
import re
import time
from collections.abc import Callable, Iterable
from datetime import datetime
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

from quorate._durations import format_duration
from quorate._spaces import escape_spaces
from quorate.app.values.json import key_of, timestamp

__all__ = [
    "FILTERS",
    "HISTORY_SECONDS",
    "Chart",
    "as_name",
    "chart",
    "link",
    "seconds_of",
    "text",
    "without_django_step",
]

HISTORY_SECONDS: Final = 300
GAP_SECONDS: Final = 10.0
"""A line is interrupted where samples are further apart."""
ARGUMENT_CHARACTERS_MAX: Final = 60


def number(value: float) -> str:
    """Format a count or a rate.

    >>> number(12345.6), number(0.254), number(3)
    ('12,346', '0.25', '3')
    """
    return f"{value:,.0f}" if value >= 10 else f"{value:.2g}"


def size(count: int) -> str:
    """Format a number of bytes.

    >>> size(0), size(1536), size(4 << 30)
    ('0 B', '1.5 KiB', '4 GiB')
    """
    power = min(max(count.bit_length() - 1, 0) // 10, 4)
    return f"{number(count / 1024**power)} {('B', 'KiB', 'MiB', 'GiB', 'TiB')[power]}"


def seconds_of(moment: str) -> float:
    """Return a timestamp in seconds since 1970."""
    return datetime.fromisoformat(moment.replace("Z", "+00:00")).timestamp()


def relative(moment: str) -> str:
    """Say how far a timestamp is from now."""
    seconds = round(seconds_of(moment) - time.time())
    return (
        "now"
        if not seconds
        else f"in {format_duration(seconds)}"
        if seconds > 0
        else f"{format_duration(-seconds)} ago"
    )


def text(data: bytes) -> str:
    """Decode a key or value. Whatever is not printable becomes an escape."""
    decoded = data.decode(errors="backslashreplace")
    if decoded.isprintable():
        return decoded
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in decoded)


def printable(value: str) -> str:
    """Like :func:`text`, but keep the lines."""
    return "\n".join(text(line.encode(errors="backslashreplace")) for line in value.split("\n"))


def as_name(name: str | bytes) -> str:
    r"""Format a key or an id, so that it looks like no other one.

    >>> print(as_name(b"a\n"), as_name(r"a\n"), as_name("a "))
    a\n a\\n a\x20
    """
    data = name.encode(errors="backslashreplace") if isinstance(name, str) else name
    return escape_spaces(text(data.replace(b"\\", b"\\\\")))


def without_django_step(error: str) -> str:
    """Remove the name of the one step that all tasks of Django share from the errors in a text.

    >>> without_django_step("perform failed after 1 attempt: KeyError: 'B9'")
    "KeyError: 'B9'"
    """
    return re.sub(r"(?:^|(?<=[:;] ))perform(?: failed after \d+ attempts?)?: ", "", error)


def as_json(value: Any, indent: int | None = None) -> str:
    """Format a stored value."""
    return json.dumps(value, ensure_ascii=False, indent=indent)


def as_arguments(arguments: Any) -> str:
    """Format the arguments of a step for its row.

    >>> as_arguments(["tea", 2]), as_arguments([]), as_arguments(None), len(as_arguments(["x" * 500]))
    ('"tea", 2', '', '', 60)
    """
    if arguments is None:
        return ""
    result = json.dumps(arguments, ensure_ascii=False)
    result = result[1:-1] if isinstance(arguments, (list, tuple)) else result
    return result if len(result) <= ARGUMENT_CHARACTERS_MAX else f"{result[: ARGUMENT_CHARACTERS_MAX - 1]}…"


def link(page: str, /, **query: object) -> str:
    """Return the URL of a page. It is relative, because the guard puts all pages under a random path.

    >>> link("component", app="a&b", key=b"\\xff", after=None)
    './component?app=a%26b&key=ff'
    """
    pairs = {name: value.hex() if isinstance(value, bytes) else value for name, value in query.items()}
    return f"./{page}?{urlencode({name: value for name, value in pairs.items() if value is not None})}".rstrip("?")


class Chart(NamedTuple):
    """SVG paths in a box of 100 by 100, the ranges of both axes, and the current value."""

    line: str
    area: str
    top: float
    seconds: float
    latest: float | None


def chart(
    samples: Iterable[tuple[float, float]], *, seconds_max: float = HISTORY_SECONDS, gap_seconds: float = GAP_SECONDS
) -> Chart:
    """Draw pairs of a monotonic time and a value."""
    now = time.monotonic()
    points = [(now - at, value) for at, value in samples if now - at <= seconds_max]
    if not points:
        return Chart("", "", 0, 30, None)
    seconds = max(points[0][0], 30)
    peak = max(value for _, value in points) or 0.9
    magnitude = 10.0 ** math.floor(math.log10(peak))
    top = next(step * magnitude for step in (1.5, 2, 3, 5, 8, 10, 15) if step * magnitude >= peak * 1.1)
    runs: list[list[tuple[float, float]]] = []
    previous = math.inf
    for age, value in points:
        if not runs or previous - age > gap_seconds:
            runs.append([])
        runs[-1].append((round(100 - 100 * age / seconds, 1), round(100 - 100 * value / top, 1)))
        previous = age
    lines = ["M" + "L".join(f"{x},{y}" for x, y in run) for run in runs]
    area = "".join(f"{line}V100H{run[0][0]}Z" for line, run in zip(lines, runs, strict=True))
    return Chart("".join(lines), area, top, seconds, points[-1][1] if previous <= gap_seconds else None)


FILTERS: Final[dict[str, Callable[..., object]]] = {
    function.__name__: function
    for function in (
        as_arguments, as_json, as_name, escape_spaces, key_of, number, printable, relative, size, text, timestamp,
    )
} | {"duration": format_duration}  # fmt: skip
