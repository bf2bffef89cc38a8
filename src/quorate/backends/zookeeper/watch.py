"""Follows a range of keys in ZooKeeper, whose watches report only that a node has changed.

An ordinary watch fires once, and that of a directory does not say which child is new. So each change costs a request,
and each new key a listing. That is too slow for the thousands of claims of an app. A directory of an app therefore gets
one *persistent* watch, which names each changed child, and changed claims are read together.

Other directories keep ordinary watches. A persistent one would also report all changes of other programs below it, and
newer servers do not report the nodes that the user may not read, which a recipe must not overlook.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
from collections.abc import Callable
from typing import Any, final

from kazoo.exceptions import MarshallingError, NoAuthError, NoNodeError, UnimplementedError
from kazoo.protocol.states import EventType, WatchedEvent

from quorate.backends.pages import FIRST_PAGE_ROWS, next_page_rows
from quorate.backends.reply import Reply, carry, no_pause
from quorate.backends.service import Feed, KeyRow
from quorate.backends.zookeeper.connection import SessionConnection
from quorate.backends.zookeeper.names import base_of, children_of, directory_of, path_of, row_of
from quorate.backends.zookeeper.namespace import Namespace
from quorate.backends.zookeeper.scan import WINDOW, node_of, request_nodes
from quorate.client.flow import Flow
from quorate.engine.slot import Slot
from quorate.errors import AccessDenied, Indeterminate, NoQuorum, QuorateError, Rejected, SessionLost

__all__ = ["ZooKeeperWatch"]

_log = logging.getLogger("quorate.backends")


def _is_directory_of_app(parts: list[bytes]) -> bool:
    """Return whether a directory belongs to an app, like `.quorate/app/shop/live`.

    Such a directory has no subdirectories; see `names.py`.
    """
    return parts[-4:-2] == [b".quorate", b"app"]


@final
class ZooKeeperWatch:
    """Follows a range. It lists the directories and reads the nodes with watches, and reads again what has changed.

    ZooKeeper reports a change before it sends any newer answer. So if no change was reported while everything was read,
    the rows are those at the time of the last answer.
    """

    def __init__(
        self, connection: SessionConnection, namespace: Namespace, start: bytes, end: bytes, feed: Feed
    ) -> None:
        self.stopped = False
        self._connection = connection
        self._start = start
        self._end = end
        self._key = start if end == start + b"\0" else None
        self._feed = feed
        self._namespace = namespace
        self._parts = base_of(start, end)
        self._base = directory_of(self._parts) or "/"
        self._idle = Slot(True)
        self._stale = True
        self._is_progress_due = False
        self._start_over()

    def _start_over(self) -> None:
        # Each of these nodes has a watch, is unread, or is being read.
        self._keys: dict[str, bytes] = {} if self._key is None else {path_of(self._key): self._key}
        self._directories: dict[str, list[bytes]] = {self._base: self._parts} if self._key is None else {}
        self._unread = {*self._keys, *self._directories}
        self._names: dict[str, set[str]] = {}  # the children of each directory that are already followed
        self._persistent_watches: dict[str, list[bytes]] = {}  # the directories that have persistent watches
        self._unread_leaves: dict[str, bytes] = {}  # the unread keys in those directories, by path
        self._rows: dict[bytes, KeyRow] = {}
        self._changed: set[bytes] | None = None  # keys to report to the feed; None means all
        self._since = 0  # the revision of the last change

    def handle_event(self, event: WatchedEvent) -> None:
        """Handle a change, or the loss of the connection, which ends all watches."""
        if event.type == EventType.NONE:
            self._start_over()
            return  # the session calls refresh() when it is connected again
        directory, _, name = event.path.rpartition("/")
        if directory in self._persistent_watches:
            if event.path not in self._unread_leaves:
                self._mark_leaf_unread(directory, name)
                self._connection.after_events(self.refresh)
            return
        if event.path in self._unread or not (event.path in self._keys or event.path in self._directories):
            return
        self._unread.add(event.path)
        if self._key in self._rows and event.type == EventType.DELETED and not self.stopped:
            revision = self._connection.client.last_zxid + 1  # the deletion may be later; its revision is not known yet
            self._feed.changed([KeyRow(self._key, self._rows.pop(self._key).value, 0, revision)], revision)
            if isinstance(self._feed, Reply) and self._feed.done:
                return  # the caller wanted only the first change
        self.refresh()

    def paths(self) -> list[str]:
        """Return the paths of the watched nodes."""
        return [*self._keys, *self._directories]

    def refresh(self) -> None:
        """Read everything that is missing or has changed."""
        self._stale = True
        self._refresh_if_stale()

    def report_progress(self, start: bytes, end: bytes) -> None:
        """If this watch follows that range, pass the latest revision to the feed, even if nothing has changed."""
        if (start, end) == (self._start, self._end):
            self._is_progress_due = True
            self.refresh()

    def _refresh_if_stale(self) -> None:
        if self._stale and not self.stopped and self._idle.take():
            self._stale = False
            carry(self._read_range() if self._key is None else self._read_key(self._key), no_pause).then(
                self._finish_reading
            )

    def _finish_reading(self, done: Reply[None]) -> None:
        if isinstance(done.error, (NoQuorum, Indeterminate)):
            self._start_over()
        elif isinstance(done.error, QuorateError):
            self.end(None if isinstance(done.error, SessionLost) else done.error)
        elif done.error is not None:
            _log.error("a range could not be watched", exc_info=done.error)
            self.end(Rejected(f"ZooKeeper refused the watch: {done.error!r}"))
        if self.stopped:  # the last reads may have set watches
            self._connection.remove_watcher(self)
        self._idle.put(True)
        self._refresh_if_stale()

    def _read_range(self) -> Flow[None]:
        count = FIRST_PAGE_ROWS
        while (self._unread or self._unread_leaves) and not self.stopped:
            keys = yield from (self._read_nodes(count) if self._unread else self._read_leaves(count))
            size = sum(len(self._rows[key].value) for key in keys if key in self._rows)
            count = next_page_rows(len(keys), size, WINDOW)
        if self.stopped:
            return
        revision = self._connection.client.last_zxid
        changed, self._changed = self._changed, set()
        is_progress_due, self._is_progress_due = self._is_progress_due, False
        if changed is None:
            self._feed.reset([self._rows[key] for key in sorted(self._rows)], revision, min(self._since, revision))
        elif changed or is_progress_due:
            self._feed.changed(
                [self._rows.get(key) or KeyRow(key, b"", 0, revision) for key in sorted(changed)], revision
            )

    def _read_nodes(self, count: int) -> Flow[list[bytes]]:
        """Read some unread nodes, and watch them. Return the keys among them."""
        paths = [self._unread.pop() for _ in range(min(len(self._unread), count))]
        for path in paths:
            parts = self._directories.get(path, [])
            if _is_directory_of_app(parts) and path not in self._persistent_watches:
                # Fall back to an ordinary watch if this fails. A server with `WatchManagerOptimized` has no persistent
                # watches, and the listing below reports missing rights.
                with contextlib.suppress(MarshallingError, UnimplementedError, AccessDenied):
                    yield self._connection.watch_children(path, self)
                    self._persistent_watches[path] = parts
        for path, reply in [(path, self._request(path)) for path in paths]:
            yield from self._store_answer(path, reply)
        return [self._keys[path] for path in paths if path in self._keys]

    def _mark_leaf_unread(self, directory: str, name: str) -> None:
        for key, is_directory in children_of(self._persistent_watches[directory], [name], self._start, self._end):
            if not is_directory:
                self._unread_leaves[f"{directory}/{name}"] = key

    def _read_leaves(self, count: int) -> Flow[list[bytes]]:
        """Read some changed keys below persistent watches, and return them."""
        keys = dict(itertools.islice(self._unread_leaves.items(), count))
        for reply in request_nodes(self._connection, self._namespace, list(keys)):
            for path, result in (yield reply).items():
                self._unread_leaves.pop(path, None)  # the answer includes each change that was reported before it
                key = keys[path]
                if isinstance(result, NoAuthError) and key not in self._rows:
                    self._namespace.skip_protected(path, self._base)
                elif node := node_of(result):
                    self._rows[key] = row_of(key, *node, None)
                    self._since = max(self._since, self._rows[key].mod_revision)
                else:
                    self._rows.pop(key, None)
                    self._since = self._connection.client.last_zxid  # the revision of a deletion is not known
                if self._changed is not None:
                    self._changed.add(key)
        return list(keys.values())

    def _ordinary_watch(self, path: str) -> Callable[[WatchedEvent], None] | None:
        return None if path in self._persistent_watches else self._connection.handle_event

    def _request(self, path: str) -> Reply[Any]:
        connection = self._connection
        if path in self._directories:
            return connection.call("get_children_async", path, watch=self._ordinary_watch(path), include_data=True)
        return connection.call("get_async", path, watch=connection.handle_event)

    def _store_answer(self, path: str, reply: Reply[Any]) -> Flow[None]:
        key = self._keys.get(path)
        try:
            content, stat = yield reply
        except AccessDenied:
            if key in self._rows or path in self._names:
                raise  # it was readable before, so changes would be missed
            self._namespace.skip_protected(path, self._base)
            self._forget(path)
            return
        except NoNodeError:
            if path != self._base:
                # The node has no watch now. If it is created again, only the listing of its directory shows that.
                self._unread.update(self._forget(path))
            else:
                self._names.pop(path, None)
                if (yield self._connection.call("exists_async", path, watch=self._ordinary_watch(path))):
                    self._unread.add(path)
                self._since = max(self._since, (yield from self._absent_since(path)))
        else:
            self._since = max(self._since, stat.pzxid if key is None else stat.mzxid)
            if path in self._persistent_watches:
                for name in content:
                    self._mark_leaf_unread(path, name)
            elif key is None:
                self._store_children(path, set(content))
            else:
                self._rows[key] = row_of(key, content, stat, None)
        if key is not None and self._changed is not None:
            self._changed.add(key)

    def _absent_since(self, path: str) -> Flow[int]:
        """Return a revision since which a node has been absent. Its directories may have been deleted with it."""
        stat = None
        with contextlib.suppress(AccessDenied):
            while stat is None:
                path = path.rpartition("/")[0]
                stat = yield self._connection.call("exists_async", path or "/")
        return int(self._connection.client.last_zxid if stat is None else stat.pzxid)

    def _store_children(self, path: str, names: set[str]) -> None:
        """Follow the new children of a directory. Deleted ones are reported by their own watches."""
        parts = self._directories[path]
        for key, is_directory in children_of(parts, names - self._names.get(path, set()), self._start, self._end):
            if is_directory:
                child = directory_of([*parts, key])
                self._directories[child] = [*parts, key]
            else:
                child = path_of(key)
                self._keys[child] = key
            self._unread.add(child)
        self._names[path] = names

    def _forget(self, path: str) -> list[str]:
        """Stop following a node until it is listed again. Return its directory if the last listing had the node."""
        self._unread.discard(path)
        self._directories.pop(path, None)
        self._persistent_watches.pop(path, None)
        self._names.pop(path, None)
        if path in self._keys:
            self._rows.pop(self._keys.pop(path), None)
        directory, _, name = path.rpartition("/")
        names = self._names.get(directory or "/", set())
        if name not in names:
            return []
        names.remove(name)
        return [directory or "/"]

    def _read_key(self, key: bytes) -> Flow[None]:
        path = path_of(key)
        connection = self._connection
        self._unread.clear()
        try:
            value, stat = yield self._request(path)
        except NoNodeError:
            if (yield connection.call("exists_async", path, watch=connection.handle_event)):  # it reports the creation
                self._stale = True  # it was created in between
                return
            self._rows, since = {}, (yield from self._absent_since(path))
        else:
            self._rows, since = {key: row_of(key, value, stat, None)}, stat.mzxid
        if not self.stopped and not self._unread:
            revision = connection.client.last_zxid
            self._feed.reset(list(self._rows.values()), revision, min(since, revision))

    def end(self, refusal: QuorateError | None = None) -> None:
        """End the watch after an error or the end of the session, and report it to the feed."""
        if not self.stopped:
            self.stopped = True
            self._feed.ended(refusal)
