"""Follows a range of keys in ZooKeeper, whose watches report only that a node has changed."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Protocol, final

from quorate.backends.reply import Reply, carry
from quorate.backends.service import Feed, Row
from quorate.backends.zookeeper_names import base_of, children_of, directory_of, path_of, row_of
from quorate.client.flow import Flow
from quorate.engine.slot import Slot
from quorate.errors import ConfigError, QuorateError, SessionLost

try:
    from kazoo.exceptions import NoNodeError
    from kazoo.protocol.states import EventType, WatchedEvent
except ImportError as error:
    raise ConfigError("ZooKeeper needs the package kazoo: pip install 'kazoo>=2.11'") from error

__all__ = ["Watch", "no_pause"]

_log = logging.getLogger("quorate.backends")


class WatchingSession(Protocol):
    """The part of a session that watches use."""

    @property
    def client(self) -> Any:
        """The client of kazoo."""

    def call(self, method: str, *arguments: Any, **options: Any) -> Reply[Any]:
        """Send a request of kazoo."""

    def handle_event(self, event: WatchedEvent) -> None:
        """Pass an event to all watches."""


@final
class Watch:
    """Follows a range. It lists the directories and reads the nodes with watches, and reads again what has changed.

    ZooKeeper reports a change before it sends any newer answer. So if no change was reported while everything was read,
    the rows are those at the time of the last answer.
    """

    def __init__(self, session: WatchingSession, start: bytes, end: bytes, feed: Feed) -> None:
        self.stopped = False
        self._session = session
        self._start = start
        self._end = end
        self._key = start if end == start + b"\0" else None
        self._feed = feed
        self._lists: dict[str, tuple[list[str], int]] = {}  # children and last change of each directory
        self._rows: dict[str, Row] = {}
        self._deleted: list[str] = []  # nodes that were listed, but deleted before they were read
        self._armed: set[str] = set()  # nodes and directories with a watch, or with a request for one
        self._idle = Slot(True)
        self._stale = True

    def handle_event(self, event: WatchedEvent) -> None:
        """Handle a change, or the loss of the connection, which ends all watches."""
        if event.type == EventType.NONE:
            self._lists.clear()
            self._rows.clear()
            self._armed.clear()
            self._stale = True
            return  # the session calls refresh() when it is connected again
        if event.path not in self._armed:
            return
        self._armed.discard(event.path)
        self._lists.pop(event.path, None)
        row = self._rows.pop(event.path, None)
        if self._key is not None and event.type == EventType.DELETED and not self.stopped:
            revision = self._session.client.last_zxid + 1  # the deletion may be later; its revision is not known yet
            self._feed.changed([Row(self._key, b"" if row is None else row.value, 0, revision)], revision)
            if isinstance(self._feed, Reply) and self._feed.done:
                return  # the caller wanted only the first change
        self.refresh()

    def refresh(self) -> None:
        """Read everything that is missing or has changed."""
        self._stale = True
        self._refresh_if_stale()

    def _refresh_if_stale(self) -> None:
        if self._stale and not self.stopped and self._idle.take():
            self._stale = False
            carry(self._read(), no_pause).then(self._finish_reading)

    def _finish_reading(self, done: Reply[None]) -> None:
        self._idle.put(True)
        if isinstance(done.error, SessionLost):
            self.end()
        elif done.error is not None and not isinstance(done.error, QuorateError):
            _log.error("a range could not be watched", exc_info=done.error)
        else:
            self._refresh_if_stale()

    def _read(self) -> Flow[None]:
        if self._key is not None:
            yield from self._read_key(self._key)
            return
        while True:
            missing, nodes = self._missing()
            if not missing:
                break
            replies = [(path, kind, self._request(path, kind)) for path, kind in missing]
            for path, kind, reply in replies:
                yield from self._store_answer(path, kind, reply)
        if self._stale:
            return  # something changed while it was read
        rows = [self._rows[path] for path in nodes if self._rows[path].exists]
        since = max([row.mod_revision for row in rows] + [changed for _, changed in self._lists.values()], default=0)
        revision = self._session.client.last_zxid
        if not self.stopped:
            self._feed.reset(sorted(rows, key=lambda row: row.key), revision, min(since, revision))

    def _missing(self) -> tuple[list[tuple[str, bytes | None]], list[str]]:
        """Return directories (with None) and nodes (with their keys) to read, and all nodes of the range."""
        missing: list[tuple[str, bytes | None]] = []
        nodes = []
        directories = [base_of(self._start, self._end)]
        while directories:
            parts = directories.pop()
            path = directory_of(parts) or "/"
            if path not in self._lists:
                missing.append((path, None))
                continue
            for key, below in children_of(parts, self._lists[path][0], self._start, self._end):
                if below:
                    directories.append([*parts, key])
                    continue
                node = path_of(key)
                nodes.append(node)
                if node not in self._rows:
                    missing.append((node, key))
        return missing, nodes

    def _request(self, path: str, key: bytes | None) -> Reply[Any]:
        session = self._session
        self._armed.add(path)
        if key is None:
            return session.call("get_children_async", path, watch=session.handle_event, include_data=True)
        return session.call("get_async", path, watch=session.handle_event)

    def _store_answer(self, path: str, key: bytes | None, reply: Reply[Any]) -> Flow[None]:
        try:
            found, stat = yield reply
        except NoNodeError:
            if key is not None:
                # Its directory has changed and will be listed again. The node may exist again by then.
                self._rows[path] = Row(key)
                self._deleted.append(path)
                return
            # The directory does not exist yet. This watch reports its creation.
            exists = yield self._session.call("exists_async", path, watch=self._session.handle_event)
            if exists is None and path in self._armed:
                self._lists[path] = ([], 0)
        else:
            if path not in self._armed:
                return  # it has changed since then and will be read again
            if key is None:
                self._lists[path] = (found, stat.pzxid)
                while self._deleted:
                    self._rows.pop(self._deleted.pop(), None)
            else:
                self._rows[path] = row_of(key, found, stat, None)

    def _read_key(self, key: bytes) -> Flow[None]:
        path = path_of(key)
        session = self._session
        self._armed.add(path)
        try:
            value, stat = yield session.call("get_async", path, watch=session.handle_event)
        except NoNodeError:
            exists = session.call("exists_async", path, watch=session.handle_event)  # reports its creation
            parent = session.call("exists_async", path.rpartition("/")[0] or "/")
            there = yield exists
            above = yield parent
            if there is not None:  # it was created in between
                self._stale = True
                return
            self._rows[path] = Row(key)
            rows, since = [], session.client.last_zxid if above is None else above.pzxid
        else:
            row = self._rows[path] = row_of(key, value, stat, None)
            rows, since = [row], row.mod_revision
        if not self.stopped and path in self._armed:
            revision = session.client.last_zxid
            self._feed.reset(rows, revision, min(since, revision))

    def end(self) -> None:
        """End the watch because the session has ended."""
        if not self.stopped:
            self.stopped = True
            self._feed.ended()


def no_pause(seconds: float, call: Callable[[], Any]) -> None:
    raise AssertionError("these flows never pause")
