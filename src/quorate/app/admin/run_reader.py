"""Reads runs for operators from the store, which needs no worker. No run is loaded for that.

If this process cannot open the store, a worker reads it instead; see ``readers.py`` and ``task_desk.py``.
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
from quorate.app.admin.offline import known_programs
from quorate.app.admin.readers import Reader, WorkerReader
from quorate.app.admin.run_rows import DJANGO_PREFIX, RunFilter, RunRow, describe_call, make_row
from quorate.app.admin.task_desk import TaskDesk
from quorate.app.admin.task_reader import TaskReader
from quorate.app.common.batches import in_batches, read_each
from quorate.app.common.names import list_names
from quorate.app.core._core import slot_of
from quorate.app.core.records.head import Head, decode_head
from quorate.app.core.records.runs import INPUT, JournalEntry, RunRecord
from quorate.app.core.records.tasks import TASK
from quorate.app.delivery.row_starts import RELAY_PREFIX
from quorate.app.indexes.builds import watched_builds
from quorate.app.indexes.queries import describe_progress
from quorate.app.model.search import Count, Find, IndexNotReady, Page, Query, index_prefix
from quorate.app.placement.table import explain_undeclared
from quorate.app.state.store import Address, IndexRange, IndexStore
from quorate.app.stores.binding import CLUSTER
from quorate.app.tasks import view
from quorate.app.tasks.counting.offline import open_for_reading
from quorate.app.tasks.editor import RowEditor
from quorate.app.tasks.programs import Programs
from quorate.app.tasks.roster import explain_wait, find_pause, is_unattended
from quorate.app.tasks.row import TaskRow, encode_row
from quorate.app.workflows.journal.reading import JournalReader
from quorate.app.workflows.journal.records import Journal, to_datetime
from quorate.app.workflows.operations.control import RunControl, RunReport, build_report, to_plain_data
from quorate.errors import InvalidArgument, NoSuchRun, NotHappened, QuorateError, Unsupported

__all__ = ["BY_GROUP", "BY_STATUS", "AppRuns", "FoundRun", "Span", "open_runs"]

BY_STATUS: Final = "by_status"
BY_GROUP: Final = "by_group"
INDEX_VERSION: Final = 1
LOADS_AT_ONCE: Final = 64

_MAY_STILL_EXECUTE: Final = "its attempt goes on if its worker is only frozen or cut off"
_decode_record: Final = msgspec.msgpack.Decoder(RunRecord).decode


class Span(NamedTuple):
    """A range of positions in an index of a workflow. A task has no ``index_name``; see ``task_reader.py``."""

    workflow: str
    index_name: str
    start: bytes
    end: bytes


class FoundRun(NamedTuple):
    """A run as it was read. ``position`` is its place in the span that has led to it."""

    workflow: str
    key: bytes
    stored: Head | TaskRow
    record: RunRecord
    position: bytes = b""

    @property
    def size(self) -> int:
        """About how many bytes were read."""
        stored = self.stored
        return (
            len(encode_row(stored)) if isinstance(stored, TaskRow) else sum(map(len, (*stored.value, *stored.journal)))
        )


@contextlib.asynccontextmanager
async def open_runs(admin: Admin, store: str = CLUSTER) -> AsyncIterator[AppRuns]:
    """Open the runs of an app. ``store`` is the URL of its database, if it keeps its state in one.

    Raises Unreachable if no worker runs, and this process cannot open the store.
    """
    async with contextlib.AsyncExitStack() as stack:
        state, desk = None, None
        try:
            state, tasks = await stack.enter_async_context(open_for_reading(admin.client, admin.name, store))
        except QuorateError, ImportError:  # for example, this process lacks the database's URL, driver or rights
            if not admin.table.workers:
                raise
        else:
            stack.push_async_callback((editor := RowEditor(tasks)).close)
            desk = TaskDesk(admin.client, admin.table, editor, time.time)
        yield AppRuns(admin, state or WorkerReader(admin), TaskReader(admin, desk))


@final
class AppRuns:
    """The stored runs of one app. Its methods raise the errors of the store, and IndexNotReady."""

    def __init__(
        self, admin: Admin, store: Reader, tasks: TaskReader, *, assumes_absent_workers_died: bool = True
    ) -> None:
        self.admin: Final = admin
        self.store: Final = store
        self.tasks: Final = tasks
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
        """The names of the relays of the app's outboxes."""
        return sorted(name for name in self.admin.table.declarations if name.startswith(RELAY_PREFIX))

    def is_unattended(self, workflow: str) -> bool:
        """Return whether no worker serves the runs of a workflow or task."""
        table = self.admin.table
        return is_unattended(table, workflow) if self.is_task(workflow) else not table.claims.get(workflow)

    # Names

    def is_task(self, name: str) -> bool:
        """Return whether a name is that of a task. A task may have runs before any worker has declared it."""
        return self.admin.table.declarations.get(name, TASK) == TASK

    async def find_unreadable_workflows(self) -> list[str]:
        """Return the workflows that were deleted from the code, and whose runs this process cannot search."""
        deleted = sorted(filter(self.admin.table.is_undeclared, (await self._get_known_programs()).entries))
        return [
            name for name in deleted if not (self.is_task(name) or (self.is_direct and self.has_index(name, BY_STATUS)))
        ]

    async def find_unknown_tasks(self) -> list[str]:
        """Return the tasks that have runs, but that :meth:`workflows` lacks because no worker has declared them."""
        return sorted((await self.tasks.count()).keys() - await self.workflows())

    async def workflows(self) -> list[str]:
        """Return the workflows and tasks that the workers declare, and those in the store."""
        table, entries = self.admin.table, (await self._get_known_programs()).entries
        names = entries.keys() | {name for name, declaration in table.declarations.items() if declaration == TASK}
        if table.workers or entries:
            return sorted(names - set(await self.find_unreadable_workflows()))
        # The names are missing before the first worker, after an import, and in some old apps.
        answers = await read_each(sorted(table.index_rows.keys() & table.declarations.keys()), self._is_workflow)
        names |= {name for name, is_workflow in answers.items() if is_workflow}
        return sorted(names | (await self.tasks.count()).keys())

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
            if filter.workflow not in (stored := await self.tasks.count(with_ended=True)):
                expected = list_names(sorted({*known, *stored}), like=filter.workflow)
                raise InvalidArgument(f"there is no workflow or task {filter.workflow!r}: expected one of {expected}")
            names = [filter.workflow]
        if not filter.queue:
            return names
        queues = {name: await self.queue_of(name) for name in (*known, *await self.find_unreadable_workflows())}
        if filter.queue not in queues.values():
            expected = list_names(sorted({queue for queue in queues.values() if queue}), like=filter.queue)
            raise InvalidArgument(f"unknown queue {filter.queue!r}: expected one of {expected}")
        return [name for name in names if queues.get(name) == filter.queue]

    async def workflow_of(self, name: str, id: str) -> str:
        """Return the workflow of a run. ``name`` may be the path of a Django task, whose id begins with its queue."""
        names = await self.select_workflows(RunFilter(name))
        if name in names:
            return name
        if (workflow := DJANGO_PREFIX + id.rpartition("-")[0]) not in names:
            raise NoSuchRun(f"{name} {id!r} does not exist: the id of a task of Django begins with its queue")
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
        """Return the number of runs in a span of a workflow."""
        if self._index_store is not None:
            count, seal = await self._index_store.count(_range_of(span))
            if self._is_sealed(span, seal):
                return count
        return int(await ask_search(self.admin, Count(_query_of(span, False)), int))

    async def search(self, span: Span, limit: int, reverse: bool = False) -> tuple[list[FoundRun], bytes | None]:
        """Return the first runs of a span, and the last position that was read, which is None if no more follow."""
        if not span.index_name:
            tasks, last = await self.tasks.search(span.workflow, span.start, span.end, limit, reverse)
            return [await self._found(row, position) for position, row in tasks.items()], last
        if self._index_store is not None:
            rows = _range_of(span)
            matches, seal = await self._index_store.search(rows, limit, reverse)
            skipped = len(rows.start) - len(span.start)
            positions = {match.key: match.name[skipped:] + match.key for match in matches}
            last = positions[matches[-1].key] if len(matches) == limit else None
            if self._is_sealed(span, seal):
                runs = [_decode(span.workflow, match.key, match.head, positions[match.key]) for match in matches]
                return [run for run in runs if run is not None], last
        page: Page = await ask_search(self.admin, Find(_query_of(span, reverse), limit), Page)
        return await self._load_all(span.workflow, {hit.key: hit.term + hit.key for hit in page.hits}), page.last

    def _is_sealed(self, span: Span, seal: bytes) -> bool:
        """Return whether rows came from a complete index. If not, a worker has to answer, or say why it cannot."""
        if seal and seal == self._seal_of(span.workflow, span.index_name):
            return True
        if (table := self.admin.table).workers:
            return False
        progress = describe_progress(table, span.workflow, span.index_name, INDEX_VERSION, None)
        raise IndexNotReady(f"the runs of {span.workflow} cannot be listed until a worker has indexed them: {progress}")

    # Single runs

    async def load(self, workflow: str, key: bytes) -> FoundRun:
        """Return a run. Raises NoSuchRun."""
        id = key.decode(errors="backslashreplace")
        if self.is_task(workflow):
            row = await self.tasks.find(workflow, id)
            run = None if row is None else await self._found(row)
        else:
            run = _decode(workflow, key, (await self.store.load(self._address(workflow, key)))[1], b"")
        if run is None:
            self.check_outboxes_are_fetched(workflow, id)
            raise NoSuchRun(f"{workflow} {id!r} does not exist: check the id")
        return run

    def check_outboxes_are_fetched(self, workflow: str, id: str) -> None:
        """Raise a NoSuchRun that explains a missing run, if its start may be in an outbox that no worker fetches."""
        if self.relays and not self.admin.table.workers:
            raise NoSuchRun(
                f"{workflow} {id!r} has no run: the id is wrong, or its start is still in the database's outbox, "
                "because no worker runs. Start a worker, and repeat this; pause a task's queue first if it must not "
                "begin"
            ) from None

    async def _found(self, row: TaskRow, position: bytes = b"") -> FoundRun:
        record = msgspec.structs.replace(view.record_of(row, await self._limit_of(row.task)), due=row.due)
        return FoundRun(row.task, row.id.encode(), row, record, position)

    async def _limit_of(self, task: str) -> str:
        entry = (await self._get_known_programs()).entries.get(task)
        return "" if entry is None else entry.limit

    async def _load_all(self, workflow: str, positions: dict[bytes, bytes]) -> list[FoundRun]:
        runs = []
        for keys in in_batches(list(positions), LOADS_AT_ONCE):
            heads = await asyncio.gather(*(self.store.load(self._address(workflow, key)) for key in keys))
            runs += [_decode(workflow, key, head, positions[key]) for key, (_, head) in zip(keys, heads, strict=True)]
        return [run for run in runs if run is not None]

    def _address(self, workflow: str, key: bytes) -> Address:
        return Address(workflow, slot_of(key, self.admin.declaration(workflow).slots), key)

    def _journal(self, run: FoundRun) -> JournalReader:
        assert not isinstance(run.stored, TaskRow), "the run is that of a workflow"
        address = self._address(run.workflow, run.key)
        scan = functools.partial(self.store.scan, address)
        return JournalReader(scan, functools.partial(self.store.scan_page, address), run.stored, run.record)

    async def _read_input(self, run: FoundRun) -> bytes:
        if isinstance(run.stored, TaskRow):
            return run.stored.input
        journal = self._journal(run)
        entry = journal.entries_in_head().get(INPUT)
        return await journal.value(INPUT) if entry is None else entry.value

    async def make_rows(self, runs: Sequence[FoundRun], filter: RunFilter) -> list[tuple[bytes, RunRow]]:
        """Return the positions and the rows of those runs that match. See also :meth:`complete`."""
        rows = []
        for run in runs:
            record = self._record_to_show(run, filter)
            if not filter.matches_record(record):
                continue
            task, arguments = describe_call(run.workflow, to_plain_data(await self._read_input(run)))
            if filter.matches_call(task, arguments) or filter.matches_call(run.workflow, arguments):
                row = make_row(
                    run.workflow, run.key.decode(), record, await self.queue_of(run.workflow), task, arguments
                )
                rows.append((run.position, _with_claim(row, run.stored)))
        return rows

    def _record_to_show(self, run: FoundRun, filter: RunFilter) -> RunRecord:
        """Return the record of a run. Without a worker, a task keeps its stored stage when it should be waiting.

        It is shown as waiting then, as the queues count it. But a search for retrying tasks still finds one that is
        due, because its error may be why the workers were stopped.
        """
        record = run.record
        if record.stage in (None, "waiting") or not self.is_unattended(run.workflow):
            return record
        is_waiting = filter.stage in ("delayed", "waiting") and record.due <= time.time()
        if self._assumes_absent_workers_died if record.stage == "executing" else is_waiting:
            return msgspec.structs.replace(record, stage="waiting", is_queued=False)
        return record

    async def complete(self, rows: Sequence[RunRow]) -> list[RunRow]:
        """Return the rows with what records lack: why a task waits."""
        tasks = {(row.queue, row.workflow) for row in rows if row.stage == "waiting" and row.queue}
        reasons = {task: self._explain_wait(queue, task) for queue, task in tasks}
        return [_with_reason(row, reasons.get(row.workflow, "")) if row.stage == "waiting" else row for row in rows]

    def _explain_wait(self, queue: str, task: str) -> str:
        table = self.admin.table
        if table.is_undeclared(task):
            return explain_undeclared(task, self.admin.name)
        return explain_wait(table, queue, task) if table.workers else find_pause(table, queue, task) or "no worker runs"

    async def read_journal(self, workflow: str, id: str) -> Journal:
        """Return all that a run has stored. Raises NoSuchRun."""
        return await self._read_journal(await self.load(workflow, id.encode(errors="backslashreplace")))

    async def _read_journal(self, run: FoundRun) -> Journal:
        if isinstance(run.stored, TaskRow):
            return view.journal_of(await self.tasks.add_result(run.stored), limit=await self._limit_of(run.workflow))
        entries, id = await self._journal(run).read(), run.key.decode()
        if INPUT not in entries:
            raise NoSuchRun(f"{run.workflow} {id!r} has just been erased or has restarted: try again")
        return Journal(run.workflow, id, run.record, entries)

    async def read(self, name: str, id: str) -> tuple[Journal, dict[str, JournalEntry]]:
        """Return the journal of a run, and the attempts and waits that are under way, which only a worker may know.

        ``name`` is as in :meth:`workflow_of`. Raises NoSuchRun.
        """
        admin, workflow = self.admin, await self.workflow_of(name, id)
        if not self.is_unattended(workflow):
            try:
                return await RunControl(admin.name, admin.caller(), admin.table, admin.timeout).read(workflow, id)
            except NotHappened:  # the owner may be dead, or this store may be a copy of the owner's
                if not self.is_direct:
                    raise
        return await self.read_journal(workflow, id), {}

    async def report(self, name: str, id: str) -> RunReport:
        """Return a run with its steps. The report's ``status`` is a :class:`RunRow`."""
        if self.is_task(workflow := await self.workflow_of(name, id)):
            run = await self.load(workflow, id.encode(errors="backslashreplace"))
            assert isinstance(run.stored, TaskRow), "the run is that of a task"
            [(_, row)] = await self.make_rows([run], RunFilter())
            attempts = view.attempts_of(run.stored) if row.stage == "executing" else {}
            report = build_report(await self._read_journal(run), attempts)
        else:
            journal, under_way = await self.read(workflow, id)
            report = build_report(journal, under_way)
            row = make_row(workflow, id, journal.record, None, *describe_call(workflow, report.input))
        [row] = await self.complete([row])
        return msgspec.structs.replace(report, status=msgspec.structs.replace(row, steps=report.status.steps))


def _with_claim(row: RunRow, stored: Head | TaskRow) -> RunRow:
    """Add the worker of an executing task, or a warning if the task is shown as waiting because that is absent."""
    if not isinstance(stored, TaskRow) or stored.claim is None:
        return row
    if row.stage == "waiting":
        return msgspec.structs.replace(row, reason=_MAY_STILL_EXECUTE)
    return msgspec.structs.replace(row, worker=stored.claim.worker, since=to_datetime(stored.claim.at))


def _with_reason(row: RunRow, reason: str) -> RunRow:
    """Return the row with the reason for its wait, followed by any warning of :func:`_with_claim`."""
    if reason and row.reason == _MAY_STILL_EXECUTE:
        reason = f"{reason}; {row.reason}"
    return msgspec.structs.replace(row, reason=reason)


def _range_of(span: Span) -> IndexRange:
    prefix = index_prefix(span.index_name, INDEX_VERSION)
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
