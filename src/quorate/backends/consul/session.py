"""Reads, transactions and watches in one session of Consul.

Revisions are Consul's indexes: `CreateIndex` and `ModifyIndex` of a key. Consul ignores a write of an equal value, so
that the put would have no new revision. So each write also changes the *flags* of the key.
"""

from __future__ import annotations

import base64
import itertools
import secrets
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, final

from quorate.backends.consul.guard import Guard
from quorate.backends.consul.leases import Lease
from quorate.backends.consul.names import name_of, names_of, row_of, rows_of
from quorate.backends.consul.reader import KeyReader
from quorate.backends.consul.watch import ConsulWatch
from quorate.backends.consul.wire import OPERATIONS_MAX, Agents
from quorate.backends.reply import Reply, carry, failed, no_pause
from quorate.backends.service import Committed, Feed, Found, KeyReserved, KeyRow, Listing, Write
from quorate.client.flow import Flow
from quorate.errors import AccessDenied, Indeterminate, LimitExceeded, Rejected, SessionLost, having_done

__all__ = ["ConsulSession"]


def _check_size(operations: int) -> None:
    if operations > OPERATIONS_MAX:
        raise LimitExceeded(
            f"Consul allows {OPERATIONS_MAX} operations in one transaction, and this one needs at least {operations}; "
            "write fewer keys at once"
        )


def _session_over() -> SessionLost:
    return SessionLost("the Consul session has ended", outcome=Indeterminate("it may have been applied"))


@final
class ConsulSession:
    """See :class:`~quorate.backends.service.Session` and :class:`~quorate.backends.service.MarkingSession`."""

    expects_by_revision: Final = True

    def __init__(self, lease: Lease, guard: Guard, agents: Agents, reader: KeyReader) -> None:
        self.id: Final = lease.id
        self.ttl: Final = lease.ttl
        self.soon: Final = agents.soon
        self.close: Final = lease.close
        self.forget_keys: Final = guard.forget_keys
        self.watches: Final[set[ConsulWatch]] = set()
        self._lease = lease
        self._guard = guard
        self._agents = agents
        self._reader = reader
        # Each write gets a new `Flags` value. The random start makes it almost certain to differ from the key's current
        # one.
        self._flags = itertools.count(secrets.randbits(62))
        self._accepts_watches = True
        lease.ended.then(lambda _: self.end_watches())

    @property
    def deadline(self) -> float:
        return min(self._lease.deadline, self._guard.deadline)

    def _run[T](self, flow: Flow[T]) -> Reply[T]:
        return failed(_session_over()) if self._lease.is_over else carry(flow, no_pause)

    # Reading

    def get(self, keys: Sequence[bytes], *, fresh: bool, stamped: bool = False) -> Reply[Found]:
        return self._run(self._reader.get_batched(keys, fresh))

    def range(self, start: bytes, end: bytes, *, limit: int, fresh: bool, keys_only: bool = False) -> Reply[Found]:
        return self._run(self._reader.range(start, end, limit, fresh, keys_only))

    def list_keys(self, prefix: bytes, separator: bytes) -> Reply[Listing]:
        return self._run(self._reader.list_keys(prefix, separator))

    def get_existing(self, keys: Sequence[bytes]) -> Reply[list[KeyRow]]:
        return self._run(self._reader.get_existing(keys))

    def deletable(self, start: bytes, end: bytes, limit: int) -> Reply[Found]:
        # Keys are deleted one by one, because blocking queries for a part of a deleted tree may not wake up.
        return self.range(start, end, limit=limit, fresh=True, keys_only=True)

    # Writing

    def commit(
        self, expected: Sequence[KeyRow], writes: Sequence[Write], look: tuple[bytes, bytes] | None = None
    ) -> Reply[Committed]:
        return self._run(self._commit({row.key: row for row in expected}, writes, look))

    def remove_marker(self, marker: KeyRow, session: int, *, was_held: bool) -> Reply[bool]:
        return self._run(self._guard.remove_marker(marker, session, was_held))

    def _commit(
        self, guards: dict[bytes, KeyRow], writes: Sequence[Write], look: tuple[bytes, bytes] | None = None
    ) -> Flow[Committed]:
        known: dict[bytes, KeyRow] = {}  # rows that were read after Consul refused a write without a guard
        _check_size(len(writes))
        names = yield from self._reader.names([*guards, *(write.key for write in writes)])
        markers = yield from self._guard.prepare(writes)
        while True:
            operations = [*self._operations(guards, writes, known, names), *markers]
            if look is not None:
                operations.append((look[0], {"Verb": "get-tree", "Key": name_of(look[0])}))
            _check_size(len(operations))
            if self._lease.is_over:
                raise _session_over()
            answer = yield self._agents.ask("PUT", "/v1/txn", [{"KV": operation} for _, operation in operations])
            if answer.status == 200:
                break
            for error in answer.body["Errors"]:
                key, reason = operations[error["OpIndex"]][0], error["What"]
                if "invalid session" in reason:
                    raise SessionLost("Consul has ended the session")
                if "ermission denied" in reason:
                    raise AccessDenied(f"Consul says: {reason}; check the token of the URL, and its policies")
                if reason.endswith("due to lock delay"):
                    raise KeyReserved(
                        f"the key {name_of(key)!r} belonged to a session that was lost, and stays reserved for one "
                        "lease of that session; try again later"
                    )
                if key in guards:
                    return Committed(0)
                if "held" not in reason:
                    raise Rejected(f"Consul says: {reason}")
                (known[key],) = (yield from self._reader.get([key], fresh=True)).rows
        self._guard.committed(writes)
        results = [result["KV"] for result in answer.body["Results"] or ()]
        written = {item["Key"]: item for item in results}
        # The results of the range come last and replace those of the writes.
        seen = None if look is None else tuple(rows_of(written.values(), *look))
        rows = []
        for write in writes:
            if write.value is None:
                rows.append(KeyRow(write.key))
                continue
            row = row_of(write.key, write.value, written[(names.get(write.key) or names_of(write.key))[0]])
            if row.session and not write.owned:
                # The key was written without a read and still belongs to a session. Write it again without one.
                with having_done("the write was applied"):
                    again = yield from self._commit({row.key: row}, [write])
                row = again.rows[0] if again.revision else row
            rows.append(row)
        return Committed(max((item["ModifyIndex"] for item in results), default=0), tuple(rows), seen)

    def _operations(
        self,
        guards: dict[bytes, KeyRow],
        writes: Sequence[Write],
        known: dict[bytes, KeyRow],
        names: dict[bytes, list[str]],
    ) -> Iterator[tuple[bytes, dict[str, Any]]]:
        """Yield the operations of a transaction with their keys."""

        def operation(key: bytes, verb: str, **more: Any) -> tuple[bytes, dict[str, Any]]:
            return key, {"Verb": verb, "Key": names[key][0] if key in names else name_of(key), **more}

        def check(row: KeyRow) -> tuple[bytes, dict[str, Any]]:
            if row.exists:
                return operation(row.key, "check-index", Index=row.mod_revision)
            return operation(row.key, "check-not-exists")

        written = {write.key for write in writes}
        for row in guards.values():
            if row.key not in written:
                yield check(row)
        for write in writes:
            guard = guards.get(write.key)
            before = guard or known.get(write.key) or KeyRow(write.key)
            if write.value is None:
                if guard is not None:
                    yield check(guard)
                if before.exists or guard is None:
                    for name in names.get(write.key) or [name_of(write.key)]:
                        yield operation(write.key, "delete", Key=name)
                continue
            data = {"Value": base64.b64encode(write.value).decode(), "Flags": next(self._flags)}
            keeps_owner = before.session == (self.id if write.owned else 0)
            if guard is not None and keeps_owner:
                yield operation(write.key, "cas", Index=before.mod_revision, **data)
                continue
            if guard is not None:
                yield check(guard)
            if write.owned:
                if before.session not in (0, self.id):
                    yield operation(write.key, "delete")  # only its owner could release it
                yield operation(write.key, "lock", Session=self._lease.name, **data)
            elif before.session:
                yield operation(write.key, "unlock", Session=before.stamp, **data)
            else:
                yield operation(write.key, "set", **data)

    # Watching

    def range_barrier(self, start: bytes, end: bytes, after: int, count: int) -> Reply[int]:
        return self._run(self._range_barrier(start, end, after, count))

    def _range_barrier(self, start: bytes, end: bytes, after: int, count: int) -> Flow[int]:
        # The index of a prefix is that of its last change. But an empty one may have the latest index of all keys.
        listed = yield from self._reader.range(start, end, 1, True, True)
        return listed.revision if listed.rows or count else after

    def watch(self, start: bytes, end: bytes, after: int, feed: Feed) -> Callable[[], None]:
        watch = ConsulWatch(self._agents, self.watches, start, end, feed)
        if self._accepts_watches:
            watch.begin()
        else:
            watch.end()
        return watch.stop

    def end_watches(self) -> None:
        """End all watches and their threads, including those that start later."""
        self._accepts_watches = False
        for watch in list(self.watches):
            watch.end()
