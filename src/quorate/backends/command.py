"""Decodes commands of the store and encodes their results, for backends over other services.

Recipes and clients pass commands as bytes, because a Quorate cluster appends these bytes to its log. csrc/command.h
describes the format. `store.commands` has created and validated the bytes in this process, so this file does not check
them.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from quorate.backends.service import KeyRow
from quorate.store import KeyValue, _store
from quorate.store.views import Result

__all__ = ["Command", "Compare", "Operation", "Part", "body_of", "decode", "encode_result", "key_value"]


class Operation(IntEnum):
    """The operation of a command or of a part of a transaction."""

    PUT = 1
    DELETE = 2
    DELETE_RANGE = 3
    COMPARE_AND_SET = 4
    INCREMENT = 5
    TRANSACTION = 6
    SESSION_OPEN = 7
    SESSION_END = 8
    ACQUIRE = 9
    RELEASE = 10
    CANCEL = 11
    HOLDER_VALUE = 12
    FORCE_RELEASE = 13
    SET_LIMITS = 14
    SET_VERSION = 15
    COMPACT_HISTORY = 16
    GET = 32
    RANGE = 33


FENCED: Final = 2
OWNED: Final = 4
TRY: Final = 8
_TARGETS: Final = ("value", "mod_revision", "create_revision", "version", "session", "number", "digits")
_RELATIONS: Final = ("==", "!=", "<", ">", "<=", ">=")


class Compare(NamedTuple):
    """A condition of a transaction."""

    key: bytes
    target: str
    relation: str
    operand: int | bytes


class Part(NamedTuple):
    """One operation on keys: alone, or in a branch of a transaction."""

    operation: Operation
    key: bytes
    end: bytes = b""
    value: bytes = b""
    by: int = 0
    limit: int = 0
    owned: bool = False


class Command(NamedTuple):
    """A decoded command. Only the fields of its operation are set."""

    operation: Operation
    fence: tuple[bytes, int] | None = None
    part: Part | None = None  # the operation on a key or range, unless this is a transaction
    revision: int = 0  # the expected revision of a compare-and-set
    compares: tuple[Compare, ...] = ()
    then: tuple[Part, ...] = ()
    otherwise: tuple[Part, ...] = ()
    # Permits
    name: bytes = b""
    acquisition: int = 0
    kind: int = 0
    capacity: int = 0
    units: int = 0
    waits: bool = True
    value: bytes = b""
    reason: bytes = b""
    token: int = 0
    now_ms: int = 0

    @property
    def stores_nothing(self) -> bool:
        """Whether the command only reads and deletes keys."""
        parts = (*self.then, *self.otherwise) if self.part is None else (self.part,)
        return bool(parts) and not any(part.operation in (Operation.PUT, Operation.INCREMENT) for part in parts)


_HEAD: Final = struct.Struct("<BBHIQQ")  # version, operation, flags, and fields that only a Quorate cluster needs
_ACQUIRE: Final = struct.Struct("<QQIIB")
_TWO_BYTES: Final = struct.Struct("<BB")
_NUMBERS: Final = {2: struct.Struct("<H"), 4: struct.Struct("<I"), 8: struct.Struct("<Q")}  # by their size
_OPERATIONS: Final = {operation.value: operation for operation in Operation}  # faster than calling the class


class _Reader:
    """Reads numbers and bytes from the front."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    def numbers(self, form: struct.Struct) -> tuple[int, ...]:
        numbers = form.unpack_from(self._data, self._at)
        self._at += form.size
        return numbers

    def number(self, size: int) -> int:
        number: int = _NUMBERS[size].unpack_from(self._data, self._at)[0]
        self._at += size
        return number

    def signed(self) -> int:
        number = self.number(8)
        return number - (1 << 64) if number >= 1 << 63 else number

    def bytes(self, size: int = 2) -> bytes:
        """Read a length of ``size`` bytes, and then as many bytes."""
        start = self._at + size
        self._at = start + _NUMBERS[size].unpack_from(self._data, self._at)[0]
        return self._data[start : self._at]


def decode(data: bytes) -> Command:
    """Decode a command.

    >>> from quorate.store import commands
    >>> decode(commands.put("key", b"value")).part
    Part(operation=<Operation.PUT: 1>, key=b'key', end=b'', value=b'value', by=0, limit=0, owned=False)
    """
    reader = _Reader(data)
    _, code, flags, *_ = reader.numbers(_HEAD)
    operation = Operation(code)
    fence = None
    if flags & FENCED:
        token = reader.number(8)
        fence = (reader.bytes(), token)
    if operation < Operation.COMPARE_AND_SET or operation is Operation.INCREMENT:
        return Command(operation, fence, _part(reader, operation, bool(flags & OWNED)))
    if operation is Operation.TRANSACTION:
        return _transaction(reader, fence)
    if operation is Operation.ACQUIRE:
        now_ms, acquisition, capacity, units, kind = reader.numbers(_ACQUIRE)
        return Command(
            operation, name=reader.bytes(), acquisition=acquisition, kind=kind, capacity=capacity, units=units,
            waits=not flags & TRY, value=reader.bytes(4), now_ms=now_ms,
        )  # fmt: skip
    if operation in (Operation.RELEASE, Operation.CANCEL):
        return Command(operation, acquisition=reader.number(8))
    if operation is Operation.HOLDER_VALUE:
        return Command(operation, acquisition=reader.number(8), value=reader.bytes(4))
    if operation is Operation.FORCE_RELEASE:
        now_ms, token = reader.number(8), reader.number(8)
        return Command(operation, now_ms=now_ms, token=token, name=reader.bytes(), reason=reader.bytes())
    if operation is Operation.COMPARE_AND_SET:
        revision = reader.number(8)
        part = Part(Operation.PUT, reader.bytes(), value=reader.bytes(4), owned=bool(flags & OWNED))
        return Command(operation, fence, part, revision)
    return Command(operation)


def _transaction(reader: _Reader, fence: tuple[bytes, int] | None) -> Command:
    compares, then, otherwise = reader.number(2), reader.number(2), reader.number(2)
    return Command(
        Operation.TRANSACTION,
        fence,
        compares=tuple(_compare(reader) for _ in range(compares)),
        then=_branch(reader, then),
        otherwise=_branch(reader, otherwise),
    )


def _branch(reader: _Reader, count: int) -> tuple[Part, ...]:
    parts = []
    for _ in range(count):
        code, owned = reader.numbers(_TWO_BYTES)
        parts.append(_part(reader, _OPERATIONS[code], bool(owned)))
    return tuple(parts)


def _compare(reader: _Reader) -> Compare:
    target_code, relation_code = reader.numbers(_TWO_BYTES)
    target, relation = _TARGETS[target_code], _RELATIONS[relation_code]
    if target in ("number", "digits"):
        return Compare(reader.bytes(), target, relation, reader.signed())
    return Compare(reader.bytes(), target, relation, reader.bytes(4) if target == "value" else reader.number(8))


def _part(reader: _Reader, operation: Operation, owned: bool) -> Part:
    if operation is Operation.PUT:
        return Part(operation, reader.bytes(), value=reader.bytes(4), owned=owned)
    if operation is Operation.INCREMENT:
        by = reader.signed()
        return Part(operation, reader.bytes(), by=by, owned=owned)
    if operation in (Operation.RANGE, Operation.DELETE_RANGE):
        limit = reader.number(4)
        return Part(operation, reader.bytes(), reader.bytes(), limit=limit)
    return Part(operation, reader.bytes())


# Results


def encode_result(result: Result) -> bytes:
    """Encode a result for :meth:`Result.decode`."""
    number = result.number & 0xFFFF_FFFF_FFFF_FFFF
    return struct.pack("<BBQQ", result.status, result.flags, result.revision, number) + result.body


def row_bytes(row: KeyRow) -> bytes:
    """Encode a row as in the answers of the store."""
    return b"".join(
        (
            struct.pack("<H", len(row.key)),
            row.key,
            struct.pack("<I", len(row.value)),
            row.value,
            struct.pack("<QQQQ", row.create_revision, row.mod_revision, row.version, row.session),
        )
    )


def key_value(row: KeyRow) -> KeyValue:
    """Convert a row for clients."""
    decoded = _store.decode_key(struct.pack("<QB", row.mod_revision, 1) + row_bytes(row))[1]
    assert decoded is not None, "it was encoded as present"
    return decoded


def body_of(operation: Operation, result: object) -> bytes:
    """Encode the result of one part of a transaction for `decode_parts`.

    ``result`` is None for a put, a bool for a delete, the sum for an increment, the count for a range delete, a row for
    a get, and (rows, more) for a range.
    """
    head = struct.pack("<B", operation)
    if operation is Operation.DELETE:
        return head + struct.pack("<B", bool(result))
    if operation is Operation.INCREMENT:
        return head + struct.pack("<q", result)
    if operation is Operation.DELETE_RANGE:
        return head + struct.pack("<BQ", 0, result)
    if operation is Operation.GET:
        assert isinstance(result, KeyRow), "a get reads a row"
        return head + (b"\1" + row_bytes(result) if result.exists else b"\0")
    if operation is Operation.RANGE:
        rows, more = _range_result(result)
        return head + struct.pack("<BI", more, len(rows)) + b"".join(map(row_bytes, rows))
    return head


def _range_result(result: object) -> tuple[Sequence[KeyRow], bool]:
    assert isinstance(result, tuple), "the result of a range is (rows, more)"
    return result[0], result[1]
