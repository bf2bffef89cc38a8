"""The columns of ``quorate_tasks``. ``data`` is the encoded row, and the others repeat what queries need of it.

A claim changes only ``state``, ``place``, ``worker`` and ``claim``, so the server never decodes or copies large data.

Only a waiting row has a *place*. Its bytes sort like the tuple (falling priority, group, due, number)::

    8 bytes    the group    a zero byte    8 bytes    8 bytes
    └──────── the prefix of a lane ───┘

A *revision* is a random number that all rows of one write share. A counter could repeat itself after a failover.
"""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from quorate.app.tasks.row import RowKey, State, TaskClaim, TaskLane, TaskRow, decode_row, encode_row
from quorate.app.tasks.stores.interface import StoredRow
from quorate.errors import having_done

__all__ = [
    "STATES", "STATE_NUMBERS", "TAIL_BYTES", "Values", "as_columns", "decode_lane", "decode_stored", "decode_time",
    "encode_time", "end_of_lane", "erasure_of", "in_statements", "insert_once", "lane_prefix", "values_of",
]  # fmt: skip

STATES: Final[tuple[State, ...]] = (
    "delayed", "waiting", "executing", "retrying", "stuck", "failed", "completed", "canceled",
)  # fmt: skip
STATE_NUMBERS: Final = {state: number for number, state in enumerate(STATES, 1)}
"""The values of the column ``state``. In a change, 0 erases the row."""
REMNANT: Final = len(STATES) + 1
"""The ``state`` of a row that ``is_erased``, which is neither listed nor counted."""
TAIL_BYTES: Final = 16
"""The length of a place without the prefix of its lane."""
STATEMENT_ROWS_MAX: Final = 4096
STATEMENT_BYTES_MAX: Final = 16 << 20

type Values = tuple[
    str, bytes, int, float, float, float | None, float | None, float | None, bytes | None, bytes | None, bytes
]
"""A row's task, id, state, enqueued, due, wake_at, erase_at, spare_at, place, worker and data."""

_SIGN: Final = 1 << 63
_ONES: Final = (1 << 64) - 1
_FLOAT: Final = struct.Struct(">d")
_decode_claim: Final = msgspec.msgpack.Decoder(TaskClaim).decode


def encode_time(time: float) -> bytes:
    """Return bytes that sort like the times.

    >>> encode_time(-2.0) < encode_time(-1.0) < encode_time(0.0) < encode_time(0.5)
    True
    """
    bits = int.from_bytes(_FLOAT.pack(time + 0.0))  # the addition turns -0.0 into 0.0
    return (bits ^ (_ONES if bits & _SIGN else _SIGN)).to_bytes(8)


def decode_time(encoded: bytes) -> float:
    """
    >>> decode_time(encode_time(-2.5)), decode_time(encode_time(7.25))
    (-2.5, 7.25)
    """
    bits = int.from_bytes(encoded)
    time: float = _FLOAT.unpack((bits ^ (_SIGN if bits & _SIGN else _ONES)).to_bytes(8))[0]
    return time


def lane_prefix(priority: int, group: str) -> bytes:
    """Return the start of all places in a lane. A group is printable, so it has no zero byte."""
    return b"%b%b\0" % ((_SIGN - priority).to_bytes(8), group.encode())


def end_of_lane(prefix: bytes) -> bytes:
    """Return the position after all places in a lane."""
    return prefix[:-1] + b"\1"


def decode_lane(task: str, prefix: bytes) -> TaskLane:
    """
    >>> decode_lane("render", lane_prefix(-3, "acme"))
    TaskLane(priority=-3, group='acme', task='render')
    """
    return TaskLane(_SIGN - int.from_bytes(prefix[:8]), prefix[8:-1].decode(), task)


def values_of(row: TaskRow) -> Values:
    """Return the columns of a row."""
    place, state = None, REMNANT if row.is_erased else STATE_NUMBERS[row.state]
    if row.state == "waiting":
        place = lane_prefix(row.priority, row.group) + encode_time(row.due) + row.number.to_bytes(8)
    return (
        row.task, row.id.encode(), state, row.enqueued, row.due, row.wake_at, row.erase_at,
        row.spare_at, place, None if row.claim is None else row.claim.worker.encode(), encode_row(row),
    )  # fmt: skip


def erasure_of(key: RowKey) -> Values:
    """Return the columns of a change that erases a row."""
    return key[0], key[1].encode(), 0, 0.0, 0.0, None, None, None, None, None, b""


def as_columns(rows: Sequence[Values]) -> list[tuple[Any, ...] | None]:
    """Return an array for each column, or None in place of one that has no values, which is cheaper to send."""
    return [None if column.count(None) == len(rows) else column for column in zip(*rows, strict=True)]


def decode_stored(record: Any) -> StoredRow:
    """Convert a result that begins with the columns ``revision``, ``claim`` and ``data``."""
    row = decode_row(record[2])
    if record[1] is not None:
        row = replace(row, state="executing", claim=_decode_claim(record[1]))
    return StoredRow(row, record[0])


def in_statements(rows: Sequence[Values]) -> Iterator[list[int]]:
    """Yield the indexes of the rows for each statement, at least one list.

    Each list is in the order of the keys, so that all statements lock rows in the same order.
    """
    start = size = 0
    for index, values in enumerate(rows):
        if index - start == STATEMENT_ROWS_MAX or size > STATEMENT_BYTES_MAX:
            yield sorted(range(start, index), key=lambda index: rows[index][:2])
            start, size = index, 0
        size += len(values[-1])
    yield sorted(range(start, len(rows)), key=lambda index: rows[index][:2])


async def insert_once(
    rows: Sequence[Values], insert: Callable[[Sequence[Values]], Awaitable[Sequence[int]]]
) -> list[bool]:
    """Insert the first row of each key, and return for each row whether it is new.

    ``insert`` runs one statement, and returns the numbers of its rows that existed, counted from 1.
    """
    firsts = sorted({values[:2]: index for index, values in reversed(list(enumerate(rows)))}.values())
    are_new = [False] * len(rows)
    for part in filter(None, in_statements([rows[index] for index in firsts])):
        with having_done("some of the tasks are stored") if any(are_new) else contextlib.nullcontext():
            existing = set(await insert([rows[firsts[index]] for index in part]))
        for number, index in enumerate(part, 1):
            are_new[firsts[index]] = number not in existing
    return are_new
