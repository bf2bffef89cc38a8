"""One attempt at a step of a run, or at a call or a read that the run makes to a component.

An attempt runs in the background, so the run can serve other requests meanwhile. Its result is a journal entry. If the
entry's ``ended`` is set, the entry is the step's outcome. If its ``until`` is set, the attempt asks to be repeated
then, as after ``RetryAfter``. An attempt that fails or is prevented only reports a *setback*, and the run's state
machine decides whether the step is retried, has failed, or makes the run stuck.
"""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import msgspec

from quorate.app.common.variables import current_headers
from quorate.app.core._core import MESSAGE_SECONDS, Step, StepContext
from quorate.app.core.records.failures import ENCODING_ERRORS, CallPrevented
from quorate.app.core.records.runs import BLOCKED, Error, JournalEntry, RunRecord
from quorate.app.core.records.setbacks import FailedAttempt, PreventedAttempt
from quorate.app.core.records.wire import STEP, Call, Extra
from quorate.app.delivery.outbox import RETRY
from quorate.app.delivery.poison import Trial, TrialNote, worker_lost
from quorate.app.delivery.step_calls import DIFFERENT, ERASED, SKIPPED, verdict_of
from quorate.app.limits.client import Ticket
from quorate.app.model.context import current
from quorate.app.model.extensions import Finish, Proceed
from quorate.app.model.functions import KEEP_LATE, resolve
from quorate.app.model.retry import GiveUp, Retry, RetryAfter, draw_jitter
from quorate.app.placement.signals import refused_signal
from quorate.app.runtime.activation import Activation
from quorate.app.runtime.tasks import Tasks
from quorate.app.state.runs import HOLD_SECONDS, caller_of
from quorate.app.stats.run_errors import log_run_error
from quorate.app.values.exceptions import free_locals, is_from_stop_signal, is_outage_or_refusal
from quorate.app.values.tracebacks import format_traceback
from quorate.app.workflows.attempts.emitter import Emitter
from quorate.app.workflows.attempts.engine import Engine
from quorate.app.workflows.attempts.transaction import Obstacle, StepMistake, StepTransaction
from quorate.app.workflows.journal.earlier import add_earlier_outcome
from quorate.app.workflows.journal.records import compute_step_id, shorten
from quorate.app.workflows.journal.stored import StoredRun
from quorate.app.workflows.machine.events import AttemptResult
from quorate.app.workflows.machine.steps import CANCELED, decide_setback
from quorate.app.workflows.replay.program import STORED_BYTES_MAX, Program
from quorate.app.workflows.replay.replay import Fault, describe_different_arguments, is_workflow
from quorate.errors import CallFailed, InvalidArgument, QuorateError, RunCanceled, Unreachable

__all__ = ["Attempt", "Site"]

BUSY_KEY_WAIT_SECONDS: Final = HOLD_SECONDS / 2
"""How long a call may wait in its receiver's queue while other calls to the same key run.

This is shorter than ``HOLD_SECONDS``, the time for which the receiver keeps a call's result. So if a call is sent
twice, the second copy still finds the result of the first, even after waiting this long.
"""
_split: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_ENCODED_NONE: Final = msgspec.msgpack.encode(None)
_UNSTORABLE_ERRORS: Final = (CallFailed, *ENCODING_ERRORS)


class Site:
    """A run as its attempts see it. ``running.py`` implements it for workflows, and ``tasks/execution/`` for tasks.

    For a task, ``activation`` and ``stored`` are None.
    """

    __slots__ = ("activation", "engine", "extensions", "program", "stored", "value_max")

    def __init__(
        self, engine: Engine, program: Program, activation: Activation, stored: StoredRun | None, value_max: int
    ) -> None:
        self.engine = engine
        self.program = program
        self.extensions = program.extensions
        self.activation = activation
        self.stored: StoredRun = stored  # type: ignore[assignment]
        self.value_max = value_max

    @property
    def worker_name(self) -> str:
        """The name of the worker that makes the attempts."""
        return self.engine.worker_name()

    @property
    def is_worker_stopping(self) -> bool:
        """Whether that worker starts no more attempts."""
        return self.engine.is_stopping

    @property
    def worker_tasks(self) -> Tasks:
        """That worker's asyncio tasks, for work that outlasts an attempt."""
        return self.engine.tasks

    def may_begin(self) -> bool:
        """Return whether an attempt that has had to wait may still begin."""
        return True

    def prepare_trial(self, step_id: str, note: TrialNote) -> Trial:
        """Return the trial of an attempt that is watched for a crash."""
        raise NotImplementedError

    async def store_entry(self, attempt: Attempt) -> bool:
        """Store the journal entry of a running attempt. Returns False if it is not its step's current attempt."""
        raise NotImplementedError

    def on_end(self, attempt: Attempt) -> None:
        """Note that an attempt has ended."""
        raise NotImplementedError

    def on_error(self, attempt: Attempt, error: QuorateError) -> None:
        """Note that an attempt could not write to the run's store."""
        raise NotImplementedError


class Attempt(AttemptResult):
    """One attempt at a step. Once it has ended, the run's state machine reads its result.

    ``entry`` is the step's journal entry, or None if it has none yet. ``is_inherited`` says that the step may have been
    running when a worker died. ``tickets`` hold the permits that the step needs for its ``limit=`` or ``concurrency=``.
    They are released when the attempt ends.
    """

    __slots__ = (
        "_acquired_pool", "_has_timed_out", "_id", "_is_abandoned", "_is_interruptible", "_is_storing_items",
        "_observer_callbacks", "_site", "_tickets", "_trial", "instance", "is_executing", "is_stopped",
        "step", "task",
    )  # fmt: skip

    def __init__(
        self, site: Site, record: RunRecord, instance: Any, step: Step, entry: JournalEntry | None, is_inherited: bool,
        tickets: Sequence[Ticket],
    ) -> None:  # fmt: skip
        now = site.engine.now()
        arguments = step.arguments if len(step.arguments) <= STORED_BYTES_MAX else b""
        if entry is None:
            digest = b"" if step.scalars is not None and arguments else step.digest  # see add_digest()
            entry = JournalEntry(step.kind, step.name, now, step.line, digest, arguments)
            entry.generation = record.generation
        else:
            entry.started = now if entry.error is None else entry.started  # a step that is given up runs no code
            entry.line, entry.digest, entry.arguments = step.line, step.digest, arguments
            entry.until = None  # clear the time of the next attempt, which is this one
        entry.is_compensation, entry.shape = step.is_compensation, step.shape
        self.entry = entry
        self.key = step.key
        self.step = step
        self.instance = instance
        """The object of the workflow's class on which the step's method is called."""
        self.is_inherited = is_inherited
        self.has_result = self.is_executing = self.is_stopped = self._has_timed_out = False
        self.fault = self.setback = None
        self.task: Any = None
        """The asyncio task. It is None until the attempt first has to wait, because attempts start eagerly."""
        self._site = site
        """The run that this attempt belongs to, with its engine, program and stored state."""
        self._id = (record.incarnation, step.key, entry.generation)
        self._tickets = tickets
        # Whether the run no longer awaits the step. This is a copy, because ``step.is_abandoned`` is also set when the
        # run is removed from memory, which must not affect this attempt.
        self._is_abandoned = step.is_abandoned
        self._is_interruptible = False
        """Whether ``stop()`` and ``abandon()`` may cancel the asyncio task at this moment."""
        self._is_storing_items = False
        """Whether the step's code has ended, and the attempt only waits until its output items are durable."""
        self._acquired_pool: Any = None
        """The workflow's pool of threads or child processes, while the attempt holds a thread or a process from it."""
        self._observer_callbacks: Sequence[Finish] = ()
        self._trial: Trial | None = None
        """Set while this attempt is watched to see whether it crashes the worker; see :meth:`_needs_crash_trial`."""

    @property
    def can_outlast_move(self) -> bool:
        """Whether the attempt can continue here if its run moves to another worker.

        That is so while the step's code is running, unless the attempt was stopped.
        """
        return self.is_executing and not self.is_stopped

    @property
    def is_worth_keeping(self) -> bool:
        """Whether the step's code is running, or has raised an error that this attempt is confirming."""
        has_begun = self.is_executing or (self.step.kind == "step" and self.entry.error is not None)
        return has_begun and not self.is_stopped

    @property
    def can_outlast_session(self) -> bool:
        """Whether the attempt can go on without a session. A limit gives the permits of a lost session to others."""
        if not self.is_executing:
            return self.has_result or self.fault is not None or self.is_worth_keeping
        limit, clients = self.step.policy.limit, self._site.engine.limit_clients
        if self._is_storing_items:
            return True
        if limit is not None and (limit.bounds.concurrency or limit.bounds.per_group):
            return False
        return clients is None or not clients.has_acquired(self._id)

    @property
    def is_interrupted(self) -> bool:
        """Whether the attempt has been stopped or abandoned, or has timed out."""
        return self.is_stopped or self._is_abandoned or self._has_timed_out

    @property
    def step_id(self) -> str:
        """What ``q.step_id()`` returns in this attempt."""
        return compute_step_id(*self._id)

    @property
    def site(self) -> Site:
        """The run that this attempt belongs to."""
        return self._site

    @property
    def interruption(self) -> BaseException | None:
        """The error that will replace whatever the step's code returns or raises, or None."""
        if self._is_abandoned:
            return RunCanceled("the run was canceled")
        if self.is_stopped:
            return asyncio.CancelledError()
        is_late = self._has_timed_out and not self._keeps_late()
        return TimeoutError(self._describe_timeout()) if is_late else None

    async def is_last_failure(self, error: BaseException) -> bool:
        """Return whether no attempt follows if the step's code raises ``error``, as :meth:`_judge_error` decides."""
        engine, policy = self._site.engine, self.step.policy.retry
        if is_from_stop_signal(error):
            await engine.await_stop_notice()
        if self._is_abandoned or self.is_stopped:
            return self._is_abandoned
        if isinstance(error, RetryAfter) or is_outage_or_refusal(error):
            return False
        if engine.is_stopping and is_from_stop_signal(error):
            return False
        return not policy.covers(error) or (policy.attempts is not None and self.entry.attempts + 1 >= policy.attempts)

    def add_digest(self) -> None:
        """Add the digest of the step's arguments to the journal entry.

        ``__init__`` leaves out the digest of short, scalar arguments, because it is not needed if the first attempt
        succeeds. Call this method before the entry is stored in any other case, such as after a failure.
        """
        self.entry.digest = self.step.digest

    def _interrupt(self) -> None:
        """Cancel the step's code, or the wait for a reply.

        Code that runs in a thread cannot be canceled, so the attempt then waits until that code returns.
        """
        if self._is_interruptible:
            self.task.cancel()

    def abandon(self) -> None:
        """Interrupt the attempt, because the run no longer awaits its step. Further calls do nothing.

        An abandoned attempt still produces a result. A stopped one does not; see :meth:`stop`.
        """
        if not self._is_abandoned:
            self._is_abandoned = True
            self._interrupt()

    def stop(self) -> None:
        """End the attempt without a result, because the run is leaving this worker or is stuck."""
        self.is_stopped = True
        self._interrupt()

    async def run(self) -> None:
        """Make the attempt, set ``has_result`` if it has left a result in ``entry``, and call ``Site.on_end()``."""
        site, step, entry = self._site, self.step, self.entry  # `site` is the run that this attempt belongs to
        try:
            if site.extensions.injectors:
                site.extensions.resume(step.headers)
            if not (self.is_stopped or self._is_abandoned or entry.error or entry.value):
                self._is_interruptible = True
                try:
                    if step.kind != "step":
                        await self._run_call()
                    elif self._can_start_at_once() or await self._wait_for_start():
                        context = self._open_context()
                        try:
                            result = await self._start_code(context)
                        except BaseException as raised:
                            if is_from_stop_signal(raised):
                                await site.engine.await_stop_notice()
                            self._record_error(context, raised)
                        else:
                            self._record_result(context, result)
                except asyncio.CancelledError:
                    if not (self.is_stopped or self._is_abandoned):
                        raise
                finally:
                    self._is_interruptible = self.is_executing = False
                    if self._acquired_pool is not None:
                        self._acquired_pool.release()
            if not entry.value or self._is_abandoned:
                self.add_digest()
            if not entry.value and not self.is_stopped and self.setback is None:
                await self._finish_failed_attempt()
            if self.setback is None and entry.until is None and (entry.value or (entry.error and not self.is_stopped)):
                entry.ended = site.engine.now()
            self.has_result = entry.ended is not None or entry.until is not None or self.setback is not None
            if self._trial is not None or (entry.level and entry.ended is not None):
                # The attempt has not crashed the worker. Clear the journal entry's trial note, which would make the
                # next owner suspect this step; see _needs_crash_trial().
                self.end_crash_trial()
                if not self.has_result:
                    await self._store_trial_note()
        except QuorateError as error:
            site.on_error(self, error)
        finally:
            for ticket in self._tickets:
                ticket.release()
            site.on_end(self)

    async def _finish_failed_attempt(self) -> None:
        """Finish an attempt that has neither a result nor a setback, as when its step is abandoned or given up.

        If the step is about to end with an error, first make sure that its call or its SQL transaction has not taken
        effect, and never will.
        """
        entry = self.entry
        if self._is_abandoned:
            entry.error = entry.error or CANCELED
        if entry.error is not None and self.step.kind == "call":
            await self._skip_call(entry.error)
        elif entry.error is not None and entry.mark is not None:
            await self._check_transaction_outcome()
        elif entry.error is not None:
            entry.until = None

    async def _check_transaction_outcome(self) -> None:
        """Ask the database whether any attempt at the step has committed its transaction.

        If an attempt has committed, its result replaces the entry's error. If no attempt has committed or can still
        commit, the error becomes the step's outcome. If the database cannot tell yet, the step pauses, and asks again
        later.
        """
        try:
            value = await StepTransaction(self._site, self, self.step_id).find_result()
        except Obstacle as obstacle:
            self._record_prevented_attempt(obstacle)
        except StepMistake as mistake:
            self.entry.until = self._site.engine.now()
            self._make_stuck(str(mistake))
        else:
            self.entry.until = None
            if value is not None:
                self._succeed(value)

    # Results

    def _succeed(self, value: bytes) -> None:
        if len(value) > self._site.value_max:
            self._make_stuck(self._describe_too_large(value))
        else:
            self.entry.value, self.entry.error, self.entry.until = value, None, None

    def _describe_too_large(self, value: bytes) -> str:
        return (
            f"the result of {self.step.name} has {len(value):,} bytes, and at most {self._site.value_max:,} "
            "fit: store the data elsewhere, and return a reference to it"
        )

    def _make_stuck(self, reason: str, line: str = "", raised: BaseException | None = None) -> None:
        self.fault = Fault(reason, line or self.step.line)
        log_run_error(self._site.program.name, self.instance.id, f"cannot go on: {shorten(reason)}", raised)

    def _record_prevented_attempt(self, error: QuorateError | Obstacle) -> None:
        engine = self._site.engine
        # If a test is injecting faults, retry at once. The test does not know of the pause, so it would never advance
        # its manual clock to the time of the retry.
        self.setback = PreventedAttempt(
            text=shorten(f"{BLOCKED}{error}" if isinstance(error, Obstacle) else f"prevented: {error}"),
            at=engine.now(), worker=engine.worker_name(), is_abandoned=self._is_abandoned and not self.is_stopped,
            skips_pause=engine.probe is not None and not self.entry.prevented,
        )  # fmt: skip

    def _fail(self, error: CallFailed, policy: Retry, raised: BaseException | None = None) -> bool:
        """Report a failed attempt, in which the step's code may have ``raised`` an exception.

        The last failure is logged as an error. Returns whether this was that failure.
        """
        step, site, exceptions = self.step, self._site, self._site.extensions.exceptions
        is_declared = bool(error._declared) or (raised is not None and exceptions.is_declared(raised))
        declared = error._declared if len(error._declared) <= site.value_max else b""
        if is_declared and not (declared or step.is_compensation):
            # Do not retry: another attempt would repeat the step's effects, and raise the same error.
            reason = (
                f"{step.name} raised {error.original.type}, which cannot be stored because its arguments or attributes "
                "are too large or cannot be encoded: correct them, and resume the run"
            )
            self._make_stuck(reason, "", raised)
            return True
        has_traceback = not is_declared or step.is_compensation
        self.setback = FailedAttempt(
            type=error.original.type, text=shorten(error.original.text), at=site.engine.now(),
            worker=site.engine.worker_name(), is_abandoned=self._is_abandoned and not self.is_stopped,
            attempts=policy.attempts, pause=policy.pause, pause_max=policy.pause_max,
            jitter=draw_jitter(site.engine.clock),
            may_fail=step.kind != "step" or step.policy.on_exhausted == "fail" or self._is_abandoned,
            is_last=is_declared or (raised is not None and not policy.covers(raised)), declared=declared,
            traceback=format_traceback(raised, exceptions) if raised is not None and has_traceback else "",
        )  # fmt: skip
        return self._log_if_last(self.setback, raised)

    def _log_if_last(self, failure: FailedAttempt, raised: BaseException | None) -> bool:
        """Log a failure as an error if the machine is going to end the step or make the run stuck. Return if so.

        Only this worker has the exception and its context, and it must free them at once. So it applies the machine's
        rule to a copy of the entry.
        """
        entry = msgspec.structs.replace(self.entry)
        if reason := decide_setback(entry, failure, failure.at):
            text = f"cannot go on: {shorten(reason)}"
        elif entry.error is not None and self.is_stopped:
            self.setback = None  # the run may never get this report, so let the step be repeated
            return False
        elif entry.error is not None and entry.error.kind == "StepFailed":
            text = f"gives up: {entry.error.message}"
        else:
            return False
        log_run_error(self._site.program.name, self.instance.id, text, raised)
        return True

    # Steps

    def _needs_crash_trial(self) -> bool:
        """Return whether the step may have crashed a worker, so that this attempt has to be watched.

        Before its code runs, a watched attempt (a *crash trial*) stores a *trial note* in its journal entry: the fields
        of a ``TrialNote``, which say that the attempt has started. If the worker dies, the run's next owner finds the
        note, and suspects the step. See ``delivery/poison.py``.
        """
        entry = self.entry
        return bool(self.is_inherited or entry.epoch or entry.is_alone or entry.level or entry.rounds)

    def _can_start_at_once(self) -> bool:
        return not (self._needs_crash_trial() or self.step.method.uses_thread) and self._site.engine.is_alive()

    async def _wait_for_start(self) -> bool:
        """Wait until the step's code may start. Return False if it must not run in this attempt.

        The step may need a free thread. If a worker died while the step was running, the step may also have to wait
        until other steps that are suspected of that crash have run.
        """
        site = self._site
        if self.step.method.uses_thread:
            try:
                await site.engine.step_pools[site.program].acquire(self.step.name)
            except Obstacle as obstacle:
                self._record_prevented_attempt(obstacle)
                return False
            self._acquired_pool = site.engine.step_pools[site.program]
        if site.engine.is_stopping or (self._needs_crash_trial() and not await self._begin_crash_trial()):
            return False
        if not site.engine.is_alive():  # another worker may have the step already
            await site.engine.await_session()  # or the run would try again and again until the worker drops it
            return False
        self.entry.started = site.engine.now()
        return site.may_begin()

    def _set_trial_note(self, note: TrialNote) -> None:
        """Copy ``note`` to the journal entry. ``level`` counts the workers in a row that died running the step."""
        entry = self.entry
        entry.epoch, entry.is_alone, entry.level, entry.rounds, entry.cause = note

    async def _begin_crash_trial(self) -> bool:
        """Record this attempt in the journal, as evidence in case it kills the worker. Return whether it may run."""
        site, entry = self._site, self.entry
        note = TrialNote(entry.epoch, entry.is_alone, entry.level, entry.rounds, entry.cause)
        trial = site.prepare_trial(self.step_id, note)
        if trial.verdict_at is not None and trial.verdict_at > site.engine.now():
            entry.until = trial.verdict_at
            return False
        if trial.verdict_at is not None:
            # The previous attempt is blamed for its worker's crash. Count it as failed, and keep suspecting the step.
            self._set_trial_note(trial.note._replace(epoch=0, cause=0))
            self._fail(worker_lost(self.step.name), self.step.policy.retry)
            return False
        if note.is_alone:
            # The stored note says that the previous attempt was running, with no other suspected step beside it. That
            # attempt did not crash its worker, so replace the note now. Otherwise this step would be blamed if another
            # step crashed this worker while this one waits in trial.begin().
            self._set_trial_note(trial.note._replace(epoch=0))
            await self._store_trial_note_uninterrupted()
            if self.is_stopped or self._is_abandoned:
                return False
        await trial.begin(is_patient=True)
        self._trial, trial.on_cleared = trial, self._store_end_of_suspicion
        try:
            await self._store_trial_note_uninterrupted()
        except BaseException:
            self.end_crash_trial()
            raise
        return not (self.is_stopped or self._is_abandoned or site.engine.is_stopping)

    async def _store_trial_note_uninterrupted(self) -> None:
        self._is_interruptible = False  # an interrupted write would force the worker to reload the run
        await self._store_trial_note()
        self._is_interruptible = True

    async def _store_trial_note(self) -> None:
        self.add_digest()
        if self._trial is not None:
            self._set_trial_note(self._trial.note)
        await self._site.store_entry(self)

    async def _store_end_of_suspicion(self) -> None:
        """Store that the step is no longer suspected of crashing workers, because it has run safely for a while."""
        try:
            if self._trial is not None:
                await self._store_trial_note()
        except QuorateError as error:
            self._site.on_error(self, error)

    def end_crash_trial(self) -> None:
        """Stop watching this attempt for a crash: clear the entry's ``TrialNote``, and let other suspect steps run."""
        if self._trial is not None:
            self._trial.end()
        self._trial = None
        self._set_trial_note(TrialNote())

    def _open_context(self) -> StepContext:
        """Enter the context of the step's code, and start its timeout."""
        step, program, engine = self.step, self._site.program, self._site.engine
        context = StepContext(step.name)
        context.runtime, context.deadline = engine.environment.runtime, time.monotonic() + step.policy.timeout
        context.program, context.run_id, context.step = program, self.instance.id, self._id
        context.attempt = self.entry.attempts + 1
        if step.policy.transaction is not None:
            context.transaction = StepTransaction(self._site, self, self.step_id)
        current.set(context)
        if step.headers is not None:
            current_headers.set(step.headers)
        engine.deadlines.add(context.deadline, Attempt._time_out, self)
        engine.step_failures[program].total += 1
        self.is_executing = True
        return context

    def _close_context(self, context: StepContext, failure: CallFailed | None) -> None:
        self._site.engine.deadlines.remove(self)
        context.deadline = None  # asyncio tasks that outlive the step have no deadline
        context.transaction = None  # break the reference cycle
        for finish in self._observer_callbacks:
            finish(failure)

    def _record_result(self, context: StepContext, result: Any) -> None:
        self._close_context(context, None)
        current.set(None)
        if context.mistake is not None:
            self._make_stuck(*context.mistake)
        else:
            self.entry.attempts += 1
            try:
                self._succeed(self.encode_result(result))
            except StepMistake as mistake:
                self._make_stuck(str(mistake))

    def _record_error(self, context: StepContext, error: BaseException) -> None:
        """Record the error that the step's code has raised. If the attempt was interrupted, raise the error again."""
        step, program = self.step, self._site.program
        where = f"{program.name} {self.instance.id!r}: the step {step.name}()"
        failure = None
        try:
            if isinstance(error, GeneratorExit):
                raise error
            if isinstance(error, asyncio.CancelledError) and (self.is_stopped or self._is_abandoned):
                failure = CallFailed(f"{where} was interrupted", type="CancelledError")
                raise error
            if isinstance(error, asyncio.CancelledError) and self._has_timed_out:
                # The traceback of the cancel shows what the code was waiting for.
                error = TimeoutError(self._describe_timeout()).with_traceback(error.__traceback__)
            if isinstance(error, (RetryAfter, GiveUp)):
                failure = CallFailed(str(error), type=type(error).__name__, text=str(error))
            else:
                failure = program.extensions.exceptions.wrap(error, where)
        finally:
            self._close_context(context, failure)
        current.set(None)
        if not (self._judge_error(context, error, failure) or isinstance(error, (RetryAfter, GiveUp))):
            program.extensions.exceptions.warn(failure, error, has_caller=True)
        free_locals(error)

    def _judge_error(self, context: StepContext, error: BaseException, failure: CallFailed) -> bool:
        """Report an error of the step's code as what it is. Return whether it was logged as an error."""
        step, program, engine = self.step, self._site.program, self._site.engine
        if context.mistake is not None:
            self._make_stuck(*context.mistake, error)
            return True
        if isinstance(error, Obstacle):
            self._record_prevented_attempt(error)
        elif isinstance(error, RetryAfter):
            self.entry.until = engine.now() + error.seconds
        elif isinstance(failure, CallPrevented) or (engine.is_stopping and is_from_stop_signal(error)):
            self._record_prevented_attempt(failure)
        else:
            if not (failure._declared or program.extensions.exceptions.is_declared(error)):
                text = f"{step.name}: {failure.original.type}: {failure.original.text}"
                engine.step_failures[program].add(shorten(text), engine.now())
            return self._fail(failure, step.policy.retry, error)
        return False

    def _start_code(self, context: StepContext) -> Awaitable[Any]:
        site, step = self._site, self.step
        if site.engine.probe is not None:
            return self._start_wrapped_code(context)
        if site.program.outputs or site.extensions.middleware or site.extensions.observers:
            return self._start_wrapped_code(context)
        if self._tickets:
            if context.transaction is not None:
                return self._start_wrapped_code(context)
            self._report_start()
        started: Awaitable[Any] = step.method.start_encoded(self.instance, step.arguments)
        return started

    def _start_wrapped_code(self, context: StepContext) -> Awaitable[Any]:
        """Start the step's code with the middleware, observers, outputs, permits and injected faults that apply."""
        site, step = self._site, self.step
        program, extensions = site.program, site.extensions
        proceed: Proceed = functools.partial(step.method.start_encoded, self.instance, step.arguments)
        if site.engine.probe is not None and site.activation is not None:
            proceed = functools.partial(site.engine.probe.around, site.activation, step, proceed)
        elif site.engine.probe is not None:
            proceed = functools.partial(site.engine.probe.around_leased, program.name, self.instance.id, step, proceed)
        if context.transaction is not None:
            context.transaction.tickets = self._tickets
        else:
            # Middleware or the emitter may delay the step's code. So the innermost wrapper checks the session again,
            # and calls ticket.start(), whose time a rate limit takes as the start of the step.
            proceed = functools.partial(self._report_start_and_proceed, proceed)
        if program.outputs:
            emitter = Emitter(site.engine, site.stored, self.instance.id, step, context, lambda: self.is_stopped)
            proceed = functools.partial(emitter.run, proceed, functools.partial(self._store_last_items, context))
        if (call := extensions.describe("step", program.name, self.instance.id, step.name, step.headers)) is None:
            return proceed()
        self._observer_callbacks = extensions.observe(call)
        return resolve(extensions.around(call, proceed)) if extensions.middleware else proceed()

    async def _store_last_items(self, context: StepContext, emitter: Emitter) -> None:
        """Wait for the items of code that has ended. The time limit pauses, or an outage would discard the outcome."""
        engine = self._site.engine
        if self._has_timed_out or context.deadline is None or not engine.process:
            await emitter.flush()
            return
        seconds_left, self._is_storing_items = context.deadline - time.monotonic(), True
        engine.deadlines.remove(self)
        try:
            await emitter.flush()
        finally:
            context.deadline, self._is_storing_items = time.monotonic() + seconds_left, False
            engine.deadlines.add(context.deadline, Attempt._time_out, self)

    def _report_start(self) -> None:
        self._site.engine.require_session()
        for ticket in self._tickets:
            ticket.start()

    def _report_start_and_proceed(self, proceed: Callable[[], Awaitable[Any]]) -> Awaitable[Any]:
        self._report_start()
        return proceed()

    def _time_out(self) -> None:
        site, step, self._has_timed_out = self._site, self.step, True
        reason = f"it ran past its limit of {step.policy.timeout:g} s at {step.line}{self._advise_keep_late()}"
        definition, shown = site.program.cls.__quorate__, f"{site.program.name} {self.instance.id!r}"
        event = "late" if self._keeps_late() else "interrupted"
        site.engine.environment.problems.count(event, definition, shown, step.name, reason)
        self.task.cancel(KEEP_LATE if self._keeps_late() else None)

    def _keeps_late(self) -> bool:
        """Return whether an outcome counts that comes after the timeout. It does if the work would be done again."""
        policy, retry = self.step.policy, self.step.policy.retry
        has_attempts = retry.attempts is None or self.entry.attempts + 1 < retry.attempts
        is_repeated = self.step.is_compensation or policy.on_exhausted == "stuck"
        return policy.may_end_late and (
            policy.keep_late or is_repeated or (has_attempts and retry.covers(TimeoutError()))
        )

    def _describe_timeout(self) -> str:
        return f"it took longer than {self.step.policy.timeout:g} s{self._advise_keep_late()}"

    def _advise_keep_late(self) -> str:
        is_discarded = self.step.policy.may_end_late and not self._keeps_late()
        return "; to keep the result of a plain function that returns late, set keep_late=True" if is_discarded else ""

    def encode_result(self, result: Any) -> bytes:
        """Return the stored form of a result. Raises StepMistake if the result cannot be stored."""
        method = self.step.method
        try:
            value: bytes = method.encode_result(result)
            method.decode_result(value)
        except _UNSTORABLE_ERRORS as error:
            problem = error.text if isinstance(error, CallFailed) else error
            raise StepMistake(
                f"the result of {method.shown} cannot be stored: {problem}; correct it or its annotation"
            ) from None
        if len(value) > self._site.value_max:
            raise StepMistake(self._describe_too_large(value))
        return value

    # Calls and reads

    async def _run_call(self) -> None:
        step = self.step
        policy = step.method.retry or RETRY
        try:
            stored = self._site.stored
            arguments, probe = await add_earlier_outcome(stored.state, stored.record, step), self._site.engine.probe
            if step.method.name == "follow" and step.reference.definition.is_workflow:
                signature = step.reference.definition.methods["start"].signature
                arguments = msgspec.msgpack.encode((*_split(arguments), signature))
            if probe is None:
                answer = await self._send(arguments)
            else:
                answer = await probe.around(self._site.activation, step, functools.partial(self._send, arguments))
        except RetryAfter as error:  # raised here only by a test that injects a fault
            self.entry.until = self._site.engine.now() + error.seconds
        except CallPrevented as failure:
            self._record_prevented_attempt(failure)
        except CallFailed as failure:
            self._fail(failure, policy)
        except InvalidArgument as error:
            # If the receiver is another run, a retry would not help: that run was started with a different input, has
            # ended, or does not exist.
            is_final = is_workflow(step.reference)
            refusal = CallFailed(str(error), type="InvalidArgument", text=str(error))
            if is_final and refused_signal(error) in step.reference.definition.cls.__quorate_program__.signals:
                # The receiver has refused a signal that this worker's code declares. So the receiver runs another
                # version of the code, and a later attempt may succeed.
                self._record_prevented_attempt(error)
            elif is_final and step.is_compensation and step.method.name == "start":
                self._make_stuck(f"the compensation {step.name} was refused: {error}")
            elif is_final and step.is_compensation:
                self._succeed(_ENCODED_NONE)
            else:
                self._fail(refusal, Retry(attempts=1) if is_final else policy)
        except QuorateError as error:
            self._record_prevented_attempt(error)
        else:
            self.entry.attempts += 1
            self._record_answer(answer)

    async def _skip_call(self, error: Error) -> None:
        """Make sure that a call cannot take effect after the run has given up on it.

        The receiver stores ``error`` as the call's result, so a delayed copy of the call does not run. If the call has
        already taken effect, the receiver answers with the real result, and that becomes the step's outcome.
        """
        try:
            answer = await self._send(msgspec.msgpack.encode(error), skip=True)
        except QuorateError as problem:
            self._record_prevented_attempt(problem)
        else:
            self._record_answer(answer)

    def _record_answer(self, answer: bytes) -> None:
        step, entry = self.step, self.entry
        verdict, data = verdict_of(answer) if step.kind == "call" else (0, answer)
        if verdict == SKIPPED:
            entry.error, entry.until = msgspec.msgpack.decode(data, type=Error), None
        elif verdict == DIFFERENT:
            self._make_stuck(describe_different_arguments(step, data.decode()))
        elif verdict == ERASED and not (is_workflow(step.reference) or self._is_abandoned):
            self._make_stuck(
                f"{step.name} has taken effect, but its result was erased with its key before the run could store it: "
                "end the run with `quorate app runs`"
            )
        else:
            self._succeed(_ENCODED_NONE if verdict else data)

    async def _send(self, arguments: bytes, *, skip: bool = False) -> bytes:
        """Send the call or the read, and return the encoded answer. For ``skip``, see :meth:`_skip_call`."""
        site, step = self._site, self.step
        engine, reference, method = site.engine, step.reference, step.method
        workers = engine.table.workers.values()
        if not any(method.component in worker.offers for worker in workers):
            raise Unreachable(f"no worker hosts {method.component}: start one")
        seconds = (method.timeout or MESSAGE_SECONDS) + (BUSY_KEY_WAIT_SECONDS if step.kind == "call" else 0.0)
        call = Call(0, method.path, reference.key, reference.slot, 0, seconds, arguments)
        call.signature = method.signature
        call.extra = extra = Extra(step.headers)  # the fields that most calls do not need
        if step.kind == "call":
            address, entry = site.stored.state.key.address, self.entry
            call.idempotency_key = (caller_of(address, self.step_id), 0, 0)
            extra.retention, extra.digest, extra.message, extra.skip = HOLD_SECONDS, step.digest, STEP, skip
            extra.shape = step.shape
            extra.sender, extra.after = (address.component, address.slot, b""), site.activation.owned.epoch
            # ``inherited`` warns the receiver that an earlier attempt at this call may have crashed its worker.
            extra.inherited = int(self.is_inherited or entry.prevented + entry.attempts > 0)
        return bytes(await engine.caller.send(reference, method, call, functools.partial(_note_answer, extra)))


def _note_answer(extra: Extra, answer: object) -> None:
    extra.inherited |= isinstance(answer, QuorateError)  # this call may have crashed the receiver
