"""What the service behind a client can do, with the same fields for Quorate and for other services."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

__all__ = ["QUORATE", "Capabilities"]


@dataclass(frozen=True)
class Capabilities:
    """The guarantees of the service behind a client. The page "Backends" explains each line."""

    service: str
    """``"quorate"``, ``"postgresql"``, ``"zookeeper"``, ``"consul"`` or ``"etcd"``."""
    exactly_once: bool
    """If an answer is lost, the request is repeated without being applied twice, as long as its session lives."""
    watch: str
    """``"every"`` change is reported, or only the ``"latest"`` state of a key that changed several times quickly."""
    version: bool
    """``KeyValue.version`` counts the changes of a key. Otherwise it is 1 for a new key, and 2 for a changed one."""
    transaction_operations: int
    """How many operations fit into one transaction."""
    value_max: int
    """The largest value in bytes."""
    ttl_range: tuple[float, float]
    """The shortest and the longest lease in seconds that the service accepts."""
    keepalive: str
    """``"native"``: sessions stay alive while Python holds the GIL. ``"thread"``: a Python thread renews them."""
    same_host_exit: bool
    """A process that ends on the host of a server loses its sessions at once, and not after their time to live."""
    key_ttl: bool = False
    """A write with ``ttl=`` makes a key that expires by itself. Otherwise it raises Unsupported."""


QUORATE: Final = Capabilities(
    service="quorate",
    exactly_once=True,
    watch="every",
    version=True,
    transaction_operations=128,
    value_max=1 << 20,
    ttl_range=(0.5, 3600.0),
    keepalive="native",
    same_host_exit=True,
    key_ttl=True,
)
