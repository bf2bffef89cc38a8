"""Reads and changes the runs of a running app from any process. It does not need the app's code."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from datetime import datetime
from typing import Any, Final, Literal, NoReturn, final

import msgspec

from quorate.app.calling.caller import Caller
from quorate.app.common.durations import FOREVER_SECONDS, to_seconds
from quorate.app.common.names import list_names
from quorate.app.core.records.runs import END, INPUT, JournalEntry, Kind, Status
from quorate.app.core.records.slots import Declaration, Offer
from quorate.app.core.records.tasks import TASK
from quorate.app.model.definition import Declarer, Definition
from quorate.app.model.extensions import Extensions
from quorate.app.placement.table import Table, explain_undeclared
from quorate.app.values.hidden import conceal
from quorate.app.values.names import without_names
from quorate.app.workflows.journal.output_log import OutputPage
from quorate.app.workflows.journal.records import Journal, Parent, WorkflowStatus, to_datetime
from quorate.app.workflows.operations.component import JournalPage, Runs
from quorate.app.workflows.operations.family import RepairPreview
from quorate.app.workflows.outputs import Retried
from quorate.errors import InvalidArgument

__all__ = [
    "AttemptReport",
    "RunControl",
    "RunReport",
    "StepReport",
    "build_report",
    "export_journal",
    "hosts_workflow",
    "is_of_workflow",
    "read_journal",
    "to_plain_data",
    "workflows_of",
]

_LATEST_TIMESTAMP: Final = 253_402_214_400.0
"""The last day that a datetime can hold, in seconds since 1970. Reports have None in place of any later time."""


class AttemptReport(msgspec.Struct, frozen=True):
    """A failed attempt at a step.

    ``error`` begins with "blocked" if the attempt could not use its SQL transaction yet. It begins with "prevented" if
    the attempt failed for any other reason outside of the step's code.
    """

    started: datetime
    ended: datetime
    error: str
    worker: str = ""
    """Empty if it is not known."""


class StepReport(msgspec.Struct, frozen=True):
    """One step or wait of a run. ``position`` numbers the steps and waits in the order in which they ended, from 1.

    Until the step or wait ends, ``position`` is 0, and ``until`` is when the wait expires or the next retry is due.
    """

    position: int
    kind: Kind
    name: str
    state: Literal["running", "waiting", "completed", "failed", "canceled"]
    line: str
    is_compensation: bool
    started: datetime
    """The start of the last attempt, or of the wait."""
    ended: datetime | None
    until: datetime | None
    attempts: int
    failures: tuple[AttemptReport, ...]
    """The last ten failed attempts."""
    arguments: Any
    """None for a wait, and for arguments larger than 2 KiB."""
    value: Any
    error: str
    traceback: str = ""
    """The traceback of the last attempt that has raised an undeclared error."""


class RepairReport(msgspec.Struct, frozen=True):
    """One ``resume()`` of a run. ``status`` is the run's status just before that call.

    In the run's timeline, the ``resume()`` comes before the step at ``position``.
    """

    at: datetime
    status: Status
    from_step: int | None
    position: int


class RunReport(msgspec.Struct, frozen=True):
    """A run with its steps: first the finished steps, in order, and then the unfinished ones.

    Inputs, arguments and results are decoded to types that JSON can encode.
    """

    status: WorkflowStatus
    input: Any
    result: Any
    error: str
    unread_signals: dict[str, int]
    steps: list[StepReport]
    repairs: list[RepairReport]
    deadline: datetime | None = None
    traceback: str = ""
    """The run's last traceback: that of the bug at which it is stuck, or else that of the step that has failed last."""


def workflows_of(table: Table) -> list[str]:
    """Return the names of the workflows that some worker hosts."""
    return sorted({name for name, offer in table.offers() if is_of_workflow(offer)})


def hosts_workflow(table: Table, name: str) -> bool:
    """Return whether some worker hosts a workflow of this name."""
    return any(is_of_workflow(worker.offers[name]) for worker in table.workers.values() if name in worker.offers)


def is_of_workflow(offer: Offer) -> bool:
    """Return whether the component of an offer is a workflow or a task."""
    return "follow" in offer.methods and "rejoin" in offer.methods and "terminate" in offer.methods


async def read_journal(reference: Any) -> tuple[Journal, dict[str, JournalEntry]]:
    """Return the stored journal of a run, and the attempts and waits that are under way."""

    def read(after: str | None) -> Any:
        return reference.caller.call(reference, reference.definition.methods["entries"], (after,), {})

    first_page: JournalPage = await read(None)
    entries, page = dict(first_page.entries), first_page
    while page.has_more:
        page = await read(next(reversed(page.entries)))
        if page.record.incarnation != first_page.record.incarnation:
            return await read_journal(reference)
        entries.update(page.entries)
    return Journal(reference.definition.name, reference.key.decode(), page.record, entries), page.open


async def export_journal(reference: Any) -> bytes:
    """Return a run as JSON."""
    return msgspec.json.encode((await read_journal(reference))[0])


@final
class RunControl:
    """Reads and changes the runs of one app.

    Methods raise InvalidArgument if the workflow or the run is unknown, or if the run has ended and cannot be changed.
    """

    def __init__(self, app: str, caller: Caller, table: Table, timeout: float = 5.0) -> None:
        self._app: Final = app
        self._caller: Final = caller
        self._table: Final = table
        self._timeout: Final = timeout

    def _reference(self, workflow: str, id: str, idempotency_key: str | None = None) -> Any:
        if not hosts_workflow(self._table, workflow):
            if self._table.is_undeclared(workflow):
                raise InvalidArgument(explain_undeclared(workflow, self._app))
            known = workflows_of(self._table)
            raise InvalidArgument(
                f"no worker hosts a workflow or task {workflow!r}: expected one of {list_names(known, like=workflow)}"
            )
        definition = _stand_in_definition(self._app, workflow, self._table.declarations[workflow])
        key = definition.encode_key(id)
        return self._caller.reference(definition, key, definition.slot_of(key), self._timeout, idempotency_key)

    async def status(self, workflow: str, id: str) -> WorkflowStatus:
        """Return the status of a run."""
        status: WorkflowStatus = await self._reference(workflow, id).status()
        return status

    async def journal(self, workflow: str, id: str) -> bytes:
        """Return a run as JSON, for :func:`quorate.testing.replay`."""
        return await export_journal(self._reference(workflow, id))

    async def report(self, workflow: str, id: str) -> RunReport:
        """Return a run with its steps."""
        return build_report(*await self.read(workflow, id))

    async def read(self, workflow: str, id: str) -> tuple[Journal, dict[str, JournalEntry]]:
        """Return the stored journal of a run, and the attempts and waits that are under way."""
        return await read_journal(self._reference(workflow, id))

    async def find_attempt(self, workflow: str, id: str) -> JournalEntry | None:
        """Return the entry of the attempt that a task is making, or None."""
        _, under_way = await self.read(workflow, id)
        return next((entry for entry in under_way.values() if entry.kind == "step"), None)

    async def outputs(self, workflow: str, id: str, count: int) -> dict[str, list[tuple[int, Any]]]:
        """Return the last ``count`` items of each output of a run, as (number, item).

        An item is data that JSON can encode, or a ``Retried`` that tells readers to discard earlier items.
        """
        pages: dict[str, OutputPage] = await self._reference(workflow, id).last_items(count)
        return {
            name: [
                (number, Retried(item) if isinstance(item, tuple) else to_plain_data(item))
                for number, item in enumerate(page.items, page.after + 1)
            ]
            for name, page in pages.items()
        }

    async def signal(
        self, workflow: str, id: str, name: str, value: Any, *, idempotency_key: str | None = None
    ) -> None:
        """Send a signal. ``value`` is made of built-in types. The worker checks it against the signal's type."""
        await self._reference(workflow, id, idempotency_key).signal({"name": name}, value)

    async def cancel(self, workflow: str, id: str) -> None:
        """Raise Canceled inside a run. For a stuck run, the request stays pending until the run is resumed."""
        await self._reference(workflow, id).cancel()

    async def preview(self, workflow: str, id: str, *, from_step: int | None = None) -> RepairPreview:
        """Return what :meth:`resume` would do now."""
        preview: RepairPreview = await self._reference(workflow, id).preview(from_step)
        return preview

    async def resume(
        self, workflow: str, id: str, *, from_step: int | None = None, deadline: float | None = None
    ) -> None:
        """Continue a stuck or failed run; see :meth:`WorkflowHandle.resume`. The run may get stuck or fail again."""
        if deadline is not None:
            deadline = min(to_seconds(deadline, "deadline", may_be_infinite=True), FOREVER_SECONDS)
        await self._reference(workflow, id).resume_with(from_step, deadline)

    async def end(self, workflow: str, id: str) -> None:
        """End a run as "canceled", without running any of its code or compensations."""
        await self._reference(workflow, id).terminate()


def build_report(journal: Journal, under_way: dict[str, JournalEntry]) -> RunReport:
    """Return the report of a run. Only its owner knows the attempts and waits that are ``under_way``."""
    record, end_entry = journal.record, journal.entries.get(END)
    steps = list(_steps_of(journal, under_way))
    status = WorkflowStatus.of(journal.workflow, journal.id, record)
    return RunReport(
        msgspec.structs.replace(status, steps=sum(step.position > 0 for step in steps)),
        to_plain_data(journal.entries[INPUT].value),
        None if end_entry is None else to_plain_data(end_entry.value),
        "" if end_entry is None or end_entry.error is None else end_entry.error.message,
        {name: stop - first for name, (first, stop) in record.signals.items()},
        steps,
        [RepairReport(to_datetime(one.at), one.status, one.from_step, one.position) for one in record.repairs],
        None if record.deadline is None or record.deadline > _LATEST_TIMESTAMP else to_datetime(record.deadline),
        record.traceback or _find_last_traceback(steps),
    )


def _find_last_traceback(steps: list[StepReport]) -> str:
    def failed_at(step: StepReport) -> datetime:
        return step.failures[-1].ended if step.failures else step.started

    last = max((step for step in reversed(steps) if step.traceback), key=failed_at, default=None)
    return "" if last is None else last.traceback


def _steps_of(journal: Journal, under_way: dict[str, JournalEntry]) -> Iterator[StepReport]:
    finished_entries = {key: entry for key, entry in journal.entries.items() if entry.position}
    for entry in sorted(finished_entries.values(), key=lambda entry: entry.position):
        error = entry.error
        yield _report_of(entry, "completed" if error is None else "canceled" if error.kind == "Canceled" else "failed")
    attempted_entries = {key: entry for key, entry in journal.entries.items() if entry.kind in ("step", "call", "read")}
    for key, entry in (attempted_entries | under_way).items():
        if key not in finished_entries:
            is_running = key in under_way and entry.kind in ("step", "call", "read")
            yield _report_of(
                entry, "running" if is_running else "waiting" if journal.record.ended is None else "canceled"
            )
    if not under_way:
        for entry in journal.record.waits:
            if entry.kind in ("sleep", "signal", "child"):
                # The pause before a retry carries its step's last failure. Omit it, because the step's report has it.
                yield _report_of(msgspec.structs.replace(entry, failures=()), "waiting")


def _report_of(entry: JournalEntry, state: Any) -> StepReport:
    ended, until = (
        None if time is None or time > _LATEST_TIMESTAMP else to_datetime(time) for time in (entry.ended, entry.until)
    )
    failures = tuple(
        AttemptReport(to_datetime(one.started), to_datetime(one.ended), one.text, one.worker) for one in entry.failures
    )
    arguments = entry.arguments
    if arguments and entry.kind == "call" and entry.name.endswith((".start", ".follow")):
        arguments = _without_parent(arguments)
    return StepReport(
        entry.position, entry.kind, entry.name, state, entry.line, entry.is_compensation, to_datetime(entry.started),
        ended, until, entry.attempts, failures, to_plain_data(arguments), to_plain_data(entry.value),
        "" if entry.error is None else entry.error.message, entry.traceback,
    )  # fmt: skip


def _without_parent(arguments: bytes) -> bytes:
    """Return the arguments of a child's start without the ``Parent`` record that Quorate sends along with them."""
    try:
        return msgspec.msgpack.decode(arguments, type=tuple[Parent, bytes])[1]
    except msgspec.DecodeError:  # the call went to an ordinary component's method named start or follow
        return arguments


def to_plain_data(data: bytes) -> Any:
    """Decode a stored value to data that JSON can encode. Hidden parts, such as secrets, are masked."""
    data = conceal(data, shows_names=True)
    with contextlib.suppress(msgspec.DecodeError, UnicodeError):
        data = data and without_names(data)
    plain = _decode_plain(data)
    if isinstance(plain, str):  # one item of a list, such as a task's arguments, should not hide the others
        with contextlib.suppress(msgspec.DecodeError):
            return [_decode_plain(bytes(item)) for item in msgspec.msgpack.decode(data, type=list[msgspec.Raw])]
    return plain


def _decode_plain(data: bytes) -> Any:
    try:
        return msgspec.to_builtins(msgspec.msgpack.decode(data), str_keys=True, enc_hook=repr) if data else None
    except (msgspec.DecodeError, TypeError):  # for example, a dict whose keys are records
        return f"<{len(data):,} bytes>"


@functools.lru_cache(maxsize=256)
def _stand_in_definition(app: str, workflow: str, declaration: Declaration) -> Definition:
    """Return a stand-in definition of a workflow, which is enough to call its runs without having its code."""

    def no_runtime() -> NoReturn:
        raise AssertionError("references to runs are made by their caller")

    declarer = Declarer(app, Extensions(), no_runtime)
    members = {"by_status": None} if declaration == TASK else {}  # a task has no index
    return Definition(declarer, type(workflow, (Runs,), members), declaration, is_internal=True)
