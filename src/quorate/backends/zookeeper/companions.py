"""Extra ZooKeeper sessions that own a worker's claims if one session cannot hold them all; see `limits.py`.

A *companion* only creates nodes. Its transactions expect and change the sentinel of the main session, so they keep
their order, are applied once, and fail after the main session has ended. All sessions share the earliest deadline, and
the loss of one ends the others. So the worker has stopped serving before the first of its nodes disappears.

ZooKeeper ends the sessions one by one, so a claim may outlast its worker's row. No other worker can claim that slot
meanwhile, but code that changes state without a claim has to wait too; see `find_lingering_owner`. The sessions of
users get no companions, because all their keys must disappear together and show the same session id.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, final

from quorate.backends.reply import Reply
from quorate.backends.service import Committed, KeyRow, Write
from quorate.backends.zookeeper.connection import SessionConnection
from quorate.backends.zookeeper.namespace import Namespace
from quorate.backends.zookeeper.writer import Writer
from quorate.client.flow import Flow
from quorate.errors import LimitExceeded

__all__ = ["Companions"]


@final
class Companions:
    """The companions of the session ``main``.

    ``connect`` opens a new connection, and reports its loss to the same callback as the loss of ``main``.
    """

    def __init__(
        self, main: SessionConnection, connect: Callable[[], SessionConnection], namespace: Namespace, acl: list[Any]
    ) -> None:
        self.connections: Final[list[SessionConnection]] = []
        self._main = main
        self._connect = connect
        self._namespace = namespace
        self._acl = acl
        self._prefix = b""
        self._writers: deque[tuple[SessionConnection, Writer]] = deque()  # the first is used until it is full

    def open(self, prefix: bytes, count: int, timeout: float) -> Flow[None]:
        """Open companions for the keys with a prefix. Call this before the first write of such a key."""
        self._prefix = prefix
        self.connections.extend(self._connect() for _ in range(count))
        self._main.ended.then(lambda _: self.close())
        for connection in self.connections:
            yield connection.opened.within(timeout)
            self._writers.append((connection, Writer(connection, self._namespace, self._acl, self._main.id)))

    @property
    def deadline(self) -> float:
        """The earliest deadline of the opened companions."""
        return min((connection.deadline for connection in self.connections if connection.id), default=math.inf)

    def should_commit(self, writes: Sequence[Write]) -> bool:
        """Return whether a companion has to commit these writes."""
        return bool(self._writers) and any(write.owned and write.key.startswith(self._prefix) for write in writes)

    def commit(self, expected: Sequence[KeyRow], writes: Sequence[Write]) -> Flow[Committed]:
        """Commit in a companion that has room. Raise LimitExceeded if none has."""
        untried = len(self._writers)
        while True:
            connection, writer = self._writers[0]
            try:
                done: Committed = yield connection.run(writer.commit(expected, writes, None))
            except LimitExceeded:
                self._writers.rotate()
                untried -= 1
                if not untried:
                    raise
            else:
                return done

    def close(self) -> list[Reply[None]]:
        """End all companions, and return their replies."""
        return [connection.close() for connection in self.connections]
