"""The reference model, which runs a generated program on plain asyncio with the outcomes from a real run's journal.

``laws/same_story.py`` compares each real run with the model. The model shares no code with the workflow engine, and
adds to asyncio only what the manual promises for runs: A cancel reaches every asyncio task as ``q.Canceled``. Timers
fire when the journal says so. ``except`` and ``finally`` blocks run to their end, and compensations run after them. A
canceled ``execute()`` waits until the journal says that its child has ended.
"""

import asyncio
import collections
import collections.abc
import contextlib
import dataclasses
import datetime
import functools
import itertools
import re
import sys
import types

import quorate.app as q
from simulator.stories import library
from simulator.stories.program import MODULE

WAITS = ("sleep", "timer", "signal", "child")
"""The kinds of ``Operation`` that only wait. The other kinds are steps, calls and reads."""


class Canceled(q.Canceled, asyncio.CancelledError):
    """The exception by which the model delivers a run's cancel to the program."""


class Mismatch(Exception):
    """The journal has an outcome that does not match what the model awaits."""


@dataclasses.dataclass(eq=False)
class Operation:
    """A step, call or wait that the program awaits.

    ``position`` and ``since`` say when the program began to await this operation: they are the journal position and the
    time of the latest outcome that the program had received by then. ``number`` counts from 1 among the operations with
    the same kind, name and target.
    """

    kind: str
    name: str
    """The name of the step or signal. For a call, the method's name; ``target`` is then like ``Account/a``."""
    line: int
    arguments: tuple = ()
    target: str = ""
    seconds: float | None = None
    number: int = 0
    position: int = 0
    since: float = 0.0
    task: object = None
    resolve: object = None
    abandoned_at: int | None = None
    """If the program has stopped awaiting this operation: the journal position of the latest outcome at that moment."""
    is_compensation: bool = False
    is_transaction: bool = False
    delays_cancel: bool = False
    """Whether a cancel is delayed until this transactional step has an outcome."""
    start: Operation | None = None
    """If this operation waits for a child's result: the operation that started the child, if this journal has it."""
    options: dict = dataclasses.field(default_factory=dict)
    """For the start of a child: its options."""
    future: object = None
    """For a timer: the future that it resolves."""
    entry: object = None
    """The journal entry that has this operation's outcome, once the model has received it."""
    error: Exception | None = None
    """The error that this operation has raised in the program."""
    handled_error: BaseException | None = None
    """The error that was being handled, if the operation is awaited in an ``except`` or ``finally`` block."""

    @property
    def is_abandoned(self):
        return self.abandoned_at is not None

    def __str__(self):
        subject = f"{self.target}.{self.name}" if self.target else f"{self.kind} {self.name}".strip()
        return f"{subject}({', '.join(map(repr, self.arguments[:1]))}) at line {self.line}"


@dataclasses.dataclass(eq=False)
class Execution:
    """The child of an ``execute()``. ``canceled_at`` is the journal position at which the program has canceled it."""

    start: Operation
    canceled_at: int | None = None
    was_left: bool = False
    """Whether the code has gone on after the cancel."""
    ended: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)

    @property
    def is_ending(self):
        return self.canceled_at is not None and not self.ended.is_set()


class Task(asyncio.Task):
    """An asyncio task that counts its cancels. Its hash is its number, so sets of tasks have a repeatable order."""

    def __init__(self, coroutine, loop, number):
        self.number, self.cancels, self.has_pending_run_cancel = number, 0, False
        # The final cancel is the one that a task gets because run() has ended.
        self.was_canceled_by_run = self.has_had_final_cancel = self.ignores_cancels = False
        self.has_pending_cancel = self.is_in_handler = False  # a handler is an except or finally block
        super().__init__(_CancelConverter(coroutine, self), loop=loop)
        self._log_destroy_pending, self.execution = False, None
        self.add_done_callback(Task._note_error)

    def _note_error(self):
        self._loop.has_error |= not self.cancelled() and self._exception is not None

    def __hash__(self):
        return self.number

    @property
    def is_cleaning_up(self):
        return self.cancels > 0 and (self.has_pending_cancel or self.is_in_handler)

    def cancel(self, msg=None):
        if self.ignores_cancels:
            return False
        self.cancels, self.has_pending_cancel = self.cancels + 1, True
        if self.number:  # it is not the task of run()
            self._loop.has_error |= not isinstance(sys.exception(), (type(None), asyncio.CancelledError, q.Canceled))
            self._loop.model.cancel_child(self.execution)
        return super().cancel(msg)

    def uncancel(self):
        self.cancels -= 1
        return super().uncancel()


class _CancelConverter(collections.abc.Coroutine):
    """Wraps a task's coroutine, so that the run's cancel arrives as ``q.Canceled`` whatever the task awaits."""

    def __init__(self, coroutine, task):
        self._coroutine, self._task = coroutine, task

    def send(self, value):
        self._task.has_pending_run_cancel = self._task.has_pending_cancel = self._task.is_in_handler = False
        return self._coroutine.send(value)

    def throw(self, error, *_):
        is_run_cancel_pending, self._task.has_pending_run_cancel = self._task.has_pending_run_cancel, False
        self._task.has_pending_cancel = self._task.is_in_handler = False
        is_cancel_error = isinstance(error, (asyncio.CancelledError, q.Canceled))
        return self._coroutine.throw(Canceled() if is_run_cancel_pending and is_cancel_error else error)

    def __await__(self):
        raise NotImplementedError


class Loop(asyncio.AbstractEventLoop):
    """An event loop without a clock of its own. Each timer is an ``Operation`` that fires when the journal says so."""

    def __init__(self, model):
        self.model, self.ready, self.tasks = model, collections.deque(), []
        self.has_error = False
        """Whether an error has ended or canceled a task since the tasks last waited."""

    def call_soon(self, callback, *arguments, context=None):
        self.ready.append(handle := asyncio.Handle(callback, arguments, self, context))
        return handle

    def call_later(self, delay, callback, *arguments, context=None):
        return self.call_at(self.time() + delay, callback, *arguments, context=context)

    def call_at(self, when, callback, *arguments, context=None):
        model, handle = self.model, asyncio.Handle(callback, arguments, self, context)
        operation = model.create("timer", f"@{model.position}", seconds=when - self.time())
        operation.future = next(iter(arguments), None)
        model.open(operation, lambda entry: self.ready.append(handle))
        return types.SimpleNamespace(cancel=lambda: (handle.cancel(), model.abandon(operation)))

    def create_task(self, coroutine, **_):
        self.tasks.append(Task(coroutine, self, len(self.tasks)))
        return self.tasks[-1]

    def create_future(self):
        if (task := asyncio.current_task(self)) is not None:  # a task creates a future when it is about to wait
            task.is_in_handler = sys.exc_info()[1] is not None
        return asyncio.Future(loop=self)

    def time(self):
        return self.model.now

    def get_debug(self):
        return False

    def call_exception_handler(self, context):
        pass

    @contextlib.contextmanager
    def running(self):
        """Be the running loop, also if an audit asks for a model from inside a task of a simulated process."""
        outer_loop = asyncio._get_running_loop()
        outer_task = outer_loop and asyncio.current_task()
        if outer_task:  # a thread has one current task for all of its loops
            asyncio._leave_task(outer_loop, outer_task)
        asyncio._set_running_loop(self)
        try:
            yield
        finally:
            asyncio._set_running_loop(outer_loop)
            if outer_task:
                asyncio._enter_task(outer_loop, outer_task)

    def drain(self):
        while self.ready:
            if not (handle := self.ready.popleft()).cancelled():
                handle._run()
        self.has_error = False


class Model:
    """The state of one version of a program after it has received the outcomes in one journal (``segment``).

    ``ending`` is None while the run is open. Afterward it is ``("returns", result)``, ``("raises", error kind)`` or
    ``("restarts", round)``. A *bug* is an unexpected exception, which makes a real run stuck. If ``run()`` has raised
    one, ``bug_at`` is the journal position of the latest outcome at that moment. ``mismatch`` says why the journal does
    not match the program, or is None.
    """

    def __init__(self, program, version, segment):
        self.version, self.segment = version, segment
        self.operations, self.waiting, self.emitted, self.logged, self.patches = [], [], [], [], {}
        self.position, self.ending, self.bug_at, self.mismatch = 0, None, None, None
        self.is_canceled = self.is_ending = False
        self.bugs = []
        """The journal positions at which the program has raised ``Bug``, even if it never propagated out of ``run()``.
        """
        self.executions = []
        self._compensations, self._starts, self._restart = [], {}, None
        self._ending_after_late_cancel = None
        self._is_app_task = program.story.workflows[segment.history.workflow].kind == "task"
        self._tasks_with_delayed_cancel = set()
        """The asyncio tasks that were canceled while they awaited a transactional step that then committed.

        Each of these tasks has received the step's result, and gets the run's cancel at its next await.
        """
        self._numbers = collections.defaultdict(lambda: itertools.count(1))
        self._loop = Loop(self)
        input_entry = segment.entries["input"]
        self.now = max(input_entry.resumed or input_entry.started, segment.record.admitted)
        names = program.execute(version, library.NAMES | _FakeQuorate(self).names())
        run = names[segment.history.workflow](segment.history.id)
        order = names["Order"](token=input_entry.value["token"], round=input_entry.value.get("round", 0))
        try:
            with self._loop.running():
                self._main = self._loop.create_task(self._run(run, order))
                self._advance()
                for entry in segment.outcomes():
                    self._deliver(entry)
        except Mismatch as mismatch:
            self.mismatch = str(mismatch)

    # Outcomes

    def _deliver(self, entry):
        self.position, self.now = entry.position, max(self.now, entry.resumed or entry.ended)
        if entry.kind == "cancel":
            self._deliver_cancel(entry)
        elif is_about_canceled_child(entry):
            self._deliver_news_of_child(entry)
        elif (operation := self._find_operation(entry)) is not None:
            # A "follow" entry only subscribes the run to a child's outcome, so the operation keeps waiting.
            if entry.name.endswith(".follow") and entry.error is None:
                operation.position, operation.since = self.position, self.now
                return
            self.waiting.remove(operation)
            operation.entry = entry
            for execution in self.executions:
                is_outcome = operation.start is execution.start and entry.until is None and not operation.is_abandoned
                if is_outcome or (operation is execution.start and (entry.error or entry.value is False)):
                    execution.ended.set()
            if (
                entry.error
                and entry.error["kind"] == "Canceled"
                and operation.kind != "child"
                and not operation.is_abandoned
            ):
                raise Mismatch(f"outcome {entry.position} has canceled {operation}, which the model still awaits")
            if operation.kind == "step" and list(operation.arguments) != [*entry.arguments, ""][:2]:
                raise Mismatch(
                    f"outcome {entry.position} has the arguments {entry.arguments}, not {operation.arguments}"
                )
            if (operation.delays_cancel or not operation.is_abandoned) and (self.bug_at is None or self.is_ending):
                operation.resolve(entry)
        self._advance()

    def _deliver_news_of_child(self, entry):
        """Receive the answer to the cancel of a child, which says whether to wait, or the end of that child."""
        key = re.sub(r"\.(cancel_child|end)@", ".start@", entry.key.removeprefix("undo/"))
        execution = next((one for one in self.executions if one.start.entry and one.start.entry.key == key), None)
        if execution is None or execution.canceled_at is None:
            raise Mismatch(f"outcome {entry.position} is {entry.name}, but the model has not canceled that child")
        is_obsolete = self.bug_at is not None and self.is_ending and not entry.key.startswith("undo/")
        if not entry.value and not is_obsolete and (self.bug_at is None or self.is_ending):
            execution.ended.set()

    def _find_operation(self, entry):
        number = int(entry.key.rpartition("#")[2])
        candidates = [operation for operation in self.waiting if _may_be_outcome_of(operation, entry)]
        if operation := next(
            (operation for operation in candidates if operation.number == number), next(iter(candidates), None)
        ):
            return operation
        if entry.name.endswith(".follow") or (entry.shares_commit and entry.kind in ("sleep", "child")):
            return None  # the program no longer awaits this outcome
        awaited = "; ".join(map(str, self.waiting)) or "nothing"
        description = f"{entry.name}({str(entry.arguments or '')[:60]})"
        raise Mismatch(f"outcome {entry.position} is {description}, but the model awaits {awaited}")

    def _deliver_cancel(self, entry):
        # The engine stores a value in a cancel's entry if it could not raise the cancel inside run(). Either run() was
        # stuck at a bug, or run() returned with no await left at which to raise the cancel. In the second case, discard
        # the result of run() and proceed as for a bug.
        if entry.value and self.ending is not None and self.ending[0] == "returns":
            self.ending, self.is_ending, self.bug_at = None, False, self.position
        if self.is_ending:  # the cancel was pending when run() returned, and other asyncio tasks are still cleaning up
            self._ending_after_late_cancel, self.is_canceled = ("raises", "Canceled"), True
            return
        if (self.bug_at is None) == bool(entry.value):
            raise Mismatch(f"the cancel at {entry.position} {'has' if entry.value else 'has not'} ended a bug")
        self.is_canceled, self._restart = True, None
        if self.bug_at is not None:  # after a bug, the other asyncio tasks are dropped, and none of their code runs
            for operation in list(self.waiting):
                self.abandon(operation)
            self._loop.tasks.clear()
            for execution in self.executions:
                execution.ended._waiters.clear()
            self._main = self._loop.create_task(self._end(("raises", "Canceled")))
            return
        self._cancel_children()
        for task in self._open_tasks_except(None):
            task.has_pending_run_cancel = task.was_canceled_by_run = True
            task.cancel()

    def _advance(self):
        self._loop.drain()
        while self.is_ending and (tasks := list(filter(self._needs_final_cancel, self._open_tasks_except(self._main)))):
            self._cancel_exactly_once(tasks)
            self._loop.drain()
        if self.is_ending and not self._others_ended.done() and not self._open_tasks_except(self._main):
            self.waiting = [operation for operation in self.waiting if operation.kind not in WAITS]
            if not self.waiting:
                self._others_ended.set_result(None)
                self._loop.drain()

    def _needs_final_cancel(self, task):
        """Return whether an asyncio task has to be canceled now that ``run()`` has ended.

        A task that is cleaning up after an earlier cancel is canceled only if it waits without a timeout, outside
        of an ``execute()``. Any other task is canceled once after ``run()`` has ended, and again whenever it begins a
        new wait after that.
        """
        waits = [operation for operation in self.waiting if operation.task is task and operation.kind in WAITS]
        if task.is_cleaning_up:
            return bool(waits) and task.execution is None and all(operation.seconds is None for operation in waits)
        return not task.has_had_final_cancel or any(
            operation.kind != "timer" or operation.future is task._fut_waiter for operation in waits
        )

    def _cancel_exactly_once(self, tasks):
        """Cancel each of ``tasks`` exactly once.

        Canceling an asyncio task also cancels the task that it awaits. So this method skips a task that has just been
        canceled that way, and makes the tasks outside ``tasks`` ignore cancels until it returns.
        """
        open_tasks, cancel_counts_before = self._open_tasks_except(self._main), {task: task.cancels for task in tasks}
        for task in open_tasks:
            task.ignores_cancels = task not in cancel_counts_before
        for task in tasks:
            task.was_canceled_by_run = task.has_had_final_cancel = True
            if task.cancels == cancel_counts_before[task]:
                task.cancel()
        for task in open_tasks:
            task.ignores_cancels = False

    def _open_tasks_except(self, excluded_task):
        return [task for task in self._loop.tasks if task is not excluded_task and not task.done()]

    # The run

    async def _run(self, run, order):
        library.set_precision()
        try:
            result = await run.run(order)
            ending = ("raises", "Canceled") if self._is_cancel_due() else ("returns", result)
        except BaseException as error:
            if isinstance(error, GeneratorExit):
                raise
            ending = "raises", self._error_kind_of(error)
            if ending[1] is None and self._restart is None:
                self.bug_at = self.position
                return
        await self._end(ending if self._restart is None else ("restarts", self._restart))

    def _error_kind_of(self, error):
        """Return the error kind that the journal stores if ``run()`` raises ``error``, or None if ``error`` is a bug.

        For an exception group, return the kinds of all members, separated by spaces. The journal may store any of them.
        """
        if members := getattr(error, "exceptions", None):
            kinds = list(map(self._error_kind_of, members))
            return None if None in kinds else " ".join(kinds)
        if isinstance(error, asyncio.CancelledError) and self.is_canceled:
            return "Canceled"
        kinds = {library.Declined: "declared", q.StepFailed: "StepFailed", q.WaitTimeout: "WaitTimeout"}
        return next(
            (name for kind, name in (kinds | {q.Canceled: "Canceled"}).items() if isinstance(error, kind)), None
        )

    async def _end(self, ending):
        self.is_ending, self._others_ended = True, _Uncancelable(loop=self._loop)
        with contextlib.suppress(asyncio.CancelledError):  # a TaskGroup may have repeated a cancel
            if self._main._must_cancel:
                await asyncio.sleep(0)
        self._cancel_exactly_once([task for task in self._open_tasks_except(self._main) if not task.is_cleaning_up])
        await self._others_ended
        ending = self._ending_after_late_cancel if self._ending_after_late_cancel and ending[0] != "raises" else ending
        if ending[0] == "raises":
            self._cancel_children()
        await self._wait_for_children(lambda execution: True)
        for compensate in reversed(self._compensations) if ending[0] == "raises" else ():
            await compensate()
        self.ending = ending

    def handled_failures(self):
        """Return the failed steps whose error was caught and handled in an asyncio task that then ended normally."""
        succeeded_tasks = {
            task for task in self._loop.tasks if task.done() and not task.cancelled() and not task.exception()
        }
        return [
            operation
            for operation in self.operations
            if operation.kind == "step" and operation.error and not operation.handled_error
            and operation.task in succeeded_tasks - {self._main}
            and any(other.handled_error is operation.error and other.entry for other in self.operations)
        ]  # fmt: skip

    # Called by the program, through _FakeQuorate

    def create(self, kind, name, *arguments, target="", seconds=None, is_transaction=False, **options):
        """Return a new ``Operation`` for the line of the program that is executing."""
        frame = sys._getframe()
        while frame is not None and frame.f_globals["__name__"] != MODULE:
            frame = frame.f_back
        number = next(self._numbers[kind, name, target])
        line = frame.f_lineno if frame else 0
        return Operation(
            kind, name, line, arguments, target, seconds, number, is_transaction=is_transaction, options=options
        )

    def open(self, operation, resolve):
        """Record that the program now awaits ``operation``. ``resolve`` is later called with its journal entry."""
        operation.position, operation.since, operation.resolve, operation.task = (
            self.position,
            self.now,
            resolve,
            asyncio.current_task(),
        )
        operation.handled_error = sys.exc_info()[1]
        operation.is_compensation = self.is_ending and operation.task is self._main
        self.operations.append(operation)
        self.waiting.append(operation)

    def abandon(self, operation):
        if operation.entry is None and not operation.is_abandoned:
            operation.abandoned_at = self.position
        if operation.kind in WAITS and operation in self.waiting:
            self.waiting.remove(operation)

    async def execute(self, start, result):
        """The model of ``execute()``. ``start`` is an ``Operation``, and ``result`` a coroutine."""
        task = asyncio.current_task()
        self.executions.append(execution := Execution(start))
        try:
            task.execution = execution
            await self.perform(start)
            return await result
        except asyncio.CancelledError as cancel:
            self.cancel_child(execution)
            try:
                if execution.is_ending and not self._loop.has_error:
                    await execution.ended.wait()
            except asyncio.CancelledError:
                if not isinstance(cancel, Canceled):
                    raise
            finally:
                execution.was_left = True
            raise
        finally:
            task.execution = None
            result.close()

    def cancel_child(self, execution):
        if execution and execution.canceled_at is None and execution.start.task and not execution.ended.is_set():
            execution.canceled_at = self.position

    def _cancel_children(self):
        for execution in self.executions:
            self.cancel_child(execution)

    async def _wait_for_children(self, is_awaited):
        for execution in [one for one in self.executions if one.is_ending and is_awaited(one)]:
            await execution.ended.wait()

    async def perform(self, operation):
        if operation.kind not in WAITS:
            is_cleaning_up = sys.exception() is not None
            await self._wait_for_children(lambda execution: execution.was_left or is_cleaning_up)
        if operation.kind == "child":
            operation.start = self._starts.get(operation.target)
        future = self._loop.create_future()
        self.open(operation, lambda entry: future.done() or future.set_result(entry))
        try:
            entry = await future
        except asyncio.CancelledError as cancel:
            self.abandon(operation)
            if operation.is_transaction and operation in self.waiting:
                return await self._delay_cancel(operation, cancel)
            raise
        if entry.error is not None:
            kinds = {"declared": library.Declined, "WaitTimeout": q.WaitTimeout, "Canceled": q.Canceled}
            operation.error = kinds.get(entry.error["kind"], q.StepFailed)(entry.error["message"])
            raise operation.error
        if operation.name == "start":
            self._starts[operation.target] = operation
        return entry.value

    async def _delay_cancel(self, operation, cancel):
        """Wait for the outcome of a canceled transactional step.

        If the step has committed, return its result, and deliver the cancel at the next await. An ``@app.task`` has no
        await after its only step, so its run completes and never receives the cancel.
        """
        future, task = self._loop.create_future(), asyncio.current_task()
        operation.delays_cancel, operation.resolve = True, lambda entry: future.done() or future.set_result(entry)
        entry, cancels = None, task.cancels
        while entry is None:
            try:
                entry = await future
            except asyncio.CancelledError as later:
                cancel, future = later if isinstance(later, Canceled) else cancel, self._loop.create_future()
        if entry.error is not None:
            raise cancel
        if not isinstance(cancel, Canceled):
            self._loop.call_soon(self._repeat_plain_cancel, task, cancels)
        elif not self._is_app_task:
            self._tasks_with_delayed_cancel.add(task)
            task.has_pending_run_cancel = True
            task.uncancel()
            task.cancel()
        return entry.value

    def _repeat_plain_cancel(self, task, cancels):
        """Cancel a task where it waits now, unless the cancel was taken back. If it has ended, cancel its waiters."""
        if task.cancels < cancels:
            return
        if task.done():
            for waiter in [other for other in self._loop.tasks if other._fut_waiter is task]:
                self._repeat_plain_cancel(waiter, 1)
        elif not (task._must_cancel or (task is self._main and self.is_ending)):
            task.uncancel()
            task.cancel()

    def _is_cancel_due(self):
        """Return whether the current asyncio task has yet to receive a cancel that ``_delay_cancel`` postponed."""
        task = asyncio.current_task()
        return task in self._tasks_with_delayed_cancel and task._must_cancel

    def id_of_child(self, task, token):
        """Return the id that Quorate chose for a child ``@app.task`` that the program started without an id.

        The id is read from the journal entry whose input contains ``token``. If there is no such entry, return
        ``token``.
        """
        for entry in self.segment.entries.values():
            if entry.name.startswith(f"{task} '") and token in repr(entry.arguments):
                return entry.name.split("'")[1]
        return token

    async def map(self, function, items, *, window, return_exceptions=False):
        """The model of ``q.map``. If the map ends early, it cancels each unfinished item once and waits for it."""
        tasks, unstarted_items = [], collections.deque(items)

        async def begin(item):
            """Call ``function``, unless another item has failed: the manual says that no item begins after an error."""
            if not return_exceptions and any(task.done() and (task.cancelled() or task.exception()) for task in tasks):
                raise asyncio.CancelledError
            return await _call(function, item)

        try:
            while unstarted_items or not all(task.done() for task in tasks):
                while unstarted_items and sum(not task.done() for task in tasks) < window:
                    tasks.append(self._loop.create_task(begin(unstarted_items.popleft())))
                open_tasks = [task for task in tasks if not task.done()]
                await asyncio.wait(open_tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in open_tasks:
                    if task.done() and not return_exceptions:
                        task.result()
        except (Exception, asyncio.CancelledError) as error:
            open_tasks = [task for task in tasks if not task.done()]
            raise await self._cancel_items(open_tasks, error, return_exceptions) from None
        return [q.Canceled() if task.cancelled() else task.exception() or task.result() for task in tasks]

    async def _cancel_items(self, tasks, error, return_exceptions):
        """Cancel the asyncio tasks of a map's items, wait for them, and return the error that the map has to raise."""
        ended_tasks = []
        for task in tasks:
            task.add_done_callback(ended_tasks.append)
            if not task.was_canceled_by_run:
                task.cancel()
        while open_tasks := [task for task in tasks if not task.done()]:
            try:
                await asyncio.wait(open_tasks)
            except asyncio.CancelledError as cancel:
                error = error if isinstance(error, Canceled) else cancel
                ended_tasks.clear()
        if return_exceptions or not isinstance(error, asyncio.CancelledError):
            return error
        # If an item's clean-up has raised, its error replaces the cancel, as in any finally block.
        errors = (task.exception() for task in ended_tasks if not task.cancelled())
        return next((exception for exception in errors if exception and not isinstance(exception, q.Canceled)), error)

    def on_failure(self, method, *arguments, **named):
        self._compensations.append(functools.partial(method, *arguments, **named))

    def patched(self, name):
        self.patches.setdefault(name, self.position)
        return name in self.segment.record.patches

    async def leave_limit(self):
        """Do nothing. The real ``leave_limit()`` adds no outcome to the journal and does not wait."""

    def restart(self, order):
        if not self._is_cancel_due():
            self._restart = order.round
        raise asyncio.CancelledError


class _Uncancelable(asyncio.Future):
    def cancel(self, msg=None):
        return False


async def _call(function, item):
    return await function(item)


def is_about_canceled_child(entry):
    """Return whether an entry is the call that cancels the child of an ``execute()``, or the wait for its end."""
    return ".cancel_child@" in entry.key or ".end@" in entry.key


def _may_be_outcome_of(operation, entry):
    """Return whether an entry of the journal may be the outcome of an operation that the program awaits."""
    is_at_line = entry.line.endswith(f":{operation.line}")
    if operation.kind == "step":
        return entry.name == operation.name and entry.arguments[0] == operation.arguments[0]
    if operation.kind == "timer":
        return entry.key.startswith(f"timer{operation.name}#") and (is_at_line or not operation.line)
    if not operation.target:
        return entry.name == f"{operation.kind} {operation.name}".strip() and is_at_line
    component, _, key = operation.target.partition("/")
    methods = ("result", "follow") if operation.kind == "child" else [operation.name]
    if entry.name not in [f"{component} {key!r}.{method}" for method in methods]:
        return False
    return (
        entry.arguments[0] == operation.arguments[0]
        if operation.name == "add"
        else is_at_line or operation.is_compensation
    )


class _FakeQuorate:
    """The stand-ins for Quorate's API that a program uses when the model runs it."""

    def __init__(self, model):
        self._model = model

    def names(self):
        model, ignore = self._model, lambda *_, **__: None
        fake_q = types.SimpleNamespace(
            Canceled=q.Canceled, StepFailed=q.StepFailed, WaitTimeout=q.WaitTimeout, Rate=ignore, Retry=ignore,
            Workflow=self._workflow_class(), Signal=self._signal_class(), step=self._step_decorator, map=model.map,
            Output=lambda _: types.SimpleNamespace(emit=self._emit),
            now=lambda: datetime.datetime.fromtimestamp(model.now, datetime.UTC),
        )  # fmt: skip
        return {
            "q": fake_q,
            "asyncio": asyncio,
            "app": types.SimpleNamespace(
                limit=ignore, queue=ignore, workflow=lambda **_: lambda cls: cls, task=self._task_decorator
            ),
            "shop": True,
            "count_as_thread": ignore,
            "declare_accounts": lambda *_, **__: types.SimpleNamespace(at=self._account_reference),
            "Bug": lambda: model.bugs.append(model.position) or library.Bug(),
            "watch": lambda *_, **__: contextlib.nullcontext(),
            "log": types.SimpleNamespace(info=lambda text, *parts: model.logged.append((model.position, text % parts))),
        }

    def _perform(self, kind, name, *arguments, **details):
        return self._model.perform(self._model.create(kind, name, *arguments, **details))

    def _step_decorator(self, function=None, transaction=False, **_):
        if function is None:
            return functools.partial(self._step_decorator, transaction=transaction)
        perform = functools.partial(self._perform, "step", function.__name__, is_transaction=transaction)
        return lambda run, at, last="", order=None: perform(at, last)

    def _task_decorator(self, function=None, transaction=False, **_):
        if function is None:
            return functools.partial(self._task_decorator, transaction=transaction)
        name, step = function.__name__, self._step_decorator(function, transaction)

        def at(id=None, **options):
            def handle_for(order):
                return self._run_handle(f"{name}/{id or self._model.id_of_child(name, order.token)}")

            handle = self._run_handle(f"{name}/{id}")
            handle.start = lambda order: handle_for(order).start(order, **options)
            handle.execute = lambda order: handle_for(order).execute(order, **options)
            return handle

        def task(id):
            return types.SimpleNamespace(run=lambda order: step(None, "0", order.token))

        task.at, task.start, task.execute = at, at().start, at().execute
        return task

    async def _emit(self, item):
        self._model.emitted.append(item)

    def _signal_class(self):
        perform = self._perform

        class Signal:
            def __init__(self, type):
                pass

            def __set_name__(self, owner, name):
                self.name = name

            def wait(self, timeout=None):
                return perform("signal", self.name, seconds=timeout)

        return Signal

    def _account_reference(self, key):
        return types.SimpleNamespace(
            add=lambda label, **_: self._perform("call", "add", label, target=f"Account/{key}"),
            newest=lambda: self._perform("read", "newest", target=f"Account/{key}"),
        )

    def _run_handle(self, target):
        perform = functools.partial(self._perform, target=target)

        def start(order, **options):
            inherited = {"group": self._model.segment.record.group}
            return self._model.create("call", "start", order.token, target=target, **inherited | options)

        def result(timeout=None):
            return perform("child", "result", seconds=timeout)

        def execute(order, timeout=None, **options):
            return self._model.execute(start(order, **options), result(timeout))

        return types.SimpleNamespace(
            start=lambda order, **options: self._model.perform(start(order, **options)),
            result=result,
            execute=execute,
            signal=lambda signal, value: perform("call", "signal", value, signal.name),
            cancel=lambda: perform("call", "cancel"),
            status=lambda: perform("read", "status"),
        )

    def _workflow_class(self):
        fake_quorate, model = self, self._model

        class Workflow:
            on_failure, patched, restart = model.on_failure, model.patched, model.restart
            leave_limit = model.leave_limit

            def __init__(self, id):
                self.id = id

            def __class_getitem__(cls, types):
                return cls

            @classmethod
            def at(cls, id):
                return fake_quorate._run_handle(f"{cls.__name__}/{id}")

            def sleep(self, seconds):
                return fake_quorate._perform("sleep", "", seconds=seconds)

        return Workflow
