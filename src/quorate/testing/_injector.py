"""Records the steps, calls, waits and messages (*points*) of one execution of a scenario, and injects faults at them.

The injector hooks into runs through the ``Probe`` of their engine, and into message handlers through a middleware. The
code at a point is paused until its fault has arrived, so the order of the two never depends on timing.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Hashable, Iterable, Iterator
from typing import Any, Final, NamedTuple, final

from quorate.app import App, CallInfo, RetryAfter
from quorate.app.core.records.wire import STEP
from quorate.app.model.context import current
from quorate.app.model.extensions import Proceed
from quorate.app.runtime.activation import Activation
from quorate.app.runtime.invocation import Refused
from quorate.app.workflows.machine.events import CancelRequest
from quorate.app.workflows.machine.run import RunState
from quorate.app.workflows.operations.driver import Driver
from quorate.app.workflows.replay.replay import Step
from quorate.errors import Moved, Unreachable
from quorate.testing._app_workers import crash_instance
from quorate.testing.apps import AppRig
from quorate.testing.findings import EventLog, Fault, describe_error

__all__ = ["Injector", "Point"]

POLL_SECONDS: Final = 0.001
WAIT_KINDS: Final = ("sleep", "signal", "child")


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
        self._rig, rig._probe = rig, self
        self._test_context = contextvars.copy_context()
        for worker in rig.workers:
            if worker.engine is not None:
                worker.engine.probe = self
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
        if run.record is not None and self._statuses.get(run.shown) != run.record.status:
            self._note_status(run)

    def _note_status(self, run: RunState) -> None:
        record = run.record
        self._statuses[run.shown] = record.status
        self.stuck_reasons.pop(run.shown, None)
        if record.status == "stuck":
            self.stuck_reasons[run.shown] = f"{run.shown} is stuck at {record.line}: {record.reason}"
            self.event_log.add(f"{run.shown} is stuck", record.line)
            self.has_been_stuck.set()
        elif record.ended is not None:
            self.event_log.add(f"{run.shown} ends as {record.status}")
            if any(repr(id) in record.reason for id in self.canceled_run_ids):
                self.canceled_run_ids.add(run.id)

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
        lost = self._lost_attempts.pop(point, None)
        overlapping = None if lost is None else lost()
        if step.is_compensation:
            self.stuck_reasons.pop(run.shown, None)
        try:
            return await self._run_with_fault(point, activation, proceed, step)
        except Exception as error:
            if step.is_compensation and not isinstance(error, RetryAfter):
                self.stuck_reasons[run.shown] = f"{point.subject} at {point.line} keeps raising {describe_error(error)}"
            raise
        finally:
            # For the fault "overlap", the lost worker's attempt must end before the run goes on to its next step.
            if overlapping is not None:
                await overlapping

    async def around_leased(self, task: str, id: str, step: Step, proceed: Proceed) -> Any:
        """Run an attempt at a task that another worker owns. See :class:`Probe`."""
        activation, driver = next(
            (activation, driver)
            for activation, driver in reversed(self._drivers.items())
            if (driver.run.program.name, driver.run.id) == (task, id)
        )
        await _wait_until(lambda: driver.run.phase != "starting")
        # A cancel reaches the owner's copy of the step first.
        owners_steps = {} if driver.run.replay is None else driver.run.replay.steps
        return await self.around(activation, owners_steps.get(step.key, step), proceed)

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

    async def _run_with_fault(
        self, point: Point, activation: Activation, proceed: Proceed, step: Step | None = None
    ) -> Any:
        """Run the code at a point, with its fault if it has one."""
        if (fault := self._take_fault(point)) is None:
            return await self._run_and_record(point, proceed)
        if fault.kind in ("overlap", "late"):
            owner = point if fault.kind == "overlap" else self._drivers[activation].run.shown
            self._lost_attempts[owner] = self._capture_attempt(point, proceed)
        if fault.moment == "before" or fault.kind in ("overlap", "late"):
            await self._apply_fault(fault, point, activation, step)
            return await self._run_and_record(point, proceed)
        try:
            result = await self._run_and_record(point, proceed)
        except Exception:
            await self._apply_fault(fault, point, activation, step)
            raise
        await self._apply_fault(fault, point, activation, step)
        return result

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

    async def _apply_fault(self, fault: Fault, point: Point, activation: Activation, step: Step | None) -> None:
        """Inject a fault into the step, call or message handler that awaits this method.

        Returns only if that code should continue after the fault. Otherwise it raises, or waits to be interrupted.
        """
        if fault.kind == "error":
            self.event_log.add_fault(fault, point.subject, point.line)
            raise RetryAfter(0) if step is not None else Refused(Unreachable("explore() has injected this error"))
        injection = self._start_injection(self._inject(fault, point, activation))
        # The step's timeout may cancel this wait while the new worker starts. Keep waiting, because the delay comes
        # from the fault, and not from the step's code.
        while step is not None and fault.kind in ("move", "deploy") and not injection.done():
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.shield(injection)
        await asyncio.shield(injection)
        if fault.kind == "cancel":
            assert step is not None, "only a run is canceled"
            run = self._drivers[activation].run
            await _wait_until(lambda: run.replay is None or run.replay.is_canceled or run.replay.is_ending)
            if not step.is_abandoned:  # the workflow has shielded the step from the cancel
                return
        if fault.kind not in ("move", "deploy"):
            await asyncio.Future()  # wait until the crash or the cancel interrupts this task

    async def _inject(self, fault: Fault, point: Point, activation: Activation) -> None:
        """Cause a fault, and return when it has reached the instance."""
        self.event_log.add_fault(fault, point.subject, point.line)
        rig, host = self._rig, self._rig._host_of(activation)
        if fault.kind in ("crash", "overlap", "late") and self._crash_leased_attempt(activation):
            return
        if host is None:  # the scenario itself has just ended the instance, as with rig.crash()
            return
        if fault.kind == "cancel":
            self.canceled_run_ids.add(self._drivers[activation].run.id)
            with contextlib.suppress(Moved):  # the scenario has just moved the run itself
                await self._drivers[activation].inject(CancelRequest())
        elif fault.kind in ("move", "deploy"):
            workers = [worker for worker in rig.workers if fault.kind == "deploy" or worker.host is host]
            workers.sort(key=lambda worker: worker.host is not host)  # an executor would wait for its paused attempt
            moving = self._start_injection(rig._replace_workers(workers))
            await _wait_until(lambda: activation.ending is not None or moving.done())
        else:
            await crash_instance(host, activation)

    def _crash_leased_attempt(self, activation: Activation) -> bool:
        """If another worker than its owner executes a task, let that worker lose the attempt, and return True."""
        driver = self._drivers.get(activation)
        attempt = driver.attempt_at(driver.run.program.task_key) if driver is not None and driver.run.is_task else None
        if attempt is None or attempt.entry.runner is None:
            return False
        for worker in self._rig.workers:
            if worker.engine is not None:
                worker.engine.detached.forget(attempt.entry.runner.token)
        return True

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


def _step_identity(run: RunState, step: Step) -> Hashable:
    return run.shown, run.record.incarnation, run.record.generation, step.key


async def _wait_until(condition: Callable[[], bool]) -> None:
    while not condition():
        await asyncio.sleep(POLL_SECONDS)
