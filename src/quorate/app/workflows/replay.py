"""Runs the code of one run against outcomes. It does no I/O: the driver, or a test, says what has happened.

Outcomes are delivered one at a time, and the code then runs until all its tasks wait. So the same outcomes in the same
order lead to the same steps, whether they are new or come from the journal.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import dataclasses
import inspect
import sys
import traceback
from collections.abc import Callable, Coroutine, Iterator, Mapping
from typing import Any, Final, NamedTuple, NoReturn, final

import msgspec

from quorate.app.calling.reference import Calls, Reference
from quorate.app.core._core import target_of
from quorate.app.core.records.call_id import fingerprint
from quorate.app.core.records.slots import place_of
from quorate.app.core.variables import current_headers
from quorate.app.model.clock import Clock
from quorate.app.model.context import Context, Runtime, current
from quorate.app.model.methods import Method
from quorate.app.workflows.journal import STEPS_MAX, Error, JournalEntry, Kind, Parent, RunRecord, shorten
from quorate.app.workflows.loop import RunLoop
from quorate.app.workflows.program import POLICY, Program, StepPolicy
from quorate.errors import CallFailed, Canceled, QuorateError, RequestTimeout, WaitTimeout

__all__ = ["Ending", "Fault", "Replay", "RunContext", "Step", "different_arguments", "is_workflow", "runtime_for_runs"]

UNLOAD_ROUNDS: Final = 100
"""How often the tasks of a run are canceled. Each ``finally`` block that awaits a step takes one round."""
PATCHES_MAX: Final = 100
_ADVICE: Final = "Deploy code that makes the same steps again, and put the change under `if self.patched(...)`"

_undead: Final[list[object]] = []
"""Tasks that ignore every cancellation. Freeing them would run their code in the context of some other invocation."""


class Fault(NamedTuple):
    """Why a run is stuck, and where."""

    reason: str
    line: str
    error: BaseException | None = None


class Ending(NamedTuple):
    """How a run has ended: with a result, with an error, or with the input of a restart."""

    value: bytes = b""
    error: Error | None = None
    is_restart: bool = False


class _ResultTimeout(WaitTimeout, RequestTimeout):
    """``result(timeout=)`` raises the same class inside a run as elsewhere, and may end the run."""


@final
class Step:
    """Something that the code awaits. ``key`` identifies it in the journal."""

    __slots__ = (
        "arguments", "decode", "digest", "future", "headers", "is_abandoned", "is_compensation", "key", "kind", "line",
        "method", "name", "policy", "position", "reference", "shape", "since", "source", "target", "until",
    )  # fmt: skip

    since: float
    position: int
    """How many outcomes the code had seen when it began the step."""
    future: asyncio.Future[Any]
    method: Method
    policy: StepPolicy
    reference: Reference

    def __init__(self, kind: Kind, name: str, line: str, decode: Callable[[bytes], Any]) -> None:
        self.kind = kind
        self.name = self.target = name
        self.line = line
        self.decode = decode
        self.arguments = self.digest = self.shape = b""
        self.headers = current_headers.get()
        self.key = self.source = ""
        """``source`` is the signal, or the step that has asked a child for its outcome."""
        self.until: float | None = None
        self.is_abandoned = self.is_compensation = False


@final
class RunContext(Context):
    """The context of ``run`` and its tasks."""

    __slots__ = ("replay",)

    replay: Replay


def is_workflow(reference: Reference) -> bool:
    """Return whether a reference leads to a run."""
    return hasattr(reference.definition.cls, "__quorate_program__")


@final
class _RunClock(Clock):
    def now(self) -> float:
        context = current.get()
        return context.replay.loop.now if isinstance(context, RunContext) else super().now()


@final
class _RunCalls:
    """Turns calls into steps. A reference that a run passes to a step makes ordinary calls there."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    def call(self, reference: Reference, method: Method, arguments: Any, named: Any) -> Any:
        context = current.get()
        if isinstance(context, RunContext):
            return context.replay.call(reference, method, arguments, named)
        return self._calls.call(reference, method, arguments, named)

    def stream(self, reference: Reference, method: Method, arguments: Any, named: Any) -> Any:
        return self._calls.stream(reference, method, arguments, named)  # the barrier refuses it in a run


def runtime_for_runs(runtime: Runtime) -> Runtime:
    """Return the runtime in which ``at()`` leads to steps, and ``q.now()`` is the time of the last outcome."""

    def make_reference(*arguments: Any) -> Reference:
        reference: Reference = runtime.reference(*arguments)
        reference.caller = _RunCalls(reference.caller)
        return reference

    return dataclasses.replace(runtime, clock=_RunClock(), reference=make_reference)


@final
class Replay:
    """One execution of ``run``, from its beginning. It has a ``fault``, has an ``ending``, or waits.

    ``steps`` and ``waits`` have no outcome yet. ``changed`` has the keys of new and of abandoned steps.
    """

    def __init__(
        self, program: Program, id: str, record: RunRecord, runtime: Runtime, resources: Mapping[str, object]
    ) -> None:
        self.program: Final = program
        self.id: Final = id
        self.loop: Final = RunLoop(runtime.loop, self.refuse, int(record.incarnation[:12], 16))  # type: ignore[abstract]
        self.steps: Final[dict[str, Step]] = {}
        self.waits: Final[dict[str, Step]] = {}
        self.changed: list[str] = []
        self.new_waits: list[Step] = []
        self.has_new_waits = self.is_ending = self.is_canceled = self.is_unloaded = False
        self.position = 0
        self.patches: Final = dict.fromkeys(record.patches, True)
        self.has_new_patches = False
        self.fault: Fault | None = None
        self.ending: Ending | None = None
        self.warning: Fault | None = None
        """A mistake that does no harm to the run."""
        self.instance: Any = object.__new__(program.cls)
        vars(self.instance).update(resources, id=id)
        self._record = record
        self._stored = self._last_commit = -1
        """The positions of the last stored outcome and of the first in its commit, if the run has been loaded."""
        self._counts: dict[str, int] = {}
        self._begun = 0
        self._compensations: list[Step] = []
        self._children: dict[str, str] = {}
        self._restart: bytes | None = None
        self._unloaded_tasks: list[asyncio.Task[Any]] = []
        self._settled: asyncio.Future[None] | None = None
        self._context = context = RunContext("run")
        context.runtime, context.replay, context.barrier = runtime, self, self._refuse_call

    # For the driver

    @property
    def can_cancel_bug(self) -> bool:
        """Whether the fault is a bug that a cancel with ``cancels_tasks`` would end, with the compensations."""
        return False

    def take_patches(self) -> dict[str, Any]:
        """Return the fields of the record that have the patches, which must be durable before the next step starts."""
        self.has_new_patches = False
        return {"patches": tuple(name for name, is_new in self.patches.items() if is_new)}

    def begin(self, input: JournalEntry) -> None:
        """Run the code until it first waits."""

        def start() -> None:
            current.set(self._context)
            current_headers.set(self._record.headers)
            self._main = self.loop.create_task(self._run(input.value))

        self.loop.now = input.started
        contextvars.Context().run(start)
        self._drain()

    def replay(self, input: JournalEntry, entries: Mapping[str, JournalEntry]) -> Iterator[None]:
        """Start the run, and deliver the stored outcomes. Yields after each, so that the caller can do other work."""
        outcomes = sorted((item for item in entries.items() if item[1].position), key=lambda item: item[1].position)
        self._stored = outcomes[-1][1].position if outcomes else 0
        self._last_commit = max((entry.position for _, entry in outcomes if not entry.shares_commit), default=0)
        self.begin(input)
        for key, entry in outcomes:
            if self.fault is not None:
                return
            self.deliver(key, entry)
            yield
        for key, entry in entries.items():
            if entry.kind == "call" and not entry.position:  # it may have taken effect, so it has to be settled
                self._match(key, entry)

    def deliver(self, key: str, entry: JournalEntry) -> None:
        """Deliver a durable outcome, and run the code until it waits again."""
        self.position, self.loop.now = entry.position, max(self.loop.now, entry.ended or 0.0)
        if entry.kind == "cancel":
            self._cancel()
        elif (step := self._match(key, entry)) is not None:
            del (self.steps if key in self.steps else self.waits)[key]
            if not step.is_abandoned:
                self._resolve(step, entry)
            if self._settled is not None and not self.steps:
                self._settled.set_result(None)
                self._settled = None
        self._drain()

    def _drain(self) -> None:
        self.loop.drain()
        if not (self.steps or self.waits or self.ending):
            self.refuse(
                "run() waits for something that is not a step, and would never continue: move that into a @q.step, or "
                "wait for a q.Signal",
                self._waiting_line(),
            )

    def _match(self, key: str, entry: JournalEntry) -> Step | None:
        step = self.steps.get(key) or self.waits.get(key)
        if step is None:
            other = next(iter((*self.steps.values(), *self.waits.values())), None)
            instead = "has ended" if other is None else f"awaits {other.name}"
            self.refuse(
                f"the code does not match the journal: step {entry.position or self.position + 1} was {entry.name} at "
                f"{entry.line}, but run() {instead} instead. {_ADVICE}",
                self.program.first_line if other is None else other.line,
            )
        elif step.digest != entry.digest:
            difference = self.program.difference(step.method, step.arguments, step.digest, entry)
            if difference is not None:
                self.refuse_arguments(step, difference)
        return None if self.fault else step

    def refuse_arguments(self, step: Step, difference: str = "") -> None:
        """Make the run stuck, because a step's arguments differ from those in the journal."""
        self.refuse(different_arguments(step, difference), step.line)

    def _resolve(self, step: Step, entry: JournalEntry) -> None:
        if entry.error is None:
            try:
                step.future.set_result(step.decode(entry.value))
            except QuorateError as problem:
                self.refuse(f"the stored outcome of {step.name} cannot be read: {problem}", step.line)
            return
        error = entry.error.restore(self.program.extensions.exceptions)
        if type(error) is CallFailed:
            self.refuse(f"{step.name} raised {error.type}, which is not declared: add it with @app.error", step.line)
        elif step.kind == "child" and entry.until is not None:
            step.future.set_exception(_ResultTimeout(str(error)))
        else:
            step.future.set_exception(error)

    def _cancel(self) -> None:
        if not self.is_ending:
            self.is_canceled = True
            pending = [step for step in (*self.steps.values(), *self.waits.values()) if not step.is_abandoned]
            for step in pending:
                self._abandon(step)
            for future in dict.fromkeys((*(step.future for step in pending), *self.loop.inner_waits())):
                future.set_exception(Canceled(f"{self.program.name} {self.id!r} was canceled"))

    def unload(self) -> Fault | None:
        """End the tasks without any effect. Returns a fault if they cannot be ended."""
        self.is_unloaded = self.loop.is_quiet = True
        self._unloaded_tasks = list(self.loop.tasks)
        for _ in range(UNLOAD_ROUNDS):
            if not self.loop.tasks:
                self._context.barrier, self.loop.refuse, self._unloaded_tasks = None, str, []
                self._context.replay = self._main = None  # type: ignore[assignment]  # leaves no cycle
                return None
            for task in list(self.loop.tasks):
                task.cancel()
            self.loop.drain()
        _undead.append(self)
        reason = "run() catches BaseException or CancelledError in a loop, so it cannot be unloaded: raise it again"
        return Fault(reason, self._waiting_line())

    def _waiting_line(self) -> str:
        for task in self.loop.tasks:
            frames, awaited = [], task.get_coro()
            while (frame := getattr(awaited, "cr_frame", None)) is not None:
                frames.append((frame, frame.f_lineno))
                awaited = awaited.cr_await  # type: ignore[union-attr]
            if line := self.program.line_in(reversed(frames)):
                return line
        return self.program.first_line

    # Executing run()

    async def _run(self, data: bytes) -> None:
        program, instance = self.program, self.instance
        try:
            input = program.decode(data, program.input_type, "the input")
            instance.__init__()
            result = await (instance.run(input) if program.takes_input else instance.run())
            if self.is_unloaded:
                self._warn_of_swallowing(program.first_line)
                return
            ending = Ending(b"" if self._restart else program.encode(result, program.result_type, "the result"))
        except BaseException as raised:
            if self.is_unloaded:
                return
            ending = Ending(error=Error.of(raised, program.extensions.exceptions))
            if ending.error is None and self._restart is None:
                self._report_bug(raised)
                return
        self.is_ending = True
        await self._settle()
        if self._restart is not None:
            ending = Ending(self._restart, is_restart=True)
        while ending.error is not None and self._compensations:
            await self._await(self._number(self._compensations.pop()))
        self.ending = ending

    def _report_bug(self, error: BaseException) -> None:
        exceptions = self.program.extensions.exceptions
        while "ExceptionGroup" in type(error).__name__:
            error = next(member for member in error.exceptions if not Error.of(member, exceptions))  # type: ignore[attr-defined]
        line = self.program.line_in(reversed(list(traceback.walk_tb(error.__traceback__))))
        text = f"{type(error).__name__}: {exceptions.text_of(error)}"
        if isinstance(error, RuntimeError) and "different" in text and "loop" in text:
            text = "an error, because it awaits an object of the worker's event loop: move that into a @q.step"
        self.fault = self.fault or Fault(shorten(f"run() raised {text}"), line or self.program.first_line, error)

    async def _settle(self) -> None:
        """End the other tasks, and wait until each step that has begun has an outcome."""
        while others := [task for task in self.loop.tasks if task is not self._main]:
            for task in others:
                task.cancel()
            await asyncio.wait(others)
        if self.steps:
            self._settled = self.loop.create_future()
            await self._settled

    # For the code

    def line(self) -> str:
        """Return the line of the user's code that is running."""
        return self.program.line_at(sys._getframe(2))

    def refuse(self, reason: str, line: str = "") -> None:
        """Make the run stuck. From now on no step begins."""
        if self.fault is None and not self.is_unloaded:
            self.fault = Fault(shorten(reason), line or self.line() or self._waiting_line())

    def stop(self, reason: str) -> NoReturn:
        """Make the run stuck in a function that cannot wait."""
        self.refuse(reason)
        raise asyncio.CancelledError(reason)

    async def _refuse_call(self) -> None:
        self.refuse(
            "run() uses a stream, a broadcast, a search, or a reference that was made outside of it: move that into a "
            "@q.step, or call at() inside run()"
        )
        await self.loop.create_future()

    def _warn_of_swallowing(self, line: str) -> None:
        reason = "run() catches BaseException or CancelledError, and continues while it is unloaded: raise it again"
        self.warning = self.warning or Fault(reason, line)

    def _prepare(
        self, kind: Kind, name: str, method: Method, arguments: tuple[Any, ...], named: dict[str, Any]
    ) -> Step:
        step = Step(kind, name, self.line(), method.decode_result)
        step.method = method
        try:
            step.arguments = method.encode_arguments(arguments, named)
            method.decode_arguments(step.arguments)
            step.digest, step.shape = self.program.describe(method, arguments, named)
        except QuorateError as error:
            self.refuse(str(error), step.line)
        return step

    def _prepare_step(self, policy: StepPolicy, arguments: tuple[Any, ...], named: dict[str, Any]) -> Step:
        method = self.program.method(policy)
        step = self._prepare("step", method.name, method, arguments, named)
        step.policy = policy
        return step

    def _prepare_call(self, reference: Reference, method: Method, arguments: Any, named: Any) -> Step:
        name = f"{reference!r}.{method.name}"
        if not (method.is_exactly_once or method.is_read):
            self.refuse(
                f"{method.shown} is a plain {method.kind}, which a replay would repeat: declare it with "
                "@q.call(idempotent=True), or call it inside a @q.step"
            )
        elif reference.idempotency_key is not None:
            self.refuse(f"a call of {method.shown} from run() takes effect once anyway: remove idempotency_key=")
        elif reference.definition.app.extensions is not self.program.extensions:
            self.refuse(f"{reference!r} belongs to another app: call it inside a @q.step")
        step = self._prepare("read" if method.is_read else "call", name, method, arguments, named)
        step.reference, step.target = reference, f"{method.path}@{_address(reference)}"
        return step

    def _number(self, step: Step) -> Step:
        """Give a step its key when it is created: ``as_completed`` starts coroutines in the order of a set."""
        number = self._counts[step.target] = self._counts.get(step.target, 0) + 1
        step.key = f"{step.target}#{number}"
        return step

    def step(self, policy: StepPolicy, arguments: tuple[Any, ...], named: dict[str, Any]) -> Coroutine[Any, Any, Any]:
        """Return the coroutine for a call of a ``@step``."""
        return self._await(self._number(self._prepare_step(policy, arguments, named)))

    def call(self, reference: Reference, method: Method, arguments: Any, named: Any) -> Coroutine[Any, Any, Any]:
        """Return the coroutine for a call of a component or of another run."""
        step = self._number(self._prepare_call(reference, method, arguments, named))
        if method.name == "start" and is_workflow(reference):
            return self._follow(step)
        return self._await(step)

    async def _follow(self, step: Step) -> None:
        """Start a child, or ask one for its outcome. Subscribing now keeps the outcome past the child's retention."""
        step.decode = msgspec.msgpack.decode
        if await self._await(step, asks_child=True) is not False:  # None: the child has been erased since
            self._children[f"{step.method.component}@{_address(step.reference)}"] = step.key

    def result(self, reference: Reference, seconds: float | None, decode: Callable[[bytes], Any]) -> Any:
        """Return the coroutine that waits for the outcome of another run."""
        name, child = reference.definition.name, f"{reference.definition.name}@{_address(reference)}"
        wait = Step("child", f"{reference!r}.result", self.line(), decode)
        wait.target = f"{name}.result@{_address(reference)}"
        follow = Step("call", f"{reference!r}.follow", wait.line, bytes)
        follow.reference, follow.target = reference, f"{name}.follow@{_address(reference)}"
        follow.method = reference.definition.methods["follow"]

        async def result() -> Any:
            if child not in self._children:
                await self._follow(self._number(follow))
            wait.source = self._children[child]
            return await self._wait(wait, seconds)

        self._number(wait)
        return result()

    def sleep(self, seconds: float) -> Coroutine[Any, Any, Any]:
        """Return the coroutine that waits for a time."""
        return self._wait(self._number(Step("sleep", "sleep", self.line(), lambda _: None)), seconds)

    def signal(self, name: str, type: Any, seconds: float | None) -> Coroutine[Any, Any, Any]:
        """Return the coroutine that waits for a signal."""
        program = self.program
        if name not in program.signals:
            self.refuse(f"{name!r} is not a signal of {program.name}: declare it in the class")
        step = Step("signal", f"signal {name}", self.line(), lambda data: program.decode(data, type, "the signal"))
        step.source = name
        return self._wait(self._number(step), seconds)

    async def _wait(self, step: Step, seconds: float | None) -> Any:
        step.until = None if seconds is None else self.loop.now + seconds
        if self.is_ending:
            self.refuse("a task waits again after run() has ended: let it end when it is canceled", step.line)
        elif self.is_canceled and self.warning is None and not self.is_unloaded and not _is_handling_error():
            self.warning = Fault("run() has caught q.Canceled and waits again: raise it, or return", step.line)
        return await self._await(step)

    async def _await(self, step: Step, *, asks_child: bool = False) -> Any:
        step.future = self.loop.create_future()
        self._begun += 1
        if self._begun > STEPS_MAX and not step.is_compensation:
            self.refuse(f"a run has at most {STEPS_MAX:,} steps: call self.restart() before that", step.line)
        elif not self.loop.is_draining:
            self.refuse(f"{step.name} is awaited outside of run(): await it there", step.line)
        if self.fault is not None or self.is_unloaded:
            if self.fault is None and asyncio.current_task() in self._unloaded_tasks and not _is_handling_error():
                self._warn_of_swallowing(step.line)
            return await step.future
        step.since, step.position = self.loop.now, self.position
        if asks_child:
            parent = Parent(self.program.name, self.id.encode(), self._record.incarnation, step.key)
            step.method = step.reference.definition.methods["follow"]
            step.arguments = msgspec.msgpack.encode((parent, step.arguments))
        if step.kind in ("sleep", "signal", "child"):
            self.waits[step.key], self.has_new_waits = step, True
            self.new_waits.append(step)
        else:
            self.steps[step.key] = step
            self.changed.append(step.key)
        try:
            return await step.future
        except asyncio.CancelledError:
            self._abandon(step)
            raise

    def _abandon(self, step: Step) -> None:
        """Abandon a step. A wait ends at once, and any other step stays open until the driver has settled it."""
        self.waits.pop(step.key, None)
        if step.key in self.steps and not step.is_abandoned:
            step.is_abandoned = True
            self.changed.append(step.key)

    def on_failure(self, method: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> None:
        """See :meth:`Workflow.on_failure`."""
        step = None
        if inspect.ismethod(method) and hasattr(method, POLICY):
            step = self._prepare_step(getattr(method, POLICY), arguments, named)
        else:
            with contextlib.suppress(QuorateError, KeyError):
                step = self._prepare_call(*target_of(method), arguments, named)
        if step is None:
            self.stop(
                f"on_failure() cannot undo anything with {method!r}: pass a @q.step or an idempotent method without "
                "calling it, as in self.on_failure(self.refund, cents)"
            )
        if len(self._compensations) >= STEPS_MAX:
            self.stop(f"a run has at most {STEPS_MAX:,} compensations: call self.restart() before that")
        step.is_compensation = True
        self._compensations.append(step)

    def patched(self, name: str) -> bool:
        """See :meth:`Workflow.patched`."""
        if name not in self.patches:
            if not isinstance(name, str) or len(name) > 100 or len(self.patches) >= PATCHES_MAX:
                self.stop(f"invalid patch {name!r}: use up to {PATCHES_MAX} names of at most 100 characters")
            if self.position < self._last_commit or self.position <= self._record.passed:
                is_new = False
            else:  # after the last commit, the old code may have passed this point without storing anything
                is_new = self.position > self._stored or name in self._record.known_patches
            self.patches[name] = is_new
            self.has_new_patches |= is_new
        return self.patches[name]

    def restart(self, input: Any) -> NoReturn:
        """See :meth:`Workflow.restart`."""
        if not (self.is_ending or self.is_unloaded or self._restart):
            if not self.position:
                self.stop("run() restarts before its first step, and so would never end: await a step or a wait first")
            try:
                self._restart = self.program.encode(input, self.program.input_type, "the input")
            except QuorateError as error:
                self.stop(str(error))
            if asyncio.current_task() is not self._main:
                self._main.cancel()
        raise asyncio.CancelledError("the run restarts")


def different_arguments(step: Step, difference: str = "") -> str:
    """Return why a run is stuck whose step has other arguments than in the journal."""
    where = f" ({difference})" if difference else ""
    return (
        f"{step.name} has different arguments than when it first ran{where}: take random values from a @q.step and "
        f"the time from q.now(). If the code has changed: {_ADVICE[0].lower()}{_ADVICE[1:]}"
    )


def _address(reference: Reference) -> str:
    return fingerprint(reference.key, place_of(reference.slot))[:20]


def _is_handling_error() -> bool:
    return sys.exc_info()[1] is not None
