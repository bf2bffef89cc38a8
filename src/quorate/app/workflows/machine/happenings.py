"""How a run handles each happening (see ``events.py``) in each phase. It then advances as ``advancing.py`` says.

An event that reports the end of a commit or an action refers to it. The event is ignored unless the run still awaits
that commit or action.
"""

from __future__ import annotations

from typing import Final

from quorate.app.core.records.runs import JournalEntry
from quorate.app.stats.problems import FailingStep
from quorate.app.workflows.journal.kept import find_kept
from quorate.app.workflows.journal.output_log import TOO_MANY_ITEMS
from quorate.app.workflows.journal.records import CHILD
from quorate.app.workflows.machine import repairing
from quorate.app.workflows.machine.advancing import advance, is_code_behind, leave, waits_of
from quorate.app.workflows.machine.commits import commit_turn, drop_steps, is_cancel_due, store_cancel
from quorate.app.workflows.machine.decision import ForgetAttempt, LoadCode, ReadJournal, ReleaseLogs, RemoveMark, Unload
from quorate.app.workflows.machine.events import (
    Abort,
    AttemptResult,
    AttemptsEnded,
    Close,
    CloseOverdue,
    Committed,
    Detached,
    ItemsStored,
    JournalRead,
    Loaded,
    PermitsChanged,
    Tick,
    Turn,
)
from quorate.app.workflows.machine.run import (
    ACTIVE,
    ASK_FOR_TURN,
    LOADED,
    QUEUED,
    SCHEDULE_TICK,
    TERMINAL,
    Phase,
    RunState,
    ignore,
    on,
)
from quorate.app.workflows.machine.steps import OpenStep, OpenSteps
from quorate.app.workflows.replay.replay import Replay

__all__: list[str] = []

_IDLE: Final[tuple[Phase, ...]] = ("absent", *QUEUED, "asleep", "stuck", *TERMINAL, "closed")
"""The phases that are not ``ACTIVE``."""


def _active_except(*phases: Phase) -> tuple[Phase, ...]:
    return tuple(phase for phase in ACTIVE if phase not in phases)


# Time, and the key's turn

ignore(Tick, *_IDLE)


@on(Tick, *ACTIVE)
def _advance_on_tick(run: RunState, event: Tick) -> None:
    advance(run)


@on(Turn, *LOADED)
def _use_turn(run: RunState, event: Turn) -> None:
    if run.awaits is ASK_FOR_TURN:
        assert run.code is not None, "the run is loaded"
        if run.code.waits or run.code.new_waits:
            waits_of(run)
        commit_turn(run, run.code, event)
        _end_turn(run)


@on(Turn, "repairing")
def _use_turn_for_repair(run: RunState, event: Turn) -> None:
    if run.awaits is ASK_FOR_TURN:
        repairing.commit_next(run)
        _end_turn(run)


@on(Turn, "closing")
def _use_turn_for_cancel(run: RunState, event: Turn) -> None:
    if run.awaits is ASK_FOR_TURN:
        if run.code is not None and is_cancel_due(run, run.code):
            store_cancel(run, run.code, is_code_behind=is_code_behind(run))
        _end_turn(run)


@on(Turn, *_IDLE, "starting", "loading", "settling", "reopening")
def _skip_turn(run: RunState, event: Turn) -> None:
    """Give the turn back unused: an earlier request has changed the phase, and the run no longer needs the turn."""
    if run.awaits is ASK_FOR_TURN:
        _end_turn(run)


def _end_turn(run: RunState) -> None:
    run.awaits = run.commit
    if run.commit is None:
        run.actions.append(SCHEDULE_TICK)


# Commits


@on(Committed, *ACTIVE, *_IDLE)
def _act_on_commit(run: RunState, event: Committed) -> None:
    """Act on a commit that has become durable. Every effect of an outcome begins here."""
    if run.awaits is not event.commit:
        return
    stored, outcomes, code = run.storing, run.outcomes, run.code
    run.awaits, run.storing, run.outcomes = None, [], []
    open: OpenStep
    for open in stored:
        if open.state == "storing":
            run.steps.by_key.pop(open.key, None)
        if open.runner is not None:
            run.actions.append(ForgetAttempt(open.runner))
            open.runner = None
        if open.entry.mark is not None and open.entry.position and open.entry.error is None:
            run.actions.append(RemoveMark(*open.entry.mark))
    if run.phase == "starting":
        _begin_code(run, outcomes[0][1])
    elif code is not None and code.held is not None:  # the outcome was delivered before its commit
        if code.held:
            run.actions.append(ReleaseLogs(code.held))
        code.held = None
        if run.phase in TERMINAL:
            run.unload()
    elif code is not None and run.phase == "running":
        for key, entry in outcomes:
            if code.fault is None or code.can_cancel_bug():
                code.deliver(key, entry)
    advance(run)


def _begin_code(run: RunState, input: JournalEntry) -> None:
    run.phase, run.position, run.loaded_position = "running", 0, 0
    if run.steps.by_key or run.steps.kept:
        run.steps = OpenSteps()
    code = run.code = run.new_code()
    run.permits = code.steps
    code.begin(input)


@on(ItemsStored, *ACTIVE, *_IDLE)
def _advance_after_items(run: RunState, event: ItemsStored) -> None:
    if run.awaits is event.action:
        run.awaits = None
        if event.excess and run.code is not None:
            run.code.refuse(TOO_MANY_ITEMS, event.excess)
        advance(run)


@on(Abort, *ACTIVE, *_IDLE)
def _abort(run: RunState, event: Abort) -> None:
    """Drop the run's state in memory, because it may now differ from the store. The run will be loaded again."""
    if run.phase in _IDLE and run.awaits is None:
        return
    # Release the detached attempts whose hand-over may not be stored. The next owner repeats their steps.
    for open in run.steps.in_state("finished", "storing"):
        if open.entry.runner is not None and (open.state == "finished" or event.error is not None):
            run.actions.append(ForgetAttempt(open.entry.runner))
    drop_steps(run)
    run.awaits, run.storing, run.outcomes, run.permits = None, [], [], ()
    leave(run, event.error, is_retried=event.is_retried)


# Loading


@on(Loaded, *_IDLE, *_active_except("loading"))
def _discard_code(run: RunState, event: Loaded) -> None:
    run.actions.append(Unload(event.code))


@on(Loaded, "loading")
def _adopt_code(run: RunState, event: Loaded) -> None:
    if run.awaits is not event.action:
        _discard_code(run, event)
        return
    code, entries = event.code, event.entries
    run.awaits, run.code = None, code
    run.phase = "retrying" if run.record.status == "stuck" else "resuming"
    run.position = run.loaded_position = max(entry.position for entry in entries.values())
    _restore_steps(run, code, entries)
    for name, entry in entries.items():
        if name.startswith(CHILD):
            waits_of(run).add_child(name[len(CHILD) :], entry)
    run.permits = code.steps
    # Rebuild the problems from the stored entries. This drops any failure whose commit was lost.
    run.problems = {entry.name: _problem_of(entry) for entry in run.steps.paused.values() if entry.failures}
    run.actions.append(SCHEDULE_TICK)


def _restore_steps(run: RunState, code: Replay, entries: dict[str, JournalEntry]) -> None:
    steps = run.steps
    steps.kept = find_kept(entries)
    for key, entry in entries.items():
        if entry.runner is not None:
            if key not in code.steps:
                code.refuse(f"the code does not reach {entry.name} at {entry.line}, which is running", entry.line)
            run.actions.append(steps.collect(key, code.steps.get(key), entry, False))
    for key, step in code.steps.items():
        if key not in steps.by_key:
            open = steps.by_key[key] = OpenStep(key, "due", step)
            open.is_inherited = run.is_inherited
            if key in entries and not entries[key].position:
                steps.pause(open, entries[key])
            else:
                steps.due.append(open)


ignore(JournalRead, *_IDLE, *_active_except("repairing"))


@on(JournalRead, "repairing")
def _plan_repair(run: RunState, event: JournalRead) -> None:
    if run.awaits is event.action:
        run.awaits = None
        repairing.plan(run, event.entries)
        advance(run)


# Attempts

ignore(AttemptsEnded, *_IDLE, "starting", "loading")  # in these phases, the run has dropped its attempts
ignore(PermitsChanged, *_IDLE, "starting", "loading")


@on(AttemptsEnded, *_active_except("starting", "loading"))
def _note_results(run: RunState, event: AttemptsEnded) -> None:
    result: AttemptResult
    for result in event.results:
        _note_result(run, run.steps.by_key[result.key], result)
    advance(run)


def _note_result(run: RunState, open: OpenStep, result: AttemptResult) -> None:
    steps, entry, fault = run.steps, result.entry, result.fault
    if fault is not None and run.code is not None:
        run.code.refuse(fault.reason, fault.line)
    if result.has_result:
        steps.finish(open, entry)
        if entry.failures:
            _list_problem(run, entry)
        return
    steps.running -= 1
    if fault is None and open.state == "running":  # its worker is gone or stopping, so try the step again
        open.is_inherited, open.runner = result.is_inherited, None
        steps.pause(open, entry)
    else:
        del steps.by_key[open.key]


def _list_problem(run: RunState, entry: JournalEntry) -> None:
    """List a failing step among the worker's problems, or remove it once it has an outcome."""
    problems = {name: problem for name, problem in (run.problems or {}).items() if name != entry.name}
    run.problems = problems if entry.ended is not None else problems | {entry.name: _problem_of(entry)}


def _problem_of(entry: JournalEntry) -> FailingStep:
    return FailingStep(entry.failures[-1].text, entry.attempts + entry.prevented, entry.until)


@on(PermitsChanged, *_active_except("starting", "loading"))
def _note_permits(run: RunState, event: PermitsChanged) -> None:
    steps = run.steps
    steps.expects_grant = event.expects_grant
    for key in event.queued:
        steps.queue(steps.by_key[key])
    for key in event.granted:
        if (open := steps.by_key.get(key)) is not None and open.state == "queued":
            steps.make_due(open)
    advance(run)


# Deactivation, as when the slot moves

ignore(Close, *_IDLE, "closing")
ignore(Detached, *_IDLE, *_active_except("closing"))
ignore(CloseOverdue, *_IDLE, *_active_except("closing"))


@on(Close, *_active_except("closing"))
def _begin_to_close(run: RunState, event: Close) -> None:
    """Stop the attempts that need not finish before the key is deactivated.

    Executing steps continue. Calls continue too, except in a hand-over, where the next owner sends them again at once.
    """
    run.phase, run.permits = "closing", ()
    if run.awaits is ASK_FOR_TURN or isinstance(run.awaits, (LoadCode, ReadJournal)):
        run.awaits = None
    for open in run.steps.in_state("running"):
        if open.key not in event.executing and (event.hands_over or open.kind == "step"):
            run.actions.append(run.steps.stop(open))
    advance(run)


@on(Detached, "closing")
def _store_tokens(run: RunState, event: Detached) -> None:
    for key, entry in event.entries.items():
        run.steps.finish(run.steps.by_key[key], entry)
    advance(run)


@on(CloseOverdue, "closing")
def _stop_attempts(run: RunState, event: CloseOverdue) -> None:
    run.actions += [run.steps.stop(open) for open in run.steps.in_state("running")]
