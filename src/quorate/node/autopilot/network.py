"""Looking up ``peers``, and reading a card. These functions block, so `runner.py` calls them in other threads."""

from __future__ import annotations

import contextlib
import ipaddress
import json
import socket
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

from quorate.engine.addresses import Address, parse_address
from quorate.errors import ConfigError
from quorate.node.autopilot.documents import TOPIC, Card, Message, from_json, to_json
from quorate.node.cluster.bulletin import read_bulletin
from quorate.node.cluster.membership import encode_endpoint

if TYPE_CHECKING:
    from quorate.engine._engine import Secret

__all__ = ["ASK_SECONDS", "find_own_address", "has_only_ipv6", "read_card", "resolve"]

ASK_SECONDS: Final = 2.0


def resolve(peers: Iterable[str], *, prefers_ipv6: bool = False) -> tuple[list[str], list[str]]:
    """Return all addresses to which ``peers`` resolves, and the names that do not resolve.

    Of a name with both kinds of addresses, only one kind counts. Nodes seldom listen on both, and a new cluster needs
    an answer from every address.
    """
    addresses, unknown_names = [], []
    for peer in map(parse_address, peers):
        if peer.path is not None:
            addresses.append(str(peer))
            continue
        try:
            hosts = [str(info[4][0]) for info in socket.getaddrinfo(peer.host, peer.port, type=socket.SOCK_STREAM)]
        except OSError, UnicodeError:  # the latter for a label that is empty or too long
            unknown_names.append(peer.host)
            continue
        preferred = [host for host in hosts if (":" in host) == prefers_ipv6]
        addresses += [str(Address(host, peer.port)) for host in preferred or hosts]
    return sorted(set(addresses)), unknown_names


def has_only_ipv6(addresses: Sequence[str]) -> bool:
    """Return whether there are addresses, and all of them are IPv6 ones."""
    return bool(addresses) and all(address.startswith("[") for address in addresses)


def find_own_address(peers: Iterable[str], listening: Address) -> str:
    """Return the address from which this host reaches these numeric addresses, or nothing if it has no route.

    ``listening`` is a wildcard. That of IPv6 accepts both kinds of addresses.
    """
    remote = [peer for peer in map(parse_address, peers) if peer.path is None]
    remote = [peer for peer in remote if ":" in listening.host or ":" not in peer.host]
    # The host's own name may be among them, and may stand for a loopback address.
    remote = [peer for peer in remote if not ipaddress.ip_address(peer.host).is_loopback] or remote
    for peer in remote:
        family = socket.AF_INET6 if ":" in peer.host else socket.AF_INET
        with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as route:
            route.connect((peer.host, peer.port))  # this only chooses the route, and sends nothing
            return str(Address(route.getsockname()[0], listening.port))
    return ""


def read_card(
    address: str, secret: Secret | None, message: Message | None = None, seconds: float = ASK_SECONDS
) -> Card:
    """Return the card of a node, and leave it a message. Raises ConfigError, AccessDenied or OSError.

    With a secret, the answer proves that the node has that of the cluster: a grant cannot accept a connection.
    """
    encoded = b"" if message is None else json.dumps(to_json(message)).encode()
    welcome, topics = read_bulletin(parse_address(address), secret, seconds, encoded)
    if TOPIC not in topics:
        places = {id: (name, place) for id, name, place, _ in welcome.members}
        return Card(
            welcome.node,
            places.get(welcome.node, ("", ""))[0] or address,
            cluster=welcome.cluster.hex(),
            has_data=welcome.applied > 0,
            leader=welcome.leader,
            leader_address=places.get(welcome.leader, ("", ""))[1],
        )
    try:
        card = from_json(Card, topics[TOPIC])
        encode_endpoint(card.name, card.address and str(parse_address(card.address)))
        card = card._replace(known=tuple(str(parse_address(address)) for address in card.known))
        if card.id != welcome.node or len(bytes.fromhex(card.cluster)) not in (0, len(welcome.cluster)):
            raise ValueError("its ids are wrong")
    except ValueError as error:
        raise ConfigError(f"the node describes itself in an invalid form: {error}") from None
    return card
