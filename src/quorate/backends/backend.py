"""Assembles the backend of clients and recipes over a :class:`~quorate.backends.service.Service`.

This file owns the life cycle: start, fork and close. It does not depend on any particular service.
"""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable
from typing import Any, Final, NoReturn, final

from quorate._process.forks import after_fork
from quorate._process.inherited import occupy_standard_descriptors
from quorate.backends.history import Floor
from quorate.backends.layout import Layout
from quorate.backends.link import Link
from quorate.backends.reads import Reads
from quorate.backends.service import Service
from quorate.backends.sessions import Sessions
from quorate.backends.watches import Watches
from quorate.backends.writes import Writes
from quorate.client.background import BackgroundLoop
from quorate.client.capabilities import Capabilities
from quorate.client.flow import Flow
from quorate.client.outcomes import checked
from quorate.engine.slot import Slot
from quorate.errors import LimitExceeded, NeverSupported
from quorate.store import KeyValue, commands
from quorate.store._store import decode_parts

__all__ = ["ServiceBackend"]

_backends: Final[weakref.WeakSet[ServiceBackend]] = weakref.WeakSet()


@final
class ServiceBackend:
    """See :class:`quorate.client.backend.Backend`. Most operations are methods of its parts.

    ``connect`` returns a new service. It is called here and in each forked child.
    """

    def __init__(self, connect: Callable[[], Service], root: bytes, shown: str, label: str) -> None:
        occupy_standard_descriptors()
        layout, floor = Layout(root), Floor()
        self._closes = Slot(True)  # taken by the first call of close()
        self._link = link = Link(connect, shown)

        self._sessions = sessions = Sessions(link, layout, label)
        self.pooled = sessions.pooled
        self.open_session = sessions.open_session
        self.pooled_full_lease = sessions.pooled_full_lease
        self.open_full_lease = sessions.open_full_lease
        self.close_session = self.end_lost_session = sessions.close_session
        self.refusal = sessions.refusal
        self.acquisition = sessions.acquisition
        self.granted = sessions.granted
        self.on_session_event = sessions.listeners.on_session_event
        self.on_state = sessions.listeners.on_state

        self._reads = reads = Reads(link, layout, sessions, floor)
        self.get = reads.get
        self.range = reads.range
        self.count = reads.count
        self.list_keys = reads.list_keys
        self.get_existing = reads.get_existing
        self.barrier = reads.barrier
        self.range_barrier = reads.range_barrier
        self.session_view = reads.session_view
        self.permit = reads.permit
        self.expiries = reads.expiries
        self.permit_names = reads.permit_names

        writes = Writes(link, sessions)
        self.write = writes.write
        self.write_many = writes.write_many

        self._watches = Watches(link, layout, sessions, floor)
        self.read_and_follow = self._watches.read_and_follow
        self.events = self._watches.events
        self.keep_changes = self._watches.keep_changes
        self.unwatch = self._watches.unwatch

        # Start the thread now. A signal handler that interrupted its start would wait forever for its own requests.
        link.background.call(lambda: None)
        _backends.add(self)

    def reset_after_fork(self) -> None:
        """In a forked child, forget the connections and sessions of the parent."""
        if not self._link.is_closed:
            self._link.reset()
            self._sessions.reset()
            self._watches.reset()

    @property
    def service(self) -> Service:
        """The service of this process."""
        return self._link.service

    @property
    def capabilities(self) -> Capabilities:
        return self._link.service.capabilities

    @property
    def rollbacks(self) -> int:
        """See :class:`~quorate.client.rollback.HistoryMark`."""
        return self._watches.rollbacks

    @property
    def background(self) -> BackgroundLoop:
        return self._link.background

    @property
    def age(self) -> float:
        return time.monotonic() - self._reads.confirmed_at

    def get_together(self, keys: list[bytes], local: bool, timeout: float) -> Flow[tuple[int, list[KeyValue | None]]]:
        service, distinct = self.capabilities, list(dict.fromkeys(keys))
        if service.service != "postgresql" and len(distinct) > service.transaction_operations:
            raise LimitExceeded(
                f"too many keys: {len(distinct)}, and {service.service} reads at most {service.transaction_operations} "
                "at one revision; read fewer at once"
            )
        if service.service in ("postgresql", "etcd") or len(distinct) == 1:
            revision, rows = yield from self._reads.get_together(distinct, local, timeout)
        else:  # only a transaction checks that no key has changed while the others were read
            command = commands.transaction([], [commands.do_get(key) for key in distinct])
            result = checked((yield from self.write(command, timeout, None)))
            parts: list[Any] = [part for _, part in decode_parts(result.body)]
            if any(part is False for part in parts):
                raise LimitExceeded("the rows are too large together; read fewer keys at once")
            revision, rows = result.revision, parts
        by_key = dict(zip(distinct, rows, strict=True))
        return revision, [by_key[key] for key in keys]

    def status(self, timeout: float) -> Flow[dict[str, Any]]:
        self._link.check_open()
        status: dict[str, Any] = yield self.service.status().within(timeout)
        return status

    # Only a Quorate cluster has these.

    def direct_session(self, command: bytes) -> None:
        return None

    def copy(self) -> None:
        return None

    def _refuse_membership(self, *arguments: Any, **options: Any) -> NoReturn:
        raise NeverSupported(f"the members of {self._link.shown} are managed with its own tools")

    members = change = transfer = _refuse_membership

    def close(self) -> None:
        if not self._closes.take():
            return
        link = self._link
        link.background.ends = True
        link.is_closed = True
        self._sessions.listeners.clear()
        self._watches.close()
        self._sessions.close()
        link.background.close()
        link.service.close()

    def __repr__(self) -> str:
        return f"{'closed, ' if self._link.is_closed else ''}{self._link.shown}"


def _reset_in_child() -> None:
    for backend in list(_backends):
        backend.reset_after_fork()


after_fork(_reset_in_child)
