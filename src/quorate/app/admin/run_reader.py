"""Reads runs for operators from the store, which needs no worker. No run is loaded for that.

If this process cannot open the store, a worker reads it instead; see ``readers.py``.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time
from collections.abc import AsyncIterator, Sequence
from functools import cached_property
from typing import Final, NamedTuple, final

import msgspec

from quorate.app.admin.connection import Admin
from quorate.app.admin.indexes import ask_search
from quorate.app.admin.offline import known_programs, open_offline_store
from quorate.app.admin.readers import Reader, WorkerReader
from quorate.app.admin.run_rows import DJANGO_PREFIX, RunFilter, RunRow, describe_call, make_row
from quorate.app.common.batches import in_batches, read_each
from quorate.app.common.names import list_names
from quorate.app.core._core import slot_of
from quorate.app.core.records.head import Head, decode_head
from quorate.app.core.records.runs import INPUT, NEXT_OWNER, JournalEntry, RunRecord, is_for_next_owner
from quorate.app.delivery.row_starts import RELAY_PREFIX
from quorate.app.indexes.builds import watched_builds
from quorate.app.indexes.queries import describe_progress
from quorate.app.model.search import Count, Find, IndexNotReady, Page, Query, index_prefix
from quorate.app.placement.table import explain_undeclared
from quorate.app.state.store import Address, IndexRange, IndexStore
from quorate.app.stores.binding import CLUSTER
from quorate.app.tasks.dispatch.roster import explain_wait, find_pause, is_unattended
from quorate.app.tasks.intake.lookups import count_enqueued
from quorate.app.tasks.intake.relay import RELAY
from quorate.app.tasks.intake.rows import folder_of
from quorate.app.tasks.programs import Programs
from quorate.app.workflows.journal.reading import JournalReader
from quorate.app.workflows.journal.records import Journal, to_datetime
from quorate.app.workflows.operations.control import RunControl, RunReport, build_report, to_plain_data
from quorate.errors import Indeterminate, InvalidArgument, NoSuchRun, NotHappened, QuorateError, Unsupported

__all__ = ["BY_GROUP", "BY_STATUS", "AppRuns", "FoundRun", "Span", "open_runs"]

BY_STATUS: Final = "by_status"
BY_GROUP: Final = "by_group"
INDEX_VERSION: Final = 1
LOADS_AT_ONCE: Final = 64
ATTEMPT_SECONDS: Final = 1.0
"""How long a list waits for the owner of an executing task, which alone knows when its own attempt began."""

_MAY_STILL_EXECUTE: Final = "its attempt goes on if its worker is only frozen or cut off"
_decode_record: Final = msgspec.msgpack.Decoder(RunRecord).decode


class Span(NamedTuple):
    """A range of positions in an index of a workflow. Without an ``index_name``, it is in the backlog."""

    workflow: str
    index_name: str
    start: bytes
    end: bytes


class FoundRun(NamedTuple):
    """A run as it was read. ``position`` is its place in the span that has led to it."""

    workflow: str
    key: bytes
    head: Head
    record: RunRecord
    position: bytes = b""


@contextlib.asynccontextmanager
async def open_runs(admin: Admin, store: str = CLUSTER) -> AsyncIterator[AppRuns]:
    """Open the runs of an app. ``store`` is the URL of its database, if it keeps its state in one.

    Raises Unreachable if no worker runs, and this process cannot open the store.
    """
    async with contextlib.AsyncExitStack() as stack:
        reader: Reader
        try:
            reader = await stack.enter_async_context(open_offline_store(admin, store))
        except QuorateError, ImportError:  # for example, this process lacks the database's URL, driver or rights
            if not admin.table.workers:
                raise
            reader = WorkerReader(admin)
        yield AppRuns(admin, reader)


@final
class AppRuns:
    """The stored runs of one app. Its methods raise the errors of the store, and IndexNotReady."""

    def __init__(self, admin: Admin, store: Reader, *, assumes_absent_workers_died: bool = True) -> None:
        self.admin: Final = admin
        self.store: Final = store
        self._assumes_absent_workers_died: Final = assumes_absent_workers_died
        self._index_store: Final = store if isinstance(store, IndexStore) else None
        self._programs = Programs()
        self._programs_at = -1
        """The value of ``Table.worker_changes`` for which ``_programs`` is valid."""

    @property
    def is_direct(self) -> bool:
        """Whether this process reads the store itself."""
        return self._index_store is not None

    @cached_property
    def relays(self) -> list[str]:
        """The names of the app's relays.

        Once a task has been enqueued, this includes the relay of ``enqueue``, even if no worker has declared it yet.
        """
        table = self.admin.table
        names = {name for name in table.declarations if name.startswith(RELAY_PREFIX)}
        return sorted(names | {RELAY} if table.has_incoming else names)

    def has_no_owners(self, workflow: str) -> bool:
        """Return whether no worker owns any run of a workflow, so that the stored stages do not change."""
        return not self.admin.table.claims.get(workflow)

    # Names

    async def find_unreadable_workflows(self) -> list[str]:
        """Return the workflows and tasks that were deleted from the code, and whose runs this process cannot search."""
        deleted = sorted(filter(self.admin.table.is_undeclared, (await self._get_known_programs()).entries))
        return [name for name in deleted if not (self.is_direct and self.has_index(name, BY_STATUS))]

    async def workflows(self) -> list[str]:
        """Return the workflows and tasks that the workers declare, and those in the store."""
        table = self.admin.table
        if table.workers:
            return sorted((await self._get_known_programs()).entries.keys() - await self.find_unreadable_workflows())
        if entries := (await self._get_known_programs()).entries:
            return sorted(entries)
        # The names are missing after an import, and in some old apps.
        answers = await read_each(sorted(table.index_rows.keys() & table.declarations.keys()), self._is_workflow)
        return [name for name, is_workflow in answers.items() if is_workflow]

    async def _is_workflow(self, component: str) -> bool:
        builds = watched_builds(self.admin.table, component)
        if builds is None or BY_STATUS not in builds.indexes:
            return False
        for key in await self.store.keys(component, b"", 1):  # a component may have an index of that name too
            with contextlib.suppress(NoSuchRun):
                try:
                    await self.load(component, key)
                except Unsupported:
                    return False
        return True

    async def queue_of(self, workflow: str) -> str | None:
        """Return the queue of a task, or None for a workflow."""
        if (entry := (await self._get_known_programs()).entries.get(workflow)) is not None:
            return entry.queue
        return workflow.removeprefix(DJANGO_PREFIX) if workflow.startswith(DJANGO_PREFIX) else None

    async def _get_known_programs(self) -> Programs:
        if self._programs_at != (changes := self.admin.table.worker_changes):
            self._programs, self._programs_at = await known_programs(self.admin), changes
        return self._programs

    async def select_workflows(self, filter: RunFilter) -> list[str]:
        """Return the workflows that can have a match. Raises InvalidArgument for an unknown name."""
        names = known = await self.workflows()
        if "." in filter.workflow:
            names = [name for name in known if name.startswith(DJANGO_PREFIX)]
        elif filter.workflow:
            names = [name for name in known if name == filter.workflow]
        if filter.workflow and not names:
            if self.admin.table.is_undeclared(filter.workflow):
                raise InvalidArgument(explain_undeclared(filter.workflow, self.admin.name))
            if filter.workflow not in (enqueued := await count_enqueued(self.admin.client, time.time())):
                expected = list_names(sorted({*known, *enqueued}), like=filter.workflow)
                raise InvalidArgument(f"there is no workflow or task {filter.workflow!r}: expected one of {expected}")
        if not filter.queue:
            return names
        queues = {name: await self.queue_of(name) for name in (*known, *await self.find_unreadable_workflows())}
        if filter.queue not in queues.values():
            expected = list_names(sorted({queue for queue in queues.values() if queue}), like=filter.queue)
            raise InvalidArgument(f"unknown queue {filter.queue!r}: expected one of {expected}")
        return [name for name in names if queues[name] == filter.queue]

    async def workflow_of(self, name: str, id: str) -> str:
        """Return the workflow of a run. ``name`` may be the path of a Django task, whose id begins with its queue."""
        names = await self.select_workflows(RunFilter(name))
        if name in names:
            return name
        if "." not in name:
            raise NoSuchRun(f"the run {id!r} does not exist, because no worker has declared {name!r}: check the name")
        if (workflow := DJANGO_PREFIX + id.rpartition("-")[0]) not in names:
            raise NoSuchRun(f"{name} {id!r} does not exist: the id of a task of Django begins with its queue")
        return workflow

    async def find_run(self, name: str, id: str) -> str:
        """Return the workflow of a run, like :meth:`workflow_of`, but first wait for an enqueued task to get its run.

        Raises NoSuchRun if the run is still missing while earlier enqueued rows of its task remain.
        """
        admin, workflow = self.admin, await self.workflow_of(name, id)
        if not admin.table.has_incoming or await self.queue_of(workflow) is None:
            return workflow
        if decode_head((await self.store.load(self._address(workflow, id.encode(errors="backslashreplace"))))[1]).value:
            return workflow
        if not self.has_no_owners(workflow):
            await RunControl(admin.name, admin.caller(), admin.table, admin.timeout).wait_for_run(workflow, id)
        elif await admin.client.range(prefix=folder_of(workflow), limit=1):
            raise NoSuchRun(
                f"{workflow} {id!r} does not exist yet, but may be enqueued: earlier incoming rows of its task remain; "
                "start a worker that has this task"
            )
        return workflow

    async def may_skip(self, workflow: str, filter: RunFilter) -> bool:
        """Return whether a search may leave out a workflow whose index is not complete.

        A workflow that has never had a worker has no runs, and must not hide those of the others.
        """
        return filter.workflow != workflow and not await self.store.keys(workflow, b"", 1)

    def has_index(self, workflow: str, index: str) -> bool:
        """Return whether an index of a workflow is complete."""
        return bool(self._seal_of(workflow, index))

    def _seal_of(self, workflow: str, index: str) -> bytes:
        builds = watched_builds(self.admin.table, workflow)
        build = None if builds is None else builds.select("complete").get(index)
        return b"" if build is None else build.id.encode()

    # Indexes

    async def count(self, span: Span) -> int:
        """Return the number of runs in a span."""
        if self._index_store is not None:
            count, seal = await self._index_store.count(_range_of(span))
            if self._is_sealed(span, seal):
                return count
        return int(await ask_search(self.admin, Count(_query_of(span, False)), int))

    async def search(self, span: Span, limit: int, reverse: bool = False) -> tuple[list[FoundRun], bytes | None]:
        """Return the first runs of a span, and the last position that was read, which is None if no more follow."""
        if self._index_store is not None:
            rows = _range_of(span)
            matches, seal = await self._index_store.search(rows, limit, reverse)
            skipped = len(rows.start) - len(span.start)
            positions = {match.key: match.name[skipped:] + match.key for match in matches}
            last = positions[matches[-1].key] if len(matches) == limit else None
            if not span.index_name:  # these rows come without heads
                return await self._load_all(span.workflow, positions), last
            if self._is_sealed(span, seal):
                runs = [_decode(span.workflow, match.key, match.head, positions[match.key]) for match in matches]
                return [run for run in runs if run is not None], last
        page: Page = await ask_search(self.admin, Find(_query_of(span, reverse), limit), Page)
        return await self._load_all(span.workflow, {hit.key: hit.term + hit.key for hit in page.hits}), page.last

    def _is_sealed(self, span: Span, seal: bytes) -> bool:
        """Return whether rows came from a complete index. If not, a worker has to answer, or say why it cannot."""
        if not span.index_name or (seal and seal == self._seal_of(span.workflow, span.index_name)):
            return True
        if (table := self.admin.table).workers:
            return False
        progress = describe_progress(table, span.workflow, span.index_name, INDEX_VERSION, None)
        raise IndexNotReady(f"the runs of {span.workflow} cannot be listed until a worker has indexed them: {progress}")

    async def find_loaded(self, workflow: str) -> list[FoundRun]:
        """Return the runs that are executing or stuck. Only those have a reminder for the next owner of their slot."""
        assert not isinstance(self.store, WorkerReader), "the reader is direct"
        keys = {}
        for slot in range(self.admin.declaration(workflow).slots):
            async for entry in self.store.due((workflow, slot), NEXT_OWNER):
                if entry.kind == "reminder" and is_for_next_owner(entry.name, entry.due):
                    keys[entry.key] = b""
        return await self._load_all(workflow, keys)

    # Single runs

    async def load(self, workflow: str, key: bytes) -> FoundRun:
        """Return a run. Raises NoSuchRun."""
        if (run := _decode(workflow, key, (await self.store.load(self._address(workflow, key)))[1], b"")) is None:
            raise NoSuchRun(f"{workflow} {key.decode(errors='backslashreplace')!r} does not exist: check the id")
        return run

    async def _load_all(self, workflow: str, positions: dict[bytes, bytes]) -> list[FoundRun]:
        runs = []
        for keys in in_batches(list(positions), LOADS_AT_ONCE):
            heads = await asyncio.gather(*(self.store.load(self._address(workflow, key)) for key in keys))
            runs += [_decode(workflow, key, head, positions[key]) for key, (_, head) in zip(keys, heads, strict=True)]
        return [run for run in runs if run is not None]

    def _address(self, workflow: str, key: bytes) -> Address:
        return Address(workflow, slot_of(key, self.admin.declaration(workflow).slots), key)

    def _journal(self, run: FoundRun) -> JournalReader:
        address = self._address(run.workflow, run.key)
        scan = functools.partial(self.store.scan, address)
        return JournalReader(scan, functools.partial(self.store.scan_page, address), run.head, run.record)

    async def make_rows(self, runs: Sequence[FoundRun], filter: RunFilter) -> list[tuple[bytes, RunRow]]:
        """Return the positions and the rows of those runs that match. See also :meth:`complete`."""
        rows = []
        for run in runs:
            record = self._without_lost_attempt(run.workflow, run.record)
            # Without an owner, a delayed or retrying task keeps its stored stage after it becomes due. Treat it as
            # waiting, as the counts of queues do, and as the next worker will when it cancels tasks. A search for
            # retrying tasks still finds it, because its error may be why the workers were stopped.
            if filter.stage in ("delayed", "waiting") and self.has_no_owners(run.workflow) and _is_due(record):
                record = msgspec.structs.replace(record, stage="waiting", is_queued=False)
            if not filter.matches_record(record):
                continue
            journal = self._journal(run)
            entry = journal.entries_in_head().get(INPUT)
            input = await journal.value(INPUT) if entry is None else entry.value
            task, arguments = describe_call(run.workflow, to_plain_data(input))
            if filter.matches_call(task, arguments) or filter.matches_call(run.workflow, arguments):
                queue = await self.queue_of(run.workflow)
                row = make_row(run.workflow, run.key.decode(), record, queue, task, arguments)
                rows.append((run.position, _note_lost_attempt(row, run.record)))
        return rows

    def _without_lost_attempt(self, workflow: str, record: RunRecord) -> RunRecord:
        """Return the record, with the stage "executing" changed to "waiting" if no worker declares or owns the task."""
        may_be_lost = record.stage == "executing" and self._assumes_absent_workers_died
        if not may_be_lost or not is_unattended(self.admin.table, workflow):
            return record
        return msgspec.structs.replace(record, stage="waiting", due=record.due or record.started)

    async def complete(self, rows: Sequence[RunRow]) -> list[RunRow]:
        """Return the rows with what records lack: the worker of an executing task, and why a waiting one waits."""
        tasks = {(row.queue, row.workflow) for row in rows if row.stage == "waiting" and row.queue}
        reasons = {task: self._explain_wait(queue, task) for queue, task in tasks}
        rows = [_with_reason(row, reasons.get(row.workflow, "")) if row.stage == "waiting" else row for row in rows]
        return [
            row for batch in in_batches(rows, LOADS_AT_ONCE) for row in await asyncio.gather(*map(self._locate, batch))
        ]

    def _explain_wait(self, queue: str, task: str) -> str:
        table = self.admin.table
        if table.is_undeclared(task):
            return explain_undeclared(task, self.admin.name)
        return explain_wait(table, queue, task) if table.workers else find_pause(table, queue, task) or "no worker runs"

    async def _locate(self, row: RunRow) -> RunRow:
        if row.stage != "executing":
            return row
        admin, key = self.admin, row.id.encode()
        try:
            run = await self.load(row.workflow, key)
        except NoSuchRun:
            return row
        steps = [entry for entry in (await self._journal(run).read()).values() if entry.kind == "step"]
        # An attempt in another worker has a stored token. An attempt of the owner has none.
        if (entry := next((step for step in steps if step.runner and not step.position), None)) is not None:
            return _with_attempt(row, "", entry)
        if (claim := admin.table.claim(row.workflow, self._address(row.workflow, key).slot)) is None:
            return row
        control = RunControl(admin.name, admin.caller(), admin.table, ATTEMPT_SECONDS)
        try:
            entry = await control.find_attempt(row.workflow, row.id)
        except NotHappened, Indeterminate, InvalidArgument:  # for example, the task blocks its worker
            entry = None
        return _with_attempt(row, claim.worker, entry)

    async def read_journal(self, workflow: str, id: str) -> Journal:
        """Return all that a run has stored. Raises NoSuchRun."""
        run = await self.load(workflow, id.encode(errors="backslashreplace"))
        entries = await self._journal(run).read()
        if INPUT not in entries:
            raise NoSuchRun(f"{workflow} {id!r} has just been erased or has restarted: try again")
        return Journal(workflow, id, run.record, entries)

    async def read(self, name: str, id: str) -> tuple[Journal, dict[str, JournalEntry]]:
        """Return the journal of a run, and the attempts and waits that are under way, which only its owner knows.

        ``name`` is as in :meth:`workflow_of`. Raises NoSuchRun.
        """
        admin, workflow = self.admin, await self.find_run(name, id)
        if not self.has_no_owners(workflow):
            try:
                return await RunControl(admin.name, admin.caller(), admin.table, admin.timeout).read(workflow, id)
            except NotHappened:  # the owner may be dead, or this store may be a copy of the owner's
                if not self.is_direct:
                    raise
        return await self.read_journal(workflow, id), {}

    async def report(self, name: str, id: str) -> RunReport:
        """Return a run with its steps, as :meth:`read` finds it. The report's ``status`` is a :class:`RunRow`."""
        journal, under_way = await self.read(name, id)
        workflow = journal.workflow
        report = build_report(journal, under_way)
        call = describe_call(workflow, report.input)
        record = self._without_lost_attempt(workflow, journal.record)
        row = make_row(workflow, id, record, await self.queue_of(workflow), *call)
        [row] = await self.complete([_note_lost_attempt(row, journal.record)])
        return msgspec.structs.replace(report, status=msgspec.structs.replace(row, steps=report.status.steps))


def _is_due(record: RunRecord) -> bool:
    return record.stage in ("delayed", "retrying") and record.due <= time.time()


def _note_lost_attempt(row: RunRow, stored: RunRecord) -> RunRow:
    """Add a warning to the row of a task that is shown as waiting only because its worker is absent."""
    is_lost = (stored.stage, row.stage) == ("executing", "waiting")
    return msgspec.structs.replace(row, reason=_MAY_STILL_EXECUTE) if is_lost else row


def _with_reason(row: RunRow, reason: str) -> RunRow:
    """Return the row with the reason for its wait, followed by any warning of :func:`_note_lost_attempt`."""
    if reason and row.reason == _MAY_STILL_EXECUTE:
        reason = f"{reason}; {row.reason}"
    return msgspec.structs.replace(row, reason=reason)


def _with_attempt(row: RunRow, owner: str, entry: JournalEntry | None) -> RunRow:
    worker = owner if entry is None or entry.runner is None else entry.runner.worker
    return msgspec.structs.replace(row, worker=worker, since=None if entry is None else to_datetime(entry.started))


def _range_of(span: Span) -> IndexRange:
    prefix = index_prefix(span.index_name, INDEX_VERSION) if span.index_name else b""
    return IndexRange(span.workflow, span.index_name, prefix + span.start, prefix + max(span.start, span.end))


def _query_of(span: Span, reverse: bool) -> Query:
    return Query(span.workflow, span.index_name, INDEX_VERSION, b"", span.start, span.end, reverse=reverse)


def _decode(workflow: str, key: bytes, data: bytes, position: bytes) -> FoundRun | None:
    """Decode a stored run, or return None if it has been erased."""
    try:
        head = decode_head(data)
        return FoundRun(workflow, key, head, _decode_record(head.value[0]), position) if head.value else None
    except msgspec.DecodeError as error:
        raise Unsupported(
            f"the stored run {key!r} of {workflow} cannot be read: {error}; use the version of Quorate that the "
            "workers have"
        ) from None
