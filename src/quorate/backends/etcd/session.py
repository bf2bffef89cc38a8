"""Reads, transactions and watches in one session of etcd. Keys, revisions and transactions are those of etcd."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, final

from quorate.backends.etcd.channel import MemberChannel
from quorate.backends.etcd.leases import Lease
from quorate.backends.etcd.ranges import read_pages
from quorate.backends.etcd.space import SpaceGuard
from quorate.backends.etcd.watch import EtcdWatch, WatchSet
from quorate.backends.etcd.wire import CREATE, MOD, message, range_request, row_of
from quorate.backends.layout import Layout
from quorate.backends.ownership import OwnedKeys, SessionBound
from quorate.backends.reply import Reply, carry, failed, no_pause
from quorate.backends.service import Committed, Feed, Found, KeyRow, Write
from quorate.client.flow import Flow
from quorate.client.keys import prefix_end
from quorate.errors import Indeterminate, SessionLost

__all__ = ["WRITES_MAX", "EtcdSession"]

WRITES_MAX: Final = 127
"""The maximum number of user writes per transaction. etcd allows 128 by default, and the sentinel takes one."""
ROW_BYTES: Final = 100
"""The approximate overhead of a write in etcd's database, besides its key and value."""


@final
class EtcdSession:
    """See :class:`~quorate.backends.service.Session`. The session has the id of its first lease."""

    def __init__(
        self,
        lease: Lease,
        channel: MemberChannel,
        watches: WatchSet,
        layout: Layout,
        space: SpaceGuard,
        bound: SessionBound,
    ) -> None:
        self.id: Final = lease.id
        self.ttl: Final = lease.ttl
        self.soon: Final = channel.soon
        self.close: Final = lease.close
        self._lease = lease
        self._mover = lease.mover
        self._channel = channel
        self._watches = watches
        self._layout = layout
        self._space = space
        self._owned = OwnedKeys[bytes](bound)
        lease.ended.then(lambda _: watches.end_all(lease))

    @property
    def deadline(self) -> float:
        return self._lease.deadline

    # Reading

    def _ask(self, method: str, request: Any) -> Reply[Any]:
        if self._lease.is_over:
            return failed(SessionLost("the etcd session has ended", outcome=Indeterminate("it may have been applied")))
        return self._channel.ask(method, request)

    def get(self, keys: Sequence[bytes], *, fresh: bool, stamped: bool = False) -> Reply[Found]:
        return carry(self._get(keys, fresh or not keys), no_pause)

    def _get(self, keys: Sequence[bytes], fresh: bool) -> Flow[Found]:
        requests = [message["RangeRequest"](key=key) for key in keys or [self._layout.absent]]
        answers, revision = yield from self._read(requests, fresh)
        rows = _in_order(keys, [kv for answer in answers for kv in answer.kvs])
        return Found([row if row.stamp is None else self._mover.as_committed(row) for row in rows], revision)

    def range(self, start: bytes, end: bytes, *, limit: int, fresh: bool, keys_only: bool = False) -> Reply[Found]:
        if end and start >= end:
            return self.get((), fresh=True)  # etcd denies an empty range to users with limited rights
        request = range_request(start, end, limit=limit, keys_only=keys_only)
        return carry(read_pages(request, lambda page: self._read_page(page, fresh)), no_pause)

    def deletable(self, start: bytes, end: bytes, limit: int) -> Reply[Found]:
        return self.range(start, end, limit=limit, fresh=True, keys_only=True)

    def _read_page(self, request: Any, fresh: bool) -> Flow[tuple[Any, int]]:
        (answer,), revision = yield from self._read([request], fresh)
        return answer, revision

    def _read(self, requests: list[Any], fresh: bool) -> Flow[tuple[list[Any], int]]:
        """Return the answers to range requests, and their revision."""
        if fresh and len(requests) == 1:
            answer = yield self._ask("KV/Range", requests[0])
            return [answer], answer.header.revision
        # A local read is always a transaction. A proxy would answer it from a cache that misses the end of a lease.
        transaction = message["TxnRequest"]()
        for request in requests:
            transaction.success.add(request_range=request).request_range.serializable = not fresh
        answer = yield self._ask("KV/Txn", transaction)
        if not fresh and answer.header.revision < self._channel.revision:
            return (yield from self._read(requests, True))  # this member does not have the client's last write yet
        return [response.response_range for response in answer.responses], answer.header.revision

    # Writing

    def commit(
        self, expected: Sequence[KeyRow], writes: Sequence[Write], look: tuple[bytes, bytes] | None = None
    ) -> Reply[Committed]:
        owned = {write.key: 1 for write in writes if write.owned and write.value is not None}
        size = sum(ROW_BYTES + len(write.key) + len(write.value or b"") for write in writes)
        # Sessions, locks and deletions keep working in a database that is almost full.
        has_space = self._space.count_write(size) or all(write.unique or write.value is None for write in writes)
        if has_space and self._mover.idle.done and self._owned.try_add(owned):
            return self._commit(expected, writes, look)

        def check_and_commit() -> Flow[Committed]:
            # A busy session would keep its sentinel from moving. Also, watches would take a put for a move if it
            # repeats the value of a key that has not moved yet.
            yield self._mover.idle
            if not has_space:
                yield from self._space.check()
            if not self._owned.try_add(owned):
                revision = (yield from self._get((), True)).revision
                yield from self._owned.recount_and_add(owned, revision, self._list_owned)
            done: Committed = yield self._commit(expected, writes, look)
            return done

        return carry(check_and_commit(), no_pause)

    def _list_owned(self) -> Flow[list[bytes]]:
        keys: list[bytes] = []
        for lease in self._lease.leases:  # the oldest first, because keys may move meanwhile
            request = message["LeaseTimeToLiveRequest"](ID=lease, keys=True)
            keys += (yield self._ask("Lease/LeaseTimeToLive", request)).keys
        return keys

    def _commit(
        self, expected: Sequence[KeyRow], writes: Sequence[Write], look: tuple[bytes, bytes] | None
    ) -> Reply[Committed]:
        guards = {row.key: row for row in expected}
        # Keys go to the lease of the expected sentinel. If the sentinel has left that lease, etcd refuses the
        # transaction, and returns the sentinel for another attempt.
        sentinel = guards.get(self._mover.sentinel)
        lease = self.id if sentinel is None or sentinel.stamp is None else sentinel.stamp
        request = message["TxnRequest"]()
        if sentinel is not None:
            request.failure.add().request_range.key = sentinel.key
        for row in expected:
            if row.exists and not row.key.startswith(self._layout.permits):
                request.compare.add(key=row.key, target=MOD, mod_revision=row.mod_revision)
            else:  # of a permit's entry, only the existence matters, and a move does not change that
                request.compare.add(key=row.key, target=CREATE, create_revision=row.create_revision)
        is_large = len(writes) > WRITES_MAX
        singles = [write for write in writes if write.span is None] if is_large else writes
        for write in singles:
            operation = request.success.add()
            if write.value is None:
                operation.request_delete_range.key = write.key
            else:
                put = operation.request_put
                put.key, put.value = write.key, write.value
                put.lease = lease if write.owned else 0
                put.prev_kv = write.key not in guards and not write.unique
        if is_large:
            for span in {write.span for write in writes if write.span is not None}:
                for start, end in _without_prefix(*span, self._layout.own):
                    request.success.add(request_delete_range={"key": start or b"\0", "range_end": end or b"\0"})
        if look is not None:
            request.success.add(request_range=range_request(*look))
        reply: Reply[Committed] = Reply()

        def handle_answer(answered: Reply[Any]) -> None:
            if answered.error is not None:
                reply.fail(answered.error)
                return
            answer = answered.wait()
            if not answer.succeeded:
                moved = None if sentinel is None else _after_move(sentinel, answer.responses[0].response_range.kvs)
                if moved is None:
                    reply.set(Committed(0))
                else:
                    again = self.commit([moved if row is sentinel else row for row in expected], writes, look)
                    again.then(lambda _: reply.set(again.wait()) if again.error is None else reply.fail(again.error))
                return
            revision = answer.header.revision
            self._channel.revision = max(self._channel.revision, revision)
            rows = []
            responses = iter(answer.responses)
            for write in writes:
                previous = None if is_large and write.span else next(responses).response_put.prev_kv
                before = guards.get(write.key) or (write.before if write.unique else None)
                rows.append(self._written(write, before, previous, revision, lease))
            self._owned.remove(row.key for row in rows if not row.session)
            seen = None if look is None else tuple(map(row_of, answer.responses[-1].response_range.kvs))
            reply.set(Committed(revision, tuple(rows), seen))

        self._ask("KV/Txn", request).then(handle_answer)
        return reply

    def _written(self, write: Write, before: KeyRow | None, previous: Any, revision: int, lease: int) -> KeyRow:
        """Return the row after a write. ``previous`` is etcd's previous row, if it was requested."""
        if write.value is None:
            return KeyRow(write.key)
        created, version = (
            (previous.create_revision, previous.version) if before is None else (before.create_revision, before.version)
        )
        session, stamp = (self.id, None if lease == self.id else lease) if write.owned else (0, None)
        return KeyRow(write.key, write.value, created or revision, revision, version + 1, session, stamp)

    # Watching

    def range_barrier(self, start: bytes, end: bytes, after: int, count: int) -> Reply[int]:
        return carry(self._range_barrier(start, end, after, count), no_pause)

    def _range_barrier(self, start: bytes, end: bytes, after: int, count: int) -> Flow[int]:
        request = range_request(start, end, limit=1, keys_only=True, min_mod_revision=after + 1)
        answer, revision = yield from self._read_page(request, True)
        return revision if answer.kvs or answer.count != count else after  # etcd counts before it filters

    def watch(self, start: bytes, end: bytes, after: int, feed: Feed) -> Callable[[], None]:
        watch = EtcdWatch(self._channel, self._watches, start, end, after, feed)
        self._watches.add(watch, self._lease)
        if self._lease.is_over:
            watch.end()
        else:
            watch.begin()
        return watch.stop


def _after_move(sentinel: KeyRow, kvs: Iterable[Any]) -> KeyRow | None:
    """Return the sentinel in ``kvs`` if only a move has changed it. Each transaction gives it another value."""
    (row,) = _in_order([sentinel.key], kvs)
    has_moved = row.stamp is not None and row.value == sentinel.value and row.mod_revision != sentinel.mod_revision
    return row if has_moved else None


def _without_prefix(start: bytes, end: bytes, prefix: bytes) -> list[tuple[bytes, bytes]]:
    """Return the parts of a range that lie before and after the keys with a prefix."""
    parts = [(start, min(end or prefix, prefix)), (max(start, prefix_end(prefix)), end)]
    return [(first, last) for first, last in parts if not last or first < last]


def _in_order(keys: Sequence[bytes], kvs: Iterable[Any]) -> list[KeyRow]:
    """Return a row for each key."""
    rows = {kv.key: row_of(kv) for kv in kvs}
    return [rows.get(key) or KeyRow(key) for key in keys]
