"""Moves the keys of a session to another lease. `leases.py` decides when, and explains why.

A move writes each key again with its value, so the key keeps its creation revision, and with it a token or a place in a
queue. Any request may be lost or arrive late, so each one is conditional, and a failed move can simply start again.

1. The sentinel moves. Every transaction of the session expects the sentinel, so none that is in flight can still add a
   key to the former lease. The same transaction leaves a *witness* on that lease, which is an empty key.
2. The other keys move, as etcd lists them. A listing is not linearizable. But if it has the witness, it is from after
   the first step, and so it lacks no key.
3. The move is complete when the witness is the only key that is left. The former lease still exists then, so no key was
   deleted with it on the way.

For each put of a user other than root, etcd checks the rights on all keys that the put's lease has (etcd#21677). It
does so before it applies the transaction, and serves no other write meanwhile. So the keys move in as few transactions
as possible: in the first one, the new lease has only the sentinel.
"""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Callable, Sequence
from typing import Any, Final, final

from quorate.backends.etcd.lease_ids import session_of
from quorate.backends.etcd.wire import LEASE, MOD, message
from quorate.backends.layout import Layout
from quorate.backends.reply import Reply, settled
from quorate.backends.service import KeyRow
from quorate.client.flow import Flow
from quorate.errors import LimitExceeded, NotHappened, SessionLost

__all__ = ["Ask", "KeyMover", "is_move"]

BATCH_BYTES: Final = 1_500_000
"""The size of one transaction. etcd allows 1.5 MiB by default."""
KEY_OVERHEAD_BYTES: Final = 48
"""What the move of a key adds to a transaction at most, besides two copies of the key."""
BRANCHES: Final = 16
"""The operations on each level of a nested transaction.

etcd allows 128 by default, in the sum of the levels from the top to any one put. Four levels hold more keys than fit.
"""

Ask = Callable[[str, Any], Reply[Any]]
"""Sends a request to a method of etcd."""


def is_move(before: Any, after: Any) -> bool:
    """Return whether two successive KeyValues of a key differ only by a move."""
    return bool(
        before.lease != after.lease
        and session_of(before.lease) == session_of(after.lease)
        and before.value == after.value
    )


@final
class KeyMover:
    """Moves the keys of one session. Only one :meth:`move` may run at a time."""

    def __init__(self, layout: Layout, session: int) -> None:
        self.sentinel: Final = layout.sentinel(session)
        self.idle: Reply[None] = settled(None)  # unsettled during a move
        self._layout = layout
        self._session = session
        self._former: dict[int, None] = {}  # the leases that the sentinel has left, and that may still have keys
        self._batch_bytes = BATCH_BYTES
        self._committed = (b"", 0)  # the sentinel's value at the latest move, and the revision that wrote this value

    def as_committed(self, row: KeyRow) -> KeyRow:
        """Undo the effect of moves on the sentinel's revision, which tells when a lost transaction was committed."""
        value, revision = self._committed
        return row._replace(mod_revision=revision) if row.key == self.sentinel and row.value == value else row

    def move(self, ask: Ask, lease: int) -> Flow[None]:
        """Move all keys to a lease. Raise SessionLost if etcd has deleted some. After other errors, call it again."""
        idle: Reply[None] = Reply()
        self.idle = idle
        try:
            yield from self._move_sentinel(ask, lease)
            for former in list(self._former):
                while keys := (yield from self._list_keys(ask, former)):
                    yield from self._move_keys(ask, keys, former, lease)
                del self._former[former]
        finally:
            idle.set(None)

    def _move_sentinel(self, ask: Ask, lease: int) -> Flow[None]:
        while True:
            rows = (yield ask("KV/Range", message["RangeRequest"](key=self.sentinel))).kvs
            if not rows or session_of(rows[0].lease) != self._session:
                # The transaction that creates it may be in flight, and nothing could stop that.
                raise NotHappened("the session has no sentinel")
            (row,) = rows
            if row.lease == lease:
                return
            self._former[row.lease] = None
            if row.value != self._committed[0]:
                self._committed = row.value, row.mod_revision
            request = message["TxnRequest"]()
            request.compare.add(key=self.sentinel, target=MOD, mod_revision=row.mod_revision)
            request.success.add(request_put={"key": self.sentinel, "lease": lease, "ignore_value": True})
            request.success.add(request_put={"key": self._layout.witness(row.lease), "lease": row.lease})
            if (yield ask("KV/Txn", request)).succeeded:
                return

    def _list_keys(self, ask: Ask, former: int) -> Flow[list[bytes]]:
        """Return the keys that a former lease still has, besides its witness."""
        answer = yield ask("Lease/LeaseTimeToLive", message["LeaseTimeToLiveRequest"](ID=former, keys=True))
        if not answer.grantedTTL:
            raise SessionLost("etcd has ended a lease of the session before its keys were moved")
        keys, witness = list(answer.keys), self._layout.witness(former)
        if witness not in keys:
            raise NotHappened("the member that has listed the keys of the lease is behind")
        keys.remove(witness)
        return sorted(keys)  # etcd writes neighbors faster

    def _move_keys(self, ask: Ask, keys: Sequence[bytes], former: int, lease: int) -> Flow[None]:
        start = 0
        while start < len(keys):
            batch = _first_batch(keys[start:], self._batch_bytes)
            request = message["TxnRequest"]()
            request.compare.add(key=self.sentinel, target=LEASE, lease=lease)  # it must not arrive after the next move
            _add_moves(request, batch, former, lease)
            try:
                answer = yield ask("KV/Txn", request)
            except LimitExceeded:  # the servers have lower limits than the default ones
                if len(batch) == 1:
                    raise
                self._batch_bytes = request.ByteSize() // 2
                continue
            if not answer.succeeded:
                raise SessionLost("the sentinel of the session was deleted while its keys were moved")
            start += len(batch)


def _first_batch(keys: Sequence[bytes], batch_bytes: int) -> Sequence[bytes]:
    """Return the first keys that fit into a transaction, and at least one."""
    sizes = list(itertools.accumulate(2 * len(key) + KEY_OVERHEAD_BYTES for key in keys))
    return keys[: max(bisect.bisect_right(sizes, batch_bytes), 1)]


def _add_moves(request: Any, keys: Sequence[bytes], former: int, lease: int) -> None:
    """Add a tree of transactions that moves keys. It skips those that other sessions have since deleted or taken."""
    step = 1
    while step * BRANCHES < len(keys):
        step *= BRANCHES
    for start in range(0, len(keys), step):
        branch = request.success.add().request_txn
        if step > 1:
            _add_moves(branch, keys[start : start + step], former, lease)
        else:
            branch.compare.add(key=keys[start], target=LEASE, lease=former)
            put = branch.success.add().request_put
            put.key, put.lease, put.ignore_value = keys[start], lease, True
