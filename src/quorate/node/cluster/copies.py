"""Recognizes a copy of the data directory of a member that still runs.

The copy has the member's identity, and the addresses of its cluster. It would cast a second vote in the original
cluster, and redirect its own clients to that cluster. A member that has moved looks the same, except that nothing
answers at its former address.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading
from typing import TYPE_CHECKING, Final

from quorate._process.inherited import DaemonThread
from quorate.engine.addresses import Address, parse_address
from quorate.errors import ConfigError, QuorateError
from quorate.node.cluster.joining import send_request
from quorate.node.cluster.membership import OWN_VIEW, REQUEST_MEMBERS, Membership, MemberStatus

if TYPE_CHECKING:
    from quorate.engine._engine import Secret

__all__ = ["check_copy"]

ASK_SECONDS: Final = 1.0
"""How long a starting node waits for an answer from its previously recorded address, including the DNS lookup."""


def check_copy(stored: Membership, id: int, address: str | None, listening: str, secret: Secret | None) -> bool:
    """Return whether a starting node is a copy that can run on its own, once it has recorded its new ``address``.

    Only the copy of a cluster with one member can do so, and only with an ``address``.
    Raises ConfigError for any other copy.
    """
    own = stored.find(id)
    if own is None or not own.incarnation or own.address in ("", listening):
        return False
    has_answered = threading.Event()

    def ask() -> None:
        with contextlib.suppress(QuorateError, OSError):
            if _runs_elsewhere(own, parse_address(listening), secret):
                has_answered.set()

    thread = DaemonThread(ask, "quorate-original")  # DNS lookups have no timeout
    thread.start()
    thread.join(ASK_SECONDS)
    if not has_answered.is_set():
        return False
    if len(stored.members) == 1 and address not in (None, own.address):
        return True
    raise ConfigError(
        f"the data directory is a copy of that of the member {own.name}, which runs at {own.address}. To move that "
        "member here, stop it first. To make the copy a cluster of its own, run "
        "`quorate recover DIRECTORY --force-new-cluster`. To add a member, use an empty directory"
    )


def _runs_elsewhere(own: MemberStatus, listening: Address, secret: Secret | None) -> bool:
    recorded = parse_address(own.address)
    if _is_alias_of(recorded, listening):  # the address is this node's own, and it does not answer yet
        return False
    welcome, result = send_request(recorded, secret, REQUEST_MEMBERS, OWN_VIEW, ASK_SECONDS)
    other = Membership.decode(result).find(welcome.node)
    # Compare the random incarnation too, because unrelated clusters have the same ids if their members have the same
    # names.
    return other is not None and (other.id, other.incarnation) == (own.id, own.incarnation)


def _is_alias_of(address: Address, listening: Address) -> bool:
    """Return whether an address is another name for the socket on which this node listens."""
    if address.path is not None and listening.path is not None:
        return os.path.realpath(address.path) == os.path.realpath(listening.path)
    if address.path is not None or address.port != listening.port:
        return False
    for family, kind, _, _, target in socket.getaddrinfo(address.host, 0, type=socket.SOCK_STREAM):
        if listening.host in (target[0], "0.0.0.0", "::"):
            with contextlib.suppress(OSError), socket.socket(family, kind) as trial:
                trial.bind(target)  # succeeds only for an address of this machine
                return True
    return False
