"""Reads keys and ranges from ZooKeeper, which has no ranges: it lists directories, and then reads their nodes.

A node of another program can have the name of a key, such as "YWI=" in Base64. The deletion of a range must spare it,
so it checks the origin of each node:

- Our nodes have a *tag* in their ACL, an entry that grants nothing.
- Old data has no tags, but each creation has changed a generation node. A creation with a tag changes a *tally* beside
  it too, so their versions differ if and only if one of the keys that share it was created without a tag.
"""

from __future__ import annotations

import itertools
import logging
import re
from collections.abc import Callable, Sequence
from typing import Any, Final, final

from kazoo.exceptions import NoAuthError, NoNodeError
from kazoo.protocol.serialization import GetACL, GetData
from kazoo.security import make_acl

from quorate.backends.pages import FIRST_PAGE_ROWS, next_page_rows
from quorate.backends.reply import Reply, carry, no_pause
from quorate.backends.service import DELETE_ROWS, Found, KeyRow
from quorate.backends.zookeeper.connection import SessionConnection
from quorate.backends.zookeeper.listings import DECODED_NAMES_MAX, read_cached_keys
from quorate.backends.zookeeper.names import base_of, children_of, directory_of, generation_of, path_of, row_of
from quorate.backends.zookeeper.namespace import Namespace
from quorate.backends.zookeeper.wire import ListNames, MultiRead
from quorate.client.flow import Flow
from quorate.errors import AccessDenied

__all__ = ["PAGE_ROWS", "TAG", "TALLY", "WINDOW", "Scan", "node_of", "read_keys", "request_nodes"]

WINDOW: Final = 128
"""The maximum number of nodes that a range or watch reads at once. The renewals of the session wait behind them."""
READ_NODES_MAX: Final = 32
"""The maximum number of nodes that one request reads."""
BATCHED_PATHS: Final = re.compile(
    r"/\.quorate/(backend/generations|app/[^/]+/(live|incoming|reminders|search|task-(waiting|claims|lanes|index|times)))/"
)
"""Matches the nodes that are read in batches. They are small, except for incoming rows, which are paged by size.

Other nodes may be large, and are read one by one. A server builds the answer to each batch in memory, so a few readers
of large batches can exhaust its heap. The answer for a single node comes from a cache that all readers share.
"""
READ_OVERHEAD_BYTES: Final = 32
"""The bytes that each node adds to a batched request, besides its path."""
PAGE_ROWS: Final = 2500
"""See :attr:`quorate.backends.service.Service.page_rows`."""
TAG: Final = make_acl("world", "anyone")
TALLY: Final = ".t1"
"""The path of a tally is that of its generation node with this suffix."""

_log = logging.getLogger("quorate.backends")


def _is_behind(connection: SessionConnection, namespace: Namespace) -> bool:
    """Return whether another session of the client has written something that this one's server may not have."""
    return bool(connection.client.last_zxid < namespace.revision)


def request_nodes(connection: SessionConnection, namespace: Namespace, paths: Sequence[str]) -> list[Reply[Any]]:
    """Send the requests that read some nodes, in order. Each answer maps its paths to results for :func:`node_of`."""
    fitting = namespace.buffer_bytes // (max(map(len, paths), default=0) + READ_OVERHEAD_BYTES)
    count = max(min(fitting, READ_NODES_MAX), 1)
    replies: list[Reply[Any]] = []
    for share_requests, group in itertools.groupby(paths, lambda path: bool(BATCHED_PATHS.search(path))):
        part = list(group)
        if share_requests:
            replies += [connection.read(MultiRead(part[at : at + count])) for at in range(0, len(part), count)]
        else:
            replies += [carry(_read_node(connection, path), no_pause) for path in part]
    return replies


def _read_node(connection: SessionConnection, path: str) -> Flow[dict[str, Any]]:
    """Read one node, and return the answer in the form of :class:`MultiRead`."""
    try:
        return {path: (yield connection.read(GetData(path, None)))}
    except NoNodeError:
        return {path: NoNodeError()}
    except AccessDenied:
        return {path: NoAuthError()}


def node_of(result: tuple[bytes, Any] | Exception) -> tuple[bytes, Any] | None:
    """Return the value and the status of a node, or None if it does not exist. Raise any other error of its read."""
    if not isinstance(result, Exception):
        return result
    if isinstance(result, NoNodeError):
        return None
    if isinstance(result, NoAuthError):
        raise AccessDenied("ZooKeeper refused the request: NoAuthError; check user and password")
    raise result


def read_keys(
    connection: SessionConnection, namespace: Namespace, keys: Sequence[bytes], *, fresh: bool, stamped: bool
) -> Flow[Found]:
    """See :meth:`quorate.backends.service.Session.get`. It runs in the thread of the connection."""
    fresh = fresh or _is_behind(connection, namespace)
    # Send everything at once. ZooKeeper answers the requests of a session in order.
    asked = [connection.call("sync_async", "/")] if fresh or not keys else []
    paths = [path_of(key) for key in keys]
    generations = {path: namespace.generation(path) for path in paths if stamped}
    # Read the generations first, so that a guard fails if a node is created again in between.
    replies = request_nodes(connection, namespace, [*set(generations.values()), *paths])
    for reply in asked:
        yield reply
    results: dict[str, Any] = {}
    revision = 0
    for reply in replies:
        results.update((yield reply))
        revision = revision or connection.client.last_zxid
    rows = []
    for key, path in zip(keys, paths, strict=True):
        if (node := node_of(results[path])) is None:
            rows.append(KeyRow(key))
        else:
            generation = node_of(results[generations[path]]) if stamped else None
            rows.append(row_of(key, *node, None if generation is None else generation[1].version))
    return Found(rows, revision or connection.client.last_zxid)


@final
class Scan:
    """One read of a range. Its flows run in the thread of the connection."""

    def __init__(self, connection: SessionConnection, namespace: Namespace, start: bytes, end: bytes) -> None:
        self._connection = connection
        self._namespace = namespace
        self._start = start
        self._end = end
        self._base = base_of(start, end)
        self._revision = 0  # the revision of the first answer
        self._generations: dict[str, tuple[Any, bool]] = {}

    def read(self, limit: int, fresh: bool, keys_only: bool) -> Flow[Found]:
        """See :meth:`quorate.backends.service.Session.range`."""
        keys = yield from self._keys(fresh, limit)
        if keys_only:
            return Found([KeyRow(key) for key in keys[: limit or None]], self._revision, 0 < limit < len(keys))
        rows: list[KeyRow] = []
        count = FIRST_PAGE_ROWS
        while window := _take(keys, min(limit - len(rows), count) if limit else count):
            page = yield from self._read_rows({path_of(key): key for key in window})
            rows += page
            count = next_page_rows(len(window), sum(len(row.value) for row in page), WINDOW)
        return Found(rows, self._revision, bool(keys))

    def _read_rows(self, keys: dict[str, bytes]) -> Flow[list[KeyRow]]:
        """Return the rows of those nodes that still exist and can be read."""
        rows = []
        for reply in request_nodes(self._connection, self._namespace, list(keys)):
            for path, result in (yield reply).items():
                if isinstance(result, NoAuthError):
                    self._namespace.skip_protected(path, directory_of(self._base) or "/")
                elif node := node_of(result):
                    rows.append(row_of(keys[path], *node, None))
        return rows

    def count(self, fresh: bool) -> Flow[int]:
        """Return the number of keys."""
        return len((yield from self._keys(fresh)))

    def deletable(self, limit: int) -> Flow[Found]:
        """See :meth:`quorate.backends.service.Session.deletable`."""
        keys = yield from self._keys(True)
        if len(keys) > DELETE_ROWS:  # it takes several commands anyway
            limit = min(limit, PAGE_ROWS)
        rows: list[KeyRow] = []
        spared = []
        while window := _take(keys, limit - len(rows) if limit else WINDOW):
            paths = [path_of(key) for key in window]
            for at, (acl, stat) in (yield from self._ask(GetACL, paths)):
                if not stat.numChildren and (TAG in acl or (yield from self._is_untagged_key(paths[at], stat))):
                    rows.append(row_of(window[at], b"", stat, None))
                else:
                    spared.append(paths[at])
        if spared:
            _log.warning(
                "delete_range spares %d nodes that Quorate has not created, such as %s", len(spared), spared[0]
            )
        return Found(rows, self._revision, bool(keys))

    def _keys(self, fresh: bool, page_rows: int = 0) -> Flow[list[bytes]]:
        """List the keys of the range in order. The caller is going to read the first ``page_rows``."""
        fresh = fresh or _is_behind(self._connection, self._namespace)
        synced = self._connection.call("sync_async", "/") if fresh else None  # later requests wait for it
        cached = yield from read_cached_keys(self._connection, self._start, self._end, page_rows)
        directories, keys = ([self._base], []) if cached is None else ([], cached.keys)
        self._revision = 0 if cached is None else cached.revision
        while window := _take(directories, WINDOW):
            paths = [directory_of(parts) or "/" for parts in window]
            for at, listed in (yield from self._ask(lambda path: ListNames(path, None), paths)):
                self._namespace.check_listing(paths[at], listed)
                names = self._prefilter_names(paths[at], listed)
                for first in range(0, len(names), DECODED_NAMES_MAX):
                    if first:  # let this thread handle a renewal
                        yield self._connection.call("sync_async", "/")
                    part = names[first : first + DECODED_NAMES_MAX]
                    for key, is_directory in children_of(window[at], part, self._start, self._end):
                        if is_directory:
                            directories.append([*window[at], key])
                        else:
                            keys.append(key)
        if synced is not None:
            yield synced
        return sorted(keys) if cached is None else keys

    def _prefilter_names(self, directory: str, names: list[str]) -> list[str]:
        """Drop most names that are outside the range, without the much slower step of decoding them."""
        pairs = zip(self._start, self._end, strict=False)
        common = bytes(byte for byte, _ in itertools.takewhile(lambda pair: pair[0] == pair[1], pairs))
        parent, _, leaf = path_of(common).rpartition("/")
        if parent != directory:
            return names
        prefix = leaf.removesuffix("=")
        return [name for name in names if name.startswith(prefix) or name[-1] != "="]

    def _ask(self, request: Callable[[str], Any], paths: Sequence[str]) -> Flow[list[tuple[int, Any]]]:
        """Send a request for each path. Return the position and the answer of each node that can be read."""
        answers = []
        for at, reply in enumerate([self._connection.read(request(path)) for path in paths]):
            try:
                answers.append((at, (yield reply)))
            except NoNodeError:
                pass
            except AccessDenied:
                self._namespace.skip_protected(paths[at], directory_of(self._base) or "/")
            self._revision = self._revision or self._connection.client.last_zxid
        return answers

    def _is_untagged_key(self, path: str, stat: Any) -> Flow[bool]:
        """Return whether Quorate may have created a node without a tag, or an operator may have replaced its tag."""
        if "/.quorate/" in path:
            return True
        # The client that created it may have had any directory above it as its prefix.
        for root in (self._namespace.root, *(path[:at] for at, character in enumerate(path) if character == "/")):
            generation, has_untagged = yield from self._generation(generation_of(root, path))
            if generation and generation.czxid < stat.czxid <= generation.mzxid and (has_untagged or stat.aversion):
                return True
        return False

    def _generation(self, path: str) -> Flow[tuple[Any, bool]]:
        """Return the status of a generation node, and whether a creation without a tag has changed it."""
        while path not in self._generations:
            replies = [self._connection.call("exists_async", node) for node in (path + TALLY, path, path + TALLY)]
            try:
                tally, stat, tally_after = (yield replies[0]), (yield replies[1]), (yield replies[2])
            except AccessDenied:
                tally = stat = tally_after = None
            if tally == tally_after:
                self._generations[path] = stat, bool(stat and stat.version != (tally.version if tally else 0))
        return self._generations[path]


def _take(items: list[Any], count: int) -> list[Any]:
    """Remove and return the first items: ``count`` of them, but at most a window."""
    front = items[: min(count, WINDOW)]
    del items[: len(front)]
    return front
