"""Decodes the journal entries that are stored in a key's main row, so that a short run needs no other rows. No I/O.

Each entry is a MessagePack array that begins with its name. The common kinds of entry have a short form::

    ["input" or "end", time, value]      the time is nil if it equals the record's ``started`` or ``ended``
    [key, position, ended, microseconds, line, arguments, value, digest]      a step whose first attempt has succeeded
    [key, entry]                         any other outcome, or the open step of a task

``microseconds`` is the duration of the attempt. ``line`` is "file:number", or just the number if the previous step is
in the same file. ``digest`` is omitted if it can be computed from the arguments. ``core/runs/journal.pxi`` writes these
forms. If an entry is both here and in a row of its own, the row takes precedence.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import msgspec

from quorate.app.core._core import digest_of_scalars
from quorate.app.core.records.runs import END, INPUT, JournalEntry, RunRecord
from quorate.app.state.runs import RunFields

__all__ = ["unpack"]

_decode: Final = msgspec.msgpack.Decoder(list[Any]).decode
_decode_pair: Final = msgspec.msgpack.Decoder(tuple[str, JournalEntry]).decode


def unpack(items: Sequence[msgspec.Raw], record: RunRecord | RunFields) -> dict[str, JournalEntry]:
    """Decode the entries in ``Head.journal``, and return them by name."""
    entries, file = {}, ""
    for item in items:
        name, *fields = _decode(item)
        if len(fields) == 1:
            entries[name] = _decode_pair(item)[1]
        elif len(fields) == 2 and name == INPUT:
            entries[name] = JournalEntry("input", INPUT, fields[0] or record.started, value=fields[1])
        elif len(fields) == 2:
            ended = fields[0] or record.ended or 0.0
            entries[name] = JournalEntry("end", END, ended, ended=ended, value=fields[1])
        else:
            position, ended, microseconds, line, arguments, value, *digest = fields
            line = line if isinstance(line, str) else f"{file}:{line}"
            file = line.rpartition(":")[0]
            entries[name] = JournalEntry(
                "step", name.rpartition("#")[0], ended - microseconds / 1e6, line,
                digest[0] if digest else digest_of_scalars(_decode(arguments)), arguments,
                position=position, ended=ended, value=value, attempts=1,
            )  # fmt: skip
    return entries
