"""The internal component that hosts a workflow's runs.

Its keys are run ids, and its methods pass requests to each run's state machine.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import Any, ClassVar, Final

import msgspec

from quorate.app.common.transient import is_transient
from quorate.app.core.records.runs import INPUT, SCHEMA, Holder, JournalEntry, RunRecord
from quorate.app.delivery.row_starts import ROW_HEADER, RowStart
from quorate.app.delivery.step_calls import StepCall
from quorate.app.limits.records import PREFIX, join_run_name
from quorate.app.model.component import Component
from quorate.app.model.context import current
from quorate.app.model.index import Index
from quorate.app.model.methods import call, read, stream, tolerates_duplicates
from quorate.app.model.retry import Retry
from quorate.app.runtime.activation import Activation
from quorate.app.runtime.incoming import Incoming
from quorate.app.runtime.invocation import Invocation, Refused
from quorate.app.values import flags
from quorate.app.workflows.attempts.awaited import explain_awaited_worker
from quorate.app.workflows.attempts.detached import Interest
from quorate.app.workflows.attempts.engine import Engine
from quorate.app.workflows.journal.commit import DEADLINE, NO_ROWS, START
from quorate.app.workflows.journal.earlier import is_outdated
from quorate.app.workflows.journal.kept import KEPT
from quorate.app.workflows.journal.output_log import OutputPage
from quorate.app.workflows.journal.records import (
    Parent,
    RelayedOptions,
    StartOptions,
    WorkflowStatus,
    compute_step_id,
    split_subscription,
)
from quorate.app.workflows.journal.send_time import pop_send_time
from quorate.app.workflows.journal.stored import StoredRun
from quorate.app.workflows.machine import events
from quorate.app.workflows.machine.requests import (
    has_many_parents,
    identify_start,
    refuse_absent,
    refuse_ended,
    would_replace_run,
)
from quorate.app.workflows.machine.run import STUCK, TERMINAL
from quorate.app.workflows.operations import family
from quorate.app.workflows.operations.answers import HeldAnswer, Waiters, add_run_identity
from quorate.app.workflows.operations.deadlock import find_deadlock
from quorate.app.workflows.operations.driver import Driver
from quorate.app.workflows.replay.program import Program
from quorate.errors import (
    InvalidArgument,
    LimitExceeded,
    Moved,
    NoSuchRun,
    Overloaded,
    QuorateError,
    Rejected,
    Unreachable,
    Unsupported,
)

__all__ = ["JournalPage", "Runs", "encode_received_input"]

PAGE_BYTES: Final = 1 << 20
"""The size limit of a :class:`JournalPage`. A page with a single entry may exceed it."""
_REFUSALS: Final = (InvalidArgument, LimitExceeded, Moved, Overloaded, Rejected, Unsupported)
"""The errors that reach the caller unchanged, and not wrapped in CallFailed."""


class _SignalName(msgspec.Struct):
    """The first argument of ``Runs.signal``, which says which signal is sent."""

    name: str


class JournalPage(msgspec.Struct):
    """A page of a journal, sorted by entry name. ``open`` has the attempts and waits that are under way."""

    record: RunRecord
    entries: dict[str, JournalEntry]
    open: dict[str, JournalEntry]
    has_more: bool


class _forward_refusals:  # a class, because @contextmanager would add overhead to every run
    """Context manager that passes the ``_REFUSALS`` on to the caller."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, _REFUSALS):
            raise Refused(error) from None


class Runs(Component[str]):
    """The remote interface of one run. Each workflow gets a subclass that adds ``start`` for its input type."""

    schema = SCHEMA
    by_status = Index(RunRecord, lambda record: ("queued" if record.is_queued else record.status, record.started))

    engine: Engine
    __quorate_program__: ClassVar[Program] = None  # type: ignore[assignment]
    _activation: Activation = None  # type: ignore[assignment]
    _driver: Driver = None  # type: ignore[assignment]

    async def _load(self) -> Driver:
        """Return the run's driver, and read the record on first use.

        This is not an ``on_activate`` hook, because each new run would then wait for the hook's asyncio task.
        """
        if self._driver is None:
            program, engine = self.__quorate_program__, self.engine
            stored = StoredRun(self._activation.state, program.retention_of, bool(program.outputs), engine.clock)
            try:
                if not stored.is_absent():
                    await stored.load()
            except QuorateError as error:
                raise Refused(error) from None
            # Streams run concurrently with calls, so another request may have created the driver during the await.
            if self._driver is None:
                self._driver = Driver(engine, program, self._activation, stored)
        return self._driver

    async def _require_record(self) -> RunRecord:
        """Return the run's record. Refuse the request if the run does not exist."""
        driver = self._driver or await self._load()
        if driver.stored.record is None:
            with _forward_refusals():
                refuse_absent(driver.run)
        return driver.stored.record

    async def _request(self, event: events.Request) -> None:
        """Pass a request to the run's state machine. If the machine refuses, the caller gets the error unchanged."""
        driver = self._driver or await self._load()
        try:
            await driver.request(event)
        except _REFUSALS as error:
            raise Refused(error) from None

    async def _join_run_trace(self) -> None:
        """Make the running call, and everything that it sends, part of the run's trace."""
        record = (await self._load()).stored.record
        self.__quorate_program__.extensions.resume(None if record is None else record.headers)

    async def on_reminder(self, name: str) -> None:
        """Tell the run's state machine that a reminder is due."""
        await self._join_run_trace()
        driver = self._driver
        if driver.stored.record is None:
            return
        # Keep the runtime from deleting this reminder after its delivery: the state machine decides when to delete it.
        driver.stored.state.reminding = None
        if name.encode() in (START, DEADLINE):
            await self._request(events.DelayEnded() if name.encode() == START else events.DeadlinePassed())
        else:
            rows = await driver.read_rows() if driver.run.phase in TERMINAL else NO_ROWS
            await self._request(events.Remind(rows, is_store_failing=self.engine.failing_since is not None))

    # Requests from the application's code

    async def _start(self, input: Any, options: StartOptions | None = None, parent: Parent | None = None) -> bool:
        """Start the run, and return whether it is new."""
        program, driver, context = self.__quorate_program__, self._driver or await self._load(), current.get()
        engine, stored, call_id = self.engine, driver.stored, None if context is None else context.call_id
        is_late_copy = call_id is not None and engine.retention.note_start(call_id)
        try:
            if is_late_copy and stored.record is None:
                raise Rejected("this is a late copy of a call that has been answered; it was not run again")
            if stored.record is not None and not would_replace_run(stored.record, parent):
                if (difference := await self._input_difference(input)) is not None:
                    detail = f" ({difference})" if difference else ""
                    raise InvalidArgument(
                        f"{self._activation} was started with another input{detail}: use a new id for a new run"
                    )
                return False
            data = encode_received_input(program, input)
            digest, shape = program.describe_input(input)
            headers = program.extensions.outgoing_headers()
            row = context.row if type(context) is RowStart else b""
            if headers is not None or (options is not None and options.since is not None):
                options = self._backdate_options(options, headers or {})
                if headers and (row_header := headers.pop(ROW_HEADER, "")) and not row and _is_message():
                    row = row_header.encode("latin-1", "replace")
                headers = headers or None
            if row:
                options = _with_row(options, row)
            is_due = options is None or not (options.after or options.deadline == 0)
            token = await self._ask_limit(options) if is_due and program.limit is not None else ""
            start = events.Start(data, digest, shape, headers, options, parent, token)
            await driver.request(start)
            engine.run_starts[program] += 1
        except _REFUSALS as error:
            raise Refused(error) from None
        return True

    def _backdate_options(self, options: StartOptions | None, headers: dict[str, str]) -> StartOptions | None:
        """For a start from an outbox, return options whose times count from when its row was stored."""
        sent_at = pop_send_time(headers, self.__quorate_program__.name, self._activation.key)
        # The offset of the sender's clock is unknown, so assume the median of the workers' offsets.
        offset = self.engine.environment.clock_offsets.median
        if options is not None and options.since is not None:
            return msgspec.structs.replace(options, since=options.since - offset).counted_from(self.engine.clock.now())
        if sent_at is None:
            return options
        return RelayedOptions(**msgspec.structs.asdict(options or StartOptions()), enqueued=sent_at - offset)

    async def _ask_limit(self, options: StartOptions | None) -> str:
        """Return the token of a free permit of the workflow's limit, or an empty string if the run has to wait."""
        if isinstance(options, RelayedOptions) and options.deadline is not None:
            return ""  # what is left of its deadline counts from the run's start, which the answer would delay
        program, token = self.__quorate_program__, self.engine.new_id(4)
        group, priority = ("", 0) if options is None else (options.group, options.priority or 0)
        answer = self.engine.direct_permits(program).ask(join_run_name(program.name, token, self.key), group, priority)
        return token if answer is not None and await answer else ""

    async def _input_difference(self, input: Any) -> str | None:
        """Return how ``input`` differs from the input with which the run was first started, or None if they match."""
        record, entry = await self._require_record(), await self._driver.stored.entry(INPUT)
        is_original = entry is not None and entry.started == record.started  # a restart replaces the input entry
        return self.__quorate_program__.input_difference(input, record, entry.value if entry and is_original else None)

    async def _answer_at_end(self) -> None:
        """Make the running ``execute`` call answer with the run's outcome, if that outcome is likely to come soon.

        The answer is held back, for at most ``HOLD_SECONDS``, while the run is queued or has work in memory. An ended
        run answers at once.
        """
        invocation, driver = current.get(), self._driver
        if type(invocation) is not Incoming:
            return
        if driver.stored.record.ended is not None:
            HeldAnswer(invocation, self._activation, await driver.stored.outcome())
        elif driver.is_active or driver.run.phase == "queued":
            waiters = driver.waiters = driver.waiters or Waiters()
            waiters.hold(HeldAnswer(invocation, self._activation))

    @call(idempotent=True)
    async def signal(self, signal: _SignalName, value: msgspec.Raw) -> None:
        """Store a signal."""
        program, context = self.__quorate_program__, current.get()
        if context is not None and context.call_id is not None and context.call_id.is_from_key:
            context.call_id.role = "signal" if "/" not in context.call_id.caller else ""
        data = program.extensions.checks.mark_encoded(bytes(value), program.signals.get(signal.name))
        await self._request(events.SignalRequest(signal.name, data, _is_message()))

    @call(idempotent=True)
    async def cancel(self) -> None:
        """Store a cancellation request."""
        await self._request(events.CancelRequest())

    @read
    async def status(self) -> WorkflowStatus:
        """Return the status."""
        status = WorkflowStatus.of(self.__quorate_program__.name, self.key, record := await self._require_record())
        if record.is_queued:
            reason = record.limit and await find_deadlock(self.engine, record.limit, record.group)
            return msgspec.structs.replace(status, reason=reason)
        if record.ended:
            return status
        reason = record.reason or self._explain_wait() or self._describe_overdue_thread()
        return msgspec.structs.replace(status, steps=self._driver.run.steps_done, reason=reason)

    def _explain_wait(self) -> str:
        """Return which absent worker the run awaits, or an empty string."""
        return explain_awaited_worker(
            self.engine.absences, self.engine.table, self._driver.run, self._driver.awaited_processes()
        )

    def _describe_overdue_thread(self) -> str:
        """Describe a thread of this run that is still running past its time limit, or return an empty string."""
        return self.engine.runtime.threads.describe_overdue(f"{self.__quorate_program__.name} {self.key!r}")

    @stream
    async def result(self, seconds: float) -> AsyncIterator[JournalEntry]:
        """Wait for the run to end, and yield the journal entry with its outcome.

        If ``seconds`` pass first, yield an entry without an outcome. That entry's ``name`` says what the run is doing.
        """
        record, driver = await self._require_record(), self._driver
        waiters = driver.waiters = driver.waiters or Waiters()
        if has_waited := record.ended is None:
            await waiters.wait(seconds, self.engine.environment.deadlines)
        record = driver.stored.record
        if record.ended is not None:
            try:
                outcome = await driver.stored.outcome()
            except QuorateError as error:  # a large outcome is read from the store
                if not is_transient(error):
                    raise
                raise Refused(Unreachable(str(error))) from None
            yield add_run_identity(outcome, driver.stored)
            if has_waited and not waiters.results and self._activation.streams == 1:
                # Deactivate the key now. An ended run is rarely read again, and freeing its objects while they are
                # young spares Python's garbage collector the costlier scans of old objects.
                self._activation.fail()
        else:
            yield add_run_identity(JournalEntry("end", self._describe_open_run(record), 0.0), driver.stored)

    def _describe_open_run(self, record: RunRecord) -> str:
        description = "it is stuck" if record.status == "stuck" else "it is still running"
        description = "it is still queued" if record.is_queued else description
        if record.reason:
            return f"{description} at {record.line}: {record.reason}"
        if reason := self._explain_wait():
            return f"it waits, because {reason}"
        open_entries = [step.entry for step in self._driver.run.steps.by_key.values()]
        for entry in open_entries or (record.waits if record.is_waiting else ()):
            if entry is not None and entry.failures:
                return f"it is retrying {entry.name}, whose last attempt failed with {entry.failures[-1].text}"
        return description

    @stream
    async def events(self, output: str, after: int | None, seconds: float) -> AsyncIterator[OutputPage]:
        """Yield the next items of an output. If there are none, wait for one first, at most ``seconds``."""
        program, record, log = self.__quorate_program__, await self._require_record(), self._driver.stored.outputs
        with _forward_refusals():
            if log is None or output not in program.outputs:
                output_names = ", ".join(program.outputs) or "none"
                raise InvalidArgument(f"unknown output {output!r}: {program.name} has {output_names}")
            after = log.start_number(output, after)
        if record.ended is None and seconds:
            await log.wait(output, after, seconds, self.engine.environment.deadlines)
        try:
            page = await log.read(output, after, record.started, self._driver.stored.record.ended is not None)
        except QuorateError as error:  # restart() has just dropped the items, or the store is unavailable
            raise Refused(Unreachable(str(error))) from None
        yield page

    # Requests from other runs, and from this run's former worker

    @call
    async def add_items(
        self, incarnation: str, step: str, attempt: str, index: int, items: list[tuple[str, bytes]]
    ) -> bool:
        """Store output items for a step's attempt that is running in another worker.

        Returns False if these items would exceed the maximum number of items per run.
        """
        record, log = await self._require_record(), self._driver.stored.outputs
        if record.ended is not None:
            with _forward_refusals():
                refuse_ended(self._driver.run)
        return log is None or record.incarnation != incarnation or await log.append(step, attempt, index, items)

    @call
    async def interest_in(self, step: str, token: str, holder: Holder | None) -> Interest:
        """Return whether the run wants a detached attempt. Once the answer is "unwanted", it stays so."""
        try:
            stored = (await self._load()).stored
            record = stored.record
            entry = None if record is None or record.ended is not None else await stored.entry(step)
            await stored.state.wait_until_durable()
        except QuorateError as error:
            raise Refused(error) from None
        if entry is not None and entry.runner is not None and entry.runner.token == token:
            return "awaited"
        return "undecided" if record is not None and holder is not None and record.holder == holder else "unwanted"

    @call(idempotent=True)
    async def follow(self, parent: Parent, arguments: bytes, signature: bytes = b"") -> bool | None:
        """Subscribe a parent to the run's outcome. If ``arguments`` holds an encoded input, start the run first.

        ``signature`` is that of ``start`` in the version that has encoded the input. Returns one of three values:

        * True: this call created the run, or had no ``arguments``.
        * None: the run already existed, so it was not started. The parent is subscribed.
        * False: the run existed, and has too many parents. The parent is not subscribed, and must ask again later.
        """
        stored = (await self._load()).stored
        if arguments:
            with _forward_refusals():
                input = self.__quorate__.methods["start"].receive_arguments(arguments, signature)[0]
            if await self._start(input, parent.options, parent):
                return True
            if has_many_parents(stored.record):
                return False
        if parent.earlier is not None and stored.record is None:
            await self._request(events.ReturnOutcome(parent, parent.earlier))
        else:
            await self._subscribe(parent)
        return None if arguments else True

    async def _compare_repeated_start(self, parent: Parent, arguments: bytes) -> str | None:
        """Return how a repeated ``follow`` differs from the one that created this run, or None if it does not.

        Raises NoSuchRun if that call has not created the present run. See ``delivery/step_calls.py``.
        """
        record = (await self._load()).stored.record
        if record is None or record.creator != identify_start(parent):
            raise NoSuchRun(f"the run that {parent.workflow} has started as {self._activation} is erased")
        try:
            input = self.__quorate__.methods["start"].decode_arguments(arguments)[0]
        except InvalidArgument:
            return ""
        return await self._input_difference(input)

    async def _subscribe(self, parent: Parent) -> None:
        outcome = await self._driver.stored.outcome() if self._driver.run.phase in TERMINAL else None
        await self._request(events.Follow(parent, outcome))

    @call(idempotent=True, retry=Retry(attempts=None))
    async def rejoin(self, parent: Parent, outcome: JournalEntry, resumes: bool) -> None:
        """Subscribe a parent again after the parent's ``resume()``.

        ``outcome`` is the failure that the parent received before. If ``resumes`` is true, and this run has failed or
        was canceled by that parent, resume it first. If the run that sent ``outcome`` is gone, or can no longer be
        resumed, the parent receives the same failure again.
        """
        driver = await self._load()
        if not family.is_same_run(driver.stored, outcome):
            await self._request(events.ReturnOutcome(parent, outcome))
            return
        if resumes and driver.run.phase in TERMINAL:
            with _forward_refusals(), contextlib.suppress(InvalidArgument):
                if (resume := await family.plan_resume(driver, self.engine, parent)) is not None:
                    await driver.request(resume)
        await self._subscribe(parent)

    @call(idempotent=True, retry=Retry(attempts=None))
    async def cancel_child(self, incarnation: str) -> bool | None:
        """Cancel the run if the parent with this ``incarnation`` has created it. Return whether to wait for its end.

        A stuck run is not waited for. It executes nothing, and gets the cancel first if it ever continues. The parent
        gets None if the run was erased together with this answer.
        """
        record = (await self._load()).stored.record
        if record is None or record.ended is not None or not family.is_own_child(record, incarnation):
            return False
        await self._request(events.CancelRequest(is_from_parent=True))
        return record.status != "stuck"

    @read
    async def check_child(self, parent: Parent, outcome: JournalEntry, was_new: bool) -> str:
        """Return why this child keeps its parent from being resumed, or an empty string.

        ``outcome`` is this child's failure, which made the parent fail. ``was_new`` says whether, according to the
        parent's journal, the parent's ``start()`` created this child.
        """
        driver = await self._load()
        with _forward_refusals():
            return await family.check_child(driver, self.engine, parent, outcome, was_new)

    @read
    async def begins_again(self, parent: Parent) -> bool:
        """Return whether a start by ``parent`` would create a new run.

        It would if this id is unused, or if the start would replace the existing run.
        """
        record = (await self._load()).stored.record
        return record is None or would_replace_run(record, parent)

    @call(idempotent=True, retry=Retry(attempts=None))
    async def child_ended(self, incarnation: str, step: str, outcome: JournalEntry) -> None:
        """Store the outcome of a child, unless this run can no longer use it, as when the run has completed."""
        await self._store_child_outcome(incarnation, step, outcome)

    @call(idempotent=True, retry=Retry(attempts=None))
    @tolerates_duplicates
    async def child_completed(self, incarnation: str, step: str, outcome: JournalEntry) -> None:
        """Like :meth:`child_ended`, for a result. A late copy of a failure could arrive after the child's resume."""
        await self._store_child_outcome(incarnation, step, outcome)

    async def _store_child_outcome(self, incarnation: str, step: str, outcome: JournalEntry) -> None:
        await self._join_run_trace()
        stored, (key, renewals) = self._driver.stored, split_subscription(step)
        record = stored.record
        if record and record.incarnation != incarnation and await is_outdated(stored.state, record, key, outcome):
            return  # a late copy of a message from before a restart()
        may_be_stale = record is not None and renewals < record.renewals
        # resume() may have replaced the call that started the child with a placeholder entry, prefixed with KEPT. The
        # placeholder's generation is the lowest valid `renewals`. The state machine drops outcomes with a lower one.
        kept = await stored.entry(KEPT + key) if may_be_stale else None
        await self._request(events.ChildEnded(incarnation, step, outcome, 0 if kept is None else kept.generation))

    # Requests from limits, and from the search for deadlocks

    @call(idempotent=True, retry=Retry(attempts=None))
    @tolerates_duplicates
    async def admit(self, token: str, must_confirm: bool) -> None:
        """Begin a queued run, because its limit has granted the permit that the run requested under ``token``.

        The run does not begin if it has left the queue since then.
        """
        await self._join_run_trace()
        stored, context = self._driver.stored, current.get()
        never_began = self._driver.run.phase == "queued" and not (stored.record.admitted or stored.record.repairs)
        sender = context.extra.sender if isinstance(context, Invocation) else None
        limit = "" if sender is None else sender[0].removeprefix(PREFIX)
        await self._request(
            events.Admit(token, must_confirm, limit, await stored.entry(INPUT) if never_began else None)
        )

    @read
    async def has_token(self, token: str) -> bool:
        """Return whether the run awaits or holds a limit's permit under this token.

        Once the answer for a token is False, it stays False.
        """
        stored = (await self._load()).stored
        has_token = stored.record is not None and stored.record.token == token
        await stored.state.wait_until_durable()
        return has_token

    @stream
    async def record(self) -> AsyncIterator[RunRecord]:
        """Yield the run's record. The search for deadlocks calls this."""
        yield await self._require_record()

    # Requests from the code that deletes old rows of the table quorate_marks in the user's database

    @read
    async def needs_mark(self, key: str, step_id: str) -> bool:
        """Return whether a transactional step still needs its row in ``quorate_marks``, the proof of its commit.

        The row is needed as long as the step may be attempted again. Once the answer is False, it stays False.
        """
        stored = (await self._load()).stored
        record = stored.record
        entry = None if record is None else await stored.entry(key)
        await stored.state.wait_until_durable()
        if entry is None or entry.position:
            return False
        return compute_step_id(record.incarnation, key, entry.generation) == step_id

    # Requests from operators

    @read
    async def entries(self, after: str | None) -> JournalPage:
        """Return the page of the journal that follows the entry named ``after``, or the first page for None."""
        page = JournalPage(await self._require_record(), {}, dict(self._driver.open_entries()), False)
        reader = await self._driver.stored.reader()
        entries, size = {name: entry for name, entry in reader.entries_in_head().items() if name > (after or "")}, 0
        async for rows in reader.pages(after):
            entries.update(rows)
            size += sum(entry.size for entry in rows.values())
            if rows and size > PAGE_BYTES:
                last_name, page.has_more = max(rows), True
                entries = {name: entry for name, entry in entries.items() if name <= last_name}
                break
        size = 0
        for name, entry in sorted(entries.items()):
            if (size := size + entry.size) > PAGE_BYTES and page.entries:
                page.has_more = True
                break
            page.entries[name] = entry
        return page

    @read
    async def last_items(self, count: int) -> dict[str, OutputPage]:
        """Return the last ``count`` items of each output."""
        await self._require_record()
        log = self._driver.stored.outputs
        return {name: await log.read_last(name, count) for name in self.__quorate_program__.outputs} if log else {}

    @call(idempotent=True)
    async def resume(self, from_step: int | None = None, deadline: float | None = None) -> None:
        """Try a stuck run again, or give the failed steps of a failed run new attempts.

        This first removes the outcomes at position ``from_step`` and later. ``deadline`` is in seconds from now.
        """
        await self._resume(from_step, deadline)

    @call(idempotent=True)
    async def repair(self, from_step: int) -> None:
        """Like :meth:`resume`, for another run."""
        await self._resume(from_step)

    @call(idempotent=True)
    async def resume_with(self, from_step: int | None, deadline: float | None) -> None:
        """Like :meth:`resume`, for another run or an operator. Middleware does not see it."""
        await self._resume(from_step, deadline)

    @read
    async def preview(self, from_step: int | None) -> family.RepairPreview:
        """Return what ``resume()`` would do, without changing anything."""
        await self._require_record()
        with _forward_refusals():
            return await family.preview_repair(self._driver, self.engine, from_step)

    async def _resume(self, from_step: int | None, deadline: float | None = None) -> None:
        """Resume the run.

        If resuming would remove outcomes from the journal, first check that the removal is allowed, and find the
        position of the first outcome to remove.
        """
        driver, position = await self._load(), 0
        phase = driver.run.phase
        may_remove = from_step is not None and (phase in STUCK or (phase == "asleep" and await self._is_mismatched()))
        if phase == "failed" or may_remove:
            with _forward_refusals():
                position = await family.check_repair(driver, self.engine, from_step, has_deadline=deadline is not None)
        await self._request(events.Resume(from_step, position, deadline))

    async def _is_mismatched(self) -> bool:
        """Return whether the run waits, and this worker's code does not match its journal."""
        if not self._driver.stored.record.is_waiting:
            return False
        replay, _ = await self._driver.replay()
        is_mismatched = replay.fault is not None
        replay.unload()
        return is_mismatched

    @call(idempotent=True)
    async def terminate(self) -> None:
        """End the run without running any of its code or compensations."""
        await self._request(events.Terminate())


def _with_row(options: StartOptions | None, row: bytes) -> RelayedOptions:
    if isinstance(options, RelayedOptions):
        return msgspec.structs.replace(options, row=row)
    return RelayedOptions(**msgspec.structs.asdict(options or StartOptions()), row=row)


def encode_received_input(program: Program, input: Any) -> bytes:
    """Return the stored form of the input that the running request has brought. Raises InvalidArgument."""
    data = program.encode(input, program.input_type, "the input", is_received=True)
    return _copy_secret_flags(data) if program.must_conceal_input else data


def _copy_secret_flags(input: bytes) -> bytes:
    """Return the encoded ``input``, with its parts flagged as secret as they were in the caller's request.

    The flags are part of the encoded bytes; see ``values/flags.py``. This worker has decoded the input and encoded it
    again. Where the declared type is ``Any``, a secret is decoded as a plain value, so its flag was lost.
    """
    context = current.get()
    if not isinstance(context, Invocation):
        return input
    original = bytes((context.call_id and context.call_id.arguments) or context.call.arguments)
    if context.name == "follow":  # a parent or a schedule passes the encoded arguments of `start`
        original = msgspec.msgpack.decode(flags.items_of(bytes(context.call.arguments))[1], type=bytes)
    return flags.copy_flags(input, original if flags.is_secret(original) else flags.items_of(original)[0])


def _is_message() -> bool:
    """Return whether the running call delivers a stored message, such as one from ``self.send()``.

    A direct call is not a stored message, even if another run makes it.
    """
    context = current.get()
    return isinstance(context, Invocation) and context.kind == "message" and not isinstance(context, StepCall)
