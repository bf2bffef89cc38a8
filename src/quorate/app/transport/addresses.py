"""The address at which a worker listens: by default the one from which its machine reaches the cluster."""

from __future__ import annotations

import socket
from collections.abc import Iterable

from quorate import aio
from quorate.api import node as threaded
from quorate.backends.urls import is_service_url, parse_service_url
from quorate.client.urls import parse_url
from quorate.errors import AccessDenied, Unsupported

__all__ = ["advertised_address", "find_hosts", "find_own_host", "is_any_host"]

DISCARD_PORT = 9


async def find_hosts(target: aio.Client | aio.Node | threaded.Node | str | None) -> list[str]:
    """Return the hosts of a cluster. Empty if the cluster runs only on this machine, or if a client uses another
    service."""
    if isinstance(target, aio.Client):
        try:
            addresses = [member.address for member in await target.members()]
        except (AccessDenied, Unsupported):
            return []
    elif isinstance(target, (aio.Node, threaded.Node)):
        addresses = [target.address]
    elif is_service_url(target):
        return [host for host, _ in parse_service_url(target).hosts]
    else:
        addresses = list(parse_url(target).addresses)
    return [address.rpartition(":")[0].strip("[]") for address in addresses if not address.startswith("unix:")]


def find_own_host(hosts: Iterable[str]) -> str:
    """Return this machine's address on the route to the first host that is another machine. May wait for DNS."""
    for host in hosts:
        try:
            ((family, _, _, _, address), *_) = socket.getaddrinfo(host, DISCARD_PORT, type=socket.SOCK_DGRAM)
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect(address)  # sends nothing
                own: str = probe.getsockname()[0]
        except OSError:
            continue
        if not own.startswith("127.") and own != "::1":
            return f"[{own}]" if ":" in own else own
    return "127.0.0.1"


def is_any_host(listen: str) -> bool:
    """Return whether a listening address stands for all addresses of this machine, which other machines cannot use.

    >>> is_any_host("0.0.0.0:7500"), is_any_host("[::]:7500"), is_any_host("10.0.0.1:7500")
    (True, True, False)
    """
    return listen.rpartition(":")[0].strip("[]") in ("0.0.0.0", "::", "")


def advertised_address(advertise: str | None, address: str) -> str:
    """Return the address for other workers. Its port is that of ``address`` unless ``advertise`` has one.

    >>> advertised_address("h1", "0.0.0.0:7500"), advertised_address("h1:80", "0.0.0.0:7500")
    ('h1:7500', 'h1:80')
    """
    if advertise is None:
        return address
    return advertise if ":" in advertise.rpartition("]")[2] else f"{advertise}:{address.rpartition(':')[2]}"
