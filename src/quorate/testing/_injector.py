"""Records the steps, calls, waits and messages (*points*) of one execution of a scenario, and injects faults at them.

The injector hooks into runs through the ``Probe`` of their engine, and into message handlers through a middleware. It
follows the status of tasks in the rows that workers write. The code at a point is paused until its fault has arrived,
so the order of the two never depends on timing.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Hashable, Iterable, Iterator
from typing import Any, Final, NamedTuple, final

from quorate.app import App, CallInfo, RetryAfter, Running
from quorate.app.core.records.runs import RunRecord
from quorate.app.core.records.wire import STEP
from quorate.app.model.context import current
from quorate.app.model.extensions import Proceed
from quorate.app.runtime.activation import Activation
from quorate.app.runtime.host import Host
from quorate.app.runtime.invocation import Refused
from quorate.app.tasks.row import TaskRow
from quorate.app.workflows.machine.events import CancelRequest
from quorate.app.workflows.machine.run import RunState
from quorate.app.workflows.operations.driver import Driver
from quorate.app.workflows.replay.replay import Step
from quorate.errors import Moved, Unreachable
from quorate.testing._app_workers import crash_instance
from quorate.testing._task_attempts import TaskAttempt, find_attempts
from quorate.testing.apps import AppRig
from quorate.testing.findings import EventLog, Fault, describe_error

__all__ = ["Injector", "Point"]

POLL_SECONDS: Final = 0.001
WAIT_KINDS: Final = ("sleep", "signal", "child")

type Target = Activation | TaskAttempt
"""What a fault strikes."""


class Point(NamedTuple):
    """A step, call, wait or message at which faults can be injected.

    Its name contains no id and no arguments, because those may be random.
    """

    name: str
    kind: str
    """The kind of its :class:`Step`, or "message"."""
    subject: str
    """How a failure report describes the point, such as "the step charge() of ..."."""
    line: str = ""
    is_compensation: bool = False
    can_cancel: bool = False

    def faults(self) -> Iterator[Fault]:
        """Yield the faults that can happen here.

        A cancel after the point is yielded first, and a cancel before it second. So the first trial that runs a
        compensation has something to undo. A wait gets no fault after it, because that would equal a fault before the
        next point.
        """
        is_wait = self.kind in WAIT_KINDS
        for kind in ["cancel"] * self.can_cancel + ["crash"] + ["error"] * (not is_wait):
            for moment in ("before",) if is_wait else ("after", "before"):
                yield Fault(kind, moment, self.name)
        for kind in ["overlap", "late"] * (self.kind == "step") + ["move", "deploy"]:
            yield Fault(kind, "at", self.name)


@final
class Injector:
    """Injects each of ``faults`` once, in order. Each worker of a test rig calls it through ``Engine.probe``."""

    def __init__(self, faults: Iterable[Fault]) -> None:
        self.pending_faults: Final = list(faults)
        self.points: Final[dict[Hashable, Point]] = {}
        self.event_log: Final = EventLog()
        self.stuck_reasons: Final[dict[str, str]] = {}
        """For each run that cannot go on: why it is stuck, or why one of its compensations keeps failing."""
        self.has_been_stuck: Final = asyncio.Event()
        self.canceled_run_ids: Final[set[str]] = set()
        """The id of the run that received the injected cancel, and the ids of the runs that ended because of it."""
        self._injection_tasks: list[asyncio.Task[None]] = []
        self._lost_attempt_tasks: list[asyncio.Task[None]] = []
        self._name_counts = Counter[str]()
        self._statuses: dict[str, str] = {}
        self._drivers: dict[Activation, Driver] = {}
        self._injections_at_waits: dict[Activation, asyncio.Task[None]] = {}
        self._lost_attempts: dict[Hashable, Callable[[], asyncio.Task[None]]] = {}
        """Each function starts an attempt at a step. It imitates a worker that is presumed dead, but still runs.

        The key is the step's point for the fault "overlap", and the run's name for the fault "late".
        """

    @contextlib.asynccontextmanager
    async def attach(self, rig: AppRig, apps: Iterable[App]) -> AsyncIterator[None]:
        """Watch the workers of a rig during a block."""
        self._rig, rig._watch_engines = rig, self._watch_engines
        self._test_context = contextvars.copy_context()
        for worker in rig.workers:
            self._watch_engines(worker)
        with contextlib.ExitStack() as stack:
            for app in apps:
                app.extensions.middleware.append(self._around_message)
                stack.callback(app.extensions.middleware.remove, self._around_message)
            try:
                yield
            finally:
                self.event_log.is_closed = True
                self._lost_attempts.clear()
                for task in self._lost_attempt_tasks:
                    task.cancel()
                await asyncio.gather(*self._lost_attempt_tasks, return_exceptions=True)
                await asyncio.gather(*self._injection_tasks)

    def _watch_engines(self, worker: Running) -> None:
        if worker.engine is not None:
            worker.engine.probe = self
        if worker.tasks is not None:
            worker.tasks.editor.listeners.append(self._note_row)

    # Points

    def _register_point(self, identity: Hashable, point: Point) -> Point:
        """Return the point with this identity, and record it if it is new. A duplicate name gets a number."""
        if identity not in self.points:
            self._name_counts[point.name] += 1
            number = self._name_counts[point.name]
            self.points[identity] = point._replace(name=f"{point.name}#{number}") if number > 1 else point
        return self.points[identity]

    def _register_step(self, run: RunState, step: Step) -> Point:
        if step.kind in ("call", "read"):
            method = step.name.rpartition(".")[2]  # the start of a child calls an internal method
            name, subject = f"{step.method.component}.{method}", f"the call {step.name}()"
        elif step.kind == "step":
            name, subject = step.name, f"the step {step.name}()"
        else:
            name = step.source if step.kind == "signal" else step.kind
            subject = "a sleep" if step.kind == "sleep" else f"the wait for {step.name}"
        if step.is_compensation:
            subject = f"the compensation {step.name}()"
        can_cancel = not (run.record.cancel or run.replay is None or run.replay.is_ending)
        name, subject = f"{run.program.name}.{name}", f"{subject} of {run.shown}"
        point = Point(name, step.kind, subject, step.line, step.is_compensation, can_cancel)
        return self._register_point(_step_identity(run, step), point)

    def on_decision(self, activation: Activation, driver: Driver) -> None:
        """Record the run's new waits and its new status, and inject the faults of those waits. See :class:`Probe`."""
        self._drivers[activation], run = driver, driver.run
        for step in () if run.replay is None else run.replay.waits.values():
            if _step_identity(run, step) not in self.points:
                point = self._register_step(run, step)
                self.event_log.add(f"{point.subject} begins", point.line)
                if (fault := self._take_fault(point)) is not None:
                    self._injections_at_waits[activation] = self._start_injection(
                        self._inject(fault, point, activation)
                    )
        if run.record is not None:
            self._note_status(run.shown, run.id, run.record)

    def _note_row(self, old: TaskRow | None, new: TaskRow) -> None:
        shown = _show_task(new)
        if not new.is_erased:
            self._note_status(shown, new.id, new)
        if new.ended is not None and shown in self._lost_attempts:  # it has ended between two attempts
            self._start_injection(self._run_late_attempt(shown))

    def _note_status(self, shown: str, id: str, record: RunRecord | TaskRow) -> None:
        if self._statuses.get(shown) == record.status:
            return
        self._statuses[shown] = record.status
        self.stuck_reasons.pop(shown, None)
        if record.status == "stuck":
            self.stuck_reasons[shown] = f"{shown} is stuck at {record.line}: {record.reason}"
            self.event_log.add(f"{shown} is stuck", record.line)
            self.has_been_stuck.set()
        elif record.ended is not None:
            self.event_log.add(f"{shown} ends as {record.status}")
            if any(repr(canceled) in record.reason for canceled in self.canceled_run_ids):
                self.canceled_run_ids.add(id)

    def delay_turn(self, activation: Activation) -> asyncio.Future[Any] | None:
        """Return a future that the run must await before its next commit, or None. See :class:`Probe`.

        The delayed attempt of the fault "late" runs here, just before the run's end is stored. So a scenario that waits
        for the run's result always sees that attempt's effect.
        """
        run = self._drivers[activation].run
        ending = None if run.replay is None else run.replay.ending
        if ending is not None and not ending.is_restart and run.shown in self._lost_attempts:
            return self._lost_attempts.pop(run.shown)()
        return self._injections_at_waits.pop(activation, None)

    async def around(self, activation: Activation, step: Step, proceed: Proceed) -> Any:
        """Run an attempt at a step, and inject the step's fault if it has one. See :class:`Probe`."""
        run = self._drivers[activation].run
        point = self._register_step(run, step)
        if step.is_compensation:
            self.stuck_reasons.pop(run.shown, None)
        try:
            return await self._run_step(point, activation, proceed, step)
        except Exception as error:
            if step.is_compensation and not isinstance(error, RetryAfter):
                self.stuck_reasons[run.shown] = f"{point.subject} at {point.line} keeps raising {describe_error(error)}"
            raise

    async def around_leased(self, task: str, id: str, step: Step, proceed: Proceed) -> Any:
        """Run an attempt at a task, and inject its fault if it has one. See :class:`Probe`."""
        for target in find_attempts(self._rig.workers, (task, id)):
            if (attempt := target.execution.attempt) is not None and attempt.step is step:
                break
        else:  # the worker has lost its claim, so the outcome will not count
            return await proceed()
        row = target.execution.claimed.row
        shown = _show_task(row)
        point = Point(f"{task}.{step.name}", "step", f"the step {step.name}() of {shown}", step.line, can_cancel=True)
        point = self._register_point((shown, row.incarnation, row.generation), point)
        try:
            result = await self._run_step(point, target, proceed, step)
        except BaseException as error:
            if shown in self._lost_attempts and await attempt.is_last_failure(attempt.interruption or error):
                await self._run_late_attempt(shown)
            raise
        await self._run_late_attempt(shown)
        return result

    async def _run_late_attempt(self, shown: str) -> None:
        """Run the delayed attempt of the fault "late" at a task, if there is one."""
        if (lost := self._lost_attempts.pop(shown, None)) is not None:
            await lost()

    async def _run_step(self, point: Point, target: Target, proceed: Proceed, step: Step) -> Any:
        """Run an attempt. For the fault "overlap", the lost worker's attempt runs beside it, and ends before it."""
        lost = self._lost_attempts.pop(point, None)
        overlapping = None if lost is None else lost()
        try:
            return await self._run_with_fault(point, target, proceed, step)
        finally:
            if overlapping is not None:
                await overlapping

    async def _around_message(self, call: CallInfo, proceed: Proceed) -> Any:
        invocation: Any = current.get()
        is_message = call.kind == "message" and invocation.extra.message != STEP
        activation = self._find_activation(call.component, invocation) if is_message else None
        if activation is None or activation.owned.definition.is_workflow:
            return await proceed()
        identity = repr(activation), invocation.id.caller, invocation.extra.message
        point = Point(f"{call.component}.{call.method}", "message", f"the message {activation}.{call.method}()")
        return await self._run_with_fault(self._register_point(identity, point), activation, proceed)

    def _find_activation(self, component: str, invocation: Any) -> Activation | None:
        """Return the instance that runs an invocation, or None if it belongs to another test of the same app."""
        for worker in self._rig.workers:
            owned = worker.host and worker.host.owned.get((component, invocation.call.slot))
            activation: Activation | None = owned.activations.get(invocation.call.key) if owned else None
            if activation is not None and invocation in activation.running():
                return activation
        return None

    async def _run_with_fault(self, point: Point, target: Target, proceed: Proceed, step: Step | None = None) -> Any:
        """Run the code at a point, with its fault if it has one."""
        if (fault := self._take_fault(point)) is None:
            return await self._run_and_record(point, proceed)
        if fault.kind in ("overlap", "late"):
            owner = point if fault.kind == "overlap" else self._show_run(target)
            self._lost_attempts[owner] = self._capture_attempt(point, proceed)
        if fault.moment == "before" or fault.kind in ("overlap", "late"):
            await self._apply_fault(fault, point, target, step)
            return await self._run_and_record(point, proceed)
        try:
            result = await self._run_and_record(point, proceed)
        except Exception:
            await self._apply_fault(fault, point, target, step)
            raise
        await self._apply_fault(fault, point, target, step)
        return result

    def _show_run(self, target: Target) -> str:
        if isinstance(target, TaskAttempt):
            return _show_task(target.execution.claimed.row)
        return self._drivers[target].run.shown

    async def _run_and_record(self, point: Point, proceed: Proceed, note: str = "") -> Any:
        try:
            result = await proceed()
        except Exception as error:
            self.event_log.add(f"{point.subject} raises {describe_error(error)}{note}", point.line)
            raise
        self.event_log.add(f"{point.subject} runs{note}", point.line)
        return result

    # Faults

    def _take_fault(self, point: Point) -> Fault | None:
        """Remove and return the next pending fault, if it belongs to this point."""
        is_due = self.pending_faults and self.pending_faults[0] in point.faults() and not self.event_log.is_closed
        return self.pending_faults.pop(0) if is_due else None

    def _start_injection(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start an asyncio task with the test's context variables. ``rig.settle()`` waits until it has ended."""
        task = self._test_context.run(asyncio.create_task, work)
        self._injection_tasks.append(task)
        self._rig._faults.add(task)
        task.add_done_callback(self._rig._faults.discard)
        return task

    async def _apply_fault(self, fault: Fault, point: Point, target: Target, step: Step | None) -> None:
        """Inject a fault into the step, call or message handler that awaits this method.

        Returns only if that code should continue after the fault. Otherwise it raises, or waits to be interrupted.
        """
        if fault.kind == "error":
            self.event_log.add_fault(fault, point.subject, point.line)
            raise RetryAfter(0) if step is not None else Refused(Unreachable("explore() has injected this error"))
        injection = self._start_injection(self._inject(fault, point, target))
        # The step's timeout may cancel this wait while the new worker starts. Keep waiting, because the delay comes
        # from the fault, and not from the step's code.
        while step is not None and fault.kind in ("move", "deploy") and not injection.done():
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.shield(injection)
        await asyncio.shield(injection)
        if fault.kind == "cancel" and not isinstance(target, TaskAttempt):
            assert step is not None, "only a run is canceled"
            run = self._drivers[target].run
            await _wait_until(lambda: run.replay is None or run.replay.is_canceled or run.replay.is_ending)
            if not step.is_abandoned:  # the workflow has shielded the step from the cancel
                return
        if fault.kind not in ("move", "deploy"):
            await asyncio.Future()  # wait until the crash or the cancel interrupts this task

    async def _inject(self, fault: Fault, point: Point, target: Target) -> None:
        """Cause a fault, and return when it has reached its target."""
        self.event_log.add_fault(fault, point.subject, point.line)
        if isinstance(target, TaskAttempt):
            await self._inject_into_task(fault, target)
        else:
            await self._inject_into_instance(fault, target)

    async def _inject_into_instance(self, fault: Fault, activation: Activation) -> None:
        if (host := self._rig._host_of(activation)) is None:  # the scenario has just ended it, as with rig.crash()
            return
        if fault.kind == "cancel":
            self.canceled_run_ids.add(self._drivers[activation].run.id)
            with contextlib.suppress(Moved):  # the scenario has just moved the run itself
                await self._drivers[activation].inject(CancelRequest())
        elif fault.kind in ("move", "deploy"):
            await self._replace_worker(fault, host, lambda: activation.ending is not None)
        else:
            await crash_instance(host, activation)

    async def _inject_into_task(self, fault: Fault, attempt: TaskAttempt) -> None:
        host, execution = attempt.worker.host, attempt.execution
        if host is None or attempt.worker not in self._rig.workers:  # the scenario has just killed the worker
            return
        if fault.kind == "cancel":
            self.canceled_run_ids.add(execution.claimed.row.id)
            await attempt.cancel()
        elif fault.kind in ("move", "deploy"):
            await self._replace_worker(fault, host, lambda: execution.is_worker_stopping)
        else:
            await attempt.crash()

    async def _replace_worker(self, fault: Fault, host: Host, has_arrived: Callable[[], bool]) -> None:
        """Begin to replace one worker, or all in a deployment. Return when that has reached the paused code."""
        workers = [worker for worker in self._rig.workers if fault.kind == "deploy" or worker.host is host]
        workers.sort(key=lambda worker: worker.host is not host)  # the others may wait for the paused code
        moving = self._start_injection(self._rig._replace_workers(workers))
        await _wait_until(lambda: has_arrived() or moving.done())

    def _capture_attempt(self, point: Point, proceed: Proceed) -> Callable[[], asyncio.Task[None]]:
        """Return a function that runs the current attempt's code later, like a worker that is wrongly presumed dead."""
        context: Any = current.get()
        variables, transaction = contextvars.copy_context(), context.transaction

        async def run() -> None:
            context.transaction = transaction
            with contextlib.suppress(Exception):  # nobody waits for a lost worker's outcome
                await self._run_and_record(point, proceed, " in the lost worker")

        def start() -> asyncio.Task[None]:
            self._lost_attempt_tasks.append(variables.run(asyncio.create_task, run()))
            return self._lost_attempt_tasks[-1]

        return start


def _show_task(row: TaskRow) -> str:
    return f"{row.task} {row.id!r}"


def _step_identity(run: RunState, step: Step) -> Hashable:
    return run.shown, run.record.incarnation, run.record.generation, step.key


async def _wait_until(condition: Callable[[], bool]) -> None:
    while not condition():
        await asyncio.sleep(POLL_SECONDS)
