"""A *route* says how to reach a worker: it is the worker's address, followed by the id of its process. Pure.

An address alone is not enough, because the workers of a hosting service may all have the same private one.
"""

from __future__ import annotations

from typing import Final

__all__ = ["NO_ADDRESS", "join_route", "split_route"]

NO_ADDRESS: Final = "127.0.0.1:0"
"""The address of a worker with ``listen="none"``. Earlier releases try it, and are refused at once."""


def join_route(address: str, process: str) -> str:
    """Return a route. Workers of Quorate 0.6 and earlier have no id."""
    return f"{address}#{process}" if process else address


def split_route(route: str) -> tuple[str, str]:
    """Return the address and the id of a route.

    >>> split_route(join_route("10.0.0.7:4000", "5e1f")), split_route("10.0.0.7:4000")
    (('10.0.0.7:4000', '5e1f'), ('10.0.0.7:4000', ''))
    """
    address, _, process = route.partition("#")
    return address, process
