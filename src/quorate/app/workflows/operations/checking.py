"""Replays stored runs against the current code, to predict which runs would become stuck.

Nothing here activates a key, runs a step or writes to the store. ``quorate.testing.replay``, ``quorate app runs check``
and the workers' own check in ``deployment.py`` all rely on :meth:`Checker.find_fault`.
"""

from __future__ import annotations

import asyncio
import functools
import sys
from collections.abc import Awaitable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol, final

import msgspec

from quorate.app.calling.reference import Reference, reference_class
from quorate.app.core.records.head import Head, decode_head
from quorate.app.core.records.runs import INPUT, VERSION, RunRecord
from quorate.app.model.clock import Clock
from quorate.app.model.context import Runtime
from quorate.app.model.definition import Definition
from quorate.app.model.extensions import Extensions
from quorate.app.state.store import Address, Entry, Kind
from quorate.app.workflows.journal.reading import JournalReader
from quorate.app.workflows.journal.records import Journal
from quorate.app.workflows.replay.program import Program
from quorate.app.workflows.replay.replay import Fault, Replay, runtime_for_runs

__all__ = ["BATCH_RUNS", "Checker", "RunReader", "Verdict", "offline_runtime", "read_head"]

BATCH_RUNS: Final = 32
"""How many journals a check holds in memory at a time."""
CONFIRMATION_READS_MAX: Final = 3
"""The maximum number of times that a check reads one run. It rereads a run to confirm a mismatch with the code."""

_decode_record: Final = msgspec.msgpack.Decoder(RunRecord).decode


class RunReader(Protocol):
    """The methods of a :class:`BaseStore` that a check uses."""

    def load(self, address: Address) -> Awaitable[tuple[int, bytes]]: ...
    async def scan(self, address: Address, kind: Kind, start: bytes, end: bytes, limit: int) -> list[Entry]: ...
    async def scan_page(self, address: Address, start: bytes, end: bytes, limit: int) -> tuple[list[Entry], bool]: ...


class Verdict(NamedTuple):
    """The result of checking a run that has not ended. ``fault`` says why the run would be stuck, or is None."""

    address: Address
    record: RunRecord
    fault: Fault | None
    journal: Journal


def offline_runtime(extensions: Extensions) -> Runtime:
    """Return a runtime for replays in a process where the app does not run."""

    def reference(definition: Definition, *arguments: Any) -> Reference:
        return reference_class(definition)(definition, None, *arguments)

    unused: Any = None
    return runtime_for_runs(Runtime(extensions, asyncio.get_running_loop(), unused, Clock(), reference, unused))


async def read_head(reader: RunReader, address: Address) -> tuple[Head, RunRecord | None]:
    """Return a key's head (its main row), and the run's record in it. The record is None if the key holds no run."""
    head = decode_head((await reader.load(address))[1])
    try:
        return head, _decode_record(head.value[0]) if head.value else None
    except msgspec.DecodeError:  # the key holds the state of an ordinary component, not a run
        return head, None


async def _read_open_run(reader: RunReader, address: Address) -> Journal | None:
    head, record = await read_head(reader, address)
    if record is None or record.ended is not None:
        return None
    scans = functools.partial(reader.scan, address), functools.partial(reader.scan_page, address)
    entries = await JournalReader(*scans, head, record).read()
    return Journal(address.component, address.key.decode(), record, entries)


@final
class Checker:
    """Checks runs against the code of one workflow. ``runtime`` must come from ``runtime_for_runs()``."""

    def __init__(self, program: Program, runtime: Runtime, resources: Mapping[str, object]) -> None:
        self.program: Final = program
        self.replaying: str | None = None
        """The id of the run being replayed. Another thread may read this, to report which run blocks the event loop."""
        self._runtime = runtime
        self._resources = resources

    async def find_fault(self, journal: Journal) -> Fault | None:
        """Replay a journal, and return why the workflow's code would leave the run stuck, or None."""
        if journal.record.version > VERSION or INPUT not in journal.entries:
            reason = "the journal is incomplete, or a later version of Quorate has written it"
            return Fault(reason, self.program.first_line)
        replay = Replay(self.program, journal.id, journal.record, self._runtime, self._resources)
        self.replaying = journal.id
        try:
            # q.logger is muted up to the journal position `seen`, so sys.maxsize mutes the whole replay.
            for pause_index, _ in enumerate(replay.replay(journal.entries[INPUT], journal.entries, seen=sys.maxsize)):
                if pause_index:
                    await asyncio.sleep(0)
            ends_by_pending_cancel = journal.record.cancel == "requested" and replay.can_cancel_bug()
        finally:
            unload_fault = replay.unload()
            self.replaying = None
        return None if ends_by_pending_cancel else replay.fault or unload_fault

    async def check(self, reader: RunReader, addresses: Sequence[Address]) -> list[Verdict]:
        """Return a verdict for each unfinished run at these addresses. Other addresses are skipped.

        Reading a run takes several requests. If the run changes between them, the journal that was read is
        inconsistent, and its replay may show a false fault. So a run with a fault is read again. The fault is reported
        if the journal is unchanged, or if each of ``CONFIRMATION_READS_MAX`` different journals shows a fault.
        """
        verdicts: dict[bytes, Verdict] = {}
        journals_with_fault: dict[bytes, Journal] = {}
        for _ in range(CONFIRMATION_READS_MAX):
            journals = await asyncio.gather(*(_read_open_run(reader, address) for address in addresses))
            unconfirmed = []
            for address, journal in zip(addresses, journals, strict=True):
                if journal is None:
                    verdicts.pop(address.key, None)
                elif journal != journals_with_fault.get(address.key):
                    fault = None if journal.record.is_repairing else await self.find_fault(journal)
                    verdicts[address.key] = Verdict(address, journal.record, fault, journal)
                    if fault is not None:
                        journals_with_fault[address.key] = journal
                        unconfirmed.append(address)
                    await asyncio.sleep(0)
            addresses = unconfirmed
        return list(verdicts.values())
