"""The hidden component of a workflow. Its keys are run ids, and its methods only store changes and wake the driver."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import AsyncIterator
from typing import Any, ClassVar, Final, TypeVar, get_args, get_origin

import msgspec

from quorate.app.core.durations import Duration, to_seconds
from quorate.app.core.records.runs import INPUT, SCHEMA, Error, JournalEntry, RunRecord, Status
from quorate.app.core.records.slots import Declaration
from quorate.app.core.records.wire import STEP
from quorate.app.limits.limit import Limit
from quorate.app.limits.records import check_group
from quorate.app.model.component import Component
from quorate.app.model.context import current
from quorate.app.model.definition import Declarer, Definition
from quorate.app.model.index import Index
from quorate.app.model.listing import Listing
from quorate.app.model.methods import call, get_mark, read, starts_run, stream
from quorate.app.model.retry import Retry
from quorate.app.runtime.activation import Activation
from quorate.app.runtime.incoming import Incoming
from quorate.app.runtime.invocation import Invocation, Refused
from quorate.app.workflows.attempts.engine import Engine
from quorate.app.workflows.handle import Signal, WorkflowHandle
from quorate.app.workflows.journal.earlier import add_earlier
from quorate.app.workflows.journal.output_log import OutputPage
from quorate.app.workflows.journal.records import CHILD, Parent, StartOptions, WorkflowStatus, identity_of
from quorate.app.workflows.journal.stored import DEADLINE, StoredRun
from quorate.app.workflows.machine import admission
from quorate.app.workflows.machine.driver import Driver
from quorate.app.workflows.operations import family
from quorate.app.workflows.operations.answers import HeldAnswer, name_sender, scope_of_signal
from quorate.app.workflows.outputs import Output
from quorate.app.workflows.replay.program import POLICY, Program
from quorate.app.workflows.workflow import Workflow
from quorate.errors import (
    ConfigError,
    Indeterminate,
    InvalidArgument,
    LimitExceeded,
    NoQuorum,
    NoSuchRun,
    Overloaded,
    QuorateError,
    Rejected,
    RunEnded,
    Unreachable,
    Unsupported,
)
from quorate.limits import SLOTS_MAX

__all__ = ["JournalPage", "Runs", "define_workflow", "find_runs"]

IDLE_SECONDS: Final = 10.0
"""How long the record of a run that is not loaded stays in memory."""
PAGE_BYTES: Final = 1 << 20
_INTERNAL: Final = (
    "on_reminder", "child_ended", "entries", "resume", "repair", "terminate", "add_items", "last_items", "admit",
    "record", "has_token", "resume_with", "preview", "rejoin", "check_child", "begins_again", "has_input",
)  # fmt: skip
"""Middleware and observers do not see these."""
_LATER_NAMES: Final = {"resume", "events", "execute", "_execute", "__getattr__"}
"""Methods of the handle that Quorate 0.3 did not have, and that a step may therefore be named after."""


class _SignalName(msgspec.Struct):
    name: str


class JournalPage(msgspec.Struct):
    """A part of a journal, in the order of the names. ``open`` has the attempts and waits that are under way."""

    record: RunRecord
    entries: dict[str, JournalEntry]
    open: dict[str, JournalEntry]
    has_more: bool


class _refusing:  # contextmanager() would cost each run several calls
    """Passes these errors to the caller unchanged, instead of as CallFailed."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, (InvalidArgument, LimitExceeded, Overloaded, Rejected, Unsupported)):
            raise Refused(error) from None


class Runs(Component[str]):
    """The remote interface of one run. Each workflow has a subclass with a ``start`` for its input."""

    schema = SCHEMA
    by_status = Index(RunRecord, lambda record: ("queued" if record.is_queued else record.status, record.started))

    engine: Engine
    __quorate_program__: ClassVar[Program] = None  # type: ignore[assignment]
    _activation: Activation = None  # type: ignore[assignment]
    _is_loaded = False
    _driver: Driver | None = None
    _waiters: dict[asyncio.Future[None], None] | None = None
    _answers: list[HeldAnswer] | None = None

    async def _load(self) -> StoredRun:
        """Read the record once. An ``on_activate`` would keep each new run waiting for a task."""
        if not self._is_loaded:
            stored = StoredRun(self._activation.state, self.__quorate_program__, self.engine.clock)
            try:
                if not stored.is_absent():
                    await stored.load()
            except QuorateError as error:
                raise Refused(error) from None
            if not self._is_loaded:  # a stream runs concurrently with calls
                self._stored, self._is_loaded = stored, True
        return self._stored

    async def on_reminder(self, name: str) -> None:
        """Load a run that has lost its worker or whose time has come, or clean up after its end."""
        stored = await self._load()
        if not stored.exists:
            return
        self.__quorate_program__.extensions.resume(stored.record.headers)
        stored.state.reminding = None  # the record says when a reminder ends
        if name in admission.REMINDERS:
            await self._on_option_due(name.encode())
        elif stored.record.ended is not None:
            await stored.clean_up()
        elif not stored.record.is_queued and (stored.record.status != "stuck" or stored.record.epoch != self.epoch):
            if self._driver is None:
                if self.engine.failing_since is not None:
                    await stored.save()  # if this fails too, the reminder backs off before a useless replay
                driver = self._create_driver()
                try:
                    if not stored.record.is_repairing:
                        await driver.load()  # here, so that the reminder's trial covers code that crashes the worker
                except BaseException:
                    driver.stop()
                    driver.unload()
                    raise
                self._driver = driver
                driver.start()
            self._driver.poke()

    async def _on_option_due(self, reminder: bytes) -> None:
        """End the delay of ``after=``, or cancel the run at its deadline. A reminder is no transaction by itself."""
        stored, state, context = self._stored, self._activation.state, current.get()
        assert context is not None, "a reminder is an invocation"
        state.begin(context)
        try:
            await state.set_reminder(reminder, None)
            if reminder == DEADLINE:
                await self._cancel(is_late=True)
            elif fields := await admission.end_delay(stored, self.__quorate_program__, self.engine.clock.now()):
                await self._wake(**fields)
            state.commit()
        except BaseException:
            state.abort()
            raise
        await state.wait_until_durable()

    def _create_driver(self, *, was_waiting: bool = False) -> Driver:
        record = self._stored.record  # a parked run has waits, and no attempt has begun since they were stored
        was_waiting = was_waiting or record.is_waiting or record.waits != ()
        return Driver(self.engine, self._activation, self._stored, self, was_waiting)

    def on_driver_stop(self, driver: Driver | None) -> None:
        """Note that a driver writes nothing more, so that another may take its place. This may be repeated."""
        if self._driver is not driver:
            return
        self._driver = None
        if self._stored.outputs is not None and self._stored.record.ended is not None:
            self._stored.outputs.wake_readers()
        for waiter in self._waiters or ():
            if not waiter.done() and self._stored.record.ended is not None:
                waiter.set_result(None)

    def on_driver_gone(self) -> None:
        """Answer after the driver's last commit. A run whose outcome has reached its caller is rarely read again."""
        if answers := self._answers:
            has_ended = self._stored.record.ended is not None and self._stored.is_durable()
            outcome = self._stored.last_entry if has_ended else None
            self._answers = None
            for answer in answers:
                answer.send(outcome)
            if outcome is not None:
                self._activation.end_if_idle()

    async def _wake(self, **fields: Any) -> None:
        """Change the record, and notify the run's driver. A stuck or queued run stays as it is."""
        if self._stored.record.is_queued and "is_queued" not in fields:
            await self._stored.save(**fields)
            return
        was_waiting = self._stored.record.is_waiting
        await self._stored.save(is_waiting=False, **fields)
        if self._driver is None and self._stored.record.status == "running":
            self._driver = self._create_driver(was_waiting=was_waiting)
            self._driver.start()
        if self._driver is not None:
            self._driver.poke()

    async def _record(self, *, is_running: bool = False) -> RunRecord:
        if not (await self._load()).exists:
            text = f"{self._activation} does not exist: it was never started, or its retention has passed"
            raise Refused(NoSuchRun(text))
        record = self._stored.record
        if is_running and record.ended is not None:
            raise Refused(RunEnded(f"{self._activation} has ended as {record.status}, so nothing was changed"))
        return record

    # For programs

    async def _start(self, input: Any, options: StartOptions | None = None) -> None:
        program, stored, context = self.__quorate_program__, await self._load(), current.get()
        if context is not None and context.call_id is not None:
            if not stored.exists and self.engine.retention.is_late_copy(context.call_id):
                raise Refused(Rejected("this is a late copy of a call that has been answered; it was not run again"))
            self.engine.retention.note_caller(context.call_id.caller, context.call_id.lowest)
        with _refusing():
            if not stored.exists:
                data = program.encode(input, program.input_type, "the input")
                stored.check_size(data, "the input")
                if has_options := options is not None or program.limit is not None:
                    await admission.require_finalized(stored, program)
                entry = await stored.start(data, *program.describe_input(input), program.extensions.outgoing_headers())
                if has_options:
                    await admission.apply_options(stored, program, options or StartOptions())
                    if stored.record.is_queued:
                        return
                self._driver = self._create_driver()
                self._driver.start(entry)
                return
            if (difference := await self._input_difference(input)) is not None:
                where = f" ({difference})" if difference else ""
                raise InvalidArgument(
                    f"{self._activation} was started with another input{where}: use a new id for a new run"
                )

    async def _input_difference(self, input: Any) -> str | None:
        record, first = await self._record(), await self._stored.entry(INPUT)
        is_first = first is not None and first.started == record.started  # or the run has restarted
        return self.__quorate_program__.input_difference(input, record, first.value if first and is_first else None)

    async def _answer_at_end(self) -> None:
        """Hold the answer of the running ``execute`` while the run has a driver. Middleware has to see ``result``."""
        invocation = current.get()
        if type(invocation) is not Incoming or invocation.info is not None:
            return
        if self._stored.record.ended is not None:
            HeldAnswer(invocation, self.engine.environment.deadlines, await self._stored.outcome())
        elif self._driver is not None:
            answers = self._answers = self._answers or []
            answers[:] = [answer for answer in answers if not answer.is_sent]
            answers.append(HeldAnswer(invocation, self.engine.environment.deadlines))

    @call(idempotent=True)
    async def signal(self, signal: _SignalName, value: msgspec.Raw) -> None:
        """Store a signal."""
        program, role = self.__quorate_program__, f"the signal {signal.name}"
        if (await self._record()).ended is not None and _is_message():  # no caller could be told
            problems, reason = self.engine.environment.problems, f"{role} has arrived after the end of its run"
            problems.count("dropped", self._stored.state.definition, repr(self._activation), "signal", reason)
            return
        await self._record(is_running=True)
        with _refusing():
            if signal.name not in program.signals:
                known = ", ".join(program.signals) or "none"
                raise InvalidArgument(f"unknown signal {signal.name!r}: {program.name} has {known}")
            self._stored.check_size(bytes(value), role)
            program.decode(value, program.signals[signal.name], role)
            await self._wake(signals=await self._stored.add_signal(signal.name, bytes(value)))

    @call(idempotent=True)
    async def cancel(self) -> None:
        """Store a cancellation request."""
        await self._record()
        await self._cancel(is_late=False)

    async def _cancel(self, *, is_late: bool) -> None:
        record = self._stored.record
        if record.is_queued:
            await admission.cancel_queued(self._stored, is_late=is_late)
            self.on_driver_stop(self._driver)
        elif record.ended is None and not record.cancel:
            await self._wake(cancel="requested")

    @read
    async def status(self) -> WorkflowStatus:
        """Return the status."""
        status = WorkflowStatus.of(self.__quorate_program__.name, self.key, record := await self._record())
        if record.is_queued:
            reason = record.limit and await self.engine.find_deadlock(record.limit, record.group)
            return msgspec.structs.replace(status, reason=reason).for_any_caller()
        return status if self._driver is None else msgspec.structs.replace(status, steps=self._driver.steps)

    @stream
    async def result(self, seconds: float) -> AsyncIterator[JournalEntry]:
        """Yield the run's final entry, or after ``seconds`` an open entry whose name describes the run's state."""
        if has_waited := (await self._record()).ended is None:
            waiter, deadlines = asyncio.Future[None](), self.engine.environment.deadlines
            waiters = self._waiters = self._waiters or {}
            waiters[waiter] = None
            deadlines.add(time.monotonic() + seconds, _release, waiter)
            try:
                await waiter
            finally:
                del waiters[waiter]
                deadlines.remove(waiter)
        record = self._stored.record
        if record.ended is not None:
            try:
                outcome = await self._stored.outcome()
            except (Indeterminate, NoQuorum, Overloaded, Unreachable) as error:  # a large one is read from the store
                raise Refused(Unreachable(str(error))) from None
            yield name_sender(outcome, self._stored)
            if has_waited and not self._waiters and self._activation.streams == 1:
                self._activation.fail()  # deactivate: it is rarely read again, and young objects are cheap to collect
        else:
            doing = "it is stuck" if record.status == "stuck" else "it is still running"
            doing = "it is still queued" if record.is_queued else doing
            doing = f"{doing} at {record.line}: {record.reason}" if record.reason else doing
            yield name_sender(JournalEntry("end", doing, 0.0), self._stored)

    @stream
    async def events(self, output: str, after: int | None, seconds: float) -> AsyncIterator[OutputPage]:
        """Yield the next items of an output. If there are none, wait for one first, at most ``seconds``."""
        program, record, log = self.__quorate_program__, await self._record(), self._stored.outputs
        with _refusing():
            if log is None or output not in program.outputs:
                known = ", ".join(program.outputs) or "none"
                raise InvalidArgument(f"unknown output {output!r}: {program.name} has {known}")
            after = log.start_of(output, after)
        if record.ended is None and seconds:
            await log.wait(output, after, seconds, self.engine.environment.deadlines)
        try:
            page = await log.read(output, after, record.started, self._stored.record.ended is not None)
        except QuorateError as error:  # a restart has dropped the items meanwhile, or the store is away
            raise Refused(Unreachable(str(error))) from None
        yield page

    # For other runs

    @call
    async def add_items(
        self, incarnation: str, step: str, attempt: str, index: int, items: list[tuple[str, bytes]]
    ) -> bool:
        """Store the items of an attempt that goes on in a former owner of the run. Returns whether they fit."""
        record, log = await self._record(is_running=True), self._stored.outputs
        return log is None or record.incarnation != incarnation or await log.append(step, attempt, index, items)

    @call(idempotent=True)
    async def follow(self, parent: Parent, arguments: bytes) -> bool | None:
        """Send the outcome to a parent. With ``arguments``, start the run first; see ``family.subscribe``."""
        stored = await self._load()
        with _refusing():
            if arguments:
                has_replaced = await family.make_room(stored, parent)
                is_new = not stored.exists
                await self._start(self.__quorate__.methods["start"].decode_arguments(arguments)[0], parent.options)
                return await family.subscribe(stored, parent, is_new=is_new, has_replaced=has_replaced)
            if parent.earlier is not None and not stored.exists:
                await stored.send_outcome(parent, parent.earlier)
            else:
                await self._record()
                await stored.add_parent(msgspec.structs.replace(parent, options=None, earlier=None))
        return True

    @call(idempotent=True, retry=Retry(attempts=None))
    async def rejoin(self, parent: Parent, outcome: JournalEntry, resumes: bool) -> None:
        """Send the outcome to a parent that has been repaired, and resume a failed run first if it says so."""
        stored = await self._load()
        with _refusing():
            if await family.rejoin(stored, self.__quorate_program__, self.engine, parent, outcome, resumes=resumes):
                await self._wake()

    @read
    async def check_child(self, parent: Parent, outcome: JournalEntry, was_new: bool) -> str:
        """Return why a parent that has failed with this outcome cannot be resumed, or an empty text."""
        stored = await self._load()
        with _refusing():
            return await family.check_child(stored, self.__quorate_program__, self.engine, parent, outcome, was_new)

    @read
    async def begins_again(self, parent: Parent) -> bool:
        """Return whether a start by a parent would begin a new run."""
        stored = await self._load()
        return not stored.exists or family.would_begin_again(stored.record, parent)

    @call(idempotent=True, retry=Retry(attempts=None))
    async def child_ended(self, incarnation: str, step: str, outcome: JournalEntry) -> None:
        """Keep the outcome of a child, unless this run cannot ask for it any more."""
        stored = await self._load()
        self.__quorate_program__.extensions.resume(stored.record.headers if stored.exists else None)
        if not stored.exists or identity_of(stored.record.incarnation) != identity_of(incarnation):
            return
        if stored.record.incarnation != incarnation:  # it has restarted since
            if stored.state.key.slot.storage.formats.has_newest_forms:
                await stored.save(earlier=await add_earlier(stored.state, stored.record.earlier, {step: outcome}))
            return
        if not (step := await family.accept_outcome(stored, step)):
            return
        if stored.record.status == "failed":  # it may be resumed, and the child sends its outcome only once
            await stored.write(CHILD + step, outcome)
        elif stored.record.ended is None:
            await stored.write(CHILD + step, outcome)
            await self._wake()
            if self._driver is not None:
                self._driver.add_child(step, outcome)

    # For limits

    @call(idempotent=True, retry=Retry(attempts=None))
    async def admit(self, token: str, must_confirm: bool) -> None:
        """Begin a queued run, unless it has left that queue."""
        stored, program = await self._load(), self.__quorate_program__
        if stored.exists and stored.record.is_queued and stored.record.token == token:
            program.extensions.resume(stored.record.headers)
            if fields := await admission.admit(stored, program, must_confirm, self.engine.clock.now()):
                await self._wake(**fields)

    @read
    async def has_token(self, token: str) -> bool:
        """Return whether the run waits for a limit, or has its place, under this token. A "no" is final."""
        stored = await self._load()
        has_token = stored.exists and stored.record.token == token
        await stored.state.wait_until_durable()
        return has_token

    @stream
    async def record(self) -> AsyncIterator[RunRecord]:
        """Yield the record, for the search for a deadlock."""
        yield await self._record()

    # For operators

    @read
    async def entries(self, after: str | None) -> JournalPage:
        """Return a page of the journal."""
        page = JournalPage(await self._record(), {}, dict(self._driver.open_entries()) if self._driver else {}, False)
        reader = await self._stored.reader()
        entries, size = {name: entry for name, entry in reader.in_head().items() if name > (after or "")}, 0
        async for rows in reader.pages(after):
            entries.update(rows)
            size += sum(entry.size for entry in rows.values())
            if rows and size > PAGE_BYTES:
                last, page.has_more = max(rows), True
                entries = {name: entry for name, entry in entries.items() if name <= last}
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
        """Return the end of each output."""
        await self._record()
        log = self._stored.outputs
        return {name: await log.read_last(name, count) for name in self.__quorate_program__.outputs} if log else {}

    @call(idempotent=True)
    async def resume(self) -> None:
        """Try a stuck run again, or give a failed one fresh attempts."""
        await self._repair(None)

    @call(idempotent=True)
    async def resume_with(self, from_step: int | None, deadline: float) -> None:
        """Resume a run with a new deadline, in seconds from now. Workers before Quorate 0.5 lack this."""
        with _refusing():
            await (await self._load()).state.key.slot.storage.formats.require_newest_forms("resume(deadline=)")
        await self._repair(from_step, deadline)

    @read
    async def preview(self, from_step: int | None) -> family.RepairPreview:
        """Return what a repair would do. Workers before Quorate 0.5 lack this."""
        await self._record()
        with _refusing():
            return await family.preview_repair(self._stored, self.__quorate_program__, self.engine, from_step)

    @call(idempotent=True)
    async def repair(self, from_step: int) -> None:
        """Let a stuck or failed run forget its outcomes from a position on. Workers before Quorate 0.4 lack this."""
        await self._repair(from_step)

    async def _repair(self, from_step: int | None, deadline: float | None = None) -> None:
        record, stored, shown = await self._record(), self._stored, repr(self._activation)
        is_stopped = record.status == "failed" or (await self._record(is_running=True)).status == "stuck"
        if not (is_stopped or (from_step is not None and await self._would_be_stuck())):
            raise Refused(InvalidArgument(f"{shown} is not stuck and has not failed, so nothing was changed"))
        with _refusing():
            if record.status == "stuck" and from_step is None:
                await family.move_deadline(stored, deadline, self.engine.clock.now())
                await self._wake(
                    status="running", reason="", line="", repairs=stored.note_repair(None, record.steps + 1)
                )
            else:
                await family.begin_repair(stored, self.__quorate_program__, self.engine, from_step, deadline)
                await self._wake()

    async def _would_be_stuck(self) -> bool:
        """Return whether the run waits, and this worker's code does not match its journal."""
        if self._driver is not None or self._stored.record.is_queued or not self._stored.record.is_waiting:
            return False
        driver = self._create_driver()
        try:
            await driver.load()
            return driver.replay.fault is not None
        finally:
            driver.stop()
            driver.unload()

    @call(idempotent=True)
    async def terminate(self) -> None:
        """End the run without running any of its code or compensations."""
        await self._record(is_running=True)
        if self._driver is not None:
            self._driver.end()
        self.engine.parking.release(self._activation.owned, self._activation.key)
        self.engine.environment.problems.remove_key(self._activation.owned, self._activation.key)
        await self._stored.end(b"", Error("Canceled", f"{self._activation} was ended by an operator"), cancel="raised")
        self.on_driver_stop(self._driver)


def _is_message() -> bool:
    """Return whether the running call has come from an outbox, and not from a caller or another run."""
    context = current.get()
    return isinstance(context, Invocation) and context.kind == "message" and context.extra.message != STEP


def _release(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


def define_workflow(
    app: Declarer, cls: type[Workflow[Any, Any]], name: str | None, retention: Duration, slots: int,
    where: tuple[str, ...], limit: Limit | None,
) -> Definition:  # fmt: skip
    """Return the component of a workflow. Raises ConfigError."""
    types = _check_class(cls)
    if not isinstance(slots, int) or not 1 <= slots <= SLOTS_MAX:
        raise ConfigError(f"invalid slots={slots!r}: expected an integer from 1 to {SLOTS_MAX}")
    signals = {member.name: member.type for _, member in inspect.getmembers(cls) if isinstance(member, Signal)}
    seconds = to_seconds(retention, "retention", may_be_infinite=True)
    outputs = {member.name: member.type for _, member in inspect.getmembers(cls) if isinstance(member, Output)}
    name = str.__str__(name) if isinstance(name, str) else name  # as Definition does, which refuses any other
    program = Program(name or cls.__name__, cls, app.extensions, types, signals, seconds, outputs, limit)
    admission.check_limits(program)

    async def start(self: Runs, input: Any) -> None:
        await self._start(input)

    async def execute(self: Runs, input: Any) -> None:
        await self._start(input)
        await self._answer_at_end()

    async def start_with(self: Runs, input: Any, options: StartOptions) -> None:
        await self._start(input, options)

    async def execute_with(self: Runs, input: Any, options: StartOptions) -> None:
        await self._start(input, options)
        await self._answer_at_end()

    async def has_input(self: Runs, input: Any) -> bool:
        return await self._input_difference(input) is None

    has_input.__annotations__["input"] = program.input_type
    members: dict[str, Any] = {"__quorate_program__": program, "has_input": read(starts_run(has_input))}
    methods: list[Any] = [start, start_with, execute, execute_with]
    for method, result in zip(methods, (None, None, JournalEntry | None, JournalEntry | None), strict=True):
        method.__annotations__ |= {"input": program.input_type, "return": result}
        is_plain = limit is None and method is execute  # a repeated start() has never needed a commit
        members[method.__name__] = call(idempotent=True)(starts_run(method, expects_new_key=is_plain))
    if limit is not None or program.step_limits:  # other workflows rarely have groups, and do not pay for the index
        members["by_group"] = Index(RunRecord, _group_term)
    component = type(cls.__name__, (Runs,), members)
    definition = Definition(
        app, component, Declaration("sharded", slots), name=name, passivate=IDLE_SECONDS, where=where
    )
    definition.key_scopes["signal"] = lambda head, signal, value: scope_of_signal(head, signal.name)
    app.extensions.hidden.update((definition.name, method) for method in _INTERNAL)
    cls.__quorate__ = definition
    return definition


def _group_term(record: RunRecord) -> tuple[str, str, float] | None:
    return (record.group, "queued" if record.is_queued else record.status, record.started) if record.group else None


def _check_class(cls: type[Workflow[Any, Any]]) -> tuple[Any, ...]:
    """Return the types of the input and of the result."""
    if not (isinstance(cls, type) and issubclass(cls, Workflow)):
        raise ConfigError(f"{cls!r} is not a workflow: derive the class from q.Workflow[Input, Result]")
    if cls.run is Workflow.run or not inspect.iscoroutinefunction(inspect.unwrap(cls.run)):
        raise ConfigError(f"{cls.__name__} has nothing to run: write `async def run(self, input)`")
    reserved = {*dir(Workflow), *vars(WorkflowHandle)} - _LATER_NAMES
    for name, member in inspect.getmembers(cls, inspect.isfunction):
        if hasattr(member, POLICY) and name in reserved:
            raise ConfigError(f"{cls.__name__}.{name} cannot be a step, because workflows use that name: rename it")
        if get_mark(member) is not None:
            raise ConfigError(f"{cls.__name__}.{name} cannot be called from outside: use @q.step or a q.Signal")
    for name in dir(Workflow):
        if isinstance(getattr(cls, name, None), (Signal, Output)):
            role = "a signal" if isinstance(getattr(cls, name), Signal) else "an output"
            raise ConfigError(f"{cls.__name__}.{name} cannot be {role}, because workflows use that name: rename it")
    for base in cls.__mro__:
        for generic in vars(base).get("__orig_bases__", ()):
            types = get_args(generic)
            if get_origin(generic) is Workflow and not any(isinstance(type, TypeVar) for type in types):
                return types
    raise ConfigError(f"{cls.__name__} does not name its types: write class {cls.__name__}(q.Workflow[Input, Result])")


def find_runs(cls: type[Workflow[Any, Any]], status: Status | None, group: str | None) -> Listing[WorkflowStatus]:
    """See :meth:`App.runs`."""
    definition = vars(cls).get("__quorate__") if isinstance(cls, type) and issubclass(cls, Workflow) else None
    if definition is None:
        raise InvalidArgument(f"invalid workflow {cls!r}: expected a class that is decorated with @app.workflow")
    if status is not None and status not in get_args(Status):
        raise InvalidArgument(f"invalid status={status!r}: expected one of {', '.join(get_args(Status))}")

    name = check_group(group)
    has_index = name and "by_group" in definition.indexes
    index, parts = (definition.cls.by_group, [name, status]) if has_index else (definition.cls.by_status, [status])

    async def statuses() -> AsyncIterator[WorkflowStatus]:
        async for id, record in index.find(*filter(None, parts)):
            if name in ("", record.group):
                yield WorkflowStatus.of(definition.name, id, record)

    return Listing(statuses())
