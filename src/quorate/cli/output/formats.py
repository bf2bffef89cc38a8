"""Output without tables: bytes as text, percentages, times, and JSON."""

from __future__ import annotations

import base64
import json
import time
from typing import Any

import click

from quorate._spaces import escape_spaces
from quorate.cli import visible

__all__ = [
    "counted", "document", "percent", "print_event", "print_json", "readable", "readable_key", "report_done",
    "utc_time",
]  # fmt: skip


def readable(data: bytes) -> str:
    """Return bytes as one line that cannot control a terminal. Text is unchanged, and the rest becomes escapes.

    >>> readable("Zoë".encode()), readable(b"\\xff\\x1b[2J")
    ('Zoë', '\\\\xff\\\\x1b[2J')
    """
    return visible(data.decode("utf-8", errors="backslashreplace"))


def readable_key(key: bytes) -> str:
    """Like :func:`readable`, but also escape the spaces that a table would hide."""
    return escape_spaces(readable(key))


def document(**fields: Any) -> dict[str, Any]:
    """Return fields for JSON. Bytes become text if they are UTF-8, and otherwise ``name_base64``.

    >>> document(key=b"a", value=b"\\xff", revision=3)
    {'key': 'a', 'value_base64': '/w==', 'revision': 3}
    """
    result: dict[str, Any] = {}
    for name, value in fields.items():
        if not isinstance(value, bytes):
            result[name] = value
            continue
        try:
            result[name] = value.decode()
        except UnicodeDecodeError:
            result[f"{name}_base64"] = base64.b64encode(value).decode()
    return result


def counted(number: int, noun: str) -> str:
    """Return a number with its noun.

    >>> counted(1, "run"), counted(2000, "run")
    ('1 run', '2,000 runs')
    """
    return f"{number:,} {noun}{'s' * (number != 1)}"


def percent(fraction: float) -> str:
    """Format a fraction as a percentage."""
    return f"{fraction * 100:.2f} %"


def utc_time(seconds: float) -> str:
    """Format a Unix time.

    >>> utc_time(1.5)
    '1970-01-01T00:00:01Z'
    """
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds))


def print_json(value: Any) -> None:
    """Print a value as indented JSON that cannot control a terminal."""
    text = json.dumps(value, ensure_ascii=False, indent=2)
    click.echo(text if text.replace("\n", "").isprintable() else json.dumps(value, indent=2))


def print_event(event: str, *, err: bool = False, **fields: Any) -> None:
    """Print an event as one line of JSON."""
    click.echo(json.dumps({"event": event, **fields}, ensure_ascii=False), err=err)


def report_done(as_json: bool, text: str, **fields: Any) -> None:
    """Confirm a change, as text or as JSON with these fields."""
    if as_json:
        print_json({"done": True, **fields})
    else:
        click.echo(visible(text))
