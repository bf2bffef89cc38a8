"""Reads the name of a server as pylibmc does, for the dialect ``libmemcached`` of ``Ketama``."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

__all__ = ["Server", "parse_server"]

_SERVER: Final = re.compile(r"(?:udp:)?(?P<host>\[.+\]|[^:]+)(?::(?P<port>[0-9]+)(?::(?P<weight>[0-9]+))?)?")


class Server(NamedTuple):
    """``address`` is what libmemcached gets. ``weight`` is None if the name has none."""

    address: str
    weight: int | None


def parse_server(name: str) -> Server:
    """Split the name of a server. One that pylibmc cannot read, such as ``::1:11211``, is an address as it is.

    >>> parse_server("[::1]:11211:3")
    Server(address='::1:11211', weight=3)
    """
    if name.startswith("/"):  # a socket has the port 0
        return Server(f"{name.removesuffix(':0')}:0", None)
    if (server := _SERVER.fullmatch(name)) is None:
        return Server(name, None)
    host = server["host"].strip("[]")
    address = f"{host}:{int(server['port']) or 11211}" if server["port"] else host
    return Server(address, (int(server["weight"]) or 1) if server["weight"] else None)
