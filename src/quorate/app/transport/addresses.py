"""The address at which a worker listens: by default the one from which its machine reaches the cluster."""

from __future__ import annotations

import asyncio
import ipaddress
import socket
from collections.abc import Iterable

from quorate import aio
from quorate.api import node as threaded
from quorate.backends.urls import is_service_url, parse_service_url
from quorate.client.urls import parse_url
from quorate.engine.addresses import join_address, parse_address, split_address
from quorate.errors import AccessDenied, ConfigError, Unsupported

__all__ = ["advertised_address", "choose_addresses", "is_loopback", "split_advertised", "wants_port"]

DISCARD_PORT = 9
ANY_HOSTS = ("0.0.0.0", "::", "")


def wants_port(listen: str | None, advertise: str | None, *, has_tunnel: bool) -> bool:
    """Return False for ``listen="none"``. Raises ConfigError if the worker cannot do without a port."""
    for option, value in (("listen", listen), ("advertise", advertise or None)):
        if not isinstance(value, str | None):
            raise ConfigError(f"invalid {option}={value!r}: expected text, such as '10.0.0.1:7500'")
    if listen != "none":
        return True
    if not has_tunnel:
        raise ConfigError(
            "listen='none' needs a postgresql:// URL, because only there can workers reach each other without ports: "
            "remove it, or give listen='host:port'"
        )
    if advertise:
        raise ConfigError(f"cannot advertise {advertise!r} with listen='none', which opens no port: remove one of them")
    return False


async def choose_addresses(
    target: aio.Client | aio.Node | threaded.Node | str | None, listen: str | None, advertise: str | None
) -> tuple[str, str | None]:
    """Return where to listen and what to advertise. Raises ConfigError if other workers could not use ``advertise``."""
    host = split_advertised(advertise)[0] if advertise else None
    if listen is not None and not is_any_host(listen):
        return listen, advertise or None
    own_host = await asyncio.get_running_loop().run_in_executor(None, find_own_host, await find_hosts(target))
    host = host or own_host
    # A socket serves one family, so it must be that of the advertised address. A name may stand for either.
    is_ipv6 = ":" in host
    if listen is None:
        listen = join_address(host if is_ipv6 and ":" not in own_host else own_host, 0)
    elif listen.startswith(("0.0.0.0:", "[::]:")) and _is_ip_address(host):
        listen = join_address("::" if is_ipv6 else "0.0.0.0", split_address(listen)[1] or 0)
    return listen, advertise or own_host


async def find_hosts(target: aio.Client | aio.Node | threaded.Node | str | None) -> list[str]:
    """Return the hosts of a cluster. Empty if the cluster runs only on this machine, or if a client uses another
    service."""
    if isinstance(target, aio.Client):
        try:
            addresses = [member.address for member in await target.members()]
        except AccessDenied, Unsupported:
            return []
    elif isinstance(target, (aio.Node, threaded.Node)):
        addresses = [target.address]
    elif is_service_url(target):
        return [host for host, _ in parse_service_url(target).hosts]
    else:
        addresses = list(parse_url(target).addresses)
    return [split_address(address)[0] for address in addresses if not address.startswith("unix:")]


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
            return own
    return "127.0.0.1"


def is_any_host(listen: str) -> bool:
    """Return whether a listening address stands for all addresses of this machine, which other machines cannot use.

    >>> is_any_host("0.0.0.0:7500"), is_any_host("[::]:7500"), is_any_host("10.0.0.1:7500")
    (True, True, False)
    """
    try:
        return split_address(listen)[0] in ANY_HOSTS
    except ValueError:  # the server reports it
        return False


def is_loopback(address: str) -> bool:
    """Return whether only this machine can use an address, with or without a port.

    >>> [is_loopback(one) for one in ("127.0.0.1:0", "::1", "localhost:7500", "0.0.0.0:7500", "h1")]
    [True, True, True, False, False]
    """
    try:
        host = address if _is_ip_address(address) else split_address(address)[0]
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def advertised_address(advertise: str | None, address: str) -> str:
    """Return the address for other workers. Its port is that of ``address`` unless ``advertise`` has one.

    >>> advertised_address("h1", "0.0.0.0:7500"), advertised_address("h1:80", "0.0.0.0:7500")
    ('h1:7500', 'h1:80')
    """
    if advertise is None:
        return address
    host, port = split_advertised(advertise)
    return join_address(host, port or split_address(address)[1] or 0)


def split_advertised(advertise: str) -> tuple[str, int]:
    """Return the host, and the port or 0. Raises ConfigError.

    >>> split_advertised("fd00::7"), split_advertised("[::1]:7500"), split_advertised("h1")
    (('fd00::7', 0), ('::1', 7500), ('h1', 0))
    """
    try:
        host, port = (advertise, None) if _is_ip_address(advertise) else split_address(advertise)
        is_valid = host not in ANY_HOSTS and parse_address(join_address(host, 1 if port is None else port)).path is None
    except ConfigError, ValueError:
        is_valid = False
    if not is_valid:
        raise ConfigError(
            f"cannot advertise {advertise!r}: expected an address at which other workers reach this one, as HOST, "
            "HOST:PORT or [IPv6]:PORT"
        )
    return host, port or 0


def _is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
