"""The keys that hold an app's tasks, in the format "Task keys 1". This module does no I/O.

::

    task-ids/<task>/<id>                            the row; or "@" and its place, while it waits or executes
    task-waiting/<place>                            a waiting row
    task-claims/<place>                             a stamp, which has the claim, and an executing row
    task-inputs/<task>/<token>                      a large input. Its row begins with "+" and the token
    task-lanes/<task>/<rank><group>                 a marker, which exists at least while the lane has rows
    task-index/<task>/<kind>/<time><id>             for lists and counts; see ``LISTED`` and ``DUE``
    task-times/<w, e or s>/<time><task>/<id>        ``wake_at``, ``erase_at`` and ``spare_at``
    task-notes/wake                                 written with each new ``wake_at``
    task-notes/turns/<task>, task-notes/fences/<name>

    <place> is <task>/<rank><group>/<due><number><id>

A row is in exactly one key, its *home*, whose revision is the row's. A claim only moves that key from ``task-waiting``
to ``task-claims`` and puts the stamp before its value, so a node can claim rows without understanding them.

Numbers are in hex, and a higher priority has a lower rank. A time is a 64-bit float, with a slash after 11 digits, by
which Consul can list a quarter of a second at a time. The task, and the group in a place, are percent-encoded.
"""

from __future__ import annotations

import functools
import struct
from typing import Final, NamedTuple, final
from urllib.parse import quote, unquote

import msgspec
from msgspec.structs import replace

from quorate.app.core.records.runs import Status
from quorate.app.tasks.row import RowKey, State, TaskClaim, TaskLane, TaskRow, decode_row
from quorate.app.tasks.stores.interface import TimeIndex

__all__ = [
    "DUE",
    "INPUT_MARK",
    "LISTED",
    "NUMBER_BYTES",
    "PLACE_MARK",
    "PLAIN",
    "TIME_BYTES",
    "TOKEN_BYTES",
    "KeyLayout",
    "RowHome",
    "claim_in",
    "decode_time",
    "decode_value",
    "encode_time",
    "layout_of",
    "stamp_of",
    "task_folder",
    "task_of",
]  # fmt: skip

TIME_BYTES: Final = 17
NUMBER_BYTES: Final = 16
TOKEN_BYTES: Final = 24
PLACE_MARK: Final = b"@"
INPUT_MARK: Final = b"+"

PLAIN: Final = b"r/"
"""The kind of index for waiting and executing rows that were due when they were enqueued. They need no second key."""
LISTED: Final[dict[Status, tuple[bytes, ...]]] = {
    "queued": (b"q/",), "running": (b"o/", PLAIN), "stuck": (b"s/",), "completed": (b"c/",), "failed": (b"f/",),
    "canceled": (b"x/",),
}  # fmt: skip
"""The kinds of index that are in the order of ``enqueued``. Each row is in one of them, unless it ``is_erased``."""
DUE: Final[dict[State, bytes]] = {"delayed": b"d/", "retrying": b"y/", "waiting": b"w/", "executing": b"w/"}
"""The kinds of index that are in the order of ``due``, for the rows that are not ``PLAIN``."""

_RANK_ZERO: Final = 1 << 31
_TIME: Final = struct.Struct(">d")
_STAMP_MARK: Final = b"!"
_STAMP_HEAD_BYTES: Final = 5
_decode_claim: Final = msgspec.msgpack.Decoder(TaskClaim).decode


class RowHome(NamedTuple):
    """The revision of a row in this driver. ``token`` names the key of its input, and is empty if it has none."""

    key: bytes
    mod_revision: int
    token: bytes


@final
class KeyLayout:
    """The complete keys of the app with the namespace ``prefix``."""

    def __init__(self, prefix: bytes) -> None:
        self.ids: Final = prefix + b"task-ids/"
        self.waiting: Final = prefix + b"task-waiting/"
        self.claims: Final = prefix + b"task-claims/"
        self.inputs: Final = prefix + b"task-inputs/"
        self.lanes: Final = prefix + b"task-lanes/"
        self.index: Final = prefix + b"task-index/"
        self.notes: Final = prefix + b"task-notes/"
        times = prefix + b"task-times/"
        self.folders: Final = (
            self.lanes,
            times,
            self.index,
            self.waiting,
            self.claims,
            self.ids,
            self.inputs,
            self.notes,
        )
        self.wake_signal: Final = self.notes + b"wake"
        self.turns: Final = self.notes + b"turns/"
        self.fences: Final = self.notes + b"fences/"
        self.times: Final[dict[TimeIndex, bytes]] = {
            "wake_at": times + b"w/", "erase_at": times + b"e/", "spare_at": times + b"s/"
        }  # fmt: skip

    def id_key(self, key: RowKey) -> bytes:
        """Return the key that exists for as long as the row does."""
        return self.ids + task_folder(key[0]) + key[1].encode()

    def input_key(self, task: str, token: bytes) -> bytes:
        """Return the key of a large input."""
        return self.inputs + task_folder(task) + token

    def marker(self, priority: int, group: str, task: str) -> bytes:
        """Return the marker of a lane."""
        return b"%b%b%08x%b" % (self.lanes, task_folder(task), _RANK_ZERO - priority, group.encode())

    def lane_of(self, marker: bytes) -> TaskLane:
        """Return the lane of a marker."""
        task, _, rest = marker[len(self.lanes) :].partition(b"/")
        return TaskLane(_RANK_ZERO - int(rest[:8], 16), rest[8:].decode(), task_of(task))

    @staticmethod
    @functools.lru_cache(maxsize=4096)
    def lane_folder(priority: int, group: str, task: str) -> bytes:
        """Return the common prefix of the places in a lane.

        >>> KeyLayout.lane_folder(1, "a/b", "render")
        b'render/7fffffffa%2Fb/'
        """
        return b"%b%08x%b/" % (task_folder(task), _RANK_ZERO - priority, quote(group, safe="").encode())

    def place(self, row: TaskRow) -> bytes:
        """Return the place of a waiting or executing row."""
        folder = self.lane_folder(row.priority, row.group, row.task)
        return b"%b%b%016x%b" % (folder, encode_time(row.due), row.number, row.id.encode())

    def index_keys(self, row: TaskRow) -> tuple[list[bytes], bytes | None]:
        """Return all keys without a value that lead to a row, and which of them is for ``wake_at``."""
        task, id, state = task_folder(row.task), row.id.encode(), row.state
        index = self.index + task
        if row.is_erased:
            keys = []
        elif row.due == row.enqueued and state in ("waiting", "executing"):
            keys = [index + PLAIN + encode_time(row.enqueued) + id]
        else:
            keys = [index + LISTED[row.status][0] + encode_time(row.enqueued) + id]
            if state in DUE:
                keys.append(index + DUE[state] + encode_time(row.due) + id)
        if row.erase_at is not None:
            keys.append(self.times["erase_at"] + encode_time(row.erase_at) + task + id)
        if row.spare_at is not None:
            keys.append(self.times["spare_at"] + encode_time(row.spare_at) + task + id)
        if (wake_at := row.wake_at) is None:
            return keys, None
        keys.append(self.times["wake_at"] + encode_time(wake_at) + task + id)
        return keys, keys[-1]


layout_of: Final = functools.lru_cache(maxsize=64)(KeyLayout)


@functools.lru_cache(maxsize=4096)
def task_folder(task: str) -> bytes:
    """Return a task's part of a key, with its slash."""
    return quote(task, safe="").encode() + b"/"


@functools.lru_cache(maxsize=4096)
def task_of(part: bytes) -> str:
    """Return the task for its part of a key, without the slash."""
    return unquote(part.decode())


@functools.lru_cache(maxsize=1024)
def encode_time(seconds: float) -> bytes:
    """Return bytes that are in the order of the times. All times before 1970 are equal.

    >>> encode_time(1.8e9), decode_time(encode_time(1.8e9))
    (b'41dad274800/00000', 1800000000.0)
    """
    digits = _TIME.pack(seconds if seconds > 0 else 0.0).hex().encode()
    return b"%b/%b" % (digits[:11], digits[11:])


def decode_time(data: bytes) -> float:
    """Return the time with which ``data`` begins."""
    seconds: float = _TIME.unpack(bytes.fromhex(data[:11] + data[12:TIME_BYTES]))[0]
    return seconds


def stamp_of(claim: TaskClaim | None) -> bytes:
    """Return what a claim puts before the value of a waiting row."""
    encoded = msgspec.msgpack.encode(claim)
    return b"%b%04x%b" % (_STAMP_MARK, len(encoded), encoded)


def claim_in(value: bytes) -> TaskClaim:
    """Return the claim in the home of an executing row."""
    return _decode_claim(value[_STAMP_HEAD_BYTES : _stamp_end(value)])


def _stamp_end(value: bytes) -> int:
    return _STAMP_HEAD_BYTES + int(value[1:_STAMP_HEAD_BYTES], 16)


def decode_value(value: bytes) -> tuple[TaskRow, bytes]:
    """Return the row in a home, and the token of its input. With a token, the row's ``input`` is empty."""
    if value.startswith(_STAMP_MARK):
        end = _stamp_end(value)
        row, token = decode_value(value[end:])
        return replace(row, state="executing", claim=_decode_claim(value[_STAMP_HEAD_BYTES:end])), token
    if value.startswith(INPUT_MARK):
        return decode_row(value[1 + TOKEN_BYTES :]), value[1 : 1 + TOKEN_BYTES]
    return decode_row(value), b""
