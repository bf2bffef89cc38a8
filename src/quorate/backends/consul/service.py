"""Consul as a service: connects the parts of this package.

A session (`session.py`) is kept alive by `leases.py`, and `guard.py` reserves its keys after a loss. `reader.py` and
`watch.py` read keys, which `names.py` stores as text. `wire.py` sends the requests. `catalog.py` has Consul's services.
`blocking.py` bounds the connections of watches, and `changes.py` finds what is new in their answers.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, final

from quorate.backends.consul.guard import Guard, lock_delay
from quorate.backends.consul.leases import SessionRenewer
from quorate.backends.consul.reader import KeyReader
from quorate.backends.consul.session import ConsulSession
from quorate.backends.consul.wire import WATCH_CONNECTIONS, Agents
from quorate.backends.layout import Layout
from quorate.backends.reply import Reply, carry, no_pause
from quorate.backends.service import Found, Session, Use
from quorate.backends.tls import context_of
from quorate.backends.urls import ServiceUrl
from quorate.client.capabilities import Capabilities
from quorate.client.flow import Flow
from quorate.errors import AccessDenied

__all__ = ["Consul"]

CAPABILITIES: Final = Capabilities(
    service="consul", exactly_once=True, watch="latest", version=False, transaction_operations=20,
    value_max=390_000, ttl_range=(10.0, 86_400.0), keepalive="thread", same_host_exit=False,
)  # fmt: skip


@final
class Consul:
    """See :class:`~quorate.backends.service.Service`."""

    capabilities = CAPABILITIES
    revisions_go_back = True
    reads_in_session = False
    page_rows = 0

    def __init__(self, url: ServiceUrl) -> None:
        self.agents: Final = Agents(
            url.hosts,
            context_of(url),
            url.password or url.user,
            self._handle_failure,
            self._handle_recovery,
            url.options.get("server_name"),
            url.number("watch_connections", WATCH_CONNECTIONS, 0),
        )
        self.uses_catalog: Final = url.switch("catalog", False)
        self._url = url
        self._layout = Layout(url.namespace.encode())
        self._reader = KeyReader(self.agents, self._layout.absent, url.shown)
        self._renewer = SessionRenewer(self.agents, url.shown)
        self._sessions: set[ConsulSession] = set()
        self._is_suspended = False

    @property
    def over(self) -> bool:
        """Whether the service is closed."""
        return self._renewer.is_closed

    @property
    def min_ttl(self) -> float:
        return self._renewer.min_ttl

    @property
    def trouble(self) -> str:
        return self.agents.trouble

    def open(self, ttl: float, label: str, report: Callable[[str], None], use: Use = Use.SHARED) -> Reply[Session]:
        return carry(self._open(ttl, label, report, use), no_pause)

    def _open(self, ttl: float, label: str, report: Callable[[str], None], use: Use) -> Flow[Session]:
        delay = lock_delay(ttl) if use is Use.PRIVATE else 0.0
        probe = self._probe if use is Use.READING else None
        lease = self._renewer.grant(ttl, label, report, lock_delay=delay, probe=probe)
        yield lease.opened
        guard = Guard(lease, self._renewer, self.agents, self._reader, self._layout)
        session = ConsulSession(lease, guard, self.agents, self._reader)
        self._sessions.add(session)
        lease.ended.then(lambda _: self._sessions.discard(session))
        if self.over:  # close() has not seen this session
            session.end_watches()
        return session

    def _probe(self) -> Reply[Found]:
        """Check the permission to read. Consul refuses only reads of single keys; a forbidden range looks empty."""
        return carry(self._reader.get((), fresh=False), no_pause)

    def _handle_failure(self) -> None:
        """Handle the failure of an agent."""
        for session in list(self._sessions):
            for watch in list(session.watches):
                watch.interrupt()
        if self.agents.failures >= len(self._url.hosts) and not self._is_suspended:
            self._is_suspended = True
            self._renewer.report("suspended")

    def _handle_recovery(self) -> None:
        """Handle an answer after failures."""
        if self._is_suspended:
            self._is_suspended = False
            self._renewer.report("connected")

    def status(self) -> Reply[dict[str, Any]]:
        return carry(self._status(), no_pause)

    def _status(self) -> Flow[dict[str, Any]]:
        try:
            version = (yield self.agents.ask("GET", "/v1/agent/self")).body["Config"]["Version"]
        except AccessDenied as error:
            if "ACL not found" in str(error):
                raise
            version = ""  # it needs the right to read the agent
        return {
            "service": "consul",
            "version": version,
            "servers": [f"{host}:{port}" for host, port in self._url.hosts],
            "connected": not self._is_suspended,
        }

    def close(self) -> None:
        self._renewer.close()
        for session in list(self._sessions):  # left if the client was collected without close()
            for watch in list(session.watches):
                watch.stop()
            session.end_watches()
