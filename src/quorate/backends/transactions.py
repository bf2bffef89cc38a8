"""Reads and transactions in one session of a service, repeated until they have an answer and applied exactly once.

The session owns a row, its *sentinel*, which every transaction expects and changes. After a lost answer, the sentinel
shows whether the transaction was committed, and prevents it from being committed later. The sentinel also stores the
label of the client for operators. A session that only reads has no sentinel.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import Final, final

from quorate.backends.reply import Reply
from quorate.backends.service import REFUSED, RETRY_SECONDS, Committed, Found, KeyRow, NoSpace, Session, Write
from quorate.client.flow import Flow, Pause
from quorate.errors import Indeterminate, LimitExceeded, NoQuorum, NotHappened, SessionLost, having_done

__all__ = ["Transactions"]

CONFLICTS_PER_CHECK: Final = 8
"""After this many refused transactions in a row, the session checks whether its own sentinel is the reason."""

SENT: Final = "the write may have been applied"
COMMITTED: Final = "the write was applied"


@final
class Transactions:
    """The requests of one session. Only one commit may run at a time.

    ``sentinel`` is the key of the sentinel, or None for a session that only reads. In all methods, ``until`` is the
    time of ``time.monotonic()`` after which a failed request is not repeated.
    """

    def __init__(self, session: Session, sentinel: bytes | None, label: str, full_lease: bool) -> None:
        self.session: Final = session
        self.loss: str | None = None  # why the client has given up the session; no request is sent after that
        self._sentinel = KeyRow(sentinel or b"")
        # A plus sign marks a full lease.
        self._description = b"%s%d %s" % (b"+" if full_lease else b"", session.ttl * 1000, label.encode())
        self._number = 0  # the number of the latest transaction
        self._conflicts = 0  # refused transactions since the last committed one

    def get(self, keys: Sequence[bytes], until: float, *, fresh: bool = False, stamped: bool = True) -> Flow[Found]:
        """Read rows. A transaction can expect them if they are ``stamped``."""
        if not keys:
            return Found([], 0)
        return (yield from self._read(lambda session: session.get(keys, fresh=fresh, stamped=stamped), until))

    def range(self, start: bytes, end: bytes, until: float, *, limit: int = 0, fresh: bool = False) -> Flow[Found]:
        """Read the existing keys of a range."""
        return (yield from self._read(lambda session: session.range(start, end, limit=limit, fresh=fresh), until))

    def deletable(self, start: bytes, end: bytes, limit: int, until: float) -> Flow[Found]:
        """Read the rows that the deletion of a range applies to."""
        return self._read(lambda session: session.deletable(start, end, limit), until)

    def _read(self, request: Callable[[Session], Reply[Found]], until: float) -> Flow[Found]:
        while True:
            try:
                fetched: Found = yield request(self._alive())
            except REFUSED:
                raise
            except (NotHappened, Indeterminate) as error:
                if time.monotonic() >= until:
                    raise NoQuorum(f"the service could not be read in time: {error}") from error
            else:
                return fetched
            yield Pause(RETRY_SECONDS)

    def _alive(self) -> Session:
        if self.loss is not None:
            raise SessionLost(f"the session was lost: {self.loss}", outcome=Indeterminate("it may have been applied"))
        return self.session

    def commit(
        self, expected: Sequence[KeyRow], writes: Sequence[Write], until: float, look: tuple[bytes, bytes] | None = None
    ) -> Flow[Committed]:
        """Commit a transaction exactly once. The result has ``revision`` 0 if an expected row has changed."""
        if not self._sentinel.key:
            return (yield from self._delete_without_sentinel(expected, writes))
        done = yield from self._commit(expected, writes, until, look)
        for write, row in zip(writes, done.rows, strict=False):
            if row.session and not write.owned and write.value is not None:
                # The key was set without a read, and still belongs to a session. Remove it from the session, unless the
                # key has changed since then.
                with having_done(COMMITTED):
                    (now,) = (yield from self.get([write.key], math.inf)).rows
                    if now.mod_revision != row.mod_revision:
                        continue
                    again = yield from self._commit([now], [Write(write.key, write.value, before=now)], math.inf)
                if again.revision:
                    rows = tuple(again.rows[0] if other is row else other for other in done.rows)
                    done = Committed(again.revision, rows)
        return done

    def _commit(
        self, expected: Sequence[KeyRow], writes: Sequence[Write], until: float, look: tuple[bytes, bytes] | None = None
    ) -> Flow[Committed]:
        while True:
            sentinel = self._next_sentinel()
            try:
                done: Committed = yield self._alive().commit([self._sentinel, *expected], [*writes, sentinel], look)
            except Indeterminate:
                row = yield from self._settle(sentinel)
                if row is not None:
                    return (yield from self._recover(row, writes))
                if time.monotonic() >= until:
                    raise NoQuorum("the service has not received the request in time") from None
            except NoSpace:
                # etcd may apply the transaction that fills it, and report the error nevertheless.
                with having_done(SENT):
                    (row,) = (yield from self.get([sentinel.key], math.inf, fresh=True)).rows
                if row.value == sentinel.value:
                    self._sentinel = row
                    return (yield from self._recover(row, writes))
                if not row.exists or any(write.value is not None for write in writes):
                    raise
                return (yield from self._delete_without_sentinel([row, *expected], writes))
            except REFUSED:
                raise
            except NotHappened as error:
                if time.monotonic() >= until:
                    raise NoQuorum(f"the service could not be reached in time: {error}") from error
            else:
                if done.revision:
                    self._sentinel, self._conflicts = done.rows[-1], 0
                    return Committed(done.revision, done.rows[:-1], done.seen)
                if not expected:  # only the sentinel was expected
                    raise SessionLost("the service has ended the session", outcome=NotHappened("nothing was done"))
                self._conflicts += 1
                if self._conflicts % CONFLICTS_PER_CHECK == 0:
                    yield from self.check_sentinel(until)
                return done
            yield Pause(RETRY_SECONDS)

    def check_sentinel(self, until: float) -> Flow[None]:
        """Raise SessionLost if the sentinel was deleted or restored from a backup. No transaction can succeed then."""
        (sentinel,) = (yield from self.get([self._sentinel.key], until, fresh=True, stamped=False)).rows
        if sentinel.value != self._sentinel.value:
            raise SessionLost("the service has ended the session", outcome=NotHappened("nothing was done"))

    def _recover(self, sentinel: KeyRow, writes: Sequence[Write]) -> Flow[Committed]:
        """Return the result of a transaction that its sentinel has shown to be committed."""
        keys = [write.key for write in writes if write.value is not None]
        with having_done(COMMITTED):
            fetched = yield from self.get(keys, math.inf, stamped=not all(write.unique for write in writes))
        rows = {row.key: row for row in fetched.rows}
        return Committed(sentinel.mod_revision, tuple(rows.get(write.key, KeyRow(write.key)) for write in writes))

    def _delete_without_sentinel(self, expected: Sequence[KeyRow], writes: Sequence[Write]) -> Flow[Committed]:
        """Delete keys of a full service. The transaction is sent once, and a lost answer raises Indeterminate."""
        done: Committed = yield self._alive().commit(expected, writes)
        return done

    def _next_sentinel(self) -> Write:
        self._number += 1
        value = b"%d %s" % (self._number, self._description)
        return Write(self._sentinel.key, value, owned=True, before=self._sentinel, unique=True)

    def _settle(self, lost: Write) -> Flow[KeyRow | None]:
        """Find out whether a transaction with a lost answer was committed. Return its sentinel, or None if it was not.

        Reading the sentinel is not enough, because the transaction may still arrive. So this method changes the
        sentinel. If that succeeds, the transaction can no longer be committed. If it fails, the transaction was
        committed before.
        """
        while True:
            sentinel = self._next_sentinel()
            try:
                done: Committed = yield self._alive().commit([self._sentinel], [sentinel])
            except (*REFUSED, LimitExceeded) as error:
                raise Indeterminate(
                    f"the answer was lost, and the service refuses to check the outcome: {error}"
                ) from error
            except Indeterminate, NotHappened:
                yield Pause(RETRY_SECONDS)
                continue
            if done.revision:
                self._sentinel = done.rows[-1]
                return None
            with having_done(SENT):
                (row,) = (yield from self.get([lost.key], math.inf, fresh=True, stamped=False)).rows
            if not row.exists:
                raise SessionLost(
                    "the service has ended the session", outcome=Indeterminate("it may have been applied")
                )
            self._sentinel = row
            return row if row.value == lost.value else None
