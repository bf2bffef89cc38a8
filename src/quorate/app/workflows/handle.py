"""The caller's side of a run: the handle that ``at()`` returns, and the signals that it sends."""

from __future__ import annotations

import asyncio
import functools
import math
import sys
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from datetime import timedelta
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, Generic, Literal, TypeVar, final, overload

import msgspec

from quorate.app.calling.origin import origin_of
from quorate.app.calling.outage_wait import begin_outage_wait, within_timeout
from quorate.app.calling.reference import Reference
from quorate.app.common.durations import FOREVER_SECONDS, Duration, to_seconds
from quorate.app.common.transient import is_transient
from quorate.app.core._core import new_message
from quorate.app.core.records.messages import StoredMessage
from quorate.app.core.records.runs import JournalEntry
from quorate.app.limits.records import check_group, check_priority
from quorate.app.model.clock import outside_clock
from quorate.app.model.context import current
from quorate.app.model.listing import Listing
from quorate.app.model.methods import Method, read
from quorate.app.model.retry import backoff
from quorate.app.state.view import StateView
from quorate.app.values.codec import Codec
from quorate.app.workflows.journal import old_rules
from quorate.app.workflows.journal.records import StartOptions, WorkflowStatus, restore_error
from quorate.app.workflows.operations.answers import HOLD_SECONDS
from quorate.app.workflows.outputs import Output, Retried, page_method, read_events
from quorate.app.workflows.replay.program import Program, StepContext
from quorate.app.workflows.replay.replay import Replay, RunContext
from quorate.app.workflows.replay.steps import await_in_order
from quorate.client.reporting.exits import hides_locals
from quorate.client.reporting.frames import hide_own_locals
from quorate.errors import (
    ConfigError,
    ConnectionLost,
    InvalidArgument,
    NoSuchRun,
    Overloaded,
    QuorateError,
    RequestTimeout,
)

__all__ = ["Signal", "WorkflowHandle", "current_replay", "seconds_to_wait", "start_message", "start_options"]

T = TypeVar("T")
In = TypeVar("In")
Out = TypeVar("Out")

POLL_SECONDS: Final = 30.0
"""How long one request waits for the end of a run."""
REPLY_MARGIN_SECONDS: Final = 1.0
"""The time allowed for a reply to arrive, on top of the time that the worker waits for the end of the run."""
PAUSE_SECONDS: Final = 0.05
"""The pause before a failed request for a run's result is repeated.

The first request after a ``start()`` also waits only this long, instead of ``POLL_SECONDS``. Its answer identifies the
run, and must arrive before the run is erased and a new run reuses the id.
"""
MISSING_RUN_PAUSE_SECONDS: Final = (0.005, 0.5)
"""The first and the longest pause between requests for a run that has not been started yet."""
OVERLOAD_PAUSE_SECONDS_MAX: Final = 5.0
"""The longest pause between requests for a result that a busy worker refuses. Thousands of callers may be asking."""
STANDING_CLOCK_HINT: Final = "; if it sleeps or waits for a retry, advance the test's clock, which stands still"


def current_replay(action: str) -> Replay:
    """Return the replay whose ``run()`` is executing. ``action`` names the calling function in error messages.

    Outside of ``run()``, raise ConfigError. If the caller is a step, also record the mistake, so the run becomes stuck.
    """
    context = current.get()
    if isinstance(context, RunContext):
        return context.replay
    if isinstance(context, StepContext):
        reason = f"{action} is used inside the step {context.name}(): use it in run(), or call a plain method instead"
        context.mistake = reason, context.program.line_at(sys._getframe())
        raise ConfigError(reason)
    raise ConfigError(
        f"{action} works only inside run() of a workflow: start a run with `await Workflow.at(id).start()`"
    )


def seconds_to_wait(duration: Duration, name: str) -> float:
    """Convert the duration of a wait to seconds. A negative duration, as ``due - q.now()`` may be, becomes 0."""
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    return 0.0 if isinstance(seconds, (int, float)) and seconds < 0 else to_seconds(seconds, name, may_be_infinite=True)


@final
@dataclass(init=False, eq=False)
class Signal(Generic[T]):
    """A value that a run can wait for: ``paid = q.Signal(Payment)`` in the class of a workflow.

    ``type`` is the type of the value. Leave it out for a signal without a value.
    """

    name: str

    @overload
    def __init__(self: Signal[None], type: None = None) -> None: ...
    @overload
    def __init__(self, type: type[T]) -> None: ...
    @overload
    def __init__(self: Signal[Any], type: Any) -> None: ...
    def __init__(self, type: Any = None) -> None:
        self.name = ""
        self.type = type

    def __set_name__(self, owner: object, name: str) -> None:
        self.name = self.name or name

    def wait(self, *, timeout: Duration | None = None) -> Coroutine[Any, Any, T]:
        """Return the oldest unread signal, or wait for one: ``payment = await self.paid.wait(timeout=3600)``.

        ``timeout`` is in seconds or a timedelta; None waits without a limit. Raises WaitTimeout if no signal arrives in
        time, and ConfigError outside of ``run()``.
        """
        seconds = None if timeout is None else seconds_to_wait(timeout, "timeout")
        return current_replay(f"{self.name}.wait()").signal(self.name, self.type, seconds)


@functools.cache
def _outcome_method(workflow: str) -> Method:
    """Return a :class:`Method` that calls a run's streaming method ``result`` as if it were a ``@read``.

    The request is then retried like a read. The stream yields only one value, which serves as the reply.
    """

    async def outcome(seconds: float) -> JournalEntry:
        raise NotImplementedError

    return Method(workflow, "result", read(outcome), Codec())


def start_options(
    *, group: str | None = None, priority: int | None = None, after: Duration | None = None,
    deadline: Duration | None = None,
) -> StartOptions:  # fmt: skip
    """Check the options of ``start()``, and convert durations to seconds. Raises InvalidArgument."""
    return StartOptions(
        check_group(group), None if priority is None else check_priority(priority),
        0.0 if after is None else min(seconds_to_wait(after, "after"), FOREVER_SECONDS),
        None if deadline is None else min(seconds_to_wait(deadline, "deadline"), FOREVER_SECONDS),
        None, origin_of(current.get()),
    )  # fmt: skip


def start_message(run: Any, sender: StateView, /, *arguments: Any, **named: Any) -> StoredMessage:
    """Build the message that a component stores when it calls ``self.send(run.start, input, group=...)``."""
    if not named and type(current.get()) is not StepContext:
        return new_message(sender, run.start, arguments, named)
    return _message_with_options(run, sender, *arguments, **named)


def _message_with_options(run: object, sender: StateView, input: Any, **options: Any) -> StoredMessage:
    target = SimpleNamespace(__self__=run, __name__="start_with")
    message = new_message(sender, target, (input, start_options(**options)), {})
    return msgspec.structs.replace(message, method="start_with")


async def _lending_place(context: StepContext, wait: Coroutine[Any, Any, T]) -> T:
    with context.runtime.waits.lending_place():
        return await wait


# Type checkers see a stand-in for Reference. With the real class they would accept any attribute of a handle, even
# `handle.some_step()`.
if TYPE_CHECKING:

    class _Reference:
        definition: Any
        caller: Any
        key: bytes
        slot: int | str
        timeout: float

        def __init__(self, *fields: object) -> None: ...

else:
    _Reference = Reference


class WorkflowHandle(_Reference, Generic[In, Out]):
    """A handle to one run of a workflow. The run need not exist yet. Inside another run, each method call is a step."""

    __slots__ = ()

    @property
    def id(self) -> str:
        """The id of the run."""
        return self.key.decode()

    @property
    def _program(self) -> Program:
        program: Program = self.definition.cls.__quorate_program__
        return program

    def _call(self, name: str, *arguments: Any, idempotency_key: str | None = None) -> Any:
        reference = self if idempotency_key is None else self._with(self.timeout, idempotency_key)
        return self.caller.call(reference, self.definition.methods[name], arguments, {})

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            raise AttributeError(
                f"the run {self!r} has no method {name!r}: use start, execute, signal, cancel, resume, status, events "
                "or result"
            )

    def _with(self, timeout: float, idempotency_key: str | None) -> object:
        """Return a copy of this handle with another timeout and idempotency key."""
        return WorkflowHandle(self.definition, self.caller, self.key, self.slot, timeout, idempotency_key)

    def start(
        self, input: In, *, group: str | None = None, priority: int | None = None, after: Duration | None = None,
        deadline: Duration | None = None,
    ) -> Coroutine[Any, Any, None]:  # fmt: skip
        """Start the run, and return once it is stored. Starting it again does nothing, even with other options.

        :param input: The input of ``run()``.
        :param group: The run's group, such as a tenant. A limit's queue serves its groups in turn. A child run
            defaults to its parent's group.
        :param priority: Higher priorities go first in a limit's queue. Defaults to the parent's priority, or else 0.
        :param after: A delay before the run begins. The run joins the queue of its limit, if any, after the delay.
        :param deadline: The run is canceled this long after its start.
        :raises InvalidArgument: For an invalid option, or if the run was started with another input.
        """
        context = current.get()
        if group is None and priority is None and after is None and deadline is None and origin_of(context) is None:
            return self._call("start", input)  # type: ignore[no-any-return]
        options = start_options(group=group, priority=priority, after=after, deadline=deadline)
        if isinstance(context, RunContext):
            return context.replay.call(self, self.definition.methods["start"], (input,), {}, options)  # type: ignore[arg-type]
        return self._call("start_with", input, options)  # type: ignore[no-any-return]

    start.__quorate_message__ = start_message  # type: ignore[attr-defined]

    def execute(
        self, input: In, *, timeout: Duration | None = None, group: str | None = None, priority: int | None = None,
        after: Duration | None = None, deadline: Duration | None = None,
    ) -> Coroutine[Any, Any, Out]:  # fmt: skip
        """Start the run, and return its result or raise its error. A short run takes one request.

        This is :meth:`start` followed by :meth:`result`. Like them, it is safe to repeat. In the ``run()`` of a
        workflow, a cancel of this call also cancels the run that it has started, and waits for its end.

        :param input: The input of ``run()``.
        :param timeout: How long to wait for the result. A timeout does not stop the run. None waits without a limit.
        :param group: See :meth:`start`, also for ``priority``, ``after`` and ``deadline``.
        :raises InvalidArgument: If the run was started with another input.
        :raises NoSuchRun: If the run was erased before its outcome was read, even if a new run now has its id.
        :raises RequestTimeout: If the run has not ended after ``timeout``.
        """
        seconds = math.inf if timeout is None else seconds_to_wait(timeout, "timeout")
        if type(context := current.get()) is StepContext:
            self._check_wait(context)
        options = None
        if not (group is None and priority is None and after is None and deadline is None) or origin_of(context):
            options = start_options(group=group, priority=priority, after=after, deadline=deadline)
        if isinstance(context, RunContext):
            limit = None if timeout is None else seconds
            return context.replay.execute(self, input, options, limit, self._result_decoder(context))  # type: ignore[arg-type]
        if seconds <= HOLD_SECONDS:
            start = self.start(input, group=group, priority=priority, after=after, deadline=deadline)
            requests = await_in_order(start, self._wait_for_result(seconds, (input,)))
        else:
            requests = self._execute(input, seconds, options)
        if type(context) is not StepContext:
            return requests
        return _lending_place(context, requests if timeout is None else within_timeout(requests, seconds))

    async def _execute(self, input: In, seconds: float, options: StartOptions | None) -> Any:
        began = time.monotonic()
        outcome: JournalEntry | None
        if options is not None:
            outcome = await self._call("execute_with", input, options)
        else:
            outcome = await self._call("execute", input)
        if outcome is None:
            return await self._wait_for_result(seconds - (time.monotonic() - began), (input,))
        program: Program = self.definition.cls.__quorate_program__
        try:
            if outcome.error is not None:
                raise restore_error(outcome.error, program.extensions.exceptions)
            return program.decode(outcome.value, program.result_type, "the result")
        except Exception as error:
            # Keep the outcome out of the traceback's local variables. @hides_locals would do the same, but would slow
            # down this hot path.
            del outcome
            hide_own_locals(error)
            raise

    @hides_locals
    def signal(self, signal: Signal[T], value: T, *, idempotency_key: str | None = None) -> Coroutine[Any, Any, None]:
        """Send a signal, which is kept until the run waits for it: ``await run.signal(Checkout.paid, payment)``.

        * ``signal``: a :class:`Signal` of the workflow's class.
        * ``value``: a value of the signal's type.
        * ``idempotency_key``: a run gets only the first of the signals with one name and key.

        Raises InvalidArgument if the workflow lacks the signal or the value has the wrong type. Raises NoSuchRun if the
        run does not exist, RunEnded if it has ended, and Overloaded if the run has 1,000 unread signals with this name.
        """
        program = self._program
        if not isinstance(signal, Signal) or signal.name not in program.signals:
            signal_names = ", ".join(f"{program.cls.__name__}.{name}" for name in program.signals) or "none"
            raise InvalidArgument(
                f"invalid signal {signal!r} for {self!r}: expected one of its class, which has {signal_names}"
            )
        if idempotency_key is not None and not (isinstance(idempotency_key, str) and idempotency_key):
            raise InvalidArgument(f"invalid idempotency_key={idempotency_key!r}: expected text that is not empty")
        program.encode(value, program.signals[signal.name], f"the signal {signal.name}")
        return self._call("signal", signal, value, idempotency_key=idempotency_key)  # type: ignore[no-any-return]

    def cancel(self) -> Coroutine[Any, Any, None]:
        """Raise Canceled inside the run, once. Does nothing for an ended run. Raises NoSuchRun for an unknown id."""
        return self._call("cancel")  # type: ignore[no-any-return]

    def resume(self, *, from_step: int | None = None, deadline: Duration | None = None) -> Coroutine[Any, Any, None]:
        """Continue a stuck run, or a failed run whose compensations have not run. Failed steps get fresh attempts.

        Steps that an ``except`` or ``finally`` block ran because of the failure are repeated if the code reaches them.
        If the run has failed because of a child, the child is resumed too. A failed run whose deadline has passed needs
        a new ``deadline``, which counts from now.

        ``from_step`` is a position in the list that ``quorate app runs show`` prints. The run discards the outcomes at
        that position and later. Those steps and calls **take effect again**, under new ids. After a compensation has
        run, only ``from_step=1`` is allowed. ``from_step`` also works for a waiting run whose journal no longer matches
        the code, and which would therefore get stuck when it wakes.

        Raises NoSuchRun for an unknown id, RunEnded if the run has completed or was canceled, and InvalidArgument if
        the run cannot be resumed with these arguments.
        """
        if from_step is not None and (type(from_step) is not int or from_step < 1):
            raise InvalidArgument(f"invalid from_step={from_step!r}: expected the position of a step, from 1")
        if deadline is not None:
            deadline = min(to_seconds(deadline, "deadline", may_be_infinite=True), FOREVER_SECONDS)
        if isinstance(current.get(), RunContext):  # stored journals name these methods
            if deadline is not None:
                return self._call("resume_with", from_step, deadline)  # type: ignore[no-any-return]
            if from_step is not None:
                return self._call("repair", from_step)  # type: ignore[no-any-return]
        return self._call("resume", from_step, deadline)  # type: ignore[no-any-return]

    def status(self) -> Coroutine[Any, Any, WorkflowStatus]:
        """Return the status of the run. Raises NoSuchRun."""
        return self._call("status")  # type: ignore[no-any-return]

    def events(self, output: Output[T], *, after: int | None = None) -> Listing[tuple[int, T | Retried]]:
        """Yield (number, item) for each item of an ``output``, until the run has ended. The numbers start at 1.

        ``after`` is the number of the last item already read. By default, reading begins with the oldest stored item.

        Raises InvalidArgument for an invalid ``output`` or ``after``. The iteration raises NoSuchRun, InvalidArgument
        if ``after`` is beyond the last item, Compacted if ``restart()`` has dropped the next item, and Unreachable if
        no worker has served the run for a minute.
        """
        program, method = self._program, page_method(self.definition.name)
        if not isinstance(output, Output) or output.name not in program.outputs:
            output_names = ", ".join(f"{program.cls.__name__}.{name}" for name in program.outputs) or "none"
            raise InvalidArgument(
                f"invalid output {output!r} for {self!r}: expected one of its class, which has {output_names}"
            )
        if after is not None and (type(after) is not int or not 0 <= after < 1 << 63):
            raise InvalidArgument(f"invalid after={after!r}: expected the number of an item, or 0")
        if isinstance(context := current.get(), RunContext):
            context.replay.stop("run() reads an output, which a replay would do again: move that into a @q.step")

        def fetch_page(after: int | None, seconds: float) -> Any:
            reference = self._with(seconds + self.timeout, None)
            return self.caller.call(reference, method, (output.name, after, seconds), {})

        def decode(data: bytes) -> Any:
            role = f"an item of the output {output.name}"
            return self._decode(data, program.outputs[output.name], role, may_lose_fields=True)

        return Listing(read_events(repr(self), fetch_page, after, decode))

    def result(
        self, *, timeout: Duration | None = None, missing: Literal["raise", "wait"] | None = None
    ) -> Coroutine[Any, Any, Out]:
        """Wait for the end of the run, and return its result or raise its error.

        The wait continues if the run moves to another worker, if a worker dies, and during outages. After ``timeout``
        it raises RequestTimeout. If no worker serves the run at that time, it raises a subclass of NotHappened instead.
        Raises NoSuchRun for an unknown id.

        If ``missing`` is "wait", an unknown id is not an error: the call waits for the run to be started. That is the
        default for a handle from :meth:`Database.send`. Inside another run, "wait" raises InvalidArgument.
        """
        if missing not in (None, "raise", "wait"):
            raise InvalidArgument(f"invalid missing={missing!r}: expected 'raise' or 'wait'")
        may_be_missing = (missing or getattr(self.caller, "missing", None)) == "wait"
        seconds = None if timeout is None else seconds_to_wait(timeout, "timeout")
        context = current.get()
        if type(context) is StepContext:
            self._check_wait(context)
        if isinstance(context, RunContext) and may_be_missing:
            raise InvalidArgument("run() cannot wait for a run that is missing: start that run, or wait for a signal")
        if isinstance(context, RunContext):
            return context.replay.result(self, seconds, self._result_decoder(context))  # type: ignore[arg-type, no-any-return]
        wait = self._wait_for_result(math.inf if seconds is None else seconds, None, may_be_missing)
        return _lending_place(context, wait) if type(context) is StepContext else wait

    def _check_wait(self, context: StepContext) -> None:
        if context.program.task and self._program.task:
            context.program.task._check_wait_for(self._program.task)

    def _result_decoder(self, parent: RunContext) -> Callable[[bytes], Any]:
        is_old = old_rules.accepts_lossy_values(parent.replay._record)
        return lambda data: self._decode(data, self._program.result_type, "the result", is_old)

    def _decode_result(self, data: bytes) -> Any:
        return self._decode(data, self._program.result_type, "the result")

    def _decode(self, data: bytes, type: Any, role: str, may_lose_fields: bool = False) -> Any:
        return self._program.decode(data, type, role, may_lose_fields)

    async def _check_same_run(self, answer: JournalEntry, identity: str | None, input: Any) -> None:
        """Raise NoSuchRun if ``answer`` comes from a newer run that has reused the id.

        ``identity`` is a token that tells the run that sent the previous answer from other runs with the same id. It is
        None for the first answer, and then the run's input is compared with ``input`` instead.
        """
        if answer.line == identity:  # the worker sends the run's identity in this field
            return
        if identity or (
            answer.digest != self._program.describe_input(input)[0] and not await self._call("has_input", input)
        ):
            raise NoSuchRun(f"{self!r} was erased before its outcome was read, and its id belongs to another run now")

    @hides_locals
    async def _wait_for_result(
        self, seconds: float, started_with: tuple[Any] | None = None, may_be_missing: bool = False
    ) -> Any:
        """Poll until the run has ended, and return its result.

        If the caller has just called ``start()``, ``started_with`` is a tuple with the input of that call. Then only
        the outcome of that run is accepted, and not that of a later run with the same id.
        """
        method, context = _outcome_method(self.definition.name), current.get()
        deadline, outage_wait = time.monotonic() + seconds, begin_outage_wait(seconds)
        if context is not None and context.deadline is not None:
            deadline = min(deadline, context.deadline)
        identity: str | None = None
        miss_count = refusal_count = 0
        while True:
            # The first answer tells this run from later runs with the same id. Keep the first wait short, so that the
            # answer arrives before the run can be erased and its id reused.
            needs_identity = started_with is not None and identity is None
            wait = min(max(deadline - time.monotonic(), 0.0), PAUSE_SECONDS if needs_identity else POLL_SECONDS)
            # A worker that has refused this request is busy. Allow the next request to wait in its queue.
            timeout = max(self.timeout, 2 * POLL_SECONDS) if refusal_count else self.timeout
            middleware_seconds = float(min(timeout, deadline - time.monotonic()))
            try:
                entry: JournalEntry = await self.caller.call(
                    self._with(max(wait + REPLY_MARGIN_SECONDS, middleware_seconds), None), method, (wait,), {}
                )
                if started_with is not None:
                    await self._check_same_run(entry, identity, *started_with)
                    identity = entry.line
            except QuorateError as error:
                if may_be_missing and isinstance(error, NoSuchRun):
                    if (seconds_left := deadline - time.monotonic()) <= 0:
                        text = "has not been started within the timeout: its row may wait, or have been rolled back"
                        raise RequestTimeout(f"{self!r} {text}") from None
                    await asyncio.sleep(
                        min(backoff(miss_count := miss_count + 1, *MISSING_RUN_PAUSE_SECONDS), seconds_left)
                    )
                    continue
                if not is_transient(error):
                    raise
                is_wait_over = outage_wait is not None and not outage_wait.seconds_left
                if time.monotonic() >= deadline or (is_wait_over and not isinstance(error, Overloaded)):
                    if isinstance(error, ConnectionLost):
                        # Report a timeout, because the lost connection may not be the cause: the request may have been
                        # resent to the run's next owner, and have timed out there.
                        raise RequestTimeout(f"{self!r} has no result within the timeout: {error}") from error
                    raise
                refusal_count = refusal_count + 1 if isinstance(error, Overloaded) else 0
                pause = backoff(refusal_count or 1, PAUSE_SECONDS, OVERLOAD_PAUSE_SECONDS_MAX)
                await asyncio.sleep(min(pause, max(deadline - time.monotonic(), PAUSE_SECONDS)))
                continue
            may_be_missing, refusal_count = False, 0
            if entry.error is not None:
                raise restore_error(entry.error, self._program.extensions.exceptions)
            if entry.ended is not None:
                return self._decode_result(entry.value)
            if time.monotonic() >= deadline:
                hint = STANDING_CLOCK_HINT if outside_clock().is_manual else ""
                raise RequestTimeout(f"{self!r} has not ended within the timeout: {entry.name}{hint}")
