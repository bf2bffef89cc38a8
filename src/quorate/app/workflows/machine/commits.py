"""Builds the commits with which a run makes progress, waits, becomes stuck, restarts or ends.

Only the state machine assigns journal positions to outcomes. A commit that changes the record is made in the key's
turn, that is, with exclusive access to the run, so it never overlaps a signal or a cancel. A commit that holds only the
results of attempts needs no turn.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from quorate.app.core._core import Ending
from quorate.app.core.records.format import FORMAT
from quorate.app.core.records.runs import END, INPUT, Error, JournalEntry
from quorate.app.limits.records import PREFIX, join_run_name
from quorate.app.workflows.journal.commit import DEADLINE, PARENTS, SIGNALS, START, Message, ReadRows, RunCommit
from quorate.app.workflows.journal.earlier import keep_earlier_outcomes
from quorate.app.workflows.journal.records import STEPS_MAX, Parent, identity_of
from quorate.app.workflows.machine.decision import CountEnd, DropAttempts, ForgetAttempt, LogStuck, Warn
from quorate.app.workflows.machine.events import Turn
from quorate.app.workflows.machine.run import NO_FAILING_STEPS, RunState
from quorate.app.workflows.machine.steps import OpenStep, OpenSteps
from quorate.app.workflows.machine.waits import entry_of_wait
from quorate.app.workflows.replay.replay import Fault, Replay

__all__ = [
    "become_stuck",
    "commit_turn",
    "drop_steps",
    "end",
    "enqueue",
    "is_cancel_due",
    "leave_limit",
    "must_leave_limit",
    "must_queue",
    "notify_parents",
    "pending_cancel_fields",
    "send_outcome",
    "send_to_limit",
    "set_position",
    "store_cancel",
    "store_results",
]  # fmt: skip

LINGER_STEPS: Final = 32
LINGER_SECONDS: Final = 10.0
"""A waiting run with at least ``LINGER_STEPS`` outcomes stays loaded this long, so that frequent signals do not each
cause a replay."""
CHILD_LINGER_SECONDS: Final = 1.0
"""How long a run with few outcomes stays loaded while it waits for a child. Many children end within this time."""
WAITS_SHOWN: Final = 5
"""How many of a run's waits its record lists for operators."""
_NO_WARNING: Final = Fault("", "")
_IGNORED_CANCEL: Final = Fault("the run was canceled, but has caught q.Canceled and restarted", "")
_LONG_JOURNAL: Final = (
    f"the run has used half of its {STEPS_MAX:,} steps, and replays them whenever it wakes: call self.restart()"
)


def is_cancel_due(run: RunState, replay: Replay) -> bool:
    """Return whether a pending cancel must become the run's next outcome."""
    return run.has_pending_cancel(run.now) and not replay.is_ending


def commit_turn(run: RunState, replay: Replay, turn: Turn) -> None:
    """Store the state that ``run()`` has reached: stuck, running, waiting, restarting or ended.

    The caller must have the key's turn, that is, exclusive access to the run.
    """
    ending = replay.ending
    if ending is not None and ending.size > run.value_max:
        reason = f"the result, error or new input has over {run.value_max:,} bytes: store the data elsewhere"
        replay.refuse(reason, run.program.first_line)
    if replay.fault is not None and not (is_cancel_due(run, replay) and replay.can_cancel_bug()):
        become_stuck(run, replay.fault)
        return
    if replay.has_new_patches():
        run.change(**replay.take_patches())
    if replay.left_limit_at is not None and must_leave_limit(run, replay):
        leave_limit(run)
        run.change(left_limit_at=replay.left_limit_at)
    if ending is None:
        _store_events(run, replay, turn.rows)
        _store_progress(run, replay, turn.queued)
    elif ending.is_restart:
        _restart(run, ending.value, turn.rows)
    else:
        _end_after_run_method(run, replay, ending, turn.rows)


# Outcomes


def set_position(run: RunState, entry: JournalEntry) -> None:
    """Give an outcome the next journal position. This does not increment ``run.position``."""
    entry.position = position = run.position + 1
    if entry.error is not None and entry.error.kind == "StepFailed":
        entry.error = msgspec.structs.replace(entry.error, position=position)


def _add_outcome(run: RunState, key: str, entry: JournalEntry, has_scalars: bool = False) -> None:
    set_position(run, entry)
    run.position += 1
    commit: RunCommit = run.write()
    commit.entries.append((key, entry, has_scalars))
    run.outcomes.append((key, entry))


def store_results(run: RunState, is_code_behind: bool = False) -> None:
    """Add the results of as many finished steps as fit into the commit.

    ``is_code_behind`` says that ``run()`` has not received all earlier outcomes.
    """
    commit: RunCommit = run.write()
    finished, entries = run.steps.finished, commit.entries
    size = sum([entry.size for _, entry, _ in entries]) if entries else 0
    while finished and (not run.storing or len(entries) < run.entries_max):
        open_step: OpenStep = finished[0]
        entry, step = open_step.entry, open_step.step
        if size or len(finished) > 1:
            size += entry.size
            if entries and size > run.value_max:
                break
        open_step.state = "storing"
        run.storing.append(finished.pop(0))
        if entry.ended is None:
            entries.append((open_step.key, entry, False))
        else:
            entry.shares_commit = is_code_behind or bool(run.outcomes)
            _add_outcome(
                run, open_step.key, entry, step is not None and step.scalars is not None and open_step.runner is None
            )


def pending_cancel_fields(run: RunState) -> dict[str, Any]:
    """Return the changes to the record that make a resumed run receive its earlier cancel again.

    If only the deadline caused that cancel, and ``resume()`` has set a new deadline, the changes withdraw the cancel.
    """
    record = run.record
    is_obsolete = record.is_cancel_by_deadline and record.deadline is not None and run.now < record.deadline
    return {"cancel": "", "is_cancel_by_deadline": False} if is_obsolete else {"cancel": "requested"}


def store_cancel(run: RunState, replay: Replay, *, is_code_behind: bool = False) -> None:
    """Add the pending cancel to the journal as the next outcome.

    ``is_code_behind`` says that ``run()`` has not received all earlier outcomes.
    """
    if not run.record.cancel:  # the deadline caused the cancel; delete its reminder, which would cancel again
        run.change(is_cancel_by_deadline=True).reminders += ((DEADLINE, None),)
    run.change(cancel="raised")
    entry = replay.cancel_entry(run.now)
    entry.shares_commit = is_code_behind
    _add_outcome(run, "cancel", entry)


def _store_events(run: RunState, replay: Replay, rows: ReadRows) -> None:
    """Add new outcomes to the commit.

    A pending cancel comes first. If there is none, the waits that have ended come first. The results of attempts come
    last, because one of them could make ``run()`` abandon a wait that has already ended.
    """
    if is_cancel_due(run, replay):
        store_cancel(run, replay)
    elif run.waits is not None:
        size_max = run.value_max // 2
        count_max = run.entries_max // 2
        outcomes, signal = run.waits.take_events(run.record, rows, run.now, count_max, size_max)
        for key, entry in outcomes:
            _add_outcome(run, key, entry)
        if signal:
            _remove_signal(run, signal)
    if run.steps.finished:
        store_results(run)


def _remove_signal(run: RunState, name: str) -> None:
    """Delete the oldest stored signal called ``name``."""
    signals = dict(run.record.signals)
    first, last = signals.pop(name)
    commit = run.change(signals=signals if first + 1 == last else {**signals, name: (first + 1, last)})
    commit.rows += ((SIGNALS, f"{name}/{first}", None),)


# Making progress, and waiting


def _status_warning(run: RunState, replay: Replay) -> Fault:
    """Return the warning that the run's status shows, or ``_NO_WARNING``. A warning does not stop the run."""
    if replay.warning is not None or run.record.has_ignored_cancel:
        return replay.warning or _IGNORED_CANCEL
    is_long = replay.ending is None and run.position >= STEPS_MAX // 2
    return Fault(_LONG_JOURNAL, run.program.first_line) if is_long else _NO_WARNING


def _store_progress(run: RunState, replay: Replay, queued: Sequence[JournalEntry]) -> None:
    """Record whether the run has work to do or waits. If it waits, also record when its next timer is due."""
    steps, warning = run.steps, _status_warning(run, replay)
    if warning.reason:
        run.actions.append(Warn(warning))
    for open_step in run.storing:
        if open_step.entry.ended is None:
            steps.pause(open_step, open_step.entry)
    steps.find_due(replay, run.now, run.actions)
    is_waiting = not (run.outcomes or steps.has_work())
    fields: dict[str, Any] = {
        "status": "running", "is_waiting": False, "waits": (), "timer": None,
        "reason": warning.reason, "line": warning.line, "traceback": "",
    }  # fmt: skip
    if is_waiting:
        fields |= _describe_waits(run, replay, queued)
    # known_patches names the patched() calls that were in every version of the code that has executed this run. A
    # replay may take the new branch of those patches. So remove the names that this version lacks, in the first commit
    # after a load. A later commit would be too late: this version may have started a step of the old branch by then,
    # and after a crash, a replay that took the new branch would not match that step.
    if run.phase != "running":
        fields["known_patches"] = tuple(name for name in run.record.known_patches if name in run.program.patches)
    if is_waiting or run.phase != "running":
        fields["holder"] = None if is_waiting else run.surroundings.new_holder()
    is_record_changed = run.commit is not None and run.commit.record is not None
    if run.phase != "running" or is_record_changed or any(getattr(run.record, name) != fields[name] for name in fields):
        run.change(steps=run.position, epoch=run.epoch, **fields)
    run.phase = "resting" if is_waiting else "running"
    if is_waiting:
        run.rests_until = run.now + _seconds_to_linger(run)
        # While steps are queued for permits, no reminder is set for the run's timer. So the run must stop resting when
        # that timer is due, or the timer would fire late.
        if steps.queued and run.record.timer is not None:
            run.rests_until = min(run.rests_until, run.record.timer)


def _seconds_to_linger(run: RunState) -> float:
    """Return how long a run that begins to wait stays in memory. Minus infinity means that it is unloaded at once."""
    if run.surroundings.replays_always:
        return -math.inf
    if run.position >= LINGER_STEPS:
        return LINGER_SECONDS
    return CHILD_LINGER_SECONDS if any(wait.kind == "child" for wait in run.record.waits) else -math.inf


def _describe_waits(run: RunState, replay: Replay, queued: Sequence[JournalEntry]) -> dict[str, Any]:
    """Return the fields to change in the record of a run that begins to wait."""
    steps = run.steps
    wait_entries = itertools.chain(queued, steps.paused.values(), map(entry_of_wait, replay.waits.values()))
    timer = min(math.inf if run.waits is None else run.waits.next_time, steps.next_time)
    return {
        "is_waiting": not steps.queued,  # with queued steps, the next owner must load the run to request their permits
        "waits": tuple(entry.summary() for entry in itertools.islice(wait_entries, WAITS_SHOWN)),
        "timer": None if timer == math.inf else timer,
        "passed": run.position,
        "has_paused_call": any(entry.kind == "call" for entry in steps.paused.values()),
        "app_version": run.surroundings.app_version,
    }


def become_stuck(run: RunState, fault: Fault) -> None:
    """Store why the run cannot go on, and stop its steps. Results that still arrive are stored."""
    record, steps = run.record, run.steps
    # Each new owner tries a stuck run again. A deployment may move the line, and a reason may contain an address.
    is_known = record.status == "stuck" and (record.reason == fault.reason or record.line == fault.line)
    run.actions.append(LogStuck(fault, not (is_known or fault.is_logged)))
    commit = run.change(
        status="stuck", reason=fault.reason, line=fault.line, is_waiting=False, steps=run.position, epoch=run.epoch,
        timer=None, waits=(), stuck_at=record.stuck_at if record.status == "stuck" else run.now,
        traceback=fault.traceback, holder=None,
    )  # fmt: skip
    # Store a compensation's entry even without an outcome, so that resume() sees it and rewinds only to step 1.
    for open_step in steps.finished:
        if open_step.entry.is_compensation and open_step.entry.ended is None:
            commit.entries.append((open_step.key, open_step.entry, False))
    # Do not stop calls to components, or attempts in other workers: both would continue remotely anyway.
    run.actions += [
        steps.stop(open_step)
        for open_step in steps.in_state("running")
        if open_step.runner is None and open_step.kind != "call"
    ]
    run.phase, run.permits = "settling", ()
    run.unload()


# Restarting and ending


def _restart(run: RunState, input: bytes, rows: ReadRows) -> None:
    """Carry out ``restart()``: begin the run again, with a new incarnation id and an empty journal."""
    record, entry = run.record, JournalEntry("input", INPUT, run.now, value=input)
    commit = run.change(
        incarnation=run.surroundings.new_id(8) + identity_of(record.incarnation),
        earlier=keep_earlier_outcomes(run.write(), record.earlier, rows.children), status="running",
        is_waiting=False, steps=0, passed=-1, patches=(),
        known_patches=run.program.patches, cancel="requested" if record.cancel == "requested" else "", timer=None,
        waits=(), reason="", line="", traceback="", patch_marks={}, generation=0, repairs=(), left_limit_at=None,
        has_ignored_cancel=record.has_ignored_cancel or record.cancel == "raised",
        is_cancel_by_parent=record.is_cancel_by_parent and record.cancel == "requested",
        waits_for_clean_up=True, format=FORMAT, restarted=run.now,
        holder=run.surroundings.new_holder(),
    )  # fmt: skip
    commit.clears_journal = True
    commit.entries.append((INPUT, entry, False))
    if run.record.has_ignored_cancel:
        run.actions.append(Warn(_IGNORED_CANCEL))
    run.unload()
    run.is_past_deadline = False  # if run() caught the deadline's cancel and restarted, do not cancel it again
    if (record.admitted or record.left_limit_at is not None) and must_queue(run):
        enqueue(run, run.now)
    else:
        run.phase, run.outcomes = "starting", [(INPUT, entry)]


def _end_after_run_method(run: RunState, replay: Replay, ending: Ending, rows: ReadRows) -> None:
    """End a run whose ``run()`` has returned or raised."""
    # run() may have received the last step's outcome before it was committed. Store that outcome now.
    if run.steps.finished:
        store_results(run)
    error, record = ending.error, run.record
    has_survived_cancel = error is None and (record.cancel == "raised" or record.has_ignored_cancel)
    warning = _status_warning(run, replay) if has_survived_cancel else None
    if run.direct_token and run.direct_token == record.token:
        name = join_run_name(run.program.name, record.token, run.id)
        run.change(limit="", token="", queued_at=0.0).freed_permit = name
    end(run, ending.value, error, rows.parents, warning)
    has_failed = error is not None and error.kind != "declared" and run.phase == "failed"
    run.actions.append(CountEnd(error.message if error is not None and has_failed else ""))


def end(
    run: RunState,
    value: bytes,
    error: Error | None,
    parents: Sequence[tuple[str, Parent]] = (),
    note: Fault | None = None,
) -> None:
    """Store the run's outcome, and release everything that the run holds.

    If the messages to all waiting parents do not fit into this commit, the run's timer is set to now. The timer's
    reminder then notifies the remaining parents. ``note`` is a warning for the run's status.
    """
    commit: RunCommit = run.write()
    record, now = run.record, run.now
    outcome = JournalEntry("end", END, now, ended=now, value=value, error=error)
    commit.entries.append((END, outcome, False))
    if record.limit or record.is_queued:
        leave_limit(run)
    if record.begins is not None or record.deadline is not None:
        commit.reminders += ((START, None),) * (record.begins is not None)
        commit.reminders += ((DEADLINE, None),) * (record.deadline is not None)
    parents_left = record.parents
    if parents_left and outcome.size < run.value_max // 2:
        parents_left -= notify_parents(run, parents, outcome)
    status = "completed" if error is None else "canceled" if error.kind == "Canceled" and record.cancel else "failed"
    reason, line, *_ = note or _NO_WARNING
    if error is None and record.is_cancel_by_parent:
        run.change(is_cancel_by_parent=False)
    run.change(
        status=status, ended=now, reason=reason if error is None else error.message[:500], line=line, waits=(),
        is_waiting=False, parents=parents_left, steps=run.position if run.replay is not None else record.steps,
        timer=now if parents_left else None, traceback="", holder=None,
    )  # fmt: skip
    run.phase = "failed" if status == "failed" else "ended"
    run.alarm, run.permits, run.failing_steps = math.inf, (), NO_FAILING_STEPS
    if run.steps.running or run.steps.finished:
        runners = [open_step.runner for open_step in run.steps.in_state("running", "stopping", "finished")]
        run.actions += [ForgetAttempt(runner) for runner in runners if runner is not None]
        drop_steps(run)
    if not isinstance(run.awaits, RunCommit):
        run.awaits = None
    # If log records of run() are held back until a commit is durable, the run is unloaded only after that commit.
    if run.replay is not None and not (run.replay.held and run.storing):
        run.unload()


def drop_steps(run: RunState) -> None:
    """Drop all open steps, and stop their attempts."""
    run.actions.append(DropAttempts())
    run.steps = OpenSteps()


# Messages


def notify_parents(run: RunState, parents: Sequence[tuple[str, Parent]], outcome: JournalEntry) -> int:
    """Send the outcome to the parent in the record, and to as many of these rows as fit. Returns how many got it."""
    if (first := run.record.first_parent) is not None:
        parents = [("", Parent(*first)), *parents]
        run.change(first_parent=None)
    parents_that_fit = parents[: max(min(run.value_max // 2 // outcome.size, run.entries_max // 2), 1)]
    for name, parent in parents_that_fit:
        send_outcome(run, parent, outcome)
        if name:
            run.write().rows += ((PARENTS, name, None),)
    return len(parents_that_fit)


def send_outcome(run: RunState, parent: Parent, outcome: JournalEntry) -> None:
    """Send the outcome to a parent. A result is final, so the parent needs no receipt to recognize its duplicates."""
    is_final = outcome.error is None
    arguments, headers = (
        (parent.incarnation, parent.step, outcome),
        None if run.phase == "absent" else run.record.headers,
    )
    method = "child_completed" if is_final else "child_ended"
    run.write().messages += (Message(parent.workflow, parent.key, method, arguments, headers),)


def send_to_limit(run: RunState, method: str, *arguments: object) -> None:
    """Send a message about this run to the server of its limit."""
    name = join_run_name(run.program.name, run.record.token, run.id)
    run.write().messages += (Message(PREFIX + run.record.limit, b"", method, (name, *arguments)),)


def must_queue(run: RunState) -> bool:
    """Return whether a run must queue for its limit again after ``restart()`` or ``resume()``.

    A run with a pending cancel need not queue.
    """
    return run.program.limit is not None and not run.record.limit and run.record.cancel != "requested"


def enqueue(run: RunState, since: float) -> None:
    """Ask the workflow's limit for a permit. A queued run has no timer, so it stays unloaded."""
    assert run.program.limit is not None, "the workflow has a limit"
    run.phase = "queued"
    run.change(
        is_queued=True, is_waiting=True, limit=run.program.limit.name, token=run.surroundings.new_id(4),
        queued_at=since, holder=None,
    )  # fmt: skip
    send_to_limit(run, "enqueue", run.record.group, run.record.priority, since)


def must_leave_limit(run: RunState, replay: Replay) -> bool:
    """Return whether ``run()`` has called ``leave_limit()``, and the run still has its permit."""
    return replay.left_limit_at is not None and bool(run.record.limit)


def leave_limit(run: RunState) -> None:
    """Give the run's permit back to its limit, or leave the limit's queue."""
    if run.record.limit:
        send_to_limit(run, "leave")
    run.change(is_queued=False, limit="", token="", queued_at=0.0)
