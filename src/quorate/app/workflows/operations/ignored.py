"""Finds stored values of a run that the current code would ignore, for ``quorate app runs check``. Changes nothing.

A replay does not notice a renamed signal, or a field that was removed, or renamed together with its type. The run would
continue without that value.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from typing import Any, Final, TypeAlias

import msgspec

from quorate.app.core.records.runs import INPUT, JournalEntry
from quorate.app.model.definition import Definition
from quorate.app.state.store import Address
from quorate.app.values.signatures import dropped_arguments
from quorate.app.workflows.journal.records import Journal
from quorate.app.workflows.operations.checking import RunReader, read_head
from quorate.app.workflows.replay.program import Program
from quorate.errors import QuorateError

__all__ = ["find_ignored"]

SIGNALS: Final = "signals"
"""The name of the map that holds a run's unread signals."""
PAGE_ROWS: Final = 16
"""How many unread signals are fetched from the store per request."""

Decode: TypeAlias = Callable[[bytes], Any]


async def find_ignored(
    reader: RunReader, address: Address, journal: Journal, program: Program, definitions: Mapping[str, Definition]
) -> list[str]:
    """Return a warning for each stored signal or field of a run that the current code would ignore."""
    findings: dict[str, None] = {}
    for description, decode, data in _stored_values(journal, program, definitions):
        with contextlib.suppress(QuorateError):  # a value that does not fit its type is reported by the replay
            findings |= dict.fromkeys(_describe_ignored_fields(description, decode, data))
    for name in journal.record.signals:
        if name not in program.signals:
            findings[f"the signal {name} is unread, and the code does not declare it: keep it until it is read"] = None
    if any(name in program.signals for name in journal.record.signals):
        async for signal in _unread_signals(reader, address):
            if signal.name in program.signals:
                findings |= dict.fromkeys(_check_unread_signal(program, signal))
    return list(findings)


def _decoder(program: Program, type: Any) -> Decode:
    return functools.partial(program.decode, type=type, role="a stored value")


def _stored_values(
    journal: Journal, program: Program, definitions: Mapping[str, Definition]
) -> Iterator[tuple[str, Decode, bytes]]:
    """Yield (description, decoder, data) for each stored value that a replay passes to the workflow's code."""
    steps = {method.name: method for method in program.methods.values()}
    for key, entry in journal.entries.items():
        if not entry.value or entry.error is not None:
            continue
        component, _, name = key.partition("@")[0].partition(".")
        definition = definitions.get(component)
        if key == INPUT:
            yield "the input", _decoder(program, program.input_type), entry.value
        elif entry.kind == "step" and entry.name in steps:
            yield f"the result of {entry.name}()", steps[entry.name].decode_result, entry.value
        elif entry.kind == "signal" and (signal := entry.name.partition(" ")[2]) in program.signals:
            yield f"the signal {signal}", _decoder(program, program.signals[signal]), entry.value
        elif definition is None:
            continue
        elif definition.is_workflow:
            if entry.kind == "child":
                child: Program = definition.cls.__quorate_program__  # type: ignore[attr-defined]
                yield f"the result of {component}", _decoder(child, child.result_type), entry.value
        elif name in definition.methods:
            yield f"the result of {component}.{name}()", definition.methods[name].decode_result, entry.value


def _describe_ignored_fields(description: str, decode: Decode, data: bytes) -> list[str]:
    """Return a sentence about each stored field that the value's type lacks. Raises if the value cannot be decoded."""
    paths = dropped_arguments([""], [decode(data)], msgspec.msgpack.encode([msgspec.Raw(data)]))
    advice = "if it was renamed, keep the old field until these runs have ended"
    return [f"{description} has the field {path.removeprefix('.')}, which its type lacks: {advice}" for path in paths]


def _check_unread_signal(program: Program, signal: JournalEntry) -> list[str]:
    """Return warnings if an unread signal does not fit its declared type, or has fields that the type lacks."""
    description = f"the signal {signal.name}"
    try:
        return _describe_ignored_fields(description, _decoder(program, program.signals[signal.name]), signal.value)
    except QuorateError:
        return [f"{description} is unread, and does not fit its type: a wait for it would make the run stuck"]


async def _unread_signals(reader: RunReader, address: Address) -> AsyncIterator[JournalEntry]:
    head, _ = await read_head(reader, address)
    start = prefix = b"%b/%d/" % (SIGNALS.encode(), head.generation(SIGNALS))
    while rows := await reader.scan(address, "item", start, prefix + b"\xff", PAGE_ROWS):
        for row in rows:
            yield msgspec.msgpack.decode(row.value or b"", type=JournalEntry)
        start = rows[-1].name + b"\0"
