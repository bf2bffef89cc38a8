"""etcd as a service: connects the parts of this package.

All sessions of a client (`session.py`) share one connection (`channel.py`) to one member (`members.py`), and one stream
of watches (`watch.py`). `leases.py` keeps them alive, and after an election `moves.py` moves their keys to new leases,
which `lease_ids.py` names. `wire.py` has the messages, and `http2.py` their transport. `ranges.py` reads in pages, and
`space.py` keeps writes below the quota.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, final

from quorate.backends.etcd.channel import MemberChannel
from quorate.backends.etcd.leases import LeaseRenewer
from quorate.backends.etcd.members import Members
from quorate.backends.etcd.session import WRITES_MAX, EtcdSession
from quorate.backends.etcd.space import SpaceGuard
from quorate.backends.etcd.watch import WatchSet
from quorate.backends.layout import Layout
from quorate.backends.ownership import SessionBound
from quorate.backends.reply import Reply, carry, no_pause, settled
from quorate.backends.service import Session, Use
from quorate.backends.urls import ServiceUrl
from quorate.client.capabilities import Capabilities
from quorate.client.flow import Flow

__all__ = ["Etcd"]

CAPABILITIES: Final = Capabilities(
    service="etcd", exactly_once=True, watch="every", version=True, transaction_operations=WRITES_MAX,
    value_max=1_500_000, ttl_range=(2.0, 9_000_000_000.0), keepalive="thread", same_host_exit=False,
)  # fmt: skip
SESSION_KEYS: Final = 100_000
"""The default limit on the keys of a lease. It equals the limit of Quorate's nodes."""


@final
class Etcd:
    """See :class:`~quorate.backends.service.Service`."""

    capabilities = CAPABILITIES
    revisions_go_back = False
    reads_in_session = False
    page_rows = 0

    def __init__(self, url: ServiceUrl) -> None:
        self._url = url
        self._layout = Layout(url.namespace.encode())
        self._channel = MemberChannel(url.shown)
        self._space = SpaceGuard(url, self._channel)
        self.session_bound: Final = SessionBound(
            url.number("session_keys", SESSION_KEYS, 2),
            lambda key: 1,
            "keys",
            "etcd holds up the writes of all programs while it deletes them",
            "allow more with session_keys= in the URL",
        )
        self._watches = WatchSet()
        self._renewer = LeaseRenewer(self._channel, Members(url, self._layout.absent), self._watches, self._layout)

    @property
    def min_ttl(self) -> float:
        return self._renewer.min_ttl

    @property
    def trouble(self) -> str:
        return self._channel.trouble

    def open(self, ttl: float, label: str, report: Callable[[str], None], use: Use = Use.SHARED) -> Reply[Session]:
        return carry(self._open(ttl, report, use), no_pause)

    def _open(self, ttl: float, report: Callable[[str], None], use: Use) -> Flow[Session]:
        lease = self._renewer.grant(ttl, report, use)
        yield lease.opened
        return EtcdSession(lease, self._channel, self._watches, self._layout, self._space, self.session_bound)

    def status(self) -> Reply[dict[str, Any]]:
        connection = self._channel.connection
        return settled(
            {
                "service": "etcd",
                "version": "" if connection is None else connection.version,
                "servers": [f"{host}:{port}" for host, port in self._url.hosts],
                "connected": self._channel.is_connected,
            }
        )

    def close(self) -> None:
        self._renewer.close()
