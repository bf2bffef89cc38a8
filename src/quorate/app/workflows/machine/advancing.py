"""What a run does next on its own, in each phase. It advances until it awaits a commit, an action or an attempt."""

from __future__ import annotations

from math import inf
from typing import Final

from quorate.app.core.records.runs import JournalEntry
from quorate.app.workflows.journal.kept import reuse
from quorate.app.workflows.machine import repairing
from quorate.app.workflows.machine.commits import is_cancel_due, must_leave_limit, set_position, store_results
from quorate.app.workflows.machine.decision import DeliverReminder, Detach, StartAttempt, StoreItems, Warn
from quorate.app.workflows.machine.run import ASK_FOR_TURN, RunState, phase_of
from quorate.app.workflows.machine.steps import OpenStep, OpenSteps
from quorate.app.workflows.machine.waits import Waits
from quorate.app.workflows.replay.replay import Replay, Step

__all__ = ["advance", "is_code_behind", "leave", "waits_of"]

ENTRIES_TO_END_RUN: Final = 3
"""To also end the run, a commit needs room for this many entries besides the last step's outcome."""


def advance(run: RunState) -> None:
    """Do the next thing that the run's phase calls for, unless the run awaits a commit or an action."""
    run.alarm = inf
    if run.awaits is not None:
        return
    if run.phase == "running":
        _run(run)
    elif run.phase in ("resuming", "retrying"):
        _resume(run)
    elif run.phase == "resting":
        _rest(run)
    elif run.phase == "repairing":
        repairing.advance_repair(run)
    elif run.phase in ("settling", "reopening"):
        _settle(run)
    elif run.phase == "closing":
        _close(run)
    if run.commit is not None:
        run.awaits = run.commit


def waits_of(run: RunState) -> Waits:
    """Return the waits of the loaded code, and create their index on first use."""
    if run.waits is None:
        assert run.code is not None, "the run is loaded"
        run.waits = Waits(run.code, run.shown)
    return run.waits


def leave(run: RunState, error: BaseException | None = None, *, is_retried: bool = False) -> None:
    """Unload the run, and move it to the phase that its record implies.

    If the run has work left, its reminder is delivered, which loads it again.
    """
    record = run.record
    is_parked = run.phase == "resting" and run.steps.queued
    is_at_rest = record.is_waiting or record.status != "running" or is_parked
    if (error is not None or not is_at_rest) and not is_retried:
        run.actions.append(DeliverReminder(error))
    run.phase = "closed" if run.phase == "closing" else phase_of(record)
    run.permits = frozenset(open.key for open in run.steps.in_state("queued")) if is_parked else ()
    run.steps, run.alarm = OpenSteps(), inf
    run.unload()


# Phases in which the code runs


def _resume(run: RunState) -> None:
    """Ask for a commit before any attempt starts, so that no step is repeated while the store refuses writes."""
    code = run.code
    assert code is not None, "the run is loaded"
    if code.emitted and code.fault is None:
        _store_items(run, code)
    else:
        run.wait_for(ASK_FOR_TURN)


def _store_items(run: RunState, code: Replay) -> None:
    """Store the items that ``run`` has emitted. This is safe because the code has seen only durable outcomes.

    Callers skip this if the code has hit a bug, because the corrected code may emit other items.
    """
    items, code.emitted = code.emitted, []
    run.wait_for(StoreItems(items))


def _run(run: RunState) -> None:
    code, steps = run.code, run.steps
    assert code is not None, "the run is loaded"
    if code.emitted and code.fault is None:
        _store_items(run, code)
    elif code.fault is not None or code.has_new_patches():
        run.wait_for(ASK_FOR_TURN)
    elif run.world.replays_always and run.position > run.loaded_position and not (steps.running or steps.finished):
        run.load()
    elif code.ending is not None or is_cancel_due(run, code) or must_leave_limit(run, code):
        run.wait_for(ASK_FOR_TURN)
    else:
        if code.changed or steps.paused:
            steps.find_due(code, run.now, run.actions)
        if steps.due and not run.world.is_stopping:
            _start_attempts(run, code)
        _store_or_wait(run, code)


def _start_attempts(run: RunState, code: Replay) -> None:
    steps = run.steps
    open: OpenStep
    for open in steps.due:
        step = open.step
        assert step is not None, "only the code makes a step due"
        if steps.kept:
            _reuse_outcome(run, open, step)
        open.state = "running"
        run.actions.append(StartAttempt(step, code, open.entry, open.is_inherited))
    steps.running += len(steps.due)
    steps.due = []


def _reuse_outcome(run: RunState, open: OpenStep, step: Step) -> None:
    """Copy an outcome that a repair has kept, if any, into the step's entry. The attempt then runs no code."""
    entry = open.entry = open.entry or JournalEntry(step.kind, step.name, run.now, generation=run.record.generation)
    entry.digest = step.digest
    reuse(run.steps.kept, step, entry)


def _store_or_wait(run: RunState, code: Replay) -> None:
    steps = run.steps
    waits = waits_of(run) if code.waits or code.new_waits else None
    finished = steps.finished
    if (waits is not None and waits.has_event(run.record, run.now)) or not steps.has_work():
        run.wait_for(ASK_FOR_TURN)
    elif not finished:
        if waits is not None or steps.paused:
            run.alarm = min(inf if waits is None else waits.next_time, steps.next_time)
    elif len(finished) > 1 or finished[0].entry.ended is None:
        run.wait_for(ASK_FOR_TURN)
    elif waits is None and len(code.steps) == 1 and _may_deliver_early(run, finished[0]):
        _deliver_early(run, code, finished[0])
    else:
        store_results(run)


def _may_deliver_early(run: RunState, open: OpenStep) -> bool:
    """Return whether the code may get a step's outcome before that outcome is durable.

    If the code then kills the worker, the next owner inherits the step. An inherited step's outcome is stored first.
    """
    return not (open.is_inherited or open.runner is not None or run.program.outputs or run.world.replays_always)


def _deliver_early(run: RunState, code: Replay, open: OpenStep) -> None:
    """Deliver the only open step's outcome before it is committed, so that the run's end can share that commit.

    This has no visible effect yet: no attempt starts while the run awaits a commit, and log records are held back.
    """
    entry = open.entry
    set_position(run, entry)
    code.held = []
    code.deliver(open.key, entry)
    ending = code.ending
    has_room = (
        ending is not None and run.entries_max > ENTRIES_TO_END_RUN and entry.size + ending.size < run.value_max // 4
    )
    if ending is not None and has_room and not ending.is_restart:
        run.wait_for(ASK_FOR_TURN)
    else:
        store_results(run)


def _rest(run: RunState) -> None:
    code = run.code
    assert code is not None, "the run is loaded"
    if run.steps.has_work():  # a step has received its permit in the meantime
        run.phase = "resuming"
        _resume(run)
    elif run.now < run.rests_until:
        run.alarm = run.rests_until
    elif (fault := code.unload()) is None:
        if code.warning is not None:
            run.actions.append(Warn(code.warning))
        run.code = run.waits = None
        leave(run)
    else:
        code.fault, run.phase = fault, "resuming"
        _resume(run)


# Phases in which no code runs


def is_code_behind(run: RunState) -> bool:
    """Return whether the code has yet to act on the last stored outcome, or has failed to do so."""
    return run.code is None or run.steps_done != run.position


def _settle(run: RunState) -> None:
    """Store the results of the remaining attempts as they end. Then load the run again, or leave it unloaded."""
    steps = run.steps
    if steps.finished:
        store_results(run, is_code_behind=is_code_behind(run))
    elif steps.running:
        pass
    elif run.phase == "reopening":
        run.load()
    else:
        leave(run)


def _close(run: RunState) -> None:
    """Store or hand over the attempts of a run whose key is being deactivated.

    A pending cancel is stored before their outcomes. Otherwise it would come too late, because the next owner replays
    all stored outcomes before it looks for a cancel in the record.
    """
    steps, code = run.steps, run.code
    if steps.finished and code is not None and code.fault is None and is_cancel_due(run, code):
        run.wait_for(ASK_FOR_TURN)
        return
    if steps.running and not steps.finished:
        run.actions.append(Detach())
    _settle(run)
