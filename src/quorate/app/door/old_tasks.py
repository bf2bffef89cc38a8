"""Turns a task that was stored as the run of a workflow into its row. This module does no I/O.

Such a run has a record, and a journal with its input, its only step and its end. Its map ``parents`` has the runs that
wait for it. A task of Django also has the output ``attempts``. Before there were queues, a record had no stage, so the
state of an open task is taken from its journal.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from quorate.app.core.records.call_id import fingerprint
from quorate.app.core.records.format import FORMAT
from quorate.app.core.records.head import Head, Result
from quorate.app.core.records.messages import StoredMessage
from quorate.app.core.records.runs import END, INPUT, JOURNAL, JournalEntry, RunRecord
from quorate.app.core.records.slots import Retentions
from quorate.app.delivery.row_starts import ENQUEUE_SOURCE
from quorate.app.delivery.step_calls import SKIPPED, verdict_of
from quorate.app.door.task_records import OldTaskRecord
from quorate.app.state import short_journal
from quorate.app.state.store import Entry
from quorate.app.tasks import remnants, transitions
from quorate.app.tasks.row import VERSION, CancelCause, ParentRun, PastAttempt, RequestReceipt, State, TaskRow
from quorate.app.values import flags
from quorate.app.workflows.journal.commit import PARENTS
from quorate.app.workflows.journal.records import Parent
from quorate.app.workflows.replay.program import Program
from quorate.errors import ConfigError, InvalidArgument

__all__ = ["REPEAT_SECONDS", "carrier_of", "receipt_of", "receipt_of_result", "record_in", "row_of_run"]

REPEAT_SECONDS: Final = 86_400.0
"""For how long after the conversion a row recognizes a step or a message that has reached the old run."""
_OUTPUTS: Final = "outputs"
_MAPS_OF_RUNS: Final = (JOURNAL, PARENTS, _OUTPUTS, "signals")
_TRUE: Final = msgspec.msgpack.encode(True)


class _Attempt(msgspec.Struct):
    """An item of the output ``attempts``. A later one with the same number adds the error."""

    number: int
    worker: str
    started_at: float
    error_class: str = ""
    traceback: str = ""


class _OutputBatch(msgspec.Struct, array_like=True):
    first: int
    items: list[bytes | list[int]]


_decode_record: Final = msgspec.msgpack.Decoder(OldTaskRecord).decode
_decode_entry: Final = msgspec.msgpack.Decoder(JournalEntry).decode
_decode_outcome: Final = msgspec.msgpack.Decoder(tuple[str, str, JournalEntry]).decode


def record_in(task: str, head: Head) -> OldTaskRecord | None:
    """Return the record in a head, or None if its run was erased. Raises ConfigError if it was never a task."""
    try:
        record = _decode_record(head.value[0]) if head.value else None
    except msgspec.DecodeError:
        raise _not_a_task(task) from None
    if record is not None and record.format >= FORMAT and record.stage is None:
        raise _not_a_task(task)
    return record


def _not_a_task(task: str) -> ConfigError:
    return ConfigError(
        f"{task} is a task here, and the app has stored state of a component or workflow with that name: give the task "
        f"another name, or erase that state with `quorate app remove APP {task}`"
    )


def row_of_run(program: Program, id: str, head: Head, items: Sequence[Entry], now: float) -> TaskRow | None:
    """Return the row for a key's head and items, or None if it has no run. Raises ConfigError if it was no task."""
    if any(item.name.partition(b"/")[0].decode() not in _MAPS_OF_RUNS for item in items):
        raise _not_a_task(program.name)
    if (record := record_in(program.name, head)) is None:
        return None
    journal = short_journal.unpack(head.journal, record)
    journal |= {name: _decode_entry(value) for name, value in _rows_of_map(head, items, JOURNAL)}
    if any(entry.kind in ("step", "call") and key != program.task_key for key, entry in journal.items()):
        raise _not_a_task(program.name)
    parents = [msgspec.msgpack.decode(value, type=Parent) for _, value in _rows_of_map(head, items, PARENTS)]
    enqueued = min(record.enqueued or record.due or record.started, record.started)
    is_enqueued = record.row.startswith(ENQUEUE_SOURCE)
    row = TaskRow(
        VERSION, program.name, id, "waiting", record.incarnation, journal[INPUT].value if INPUT in journal else b"",
        enqueued, record.due or record.begins or record.started, record.ticket % (1 << 63), record.group,
        record.priority, record.deadline, record.headers, origin=record.origin, creator=record.creator,
        source=b"" if is_enqueued else record.row, receipts=(receipt_of(record.row),) if is_enqueued else (),
        entry=_entry_of(record, journal.get(program.task_key)), generation=record.generation, repairs=record.repairs,
        history=None if program.task is not None else _history_of(record, head, items),
        parents=(
            *([ParentRun(*record.first_parent)] if record.first_parent else ()),
            *(ParentRun(parent.workflow, parent.key, parent.incarnation, parent.step) for parent in parents),
        ),
    )  # fmt: skip
    retentions = Retentions(program.retention, program.failed_retention, program.min_retention)
    if record.ended is not None:
        return _ended(row, program, record, journal.get(END), retentions)
    return _opened(replace(row, input=_input_for_new_rules(program, row.input)), record, now, retentions)


def _rows_of_map(head: Head, items: Sequence[Entry], map: str) -> Iterator[tuple[str, bytes]]:
    folder = f"{map}/{head.generation(map)}/".encode()
    return ((item.name[len(folder) :].decode(), item.value or b"") for item in items if item.name.startswith(folder))


def _entry_of(record: RunRecord, entry: JournalEntry | None) -> JournalEntry | None:
    """Return the entry of the step without what names an old worker, and after a ``resume()`` that was under way."""
    if entry is None:
        return None
    entry = replace(entry, position=0, shares_commit=False, runner=None, epoch=0, is_alone=False, cause=0)
    if not record.is_repairing or entry.ended is None:
        return entry
    if record.repairs[-1].from_step is not None:
        return None
    return replace(entry, attempts=0, prevented=0, error=None, ended=None, until=None) if entry.error else entry


def _cause_of_cancel(record: RunRecord) -> CancelCause:
    if not record.cancel:
        return ""
    return "deadline" if record.is_cancel_by_deadline else "parent" if record.is_cancel_by_parent else "request"


def _ended(
    row: TaskRow, program: Program, record: RunRecord, end: JournalEntry | None, retentions: Retentions
) -> TaskRow:
    assert record.ended is not None, "the run has ended"
    entry, error, state = row.entry, end and end.error, record.status
    assert state in ("completed", "failed", "canceled"), "the run has ended"
    if end is not None and error is None:
        entry = entry or JournalEntry("step", program.task_step.name, record.started, generation=record.generation)
        entry = replace(entry, value=end.value, ended=entry.ended or record.ended)
    row = replace(row, entry=entry, error=error, cancel=_cause_of_cancel(record), reason=record.reason)
    return transitions.end(row, state, record.ended, retentions, line=record.line)


def _opened(row: TaskRow, record: OldTaskRecord, now: float, retentions: Retentions) -> TaskRow:
    entry, cause = row.entry, _cause_of_cancel(record)
    if entry is not None and entry.ended is not None:  # only the end of the run is missing
        return transitions.end_attempt(replace(row, cancel=cause), entry, None, entry.ended, retentions)
    state: State = "waiting"
    if record.status == "stuck":
        state, row = "stuck", replace(row, reason=record.reason, line=record.line, stuck_at=record.stuck_at)
    elif record.is_queued and record.begins is not None:
        state = "delayed"
    elif entry is not None and entry.until is not None and record.stage != "waiting":
        state, row = "retrying", replace(row, due=entry.until)
    was_executing = state == "waiting" and not record.is_waiting
    row = replace(row, state=state, lost_at=now if was_executing else record.lost_at)
    return transitions.cancel(row, cause, now, retentions) if cause else row


def _input_for_new_rules(program: Program, data: bytes) -> bytes:
    """Drop a field that seems to be renamed. An old run got its default, and a row would be stuck."""
    try:
        program.decode(data, program.input_type, "the input")
    except InvalidArgument:
        with contextlib.suppress(InvalidArgument):
            input = program.decode(data, program.input_type, "the input", may_lose_fields=True)
            return flags.copy_flags(program.encode(input, program.input_type, "the input", is_received=True), data)
    return data


def _history_of(record: OldTaskRecord, head: Head, items: Sequence[Entry]) -> tuple[PastAttempt, ...]:
    attempts: dict[int, PastAttempt] = {}
    for name, value in _rows_of_map(head, items, _OUTPUTS):
        for item in msgspec.msgpack.decode(value, type=_OutputBatch).items if name.startswith("attempts/") else ():
            if isinstance(item, bytes):  # any other item marks a retry
                one = msgspec.msgpack.decode(item, type=_Attempt)
                attempts[one.number] = PastAttempt(one.worker, one.started_at, one.error_class, one.traceback)
    if not attempts and (first := record.first_attempt) is not None and first.state != "void":
        return (PastAttempt(first.worker, first.started),)
    return tuple(attempts.values())[-transitions.HISTORY_MAX :]


# What a key had besides its run


def receipt_of(*request: object, until: float = 0.0) -> RequestReceipt:
    """Return the receipt of a start. For a call or a message, ``request`` has the parts of ``Request.id``."""
    return RequestReceipt(bytes.fromhex(fingerprint(*request)[:24]), until, "created")


def receipt_of_result(result: Result, message: bytes, now: float) -> RequestReceipt | None:
    """Return the receipt for the stored result of a call, if its sender can outlast the stop of the workers.

    ``message`` is what that sender passes as ``Extra.message``.
    """
    if result.number or result.role == "reservation":
        return None
    is_held = message or result.origin is not None
    until = max(result.expires, now + REPEAT_SECONDS) if is_held else result.expires
    receipt, value = receipt_of(result.caller, 0, message, until=until), bytes(result.value)
    if verdict_of(value)[0] == SKIPPED:
        return replace(receipt, outcome="skipped")
    return receipt if value == _TRUE or result.incarnation < 0 else replace(receipt, outcome="done")


def carrier_of(task: str, message: StoredMessage, now: float) -> TaskRow | None:
    """Return a remnant that delivers a message with an outcome to its parent, or None for any other message.

    The remnant has an id of its own, because the run may have been erased, resumed or replaced since.
    """
    if message.method not in ("child_completed", "child_ended"):
        return None
    incarnation, step, outcome = _decode_outcome(message.arguments)
    ended = outcome.ended or outcome.started
    return replace(
        remnants.new_remnant((task, f"outcome~{message.id}"), ended), incarnation=message.id, headers=message.headers,
        entry=outcome, error=outcome.error, parents=(ParentRun(message.component, message.key, incarnation, step),),
        remind_at=now,
    )  # fmt: skip
