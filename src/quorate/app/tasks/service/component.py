"""The hidden component of a task. Callers see the methods that the run of a workflow has, and each works on a row.

``server.py`` creates an instance for each request. Stored journals and messages name these methods.
"""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import AsyncIterator, Callable
from typing import Any, ClassVar, Final, NamedTuple

from msgspec.structs import replace

from quorate.app.calling.pacing import START_OF_EXECUTE
from quorate.app.core._core import TooLarge
from quorate.app.core.records.call_id import CallOrigin
from quorate.app.core.records.runs import JournalEntry, RunRecord, Status
from quorate.app.core.records.slots import Retentions
from quorate.app.core.records.tasks import RANDOM_ID_SLOT
from quorate.app.delivery.row_starts import ROW_HEADER
from quorate.app.delivery.step_calls import StepCall
from quorate.app.model.component import Component
from quorate.app.model.methods import call, read, stream
from quorate.app.model.retry import Retry
from quorate.app.runtime.incoming import Incoming
from quorate.app.tasks import transitions, view
from quorate.app.tasks.editor import RowEditor
from quorate.app.tasks.new_rows import check_same_input, new_row
from quorate.app.tasks.parents import ParentMail
from quorate.app.tasks.row import ParentRun, RowKey, TaskRow
from quorate.app.tasks.service.requests import Effect, RowRequest
from quorate.app.tasks.service.waiting import EndWaiters
from quorate.app.workflows.journal.output_log import OutputPage
from quorate.app.workflows.journal.records import (
    Parent,
    StartOptions,
    WorkflowStatus,
    compute_step_id,
    identity_of,
    split_subscription,
)
from quorate.app.workflows.journal.send_time import pop_send_time
from quorate.app.workflows.machine.requests import identify_start, would_replace_run
from quorate.app.workflows.operations.component import JournalPage, encode_received_input
from quorate.app.workflows.operations.family import RepairPreview
from quorate.app.workflows.replay.program import Program
from quorate.errors import InvalidArgument, NoSuchRun, Overloaded

__all__ = ["AnotherInput", "ServiceParts", "TaskRuns"]

PARENTS_MAX: Final = 500
"""How many runs may wait for one task. They are all in its row. Starts of the task may take only half of the places."""
RESULT_GRACE_SECONDS: Final = 1.0
"""For so long after a run's end, a caller that was between two requests gets the outcome even if the run is erased."""
OVERDUE_SECONDS: Final = 1.0
_NO_OPTIONS: Final = StartOptions()


class ServiceParts(NamedTuple):
    """What the requests use of their worker."""

    editor: RowEditor
    waiters: EndWaiters
    mail: ParentMail
    explain_wait: Callable[[TaskRow], str]
    starts: dict[Program, int]
    now: Callable[[], float]
    """Returns the time by which rows are dated."""


class AnotherInput(InvalidArgument):
    """A step has repeated its start with other arguments. ``server.py`` answers that, so this never leaves a worker."""


class TaskRuns(Component[str]):
    """The remote interface of one run of a task. ``define_workflow()`` adds the methods that take its input."""

    __quorate_program__: ClassVar[Program] = None  # type: ignore[assignment]
    __quorate_hidden__ = ("row", "list_rows")
    """Like the internal methods of workflows, these are not shown to middleware and observers."""
    _parts: ServiceParts = None  # type: ignore[assignment]
    _incoming: Incoming = None  # type: ignore[assignment]
    _request: RowRequest = None  # type: ignore[assignment]
    """Set if the method changes the run."""
    _started: TaskRow | None = None
    """The run that a start has created or found, unless a newer one has replaced it."""

    @property
    def _row_key(self) -> RowKey:
        return self.__quorate_program__.name, self.key

    @property
    def _is_execute(self) -> bool:
        """Whether the caller waits for the outcome. Middleware sees such a request under the name "start"."""
        return self._incoming.kind == "call" and self._incoming.method.function.__name__ in START_OF_EXECUTE

    @property
    def _shown(self) -> str:
        return f"{self.__quorate_program__.name} {self.key!r}"

    @property
    def _limit(self) -> str:
        return next((limit.name for limit in self.__quorate_program__.step_limits.values()), "")

    @property
    def _retentions(self) -> Retentions:
        program = self.__quorate_program__
        return Retentions(program.retention, program.failed_retention, program.min_retention)

    async def _find(self) -> TaskRow | None:
        stored = await self._parts.editor.get(self._row_key)
        return None if stored is None or stored.row.is_erased else stored.row

    def _require(self, row: TaskRow | None) -> TaskRow:
        if row is None:
            raise NoSuchRun(f"{self._shown} does not exist: it was never started, or its retention has passed")
        return row

    # Starting

    async def _start(self, input: Any, options: StartOptions | None = None, parent: Parent | None = None) -> Effect:
        """Create the run unless it exists, and subscribe ``parent`` if there is room."""
        program, new = self.__quorate_program__, self._new_row(input, options or _NO_OPTIONS, parent)

        def decide(row: TaskRow | None) -> TaskRow | None:
            if row is None:
                return new
            if parent is not None and would_replace_run(view.record_of(row), parent):
                self._check_parents_notified(row)
                return new
            if row.input != new.input:
                check_same_input(program, input, row)
            if parent is None:
                return row
            return self._subscribe(row, parent) if len(row.parents) < PARENTS_MAX // 2 else None

        if parent is not None and split_subscription(parent.step)[1]:  # only a resumed parent replaces a run
            await self._notify_parents()
        effect = await self._request.apply(decide, expects_no_row=True)
        self._parts.starts[program] += effect.outcome == "created" and not effect.is_repetition
        self._started = None if effect.outcome == "replaced" else effect.row
        if effect.is_repetition and (row := self._started) is not None and row.input not in (b"", new.input):
            try:
                check_same_input(program, input, row)
            except InvalidArgument as error:
                raise AnotherInput() if type(self._incoming) is StepCall else error from None
        return effect

    def _new_row(self, input: Any, options: StartOptions, parent: Parent | None) -> TaskRow:
        program, incoming, parts = self.__quorate_program__, self._incoming, self._parts
        data, value_max = encode_received_input(program, input), parts.editor.store.value_max
        if len(data) > value_max:
            raise TooLarge(
                f"the input of {self._shown} has {len(data):,} bytes, and at most {value_max:,} fit: store the data "
                "elsewhere, and pass a reference to it"
            )
        source, since = "", options.since
        if (headers := program.extensions.outgoing_headers()) is not None:  # a relay may have made a message of a row
            since, source = (
                since or pop_send_time(headers, program.name, incoming.call.key),
                headers.pop(ROW_HEADER, ""),
            )
        if since is not options.since:
            options = replace(options, since=since)
        row = new_row(
            program, self.key, data, options, self._request.now, headers=headers or None,
            has_random_id=incoming.call.slot == RANDOM_ID_SLOT,
            source=source.encode("latin-1", "replace") if incoming.kind == "message" else b"",
        )  # fmt: skip
        origin = options.origin or incoming.id.origin
        if parent is not None:
            if type(incoming) is StepCall:
                step_key, _ = split_subscription(parent.step)
                origin = CallOrigin(parent.workflow, 0, parent.key, step_key, parent.incarnation)
            return replace(self._subscribe(row, parent), origin=origin, creator=identify_start(parent))
        row = row if origin is row.origin else replace(row, origin=origin)
        return parts.waiters.enlist(row) if self._is_execute else row

    async def _answer_at_end(self) -> None:
        """Do nothing, because ``server.py`` waits for the outcome after the middleware has seen the start."""

    async def _input_difference(self, input: Any) -> str | None:
        row = self._require(await self._find())
        try:
            check_same_input(self.__quorate_program__, input, row)
        except InvalidArgument:
            return ""
        return None

    # Requests from the application's code

    @call(idempotent=True)
    async def cancel(self) -> None:
        """Store a cancellation request."""
        now, retentions = self._request.now, self._retentions
        await self._request.apply(lambda row: transitions.cancel(self._require(row), "request", now, retentions))

    @read
    async def status(self) -> WorkflowStatus:
        """Return the status."""
        status = view.status_of(row := self._require(await self._find()), self._limit)
        return status if row.ended is not None or row.reason else replace(status, reason=self._explain_wait(row))

    def _explain_wait(self, row: TaskRow) -> str:
        if (reason := self._parts.explain_wait(row)) or row.claim is None:
            return reason
        policy = self.__quorate_program__.task_step.policy  # only the executing worker knows more about its thread
        if policy.is_plain and self._parts.now() > row.claim.at + policy.timeout + OVERDUE_SECONDS:
            return f"its thread in the worker {row.claim.worker} still runs after its limit of {policy.timeout:g} s"
        return ""

    @stream
    async def result(self, seconds: float) -> AsyncIterator[JournalEntry]:
        """Yield the entry with the outcome. If ``seconds`` pass first, its ``name`` says what the run is doing."""
        until, waiters = time.monotonic() + seconds, self._parts.waiters
        watch = waiters.watch(self._row_key)
        try:
            row = await self._parts.editor.update(self._row_key, waiters.enlist if seconds else lambda row: row)
            if row is not None and row.is_erased:
                is_recent = self._parts.now() < (row.ended or 0.0) + RESULT_GRACE_SECONDS
                row = row if row.waiters and is_recent else None
            row = self._require(await waiters.wait(self._require(row), watch, until))
        finally:
            waiters.unwatch(self._row_key, watch)
        answer = JournalEntry("end", self._describe_open_run(row), 0.0) if row.ended is None else view.outcome_of(row)
        yield replace(answer, line=identity_of(row.incarnation), digest=self._digest_input(row))

    def _digest_input(self, row: TaskRow) -> bytes:
        """Return the digest by which a caller of ``execute()`` tells its run from a later one with the same id."""
        program = self.__quorate_program__
        try:
            return program.describe_input(program.decode(row.input, program.input_type, "the input"))[0]
        except InvalidArgument:
            return b""

    def _describe_open_run(self, row: TaskRow) -> str:
        if row.state == "stuck":
            return f"it is stuck at {row.line}: {row.reason}"
        if row.claim is None and (reason := self._parts.explain_wait(row)):
            return f"it waits, because {reason}"
        if row.entry is not None and row.entry.failures:
            return f"it is retrying {row.entry.name}, whose last attempt failed with {row.entry.failures[-1].text}"
        return "it is still queued" if row.state == "delayed" else "it is still running"

    @read
    async def row(self) -> TaskRow:
        """Return the row."""
        return self._require(await self._find())

    @read
    async def list_rows(
        self, status: Status, after: tuple[float, str] | None, reverse: bool, limit: int
    ) -> tuple[list[tuple[float, WorkflowStatus]], tuple[float, str] | None]:
        """Return a page of the task's runs with their times, and the position of the next page if there may be one."""
        store, task = self._parts.editor.store, self.__quorate_program__.name
        rows = [stored.row for stored in await store.list_rows(task, status, after=after, reverse=reverse, limit=limit)]
        runs = [(row.enqueued, view.status_of(row, self._limit)) for row in rows if not row.is_erased]
        return runs, (rows[-1].enqueued, rows[-1].id) if rows else None

    # Requests from parents

    @call(idempotent=True)
    async def follow(self, parent: Parent, arguments: bytes, signature: bytes = b"") -> bool | None:
        """See :meth:`Runs.follow`."""
        if arguments:
            input = self.__quorate__.methods["start"].receive_arguments(arguments, signature)[0]
            outcome = (await self._start(input, parent.options, parent)).outcome
            return True if outcome == "created" else False if outcome == "declined" else None

        def decide(row: TaskRow | None) -> TaskRow | None:
            return None if row is None and parent.earlier else self._subscribe(self._require(row), parent)

        if (await self._request.apply(decide)).outcome == "declined" and parent.earlier is not None:
            await self._parts.mail.send(self._subscription_of(parent), parent.earlier)
        return True

    def _subscription_of(self, parent: Parent) -> ParentRun:
        return ParentRun(parent.workflow, parent.key, parent.incarnation, parent.step, self._request.id)

    def _subscribe(self, row: TaskRow, parent: Parent) -> TaskRow:
        if (subscription := self._subscription_of(parent)) in row.parents:
            return row
        if len(row.parents) >= PARENTS_MAX:
            raise Overloaded(f"{PARENTS_MAX:,} runs wait for {self._shown} already: try again after its end")
        if row.ended is not None and row.remind_at is None:
            row = replace(row, remind_at=self._request.now + transitions.PARENT_RETRY_SECONDS)
        return replace(row, parents=(*row.parents, subscription))

    async def _notify_parents(self) -> None:
        """Finish the delivery of a failure, which has to precede a change of the ended run."""
        if (row := await self._find()) is not None and row.ended is not None and row.parents:
            await self._parts.mail.deliver(row)

    def _check_parents_notified(self, row: TaskRow) -> None:
        if row.ended is not None and row.parents:
            raise Overloaded(f"{self._shown} is still sending its failure to the runs that wait for it: try again")

    @call(idempotent=True, retry=Retry(attempts=None))
    async def rejoin(self, parent: Parent, outcome: JournalEntry, resumes: bool) -> None:
        """See :meth:`Runs.rejoin`."""

        def decide(row: TaskRow | None) -> TaskRow | None:
            if row is None or not _has_sent(row, outcome):
                return None
            is_withdrawn = row.state == "canceled" and row.cancel == "parent" and _is_own(row, parent.incarnation)
            if resumes and (row.state == "failed" or is_withdrawn):
                self._check_parents_notified(row)
                with contextlib.suppress(InvalidArgument):
                    row = transitions.resume(row, None, None, self._request.now, self._retentions, is_by_parent=True)
            return self._subscribe(row, parent)

        await self._notify_parents()
        if (await self._request.apply(decide)).outcome == "declined":
            await self._parts.mail.send(self._subscription_of(parent), outcome)

    @call(idempotent=True, retry=Retry(attempts=None))
    async def cancel_child(self, incarnation: str) -> bool | None:
        """See :meth:`Runs.cancel_child`."""
        is_open = False

        def decide(row: TaskRow | None) -> TaskRow | None:
            nonlocal is_open
            if row is None or not (is_open := row.ended is None and _is_own(row, incarnation)):
                return row
            return transitions.cancel(row, "parent", self._request.now, self._retentions)

        row, outcome, is_repetition = await self._request.apply(decide)
        if row is None or outcome == "replaced":
            return False
        return (is_open or (is_repetition and row.cancel == "parent")) and row.state != "stuck"

    @read
    async def check_child(self, parent: Parent, outcome: JournalEntry, was_new: bool) -> str:
        """See :meth:`Runs.check_child`."""
        if (row := await self._find()) is None or not _has_sent(row, outcome):
            return f"{self._shown} has been erased"
        if not (was_new if row.creator is None else _is_own(row, parent.incarnation)):
            return f"{self._shown} was not started by this run"
        if row.state == "canceled" and row.cancel != "parent":
            return f"{self._shown} was canceled"
        try:
            if row.state in ("failed", "canceled"):
                now = self._parts.now()
                transitions.resume(row, None, None, now, self._retentions, is_by_parent=True)
        except InvalidArgument as refusal:
            return str(refusal)
        return ""

    @read
    async def begins_again(self, parent: Parent) -> bool:
        """See :meth:`Runs.begins_again`."""
        return (row := await self._find()) is None or would_replace_run(view.record_of(row), parent)

    @stream
    async def record(self) -> AsyncIterator[RunRecord]:
        """Yield the run's record, for schedules and the search for deadlocks."""
        yield view.record_of(self._require(await self._find()), self._limit)

    @read
    async def needs_mark(self, key: str, step_id: str) -> bool:
        """See :meth:`Runs.needs_mark`."""
        row = await self._find()
        if row is None or row.ended is not None or (row.entry is not None and row.entry.ended is not None):
            return False
        return compute_step_id(row.incarnation, key, (row.entry or row).generation) == step_id

    # Requests from operators

    @read
    async def entries(self, after: str | None) -> JournalPage:
        """Return the whole journal, which has at most three entries."""
        row, key = self._require(await self._find()), self.__quorate_program__.task_key
        journal = view.journal_of(row, key, self._limit)
        return JournalPage(journal.record, journal.entries, view.attempts_of(row, key), False)

    @read
    async def last_items(self, count: int) -> dict[str, OutputPage]:
        """Return no items, because a task has no outputs."""
        self._require(await self._find())
        return {}

    @call(idempotent=True)
    async def resume(self, from_step: int | None = None, deadline: float | None = None) -> None:
        """Give a stuck or failed run new attempts. ``deadline`` is in seconds from now."""
        await self._notify_parents()
        await self._request.apply(functools.partial(self._resume, from_step, deadline))

    def _resume(self, from_step: int | None, deadline: float | None, row: TaskRow | None) -> TaskRow:
        resumed = transitions.resume(
            row := self._require(row), from_step, deadline, self._request.now, self._retentions
        )
        self._check_parents_notified(row)
        return resumed

    @call(idempotent=True)
    async def repair(self, from_step: int) -> None:
        """Like :meth:`resume`, for another run."""
        await self.resume(from_step)

    @call(idempotent=True)
    async def resume_with(self, from_step: int | None, deadline: float | None) -> None:
        """Like :meth:`resume`, for another run or an operator. Middleware does not see it."""
        await self.resume(from_step, deadline)

    @read
    async def preview(self, from_step: int | None) -> RepairPreview:
        """Return what ``resume()`` would do, without changing anything."""
        row = self._require(await self._find())
        has_outcome = row.entry is not None and row.entry.ended is not None
        return RepairPreview([1] if has_outcome and row.state == "failed" and from_step == 1 else [])

    @call(idempotent=True)
    async def terminate(self) -> None:
        """End the run without waiting for its attempt."""
        now, retentions = self._request.now, self._retentions
        await self._request.apply(lambda row: transitions.terminate(self._require(row), now, retentions))


def _has_sent(row: TaskRow, outcome: JournalEntry) -> bool:
    """Return whether ``outcome`` came from this run, and not from an earlier one with the same id."""
    return row.enqueued <= outcome.started


def _is_own(row: TaskRow, incarnation: str) -> bool:
    """Return whether the parent with this incarnation has created a run."""
    return row.creator is not None and identity_of(row.creator[0]) == identity_of(incarnation)
