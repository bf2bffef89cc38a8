"""Rewrites libpq's ``host=… password=…`` and JDBC's URLs as ordinary URLs, so that `url.py` parses only one form.

No error message quotes the connection string, because any word of it may be part of a password.
"""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import parse_qsl, quote, urlencode

from quorate.client.urls import has_credential, is_keyword_string
from quorate.errors import ConfigError

__all__ = ["PASSWORD_OPTIONS", "as_url"]

PASSWORD_OPTIONS: Final = ("password", "sslpassword")
"""The options whose values are secret, and may be any text."""

# As in libpq, spaces may surround "=", and a backslash escapes the next character both inside and outside of quotes.
_NAME_VALUE_PAIR: Final = re.compile(
    r"\s*([\w.]+)\s*=\s*(?:'((?:[^'\\]|\\.)*)'|(?!')((?:[^\s\\]|\\.)*)\\?(?!\S))\s*", re.ASCII | re.DOTALL
)
_JDBC_FACTORIES: Final = {
    "org.postgresql.ssl.LibPQFactory": {},
    "org.postgresql.ssl.DefaultJavaSSLFactory": {"sslrootcert": "system"},
    "org.postgresql.ssl.NonValidatingFactory": {"sslmode": "require"},
}
"""The equivalent options of libpq for each supported value of JDBC's ``sslfactory``."""


def as_url(text: str) -> str:
    """Return the URL that a connection string stands for. Any other text is returned as it is.

    >>> as_url("host=db port = 6432 dbname='my shop' sslmode=require")
    'postgresql://db:6432/my%20shop?sslmode=require'
    >>> as_url("jdbc:postgresql://db/shop?user=anna@db&ssl=true")
    'postgresql://db/shop?user=anna%40db&ssl=verify-full'
    """
    if is_keyword_string(text):
        return _from_keywords(text)
    return _from_jdbc(text[5:]) if text.lower().startswith("jdbc:") else text


def _from_keywords(text: str) -> str:
    options: dict[str, str] = {}
    position = 0
    while position < len(text):
        pair = _NAME_VALUE_PAIR.match(text, position)
        value = "" if pair is None else re.sub(r"(?s)\\(.)", r"\1", pair[2] or pair[3] or "")
        # In "user= password=secret", the value of user is "password=secret". Refuse such a value, because an error
        # message could quote it.
        if pair is None or (pair[1] not in PASSWORD_OPTIONS and (has_credential(f" {value}") or "://" in value)):
            raise ConfigError(
                f"invalid PostgreSQL connection string after character {position}: expected NAME=VALUE pairs with "
                "spaces between them. Put a value in single quotes if it is empty or has spaces, and a backslash "
                "before each quote or backslash in it"
            )
        options[pair[1]] = value
        position = pair.end()
    options = {name: value for name, value in options.items() if value}
    database = quote(options.pop("dbname", ""), safe="")
    authority = _pop_hosts_and_ports(options) if "host" in options else ""
    return f"postgresql://{authority}{database and '/'}{database}?{urlencode(options)}"


def _pop_hosts_and_ports(options: dict[str, str]) -> str:
    hosts, ports = options.pop("host").split(","), options.pop("port", "").split(",")
    if len(ports) not in (1, len(hosts)) or not all(re.fullmatch(r"\d{0,5}", port) for port in ports):
        raise ConfigError("invalid port in the PostgreSQL connection string: expected one number, or one for each host")
    if any(host.count(":") == 1 and not host.startswith("/") for host in hosts):
        raise ConfigError("invalid host in the PostgreSQL connection string: write it as in host=db port=5432")
    hosts = [f"[{host}]" if ":" in host and not host.startswith("/") else quote(host, safe="") for host in hosts]
    ports *= len(hosts) // len(ports)
    return ",".join(f"{host}:{port}" if port else host for host, port in zip(hosts, ports, strict=True))


def _from_jdbc(url: str) -> str:
    base_url, _, query = url.partition("?")
    options = dict(parse_qsl(query, keep_blank_values=True))
    if any("@" in name + value for name, value in options.items() if name not in ("user", *PASSWORD_OPTIONS)):
        return url  # parse_url() refuses it; the "?" may be part of a password
    if (factory := options.get("sslfactory")) in _JDBC_FACTORIES:
        del options["sslfactory"]
        options = _JDBC_FACTORIES[factory] | options
    if options.get("ssl", "false").lower() in ("", "true"):  # in JDBC, ssl=true also verifies the certificate
        options["ssl"] = "require" if "sslmode" in options else "verify-full"
    return f"{base_url}?{urlencode(options)}"
