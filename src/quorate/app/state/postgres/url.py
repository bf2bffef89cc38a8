"""The URL of a store in PostgreSQL. No message quotes it, because it may contain a password anywhere."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import parse_qsl, urlencode

from quorate.errors import ConfigError

__all__ = ["DatabaseUrl", "parse_url"]

_HOST: Final = r"(?:\[[\w:.%]+\]|[\w.%-]*)(?::\d{1,5})?"
_URL: Final = re.compile(
    r"(?i:postgres(?:ql)?(?:\+\w+)?)://(?P<user>[^@/?#\[\]]*@)?"
    rf"(?P<place>{_HOST}(?:,{_HOST})*(?:/[^@?#&=]*)?)(?:\?(?P<query>[^@#]*))?"
)


@dataclass(frozen=True)
class DatabaseUrl:
    """A parsed URL. ``dsn`` is for asyncpg, and ``shown`` is for messages and records."""

    dsn: str = field(repr=False)
    shown: str
    schema: str
    timeout: float
    connect_timeout: float
    connections: int


def parse_url(text: str) -> DatabaseUrl:
    """Separate the options of Quorate from those of asyncpg.

    >>> parse_url(" Postgres://anna:secret@db:5432/shop?sslmode=require&password=secret ").shown
    'postgresql://db:5432/shop?schema=quorate'
    """
    match = _URL.fullmatch(text.strip())
    if match is None:
        raise ConfigError(
            "invalid store: expected 'cluster' or postgresql://USER:PASSWORD@HOST:PORT/DATABASE?schema=NAME, with "
            "special characters percent-encoded (%40 for @, %2F for /, %3F for ?, %23 for #)"
        )
    options = dict(parse_qsl(match["query"] or "", keep_blank_values=True))
    schema = options.pop("schema", "quorate")
    if not re.fullmatch(r"[\w .-]+", schema) or len(schema.encode()) > 63:
        raise ConfigError("invalid schema in the store's URL: use 1 to 63 letters, digits, spaces, '_', '-' and '.'")
    timeout = _pop_number(options, "timeout", 10.0, least=0.1)
    connect_timeout = _pop_number(options, "connect_timeout", timeout, least=0.1)
    connections = int(_pop_number(options, "connections", 4, least=1))
    public = {name: options[name] for name in ("host", "port", "dbname") if name in options} | {"schema": schema}
    options.setdefault("application_name", "quorate")
    dsn = f"postgresql://{match['user'] or ''}{match['place']}?{urlencode(options)}"
    shown = f"postgresql://{match['place']}?{urlencode(public, safe='/')}"
    return DatabaseUrl(dsn, shown, schema, timeout, connect_timeout, connections)


def _pop_number(options: dict[str, str], name: str, default: float, *, least: float) -> float:
    text = options.pop(name, str(default))
    if not re.fullmatch(r"\d*\.?\d+", text) or not least <= float(text) <= 3600:
        raise ConfigError(f"invalid {name} in the store's URL: expected a number from {least} to 3600")
    return float(text)
