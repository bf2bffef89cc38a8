"""The bodies of requests to a node, and its answers as Python values (docs/internals/formats.md).

A node in this process gets the same bytes as one over a connection.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Final, NamedTuple

from quorate.errors import InvalidArgument, Unsupported
from quorate.limits import KEY_BYTES_MAX
from quorate.store.views import EventKind, Expiry
from quorate.version import OLDEST_MEMBER

__all__ = [
    "TOO_OLD",
    "ClientUse",
    "DigestState",
    "Kind",
    "StoredKey",
    "WatchAnswer",
    "acquisition_query",
    "await_request",
    "backup_query",
    "clients_query",
    "count_query",
    "decode_clients",
    "decode_count",
    "decode_digest",
    "decode_expiries",
    "decode_key",
    "decode_permit_names",
    "decode_range",
    "decode_status",
    "decode_watch",
    "digest_query",
    "expiries_query",
    "key_query",
    "keys_query",
    "permit_names_query",
    "permit_query",
    "prefix_end",
    "range_query",
    "session_query",
    "watch_request",
]

TOO_OLD: Final = (
    f"runs a release before {OLDEST_MEMBER}; upgrade all nodes to {OLDEST_MEMBER} first, or stop them all and upgrade "
    "them at once"
)

WATCH_KEYS: Final = 1
WATCH_PERMITS: Final = 2


class Kind(IntEnum):
    """Kinds of requests."""

    PROPOSE = 1
    READ = 2
    QUERY = 3
    WATCH = 4
    AWAIT = 5
    RENEW = 6
    STATUS = 7
    MEMBERS = 8
    CHANGE = 9
    TRANSFER = 10


def prefix_end(prefix: bytes) -> bytes:
    """Return the first name after all names with this prefix; empty if there is none.

    >>> prefix_end(b"config/"), prefix_end(b"a\\xff"), prefix_end(b"")
    (b'config0', b'b', b'')
    """
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else b""


def _name(name: bytes) -> bytes:
    if len(name) > KEY_BYTES_MAX:
        raise InvalidArgument(f"name too long: {len(name)} bytes, at most {KEY_BYTES_MAX} are allowed")
    return struct.pack("<H", len(name)) + name


def _query(kind: int, local: bool, min_revision: int) -> bytes:
    return struct.pack("<BQB", local, min_revision, kind)


def key_query(key: bytes, *, local: bool = False, min_revision: int = 0) -> bytes:
    """Read a key. ``local``: from this node, once it has applied ``min_revision``; else linearizable."""
    return _query(1, local, min_revision) + _name(key)


def keys_query(keys: Sequence[bytes], *, local: bool = False) -> bytes:
    """Read several keys at one revision."""
    return _query(12, local, 0) + struct.pack("<H", len(keys)) + b"".join(map(_name, keys))


def range_query(
    start: bytes,
    end: bytes,
    *,
    limit: int = 0,
    keys_only: bool = False,
    bytes_most: int = 0xFFFFFFFF,
    local: bool = False,
    min_revision: int = 0,
) -> bytes:
    """Read the keys with start <= key < end (empty: no upper bound), at most ``limit`` (0: all that fit)."""
    return (
        _query(2, local, min_revision) + struct.pack("<IBI", limit, keys_only, bytes_most) + _name(start) + _name(end)
    )


def count_query(start: bytes, end: bytes, *, local: bool = False, min_revision: int = 0) -> bytes:
    """Count the keys with start <= key < end."""
    return _query(3, local, min_revision) + _name(start) + _name(end)


def session_query(session: int, *, local: bool = False, min_revision: int = 0) -> bytes:
    """Ask whether a session is open."""
    return _query(4, local, min_revision) + struct.pack("<Q", session)


def acquisition_query(session: int, acquisition: int, *, local: bool = False, min_revision: int = 0) -> bytes:
    """Describe an acquisition."""
    return _query(5, local, min_revision) + struct.pack("<QQ", session, acquisition)


def permit_query(name: bytes, *, limit: int = 100, local: bool = False, min_revision: int = 0) -> bytes:
    """Describe a permit, with at most ``limit`` of its holders and waiters."""
    return _query(6, local, min_revision) + struct.pack("<I", limit) + _name(name)


def clients_query(limit: int) -> bytes:
    """Ask for the clients that use the largest part of what one client may use, at most ``limit`` of them."""
    return _query(7, False, 0) + struct.pack("<I", limit)


def backup_query(offset: int, *, min_revision: int = 0) -> bytes:
    """Read the next piece of a snapshot of the store. Offset 0 begins one, once the node has ``min_revision``."""
    return _query(8, True, min_revision) + struct.pack("<Q", offset)


class DigestState(IntEnum):
    """How far a node is with a digest."""

    MISSED = 0
    WAITING = 1
    HASHING = 2
    COMPLETE = 3


def digest_query(index: int) -> bytes:
    """Begin or continue the digest of the store at an index."""
    return _query(10, True, 0) + struct.pack("<Q", index)


def decode_digest(data: bytes) -> tuple[DigestState, int]:
    """Decode the answer to :func:`digest_query`. The digest has a meaning only when it is complete."""
    state, digest = _Cursor(data).take("<BQ")
    return DigestState(state), digest


def permit_names_query(start: bytes, end: bytes, limit: int) -> bytes:
    """Read the names in a range that have a holder or a waiter, at most ``limit`` (0: all that one answer covers)."""
    return _query(9, False, 0) + struct.pack("<I", limit) + _name(start) + _name(end)


def expiries_query(start: bytes, end: bytes, limit: int, *, local: bool = False) -> bytes:
    """Ask when the first keys of a range expire. The node may answer for fewer than ``limit``."""
    return _query(11, local, 0) + struct.pack("<I", limit) + _name(start) + _name(end)


def watch_request(
    start: bytes,
    end: bytes,
    *,
    after: int,
    spaces: int = WATCH_KEYS,
    events_most: int = 1024,
    bytes_most: int = 1 << 20,
) -> bytes:
    """Wait for changes after revision ``after`` of names in the range: a long poll."""
    return struct.pack("<QIII", after, spaces, events_most, bytes_most) + _name(start) + _name(end)


def await_request(session: int, acquisition: int, *, min_revision: int = 0) -> bytes:
    """Wait until an acquisition is granted or over. ``min_revision``: that of the answer to the acquire."""
    return struct.pack("<QQQ", session, acquisition, min_revision)


@dataclass(frozen=True)
class StoredKey:
    """A key as it is, or as an event left it."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    session: int


@dataclass(frozen=True)
class Event:
    """A change of a key (``session`` 0) or of a permit."""

    revision: int
    session: int
    acquisition: int
    token: int
    kind: EventKind
    last_of_revision: bool
    row: StoredKey


class ClientUse(NamedTuple):
    """How much of the store counts for one client: all sessions whose label begins with its name and ``@``."""

    name: bytes
    sessions: int
    permits: int
    bytes: int


@dataclass(frozen=True)
class WatchAnswer:
    """Events of a watch. The next request continues with ``after=complete``.

    ``compacted``: events are missing. Read the keys again, and continue from the revision of that read.
    """

    compacted: bool
    complete: int
    first_available: int
    events: tuple[Event, ...]


TRUNCATED: Final = "invalid answer: it ends too early"


class _Cursor:
    def __init__(self, data: bytes, at: int = 0) -> None:
        self.data = data
        self.at = at

    def take(self, form: str) -> tuple[Any, ...]:
        try:
            values = struct.unpack_from(form, self.data, self.at)
        except struct.error:
            raise InvalidArgument(TRUNCATED) from None
        self.at += struct.calcsize(form)
        return values

    def bytes(self, form: str) -> bytes:
        (length,) = self.take(form)
        self.at += length
        if self.at > len(self.data):
            raise InvalidArgument(TRUNCATED)
        return self.data[self.at - length : self.at]

    def row(self) -> StoredKey:
        key, value = self.bytes("<H"), self.bytes("<I")
        return StoredKey(key, value, *self.take("<QQQQ"))


def decode_key(data: bytes) -> tuple[int, StoredKey | None]:
    """Return (revision, row or None)."""
    cursor = _Cursor(data)
    revision, exists = cursor.take("<QB")
    return revision, cursor.row() if exists else None


def decode_range(data: bytes, *, keys_only: bool = False) -> tuple[int, bool, list[Any]]:
    """Return (revision, whether there are more, rows or keys)."""
    cursor = _Cursor(data)
    revision, more, count = cursor.take("<QBI")
    return revision, bool(more), [cursor.bytes("<H") if keys_only else cursor.row() for _ in range(count)]


def decode_count(data: bytes) -> tuple[int, int]:
    """Return (revision, count)."""
    revision, count = _Cursor(data).take("<QQ")
    return revision, count


def decode_clients(data: bytes) -> list[ClientUse]:
    """Return the clients, the one with the largest part of a limit first."""
    cursor = _Cursor(data)
    _, count = cursor.take("<QI")
    return [ClientUse(cursor.bytes("<H"), *cursor.take("<QQQ")) for _ in range(count)]


def decode_permit_names(data: bytes) -> tuple[list[bytes], bytes]:
    """Return the names, and the start of the next query; that is empty at the end of the range."""
    cursor = _Cursor(data)
    _, count = cursor.take("<QI")
    return [cursor.bytes("<H") for _ in range(count)], cursor.bytes("<H")


def decode_expiries(data: bytes) -> dict[bytes, Expiry | None]:
    """Return the expiry of each key, or None for a key without a time to live."""
    cursor = _Cursor(data)
    _, count = cursor.take("<QI")
    rows = [(cursor.bytes("<H"), cursor.take("<QQ")) for _ in range(count)]
    return {key: Expiry(ttl_ms / 1000, left_ms / 1000) if ttl_ms else None for key, (ttl_ms, left_ms) in rows}


def decode_watch(data: bytes) -> WatchAnswer:
    cursor = _Cursor(data)
    compacted, complete, first_available, count = cursor.take("<BQQI")
    events = []
    for _ in range(count):
        revision, session, acquisition, token, kind, last = cursor.take("<QQQQBB")
        events.append(Event(revision, session, acquisition, token, EventKind(kind), bool(last), cursor.row()))
    return WatchAnswer(bool(compacted), complete, first_available, tuple(events))


def decode_status(data: bytes) -> dict[str, Any]:
    """Decode the answer to STATUS. A name with a dot becomes a nested dictionary. Raises InvalidArgument for other
    bytes, and Unsupported for the status of a node whose release is too old.

    >>> decode_status(b"\\x01\\x00" + b"\\x03a.b" + bytes([7]) + bytes(7) + b"\\x01\\x00" + b"\\x04role\\x06leader")
    {'a': {'b': 7}, 'role': 'leader'}
    """
    cursor = _Cursor(data)
    status: dict[str, Any] = {}
    for is_text in (False, True):
        (count,) = cursor.take("<H")
        for _ in range(count):
            *groups, name = cursor.bytes("<B").decode(errors="replace").split(".")
            parent = status
            for group in groups:
                parent = parent.setdefault(group, {})
                if not isinstance(parent, dict):
                    raise InvalidArgument(f"invalid status: {group} is both a value and a group")
            parent[name] = cursor.bytes("<B").decode(errors="replace") if is_text else cursor.take("<Q")[0]
    if "applied" in status:  # on the wire, that is a revision; without `applied_index`, it is the index too
        if "slow_leader" not in status:
            raise Unsupported(f"the node {TOO_OLD}")
        status["revision"], status["applied"] = status["applied"], status.pop("applied_index", status["applied"])
    return status
