"""A *route* says how to reach a worker: its address, the id of its process, and its machine. Pure.

An address alone is not enough, because the workers of a hosting service may all have the same private one.
"""

from __future__ import annotations

from typing import Final

__all__ = ["NO_ADDRESS", "join_route", "split_route"]

NO_ADDRESS: Final = "127.0.0.1:0"
"""The placeholder address of a worker with ``listen="none"``."""


def join_route(address: str, process: str, machine: str = "") -> str:
    """Return a route. Without a process, it is just the address."""
    return f"{address}#{process}#{machine}" if process else address


def split_route(route: str) -> tuple[str, str, str]:
    """Return the parts of a route.

    >>> split_route(join_route("10.0.0.7:4000", "5e1f", "m")), split_route("10.0.0.7:4000")
    (('10.0.0.7:4000', '5e1f', 'm'), ('10.0.0.7:4000', '', ''))
    """
    address, _, rest = route.partition("#")
    process, _, machine = rest.partition("#")
    return address, process, machine
