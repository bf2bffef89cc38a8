"""The values that the store returns: results, events, and views of sessions and permits.

Plain data, created by the compiled code. The numbers of the enumerations are part of the byte forms
(docs/internals/formats.md). A test compares them with those of the compiled code.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum, IntFlag
from typing import Final

from quorate.errors import InvalidArgument

__all__ = [
    "FULL_LEASE_MARK",
    "FULL_LEASE_SUFFIX",
    "RWLOCK_CAPACITY",
    "Acquisition",
    "EventKind",
    "Expiry",
    "Limit",
    "Permit",
    "PermitKind",
    "Result",
    "ResultFlag",
    "SessionEnd",
    "SessionView",
    "Status",
    "WatchEvent",
]

RWLOCK_CAPACITY = 0x7FFFFFFF
"""Capacity of a read-write lock: a reader needs one unit, a writer all of them."""
FULL_LEASE_SUFFIX: Final = b"outlives"
"""Ends the nonce of a session with a full lease, in place of the mark of a process. Only listings look at it."""
FULL_LEASE_MARK: Final = int.from_bytes(FULL_LEASE_SUFFIX, "little")


class Status(IntEnum):
    """The outcome of a command. Below ``SESSION_LOST`` the command was decided, and its request number is used up."""

    OK = 0
    COMPARE_FAILED = 1
    FENCED = 2
    LIMIT = 3
    NOT_A_NUMBER = 4
    OVERFLOW = 5
    QUEUED = 6
    WOULD_BLOCK = 7
    KIND_MISMATCH = 8
    CAPACITY_MISMATCH = 9
    UPGRADE_REFUSED = 10
    ACQUISITION_CONFLICT = 11
    NOT_HELD = 12
    REVOKED_BY_FORCE = 13
    NOT_FOUND = 14
    INVALID = 15
    SESSION_LOST = 32
    GAP = 33
    BELOW_MARK = 34
    WINDOW_FULL = 35
    MALFORMED = 36
    VERSION_NOT_ENABLED = 37


class ResultFlag(IntFlag):
    REPLAYED = 1
    MORE = 2
    GRANTED = 4
    SUCCEEDED = 8
    SHORT = 16


_has: Final = int.__and__  # the operators of an IntFlag run in Python
_STATUSES: Final = {int(status): status for status in Status}
_FLAGS: Final = tuple(ResultFlag(flags) for flags in range(32))


class Limit(IntEnum):
    """The limits of the replicated state. Sizes are in bytes, times in milliseconds; the others are counts."""

    KEY_BYTES = 1
    VALUE_BYTES = 2
    KEYS = 3
    STORE_BYTES = 4
    TRANSACTION_OPERATIONS = 5
    RESULT_BYTES = 6
    DELETE_RANGE_KEYS = 7
    SESSIONS = 8
    SESSION_KEYS = 9
    SESSION_RESULTS = 10
    SESSION_RESULT_BYTES = 11
    SESSION_PERMITS = 12
    SESSION_TTL_MIN_MS = 13
    SESSION_TTL_MAX_MS = 14
    PERMITS = 15
    PERMIT_WAITERS = 16
    IDLE_PERMITS = 17
    HISTORY_EVENTS = 18
    HISTORY_BYTES = 19
    CLIENT_SESSIONS = 20
    CLIENT_PERMITS = 21
    CLIENT_BYTES = 22


class PermitKind(IntEnum):
    MUTEX = 1
    SEMAPHORE = 2
    RWLOCK = 3
    ELECTION = 4


class SessionEnd(IntEnum):
    GOODBYE = 1
    EXPIRED = 2
    PROCESS_EXIT = 3
    FORCED = 4


class EventKind(IntEnum):
    PUT = 1
    DELETE = 2
    EXPIRE = 3
    GRANT = 4
    RELEASE = 5
    REVOKE = 6
    VALUE = 7
    WAIT = 8
    """A client began to wait for a permit."""


@dataclass(frozen=True)
class Result:
    """The result of a command. ``revision`` is that of its entry; ``number`` depends on operation and status."""

    status: Status
    flags: ResultFlag
    revision: int
    number: int
    body: bytes = b""

    @classmethod
    def decode(cls, data: bytes) -> Result:
        """Decode the byte form: u8 status, u8 flags, u64 revision, u64 number, body.

        >>> Result.decode(bytes([0, 0]) + (7).to_bytes(8, "little") + bytes(8)).revision
        7
        """
        # This runs for every write of a client, so avoid the slow __init__ of a frozen dataclass and calls of
        # enumerations.
        result = object.__new__(cls)
        try:
            result.__dict__.update(
                status=_STATUSES[data[0]] if data[0] in _STATUSES else Status(data[0]),
                flags=_FLAGS[data[1]] if data[1] < len(_FLAGS) else ResultFlag(data[1]),
                revision=int.from_bytes(data[2:10], "little"),
                number=int.from_bytes(data[10:18], "little"),
                body=data[18:],
            )
        except IndexError, TypeError, ValueError:
            raise InvalidArgument(f"invalid result of the store: {data!r:.60}") from None
        return result

    @property
    def granted(self) -> bool:
        return _has(self.flags, ResultFlag.GRANTED) != 0

    @property
    def replayed(self) -> bool:
        return _has(self.flags, ResultFlag.REPLAYED) != 0

    @property
    def succeeded(self) -> bool:
        """Whether a transaction took its first branch."""
        return _has(self.flags, ResultFlag.SUCCEEDED) != 0

    @property
    def more(self) -> bool:
        return _has(self.flags, ResultFlag.MORE) != 0


@dataclass(slots=True, unsafe_hash=True)
class WatchEvent:
    """One change. ``value`` is the new value, or the last one of a deleted key. Permit events have token and holder.

    Treat it as read-only. It is not frozen because that makes it several times as slow to create.
    """

    revision: int
    kind: EventKind
    name: bytes
    value: bytes
    version: int
    session: int
    acquisition: int
    token: int
    last_of_revision: bool


@dataclass(frozen=True)
class Acquisition:
    """A place in a permit's queue: a holder with a ``token``, or a waiter with token 0."""

    state: str
    """``"held"``, ``"waiting"``, or ``"revoked"`` by a forced release."""
    name: bytes
    session: int
    acquisition: int
    token: int
    units: int = 0
    since_ms: int = 0
    """When it was granted, or queued if it waits: milliseconds since 1970, by the clients' clocks."""
    queued_at: int = 0
    value: bytes = b""
    reason: bytes = b""


@dataclass(frozen=True)
class Permit:
    """A lock, semaphore, read-write lock or election, with its holders and waiters in order."""

    name: bytes
    kind: PermitKind
    capacity: int
    held: int
    holders: int
    waiters: int
    token: int
    """Of the latest grant."""
    queue: tuple[Acquisition, ...]
    """Holders, then waiters; at most as many as the caller requested."""
    forced_at: int
    forced_token: int
    forced_ms: int
    reason: bytes


@dataclass(frozen=True)
class SessionView:
    id: int
    ttl_ms: int
    opened_ms: int
    applied: int
    """The highest request number that was applied."""
    mark: int
    """The client has every result up to this one."""
    nonce: bytes
    label: bytes

    @property
    def full_lease(self) -> bool:
        """Whether the session has a full lease."""
        return self.nonce.endswith(FULL_LEASE_SUFFIX)


@dataclass(frozen=True)
class Expiry:
    """The time to live of a key, and a node's estimate of how much of it remains, both in seconds."""

    ttl: float
    remaining: float
