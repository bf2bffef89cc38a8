"""Executes a workflow's ``run()``. It does no I/O: the state machine, or a test, delivers the outcomes of the steps.

Outcomes are delivered one at a time, and the code then runs until all its asyncio tasks wait. So the same outcomes in
the same order lead to the same steps, whether they are new or come from the journal.

::

    running ──▶ ending ──▶ ended     run() returns, restarts, or raises an error that fails or cancels the run
      │           ▲
      ▼           │ a cancel, but only if run() raised an unexpected exception (a *bug*) after replaying the journal
     stuck ───────┘
"""

from __future__ import annotations

import asyncio
import bisect
import contextlib
import dataclasses
import inspect
import sys
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, Final, NoReturn, final

import msgspec

from quorate import errors
from quorate.app.calling.reference import Calls, Reference
from quorate.app.core._core import BaseReplay, target_of
from quorate.app.core.records.runs import Error, JournalEntry, Kind
from quorate.app.model.clock import Clock
from quorate.app.model.context import Context, Runtime, current
from quorate.app.model.methods import Method
from quorate.app.workflows.journal import old_rules
from quorate.app.workflows.journal.records import (
    STEPS_MAX,
    UNDO,
    StartOptions,
    restore_error,
    shorten,
    to_stored_error,
)
from quorate.app.workflows.replay.bugs import CanceledBug, describe_bug, find_waiting_line, report_unawaited
from quorate.app.workflows.replay.cancellation import (
    Canceled,
    Cancellation,
    await_despite_cancels,
    cancel_at_next_await,
    is_cancel_pending,
    repeat_cancel,
)
from quorate.app.workflows.replay.children import Children, StepMaker
from quorate.app.workflows.replay.clean_up import CleanUp, cancel_except
from quorate.app.workflows.replay.executions import Executions
from quorate.app.workflows.replay.loop import RunLoop, RunTask
from quorate.app.workflows.replay.patches import PATCHES_MAX, Patches
from quorate.app.workflows.replay.program import POLICY, Program
from quorate.app.workflows.replay.steps import (
    WAITS,
    Ending,
    Fault,
    Step,
    address_of,
    await_in_order,
    describe_different_arguments,
    describe_different_database,
    describe_different_step,
    is_workflow,
    why_not_a_step,
)
from quorate.app.workflows.replay.timers import Timers
from quorate.errors import CallFailed, QuorateError, RequestTimeout, WaitTimeout

__all__ = [
    "Ending",
    "Fault",
    "Replay",
    "RunContext",
    "Step",
    "describe_different_arguments",
    "is_workflow",
    "runtime_for_runs",
]

OUTCOMES_PER_PASS: Final = 200
"""How many outcomes are replayed in one pass of the worker's event loop."""
UNLOAD_ROUNDS_MAX: Final = 100
"""The maximum number of times that a replay's asyncio tasks are canceled to remove the replay from memory.

A task that awaits a step in a ``finally`` block has to be canceled once more for that await.
"""
_WAITS_AFTER_END: Final = "a task waits again after run() has ended: let it end when it is canceled"

_leaked_replays: Final[list[object]] = []
"""Replays whose asyncio tasks ignore every cancel. They are never freed, because the garbage collector would then run
their code in the context of whichever call or step happens to be running.
"""


class _ResultTimeout(WaitTimeout, RequestTimeout):
    """Raised by ``result(timeout=)`` inside a run.

    It is a RequestTimeout, which is what ``result()`` raises outside of runs. It is also a WaitTimeout, because an
    uncaught WaitTimeout fails the run, whereas an uncaught RequestTimeout would make the run stuck.
    """


@final
class RunContext(Context):
    """The context in which ``run()`` and its asyncio tasks execute."""

    __slots__ = ("replay",)

    replay: Replay


@final
class _RunClock(Clock):
    """A clock that, inside ``run()``, returns the time of the last outcome that the code has received."""

    def now(self) -> float:
        context = current.get()
        return context.replay.loop.now if isinstance(context, RunContext) else super().now()


@final
class _RunCalls:
    """Turns the calls that ``run()`` makes through a reference into steps.

    If ``run()`` passes the reference to a step, the calls that the step makes through it are ordinary calls.
    """

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    def call(self, reference: Reference, method: Method, arguments: Any, named: Any) -> Any:
        context = current.get()
        if isinstance(context, RunContext):
            return context.replay.call(reference, method, arguments, named)
        return self._calls.call(reference, method, arguments, named)

    def stream(self, reference: Reference, method: Method, arguments: Any, named: Any) -> Any:
        # Inside run(), opening the stream makes the run stuck; see Replay._refuse_call().
        return self._calls.stream(reference, method, arguments, named)


def runtime_for_runs(runtime: Runtime) -> Runtime:
    """Return a runtime in which calls via ``at()`` become steps, and ``q.now()`` is the time of the last outcome."""

    def make_reference(*arguments: Any) -> Reference:
        reference: Reference = runtime.reference(*arguments)
        reference.caller = _RunCalls(reference.caller)
        return reference

    return dataclasses.replace(runtime, clock=_RunClock(), reference=make_reference)


def _start_of_last_commit(outcomes: Sequence[JournalEntry]) -> int:
    """Return the position of the first outcome that the journal's last commit has stored.

    If ``resume()`` has deleted that outcome, return the position of the next outcome. Return 0 if there are no
    outcomes, or if the last commit is also the first, which has stored the run's input.
    """
    index = len(outcomes) - 1
    while index > 0 and outcomes[index].shares_commit and outcomes[index - 1].position == outcomes[index].position - 1:
        index -= 1
    starts_with_input = index < 0 or (outcomes[index].shares_commit and outcomes[index].position == 1)
    return 0 if starts_with_input else outcomes[index].position


@final
class Replay(BaseReplay):
    """One execution of ``run()`` from the top. It is stuck (``fault`` is set), has ended (``ending`` is set), or waits.

    ``steps`` holds the steps and calls that are *open*, that is, have no outcome yet. ``waits`` holds the open sleeps,
    timers, and waits for signals and child runs. ``changed`` has the keys of new steps, and of abandoned steps, which
    the code has stopped awaiting. ``position`` is the number of outcomes delivered so far.

    The base class, in ``core/runs/replay.pxi``, begins steps and delivers results in the common case. This class
    handles all other cases.
    """

    program: Program
    loop: RunLoop
    fault: Fault | None
    """Why the run is stuck, or None."""
    warning: Fault | None
    """A problem in the workflow's code that is logged, but does not make the run stuck."""
    _patches: Patches | None
    _timers: Timers | None
    _cancellation: Cancellation | CleanUp | None
    """Ends the asyncio tasks after a cancel of the run (``Cancellation``), or after the end of ``run()`` (``CleanUp``).

    Its ``advance()`` is called whenever no task can run.
    """
    _settled: asyncio.Future[None] | None
    """After ``run()`` has ended, the future that is resolved when the last unfinished step gets its outcome."""

    steps_max = STEPS_MAX
    _loop_class = RunLoop
    _context_class = RunContext

    # Defaults are on the class, because most runs never change these attributes.
    last_emit = 0, 0
    """The journal position at which ``run()`` last emitted an output item, and how many items it emitted there."""
    left_limit_at: int | None = None
    """The journal position at which the code first called ``leave_limit()``."""
    _last_stored_position = _last_commit_position = -1
    """The position of the journal's last outcome, and that of the first outcome that was stored in the same commit.

    Both are -1 if this replay did not start from a stored journal.
    """
    _open_steps: frozenset[str] = frozenset()
    """The keys of the steps and calls that have a stored entry, but no outcome."""
    _replayed_up_to = -1
    """The journal position up to which an earlier execution of ``run()`` is known to have acted on the outcomes."""
    _bug: Fault | None = None
    """The same object as ``fault`` if the run is stuck because of an exception that ``run()`` has raised.

    While this is set, a cancel may end the stuck run. It is reset to None if the journal shows that an earlier version
    of the code got past the exception. That version may have registered compensations that this replay would not run.
    """
    _unloaded_tasks: Sequence[asyncio.Task[Any]] = ()
    """The asyncio tasks that ``_end_tasks()`` found at its start, without those created later by their clean-up."""
    _late_cancel: Error | None = None
    """The error for a cancel of the run that arrived after ``run()`` had ended, while other tasks were cleaning up."""
    _executions: Executions | None = None
    """The children of ``execute()``. None until the code first calls that."""
    _postponed_cancel: errors.Canceled | None = None
    """The run's ``Canceled`` error, held back so that ``run()`` first gets the result of a committed transaction."""

    @cached_property
    def _subscriptions(self) -> dict[str, str]:
        """For each child run, the key of the step that has subscribed to its outcome."""
        return {}

    @property
    def _children(self) -> Children:  # not cached, because that would create a reference cycle
        steps = StepMaker(self.line, self._number, self._await, self._wait, self._note_end_of_child)
        return Children(self.program.name, self.id, self._record, steps, self._subscriptions)

    def _note_end_of_child(self, key: str) -> None:
        if self._executions is not None:
            self._executions.note_end(key)

    def _load_patches(self) -> Patches:
        """Return the state of ``patched()``, which is created on first use."""
        if self._patches is None:
            self._patches = Patches(self.loop, self._record)
        return self._patches

    # Called by the state machine

    def can_cancel_bug(self) -> bool:
        """Return whether a cancel can end this stuck run, by running its compensations.

        That is so if ``run()`` has raised an unexpected exception (a bug), and the run has not been canceled yet.
        """
        return self.fault is not None and self.fault is self._bug and not self.is_canceled

    @property
    def is_replaying(self) -> bool:
        """Whether the executing code has run before. Also true while the replay is being removed from memory."""
        return self.position <= self._replayed_up_to or self.is_unloaded

    @property
    def ends_without_clean_up(self) -> bool:
        """See ``old_rules.py``."""
        return old_rules.ends_without_clean_up(self._record)

    def take_patches(self) -> dict[str, Any]:
        """Return the ``RunRecord`` fields that store what ``patched()`` has returned.

        The caller must commit them before the next step starts.
        """
        return self._load_patches().take_record_fields()

    def cancel_entry(self, now: float) -> JournalEntry:
        """Return the journal entry to store for a pending cancel.

        If the run is stuck because ``run()`` has raised, the entry's value records how far ``run()`` got; see
        :class:`CanceledBug`.
        """
        entry = JournalEntry("cancel", "cancel", now, ended=now, cancels_tasks=True)
        if self.can_cancel_bug():
            entry.value = msgspec.msgpack.encode(self._describe_progress())
        return entry

    def replay(self, input: JournalEntry, entries: Mapping[str, JournalEntry], *, seen: int = -1) -> Iterator[str]:
        """Start ``run()``, and deliver the stored outcomes.

        This generator pauses at intervals, so that the caller can do other work. It also pauses before each entry whose
        value is not loaded, so that the caller can read the value. Each time, it yields the key of the next entry.

        ``seen`` is a journal position that an earlier execution of the code is known to have reached. ``is_replaying``
        is true up to that position, or further if the journal shows that the code got further.
        """
        items = sorted(entries.items(), key=lambda item: item[1].position)
        open_count = bisect.bisect_left(items, 1, key=lambda item: item[1].position)
        outcomes = items[open_count:]
        self._last_stored_position = outcomes[-1][1].position if outcomes else 0
        self._last_commit_position = _start_of_last_commit([entry for _, entry in outcomes])
        repair = self._record.repairs[-1] if self._record.repairs else None
        if repair is not None and (repair.status != "stuck" or repair.from_step is not None):
            seen = max(seen, repair.position - 2)  # resume() has gone back to the outcome after this one
        self._replayed_up_to = min(
            max(self._last_commit_position - 1, self._record.passed, seen), self._last_stored_position
        )
        self._open_steps = frozenset(key for key, entry in items[:open_count] if entry.kind in ("step", "call", "read"))
        self.begin(input)
        # If run() raises an unexpected exception (a bug), the journal may have more outcomes: those of the steps that
        # were still running, and then a cancel. If no version of the code has acted on those outcomes, deliver them
        # despite the bug. If an earlier version has, it may have registered compensations that this replay lacks. Then
        # stop the replay, and clear _bug so that a cancel cannot end the run without those compensations.
        has_old_cancel = "cancel" in entries and old_rules.cancels_only_awaits(entries["cancel"])
        acted_on = -1 if "cancel" in entries and not has_old_cancel else self._record.passed
        next_index = 0
        while next_index < len(outcomes):
            key, entry = outcomes[next_index]
            is_unseen = entry.position > acted_on and not (has_old_cancel and entry.kind == "cancel")
            if self.fault is not None and not (self.can_cancel_bug() and is_unseen):
                self._bug = None
                return
            yield key
            next_index = self._deliver_many(outcomes, next_index, OUTCOMES_PER_PASS)
            if len(self.new_waits) > len(self.waits):
                # Drop the waits that have ended. Otherwise the list would keep their results in memory.
                self.new_waits = [step for step in self.new_waits if self.waits.get(step.key) is step]
        for key, entry in items[:open_count]:
            if entry.kind == "call" or entry.mark is not None:
                # This call or SQL transaction has no outcome, but may have taken effect. The code must still await it,
                # so that the worker can find out what happened.
                step = self._find_matching_step(key, entry)
                if (
                    step is not None
                    and entry.mark is not None
                    and (reason := describe_different_database(step, entry.mark[0]))
                ):
                    self._bug, self.fault = None, Fault(reason, step.line)
            elif entry.kind == "step" and key not in self.steps:
                # An earlier version of the code began this step, but this replay has not. If this replay is stuck at a
                # bug, that version got further, and may have registered a compensation that a cancel would now skip. So
                # clear _bug: the run then stays stuck even if it is canceled.
                self._bug = None
        if self._record.ended is None and self._patches and (reason := self._patches.describe_missing_patch(entries)):
            self._bug = None
            self.refuse(reason, self._find_waiting_line())

    def _deliver_any(self, key: str, entry: JournalEntry) -> bool:
        """Deliver an outcome of any kind, and return whether the code may continue.

        If the run is stuck because ``run()`` has raised, only remove the step from ``steps`` or ``waits``, and do not
        wake the code.
        """
        if entry.kind == "cancel":
            self._cancel(entry)
        elif entry.shares_commit and entry.kind in WAITS and key not in self.waits:
            pass  # an earlier outcome in the same commit has made the code stop waiting for this one
        elif (step := self._find_matching_step(key, entry)) is not None:
            del (self.steps if key in self.steps else self.waits)[key]
            if self._executions is not None:
                self._executions.note_call(key, entry)
            if self.fault is not None:
                return False
            if self._timers is not None and self._timers.fire(key):
                self._begun += 1
                self._check_step_count(step)
                self._load_patches().finish_anchors_at(key)
            # If the code has stopped awaiting the step, its future is done, so skip it. The exception is a step to
            # which _await_transaction() has given a new future.
            elif not (step.is_abandoned and step.future.done()):
                self._resolve(step, entry)
            if self._settled is not None and not self.steps:
                self._settled.set_result(None)
                self._settled = None
        return True

    def _check_tasks(self) -> None:
        """Advance ``_cancellation``, log failed asyncio tasks, and detect a deadlock. Called when no task can run."""
        loop = self.loop
        if self._cancellation is not None and (self.fault is None or self.ends_without_clean_up):
            self._cancellation.advance()
        if loop.failed:
            report_unawaited(self.program, self.id, loop, is_silent=self.is_replaying)
        if not (self.steps or self.waits or self.ending):
            self.refuse(
                "run() waits for something that is not a step, and would never continue: move that into a @q.step, or "
                "wait for a q.Signal",
                self._find_waiting_line(),
            )

    def _find_matching_step(self, key: str, entry: JournalEntry) -> Step | None:
        """Return the open step that a journal entry belongs to. If none matches, make the run stuck and return None.

        Also return None if the run is already stuck, unless the cause is an exception that ``run()`` has raised.
        """
        step = self.steps.get(key) or self.waits.get(key)
        if step is None:
            other = next(iter((*self.steps.values(), *self.waits.values())), None)
            line = self.program.first_line if other is None else other.line
            self.refuse(describe_different_step(entry, entry.position or self.position + 1, other), line)
        elif not (step.scalars is not None and step.arguments == entry.arguments) and step.digest != entry.digest:
            difference = self.program.arguments_difference(step.method, step.arguments, step.digest, entry, step.shape)
            if difference is not None:
                self.refuse_arguments(step, difference)
                step = None
        if step is None:
            self._bug = None
        return step if self.fault is self._bug else None

    def refuse_arguments(self, step: Step, difference: str = "") -> None:
        """Make the run stuck, because a step's arguments differ from those in the journal."""
        self.refuse(describe_different_arguments(step, difference), step.line)

    def _resolve(self, step: Step, entry: JournalEntry) -> None:
        """Pass a journal entry's result or error to the code that awaits ``step``."""
        if entry.error is None:
            self._set_result(step, entry.value)
            return
        error = restore_error(entry.error, self.program.extensions.exceptions)
        if type(error) is CallFailed:
            self.refuse(f"{step.name} raised {error.type}, which is not declared: add it with @app.error", step.line)
        elif step.kind == "child" and entry.until is not None:
            step.future.set_exception(_ResultTimeout(str(error)))
        elif isinstance(error, errors.Canceled) and old_rules.has_catchable_cancel(self._record):
            step.future.set_exception(old_rules.ChildCancel(str(error)))
        else:
            step.future.set_exception(error)

    def _refuse_outcome(self, step: Step, problem: QuorateError) -> None:
        """Make the run stuck, because a step's stored outcome cannot be decoded."""
        self.refuse(f"the stored outcome of {step.name} cannot be read: {problem}", step.line)

    def _cancel(self, entry: JournalEntry) -> None:
        """Deliver the journal entry that cancels the run."""
        text = f"{self.program.name} {self.id!r} was canceled"
        if self._record.deadline is not None and entry.started >= self._record.deadline:
            text += " because its deadline has passed"
        if entry.value:
            self._cancel_run_stuck_at_bug(msgspec.msgpack.decode(entry.value, type=CanceledBug), text)
        elif not old_rules.cancels_only_awaits(entry) and self.can_cancel_bug():
            self._cancel_run_stuck_at_bug(self._describe_progress(), text)
        elif isinstance(self._cancellation, CleanUp) and self.fault is None:
            self.is_ending, self._late_cancel = True, Error("Canceled", text)
        elif self.is_ending or self.fault is not None:
            return
        elif not old_rules.cancels_only_awaits(entry):
            self._restart = None  # the cancel overrides a restart whose clean-up is still under way
            if self._executions is not None:
                self._executions.cancel_all()
            cls = old_rules.TaskCancel if old_rules.has_catchable_cancel(self._record) else Canceled
            self._cancellation = Cancellation(self.loop, cls, text, self.loop.tasks)
        else:
            waits = [step for step in self.waits.values() if not (self._timers and step.key in self._timers)]
            pending = [step for step in (*self.steps.values(), *waits) if not step.is_abandoned]
            for step in pending:
                self._abandon(step)
            old_rules.cancel_awaits(self.loop.tasks, [step.future for step in pending], text)
        self.is_canceled = self.loop.tracks_clean_up = True

    def _describe_progress(self) -> CanceledBug:
        """Return the number of registered compensations, and the steps and children that have no outcome yet."""
        children = () if self._executions is None else self._executions.open_keys()
        return CanceledBug(len(self._compensations), tuple(self.steps), children)

    def _cancel_run_stuck_at_bug(self, bug: CanceledBug, text: str) -> None:
        """Cancel a run that became stuck because ``run()`` raised an exception: run its compensations, and end it.

        ``bug`` says how far the faulty code got. If the bug has been fixed since, this replay has got further. In that
        case, discard the steps and compensations that it has added beyond that point.
        """
        self.fault = self._bug = self.ending = self._restart = self._settled = None
        warning, fault = self.warning, self._end_tasks()
        self.is_unloaded = self.loop.is_quiet = False
        self.warning, self.fault, self.is_ending = warning, fault, True
        has_children = not bug.children if self._executions is None else self._executions.keep_only(bug.children)
        if len(self._compensations) < bug.compensations or not (has_children and self.steps.keys() >= set(bug.steps)):
            self.refuse(
                "the code does not match the journal: run() lacks steps or compensations that it had when it was "
                "canceled. Deploy code that has them again",
                self.program.first_line,
            )
        for key in self.steps.keys() - set(bug.steps):
            del self.steps[key]
        del self._compensations[bug.compensations :]
        for step in self._compensations:
            step.is_abandoned = False
            # A step's key is its target plus a counter for that target. The prefix gives compensations their own
            # counters, so that their keys do not depend on which steps the fixed code began after the bug.
            step.target = UNDO + step.target
        self._counts.clear()
        self._load_patches().forget_anchors()
        self._start_main(self._end(Ending(error=Error("Canceled", text))))

    def _unload_tasks(self) -> Fault | None:
        """End all asyncio tasks. If some never end, add this replay to ``_leaked_replays``, and return a fault."""
        if (fault := self._end_tasks()) is not None:
            _leaked_replays.append(self)
        return fault

    def _end_tasks(self) -> Fault | None:
        """Cancel all asyncio tasks until they have ended, and let no step begin. Return a fault if they never end."""
        self.is_unloaded = self.loop.is_quiet = True
        self.loop.watchers.clear()
        self._unloaded_tasks = list(self.loop.tasks)
        for _ in range(UNLOAD_ROUNDS_MAX):
            if not self.loop.tasks:
                self._unloaded_tasks = []
                return None
            for task in list(self.loop.tasks):
                task.cancel()
            self.loop.drain()
        reason = "run() catches BaseException or CancelledError in a loop, so it cannot be unloaded: raise it again"
        return Fault(reason, self._find_waiting_line())

    def _find_waiting_line(self) -> str:
        return find_waiting_line(self.program, self.loop.tasks)

    # Executing run()

    async def _run(self, data: bytes) -> None:
        program, instance = self.program, self.instance
        try:
            input = program.decode(data, program.input_type, "the input", old_rules.accepts_lossy_values(self._record))
            instance.__init__()
            result = await (instance.run(input) if program.takes_input else instance.run())
            if self.is_unloaded:
                self._warn_of_ignored_unload(program.first_line)
                return
            if self._postponed_cancel is not None and is_cancel_pending(self._main):
                raise self._postponed_cancel
            ending = Ending(b"" if self._restart else program.encode(result, program.result_type, "the result"))
        except BaseException as raised:
            if self.is_unloaded:
                return
            error = raised
            if isinstance(self._cancellation, Cancellation) and self._restart is None:
                error = self._cancellation.convert(raised)
            ending = Ending(error=to_stored_error(error, program.extensions.exceptions))
            if ending.error is None and self._restart is None:
                if self.fault is None:
                    self.fault = self._bug = describe_bug(program, raised, "run()")
                    if self._executions is not None:
                        self._executions.withdraw_cancels()
                return
        await self._end(ending)

    async def _end(self, ending: Ending) -> None:
        """End the other asyncio tasks, open steps and children, compensate after an error, and set ``ending``."""
        has_returned = ending.error is None and self._restart is None
        # A cancel is "missed" if it has been requested, but run() has returned before the cancel was delivered.
        has_missed_cancel = (
            has_returned and self.must_not_complete is not None and not self._has_passed_this_point()
            and self.must_not_complete()
        )  # fmt: skip
        self.is_ending = True
        if self.is_canceled and (ending.error is None or self._restart is not None):
            self._warn_of_ignored_cancel("restarts" if self._restart else "returns", self.program.first_line)
        if is_cancel_pending(self._main):
            # If a canceled TaskGroup raises some other error instead of CancelledError, it cancels its parent task
            # again. Catch that second CancelledError here, so that it does not interrupt the compensations.
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(0)
        if self.ends_without_clean_up:
            if isinstance(self._cancellation, Cancellation):
                await self._cancellation.wait_for_clean_up()
        elif len(self.loop.tasks) > 1:
            # The state machine stores a pending cancel only while is_ending is false. So after a missed cancel, clear
            # is_ending to have the cancel stored before the clean-up goes on. If it were stored later, a replay could
            # not tell it from a cancel that arrived during the clean-up.
            self.is_ending = not has_missed_cancel
            self._cancellation = CleanUp(
                self.loop, self.steps, self.waits, self._warn_at_line_of, self._refuse_at_line_of
            )
            await self._cancellation.ended
            self.is_ending, self._cancellation = True, None
            if self._late_cancel is not None and ending.error is None:
                ending, self._restart, has_missed_cancel = Ending(error=self._late_cancel), None, False
        self._has_ended_tasks = True
        if len(self.loop.tasks) > 1 or self._timers is not None or self.steps:
            await self._end_tasks_and_steps()
        if has_missed_cancel and self.fault is None:
            # run() has returned, so it has no await left at which the cancel could be raised. Make the run stuck as if
            # run() had raised an exception. The pending cancel then ends the run through _cancel_run_stuck_at_bug().
            self.is_ending = False
            self.fault = self._bug = Fault("run() has returned although it was canceled", self.program.first_line)
            return
        if self._restart is not None:
            ending = Ending(self._restart, is_restart=True)
        if self._executions is not None:
            if ending.error is not None:
                self._executions.cancel_all()
            await self._executions.wait_for_ends()
        for step in reversed(self._compensations) if ending.error is not None else ():
            await self._await(self._number(step))
        self.ending = ending

    def _has_passed_this_point(self) -> bool:
        """Return whether the journal shows that an earlier execution got past the current point in the code."""
        if self.position < self._last_commit_position or self.position <= self._record.passed:
            return True
        # If the journal has an open step that this replay has not begun, an earlier execution got further.
        return self.position <= self._last_stored_position and not self.steps.keys() >= self._open_steps

    async def _end_tasks_and_steps(self) -> None:
        """End the other asyncio tasks, and wait until each step that has begun has an outcome."""
        while others := [task for task in self.loop.tasks if task is not self._main]:
            for task in others:
                task.cancel()
            await asyncio.wait(others)
        if self._timers is not None:
            self._timers.cancel_all()
        if self.steps:
            self._settled = self.loop.create_future()
            await self._settled

    # Called by the workflow's code

    def line(self) -> str:
        """Return the line of the user's code that is running."""
        return self.program.line_at(sys._getframe(), self.loop.outer_frame)

    def refuse(self, reason: str, line: str = "", *, is_logged: bool = False) -> None:
        """Make the run stuck. From now on no step begins."""
        if self.fault is None and not self.is_unloaded:
            self.fault = Fault(shorten(reason), line or self.line() or self._find_waiting_line(), is_logged=is_logged)

    def stop(self, reason: str) -> NoReturn:
        """Make the run stuck, and interrupt its code by raising CancelledError.

        This is for synchronous functions such as ``on_failure()``. A coroutine calls :meth:`refuse` instead, and then
        waits forever.
        """
        self.refuse(reason)
        raise asyncio.CancelledError(reason)

    async def _refuse_call(self) -> None:
        """Make the run stuck and wait forever, because ``run()`` has made a request that cannot become a step."""
        self.refuse(
            "run() uses a stream, a broadcast, a search, a limit, or a reference that was made outside of it: move "
            "that into a @q.step, or call at() inside run()"
        )
        await self.loop.create_future()

    def _warn_of_ignored_unload(self, line: str) -> None:
        reason = "run() catches BaseException or CancelledError, and continues while it is unloaded: raise it again"
        self.warning = self.warning or Fault(reason, line)

    def _warn_of_ignored_cancel(self, action: str, line: str) -> None:
        reason = f"run() has caught q.Canceled and {action}: raise it again to end the run as canceled"
        self.warning = self.warning or Fault(reason, line)

    def _warn_at_line_of(self, reason: str, task: RunTask) -> None:
        self.warning = Fault(reason, self._line_of(task))

    def _refuse_at_line_of(self, reason: str, task: RunTask) -> None:
        self.refuse(reason, self._line_of(task))

    def _line_of(self, task: RunTask) -> str:
        # Fall back to the task that created this one, because a task such as the one in gather(self.go.wait()) has no
        # line of user code.
        creator = [task.creator] if isinstance(task.creator, RunTask) else []
        return find_waiting_line(self.program, [task, *creator])

    def _prepare(
        self, kind: Kind, name: str, method: Method, arguments: tuple[Any, ...], named: dict[str, Any]
    ) -> Step:
        """Build a step with its encoded arguments. Make the run stuck if they cannot be encoded and decoded."""
        step = Step(kind, name, self.line(), None)
        step.method = method = method.with_old_rules if old_rules.accepts_lossy_values(self._record) else method
        try:
            step.arguments = method.encode_arguments(arguments, named)
            method.decode_arguments(step.arguments)
            step.digest, step.shape = self.program.describe(method, arguments, named)
        except QuorateError as error:
            self.refuse(str(error), step.line)
        return step

    def _prepare_call(self, reference: Reference, method: Method, arguments: Any, named: Any) -> Step:
        name = f"{reference!r}.{method.name}"
        if reason := why_not_a_step(self.program, reference, method):
            self.refuse(reason)
        step = self._prepare("read" if method.is_read else "call", name, method, arguments, named)
        step.reference, step.target = reference, f"{method.path}@{address_of(reference)}"
        return step

    def call(
        self, reference: Reference, method: Method, arguments: Any, named: Any, options: StartOptions | None = None
    ) -> Coroutine[Any, Any, Any]:
        """Return the coroutine for a call of a component or of another run.

        If the call starts a run, ``options`` has the options that were passed to ``start()``.
        """
        step = self._number(self._prepare_call(reference, method, arguments, named))
        if method.name == "start" and is_workflow(reference):
            return self._children.start(step, options)
        return self._await(step)

    def execute(
        self, reference: Reference, input: Any, options: StartOptions | None, seconds: float | None,
        decode: Callable[[bytes], Any],
    ) -> Coroutine[Any, Any, Any]:  # fmt: skip
        """Return the coroutine that starts another run, and waits for its outcome."""
        start = self._number(self._prepare_call(reference, reference.definition.methods["start"], (input,), {}))
        follow, result = self._children.follow(start, options), self.result(reference, seconds, decode)
        if old_rules.detaches_children(self._record):
            return await_in_order(follow, result)
        self._executions = self._executions or Executions(self, self._record.incarnation)
        return self._executions.execute(start, follow, result)

    def result(self, reference: Reference, seconds: float | None, decode: Callable[[bytes], Any]) -> Any:
        """Return the coroutine that waits for the outcome of another run."""
        return self._children.result(reference, seconds, decode)

    def sleep(self, seconds: float) -> Coroutine[Any, Any, Any]:
        """Return the coroutine that sleeps for ``seconds``."""
        return self._wait(self._number(Step("sleep", "sleep", self.line(), lambda _: None)), seconds)

    def signal(self, name: str, type: Any, seconds: float | None) -> Coroutine[Any, Any, Any]:
        """Return the coroutine that waits for a signal."""
        program = self.program
        if name not in program.signals:
            self.refuse(f"{name!r} is not a signal of {program.name}: declare it in the class")
        is_old = old_rules.accepts_lossy_values(self._record)
        step = Step(
            "signal", f"signal {name}", self.line(), lambda data: program.decode(data, type, "the signal", is_old)
        )
        step.source = name
        return self._wait(self._number(step), seconds)

    async def _wait(self, step: Step, seconds: float | None) -> Any:
        step.until = None if seconds is None else self.loop.now + seconds
        if self._has_ended_tasks:
            self.refuse(_WAITS_AFTER_END, step.line)
        if len(self.loop.tasks) > 1 and isinstance(task := asyncio.current_task(self.loop), RunTask):
            task.wait = step
        return await self._await(step)

    def _start_timer(self, when: float, callback: Any, arguments: tuple[Any, ...], context: Any) -> asyncio.TimerHandle:
        timers = self._timers = self._timers or Timers(self.loop, self.waits)
        handle, step = timers.create(self.position, self.line(), when, callback, arguments, context)
        task = None if self.is_unloaded else asyncio.current_task(self.loop)
        # A task must not wait again after a cancel or the end of run(). But its clean-up code may use a timeout.
        if task is not None and not self.loop.is_cleaning_up():
            if self._has_ended_tasks:
                self.refuse(_WAITS_AFTER_END, step.line)
            elif self.is_canceled and not self.is_ending:
                self._warn_of_ignored_cancel("waits again", step.line)
        if self.fault is None and not self.is_unloaded:
            timers.start(handle, step, task)
            self.new_waits.append(step)
            if self._patches is not None and self._patches.is_watching:
                self._patches.note_step_begun(step)
        return handle

    def _check_step_count(self, step: Step) -> None:
        if self._begun > self.steps_max and not step.is_compensation:
            self.refuse(f"a run has at most {self.steps_max:,} steps: call self.restart() before that", step.line)

    async def _await(self, step: Step) -> Any:
        if self._executions is not None and self._executions.ending and step.kind not in WAITS:
            await self._executions.hold_step()
        try:
            return await self._begin(step)
        except asyncio.CancelledError as cancel:
            self._abandon(step)
            is_transaction = step.kind == "step" and step.policy.transaction is not None and step.key in self.steps
            must_wait = isinstance(cancel, errors.Canceled) or not old_rules.leaves_transactions(self._record)
            if is_transaction and must_wait and not self.is_unloaded:
                return await self._await_transaction(step, cancel)
            raise

    async def _await_transaction(self, step: Step, cancel: asyncio.CancelledError) -> Any:
        """Postpone a task's cancel until it is known whether a step's SQL transaction has committed.

        If it has committed, return the step's result, and let the next await raise the cancel. Otherwise raise the
        cancel now.
        """
        count = task.cancelling() if (task := asyncio.current_task(self.loop)) else 0
        if old_rules.leaves_transactions(self._record):
            result = await old_rules.await_until_next_cancel(self.loop, step, cancel)
        else:
            result, cancel = await await_despite_cancels(
                self.loop, step, cancel, lambda: step.key in self.steps and not self.is_unloaded
            )
        if not isinstance(cancel, errors.Canceled):
            cancel_at_next_await(self.loop, cancel, count, self._has_left_run)
        else:
            self._postponed_cancel = cancel
            repeat_cancel(self.loop, cancel)
        return result

    def _has_left_run(self, task: asyncio.Task[Any]) -> bool:
        """Return whether a task is the main one, and has finished the code of ``run()``."""
        return task is self._main and (self.is_ending or isinstance(self._cancellation, CleanUp))

    def _may_begin(self, step: Step) -> bool:
        """Return whether a step may begin. Make the run stuck if the step breaks a rule."""
        self._check_step_count(step)
        if not self.loop.is_draining:
            self.refuse(f"{step.name} is awaited outside of run(): await it there", step.line)
        if self.fault is not None or self.is_unloaded:
            if self.fault is None and asyncio.current_task() in self._unloaded_tasks and not self.loop.is_cleaning_up():
                self._warn_of_ignored_unload(step.line)
            return False
        if self.is_canceled:
            self._begin_after_cancel(step)
        if self._patches is not None and self._patches.is_watching:
            self._patches.note_step_begun(step)
        return True

    def _begin_after_cancel(self, step: Step) -> None:
        """Handle a step that begins after the run was canceled: track it as clean-up, or warn of an ignored cancel."""
        if self._postponed_cancel is not None and is_cancel_pending(asyncio.current_task(self.loop)):
            return
        is_cleaning_up = self.loop.is_cleaning_up()
        if step.kind in WAITS:
            may_wait = self._cancellation is None or (not self.ends_without_clean_up and step.until is not None)
            is_execution = self._executions is not None and self._executions.has_started(step.source)
            if not (self.is_ending or (is_cleaning_up and (may_wait or is_execution))):
                self._warn_of_ignored_cancel("waits again", step.line)
        elif is_cleaning_up and isinstance(self._cancellation, Cancellation):
            self._cancellation.add_clean_up(step.future)
        elif not (is_cleaning_up or self.is_ending):
            self._warn_of_ignored_cancel(f"goes on with {step.name}", step.line)

    def _abandon(self, step: Step) -> None:
        """Note that the code no longer awaits a step.

        A wait is removed at once. Any other step stays open until the state machine delivers its outcome.
        """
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
                "calling it, as in self.on_failure(self.refund, cents). For a task or a workflow, pass its start"
            )
        if len(self._compensations) >= self.steps_max:
            self.stop(f"a run has at most {self.steps_max:,} compensations: call self.restart() before that")
        step.is_compensation = True
        self._compensations.append(step)

    def patched(self, name: str) -> bool:
        """See :meth:`Workflow.patched`."""
        patches = self._load_patches()
        if name not in patches.answers:
            if not isinstance(name, str) or len(name) > 100 or len(patches.answers) >= PATCHES_MAX:
                self.stop(f"invalid patch {name!r}: use up to {PATCHES_MAX} names of at most 100 characters")
            # When a run takes the new branch, the patch's name is stored before any later step starts. This run's
            # record lacks the name. So if an earlier execution got past this point, it took the old branch.
            #
            # Right after the last stored outcome, the journal cannot show whether an earlier execution got this far:
            # old code may have passed this point without storing anything. In that case, take the new branch only if
            # all code that has executed this run had the patch.
            is_new = not self._has_passed_this_point() and (
                self.position > self._last_stored_position or name in self._record.known_patches
            )
            if self.is_unloaded:
                return is_new
            patches.decide(name, is_new, self.position)
        return patches.answers[name] if self.is_unloaded else patches.ask(name)

    def restart(self, input: Any) -> NoReturn:
        """See :meth:`Workflow.restart`.

        If a cancel was postponed by :meth:`_await_transaction` and is still pending, the run does not restart.
        """
        has_cancel = self._postponed_cancel is not None and is_cancel_pending(asyncio.current_task(self.loop))
        if not (self.is_ending or self.is_unloaded or self._restart or has_cancel):
            if not self.position:
                self.stop("run() restarts before its first step, and so would never end: await a step or a wait first")
            try:
                self._restart = self.program.encode(input, self.program.input_type, "the input", strictness="whole")
            except QuorateError as error:
                self.stop(str(error))
            task = asyncio.current_task()
            if task is not self._main and isinstance(task, RunTask) and not self.ends_without_clean_up:
                # When run() ends, CleanUp cancels each asyncio task that is not cleaning up after a cancel. Count the
                # CancelledError below as this task's cancel, so that its clean-up is not interrupted.
                task.cancels, task.is_ending = task.cancels + 1, True
                cancel_except([self._main], {task})
            elif task is not self._main:
                self._main.cancel()
        raise asyncio.CancelledError("the run restarts")
