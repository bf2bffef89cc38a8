"""An instance of a service, and its key in the store.

Each process that registers an instance has a key of its own, which belongs to its session::

    .quorate/services/<service>/<address:port>/<random>      JSON

So the workers of a prefork server register one instance together, and it disappears with the last of them.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from types import TracebackType
from typing import Any, Final

from quorate.client.keys import name_of
from quorate.engine.addresses import join_address, parse_address
from quorate.errors import ConfigError, InvalidArgument
from quorate.limits import NODE_NAME_MAX

__all__ = [
    "DRAINING", "FAILING", "PASSING", "SERVICES", "Instance", "decoded", "encoded", "escaped", "instance_of",
    "prefix_of",
]  # fmt: skip

SERVICES: Final = ".quorate/services/"
PASSING: Final = "passing"
DRAINING: Final = "draining"
FAILING: Final = "failing"

WILDCARD_ADDRESSES: Final = ("0.0.0.0", "::", "*")


@dataclass(frozen=True)
class Instance:
    """A program that offers a service at an address. ``str(instance)`` is ``address:port``.

    ``status`` is "passing", "failing" (``reason`` says why) or "draining". In a ``with`` block the instance counts as
    busy with one more request of this process; ``least_outstanding`` uses this count.
    """

    service: str
    address: str
    port: int
    tags: tuple[str, ...] = ()
    metadata: Mapping[str, str] = field(default_factory=dict, hash=False)
    weight: float = 1.0
    status: str = PASSING
    reason: str = ""
    _requests: list[None] = field(default_factory=list, repr=False, compare=False)
    """One item for each request; a list, because its append and pop are atomic."""

    @property
    def outstanding(self) -> int:
        """How many ``with`` blocks of this process use the instance now."""
        return len(self._requests)

    def __str__(self) -> str:
        return join_address(self.address, self.port)

    def __enter__(self) -> Instance:
        self._requests.append(None)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._requests.pop()


def prefix_of(service: str) -> str:
    """Return the prefix of a service's keys. Raises InvalidArgument for an invalid name.

    >>> prefix_of("api"), prefix_of("team/api")
    ('.quorate/services/api/', '.quorate/services/team%2Fapi/')
    """
    if not isinstance(service, str):
        raise InvalidArgument(f"invalid service name {service!r}: expected text")
    name_of(service, b"", "service")
    return f"{SERVICES}{escaped(service)}/"


def escaped(service: str) -> str:
    """Return the name of a service as a part of a key."""
    return service.replace("%", "%25").replace("/", "%2F")


def instance_of(
    service: str, address: str, port: int | str, tags: Iterable[str], metadata: Mapping[str, Any], weight: float
) -> Instance:
    """Validate the arguments of a registration, and return the instance. Raises InvalidArgument."""
    prefix_of(service)
    if not isinstance(address, str) or not address.strip():
        raise InvalidArgument(f"invalid address {address!r}: expected a host name or an IP address")
    host = address.strip().removeprefix("[").removesuffix("]")
    if host in WILDCARD_ADDRESSES:
        raise InvalidArgument(
            f"invalid address {address!r}: a server listens on it, but nobody can connect to it; register an address "
            "of this machine that the callers can reach"
        )
    try:
        parsed = parse_address(f"[{host}]:{port}" if host.count(":") > 1 else f"{host}:{port}")
    except ConfigError as error:
        raise InvalidArgument(f"invalid address {address!r} with port {port!r}: {error}") from None
    if parsed.path is not None or (":" in parsed.host and host.count(":") < 2) or "/" in host:
        raise InvalidArgument(f"invalid address {address!r}: expected a host name or an IP address, without a port")
    names = () if isinstance(tags, str) else tuple(tags)
    if isinstance(tags, str) or not all(isinstance(tag, str) for tag in names):
        raise InvalidArgument(f'invalid tags {tags!r}: expected a list of strings, such as ["v2", "eu"]')
    if not isinstance(metadata, Mapping):
        raise InvalidArgument(f'invalid metadata {metadata!r}: expected a dictionary, such as {{"version": "2"}}')
    if isinstance(weight, bool) or not isinstance(weight, (int, float)) or not _is_weight(weight):
        raise InvalidArgument(f"invalid weight {weight!r}: expected a number above 0")
    details = {str(key): str(value) for key, value in metadata.items()}
    for text in (parsed.host, *names, *details, *details.values()):
        if any("\ud800" <= character <= "\udfff" for character in text):
            raise InvalidArgument(f"invalid address, tag or metadata {text!r}: expected text that UTF-8 can encode")
    instance = Instance(service, parsed.host, parsed.port, names, details, float(weight))
    if not _fits_a_ring(instance):
        raise InvalidArgument(f"invalid address {address!r:.60}: expected at most {NODE_NAME_MAX} bytes with the port")
    return instance


def _is_weight(weight: float) -> bool:
    return 0 < weight <= sys.float_info.max


def _fits_a_ring(instance: Instance) -> bool:
    return len(str(instance).encode()) <= NODE_NAME_MAX


def encoded(instance: Instance) -> bytes:
    """Return the value of an instance's key."""
    return json.dumps(
        {
            "address": instance.address, "port": instance.port, "tags": instance.tags,
            "metadata": dict(instance.metadata), "weight": instance.weight, "status": instance.status,
            "reason": instance.reason,
        },
        ensure_ascii=False, separators=(",", ":"),
    ).encode(errors="replace")  # only a reason may need that  # fmt: skip


def decoded(service: str, value: bytes) -> Instance | None:
    """Return the instance stored in a value, or None if the value has another format, or one that a pick cannot use.

    >>> decoded("api", encoded(Instance("api", "10.0.0.5", 8000, ("v2",))))
    Instance(service='api', address='10.0.0.5', port=8000, tags=('v2',), metadata={}, weight=1.0, status='passing',
    reason='')
    >>> decoded("api", b"by hand")
    """
    try:
        fields = json.loads(value.decode())
        instance = Instance(
            service, str(fields["address"]), int(fields["port"]), tuple(map(str, fields["tags"])),
            {str(key): str(item) for key, item in fields["metadata"].items()}, float(fields["weight"]),
            str(fields["status"]), str(fields["reason"]),
        )  # fmt: skip
        return instance if _is_weight(instance.weight) and _fits_a_ring(instance) else None
    except ValueError, KeyError, TypeError, AttributeError, RecursionError, OverflowError:
        return None
