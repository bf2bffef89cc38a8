"""Operations as values, for transactions and for ``client.submit``: ``from quorate import op``.

    client.submit(op.put("k", b"v")).result()
    client.transaction().when(op.version("k") == 0).then(op.put("k", b"first")).otherwise(op.get("k")).commit()

Making an operation sends nothing.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, final

from quorate._switches import check_switch
from quorate.client.keys import Key, Value, key_of, range_of, ttl_ms_of, value_of
from quorate.client.outcomes import checked
from quorate.errors import InvalidArgument, LimitExceeded
from quorate.store import KeyValue, commands
from quorate.store.views import Result, Status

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

_INT64 = 1 << 63
_DECIMAL = re.compile(rb"0|-?[1-9][0-9]{0,18}")


@dataclass(frozen=True)
class Swap:
    """The result of :meth:`Client.compare_and_set`. True if the key was written.

    ``revision`` is the key's current ``mod_revision``, or 0 if the key does not exist.
    """

    done: bool
    revision: int

    def __bool__(self) -> bool:
        return self.done


class Operation[T]:
    """One operation, made by a function of this module. ``T`` is the type of its result.

    >>> put("rate", b"100"), increment("hits", 2)
    (put('rate', b'100'), increment('hits', 2))
    """

    __slots__ = ("_arguments", "_command", "_name", "_outcome", "_part", "_part_outcome")

    def __init__(
        self,
        name: str,
        arguments: tuple[Any, ...],
        command: Callable[..., bytes] | None,
        outcome: Callable[[Result], T] | None,
        part: Callable[[bytes], bytes] | None,
        part_outcome: Callable[[Any], Any] | None = None,
    ) -> None:
        self._name = name
        self._arguments = arguments
        self._command = command
        self._outcome = outcome
        self._part = part
        self._part_outcome = part_outcome

    def command(self, prefix: bytes, **head: Any) -> bytes:
        """Encode the operation as a standalone command, outside of any transaction.

        ``head`` has the fields of the command's header: the fence, the session and ``owned``.

        :meta private:
        """
        if self._command is None:
            raise InvalidArgument(f"{self!r} works only in a transaction; outside one, call client.{self._name}()")
        return self._command(prefix, **head)

    def outcome(self, result: Result) -> T:
        """Return the result of the operation from a successful answer of the store.

        :meta private:
        """
        assert self._outcome is not None, "only an operation with a command has an outcome"
        return self._outcome(result)

    def part(self, prefix: bytes) -> bytes:
        """Encode the operation as a part of a transaction.

        :meta private:
        """
        if self._part is None:
            raise InvalidArgument(f"{self!r} cannot be part of a transaction; use when() and then()")
        return self._part(prefix)

    @property
    def writes(self) -> bool:
        """Whether the operation can change keys. Reads work only in transactions, so they have no command.

        :meta private:
        """
        return self._command is not None

    def part_outcome(self, found: Any) -> Any:
        """Return this operation's result. ``found`` is its share of the answer to the transaction that contained it.

        :meta private:
        """
        return found if self._part_outcome is None else self._part_outcome(found)

    def __repr__(self) -> str:
        return f"{self._name}({', '.join(_shown(argument) for argument in self._arguments)})"


def _shown(argument: Any) -> str:
    text = repr(argument)
    return text if len(text) <= 60 else f"{text[:50]}…"


def _revision(result: Result) -> int:
    return result.revision


def put(key: Key, value: Value, *, owned: bool = False, ttl: float | None = None) -> Operation[int]:
    """Set a key. The result is the revision, or None inside a transaction.

    With ``owned=True`` the key belongs to the session that writes it, and is deleted with it. With ``ttl`` it is
    deleted after so many seconds instead; see :meth:`Client.put <quorate.Client.put>`.
    """
    if owned:
        check_switch("owned", owned)
    content = value_of(value)
    key_of(key)
    ttl_ms = 0 if ttl is None else ttl_ms_of(ttl, owned)

    def command(prefix: bytes, owned: bool = owned, **head: Any) -> bytes:
        if ttl is not None:
            head["ttl_ms"] = ttl_ms_of(ttl, owned)  # session= makes the key owned too
        return commands.put(key_of(key, prefix), content, owned=owned, **head)

    def part(prefix: bytes) -> bytes:
        return commands.do_put(key_of(key, prefix), content, owned=owned, ttl_ms=ttl_ms)

    return Operation("put", (key, content), command, _revision, part)


def delete(key: Key) -> Operation[bool]:
    """Delete a key. The result says whether it existed."""
    key_of(key)

    def command(prefix: bytes, owned: bool = False, **head: Any) -> bytes:
        return commands.delete(key_of(key, prefix), **head)

    return Operation(
        "delete",
        (key,),
        command,
        lambda result: result.number == 1,
        lambda prefix: commands.do_delete(key_of(key, prefix)),
    )


def delete_range(start: Key = "", end: Key = "", *, prefix: Key | None = None, limit: int = 0) -> Operation[int]:
    """Delete the keys with start <= key < end, or those with a prefix. The result is how many were deleted.

    One call deletes at most DELETE_RANGE_KEYS keys. Repeat it until the result is 0, or use the client's
    ``delete_range``.
    """
    range_of(start, end, prefix, b"")
    most = _limit_of(limit)

    def command(namespace: bytes, owned: bool = False, **head: Any) -> bytes:
        return commands.delete_range(*range_of(start, end, prefix, namespace), limit=most, **head)

    def part(namespace: bytes) -> bytes:
        return commands.do_delete_range(*range_of(start, end, prefix, namespace), most)

    return Operation(
        "delete_range",
        (start, end) if prefix is None else (prefix,),
        command,
        lambda result: result.number,
        part,
        lambda answer: answer[0],
    )


def increment(key: Key, by: int = 1, *, owned: bool = False, ttl: float | None = None) -> Operation[int]:
    """Add to a key that holds a 64-bit decimal integer. A missing key counts as 0. The result is the sum.

    A key that has a deadline keeps it. With ``ttl``, any other key is deleted after so many seconds.
    """
    if owned:
        check_switch("owned", owned)
    key_of(key)
    if not _is_int64(by):
        raise InvalidArgument(f"invalid increment {by!r}: expected a 64-bit integer")
    ttl_ms = 0 if ttl is None else ttl_ms_of(ttl, owned)

    def command(prefix: bytes, owned: bool = owned, **head: Any) -> bytes:
        if ttl is not None:
            head["ttl_ms"] = ttl_ms_of(ttl, owned)
        return commands.increment(key_of(key, prefix), by, owned=owned, **head)

    def outcome(result: Result) -> int:
        return result.number - 2 * _INT64 if result.number >= _INT64 else result.number

    return Operation(
        "increment",
        (key, by),
        command,
        outcome,
        lambda prefix: commands.do_increment(key_of(key, prefix), by, owned=owned, ttl_ms=ttl_ms),
    )


def compare_and_set(
    key: Key, value: Value, mod_revision: int, *, owned: bool = False, ttl: float | None = None
) -> Operation[Swap]:
    """Set a key if it has this ``mod_revision``, or does not exist (0). The result is a :class:`Swap`.

    ``owned`` and ``ttl`` are those of :func:`put`.
    """
    if owned:
        check_switch("owned", owned)
    content = value_of(value)
    key_of(key)
    expected = number_of(mod_revision, "mod_revision")
    if ttl is not None:
        ttl_ms_of(ttl, owned)

    def command(prefix: bytes, owned: bool = owned, **head: Any) -> bytes:
        if ttl is not None:
            head["ttl_ms"] = ttl_ms_of(ttl, owned)
        return commands.compare_and_set(key_of(key, prefix), content, expected, owned=owned, **head)

    return Operation("compare_and_set", (key, content, mod_revision), command, swap_of, None)


def swap_of(result: Result) -> Swap:
    """Return the outcome of a compare-and-set, or raise the error of its result."""
    if checked(result).status is Status.COMPARE_FAILED:
        return Swap(False, result.number)
    return Swap(True, result.revision)


def get(key: Key) -> Operation[KeyValue | None]:
    """Read a key inside a transaction, after the operations before it."""
    key_of(key)

    def part_outcome(value: Any) -> KeyValue | None:
        if value is False:
            raise LimitExceeded(f"the results of the transaction are too long for {key!r}; read it separately")
        kept: KeyValue | None = value
        return kept

    return Operation("get", (key,), None, None, lambda prefix: commands.do_get(key_of(key, prefix)), part_outcome)


def range(start: Key = "", end: Key = "", *, prefix: Key | None = None, limit: int = 0) -> Operation[list[KeyValue]]:
    """Read the keys with start <= key < end, or those with a prefix, inside a transaction."""
    range_of(start, end, prefix, b"")
    most = _limit_of(limit)

    def part_outcome(value: Any) -> list[KeyValue]:
        rows, more = value
        if more and not (most and len(rows) == most):
            raise LimitExceeded("the results of the transaction are too long for this range; read it separately")
        kept: list[KeyValue] = rows
        return kept

    return Operation(
        "range",
        (start, end) if prefix is None else (prefix,),
        None,
        None,
        lambda namespace: commands.do_range(*range_of(start, end, prefix, namespace), most),
        part_outcome,
    )


# Conditions


@final
class Condition:
    """A condition of a transaction. Make one by a comparison: ``version("k") == 0``."""

    __slots__ = ("_key", "_operand", "_relation", "_target")

    def __init__(self, key: Key, target: str, relation: str, operand: int | bytes) -> None:
        self._key = key
        self._target = target
        self._relation = relation
        self._operand = operand

    def encoded(self, prefix: bytes) -> bytes:
        """Encode the condition for the store.

        :meta private:
        """
        target, operand = self._target, self._operand
        if target == "value":
            if isinstance(operand, int):
                target = "number"
            elif self._relation not in ("==", "!=") and _DECIMAL.fullmatch(operand) and _is_int64(int(operand)):
                target, operand = "digits", int(operand)  # as bytes, b"2" would be above b"100"
        return commands.compare(key_of(self._key, prefix), target, self._relation, operand)

    def __bool__(self) -> bool:
        raise InvalidArgument(f"{self!r} has no truth value, because the cluster evaluates it; pass it to when()")

    def __repr__(self) -> str:
        return f"{self._target}({self._key!r}) {self._relation} {_shown(self._operand)}"


@final
class _Target:
    """A property of a key, to be compared."""

    __slots__ = ("_key", "_target")
    __hash__ = None  # type: ignore[assignment]

    def __init__(self, key: Key, target: str) -> None:
        key_of(key)
        self._key = key
        self._target = target

    def _compare(self, relation: str, operand: object) -> Condition:
        if self._target != "value":
            return Condition(self._key, self._target, relation, number_of(operand, self._target))
        if not isinstance(operand, (int, float)):
            return Condition(self._key, "value", relation, value_of(operand))  # type: ignore[arg-type]
        if not _is_int64(operand):
            raise InvalidArgument(f"cannot compare {self!r} with {operand!r}: expected bytes, or a 64-bit integer")
        return Condition(self._key, "value", relation, int(operand))

    def __eq__(self, operand: object) -> Condition:  # type: ignore[override]
        return self._compare("==", operand)

    def __ne__(self, operand: object) -> Condition:  # type: ignore[override]
        return self._compare("!=", operand)

    def __lt__(self, operand: object) -> Condition:
        return self._compare("<", operand)

    def __gt__(self, operand: object) -> Condition:
        return self._compare(">", operand)

    def __le__(self, operand: object) -> Condition:
        return self._compare("<=", operand)

    def __ge__(self, operand: object) -> Condition:
        return self._compare(">=", operand)

    def __repr__(self) -> str:
        return f"{self._target}({self._key!r})"


def value(key: Key) -> _Target:
    """The value of a key, for a comparison with an integer or with bytes.

    For an integer, a missing key counts as 0, and a value that is not a decimal integer makes the transaction raise
    Rejected, as an increment does. For bytes, only ``!=`` holds if the key is missing. Values are ordered by their
    bytes, except that decimal integers are ordered as numbers if the operand has no leading zeros.

    >>> value("calls") < 100, value("k") == b"1"
    (value('calls') < 100, value('k') == b'1')
    """
    return _Target(key, "value")


def mod_revision(key: Key) -> _Target:
    """The revision of a key's last write, or 0 if the key does not exist."""
    return _Target(key, "mod_revision")


def create_revision(key: Key) -> _Target:
    """The revision at which a key was created, or 0 if it does not exist."""
    return _Target(key, "create_revision")


def version(key: Key) -> _Target:
    """The number of writes since a key was created, or 0 if it does not exist."""
    return _Target(key, "version")


def session(key: Key) -> _Target:
    """The id of the session that owns a key, or 0."""
    return _Target(key, "session")


def exists(key: Key) -> Condition:
    """The condition that a key exists."""
    key_of(key)
    return Condition(key, "version", ">", 0)


def missing(key: Key) -> Condition:
    """The condition that a key does not exist."""
    return Condition(key, "version", "==", 0)


def number_of(operand: object, field: str) -> int:
    """Return a revision, version or session that a key is compared with. Raises InvalidArgument."""
    if isinstance(operand, bool) or not isinstance(operand, int) or not 0 <= operand < 2 * _INT64:
        raise InvalidArgument(f"invalid value {operand!r} for {field}: expected an integer from 0 to 2**64 - 1")
    return operand


def _is_int64(number: object) -> bool:
    return isinstance(number, int) and not isinstance(number, bool) and -_INT64 <= number < _INT64


def _limit_of(limit: int) -> int:
    if isinstance(limit, bool) or not isinstance(limit, int) or not 0 <= limit < 1 << 32:
        raise InvalidArgument(f"invalid limit {limit!r}: expected an integer from 0 (none) to 2**32 - 1")
    return limit
