"""How a run handles each request in each phase. ``run.py`` explains the phases.

A handler has exclusive access to the run. To refuse a request, it raises an exception before changing anything. A
request starts no attempt and does not execute ``run()``: it changes the record, and the run acts on that change once
the commit is durable.
"""

from __future__ import annotations

from typing import Final

from quorate.app.core._core import TooLarge
from quorate.app.core.records.format import FORMAT
from quorate.app.core.records.runs import END, INPUT, VERSION, Error, JournalEntry, Repair, RunRecord
from quorate.app.limits.records import PREFIX, join_run_name
from quorate.app.workflows.journal.commit import DEADLINE, PARENTS, SIGNALS, START, Message, RunCommit
from quorate.app.workflows.journal.earlier import earlier_map_names, keep_earlier_outcomes
from quorate.app.workflows.journal.records import (
    CHILD,
    Parent,
    RelayedOptions,
    StartOptions,
    identity_of,
    split_subscription,
)
from quorate.app.workflows.machine.advancing import waits_of
from quorate.app.workflows.machine.commits import (
    drop_steps,
    end,
    enqueue,
    leave_limit,
    must_queue,
    notify_parents,
    pending_cancel_fields,
    send_outcome,
    send_to_limit,
)
from quorate.app.workflows.machine.decision import CountDropped, KeepAttempts
from quorate.app.workflows.machine.events import (
    Admit,
    CancelRequest,
    ChildEnded,
    DeadlinePassed,
    DelayEnded,
    Follow,
    Remind,
    Request,
    Resume,
    ReturnOutcome,
    SignalRequest,
    Start,
    Terminate,
)
from quorate.app.workflows.machine.happenings import unstored_results
from quorate.app.workflows.machine.run import (
    CLOSING,
    QUEUED,
    SCHEDULE_TICK,
    STUCK,
    TERMINAL,
    WORKING,
    RunState,
    ignore,
    on,
)
from quorate.errors import InvalidArgument, Moved, NoSuchRun, Overloaded, RunEnded

__all__ = [
    "check_parents_notified", "has_many_parents", "identify_start", "refuse_absent", "refuse_ended",
    "would_replace_run",
]  # fmt: skip

UNREAD_SIGNALS_MAX: Final = 1000
"""The most unread signals of one name that a run stores."""
PARENTS_MAX: Final = 10_000
"""The most parent runs that may wait for the outcome of one run."""
REPAIRS_KEPT: Final = 20
"""How many of the latest ``resume()`` calls a run's record lists."""


def _wake(run: RunState) -> None:
    """Let an open run act on a change, such as a new signal.

    A stuck run acts on the change only when it is resumed, and a queued run only when it begins.
    """
    if run.phase == "asleep":
        run.load()
    elif run.phase == "resting":
        run.phase = "resuming"
    if run.phase not in QUEUED:
        if run.record.is_waiting:
            run.change(is_waiting=False)
        run.actions.append(SCHEDULE_TICK)


def _check_size(run: RunState, data: bytes, role: str) -> None:
    if len(data) > run.value_max:
        raise TooLarge(
            f"{role} of {run.shown} has {len(data):,} bytes, and at most {run.value_max:,} fit: store the data "
            "elsewhere, and pass a reference to it"
        )


# Refusals


@on(SignalRequest, "absent")
@on(CancelRequest, "absent")
@on(Resume, "absent")
@on(Terminate, "absent")
@on(Follow, "absent")
def refuse_absent(run: RunState, event: object = None) -> None:
    """Raise NoSuchRun."""
    raise NoSuchRun(f"{run.shown} does not exist: it was never started, or its retention has passed")


@on(Terminate, *TERMINAL)
def refuse_ended(run: RunState, event: object = None) -> None:
    """Raise RunEnded."""
    raise RunEnded(f"{run.shown} has ended as {run.record.status}, so nothing was changed")


@on(CancelRequest, *CLOSING)
@on(Start, *CLOSING)
@on(SignalRequest, *CLOSING)
@on(Resume, *CLOSING)
@on(Terminate, *CLOSING)
@on(Admit, *CLOSING)
@on(Follow, *CLOSING)
@on(ReturnOutcome, *CLOSING)
@on(ChildEnded, *CLOSING)
@on(Remind, *CLOSING)
@on(DelayEnded, *CLOSING)
@on(DeadlinePassed, *CLOSING)
def _refuse_while_moving(run: RunState, event: Request) -> None:
    """Refuse every request to a moving run, even a cancel. The sender retries, and the next owner decides."""
    raise Moved(f"{run.shown} is being deactivated")


# Starting a run, and making it wait for its delay or for a permit of its limit

ignore(Start, *QUEUED, "asleep", *WORKING, *STUCK)  # the run keeps its first input and options


def would_replace_run(record: RunRecord, parent: Parent | None) -> bool:
    """Return whether a parent's ``start()`` replaces this failed or canceled run with a new run of the same id.

    That is the case if the same parent created this run, and a ``resume()`` of the parent has since removed the
    ``start()`` that created it from the parent's journal.
    """
    if parent is None or record.creator is None or record.status not in ("failed", "canceled"):
        return False
    incarnation, number, renewals = identify_start(parent)
    creator_incarnation, creator_number, creator_renewals = record.creator
    return incarnation == creator_incarnation and number <= creator_number and renewals > creator_renewals


def identify_start(parent: Parent) -> tuple[str, int, int]:
    """Return what identifies a ``start()`` call: the parent's incarnation, the call's number, and ``renewals``.

    ``renewals`` is how often a ``resume()`` of the parent had discarded starts of children before this call.
    """
    key, renewals = split_subscription(parent.step)
    return parent.incarnation, int(key.rpartition("#")[2]), renewals


def check_parents_notified(run: RunState) -> None:
    """Raise Overloaded if an ended run has parents left to notify. Such a run cannot be resumed or replaced yet."""
    if run.record.ended is not None and run.record.parents:
        raise Overloaded(f"{run.shown} is still sending its failure to the runs that wait for it: try again")


@on(Start, *TERMINAL)
def _replace_ended_run(run: RunState, event: Start) -> None:
    if not would_replace_run(run.record, event.parent):
        return
    check_parents_notified(run)
    if run.awaits is not None:
        raise Overloaded(f"{run.shown} has only just ended: try again")
    maps_to_clear = (SIGNALS, *earlier_map_names(run.record.earlier))
    _start(run, event)
    commit = run.change(has_replaced=True)
    commit.clears_journal, commit.cleared = True, maps_to_clear


@on(Start, "absent")
def _start(run: RunState, event: Start) -> None:
    _check_size(run, event.input, "the input")
    surroundings, program, now = run.surroundings, run.program, run.now
    run.record = RunRecord(
        surroundings.new_id(12), version=VERSION, status="running",
        started=now, digest=event.digest, epoch=run.epoch, headers=event.headers, known_patches=program.patches,
        shape=event.shape, waits_for_clean_up=True, format=FORMAT,
        holder=surroundings.new_holder(),
        creator=None if event.parent is None else identify_start(event.parent),
        enqueued=event.options.enqueued if isinstance(event.options, RelayedOptions) else None,
        row=event.options.row if isinstance(event.options, RelayedOptions) else b"",
        origin=None if event.options is None else event.options.origin,
    )  # fmt: skip
    input = JournalEntry("input", INPUT, now, value=event.input)
    run.phase, run.is_past_deadline = "starting", False
    run.commit = RunCommit(record=run.record, entries=[(INPUT, input, False)])
    if event.parent is not None:
        _subscribe(run, event.parent)
    if event.options is not None or program.limit is not None:
        _apply_options(run, event.options or StartOptions(), event.limit_token)
    if run.phase == "starting":
        run.awaits, run.outcomes = run.commit, [(INPUT, input)]


def _apply_options(run: RunState, options: StartOptions, limit_token: str) -> None:
    deadline = None if options.deadline is None else run.now + options.deadline
    commit = run.change(group=options.group, priority=options.priority or 0, deadline=deadline)
    if deadline is not None:
        commit.reminders += ((DEADLINE, deadline),)
    if options.after or _has_unhandled_deadline(run):
        run.phase = "delayed"
        run.change(is_queued=True, is_waiting=True, begins=run.now + options.after, holder=None)
        commit.reminders += ((START, run.record.begins),)
    elif run.program.limit is not None and limit_token:
        run.direct_token = limit_token
        run.change(limit=run.program.limit.name, token=limit_token, queued_at=run.now, admitted=run.now)
    elif run.program.limit is not None:
        enqueue(run, run.now)


def _has_unhandled_deadline(run: RunState) -> bool:
    """Return whether the deadline has passed, but its reminder has not canceled the run yet.

    Such a run must not begin.
    """
    record = run.record
    # The clock of a new owner may be behind the one that has started the run.
    has_passed = record.deadline is not None and record.deadline <= max(run.now, record.started)
    return has_passed and not (record.cancel or record.has_ignored_cancel)


@on(DelayEnded, "delayed")
def _end_delay(run: RunState, event: DelayEnded) -> None:
    _delete_start_reminder(run, event)
    if _has_unhandled_deadline(run):
        return
    if run.program.limit is None:
        _begin_queued_run(run)
    else:
        enqueue(run, run.record.begins or run.now)


@on(DelayEnded, "absent", "queued", "asleep", *WORKING, *STUCK, *TERMINAL)
def _delete_start_reminder(run: RunState, event: DelayEnded) -> None:
    run.write().reminders += ((START, None),)


@on(Admit, "absent", "delayed", "asleep", *WORKING, *STUCK, *TERMINAL)
def _return_stray_permit(run: RunState, event: Admit) -> None:
    """Give back a permit that the run no longer wants.

    The run has already withdrawn its request for the permit. But a late duplicate of that request may have put the run
    into the limit's queue again. The limit would then count the permit as held, so send "leave" once more.

    A run that has got its permit directly keeps it. But the limit checks only once, so the run's end must send "leave".
    """
    if run.direct_token == event.token:
        run.direct_token = ""
    is_stray = run.phase == "absent" or run.record.token != event.token
    if is_stray and event.limit:
        name = join_run_name(run.program.name, event.token, run.id)
        run.write().messages += (Message(PREFIX + event.limit, b"", "leave", (name,)),)


@on(Admit, "queued")
def _admit(run: RunState, event: Admit) -> None:
    record, limit = run.record, run.program.limit
    if record.token != event.token or _has_unhandled_deadline(run):
        _return_stray_permit(run, event)
        return
    if limit is not None and limit.name != record.limit:  # a deployment has given the workflow another limit
        send_to_limit(run, "leave")
        enqueue(run, record.queued_at)
        return
    if event.must_confirm:
        send_to_limit(run, "confirm")
    if event.input is None or run.awaits is not None:
        _begin_queued_run(run)
        return
    run.awaits = run.change(
        is_queued=False, is_waiting=False, admitted=run.now, epoch=run.epoch, known_patches=run.program.patches,
        holder=run.surroundings.new_holder(),
    )  # fmt: skip
    run.phase, run.outcomes = "starting", [(INPUT, event.input)]


def _begin_queued_run(run: RunState) -> None:
    # Inside run(), q.now() starts at `admitted`, or at the run's start time if `admitted` is 0. A resumed run must see
    # the same times when it is replayed, so its `admitted` must not change.
    run.change(is_queued=False, admitted=run.record.admitted if run.record.repairs else run.now)
    run.phase = "asleep"
    _wake(run)


# Cancel, and the deadline

ignore(CancelRequest, *TERMINAL)


@on(CancelRequest, *QUEUED)
def _cancel_queued(run: RunState, event: CancelRequest | DeadlinePassed) -> None:
    """Cancel a queued run. If it has never begun, it ends at once, without executing ``run()``.

    A run that is queued again after ``resume()`` or ``restart()`` may have something to undo. It leaves the queue
    without a permit, and receives the cancel like a running run.
    """
    has_begun = run.record.admitted or run.record.repairs
    if has_begun:
        # Only the first cancel lets the run skip the queue. Otherwise a run that catches cancels could bypass its
        # limit.
        if not run.record.cancel:
            leave_limit(run)
            _begin_queued_run(run)
        _request_cancel(run, event)
    else:
        reason = " because its deadline has passed" if isinstance(event, DeadlinePassed) else ""
        run.change(cancel="raised", is_cancel_by_parent=_is_from_parent(event))
        end(run, b"", Error("Canceled", f"{run.shown} was canceled{reason}"))


def _is_from_parent(event: CancelRequest | DeadlinePassed) -> bool:
    return isinstance(event, CancelRequest) and event.is_from_parent


@on(CancelRequest, "asleep", *WORKING, *STUCK)
def _request_cancel(run: RunState, event: CancelRequest | DeadlinePassed) -> None:
    """Store the cancel request, once. It becomes the run's next outcome, which raises ``q.Canceled`` in ``run()``.

    A stuck run stays stuck, and gets that outcome when it is resumed or when a new owner retries it. The request is in
    the record, so it also reaches the next owner if the run moves before ``run()`` has received the cancel.
    """
    is_by_deadline, is_by_parent = isinstance(event, DeadlinePassed), _is_from_parent(event)
    if not run.record.cancel:
        run.change(cancel="requested", is_cancel_by_deadline=is_by_deadline, is_cancel_by_parent=is_by_parent)
        _wake(run)
    # A resume() can withdraw a cancel that has one of these flags. Clear them, so that this second cause stays.
    elif run.record.is_cancel_by_deadline and isinstance(event, CancelRequest):
        run.change(is_cancel_by_deadline=False)
    elif run.record.is_cancel_by_parent and not (is_by_deadline or is_by_parent):
        run.change(is_cancel_by_parent=False)


@on(DeadlinePassed, "absent", *TERMINAL)
def _delete_deadline_reminder(run: RunState, event: DeadlinePassed) -> None:
    run.write().reminders += ((DEADLINE, None),)


@on(DeadlinePassed, *QUEUED)
def _cancel_queued_at_deadline(run: RunState, event: DeadlinePassed) -> None:
    _delete_deadline_reminder(run, event)
    _cancel_queued(run, event)


@on(DeadlinePassed, "asleep", *WORKING, *STUCK)
def _cancel_at_deadline(run: RunState, event: DeadlinePassed) -> None:
    _delete_deadline_reminder(run, event)
    _request_cancel(run, event)


@on(Terminate, *QUEUED, "asleep", *WORKING, *STUCK)
def _terminate(run: RunState, event: Terminate) -> None:
    commit, steps = run.change(cancel="raised", is_cancel_by_parent=False), run.steps
    if steps.running or steps.finished:
        # This commit may fail, so the attempts go on until it is durable. Their workers are then told, or ask.
        run.actions.append(KeepAttempts(unstored_results(run)))
        run.storing += [step for step in steps.in_state("running", "stopping", "finished") if step.runner is not None]
        drop_steps(run)
        run.awaits = commit
    end(run, b"", Error("Canceled", f"{run.shown} was ended by an operator"))


# Signals


@on(SignalRequest, *QUEUED, "asleep", *WORKING, *STUCK)
def _signal(run: RunState, event: SignalRequest) -> None:
    _store_signal(run, event)
    _wake(run)


@on(SignalRequest, "failed")
def _signal_failed_run(run: RunState, event: SignalRequest) -> None:
    """Refuse a signal. Store a one-way message instead, for a later ``resume()``: its sender would see no error."""
    if not event.is_message:
        refuse_ended(run)
    try:
        _store_signal(run, event)
    except Overloaded:
        run.actions.append(
            CountDropped(f"its run has failed, and has {UNREAD_SIGNALS_MAX:,} unread signals {event.name}")
        )


@on(SignalRequest, "ended")
def _signal_ended_run(run: RunState, event: SignalRequest) -> None:
    if not event.is_message:
        refuse_ended(run)
    if run.record.is_cancel_by_parent:
        _signal_failed_run(run, event)
    else:
        run.actions.append(CountDropped(f"the signal {event.name} has arrived after the end of its run"))


def _store_signal(run: RunState, event: SignalRequest) -> None:
    program, name, signals = run.program, event.name, run.record.signals
    if name not in program.signals:
        raise InvalidArgument(f"unknown signal {name!r}: {program.name} has {', '.join(program.signals) or 'none'}")
    _check_size(run, event.value, f"the signal {name}")
    program.decode(event.value, program.signals[name], f"the signal {name}")
    first, last = signals.get(name, (0, 0))
    if last - first >= UNREAD_SIGNALS_MAX:  # per name, so that other signals cannot crowd out the awaited one
        raise Overloaded(
            f"{run.shown} has {UNREAD_SIGNALS_MAX:,} unread signals {name}: try again when it has read some"
        )
    commit = run.change(signals={**signals, name: (first, last + 1)})
    commit.rows += ((SIGNALS, f"{name}/{last}", JournalEntry("signal", name, run.now, value=event.value)),)


# Parents and children


def has_many_parents(record: RunRecord) -> bool:
    """Return whether the run is open, and at least half of ``PARENTS_MAX`` parents already wait for it.

    If so, ``start()`` does not subscribe another parent to the outcome. The other half of ``PARENTS_MAX`` is reserved
    for parents that call ``result()``.
    """
    return record.ended is None and record.parents >= PARENTS_MAX // 2


@on(Follow, *QUEUED, "asleep", *WORKING, *STUCK)
def _add_parent(run: RunState, event: Follow) -> None:
    if run.record.parents >= PARENTS_MAX:
        raise Overloaded(f"{PARENTS_MAX:,} runs wait for {run.shown} already: try again after its end")
    _subscribe(run, event.parent)


def _subscribe(run: RunState, parent: Parent) -> None:
    count, subscription = run.record.parents, (parent.workflow, parent.key, parent.incarnation, parent.step)
    if not count:
        run.change(parents=1, first_parent=subscription)
    else:
        run.change(parents=count + 1).rows += ((PARENTS, f"{count:05}", Parent(*subscription)),)


@on(Follow, *TERMINAL)
def _send_outcome_to_parent(run: RunState, event: Follow) -> None:
    assert event.outcome is not None, "the run has ended"
    send_outcome(run, event.parent, event.outcome)


@on(ReturnOutcome, "absent", *QUEUED, "asleep", *WORKING, *STUCK, *TERMINAL)
def _return_outcome(run: RunState, event: ReturnOutcome) -> None:
    send_outcome(run, event.parent, event.outcome)


ignore(ChildEnded, "absent")


@on(ChildEnded, "ended")
def _store_outcome_if_resumable(run: RunState, event: ChildEnded) -> None:
    if run.record.is_cancel_by_parent:
        _store_outcome_of_child(run, event)


@on(ChildEnded, *QUEUED, "asleep", *WORKING, *STUCK, "failed")
def _store_outcome_of_child(run: RunState, event: ChildEnded) -> None:
    """Store a child's outcome. A failed run does so too, because it may be resumed, and a child sends only once."""
    record = run.record
    if event.incarnation != record.incarnation:
        # The subscription is from before a restart(), or from an erased run with this id. In the first case, store the
        # outcome outside the journal, because the restarted run may ask for it after the child has been erased.
        has_restarted = identity_of(event.incarnation) == identity_of(record.incarnation)
        if has_restarted:
            run.change(earlier=keep_earlier_outcomes(run.write(), record.earlier, {event.subscription: event.outcome}))
        return
    key, renewals = split_subscription(event.subscription)
    if renewals < event.forgotten_before:
        return
    run.write().entries.append((CHILD + key, event.outcome, False))
    if run.phase not in TERMINAL:
        _wake(run)
    if run.replay is not None:
        waits_of(run).add_child(key, event.outcome)


# Reminders

ignore(Remind, "absent", *QUEUED)


@on(Remind, "asleep", "stuck")
def _load_for_reminder(run: RunState, event: Remind) -> None:
    """Load the run. Each new owner of a stuck run retries it once, because the new owner's code may fix the bug."""
    if run.phase == "asleep" or run.record.epoch != run.epoch:
        if event.is_store_failing:
            # Test the store by rewriting the unchanged record. If that fails too, the reminder is retried later, and no
            # replay has been wasted.
            run.change()
        run.load(is_in_request=True)


@on(Remind, *WORKING, "settling", "retrying")
def _look_for_due_timers(run: RunState, event: Remind) -> None:
    if run.phase == "resting":
        run.phase = "resuming"
    run.actions.append(SCHEDULE_TICK)


@on(Remind, *TERMINAL)
def _notify_waiting_parents(run: RunState, event: Remind) -> None:
    """Send an ended run's outcome to the parents that still wait for it."""
    if run.record.parents:
        assert event.rows.outcome is not None, "the run has wanted it"
        notified_count = notify_parents(run, event.rows.parents, event.rows.outcome)
        run.change(**{"timer": run.now} if notified_count else {"parents": 0, "timer": None})


# Resume


@on(Resume, *QUEUED, *WORKING)
def _refuse_resume(run: RunState, event: Resume) -> None:
    raise InvalidArgument(f"{run.shown} is not stuck and has not failed, so nothing was changed")


@on(Resume, "asleep")
def _repair_waiting_run(run: RunState, event: Resume) -> None:
    """Resume a waiting run whose journal no longer matches the code. Otherwise it would become stuck when it wakes."""
    if not event.position:
        _refuse_resume(run, event)
    _begin_repair(run, event)
    _wake(run)


@on(Resume, *STUCK)
def _resume_stuck(run: RunState, event: Resume) -> None:
    if event.from_step is None:
        _move_deadline(run, event)
        repairs = _append_repair(run, None, run.record.steps + 1)
        run.change(repairs=repairs, status="running", reason="", line="", traceback="")
    else:
        _begin_repair(run, event)
    if run.phase == "stuck":
        run.phase = "asleep"
    elif run.phase == "retrying" and event.from_step is None:
        run.phase = "resuming"
    else:
        # Load the run again once its attempts in this worker have ended. Stop waiting for its attempts in other
        # workers: they keep running, and the run waits for them again after the load.
        run.phase = "reopening"
        run.unload()
        run.actions += [run.steps.stop(step) for step in run.steps.in_state("running") if step.runner is not None]
    _wake(run)


@on(Resume, "ended")
def _resume_canceled_child(run: RunState, event: Resume) -> None:
    if not (event.withdraws_cancel and run.record.is_cancel_by_parent):
        refuse_ended(run)
    _resume_failed(run, event)


@on(Resume, "failed")
def _resume_failed(run: RunState, event: Resume) -> None:
    _begin_repair(run, event)
    run.is_past_deadline = False
    if event.withdraws_cancel:
        run.change(cancel="", is_cancel_by_parent=False)
    elif run.record.cancel == "requested":
        run.change(**pending_cancel_fields(run))
    if run.record.deadline is not None:
        run.write().reminders += ((DEADLINE, run.record.deadline),)
    if event.withdraws_cancel and (run.record.begins or 0.0) > run.now:  # it was canceled during its delay
        run.phase = "delayed"
        run.change(is_queued=True, is_waiting=True).reminders += ((START, run.record.begins),)
        return
    if run.record.left_limit_at is None and must_queue(run):
        enqueue(run, run.now)
        return
    run.phase = "asleep"
    _wake(run)


def _move_deadline(run: RunState, event: Resume) -> None:
    """Apply ``resume(deadline=)``.

    If the run has not ended and its old deadline has already passed, ignore the new one: the old deadline cancels it.
    """
    record = run.record
    if event.deadline is not None and (
        record.ended is not None or record.deadline is None or run.now < record.deadline
    ):
        run.change(deadline=run.now + event.deadline).reminders += ((DEADLINE, run.now + event.deadline),)


def _begin_repair(run: RunState, event: Resume) -> None:
    """Note in the record that ``resume()`` must change the journal. A failed run reopens, and so no longer expires.

    The journal is changed later, because it may be too long for one commit.
    """
    check_parents_notified(run)
    _move_deadline(run, event)
    record, position = run.record, event.position
    anchors = record.patch_marks
    # Forget the patched() calls that run() first made while handling the failure. The resumed run will not reach them.
    if event.from_step is None:
        anchors = {name: anchor for name, anchor in anchors.items() if anchor.position < position}
    commit = run.change(
        repairs=_append_repair(run, event.from_step, position), is_repairing=True, generation=record.generation + 1,
        status="running", ended=None, timer=None, reason="", line="", traceback="", patch_marks=anchors,
    )  # fmt: skip
    if record.ended is not None:
        commit.replaced += ((END, None),)


def _append_repair(run: RunState, from_step: int | None, position: int) -> tuple[Repair, ...]:
    """Return the record's list of recent ``resume()`` calls, with this call added."""
    return (*run.record.repairs[1 - REPAIRS_KEPT :], Repair(run.now, run.record.status, from_step, position))
