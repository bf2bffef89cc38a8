"""The backend over the network, whose connections follow the leader."""

from __future__ import annotations

import atexit
import math
import threading
import weakref
from collections.abc import Callable
from typing import Any, Final

from quorate._process.forks import after_fork
from quorate.client._client import NativeClient
from quorate.client.backend import ClientSession
from quorate.client.background import LEAVE_SECONDS, dispatcher_of
from quorate.client.flow import Flow
from quorate.client.native import NativeBackend
from quorate.client.outcomes import checked
from quorate.engine._engine import check_interpreter
from quorate.errors import ConfigError
from quorate.store.views import Result

__all__ = ["RemoteBackend"]

_backends: Final[weakref.WeakSet[RemoteBackend]] = weakref.WeakSet()


class RemoteBackend(NativeBackend):
    """A :class:`~quorate.client.backend.Backend` over the network.

    ``connect`` creates the native client, now and again in each forked child that uses this object. Its argument is the
    native client of the parent process, if there is one. ``inherited`` is a backend of that process, which this one
    replaces.
    """

    def __init__(
        self, connect: Callable[[NativeClient | None], NativeClient], inherited: RemoteBackend | None = None
    ) -> None:
        self._connect: Final = connect
        self._parent: NativeClient | None = None if inherited is None else inherited._parent
        self._native: NativeClient | None = connect(self._parent)
        self._anonymous: NativeClient | None = None  # for sessions with a full lease
        super().__init__(self._native.label)
        _backends.add(self)

    @property
    def native(self) -> NativeClient:
        """The native client of this process."""
        return self._native or self._reconnect()

    @property
    def client_name(self) -> str:
        """See :class:`NativeBackend`. A grant's name takes precedence over the label."""
        secret = self.native.secret
        return super().client_name if secret is None or secret.name is None else secret.name

    @property
    def rollbacks(self) -> int:
        """See :class:`NativeBackend`."""
        return 0 if self._native is None else self._native.rollbacks

    @property
    def age(self) -> float:
        """See :class:`~quorate.client.backend.Backend`."""
        return math.inf if self._native is None else self._native.age

    def _engine(self) -> Any:
        return self._native or self._reconnect()

    def _reconnect(self) -> NativeClient:
        with self._turn.taken(self._check_open):
            if self._native is None:
                self._native = self._connect(self._parent)
        self._listen(self._native)
        return self._native

    def _anonymous_session(self, ttl: float, label: bytes, timeout: float) -> ClientSession:
        # A node binds every session to the process that the connection has named, so these need their own connection.
        with self._turn.taken(self._check_open):
            if self._anonymous is None:
                self._anonymous = self.native.anonymous_twin()
            anonymous = self._anonymous
        if self._closed:  # close() has run meanwhile, and may not have seen this connection
            anonymous.close()
            self._check_open()
        dispatcher_of(anonymous).listen(self._handle_anonymous_event)
        return anonymous.client_session(ttl, label=label, timeout=timeout)

    def _handle_anonymous_event(self, event: tuple[Any, ...]) -> None:
        if event[0] != "state":  # the first connection decides the state of the client
            self._handle_event(event)

    def close_anonymous(self) -> None:
        """Close the connection of full leases. Those that are still open expire."""
        if self._anonymous is not None:
            self._anonymous.close()

    def begin_in_child(self) -> None:
        """Forget the connections and sessions of the parent process. The next call connects again."""
        if not self._closed:
            self._parent = self._native or self._parent  # a daemon forks twice, without a call in between
            self._native = self._anonymous = None
            self._begin()

    def load(self, commands: list[bytes], *, count: int, window: int, timeout: float) -> dict[str, Any]:
        """See :class:`~quorate.client.native.NativeBackend`. What a grant writes has to belong to a session."""
        secret = self.native.secret
        if secret is not None and secret.name is not None:
            session, result = self._default_session().opening.wait(timeout)
            checked(Result.decode(result))
            commands = [command[:8] + session.to_bytes(8, "little") + command[16:] for command in commands]
        return super().load(commands, count=count, window=window, timeout=timeout)

    def status(self, timeout: float) -> Flow[dict[str, Any]]:
        """See :class:`~quorate.client.backend.Backend`."""
        status = yield from super().status(timeout)
        names = {id: name for id, name, _, _ in self.native.members()}
        leader = status.get("leader") or 0
        cluster = self.native.cluster
        return {
            **status,
            "leader": names.get(leader) or leader or None,
            "cluster": None if cluster is None else cluster.hex(),
        }

    def _end(self) -> None:
        self.close_anonymous()
        if self._native is not None:
            self._native.close()

    def __repr__(self) -> str:
        return f"{'closed, ' if self._closed else ''}{self._native!r}"


def _begin_in_child() -> None:
    for backend in list(_backends):
        backend.begin_in_child()


def _end_threads() -> None:
    """Close all clients and wait for their threads: Python aborts if a daemon thread outlives a subinterpreter."""
    for backend in list(_backends):
        backend.close_anonymous()
        backend.close()
    for thread in threading.enumerate():
        if thread.name.startswith("quorate-"):
            thread.join(LEAVE_SECONDS)


after_fork(_begin_in_child)
try:
    check_interpreter()
except ConfigError:  # this is a subinterpreter
    atexit.register(_end_threads)
