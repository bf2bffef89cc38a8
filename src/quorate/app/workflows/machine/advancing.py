"""What a run does next on its own, in each phase. It advances until it awaits a commit, an action or an attempt."""

from __future__ import annotations

from math import inf
from typing import Final

from quorate.app.core.records.runs import JournalEntry
from quorate.app.workflows.journal.kept import reuse
from quorate.app.workflows.machine import repairing
from quorate.app.workflows.machine.commits import (
    is_cancel_due,
    must_leave_limit,
    set_position,
    store_results,
)
from quorate.app.workflows.machine.decision import (
    DeliverReminder,
    Detach,
    StartAttempt,
    StoreItems,
    Warn,
)
from quorate.app.workflows.machine.run import ASK_FOR_TURN, RunState, phase_of
from quorate.app.workflows.machine.steps import OpenStep, OpenSteps
from quorate.app.workflows.machine.waits import Waits
from quorate.app.workflows.replay.replay import Replay, Step

__all__ = ["advance", "is_code_behind", "leave", "waits_of"]

ENTRIES_TO_END_RUN: Final = 3
"""The entries that a commit needs for the end of a run, in addition to the outcome of the run's last step."""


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
    """Return the index of the sleeps, signals and children that ``run()`` awaits, and create it on first use."""
    if run.waits is None:
        assert run.replay is not None, "the run is loaded"
        run.waits = Waits(run.replay, run.shown)
    return run.waits


def leave(run: RunState, error: BaseException | None = None, *, is_retried: bool = False) -> None:
    """Unload the run, and move it to the phase that its record implies.

    If the run has work left, or ``error`` is set, have its reminder delivered, which loads the run again. Skip that if
    ``is_retried`` says that the reminder is being retried anyway.
    """
    record = run.record
    awaits_permits = run.phase == "resting" and run.steps.queued
    has_nothing_to_do = record.is_waiting or record.status != "running" or awaits_permits
    if (error is not None or not has_nothing_to_do) and not is_retried:
        run.actions.append(DeliverReminder(error))
    run.phase = "closed" if run.phase == "closing" else phase_of(record)
    run.permits = frozenset(open_step.key for open_step in run.steps.in_state("queued")) if awaits_permits else ()
    run.steps, run.alarm = OpenSteps(), inf
    run.unload()


# Phases in which run() executes


def _resume(run: RunState) -> None:
    """Continue a run that was loaded or woken: ask for a commit before any attempt starts.

    If the store refuses writes, that commit fails and no step runs. Without this test, a step would run again and
    again, because its outcome could never be stored.
    """
    replay = run.replay
    assert replay is not None, "the run is loaded"
    if run.steps.unstored_tokens:
        _store_tokens(run)
    elif replay.emitted and replay.fault is None:
        _store_items(run, replay)
    else:
        run.wait_for(ASK_FOR_TURN)


def _store_tokens(run: RunState) -> None:
    """Commit the entries of the attempts that a former holder has kept, as many as fit."""
    entries, size = run.write().entries, 0
    for key, entry in run.steps.unstored_tokens[: run.entries_max]:
        size += entry.size
        if entries and size > run.value_max:
            break
        entries.append((key, entry, False))
    run.steps.unstored_tokens = run.steps.unstored_tokens[len(entries) :]


def _store_items(run: RunState, replay: Replay) -> None:
    """Store the output items that ``run()`` itself has emitted. The outcomes that led to them are durable.

    Callers skip this if a bug has made the run stuck, because the corrected code may emit different items.
    """
    items, replay.emitted = replay.emitted, []
    run.wait_for(StoreItems(items))


def _run(run: RunState) -> None:
    replay, steps = run.replay, run.steps
    assert replay is not None, "the run is loaded"
    if replay.emitted and replay.fault is None:
        _store_items(run, replay)
    elif replay.fault is not None or replay.has_new_patches():
        run.wait_for(ASK_FOR_TURN)
    elif (
        run.surroundings.replays_always and run.position > run.loaded_position and not (steps.running or steps.finished)
    ):
        run.load()
    elif replay.ending is not None or is_cancel_due(run, replay) or must_leave_limit(run, replay):
        run.wait_for(ASK_FOR_TURN)
    else:
        if replay.changed or steps.paused:
            steps.find_due(replay, run.now, run.actions)
        if steps.due and not run.surroundings.is_stopping:
            _start_attempts(run, replay)
        _store_or_wait(run, replay)


def _start_attempts(run: RunState, replay: Replay) -> None:
    steps = run.steps
    open_step: OpenStep
    for open_step in steps.due:
        step = open_step.step
        assert step is not None, "only the code makes a step due"
        if steps.reusable_outcomes:
            _reuse_outcome(run, open_step, step)
        open_step.state = "running"
        run.actions.append(StartAttempt(step, replay, open_step.entry, open_step.is_inherited))
    steps.running += len(steps.due)
    steps.due = []


def _reuse_outcome(run: RunState, open_step: OpenStep, step: Step) -> None:
    """If the step has a reusable outcome from before a ``resume()``, copy that outcome into the step's entry.

    The attempt then returns the outcome without executing the step.
    """
    entry = open_step.entry = open_step.entry or JournalEntry(
        step.kind, step.name, run.now, generation=run.record.generation
    )
    entry.digest = step.digest
    reuse(run.steps.reusable_outcomes, step, entry)


def _store_or_wait(run: RunState, replay: Replay) -> None:
    """Store the results of finished steps and ended waits.

    If there are none but steps are in progress, set the alarm for the next timer. If no step is in progress either,
    ask for a commit that records the run as waiting.
    """
    steps = run.steps
    waits = waits_of(run) if replay.waits or replay.new_waits else None
    finished = steps.finished
    if (waits is not None and waits.has_event(run.record, run.now)) or not steps.has_work():
        run.wait_for(ASK_FOR_TURN)
    elif not finished:
        if waits is not None or steps.paused:
            run.alarm = min(inf if waits is None else waits.next_time, steps.next_time)
    elif len(finished) > 1 or finished[0].entry.ended is None:
        run.wait_for(ASK_FOR_TURN)
    elif waits is None and len(replay.steps) == 1 and _may_deliver_early(run, finished[0]):
        _deliver_early(run, replay, finished[0])
    else:
        store_results(run)


def _may_deliver_early(run: RunState, open_step: OpenStep) -> bool:
    """Return whether ``run()`` may receive a step's outcome before that outcome is durable.

    If ``run()`` then crashes the worker, the outcome is lost, and the next owner repeats the step with ``is_inherited``
    set. With that flag, the outcome is stored first. Otherwise every new owner would repeat the step and crash again.
    """
    is_handed_over = open_step.runner is not None
    may_emit = run.program.outputs
    return not (open_step.is_inherited or is_handed_over or may_emit or run.surroundings.replays_always)


def _deliver_early(run: RunState, replay: Replay, open_step: OpenStep) -> None:
    """Deliver the only open step's outcome before it is committed, so that the run's end can share that commit.

    Until that commit is durable, nothing is visible from outside: no attempt starts, and log records are held back.
    """
    entry = open_step.entry
    set_position(run, entry)
    replay.held = []
    replay.deliver(open_step.key, entry)
    ending = replay.ending
    has_room = (
        ending is not None and run.entries_max > ENTRIES_TO_END_RUN and entry.size + ending.size < run.value_max // 4
    )
    if ending is not None and has_room and not ending.is_restart:
        run.wait_for(ASK_FOR_TURN)
    else:
        store_results(run)


def _rest(run: RunState) -> None:
    """Keep a waiting run in memory until the time ``run.rests_until``, and then unload it."""
    replay = run.replay
    assert replay is not None, "the run is loaded"
    if run.steps.has_work():  # a step has received its permit in the meantime
        run.phase = "resuming"
        _resume(run)
    elif run.now < run.rests_until:
        run.alarm = run.rests_until
    elif (fault := replay.unload()) is None:
        if replay.warning is not None:
            run.actions.append(Warn(replay.warning))
        run.replay = run.waits = None
        leave(run)
    else:
        replay.fault, run.phase = fault, "resuming"
        _resume(run)


# Phases in which run() does not execute


def is_code_behind(run: RunState) -> bool:
    """Return whether the journal has an outcome that ``run()`` has not processed, for example because it hit a bug."""
    return run.replay is None or run.steps_done != run.position


def _settle(run: RunState) -> None:
    """Store the results of the remaining attempts as they end. Then reload a "reopening" run, and unload any other."""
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
    """Store the results of a deactivating run's attempts, or hand the attempts over to the next owner.

    A pending cancel is written to the journal before the outcomes of the attempts. The next owner replays the whole
    journal before it looks for a cancel in the run's record. If the cancel were only in the record, ``run()`` would act
    on those outcomes before it received the cancel.
    """
    steps, replay = run.steps, run.replay
    if steps.finished and replay is not None and replay.fault is None and is_cancel_due(run, replay):
        run.wait_for(ASK_FOR_TURN)
        return
    if steps.running and not steps.finished:
        run.actions.append(Detach())
    _settle(run)
