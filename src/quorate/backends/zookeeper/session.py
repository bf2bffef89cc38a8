"""Reads, transactions and watches in one session of ZooKeeper.

Revisions are ZooKeeper's transaction ids: `czxid` and `mzxid` of a node.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, final

from quorate.backends.reply import Reply, carry, no_pause
from quorate.backends.service import Committed, Feed, Found, KeyRow, Write
from quorate.backends.zookeeper.companions import Companions
from quorate.backends.zookeeper.connection import SessionConnection
from quorate.backends.zookeeper.namespace import Namespace
from quorate.backends.zookeeper.scan import Scan, read_keys
from quorate.backends.zookeeper.watch import ZooKeeperWatch
from quorate.backends.zookeeper.writer import Writer
from quorate.client.flow import Flow

__all__ = ["ZooKeeperSession"]


@final
class ZooKeeperSession:
    """See :class:`~quorate.backends.service.Session`. The arguments are those of :class:`Companions`."""

    def __init__(
        self,
        connection: SessionConnection,
        connect: Callable[[], SessionConnection],
        namespace: Namespace,
        acl: list[Any],
    ) -> None:
        self.id: Final = connection.id
        self.soon: Final = connection.soon
        self.companions: Final = Companions(connection, connect, namespace, acl)
        self._connection = connection
        self._namespace = namespace
        self._writer = Writer(connection, namespace, acl, connection.id)

    @property
    def ttl(self) -> float:
        return self._connection.ttl  # each server negotiates it again

    @property
    def deadline(self) -> float:
        deadline = self._connection.deadline
        return min(deadline, self.companions.deadline) if self.companions.connections else deadline

    def close(self) -> Reply[None]:
        return carry(self._close(), no_pause)

    def _close(self) -> Flow[None]:
        yield self._connection.close()
        yield from self.companions.close()

    def get(self, keys: Sequence[bytes], *, fresh: bool, stamped: bool = False) -> Reply[Found]:
        return self._connection.run(read_keys(self._connection, self._namespace, keys, fresh=fresh, stamped=stamped))

    def range(self, start: bytes, end: bytes, *, limit: int, fresh: bool, keys_only: bool = False) -> Reply[Found]:
        return self._connection.run(Scan(self._connection, self._namespace, start, end).read(limit, fresh, keys_only))

    def count(self, start: bytes, end: bytes, *, fresh: bool) -> Reply[int]:
        return self._connection.run(Scan(self._connection, self._namespace, start, end).count(fresh))

    def deletable(self, start: bytes, end: bytes, limit: int) -> Reply[Found]:
        return self._connection.run(Scan(self._connection, self._namespace, start, end).deletable(limit))

    def commit(
        self, expected: Sequence[KeyRow], writes: Sequence[Write], look: tuple[bytes, bytes] | None = None
    ) -> Reply[Committed]:
        if self.companions.should_commit(writes):
            return carry(self.companions.commit(expected, writes), no_pause)
        return self._connection.run(self._writer.commit(expected, writes, look))

    def range_barrier(self, start: bytes, end: bytes, after: int, count: int) -> Reply[int]:
        return self._connection.run(self._range_barrier(start, end))

    def _range_barrier(self, start: bytes, end: bytes) -> Flow[int]:
        synced = yield from read_keys(self._connection, self._namespace, (), fresh=True, stamped=False)
        for watch in list(self._connection.watchers):
            if isinstance(watch, ZooKeeperWatch):
                watch.report_progress(start, end)
        return synced.revision

    def watch(self, start: bytes, end: bytes, after: int, feed: Feed) -> Callable[[], None]:
        watch = ZooKeeperWatch(self._connection, self._namespace, start, end, feed)
        self._connection.watchers.add(watch)
        if self._connection.is_over:
            watch.end()
        else:
            self.soon(watch.refresh)

        def stop() -> None:
            watch.stopped = True
            self._connection.remove_watcher(watch)

        return stop
