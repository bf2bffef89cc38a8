"""One attempt at a step, a call or a read. It runs outside the turn of its key, and returns a journal entry.

An entry with ``ended`` is an outcome. Any other one says when the next attempt is due, and the driver sets the run's
reminder to that time.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time
from collections.abc import Awaitable, Callable
from types import MappingProxyType
from typing import Any, Final, NamedTuple, final

import msgspec

from quorate.app.core._core import MESSAGE_SECONDS, WAIT_SECONDS
from quorate.app.core.records.call_id import fingerprint
from quorate.app.core.records.failures import ENCODING_ERRORS
from quorate.app.core.records.wire import STEP, Call, Extra
from quorate.app.core.variables import current_headers
from quorate.app.delivery.outbox import RETRY
from quorate.app.delivery.poison import next_step, worker_lost
from quorate.app.delivery.step_calls import DIFFERENT, ERASED, SKIPPED, verdict_of
from quorate.app.model.context import current
from quorate.app.model.extensions import CallInfo
from quorate.app.model.functions import resolve
from quorate.app.model.retry import Retry, backoff
from quorate.app.state.runs import HOLD_SECONDS, caller_of
from quorate.app.state.store import Address
from quorate.app.workflows.engine import Engine
from quorate.app.workflows.journal import AttemptFailure, Error, JournalEntry, shorten
from quorate.app.workflows.program import StepContext
from quorate.app.workflows.replay import Replay, Step, is_workflow
from quorate.errors import CallFailed, InvalidArgument, Overloaded, QuorateError, Unreachable

__all__ = ["Attempt", "Site"]

FAILURES_KEPT: Final = 10
SHOWN_BYTES_MAX: Final = 2048
"""Longer arguments are not stored: a replay needs only their digest."""
PREVENTED_SECONDS_MAX: Final = 10.0
ALONE_SECONDS: Final = 5.0
"""How long a step that is suspected of crashing its worker runs alone before the next suspect may start.

A step may take minutes, and a worker may have hundreds.
"""
_NONE: Final = msgspec.msgpack.encode(None)


class Site(NamedTuple):
    """The context that the attempts of one loaded run share. ``store`` writes the entry of an open step."""

    engine: Engine
    replay: Replay
    address: Address
    incarnation: str
    epoch: int
    value_max: int
    store: Callable[[str, JournalEntry], Awaitable[None]]


@final
class Attempt:
    """The next attempt at a step. ``is_inherited``: the step may have been running when a worker died."""

    __slots__ = ("_is_late", "_is_stopped", "_site", "_task", "entry", "is_inherited", "step")

    def __init__(self, site: Site, step: Step, entry: JournalEntry | None, is_inherited: bool) -> None:
        self.step = step
        self.is_inherited = is_inherited
        self.entry = entry = entry or JournalEntry(step.kind, step.name, 0.0)
        entry.started, entry.line, entry.digest, entry.until = site.engine.clock.now(), step.line, step.digest, None
        entry.arguments = step.arguments if len(step.arguments) <= SHOWN_BYTES_MAX else b""
        entry.is_compensation = step.is_compensation
        self._site = site
        self._task: asyncio.Task[Any] | None = None
        """Set while the attempt may be interrupted."""
        self._is_late = self._is_stopped = False

    @property
    def _id(self) -> str:
        return f"{self._site.incarnation}-{fingerprint(self.step.key)[:16]}"

    def interrupt(self) -> None:
        """Cancel the user's code or the wait for a reply. A thread cannot be canceled, so the attempt waits for it."""
        if self._task is not None:
            self._task.cancel()

    def stop(self) -> None:
        """End the attempt without a result, because the run is leaving this worker or is stuck."""
        self._is_stopped = True
        self.interrupt()

    async def run(self) -> bool:
        """Make the attempt, and return whether ``entry`` has its result. Raises if the run's own store fails."""
        step, entry = self.step, self.entry
        if not (self._is_stopped or step.is_abandoned or entry.error):
            self._task = asyncio.current_task()
            try:
                await (self._run_step() if step.kind == "step" else self._run_call())
            except asyncio.CancelledError:
                if not (self._is_stopped or step.is_abandoned):
                    raise
            finally:
                self._task = None
        if not entry.value and not self._is_stopped:
            if step.is_abandoned:
                entry.error = entry.error or Error("Canceled", "the run does not wait for this step any more")
            if entry.error is not None and step.kind == "call":
                await self._skip(entry.error)
            elif entry.error is not None:
                entry.until = None
        if entry.until is None and (entry.value or (entry.error and not self._is_stopped)):
            entry.ended, entry.epoch, entry.is_alone = self._site.engine.clock.now(), 0, False
        return entry.ended is not None or entry.until is not None

    # Results

    def _succeed(self, value: bytes) -> None:
        if len(value) > self._site.value_max:
            self._refuse(
                f"the result of {self.step.name} has {len(value):,} bytes, and at most {self._site.value_max:,} fit: "
                "store the data elsewhere, and return a reference to it"
            )
        else:
            self.entry.value, self.entry.error, self.entry.until = value, None, None

    def _refuse(self, reason: str, line: str = "") -> None:
        self._site.replay.refuse(reason, line or self.step.line)

    def _note(self, text: str) -> float:
        entry, now = self.entry, self._site.engine.clock.now()
        entry.failures = (*entry.failures[1 - FAILURES_KEPT :], AttemptFailure(entry.started, now, shorten(text)[:500]))
        return now

    def _prevent(self, error: QuorateError) -> None:
        self.entry.prevented += 1
        pause = backoff(self.entry.prevented, 1.0, PREVENTED_SECONDS_MAX)
        self.entry.until = self._note(f"prevented: {error}") + pause

    def _fail(self, failure: CallFailed, policy: Retry) -> None:
        step, entry = self.step, self.entry
        name, text = failure.original.type, shorten(failure.original.text)
        entry.attempts += 1
        is_declared = 0 < len(failure._declared) <= self._site.value_max
        if is_declared and step.is_compensation:
            self._refuse(f"the compensation {step.name} raised {name}: {text}; remove the cause, and resume the run")
        elif is_declared:
            entry.error = Error("declared", f"{name}: {text}", name, text, failure._declared)
        else:
            now = self._note(f"{name}: {text}")
            if step.is_compensation:
                entry.until = now + backoff(entry.attempts, policy.pause or 1.0, policy.pause_max or 60.0)
            elif policy.attempts is None or entry.attempts < policy.attempts:
                entry.until = now + backoff(entry.attempts, policy.pause, policy.pause_max)
            else:
                attempts = f"{entry.attempts} attempt{'s' * (entry.attempts > 1)}"
                entry.error = Error("StepFailed", f"{step.name} failed after {attempts}: {name}: {text}", name, text)

    # Steps

    async def _run_step(self) -> None:
        site, step, entry = self._site, self.step, self.entry
        limits = site.engine.limits(site.replay.program, step)
        if not (limits or self.is_inherited or entry.epoch or entry.is_alone):
            await self._invoke()
            return
        async with contextlib.AsyncExitStack() as stack:
            for limit in limits:
                await stack.enter_async_context(limit)
            entry.started = site.engine.clock.now()
            if not (self.is_inherited or entry.epoch or entry.is_alone) or await self._begin_trial(stack):
                await self._invoke()
                entry.epoch, entry.is_alone = 0, False

    async def _begin_trial(self, stack: contextlib.AsyncExitStack) -> bool:
        """Store a mark that identifies this attempt if it crashes the worker, and return whether it may run."""
        site, entry, poison = self._site, self.entry, self._site.engine.poison
        trial = (
            "run alone" if entry.is_alone and not entry.epoch else next_step(entry.epoch, entry.is_alone, site.epoch)
        )
        if trial == "fail":
            entry.epoch = 0  # it stays a suspect, so that each further crash counts
            self._fail(worker_lost(self.step.name), self.step.policy.retry)
            return False
        while trial == "run alone":
            with contextlib.suppress(Overloaded):
                await poison.enter()
                turn = stack.enter_context(contextlib.ExitStack())
                turn.callback(poison.leave)
                stack.callback(asyncio.get_running_loop().call_later(ALONE_SECONDS, turn.close).cancel)
                break
        entry.epoch, entry.is_alone = site.epoch, trial == "run alone"
        task, self._task = self._task, None  # interrupting a write would replace the instance
        await site.store(self.step.key, entry)
        self._task = task
        return not (self._is_stopped or self.step.is_abandoned)

    async def _invoke(self) -> None:
        site, step = self._site, self.step
        program, environment, method = site.replay.program, site.engine.environment, step.method
        extensions, context = program.extensions, StepContext(step.name, program, self._id)
        context.runtime, context.deadline = environment.runtime, time.monotonic() + step.policy.timeout
        proceed = functools.partial(method.start, site.replay.instance, method.decode_arguments(step.arguments))
        token, finishes = current.set(context), []
        current_headers.set(step.headers)
        environment.deadlines.add(context.deadline, Attempt._time_out, self)
        failure: CallFailed | None = None
        try:
            if extensions.middleware or extensions.observers:
                call = CallInfo("step", program.name, site.replay.id, step.name, MappingProxyType(step.headers or {}))
                finishes = extensions.observe(call)
                result = await resolve(extensions.around(call, proceed))
            else:
                result = await proceed()
        except GeneratorExit:
            raise
        except BaseException as error:
            where = f"{program.name} {site.replay.id!r}: the step {step.name}()"
            if isinstance(error, asyncio.CancelledError) and (self._is_stopped or step.is_abandoned):
                failure = CallFailed(f"{where} was interrupted", type="CancelledError")
                raise
            if isinstance(error, asyncio.CancelledError) and self._is_late:
                error = TimeoutError(f"it took longer than {step.policy.timeout:g} s")
            failure = extensions.exceptions.capture(error, where, has_caller=True)
        finally:
            environment.deadlines.remove(self)
            context.deadline = None
            for finish in finishes:
                finish(failure)
        current.reset(token)
        if context.mistake is not None:
            self._refuse(*context.mistake)
        elif failure is None:
            self.entry.attempts += 1
            self._encode_result(result)
        elif failure._is_prevented:
            self._prevent(failure)
        else:
            self._fail(failure, step.policy.retry)

    def _time_out(self) -> None:
        site, self._is_late = self._site, True
        reason = f"it ran past its limit of {self.step.policy.timeout:g} s at {self.step.line}"
        definition, shown = site.replay.program.cls.__quorate__, f"{site.address.component} {site.replay.id!r}"
        site.engine.environment.problems.count("interrupted", definition, shown, self.step.name, reason)
        self.interrupt()

    def _encode_result(self, result: Any) -> None:
        method = self.step.method
        try:
            value = method.encode_result(result)
            method.decode_result(value)
        except (CallFailed, *ENCODING_ERRORS) as error:
            problem = error.text if isinstance(error, CallFailed) else error
            self._refuse(f"the result of {method.shown} cannot be stored: {problem}; correct it or its annotation")
        else:
            self._succeed(value)

    # Calls and reads

    async def _run_call(self) -> None:
        step = self.step
        policy = step.method.retry or RETRY
        try:
            answer = await self._send(step.arguments)
        except CallFailed as failure:
            if failure._has_run and not failure._is_prevented:
                self._fail(failure, policy)
            else:
                self._prevent(failure)
        except InvalidArgument as error:
            is_final = is_workflow(step.reference)  # it has another input, has ended, or does not exist
            refusal = CallFailed(str(error), type="InvalidArgument", text=str(error))
            if is_final and step.is_compensation and step.method.name == "start":
                self._refuse(f"the compensation {step.name} was refused: {error}")
            elif is_final and step.is_compensation:
                self._succeed(_NONE)
            else:
                self._fail(refusal, Retry(attempts=1) if is_final else policy)
        except QuorateError as error:
            self._prevent(error)
        else:
            self.entry.attempts += 1
            self._receive(answer)

    async def _skip(self, error: Error) -> None:
        """Make sure that the call cannot take effect later, unless it already did. The receiver stores the error."""
        self._task = None
        try:
            answer = await self._send(msgspec.msgpack.encode(error), skip=True)
        except QuorateError as problem:
            self._prevent(problem)
        else:
            self._receive(answer)

    def _receive(self, answer: bytes) -> None:
        step, entry = self.step, self.entry
        verdict, data = verdict_of(answer) if step.kind == "call" else (0, answer)
        if verdict == SKIPPED:
            entry.error, entry.until = msgspec.msgpack.decode(data, type=Error), None
        elif verdict == DIFFERENT:
            self._site.replay.refuse_arguments(step)
        elif verdict == ERASED and not (is_workflow(step.reference) or step.is_abandoned):
            self._refuse(
                f"{step.name} has taken effect, but its result was erased with its key before the run could store it: "
                "end the run with `quorate app runs`"
            )
        else:
            self._succeed(_NONE if verdict else data)

    async def _send(self, arguments: bytes, *, skip: bool = False) -> bytes:
        site, step = self._site, self.step
        engine, reference, method = site.engine, step.reference, step.method
        workers = engine.table.workers.values()
        if not any(method.component in worker.offers for worker in workers):
            raise Unreachable(f"no worker hosts {method.component}: start one")
        seconds = (method.timeout or MESSAGE_SECONDS) + (WAIT_SECONDS if step.kind == "call" else 0.0)
        call = Call(0, method.path, reference.key, reference.slot, 0, seconds, arguments)
        call.signature = method.signature
        call.extra = extra = Extra(step.headers)
        if step.kind == "call":
            call.idempotency_key = (caller_of(site.address, self._id), 0, 0)
            extra.retention, extra.digest, extra.message, extra.skip = HOLD_SECONDS, step.digest, STEP, skip
            extra.sender, extra.after = (site.address.component, site.address.slot, b""), site.epoch
            extra.inherited = int(self.is_inherited or self.entry.prevented > 0 or self._has_lost_worker())

        def doubt(answer: object) -> None:
            extra.inherited |= isinstance(answer, QuorateError)  # this call may have crashed the receiver

        return bytes(await engine.caller.send(reference, method, call, doubt))

    def _has_lost_worker(self) -> bool:
        return any(failure.text.startswith("WorkerLost") for failure in self.entry.failures)
