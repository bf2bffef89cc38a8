"""Shared code of commands that use a cluster: --url, --timeout and --json, a client, and readable output of bytes.

It uses only the public client.
"""

from __future__ import annotations

import base64
import os
import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from quorate.api.client import Client
from quorate.api.connect import connect
from quorate.cli.data.cluster_directory import running_url
from quorate.cli.output.tables import visible
from quorate.client.urls import VARIABLE

__all__ = ["KEY", "Seconds", "client_options", "document", "opened", "readable", "url_option"]

F = TypeVar("F", bound=Callable[..., Any])


class KeyType(click.ParamType[bytes] if TYPE_CHECKING else click.ParamType):  # type: ignore[misc]
    """A key, a name or a value: the exact bytes from the shell, even if they are not UTF-8."""

    name = "text"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> bytes:
        return os.fsencode(value)


KEY: Final = KeyType()


class Seconds(click.FloatRange):
    """A duration in seconds, or with its unit: ``90``, ``500ms``, ``1.5h``."""

    UNITS: Final = {"ms": 0.001, "s": 1.0, "m": 60.0, "min": 60.0, "h": 3600.0, "d": 86400.0}

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, str) and (found := re.fullmatch(r"\s*(\d*\.?\d+)\s*([a-z]+)\s*", value.lower())):
            number, unit = found.groups()
            if unit not in self.UNITS:
                self.fail(
                    f"{value!r} has the unknown unit {unit!r}; write seconds, or one of {', '.join(self.UNITS)}",
                    param,
                    ctx,
                )
            value = float(number) * self.UNITS[unit]
        return super().convert(value, param, ctx)


url_option = click.option(
    "--url", envvar=VARIABLE, default=running_url, metavar="URL",
    help="quorate://host:port,host:port.  [default: QUORATE_URL, or `quorate up` in this directory]",
)  # fmt: skip


def client_options(function: F) -> F:
    """Add ``--url``, ``--timeout`` and ``--json``."""
    options = (
        url_option,
        click.option(
            "--timeout", type=Seconds(0.0, 86400.0, min_open=True), default=5.0, show_default=True,
            help="Give up after this many seconds.",
        ),
        click.option("--json", "as_json", is_flag=True, help="Print JSON for programs."),
    )  # fmt: skip
    for option in reversed(options):
        function = option(function)
    return function


def opened(url: str | None) -> Client:
    """Return a client of the cluster. Raise ConfigError with advice if no cluster is given."""
    return connect(url)


def readable(data: bytes) -> str:
    """Return bytes as one line that cannot control a terminal. Text is unchanged, and the rest becomes escapes.

    >>> readable("Zoë".encode()), readable(b"\\xff\\x1b[2J")
    ('Zoë', '\\\\xff\\\\x1b[2J')
    """
    return visible(data.decode("utf-8", errors="backslashreplace"))


def document(**fields: Any) -> dict[str, Any]:
    """Return fields for JSON. Bytes become text if they are UTF-8, and otherwise ``name_base64``.

    >>> document(key=b"a", value=b"\\xff", revision=3)
    {'key': 'a', 'value_base64': '/w==', 'revision': 3}
    """
    made: dict[str, Any] = {}
    for name, value in fields.items():
        if not isinstance(value, bytes):
            made[name] = value
            continue
        try:
            made[name] = value.decode()
        except UnicodeDecodeError:
            made[f"{name}_base64"] = base64.b64encode(value).decode()
    return made
