"""Carries out a *repair*: the changes to a run's journal that ``resume()`` has only noted in the record.

The run first ends the attempts that are still running in other workers. It then removes outcomes, newest first, so that
after a crash at any point the next owner can plan again from what is left. ``repair.py`` chooses the outcomes.
"""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Mapping

import msgspec

from quorate.app.core.records.runs import JournalEntry
from quorate.app.workflows.journal.commit import SIGNALS, Message
from quorate.app.workflows.journal.records import Parent
from quorate.app.workflows.machine.commits import enqueue, must_queue, pending_cancel_fields, store_results
from quorate.app.workflows.machine.decision import Action, ReadJournal, RetractItems
from quorate.app.workflows.machine.repair import RepairBatch, plan_repair
from quorate.app.workflows.machine.run import ASK_FOR_TURN, NO_FAILING_STEPS, RunState

__all__ = ["advance_repair", "commit_next", "plan_commits"]


def advance_repair(run: RunState) -> None:
    """Do the next part of a ``resume()``: let attempts end, read the journal, change it, or load the run."""
    if run.steps.finished:
        store_results(run)
    elif run.steps.running:
        pass
    elif run.repair is None:
        run.wait_for(ReadJournal())
    elif not run.repair:
        run.load()
    elif isinstance(action := run.repair[0], Action):
        run.repair.popleft()
        run.wait_for(action)
    else:
        run.wait_for(ASK_FOR_TURN)


def commit_next(run: RunState) -> None:
    """Make the next commit that ``resume()`` has planned. The caller must have exclusive access to the run."""
    assert run.repair, "the run has asked for the turn"
    change = run.repair.popleft()
    assert not isinstance(change, Action), "it would not have asked"
    change(run)


def plan_commits(run: RunState, entries: Mapping[str, JournalEntry]) -> None:
    """Plan the commits of a ``resume()``. If attempts run in other workers, cancel them, and plan after they end."""
    steps, repair = run.steps, run.record.repairs[-1]
    run.position = max(entry.position for entry in entries.values())
    for key, entry in entries.items():
        if entry.runner is not None and key not in steps.paused:
            run.actions.append(steps.track_remote_attempt(key, None, entry, True))
    if steps.running:
        return
    left_limit_at = run.record.left_limit_at
    if left_limit_at is not None and left_limit_at >= repair.position - (repair.from_step is not None):
        run.repair = deque([_requeue_for_limit])
        return
    batches, items_from, steps_keeping_items, last_key = plan_repair(
        run.record, entries, lambda: run.surroundings.new_trial_replay(run.program, run.id, run.record),
        entries_max=run.entries_max, value_max=run.value_max,
    )  # fmt: skip
    run.repair = deque(functools.partial(_apply_batch, batch) for batch in batches)
    if run.program.outputs:
        run.repair.append(RetractItems(items_from, steps_keeping_items))
    run.repair.append(functools.partial(_finish_repair, last_key, entries[last_key]))


def _requeue_for_limit(run: RunState) -> None:
    """Undo ``leave_limit()``, because the run resumes from a point before that call.

    The changes to the journal are planned again once the limit has admitted the run.
    """
    run.change(left_limit_at=None)
    run.repair = None
    if must_queue(run):
        enqueue(run, run.now)


def _apply_batch(batch: RepairBatch, run: RunState) -> None:
    """Add one batch of the changes that ``resume()`` has planned to the run's next commit."""
    if batch.record_changes:
        run.change(**batch.record_changes | (pending_cancel_fields(run) if "cancel" in batch.record_changes else {}))
    if batch.entries:
        run.write().replaced += tuple(batch.entries.items())
    for outcome in batch.unread:
        _put_signal_back(run, outcome)
    for workflow, key, source, outcome, resumes in batch.rejoins:
        arguments = Parent.of(run.program.name, run.id, run.record, source), outcome, resumes
        run.write().messages += (Message(workflow, key, "rejoin", arguments, run.record.headers),)


def _put_signal_back(run: RunState, outcome: JournalEntry) -> None:
    """Put a signal that a wait has consumed back at the front of the unread signals."""
    name, signals = outcome.name.partition(" ")[2], run.record.signals
    first, last = signals.get(name, (0, 0))
    signal = JournalEntry("signal", name, outcome.ended or outcome.started, value=outcome.value)
    run.change(signals={**signals, name: (first - 1, last)}).rows += ((SIGNALS, f"{name}/{first - 1}", signal),)


def _finish_repair(last_key: str, entry: JournalEntry, run: RunState) -> None:
    """Make the last commit of a ``resume()``. It also forgets what ``patched()`` returned after the resume point.

    ``entry`` is the last entry that stays in the journal, and ``last_key`` is its key.
    """
    record, repair = run.record, run.record.repairs[-1]
    anchors, last_position = record.patch_marks, repair.position - 1
    if repair.from_step is not None:
        anchors = {name: anchor for name, anchor in anchors.items() if anchor.position < last_position}
        # Move q.now() forward to the time of resume(), so that a wait that timed out does not time out again at once.
        # If the run has queued for a limit since then, move q.now() to the present, so that the wait starts afresh.
        has_queued = bool(record.limit) and record.queued_at >= repair.at
        resumed = max(run.now if has_queued else 0.0, repair.at, record.begins or 0.0)
        run.write().replaced += ((last_key, msgspec.structs.replace(entry, resumed=resumed)),)
    run.change(
        is_repairing=False, steps=entry.position, passed=min(record.passed, last_position - 1), patch_marks=anchors,
        patches=tuple(name for name in record.patches if name in anchors or name not in record.patch_marks),
        known_patches=record.known_patches if repair.from_step is None else run.program.patches,
    )  # fmt: skip
    run.failing_steps = NO_FAILING_STEPS
