"""The index rows by which a dispatcher finds the tasks that wait. This module does no I/O.

The rows follow from a run's record, and change in the same commit. So they need no build, unlike a declared index::

    queue/d <time> <ticket>                           a task that is delayed until that time
    queue/r <time> <ticket>                           a task whose next attempt is due at that time
    queue/w <priority> <group> 00 <time> <ticket>     a task that has waited for a worker since that time
    queue/x <time> <ticket>                           the deadline of any of these

Numbers are big-endian, times are positive doubles, and higher priorities sort first. Each stay in the backlog has a new
ticket, so a row that was deleted never comes back.
"""

from __future__ import annotations

import math
import struct
from typing import Final

from quorate.app.core.records.runs import BACKLOG, RunRecord
from quorate.app.limits.records import PRIORITY_MAX

__all__ = [
    "DELAYED",
    "RETRYING",
    "TIMED_FOLDERS",
    "WAITING",
    "due_until",
    "is_next_row",
    "lane_of",
    "level_of",
    "order_of",
    "rows_of",
    "split_lane",
    "time_of",
]

DELAYED: Final = BACKLOG + b"d"
RETRYING: Final = BACKLOG + b"r"
WAITING: Final = BACKLOG + b"w"
_DEADLINES: Final = BACKLOG + b"x"
TIMED_FOLDERS: Final = (DELAYED, RETRYING, _DEADLINES)

_PRIORITY: Final = struct.Struct(">I")
_TIME_AND_TICKET: Final = struct.Struct(">dQ")
_LEVEL_BYTES: Final = len(WAITING) + _PRIORITY.size


def rows_of(record: RunRecord | None) -> tuple[bytes, ...]:
    """Return the names of a run's rows. Only a task in the backlog has any."""
    if record is None or not record.ticket:
        return ()
    if record.stage == "waiting":
        lane = WAITING + _PRIORITY.pack(PRIORITY_MAX - record.priority) + record.group.encode() + b"\0"
    else:
        lane = DELAYED if record.stage == "delayed" else RETRYING
    row = lane + _pack_time_and_ticket(record.due, record.ticket)
    return (
        (row,) if record.deadline is None else (row, _DEADLINES + _pack_time_and_ticket(record.deadline, record.ticket))
    )


def is_next_row(record: RunRecord | None, name: bytes) -> bool:
    """Return whether a task will have this row among the waiting ones once its delay or pause has passed."""
    if record is None or record.stage not in ("delayed", "retrying"):
        return False
    return order_of(name) == _pack_time_and_ticket(record.due, record.ticket)


def _pack_time_and_ticket(seconds: float, ticket: int) -> bytes:
    return _TIME_AND_TICKET.pack(max(0.0, seconds), ticket)


def due_until(folder: bytes, now: float) -> bytes:
    """Return the end of the range of the rows in one of the ``TIMED_FOLDERS`` whose time has come."""
    return folder + _pack_time_and_ticket(math.nextafter(now, math.inf), 0)


def time_of(name: bytes) -> float:
    """Return the time of a row."""
    return float(_TIME_AND_TICKET.unpack(order_of(name))[0])


def order_of(name: bytes) -> bytes:
    """Return bytes that sort rows by their times, and rows of the same time by their tickets."""
    return name[-_TIME_AND_TICKET.size :]


def lane_of(name: bytes) -> bytes:
    """Return the part of a name before its time. The rows that share it are sorted by time, and are called a *lane*."""
    return name[: -_TIME_AND_TICKET.size]


def level_of(name: bytes) -> bytes:
    """Return the prefix that the waiting tasks of one priority share."""
    return name[:_LEVEL_BYTES]


def split_lane(lane: bytes) -> tuple[int, str]:
    """Return the priority and the group of a lane of waiting tasks."""
    return PRIORITY_MAX - _PRIORITY.unpack_from(lane, len(WAITING))[0], lane[_LEVEL_BYTES:-1].decode()
