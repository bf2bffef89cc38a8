"""How a run handles *happenings* in each phase. These are events that report a fact, so they cannot be refused.

After such an event, the run advances as ``advancing.py`` says. An event that reports the end of a commit or an action
carries that commit or action, and is ignored unless the run still awaits it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from quorate.app.core.records.runs import JournalEntry
from quorate.app.stats.problems import FailingStep
from quorate.app.workflows.journal.kept import find_preserved_outcomes
from quorate.app.workflows.journal.output_log import TOO_MANY_ITEMS
from quorate.app.workflows.journal.records import CHILD
from quorate.app.workflows.machine import repairing
from quorate.app.workflows.machine.advancing import advance, is_code_behind, leave, waits_of
from quorate.app.workflows.machine.commits import (
    commit_turn,
    drop_steps,
    is_cancel_due,
    store_cancel,
)
from quorate.app.workflows.machine.decision import (
    FindKeptAttempts,
    ForgetAttempt,
    KeepAttempts,
    LoadReplay,
    ReadJournal,
    ReleaseLogs,
    RemoveStepRow,
    StartAttempt,
    Unload,
)
from quorate.app.workflows.machine.events import (
    Abort,
    AttemptResult,
    AttemptsEnded,
    Close,
    CloseOverdue,
    Committed,
    Detached,
    EntryChanged,
    ItemsStored,
    JournalRead,
    KeptAttemptsFound,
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
from quorate.app.workflows.machine.steps import OpenStep, OpenSteps, decide_setback, time_limit_of
from quorate.app.workflows.replay.program import STORED_BYTES_MAX
from quorate.app.workflows.replay.replay import Fault, Replay, Step

__all__ = ["unstored_results"]

_INACTIVE_PHASES: Final[tuple[Phase, ...]] = ("absent", *QUEUED, "asleep", "stuck", *TERMINAL, "closed")
"""The phases that are not ``ACTIVE``."""


def _active_phases_except(*phases: Phase) -> tuple[Phase, ...]:
    return tuple(phase for phase in ACTIVE if phase not in phases)


# Ticks, and turns (periods of exclusive access to the run's key)

ignore(Tick, *_INACTIVE_PHASES)


@on(Tick, *ACTIVE)
def _advance_on_tick(run: RunState, event: Tick) -> None:
    advance(run)


@on(Turn, *LOADED)
def _handle_turn(run: RunState, event: Turn) -> None:
    if run.awaits is ASK_FOR_TURN:
        assert run.replay is not None, "the run is loaded"
        if run.replay.waits or run.replay.new_waits:
            waits_of(run)
        commit_turn(run, run.replay, event)
        _end_turn(run)


@on(Turn, "repairing")
def _handle_turn_for_repair(run: RunState, event: Turn) -> None:
    if run.awaits is ASK_FOR_TURN:
        repairing.commit_next(run)
        _end_turn(run)


@on(Turn, "closing")
def _handle_turn_for_cancel(run: RunState, event: Turn) -> None:
    if run.awaits is ASK_FOR_TURN:
        if run.replay is not None and is_cancel_due(run, run.replay):
            store_cancel(run, run.replay, is_code_behind=is_code_behind(run))
        _end_turn(run)


@on(Turn, *_INACTIVE_PHASES, "starting", "loading", "settling", "reopening")
def _skip_turn(run: RunState, event: Turn) -> None:
    """Commit nothing in this turn, because a request has changed the phase since the run asked for the turn."""
    if run.awaits is ASK_FOR_TURN:
        _end_turn(run)


def _end_turn(run: RunState) -> None:
    run.awaits = run.commit
    if run.commit is None:
        run.actions.append(SCHEDULE_TICK)


# Commits


@on(Committed, *ACTIVE, *_INACTIVE_PHASES)
def _act_on_commit(run: RunState, event: Committed) -> None:
    """Act on a commit that has become durable. An outcome has no visible effect before this point."""
    if run.awaits is not event.commit:
        return
    stored_steps, outcomes, replay = run.storing, run.outcomes, run.replay
    run.awaits, run.storing, run.outcomes = None, [], []
    open_step: OpenStep
    for open_step in stored_steps:
        if open_step.state == "storing":
            run.steps.by_key.pop(open_step.key, None)
        if open_step.runner is not None:
            run.actions.append(ForgetAttempt(open_step.runner))
            open_step.runner = None
        if open_step.entry.mark is not None and open_step.entry.position and open_step.entry.error is None:
            run.actions.append(RemoveStepRow(*open_step.entry.mark))
    if run.phase == "starting":
        _begin_replay(run, outcomes)
    elif replay is not None and replay.held is not None:
        # run() received the outcome before it was durable, and its log records have been held back since then.
        if replay.held:
            run.actions.append(ReleaseLogs(replay.held))
        replay.held = None
        if run.phase in TERMINAL:
            run.unload()
    elif replay is not None and run.phase == "running":
        for key, entry in outcomes:
            if replay.fault is None or replay.can_cancel_bug():
                replay.deliver(key, entry)
    advance(run)


def _begin_replay(run: RunState, journal: Sequence[tuple[str, JournalEntry]]) -> None:
    """Execute ``run()`` from the top until it first waits. The journal begins with the input, and has no outcome."""
    run.phase, run.position, run.loaded_position = "running", 0, 0
    if run.steps.by_key or run.steps.reusable_outcomes:
        run.steps = OpenSteps()
    replay = run.replay = run.new_replay()
    run.permits = replay.steps
    replay.begin(journal[0][1])


@on(ItemsStored, *ACTIVE, *_INACTIVE_PHASES)
def _advance_after_items(run: RunState, event: ItemsStored) -> None:
    if run.awaits is event.action:
        run.awaits = None
        if event.excess and run.replay is not None:
            run.replay.refuse(TOO_MANY_ITEMS, event.excess)
        advance(run)


@on(Abort, *ACTIVE, *_INACTIVE_PHASES)
def _abort(run: RunState, event: Abort) -> None:
    """Drop the run's state in memory, because it may now differ from the store. The run will be loaded again."""
    if run.phase in _INACTIVE_PHASES and run.awaits is None:
        return
    # The run may be moving, and the tokens of its detached attempts may not be stored. The next owner then finds them
    # through the holder. Without a holder it repeats the steps, so drop those attempts.
    for open_step in run.steps.in_state("finished", "storing") if run.record.holder is None else ():
        if open_step.entry.runner is not None and (open_step.state == "finished" or event.error is not None):
            run.actions.append(ForgetAttempt(open_step.entry.runner))
    run.actions.append(KeepAttempts(unstored_results(run)))
    drop_steps(run)
    run.awaits, run.storing, run.outcomes, run.permits = None, [], [], ()
    leave(run, event.error, is_retried=event.is_retried)


# Loading


@on(Loaded, *_INACTIVE_PHASES, *_active_phases_except("loading"))
def _discard_replay(run: RunState, event: Loaded) -> None:
    run.actions.append(Unload(event.replay))


@on(Loaded, "loading")
def _continue_from_replay(run: RunState, event: Loaded) -> None:
    if run.awaits is not event.action:
        _discard_replay(run, event)
        return
    replay, entries = event.replay, event.entries
    run.awaits, run.replay = None, replay
    run.phase = "retrying" if run.record.status == "stuck" else "resuming"
    run.position = run.loaded_position = max(entry.position for entry in entries.values())
    _restore_steps(run, replay, entries)
    for name, entry in entries.items():
        if name.startswith(CHILD):
            waits_of(run).add_child(name[len(CHILD) :], entry)
    run.permits = replay.steps
    # Rebuild the list of failing steps from the stored entries, so that it lists no failure that was never stored.
    run.failing_steps = {
        entry.name: _describe_failing_step(entry) for entry in run.steps.paused.values() if entry.failures
    }
    _ask_holder(run, replay, entries)
    run.actions.append(SCHEDULE_TICK)


def _restore_steps(run: RunState, replay: Replay, entries: dict[str, JournalEntry]) -> None:
    """Rebuild the open steps after a replay, from the journal and from the steps that ``run()`` now awaits."""
    steps = run.steps
    steps.reusable_outcomes = find_preserved_outcomes(entries)
    for key, entry in entries.items():
        if entry.runner is not None:
            if key not in replay.steps:
                replay.refuse(f"the code does not reach {entry.name} at {entry.line}, which is running", entry.line)
            run.actions.append(steps.track_remote_attempt(key, replay.steps.get(key), entry, False))
    for key, step in replay.steps.items():
        if key not in steps.by_key:
            open_step = steps.by_key[key] = OpenStep(key, "due", step)
            open_step.is_inherited = run.is_inherited
            if key in entries and not entries[key].position:
                steps.pause(open_step, entries[key])
            else:
                steps.due.append(open_step)


ignore(JournalRead, *_INACTIVE_PHASES, *_active_phases_except("repairing"))


@on(JournalRead, "repairing")
def _plan_repair(run: RunState, event: JournalRead) -> None:
    if run.awaits is event.action:
        run.awaits = None
        repairing.plan_commits(run, event.entries)
        advance(run)


# Attempts

ignore(AttemptsEnded, *_INACTIVE_PHASES, "starting", "loading")  # in these phases, the run has dropped its attempts
ignore(PermitsChanged, *_INACTIVE_PHASES, "starting", "loading")


@on(EntryChanged, *ACTIVE, *_INACTIVE_PHASES)
def _store_changed_entry(run: RunState, event: EntryChanged) -> None:
    """Store the entry of a running attempt. The attempt awaits this commit, and the run does not."""
    open_step = run.steps.by_key.get(event.key)
    if open_step is not None and open_step.state in ("running", "stopping") and open_step.runner == event.entry.runner:
        run.write().entries.append((event.key, event.entry, False))


@on(AttemptsEnded, *_active_phases_except("starting", "loading"))
def _note_attempt_results(run: RunState, event: AttemptsEnded) -> None:
    result: AttemptResult
    for result in event.results:
        _note_attempt_result(run, run.steps.by_key[result.key], result)
    advance(run)


def _note_attempt_result(run: RunState, open_step: OpenStep, result: AttemptResult) -> None:
    steps, entry, fault = run.steps, result.entry, result.fault
    was_given_up = entry.error is not None
    if result.setback is not None and (reason := decide_setback(entry, result.setback, run.now)):
        fault = Fault(reason, entry.line)
    if fault is not None and run.replay is not None:
        run.replay.refuse(fault.reason, fault.line, is_logged=True)
        if open_step.runner is None and entry.kind == "step" and entry.error is None:
            steps.faults += (AttemptResult(open_step.key, entry, result.has_result, fault),)
    if entry.error is not None and entry.ended is None and not was_given_up and _may_confirm_at_once(run, open_step):
        assert open_step.step is not None, "the run is loaded"
        assert run.replay is not None, "the run is loaded"
        open_step.entry = entry
        run.actions.append(StartAttempt(open_step.step, run.replay, entry, False))
        return
    if result.has_result:
        steps.finish(open_step, entry)
        if entry.failures:
            _update_failing_steps(run, entry)
        return
    is_retried = fault is None and open_step.state == "running"  # the attempt's worker is gone or stopping
    if is_retried and open_step.runner is not None and _must_remove_token(run):
        open_step.is_inherited = result.is_inherited
        steps.finish(open_step, entry)
        return
    steps.running -= 1
    if is_retried:
        open_step.is_inherited, open_step.runner = result.is_inherited, None
        steps.pause(open_step, entry)
    else:
        del steps.by_key[open_step.key]


def _must_remove_token(run: RunState) -> bool:
    """Return whether the token of a lost attempt has to leave the journal before the next attempt begins here.

    The stale token would keep a later owner from asking the holder about the next attempt.
    """
    has_holder = run.record.holder is not None or run.phase in ("resuming", "retrying")
    return has_holder and run.phase in LOADED


def _may_confirm_at_once(run: RunState, open_step: OpenStep) -> bool:
    """Return whether the attempt that confirms a step's error may begin now. Otherwise the error is stored first."""
    is_local = open_step.runner is None and open_step.state == "running"
    return is_local and run.phase == "running" and run.replay is not None and run.replay.fault is None


def _update_failing_steps(run: RunState, entry: JournalEntry) -> None:
    """Add a step that has failed to the run's failing steps, or remove it from them once it has an outcome."""
    failing_steps = {name: step for name, step in (run.failing_steps or {}).items() if name != entry.name}
    run.failing_steps = (
        failing_steps if entry.ended is not None else failing_steps | {entry.name: _describe_failing_step(entry)}
    )


def _describe_failing_step(entry: JournalEntry) -> FailingStep:
    return FailingStep(entry.failures[-1].text, entry.attempts + entry.prevented, entry.until)


@on(PermitsChanged, *_active_phases_except("starting", "loading"))
def _note_permits(run: RunState, event: PermitsChanged) -> None:
    steps = run.steps
    steps.expects_grant = event.expects_grant
    for key in event.queued:
        steps.queue(steps.by_key[key])
    for key in event.granted:
        if (open_step := steps.by_key.get(key)) is not None and open_step.state == "queued":
            steps.make_due(open_step)
    advance(run)


# Attempts that outlast an Abort
#
# Before an owner begins attempts, the record names it as their *holder*. If the run is aborted, that process keeps the
# attempts, and the results that may not be stored. The next load asks it for them, and stores their tokens. Only then
# does the record get a new holder. From there on, all is as after a planned move.


def unstored_results(run: RunState) -> list[AttemptResult]:
    """Return the results of this worker's attempts at steps that the run has read, but may not have stored."""
    results = {}
    for open_step in (*run.storing, *run.steps.finished):
        step, has_token = open_step.step, open_step.runner is not None or open_step.entry.runner is not None
        if step is not None and step.kind == "step" and not has_token:
            entry = msgspec.structs.replace(open_step.entry, position=0, shares_commit=False, digest=step.digest)
            results[open_step.key] = AttemptResult(open_step.key, entry, has_result=True)
    return list((results | {result.key: result for result in run.steps.faults}).values())


def _ask_holder(run: RunState, replay: Replay, entries: Mapping[str, JournalEntry]) -> None:
    """Hold back a run that was just loaded, if its former holder may have an attempt that the journal does not show."""
    steps = [open_step.step for open_step in run.steps.in_state("due", "paused") if open_step.kind == "step"]
    if replay.fault is not None:  # the holder's code may have gone further
        steps = [None]
    if steps and run.record.holder is not None:
        shortest = min(map(time_limit_of, steps))
        longer = {step.key: _new_entry(run, step) for step in steps if step and time_limit_of(step) > shortest}
        run.wait_for(FindKeptAttempts(run.record.holder, shortest, entries, longer))


def _new_entry(run: RunState, step: Step) -> JournalEntry:
    arguments = step.arguments if len(step.arguments) <= STORED_BYTES_MAX else b""
    return JournalEntry(
        step.kind, step.name, run.now, step.line, step.digest, arguments, step.is_compensation, shape=step.shape,
        generation=run.record.generation,
    )  # fmt: skip


@on(KeptAttemptsFound, *ACTIVE, *_INACTIVE_PHASES)
def _continue_with_kept_attempts(run: RunState, event: KeptAttemptsFound) -> None:
    if isinstance(action := run.awaits, FindKeptAttempts) and action is event.action:
        run.awaits = None
        _adopt_attempts(run, action.entries, event.entries)
        advance(run)


def _adopt_attempts(run: RunState, journal: Mapping[str, JournalEntry], kept: Mapping[str, JournalEntry]) -> None:
    """Track the attempts that the former holder has kept, if the run still needs their results.

    The holder drops its other attempts once it has asked the run's owner about them; see ``inquiries.py``.
    """
    replay, steps, adopted = run.replay, run.steps, {}
    assert replay is not None, "the run is loaded"
    for key, entry in kept.items():
        stored = journal.get(key)
        is_known = stored is not None and (stored.position or stored.runner is not None)
        if not is_known and (key in replay.steps or replay.fault is not None):
            adopted[key] = _entry_with_token(stored, entry, run.now)
            steps.paused.pop(key, None)
            run.actions.append(steps.track_remote_attempt(key, replay.steps.get(key), adopted[key], False))
    steps.due = [open_step for open_step in steps.due if open_step.key not in adopted]
    steps.unstored_tokens = tuple(adopted.items())


def _entry_with_token(stored: JournalEntry | None, kept: JournalEntry, now: float) -> JournalEntry:
    """Return the entry of an adopted attempt. It keeps the journal's counts, because the result may be lost."""
    if stored is None:
        return msgspec.structs.replace(kept, attempts=0, prevented=0, failures=(), traceback="")
    until = stored.until if stored.until is not None and stored.until > now else None
    return msgspec.structs.replace(stored, started=kept.started, runner=kept.runner, is_alone=False, until=until)


# Deactivation, as when the slot moves

ignore(Close, *_INACTIVE_PHASES, "closing")
ignore(Detached, *_INACTIVE_PHASES, *_active_phases_except("closing"))
ignore(CloseOverdue, *_INACTIVE_PHASES, *_active_phases_except("closing"))


@on(Close, *_active_phases_except("closing"))
def _begin_to_close(run: RunState, event: Close) -> None:
    """Stop the attempts that need not finish before the key is deactivated.

    A step whose method is already executing continues. A call to a component normally continues too. But if the run is
    being handed over, the call is stopped, because the next owner sends it again at once.
    """
    run.phase, run.permits = "closing", ()
    if run.awaits is ASK_FOR_TURN or isinstance(run.awaits, (LoadReplay, ReadJournal, FindKeptAttempts)):
        run.awaits = None
    for open_step in run.steps.in_state("running"):
        if open_step.key not in event.executing and (event.hands_over or open_step.kind == "step"):
            run.actions.append(run.steps.stop(open_step))
    advance(run)


@on(Detached, "closing")
def _store_detached_attempts(run: RunState, event: Detached) -> None:
    """Add to the next commit the journal entries of attempts that continue on this worker after the run has moved.

    The run's next owner reads these entries, and fetches each attempt's result instead of repeating the step.
    """
    for key, entry in event.entries.items():
        run.steps.finish(run.steps.by_key[key], entry)
    advance(run)


@on(CloseOverdue, "closing")
def _stop_attempts(run: RunState, event: CloseOverdue) -> None:
    run.actions += [run.steps.stop(open_step) for open_step in run.steps.in_state("running")]
