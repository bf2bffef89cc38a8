"""The connection to etcd that all sessions of a client share. `leases.py` replaces it when it fails."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, final

from quorate.backends.etcd.wire import MemberConnection
from quorate.backends.reply import Reply, failed
from quorate.errors import NoQuorum

__all__ = ["MemberChannel"]


@final
class MemberChannel:
    """Sends requests to the etcd server that is in use. Methods may be called from any thread."""

    def __init__(self, shown: str) -> None:
        self.connection: MemberConnection | None = None
        self.trouble = ""  # why there is no connection, for users
        self.revision = 0  # the revision of this client's latest write
        self._shown = shown

    @property
    def is_connected(self) -> bool:
        """Whether requests can be sent."""
        connection = self.connection
        return connection is not None and not connection.why

    def ask(self, method: str, request: Any) -> Reply[Any]:
        """Send a request, if there is a connection."""
        connection = self.connection
        if connection is None or connection.why:
            return failed(NoQuorum(f"no server of {self._shown} can be reached: {self.trouble}"))
        return connection.ask(method, request)

    def soon(self, call: Callable[[], Any]) -> None:
        """Run a callback in the thread that receives the answers, or at once without a connection."""
        connection = self.connection
        if connection is None:
            call()
        else:
            connection.soon(call)
