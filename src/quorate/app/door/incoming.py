"""Decodes the rows that ``enqueue`` stored before a task was a row. This module does no I/O.

::

    incoming/<task>/p<rank><group>/<time><number><random>      an IncomingRow
    incoming/<task>/<time><number><random>                     the same, from an earlier caller

The relay ``outbox::enqueue`` started their runs. Such a run names its row in ``RunRecord.row``.
"""

from __future__ import annotations

from typing import Final

import msgspec

from quorate.app.delivery.row_starts import ENQUEUE_SOURCE

__all__ = ["INCOMING", "RELAY", "IncomingRow", "decode_incoming", "folder_of", "source_of", "task_of"]

INCOMING: Final = b"incoming/"
RELAY: Final = "outbox::enqueue"
VERSION: Final = 1


class IncomingRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The start of a task. ``arguments`` are those of ``start_with``: the input, and the options with their time."""

    version: int
    id: str
    arguments: bytes
    headers: dict[str, str] | None
    signature: bytes


_decode: Final = msgspec.msgpack.Decoder(IncomingRow).decode


def decode_incoming(value: bytes) -> IncomingRow:
    """Decode a row. Raises DecodeError or ValueError."""
    if (row := _decode(value)).version != VERSION:
        raise ValueError(f"it has the version {row.version}")
    return row


def folder_of(task: str) -> bytes:
    """Return the common prefix of the names of a task's rows."""
    return b"%b%b/" % (INCOMING, task.encode())


def task_of(name: bytes) -> str:
    """Return the task of the row with a name."""
    return name[len(INCOMING) :].partition(b"/")[0].decode(errors="replace")


def source_of(name: bytes) -> bytes:
    """Return ``RunRecord.row`` of the run that the row with a name has started."""
    return ENQUEUE_SOURCE + name.split(b"/", 2)[-1]
