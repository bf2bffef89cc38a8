"""Turns guarded writes into transactions of ZooKeeper, and creates the directories that they need.

ZooKeeper checks only `dataVersion`, which restarts when a node is deleted and created again. So each
creation also writes a *generation* node, which many keys share, and guards check it too.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Sequence
from typing import Any, Final, final

from kazoo.exceptions import (
    AuthFailedError,
    BadVersionError,
    KazooException,
    NoAuthError,
    NodeExistsError,
    NoNodeError,
    RolledBackError,
    RuntimeInconsistency,
)
from kazoo.protocol.serialization import CheckVersion, Create, Delete, SetData
from kazoo.security import make_acl

from quorate.backends.ownership import OwnedKeys
from quorate.backends.service import Committed, KeyRow, Write
from quorate.backends.zookeeper.connection import SessionConnection
from quorate.backends.zookeeper.limits import WRITE_BYTES, check_transaction, session_bound, string_bytes
from quorate.backends.zookeeper.names import base_of, children_of, directory_of, path_of, row_of
from quorate.backends.zookeeper.namespace import Namespace
from quorate.backends.zookeeper.scan import TAG, TALLY, read_keys
from quorate.backends.zookeeper.wire import CreateContainer, EncodedTransaction, GetEphemerals
from quorate.client.flow import Flow
from quorate.errors import AccessDenied, ConfigError, LimitExceeded, QuorateError, Rejected

__all__ = ["Writer"]

EPHEMERAL_FLAG: Final = 1
CONTAINER_FLAG: Final = 4
DEPTH_MAX: Final = 1000
"""The maximum depth of a node. A server writes its snapshots recursively, so its stack limits the depth."""
NEIGHBORS: Final = make_acl("world", "anyone", read=True, create=True)
"""Added to the directories above a namespace, so that other users can create their own beside it."""
PLAIN_PATHS: Final = re.compile(r"/\.quorate/app/[^/]+/task-(index|times)/")
"""Matches the empty keys that lead to tasks. No condition names them, so they need no generation nodes.

Most keys that tasks create are of this kind, and would let most transactions of busy workers conflict by chance.
"""


@final
class Writer:
    """The writes of one session. Its flows run in the thread of the connection.

    ``acl`` is for new nodes. If it is empty, they inherit that of the namespace's root. ``main_id`` is the id of the
    session that owns the sentinel. It differs from the connection's own session only for a companion; see
    `companions.py`.
    """

    def __init__(self, connection: SessionConnection, namespace: Namespace, acl: list[Any], main_id: int) -> None:
        self._main_id = main_id
        self._connection = connection
        self._namespace = namespace
        self._acl = acl
        self._owned = OwnedKeys[str](session_bound(namespace.buffer_bytes))

    def _inherited_acl(self) -> Flow[list[Any]]:
        root = self._namespace.root or "/"
        try:
            acl, _ = yield self._connection.call("get_acls_async", root)
        except NoNodeError:
            raise ConfigError(f"acl=inherit copies the ACL of {root}, which does not exist; create it first") from None
        if any(entry.id.scheme == "digest" and entry.id.id.endswith(":x") for entry in acl):
            raise AccessDenied(f"ZooKeeper hides the ACL of {root} from this user; acl=inherit needs the admin right")
        return list(acl)

    def commit(
        self, expected: Sequence[KeyRow], writes: Sequence[Write], look: tuple[bytes, bytes] | None
    ) -> Flow[Committed]:
        """See :meth:`quorate.backends.service.Session.commit`."""
        check_transaction(sum(len(path_of(write.key)) + len(write.value or b"") + 100 for write in writes), WRITE_BYTES)
        self._acl = self._acl or (yield from self._inherited_acl())
        rows = {row.key: row for row in expected}
        known = {write.key: write.before for write in writes}  # corrected after errors
        while True:
            steps = list(self._steps(rows, writes, known))
            transaction = EncodedTransaction([operation for _, _, operation in steps])
            # Check again with the full size, which includes conditions, ACLs and generation nodes.
            check_transaction(transaction.size, self._namespace.buffer_bytes)
            yield from self._reserve_ephemeral_nodes(steps)
            if not self._connection.client.connected or self._connection.is_over:
                yield self._connection.call("sync_async", "/")  # raises the reason
                continue
            committing = self._connection.send(transaction)
            # This request follows at once, so its answer has the state after the transaction.
            listing = (
                None
                if look is None
                else self._connection.call("get_children_async", directory_of(base_of(*look)) or "/")
            )
            results = yield committing
            revision = self._connection.client.last_zxid
            wrong = [at for at, result in enumerate(results) if isinstance(result, KazooException)]
            if not wrong:
                break
            at = next(
                (at for at in wrong if not isinstance(results[at], (RolledBackError, RuntimeInconsistency))), wrong[0]
            )
            (purpose, key, operation), error = steps[at], results[at]
            if isinstance(error, (NoAuthError, AuthFailedError)):
                raise AccessDenied(f"ZooKeeper does not allow writing {operation.path}: {type(error).__name__}")
            if purpose == "generation" and isinstance(error, NoNodeError):
                yield from self._make_directory(operation.path.rpartition("/")[0])
                missing = [step.path for purpose, _, step in steps if purpose == "generation"]
                yield from self._make(*missing, container=False)
            elif purpose in ("create", "absent") and isinstance(error, NoNodeError):
                yield from self._make_directory(operation.path.rpartition("/")[0])
            elif not isinstance(error, (BadVersionError, NoNodeError, NodeExistsError)):
                raise Rejected(f"ZooKeeper refused to write {operation.path}: {type(error).__name__} {error}".rstrip())
            elif key in rows:
                return Committed(0)
            else:
                # The row was not read or has changed. It is not expected, so read it and try again.
                unread = [key, *(key for key, row in known.items() if row is None)]
                fetched = yield from read_keys(self._connection, self._namespace, unread, fresh=False, stamped=False)
                known.update((row.key, row) for row in fetched.rows)
        deleted = {key: operation.path for purpose, key, operation in steps if purpose == "delete"}
        self._owned.remove(deleted[write.key] for write in writes if write.key in deleted and not write.owned)
        done = self._committed(steps, results, writes, known, revision)
        self._namespace.revision = max(self._namespace.revision, done.revision)
        if look is None or listing is None:
            return done
        try:
            names = yield listing
        except QuorateError, KazooException:
            return done  # the transaction is committed even if this request failed
        keys = [key for key, _ in children_of(base_of(*look), names, *look)]
        alone = tuple(row for row in done.rows if row.exists and [row.key] == keys)
        return done._replace(seen=alone) if alone else done  # otherwise other rows would have to be read

    def _reserve_ephemeral_nodes(self, steps: Sequence[tuple[str, bytes, Any]]) -> Flow[None]:
        """Reserve room in the session for the ephemeral nodes that a transaction creates, or raise LimitExceeded."""
        sizes = {
            operation.path: string_bytes(operation.path)
            for purpose, _, operation in steps
            if purpose == "create" and operation.flags == EPHEMERAL_FLAG
        }
        if sizes and not self._owned.try_add(sizes):
            yield self._connection.call("sync_async", "/")
            yield from self._owned.recount_and_add(sizes, self._connection.client.last_zxid, self._list_owned)

    def _list_owned(self) -> Flow[list[str]]:
        return list((yield self._connection.send(GetEphemerals(), is_write=False)))

    def _steps(
        self, expected: dict[bytes, KeyRow], writes: Sequence[Write], known: dict[bytes, KeyRow | None]
    ) -> Iterator[tuple[str, bytes, Any]]:
        """Yield (purpose, key, operation) for each operation of the transaction."""
        written = {write.key for write in writes}
        checked = set()
        for row in expected.values():
            path = path_of(row.key)
            if row.exists and row.stamp is not None and not PLAIN_PATHS.search(path):
                generation = self._namespace.generation(path)
                if generation not in checked:  # if two stamps differ, the transaction fails and starts again
                    checked.add(generation)
                    yield "check", row.key, CheckVersion(generation, row.stamp)
            if row.key in written:
                continue
            if row.exists:
                yield "check", row.key, CheckVersion(path, row.version - 1)
            else:
                yield "absent", row.key, self._create(path, b"")
                yield "check", row.key, Delete(path, -1)
        generations = set()
        for write in writes:
            path = path_of(write.key)
            guard = expected.get(write.key)
            before = guard or known[write.key]
            version = guard.version - 1 if guard is not None else -1
            if write.value is None:
                if before is None or before.exists:
                    yield "delete", write.key, Delete(path, version)
                elif guard is not None:
                    yield "absent", write.key, self._create(path, b"")
                    yield "check", write.key, Delete(path, -1)
                continue
            exists = not write.owned if before is None else before.exists
            owner = self._main_id if write.owned else 0
            if exists and (before is None or before.session == owner):
                yield "set", write.key, SetData(path, write.value, version)
                continue
            if exists:
                yield "delete", write.key, Delete(path, version)  # because a node cannot change its owner
            yield "create", write.key, self._create(path, write.value, write.owned)
            if not (write.unique or PLAIN_PATHS.search(path)):
                generations.add(self._namespace.generation(path))
        for path in generations:
            yield "generation", b"", SetData(path, b"", -1)
            yield "generation", b"", SetData(path + TALLY, b"", -1)

    def _create(self, path: str, value: bytes, owned: bool = False) -> Any:
        return Create(path, value, [*self._acl, TAG], EPHEMERAL_FLAG if owned else 0)

    def _committed(
        self,
        steps: Sequence[tuple[str, bytes, Any]],
        results: Sequence[Any],
        writes: Sequence[Write],
        known: dict[bytes, KeyRow | None],
        revision: int,
    ) -> Committed:
        """Return the rows after the transaction."""
        stats = {operation.path: result for (_, _, operation), result in zip(steps, results, strict=True)}
        revision = next((stat.mzxid for stat in stats.values() if hasattr(stat, "mzxid")), revision)
        rows = []
        for write in writes:
            path = path_of(write.key)
            stat: Any = stats.get(path)
            if write.value is None:
                rows.append(KeyRow(write.key))
            elif hasattr(stat, "mzxid"):
                before = known[write.key]
                rows.append(row_of(write.key, write.value, stat, None if before is None else before.stamp))
            else:
                generation = stats.get(self._namespace.generation(path))
                stamp = getattr(generation, "version", None)  # the node may only have been checked
                owner = self._connection.id if write.owned else 0
                rows.append(KeyRow(write.key, write.value, revision, revision, 1, owner, stamp))
        return Committed(revision, tuple(rows))

    def _make_directory(self, path: str) -> Flow[None]:
        """Create a directory and its parents."""
        if (depth := path.count("/")) > DEPTH_MAX:
            raise LimitExceeded(
                f"a key on ZooKeeper may have {DEPTH_MAX:,} slashes, and this one has {depth:,}; use fewer"
            )
        missing = [path]
        while missing:
            try:
                yield from self._make(missing[-1], container=True)
            except NoNodeError:
                missing.append(missing[-1].rpartition("/")[0])
            else:
                missing.pop()

    def _make(self, *paths: str, container: bool) -> Flow[None]:
        """Create nodes unless they exist."""
        kind, flags = (CreateContainer, CONTAINER_FLAG) if container else (Create, 0)
        acl = [*self._acl, NEIGHBORS] if self._namespace.root.startswith(f"{paths[0]}/") else self._acl
        replies = [self._connection.send(kind(path, b"", acl, flags)) for path in paths if path]
        for reply in replies:
            with contextlib.suppress(NodeExistsError):
                yield reply
