"""Builds the row of a new run, and compares a repeated start with the row that exists. This module does no I/O."""

from __future__ import annotations

import itertools
from typing import Any, Final

import msgspec

from quorate.app.core._core import new_message_id
from quorate.app.core.records.runs import RunRecord
from quorate.app.tasks.row import VERSION, TaskRow
from quorate.app.values import flags
from quorate.app.workflows.journal.records import StartOptions
from quorate.app.workflows.replay.program import Program
from quorate.errors import InvalidArgument

__all__ = ["check_same_input", "input_in", "new_row", "start_arguments", "start_with_arguments"]

INCARNATION_LENGTH: Final = 16
_ARRAY_OF_ONE: Final = 0x91

_numbers: Final = itertools.count()
"""Keeps the order of the rows that this process creates within one tick of its clock."""
_split: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


def new_row(
    program: Program, id: str, input: bytes, options: StartOptions, now: float, *,
    headers: dict[str, str] | None = None, signature: bytes | None = None, has_random_id: bool = False,
    source: bytes = b"",
) -> TaskRow:  # fmt: skip
    """Return the row of a new run. Its times count from ``options.since``, but never from later than ``now``."""
    enqueued = now if options.since is None else min(options.since, now)
    due = enqueued + options.after
    return TaskRow(
        VERSION, program.name, id, "delayed" if due > now else "waiting", new_message_id()[:INCARNATION_LENGTH], input,
        enqueued, due, next(_numbers), options.group, options.priority or 0,
        None if options.deadline is None else enqueued + options.deadline, headers,
        signature=signature, has_random_id=has_random_id, origin=options.origin, source=source,
        history=() if program.task is None else None,  # only Django's queues have no Task
    )  # fmt: skip


def input_in(arguments: bytes) -> bytes:
    """Return the input among the encoded arguments of a start, with its flags. Raises DecodeError or IndexError."""
    if arguments[0] == _ARRAY_OF_ONE:  # fast path
        return arguments[1:]
    input = bytes(_split(arguments)[0])
    return flags.copy_flags(input, arguments) if flags.is_secret(arguments) else input


def start_arguments(input: bytes) -> bytes:
    """Return the encoded arguments of ``start`` for an encoded input."""
    return flags.build_array([input])


def start_with_arguments(row: TaskRow) -> bytes:
    """Return the encoded arguments of the ``start_with`` that would create a new row again."""
    after = round(row.due - row.enqueued, 6)  # a time since 1970 has no more digits than that
    deadline = None if row.deadline is None else round(row.deadline - row.enqueued, 6)
    options = StartOptions(row.group, row.priority or None, after, deadline, row.enqueued, row.origin)
    return flags.build_array([row.input, msgspec.msgpack.encode(options)])


def check_same_input(program: Program, input: Any, row: TaskRow) -> None:
    """Raise InvalidArgument unless a row has this input. Defaults, and fields that a factory fills, do not count."""
    try:
        first = program.cls.__quorate__.methods["start"].decode_arguments(start_arguments(row.input))[0]
    except InvalidArgument:
        difference: str | None = "which this version cannot read"
    else:
        digest, shape = program.describe_input(first)
        record = RunRecord("", version=0, status="running", started=0, epoch=0, digest=digest, shape=shape)
        difference = program.input_difference(input, record, program.extensions.codec.encode(first))
    if difference is not None:
        detail = f" ({difference})" if difference else ""
        raise InvalidArgument(
            f"{row.task} {row.id!r} was started with another input{detail}: use a new id for a new run"
        )
