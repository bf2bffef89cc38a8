"""Checks that all stored work progresses by itself once the faults have ended.

It also checks that a run is stuck only for a documented reason.
"""

import itertools
import math

from simulator.laws import permits, queues
from simulator.laws.judge import Violation
from simulator.laws.model import WAITS
from simulator.laws.rows import find_unrelayed_rows

LAW = "progress"
SOON_SECONDS = 40.0
"""The checks wait only for timers that expire within this time, and so not for the 50-minute timers of some stories."""
LATE_SECONDS = 2.0
"""How late a timer may fire without faults, in addition to clock skew and the time of a few commits."""
PAIR_BYTES = 32
"""The name of a message's row begins with this many bytes that identify its sender and its receiver."""
ENDED_STATUSES = ("completed", "failed", "canceled")


def check(judge):
    for segment in judge.journal_segments():
        for before, write in itertools.pairwise([None, *segment.writes]):
            has_changed = before is None or (before.status, before.record.reason) != (write.status, write.record.reason)
            if write.status == "stuck" and write.record.is_repairing:
                yield Violation(LAW, "a repair is carried out", f"{segment.history.name} is stuck again without it")
            elif write.status == "stuck" and has_changed and not _is_stuck_for_valid_reason(judge, segment, write):
                record = write.record
                text = f"{segment.history.name} is stuck at {record.line}: {record.reason[:300]}"
                yield Violation(LAW, "a run is stuck only for a reason of the manual", text)
    for model in judge.matching_models():
        for operation in model.operations:
            if operation.seconds is not None and operation.entry is not None and operation.entry.until is not None:
                yield from _check_lateness(judge, model, operation)


def _check_lateness(judge, model, operation):
    """Check that a timer fires at most a few seconds late, unless there was a fault or slots moved between workers."""
    segment, entry, story = model.segment, operation.entry, judge.story
    began, late = judge.earliest_begin(model, operation), entry.ended - operation.since - operation.seconds
    slack = LATE_SECONDS + judge.stage.clocks.spread(segment.since, entry.stored_at)
    slack += 20 * (story.latency + story.commit_latency)
    if late < slack or (segment.repair and entry.stored_at - late < segment.since + slack):
        return
    span = max(entry.stored_at - late, began), entry.stored_at  # a fault before the due time is no excuse
    had_no_fault_or_move = not (judge.stage.had_fault(*span) or judge.stage.had_slot_moves(*span))
    if had_no_fault_or_move and segment.history.statuses(*span) <= {"running", *ENDED_STATUSES}:
        yield Violation(
            LAW, "a timer fires on time", f"{segment.history.name}: {operation} has ended {late:.1f} s late"
        )


def _is_stuck_for_valid_reason(judge, segment, write):
    """Return whether the run, which ``write`` stores as stuck, is stuck for a reason that the manual allows."""
    history, version, reason = segment.history, write.process.version, write.record.reason
    segments = [one for one in history.segments if one.since <= write.at]
    if any(judge.program.patches[name] > version for name in write.record.patches):
        return True  # after a rollback, the code does not match the journal
    if "Bug" in reason:
        return any(
            execution.how_ended == "has a bug" and execution.history is history and execution.ended <= write.at
            for execution in judge.witness.executions
        ) or any(judge.model_for_version(segment, version).bug_at is not None for segment in segments)
    if "emits at most" in reason:
        return _count_output_items(judge, segment) >= judge.story.knobs["workflows.journal.output_log.ITEMS_MAX"]
    if "erased" in reason:
        return _may_have_erased(judge, ("close",), history.since, write.at)
    if "compensation" in reason and "raised" in reason:
        declined_label = reason.partition("raised Declined: ")[2].partition(";")[0]
        return judge.witness.declined_at.get(declined_label, math.inf) <= write.at or any(
            attempt.history is history and attempt.ended <= write.at and attempt.how_ended not in ("succeed", "fail")
            for attempt in judge.witness.attempts
            if judge.program.steps[attempt.step].get("how") == "step"
        )
    for attempt in judge.witness.attempts:
        if attempt.history is history and attempt.began <= write.at and attempt.step in reason:
            is_exhausted = judge.program.steps[attempt.step].get("on_exhausted") == "stuck" and "failed after" in reason
            if (is_exhausted and not _was_abandoned(judge, segment, attempt)) or "huge" in attempt.how_ended:
                return True
    step = reason.partition(" failed after")[0]
    if judge.count_unseen_failures(step, history.since, write.at):
        return judge.program.steps[step].get("on_exhausted") == "stuck"
    return any(map(judge.has_incompatible_deployment, segments))


def _may_have_erased(judge, methods, begin, end):
    """Return whether an operator's erasure, or a call of one of ``methods``, may have taken effect in an interval."""
    requests = (one for one in judge.requests if one.action == "erase" or one.options.get("method") in methods)
    return any(request.may_act(judge.stage, begin, end) for request in requests)


def _was_abandoned(judge, segment, attempt):
    """Return whether the program had canceled the step well before this attempt ended."""
    model, stored_at = judge.model(segment), {entry.position: entry.stored_at for entry in segment.outcomes()}
    had_fault_or_move = any(
        had_disturbance(attempt.began, attempt.until)
        for had_disturbance in (judge.stage.had_fault, judge.stage.had_slot_moves)
    )
    return not had_fault_or_move and any(
        (operation.name, *operation.arguments[:1]) == (attempt.step, attempt.at)
        and attempt.began < stored_at.get(operation.abandoned_at, math.inf) < attempt.ended - 0.5
        for operation in (model.operations if model else ())
    )


def _count_output_items(judge, segment):
    """Return an upper bound on the output items that a run has emitted.

    The count begins at the run's latest start, restart or ``resume(from_step=1)``.
    """
    segments, count = segment.history.segments, 0
    for earlier in reversed(segments[: segments.index(segment) + 1]):
        count += sum(len(attempt.items) for attempt in judge.attempts_in(earlier))
        count += len(judge.model_for_version(earlier, earlier.writes[-1].process.version).emitted)
        if earlier.repair is None or earlier.repair.get("from_step") == 1:
            return count
    return count


def find_due_work(judge):
    """Return a candidate violation for each piece of work that should be progressing now, but is not yet done.

    ``play.py`` calls this function repeatedly, and reports the candidates that persist for too long.
    """
    due = [*_find_due_rows(judge), *_find_due_requests(judge), *find_unrelayed_rows(judge)]
    now = judge.world.now
    due += [
        Violation(LAW, "an attempt ends", f"the {attempt} is running")
        for attempt in judge.witness.attempts
        if attempt.until > now and not (attempt.is_long or _may_wait_in_acquire(judge, attempt))
    ]
    for history in judge.store_history.histories:
        if history.until == math.inf and history.last.status in ("queued", "running"):
            due += _find_due_in_run(judge, history)
    return due


def _may_wait_in_acquire(judge, attempt):
    """Return whether an attempt may be blocked in ``acquire()``, because the limit has no free permit."""
    is_before_acquire = judge.program.steps[attempt.step].get("acquires") and not attempt.has_acquired
    return is_before_acquire and _is_limit_full(judge, "pool", permits.holders_of_pool(judge), "")


def _find_due_rows(judge):
    """Yield a candidate violation for each stored message or reminder that should have been delivered by now."""
    wall_time = judge.stage.caller.wall_time()
    for (component, key), rows in judge.store_history.rows.items():
        # A message to an account that is set aside keeps the later ones of its pair waiting.
        keeps_order = (judge.story.accounts or {}).get("keeps_order", True)
        blocked_pairs = {
            name[:PAIR_BYTES]
            for (kind, name), data in rows.items()
            if kind == "failed" and keeps_order and judge.store_history.read_message(data)[1] == "add"
        }
        for kind, name in sorted(rows):
            if kind == "message":
                receiver, method, failures = judge.store_history.read_message(rows[kind, name])
                if failures and method in ("start", "start_with", "signal", "cancel"):
                    # The receiving run refuses this message, and retries take minutes. Later messages from the same
                    # sender to that run must wait, so skip them too.
                    blocked_pairs.add(name[:PAIR_BYTES])
                elif name[:PAIR_BYTES] not in blocked_pairs:
                    text = f"{component}/{key.decode()} still has a message for {receiver}.{method}, after {failures} "
                    text += f"failures and {len(judge.store_history.effects)} effects"
                    yield Violation(LAW, "a stored message is delivered", text)
            elif component == "Branch":  # a per-worker daemon, whose reminders no other worker delivers
                continue
            elif kind == "reminder" and judge.witness.reminders.get(name.decode(), math.inf) < wall_time + SOON_SECONDS:
                yield Violation(LAW, "a reminder is delivered", f"{component}/{key.decode()} has {name.decode()}")
    delivered_names = {name for name, _, _ in judge.witness.delivered_reminders}
    for name in judge.witness.reminders.keys() - delivered_names:
        removal = judge.store_history.removed_reminders.get(name.encode())
        if removal is not None and not _may_have_dropped_reminder(judge, name, *removal):
            yield Violation(LAW, "a reminder is delivered", f"the reminder {name} is gone, and has not come")


def _may_have_dropped_reminder(judge, name, removed_at, key):
    """Return whether a request explains a deletion. An erase hides its rows at once, and deletes them later."""

    def erases_key(request):
        if request.action == "erase":
            return request.run == key
        account = request.options.get("account", "a")
        is_erase = request.options.get("method") == "close" and request.options["arguments"] == (True,)
        return is_erase and key in (f"Account/{account}", f"{account}/")

    set_at = judge.store_history.token_stored_at.get(name, removed_at)
    return _may_have_erased(judge, ("close", "forget_reminders"), removed_at, removed_at) or any(
        erases_key(request) and request.may_act(judge.stage, set_at, removed_at) for request in judge.requests
    )


def _find_due_requests(judge):
    """Yield a candidate violation for each open request, unless it is waiting for a run that has not ended."""
    for request in judge.requests:
        if request.ended < math.inf or request.process.is_dead:
            continue
        history = judge.store_history.history(*request.run.split("/", 1)) if request.run else None
        if (
            request.action not in ("execute", "result", "read")
            or history is None
            or history.last.status in ENDED_STATUSES
        ):
            yield Violation(LAW, "a request is answered", f"{request} is open after {len(request.items)} items")


def _find_due_in_run(judge, history):
    """Return the candidate violations for an open run that should be making progress."""
    segment, record = history.segments[-1], history.last.record
    now = min(worker.wall_time() for worker in judge.stage.workers)
    name = f"{history.name}, after {len(segment.writes)} commits,"
    if record.is_queued:
        if (
            (record.deadline or math.inf) < now + SOON_SECONDS and record.cancel != "raised"
        ):  # a run that has already received a cancel ignores its deadline
            return [Violation("cancel", "a deadline ends a queued run", f"{name} is still queued")]
        if record.limit:
            is_full = _is_limit_full(judge, "gate", permits.holders_of_gate(judge), record.group)
            violation = Violation("permits", "a queued run is admitted", f"{name} is queued")
            return [] if is_full else [violation]
        return [Violation(LAW, "after= ends", f"{name} is queued")] if record.begins < now + SOON_SECONDS else []
    if record.is_repairing:
        return [Violation(LAW, "a repair is carried out", f"{name} is being repaired")]
    # If the journal does not match the model, same_story.py reports that.
    if (model := judge.model(segment)) is None or judge.find_difference(model) is not None:
        return []
    if model.ending is not None or (model.bug_at is not None and not model.is_ending) or not model.waiting:
        return [Violation(LAW, "a run ends when its code has", f"{name} is running")]
    is_canceled = record.cancel == "requested" or (
        not record.cancel and (record.deadline or math.inf) < now + SOON_SECONDS
    )
    if is_canceled and not model.is_ending and not record.has_ignored_cancel:
        return [Violation("cancel", "a cancel reaches the code", f"{name} has not got its cancel")]
    return [
        violation
        for operation in model.waiting
        if (violation := _violation_if_operation_is_due(judge, model, operation, name, now))
    ]


def _violation_if_operation_is_due(judge, model, operation, name, now):
    """Return a candidate violation if an awaited step, call or wait should progress now, else a false value."""
    history, rule = model.segment.history, None
    if operation.kind not in WAITS:
        return _violation_if_step_is_due(judge, model, operation, name)
    if operation.seconds is not None and operation.since + operation.seconds < now + SOON_SECONDS:
        rule = "a timer fires"
    elif operation.kind == "signal" and history.last.unread.get(operation.name):
        rule = "a stored signal is read"
    elif operation.kind == "child":
        child = judge.store_history.history(*operation.target.split("/", 1))
        rule = (child is None or child.last.status in ENDED_STATUSES) and "a parent wakes when its child has ended"
    return rule and Violation(LAW, rule, f"{name} waits for {operation}")


def _violation_if_step_is_due(judge, model, operation, name):
    """Return a candidate violation if an awaited step or call should be running but is not, else None."""
    history, now = model.segment.history, judge.world.now
    running = [attempt for attempt in judge.witness.attempts if attempt.until > now]
    attempts = [
        attempt
        for attempt in judge.witness.attempts
        if attempt.history is history and (attempt.step, attempt.at) == (operation.name, *operation.arguments[:1])
    ]
    text, options = (
        f"{name} waits for {operation}, after {len(attempts)} attempts",
        judge.program.steps.get(operation.name, {}),
    )
    if operation.is_abandoned:
        return Violation(LAW, "a step that is given up ends", text)
    if any(attempt in running for attempt in attempts):
        return None
    uses_pool = options.get("limit") and judge.declares_limit(judge.stage, "pool")
    if uses_pool and _is_limit_full(judge, "pool", permits.holders_of_pool(judge), history.last.record.group):
        return None
    if not any(_has_room(judge, worker, history, operation.name, running) for worker in judge.stage.live_workers()):
        return None
    if uses_pool and "rate" in judge.story.pool:
        # Each start of other work uses up the rate. It changes this text, and so the time limit begins anew.
        text += f", and after {len(permits.holders_of_pool(judge))} starts at the rate"
    if uses_pool or "concurrency" in options:
        return Violation("permits", "no step waits while its permits are free", text)
    return Violation(LAW, "an open step is attempted", text)


def _has_room(judge, worker, history, step, running):
    """Return whether a worker could begin an attempt. Any worker may execute a task, but only its owner a step."""
    steps = [attempt.step for attempt in running if attempt.process is worker]
    if step in judge.story.workflows:
        return queues.has_room(judge, worker, step, steps)
    is_full = steps.count(step) >= judge.program.steps.get(step, {}).get("concurrency", math.inf)
    owner = history.last.process
    return not is_full and (worker is owner or owner not in judge.stage.live_workers())


def _is_limit_full(judge, limit, holders, group):
    if not judge.is_limit_declared(limit):
        return False
    if judge.is_limit_paused(limit):
        return True
    bounds, groups = getattr(judge.story, limit), [holder.group for holder in holders if holder.until > judge.world.now]
    return len(groups) >= bounds.get("concurrency", math.inf) or groups.count(group) >= bounds.get(
        "per_group", math.inf
    )
