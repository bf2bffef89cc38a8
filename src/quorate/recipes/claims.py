"""The transactions that claim and release slots: those of an app's components, and partitions.

A *claim* is a key that belongs to its owner's session, and has the owner's name as its value. It is created only while
it does not exist, and is never changed. Its ``create_revision`` is therefore a fencing token.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from quorate.client.capabilities import Capabilities
from quorate.store import commands

__all__ = ["ZOOKEEPER_GUARDED_ROWS_MAX", "claiming", "guarded_rows_max", "has_token", "releasing"]

ZOOKEEPER_GUARDED_ROWS_MAX: Final = 16
CONSUL_GUARDED_ROWS_MAX: Final = 31
"""How many rows one Consul transaction can check and write.

Consul allows 64 operations. Each row takes two of them, and the session takes one.
"""


def guarded_rows_max(service: Capabilities) -> int:
    """Return how many existing rows a transaction should replace or delete, if it has a condition for each.

    In ZooKeeper, each such condition conflicts with one in 256 of the keys that others create meanwhile; see
    ``backends/zookeeper/writer.py``. So a busy app would refuse a full transaction again and again.
    """
    limits = {"zookeeper": ZOOKEEPER_GUARDED_ROWS_MAX, "consul": CONSUL_GUARDED_ROWS_MAX}
    return limits.get(service.service, service.transaction_operations)


def has_token(key: bytes, token: int) -> bytes:
    """Return the condition that a claim still has this token."""
    return commands.compare(key, "create_revision", "==", token)


def claiming(keys: Sequence[bytes], owner: str) -> tuple[list[bytes], list[bytes]]:
    """Return the conditions and writes that create these claims, unless one of them exists."""
    value = owner.encode()
    conditions = [commands.compare(key, "version", "==", 0) for key in keys]
    return conditions, [commands.do_put(key, value, owned=True) for key in keys]


def releasing(tokens: Mapping[bytes, int]) -> tuple[list[bytes], list[bytes]]:
    """Return the conditions and writes that delete claims, if all of them still have these tokens."""
    return [has_token(key, token) for key, token in tokens.items()], [commands.do_delete(key) for key in tokens]
