"""The interface that PostgreSQL, ZooKeeper, Consul and etcd implement.

A service is a sorted map of rows with revisions. A :class:`Session` reads keys and ranges, commits guarded
transactions, watches ranges, and ends. The rest of this package needs nothing else.

Rules for all methods:

- They never block, and may be called from any thread. They return a :class:`~quorate.backends.reply.Reply`.
- Every reply is settled, at the latest when the session is lost. It fails with

  - ``NotHappened`` (or ``NoQuorum``) if the request was certainly not applied. The caller may repeat it.
  - ``Indeterminate`` (or ``ConnectionLost``) if it may have been applied. The service never repeats such a request.
  - ``SessionLost`` if the session has ended.
  - ``Rejected``, ``AccessDenied`` or ``LimitExceeded``, with the message of the service, if it refuses the request.

- A revision is a positive integer that grows with every change, such as ZooKeeper's zxid.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum
from typing import Any, Final, NamedTuple, Protocol, runtime_checkable

from quorate.backends.reply import Reply
from quorate.client.capabilities import Capabilities
from quorate.errors import AccessDenied, NotHappened, QuorateError, Rejected, Unsupported

__all__ = [
    "DELETE_ROWS", "LAST_SECONDS", "REFUSED", "RESERVED_SECONDS", "RETRY_SECONDS", "Committed", "Feed", "Found",
    "KeyReserved", "KeyRow", "Listing", "ListingSession", "MarkingSession", "NoSpace", "Service", "Session", "Use",
    "Write",
]  # fmt: skip

MANY_KEYS: Final = 8
"""From this number of keys on, a transaction tries a shortcut for its reads, which costs a request if it fails."""
DELETE_ROWS: Final = 10_000
"""The maximum number of keys that one command deletes, as in a Quorate cluster."""
RETRY_SECONDS: Final = 0.02
"""The pause before a failed request is repeated."""
LAST_SECONDS: Final = 0.05
"""A request is repeated only if at least this much time is left."""
RESERVED_SECONDS: Final = 0.25
"""The pause between attempts to take over a key or permit of a lost session. No event reports when it is free."""


class NoSpace(Rejected):
    """The service is full. It accepts only reads, and transactions that consist of deletions."""


class KeyReserved(NotHappened):
    """A key cannot get a new owner yet, because its last owner may not know that it has lost its session."""

    should_wait = True
    """Whether the client repeats the write until its timeout. Otherwise the caller gets this error at once."""


REFUSED: Final = (AccessDenied, Rejected, KeyReserved, Unsupported)
"""Errors after which a request that is repeated at once would fail too. The request was not applied."""


class Use(Enum):
    """The purpose of a session."""

    READING = "reading"
    """It only reads and watches, and needs no right to write. The service need not know it, and its id may be 0."""
    SHARED = "shared"
    """The recipes of a client share it."""
    PRIVATE = "private"
    """A caller has opened it, and may rely on being the only owner of its keys until the deadline."""


class KeyRow(NamedTuple):
    """A key at the time of a read. An absent key is a row too, and all its numbers are 0.

    ``session`` is the id of the session that owns the key, or 0. Only the service uses ``stamp``, to detect changes of
    the row if ``mod_revision`` is not enough.
    """

    key: bytes
    value: bytes = b""
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    session: int = 0
    stamp: Any = None

    @property
    def exists(self) -> bool:
        return self.mod_revision != 0

    def changed(self, value: bytes, revision: int) -> KeyRow:
        """Return the row after its value was set at this revision."""
        return self._replace(value=value, mod_revision=revision, version=self.version + 1)


class Write(NamedTuple):
    """A key to set or, if ``value`` is None, to delete.

    ``owned``: the key belongs to the session and is deleted with it. ``before`` is the row before the write, or None if
    it was not read. It saves the service a read. It is a guard only if it is also in ``expected``. ``unique``: no key
    of this name is ever created again, so that its rows need no stamp. ``span``: the transaction deletes all keys
    of this range, so a service may replace these writes by one operation.
    """

    key: bytes
    value: bytes | None
    owned: bool = False
    before: KeyRow | None = None
    unique: bool = False
    span: tuple[bytes, bytes] | None = None


class Found(NamedTuple):
    """Rows at ``revision`` or later. ``more``: the range has more rows than the limit."""

    rows: list[KeyRow]
    revision: int
    more: bool = False


class Listing(NamedTuple):
    """A sorted list of keys, as they were at ``revision`` or later."""

    keys: list[bytes]
    revision: int


class Committed(NamedTuple):
    """The result of a transaction. If it was refused because an expected row has changed, ``revision`` is 0.

    ``rows`` has the new row for each write, with the stamp for later transactions. Without ``before``, some services
    cannot remove a key from its session. Then ``session`` of the row is not 0, and the caller has to write again.

    ``seen`` has the rows of the range ``look`` after the transaction, or None if the service cannot read them in the
    same request.
    """

    revision: int
    rows: tuple[KeyRow, ...] = ()
    seen: tuple[KeyRow, ...] | None = None


class Feed(Protocol):
    """Receives the state of a range and its changes in order, from one thread at a time. Its methods never block."""

    def reset(self, rows: list[KeyRow], revision: int, since: int, went_back: bool = False) -> None:
        """Receive all rows of the range at a revision: at the start, and whenever changes may have been missed.

        The range has not changed since the revision ``since``. This is the revision of its last change, including
        deletions, or a later one. With ``went_back`` the service may have lost changes, so even a row with an old
        revision may differ from the one that was known.
        """

    def changed(self, rows: list[KeyRow], revision: int) -> None:
        """Receive changed rows.

        A deleted key is a row with the revision of its deletion as ``mod_revision``, its last value and version 0.
        """

    def ended(self, refusal: QuorateError | None = None) -> None:
        """Handle the end of the watch. Without a ``refusal``, the caller has to start a new one."""


class Session(Protocol):
    """A session of the service, kept alive by the service's own client until :meth:`close`.

    It may have a method ``soon(call)``, which calls back in the thread that receives its answers. Commands then run in
    that thread, which saves a thread switch. Otherwise they start in the background thread of the client.

    If a session has the attribute ``expects_by_revision``, a commit compares only the key and ``mod_revision`` of each
    expected row.

    It may also have a method ``withholds_grants()``. While that returns true, the service may have forgotten a holder,
    so entries of permits wait even if they are the first. Then it and its service also have ``doubts(row)``, which says
    whether an entry waits in that way, or may have been released in commits that were lost. Such an entry passes no
    fence and is not shown.
    """

    @property
    def id(self) -> int:
        """A unique positive number below 2**63. Rows have it as their owner."""

    @property
    def ttl(self) -> float:
        """The negotiated number of seconds after which the service ends the session if it is not renewed."""

    @property
    def deadline(self) -> float:
        """The time of :func:`~quorate._process.system.lease_clock` until which the service certainly keeps the session.

        Count from the time at which the last acknowledged renewal was *sent*, and subtract a margin in case the
        service expires the session early. A deadline that is too late could give a lock two owners.
        """

    def get(self, keys: Sequence[bytes], *, fresh: bool, stamped: bool = False) -> Reply[Found]:
        """Read keys. Return one row for each, in the same order.

        With ``fresh`` the read includes every write that was acknowledged to any client before the call. Otherwise it
        includes at least the writes of this session. With ``stamped`` a transaction can expect the rows. Without keys
        the result has only the revision.
        """

    def range(self, start: bytes, end: bytes, *, limit: int, fresh: bool, keys_only: bool = False) -> Reply[Found]:
        """Read the existing keys with start <= key < end, in order. An empty ``end`` means no bound, and 0 no limit.

        With ``keys_only``, the rows may have only their keys.
        """

    def deletable(self, start: bytes, end: bytes, limit: int) -> Reply[Found]:
        """Return the rows that the deletion of a range applies to, by a fresh read. They need not have values."""

    def commit(
        self, expected: Sequence[KeyRow], writes: Sequence[Write], look: tuple[bytes, bytes] | None = None
    ) -> Reply[Committed]:
        """Apply all writes at one revision if no row of ``expected`` has changed since it was read.

        A row that was deleted and created again has changed, even if it is equal. An absent expected row must still be
        absent. No key is written twice. Deleting an absent key does nothing.
        """

    def watch(self, start: bytes, end: bytes, after: int, feed: Feed) -> Callable[[], None]:
        """Pass the state of a range and its changes to ``feed``. Return a function that ends the watch.

        A service with a history starts with the state at the revision ``after`` and reports every change, unless
        ``after`` is 0 or too old. Other services start with the latest state and may skip states in between. The range
        is often a single key: ``end == start + b"\0"``.
        """

    def range_barrier(self, start: bytes, end: bytes, after: int, count: int) -> Reply[int]:
        """Return a revision at which a watch of the range has the current state. It reads no values, and never writes.

        The range had ``count`` keys at the revision ``after``. Unlike the latest revision of the service, the result is
        one that this session's watches reach even if the range stays as it is.
        """

    def close(self) -> Reply[None]:
        """End the session and delete its keys, even if the client already considers it lost."""


@runtime_checkable
class MarkingSession(Protocol):
    """A session of a service that may end it before its deadline. It writes a marker beside each entry of a permit."""

    def remove_marker(self, marker: KeyRow, session: int, *, was_held: bool) -> Reply[bool]:
        """Delete the marker of a lost entry unless its ``session`` may still rely on it. Return whether it is gone."""


class ListingSession(Protocol):
    """A session of a service that cannot paginate, so callers list a large prefix once. All reads are fresh."""

    def list_keys(self, prefix: bytes, separator: bytes) -> Reply[Listing]:
        """List the keys with a prefix.

        Keys that are equal up to the next ``separator`` may be collapsed into that common prefix, like a directory.
        """

    def get_existing(self, keys: Sequence[bytes]) -> Reply[list[KeyRow]]:
        """Return the rows of the keys that exist, in order."""


class Service(Protocol):
    """One of the services, with its addresses and credentials.

    It has a ``session_bound`` if the end of a large session would harm the servers; see `ownership.py`. If each session
    has its own connection, the method ``abandon(reply)`` stops the attempts of :meth:`open` to connect.
    """

    revisions_go_back: bool
    """A restored snapshot lowers the revisions of keys, and a watch just continues with that state."""
    reads_in_session: bool
    """Reads need a session of the service, and use the shared one instead of one for ``Use.READING``."""
    page_rows: int
    """The maximum number of values to read within one timeout if each needs its own request, or 0."""

    @property
    def capabilities(self) -> Capabilities:
        """The features and limits of the service."""

    @property
    def min_ttl(self) -> float:
        """The shortest time to live that the servers accept, or 0 until they have refused a shorter one."""

    @property
    def trouble(self) -> str:
        """Why no server can be used now, for users. Empty if one can."""

    def open(self, ttl: float, label: str, report: Callable[[str], None], use: Use = Use.SHARED) -> Reply[Session]:
        """Open a session. Wait for a server without a timeout.

        ``report`` is called with ``"suspended"`` when no server can be reached, with ``"connected"`` when one can be
        reached again, and once with ``"lost"`` when the service has ended the session. ``label`` is the name of this
        process for operators, if the service can store it.
        """

    def status(self) -> Reply[dict[str, Any]]:
        """Return the status for users: at least ``service``, ``version`` and ``servers``."""

    def close(self) -> None:
        """Close all connections. Open sessions expire. A second call does nothing."""
