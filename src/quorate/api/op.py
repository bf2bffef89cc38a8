"""Operations as values, for transactions and for ``client.submit``: ``from quorate import op``.

    client.submit(op.put("k", b"v")).result()
    client.transaction().when(op.version("k") == 0).then(op.put("k", b"first")).otherwise(op.get("k")).commit()

Making an operation sends nothing.
"""

from __future__ import annotations

from quorate.api import _op
from quorate.api._op import Condition, Operation, Target
from quorate.api.swap import Swap
from quorate.client.keys import Key, Value, key_of
from quorate.store import KeyValue

__all__ = [
    "Condition",
    "Operation",
    "Swap",
    "compare_and_set",
    "create_revision",
    "delete",
    "delete_range",
    "exists",
    "get",
    "increment",
    "missing",
    "mod_revision",
    "put",
    "range",
    "session",
    "value",
    "version",
]


def put(key: Key, value: Value, *, owned: bool = False, ttl: float | None = None) -> Operation[int]:
    """Set a key. The result is the revision, or None inside a transaction.

    With ``owned=True`` the key belongs to the session that writes it, and is deleted with it. With ``ttl`` it is
    deleted after so many seconds instead; see :meth:`Client.put <quorate.Client.put>`.
    """
    return _op.new_put(key, value, owned, ttl)


def delete(key: Key) -> Operation[bool]:
    """Delete a key. The result says whether it existed."""
    return _op.new_delete(key)


def delete_range(start: Key = "", end: Key = "", *, prefix: Key | None = None, limit: int = 0) -> Operation[int]:
    """Delete the keys with start <= key < end, or those with a prefix. The result is how many were deleted.

    One call deletes at most DELETE_RANGE_KEYS keys. Repeat it until the result is 0, or use the client's
    ``delete_range``.
    """
    return _op.new_delete_range(start, end, prefix, limit)


def increment(key: Key, by: int = 1, *, owned: bool = False, ttl: float | None = None) -> Operation[int]:
    """Add to a key that holds a 64-bit decimal integer. A missing key counts as 0. The result is the sum.

    A key that has a deadline keeps it. With ``ttl``, any other key is deleted after so many seconds.
    """
    return _op.new_increment(key, by, owned, ttl)


def compare_and_set(
    key: Key, value: Value, mod_revision: int, *, owned: bool = False, ttl: float | None = None
) -> Operation[Swap]:
    """Set a key if it has this ``mod_revision``, or does not exist (0). The result is a :class:`Swap`.

    ``owned`` and ``ttl`` are those of :func:`put`.
    """
    return _op.new_compare_and_set(key, value, mod_revision, owned, ttl)


def get(key: Key) -> Operation[KeyValue | None]:
    """Read a key inside a transaction, after the operations before it."""
    return _op.new_get(key)


def range(start: Key = "", end: Key = "", *, prefix: Key | None = None, limit: int = 0) -> Operation[list[KeyValue]]:
    """Read the keys with start <= key < end, or those with a prefix, inside a transaction."""
    return _op.new_range(start, end, prefix, limit)


# Conditions


def value(key: Key) -> Target:
    """The value of a key, for a comparison with an integer or with bytes.

    For an integer, a missing key counts as 0, and a value that is not a decimal integer makes the transaction raise
    Rejected, as an increment does. For bytes, only ``!=`` holds if the key is missing. Values are ordered by their
    bytes, except that decimal integers are ordered as numbers if the operand has no leading zeros.

    >>> value("calls") < 100, value("k") == b"1"
    (value('calls') < 100, value('k') == b'1')
    """
    return Target(key, "value")


def mod_revision(key: Key) -> Target:
    """The revision of a key's last write, or 0 if the key does not exist."""
    return Target(key, "mod_revision")


def create_revision(key: Key) -> Target:
    """The revision at which a key was created, or 0 if it does not exist."""
    return Target(key, "create_revision")


def version(key: Key) -> Target:
    """The number of writes since a key was created, or 0 if it does not exist."""
    return Target(key, "version")


def session(key: Key) -> Target:
    """The id of the session that owns a key, or 0."""
    return Target(key, "session")


def exists(key: Key) -> Condition:
    """The condition that a key exists."""
    key_of(key)
    return Condition(key, "version", ">", 0)


def missing(key: Key) -> Condition:
    """The condition that a key does not exist."""
    return Condition(key, "version", "==", 0)
