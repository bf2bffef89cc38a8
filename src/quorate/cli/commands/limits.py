"""``quorate limits``: show and change the limits of a running cluster."""

from __future__ import annotations

import re
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final

import click

from quorate._durations import parse_duration
from quorate.api.client import Client
from quorate.api.connect import connect
from quorate.api.limits import limit_named
from quorate.cli.inputs.connection import client_options
from quorate.cli.output.formats import document, print_json, readable
from quorate.cli.output.tables import console, table
from quorate.client.flow import run
from quorate.engine.messages import ClientUse
from quorate.errors import InvalidArgument

__all__ = ["limits"]

CLIENTS_SHOWN: Final = 20
CLIENT_LIMITS: Final = ("client_sessions", "client_permits", "client_bytes")
"""The limits of one client, in the order of :class:`~quorate.engine.messages.ClientUse`."""
UNITS: Final = {
    "bytes": {"": 1, "b": 1, "kb": 10**3, "mb": 10**6, "gb": 10**9, "kib": 1 << 10, "mib": 1 << 20, "gib": 1 << 30},
    "ms": {"": 1},
    "count": {"": 1, "k": 10**3, "m": 10**6},
}


def parse_limit(text: str) -> tuple[str, int]:
    """Parse ``NAME=VALUE``. The digits may be grouped, and a unit may follow.

    >>> parse_limit("session_keys=20,000"), parse_limit("value_bytes=4 MiB"), parse_limit("session_ttl_max_ms=2h")
    (('session_keys', 20000), ('value_bytes', 4194304), ('session_ttl_max_ms', 7200000))
    """
    name, equals, value = text.partition("=")
    limit = limit_named(name.strip().replace("-", "_")).name.lower()
    if limit.endswith("_ms") and re.search("[A-Za-z:]", value):
        try:
            return limit, round(parse_duration(value) / timedelta(milliseconds=1))
        except ValueError as error:
            raise InvalidArgument(f"invalid limit: {text!r} {error}; write it as 500ms, 90s or 1h30m") from None
    units = UNITS["bytes" if limit.endswith("_bytes") else "ms" if limit.endswith("_ms") else "count"]
    match = re.fullmatch(r"\s*(\d{1,3}(?:,\d{3})+|[\d_]*\d)\s*([a-z]*)\s*", value, re.IGNORECASE)
    if not equals or match is None or match[2].lower() not in units:
        known = ", ".join(unit for unit in units if unit) or "as in 1h30m"
        raise InvalidArgument(f"invalid limit {text!r}: expected {limit}=NUMBER, optionally with a unit ({known})")
    return limit, int(re.sub("[,_]", "", match[1])) * units[match[2].lower()]


class LimitParam(click.ParamType[Any] if TYPE_CHECKING else click.ParamType):  # type: ignore[misc]
    """An argument ``NAME=VALUE``."""

    name = "name=value"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return value if isinstance(value, tuple) else parse_limit(value)
        except InvalidArgument as error:
            return self.fail(str(error), param, ctx)


@click.command()
@click.argument("values", nargs=-1, type=LimitParam(), metavar="[NAME=VALUE]...")
@click.option("--clients", is_flag=True, help="Show how much the largest clients use of their limits.")
@client_options
def limits(values: tuple[tuple[str, int], ...], clients: bool, url: str | None, timeout: float, as_json: bool) -> None:
    """Show the store's limits, or change them in the running cluster.

    A change takes effect on every node immediately. For example:

        quorate limits session_keys=20,000 value_bytes=4MiB
    """
    with connect(url) as client:
        if values:
            client.set_limits(timeout=timeout, **dict(values))
        current = client.limits(timeout=timeout)
        if clients:
            _show_clients(_largest_clients(client, timeout), current, as_json=as_json)
            return
    if as_json:
        print_json({"limits": current})
        return
    out = console()
    rows = table(out, "limit", "value", left=1)
    for name, value in current.items():
        rows.add_row(name, f"{value:,}")
    out.print(rows)


def _largest_clients(client: Client, timeout: float) -> list[ClientUse]:
    from quorate.client.native import NativeBackend

    backend = client._core.backend
    assert isinstance(backend, NativeBackend)  # client.limits() raises for other backends
    return run(backend.largest_clients(CLIENTS_SHOWN, timeout))


def _show_clients(clients: list[ClientUse], limits: dict[str, int], *, as_json: bool) -> None:
    """Print each client's usage next to its limits."""
    if as_json:
        fields = [
            document(name=name, sessions=sessions, permits=permits, bytes=size)
            for name, sessions, permits, size in clients
        ]
        print_json({"clients": fields, "limits": {name: limits[name] for name in CLIENT_LIMITS}})
        return
    if not clients:
        click.echo("no client has sessions, locks or keys")
        return
    out = console()
    rows = table(out, "client", *CLIENT_LIMITS, left=1)
    for name, *used in clients:
        cells = [f"{count:,} of {limits[limit]:,}" for count, limit in zip(used, CLIENT_LIMITS, strict=True)]
        rows.add_row(readable(name), *cells)
    out.print(rows)
