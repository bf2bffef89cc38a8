"""Warns of server names that pylibmc rewrites before libmemcached hashes them.

``Ketama`` hashes a name as it is written. Rewriting it too would move the keys of existing placements.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from quorate._switches import warn_caller

__all__ = ["warn_of_rewritten_names"]

_SERVER: Final = re.compile(r"(?:udp:)?(?P<host>\[.+\]|[^:]+)(?::(?P<port>[0-9]+)(?::(?P<weight>[0-9]+))?)?")


def warn_of_rewritten_names(names: Iterable[str]) -> None:
    """Warn of each name with which the dialect ``libmemcached`` places keys unlike pylibmc."""
    for name in names:
        spelling, weight = _rewrite(name)
        if spelling != name:
            advice = f"{spelling!r} with the weight {weight}" if weight else repr(spelling)
            warn_caller(f"with the name {name!r}, Ketama places keys unlike pylibmc: to match it, write {advice}")


def _rewrite(name: str) -> tuple[str, str | None]:
    """Return a name as libmemcached gets it, and the weight in it."""
    if name.startswith("/"):  # a socket has the port 0
        return f"{name.removesuffix(':0')}:0", None
    if (server := _SERVER.fullmatch(name)) is None:
        return name, None
    host = server["host"].strip("[]")
    return f"{host}:{int(server['port']) or 11211}" if server["port"] else host, server["weight"]
