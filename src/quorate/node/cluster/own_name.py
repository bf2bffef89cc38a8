"""Waits until the name on which a node listens resolves to its host.

When a pod is replaced, its name is unknown for a while, or still has the address of its predecessor.
"""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import logging
import socket
import time
from collections.abc import Callable
from typing import Final

from quorate.engine.addresses import Address

__all__ = ["is_own_name", "wait_for_name"]

WAIT_SECONDS: Final = 120.0
"""Kubernetes caches names for 30 seconds, and may do so in more than one place."""
PAUSE_SECONDS: Final = 0.5


def is_own_name(host: str, node: str, *, has_run: bool) -> bool:
    """Return whether ``host`` is probably a name of this host. Any other wrong address is reported at once.

    >>> is_own_name("shop-0.shop", "shop-0", has_run=False), is_own_name("10.0.0.1", "a", has_run=True)
    (True, False)
    """
    with contextlib.suppress(ValueError):
        ipaddress.ip_address(host)
        return False
    label, *own_labels = (name.partition(".")[0].lower() for name in (host, node, socket.gethostname()))
    return bool(host) and (has_run or label in own_labels)


def wait_for_name(address: Address, node: str, pause: Callable[[float], bool]) -> Address | None:
    """Return where to listen, or None as soon as ``pause`` returns true.

    The result is numeric, because the next lookup may reach a name server with an older answer. If the time runs out,
    it is ``address`` itself, so that listening raises the usual error.
    """
    deadline = time.monotonic() + WAIT_SECONDS
    if (resolved := _resolve_here(address)) is None:
        logging.getLogger("quorate.node").warning(
            "waiting up to %.0f s for %s to resolve to this host; if the name is wrong, correct it, or set `listen`",
            WAIT_SECONDS, address.host, extra={"fields": {"node": node}},
        )  # fmt: skip
    while resolved is None and time.monotonic() < deadline:
        if pause(PAUSE_SECONDS):
            return None
        resolved = _resolve_here(address)
    return resolved or address


def _resolve_here(address: Address) -> Address | None:
    try:
        candidates = socket.getaddrinfo(address.host, 0, type=socket.SOCK_STREAM)
    except OSError:
        return None
    for family, kind, _, _, where in candidates:
        try:
            with socket.socket(family, kind) as probe:
                probe.bind(where)
                return Address(socket.getnameinfo(probe.getsockname(), socket.NI_NUMERICHOST)[0], address.port)
        except OSError as error:
            if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                return address  # waiting would not help
    return None
