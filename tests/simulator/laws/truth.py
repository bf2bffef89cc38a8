"""Checks that each result or error is truthful: it says correctly whether the request took effect, or "unknown".

This file checks the requests of callers, and those that a run sends to its children. Each ``_rule_broken_by_*``
function returns the rule that an answer breaks, or a false value. ``audit.py`` checks the rest of this law, *truth*:
listings and health.
"""

import math

from quorate.errors import (
    CallFailed,
    Canceled,
    Indeterminate,
    InvalidArgument,
    NoSuchRun,
    NotHappened,
    RunEnded,
    StepFailed,
    WaitTimeout,
)
from simulator.laws import keeping
from simulator.laws.judge import Violation
from simulator.stories.library import Declined

LAW = "truth"
ENDED = {"completed", "failed", "canceled"}
_ERROR_KINDS = {Declined: "declared", StepFailed: "StepFailed", WaitTimeout: "WaitTimeout", Canceled: "Canceled"}
"""For each exception that a caller can get, the kind under which the journal stores that error."""


def check(judge):
    for request in judge.requests:
        if request.ended < math.inf:
            find_broken_rule = (
                _rule_broken_by_call if request.action in ("call", "send") else _rule_broken_by_run_request
            )
            if rule := find_broken_rule(judge, request):
                answer = repr(request.result) if request.error is None else repr(request.error)
                yield Violation(LAW, rule, f"{request} has ended with {answer[:200]}")
    yield from _check_options(judge)
    for model in judge.matching_models():
        for operation in model.operations:
            if (
                operation.entry is not None
                and operation.entry.stored_at >= model.segment.since
                and not operation.is_abandoned
            ):
                find_broken_rule = _rule_broken_by_step if operation.kind == "step" else _rule_broken_by_child_request
                if rule := find_broken_rule(judge, model, operation):
                    outcome = operation.entry.error["message"] if operation.entry.error else operation.entry.value
                    text = f"{model.segment.history.name}: {operation} has ended with {outcome!r:.200}"
                    yield Violation(LAW, rule, text)


def _check_options(judge):
    """Check that a run's record has the ``group`` and ``deadline`` it was started with. Other checks rely on both."""
    for history in judge.store_history.histories:
        record = history.writes[0].record
        stored = record.group, None if record.deadline is None else round(record.deadline - record.started, 3)
        requested = [(options.get("group") or "", options.get("deadline")) for _, options in judge.starts_of(history)]
        if requested and stored not in requested:
            text = f"{history.name} has the group and the deadline {stored}, and not {requested[0]}"
            yield Violation(LAW, "a run has the options of its start", text)


def _has_unique_token(judge, request):
    return sum(other.token == request.token for other in judge.requests) == 1 and "daily" not in request.token


def _rule_broken_by_call(judge, request):
    method = request.options.get("method", "add")
    effects = [effect for effect in judge.store_history.effects if effect.label.startswith(request.token)]
    direct_effects = [effect for effect in effects if effect.label == request.token]
    is_stored = any(effect.token == request.result and effect.at <= request.ended for effect in direct_effects)
    if request.result and not (is_stored or judge.may_miss_write(request.result)):
        return "a result means that the call is stored"
    if isinstance(request.error, (NotHappened, InvalidArgument)) and effects and _has_unique_token(judge, request):
        return "NotHappened means that nothing is stored"
    is_atomic = method not in ("add_plainly", "add_later") and _has_unique_token(judge, request)
    if (
        isinstance(request.error, (CallFailed, Declined))
        and direct_effects
        and is_atomic
        and "erased" not in str(request.error)
    ):
        return "an idempotent call that raises stores nothing"
    return None


def _may_have_changed(request, history):
    if request.action in ("start", "execute"):
        return history.input == request.token and history.since >= request.began
    is_written = any(request.began <= write.at <= request.ended for write in history.writes)
    return request.action in ("cancel", "resume", "end") and is_written


def _rule_broken_by_run_request(judge, request):
    if request.action not in ("start", "execute", "result", "signal", "cancel", "resume", "status", "end", "read"):
        return None
    histories, error = judge.store_history.histories_of(request.run, request.began, request.ended), request.error
    statuses = {status for history in histories for status in history.statuses(request.began, request.ended)}
    is_start = request.action in ("start", "execute")
    has_existed = any(history.since <= request.began and history.until >= request.ended for history in histories)
    if isinstance(error, NoSuchRun) and request.action == "execute" and statuses <= ENDED:
        is_external_without_middleware = request.process is judge.stage.caller and not judge.story.is_observed
        return is_external_without_middleware and "execute() answers with the run that it has found"
    if isinstance(error, NoSuchRun):
        return has_existed and "NoSuchRun means that there is no run"
    if isinstance(error, RunEnded):
        return not statuses & ENDED and "RunEnded means that the run has ended"
    if isinstance(error, CallFailed) and not isinstance(error, StepFailed) and error.type == "ResultErased":
        is_repetition = any(request.token in history.signals for history in histories)
        # A request is sent again if a fault has lost its answer, and the run that it changed may be erased by then.
        is_own_run = any(
            _may_have_changed(request, history) and history.until <= request.ended
            and judge.stage.had_fault(max(history.since, request.began), request.ended)
            for history in histories
        )  # fmt: skip
        return not (is_repetition or is_own_run) and "a request for a run is not refused for an earlier run"
    if is_start and isinstance(error, InvalidArgument) and all(history.input == request.token for history in histories):
        return "a start is refused only for another input"
    if request.action == "signal" and isinstance(error, InvalidArgument):
        return "a signal is not refused for the key of another"
    is_refusal = isinstance(error, (NotHappened, InvalidArgument)) or (
        isinstance(error, CallFailed) and not isinstance(error, StepFailed)
    )
    if is_refusal and request.action in ("start", "signal"):
        is_stored = request.token in judge.store_history.token_stored_at and _has_unique_token(judge, request)
        return is_stored and "NotHappened means that nothing is stored"
    if is_refusal or isinstance(error, Indeterminate) or request.action == "read":
        return None
    if is_start and not (histories := [history for history in histories if history.input == request.token]):
        return "a start that has returned is stored"
    if request.action in ("execute", "result"):
        kind = next((name for cls, name in _ERROR_KINDS.items() if isinstance(error, cls)), None)
        is_other_error = error is not None and kind is None
        has_outcome = is_other_error or _has_outcome(histories, request.result, kind, 0, request.ended)
        return not has_outcome and "a result is that of its run"
    if error is not None:
        return None
    if request.action == "resume" and request.options.get("from_step", 1) > 1:
        compensations = {name for name, options in judge.program.steps.items() if options.get("how") == "step"}
        for history in histories:
            for segment in history.segments[1:]:
                previous_segment = history.segment_at(segment.since - 1e-9)
                has_compensated = any(
                    attempt.step in compensations
                    and attempt.how_ended != "canceled"
                    and not judge.stage.had_fault(attempt.began, segment.since)
                    for attempt in judge.attempts_in(previous_segment)
                )
                if has_compensated and segment.repair and segment.repair.get("from_step", 1) > 1:
                    return "a run that has compensated can only begin again"
    if request.action == "signal" and not any(request.token in history.signals for history in histories):
        return "a signal that is acknowledged is stored"
    if request.action == "status" and request.result not in statuses:
        return "a status is that of the rows"
    return None


def _has_outcome(histories, value, kind, begin, end):
    """Return whether a run had the result ``value``, or an error of ``kind``, between ``begin`` and ``end``."""
    return any(
        entry.stored_at <= end
        and (segment.until >= begin or segment is history.segments[-1])
        and ((entry.error["kind"], None) if entry.error else (None, entry.value)) == (kind, value)
        for history in histories
        for segment in history.segments
        if (entry := segment.entries.get("end"))
    )


def _rule_broken_by_step(judge, model, operation):
    options, error = judge.program.steps[operation.name], operation.entry.error
    attempts = [
        attempt
        for attempt in judge.witness.attempts
        if attempt.history is model.segment.history
        and (attempt.step, attempt.at) == (operation.name, operation.arguments[0])
        and attempt.began <= operation.entry.stored_at  # a resume adds later ones
    ]
    if error is None:
        is_result = any(
            attempt.token == operation.entry.value.strip() and attempt.how_ended in ("succeed", "linger")
            for attempt in attempts
        )
        return not is_result and "the result of a step is that of an attempt"
    if error["kind"] == "declared" or any(attempt.how_ended == "give up" for attempt in attempts):
        return None
    unseen = judge.count_unseen_failures(operation.name, model.segment.history.since, operation.entry.stored_at)
    may_have_killed_worker = unseen or (attempts and _may_have_killed(judge, attempts[-1], operation.entry))
    if error.get("type") == "WorkerLost" and not may_have_killed_worker:
        return "WorkerLost means that the step may have killed its worker"
    failed_attempts = [
        attempt
        for attempt in attempts
        if attempt.how_ended not in ("succeed", "linger", "canceled", "retry later", "pause the pool")
        or judge.has_timed_out(attempt, math.inf)
        or _may_have_killed(judge, attempt, operation.entry)
    ]
    count = len(failed_attempts) + _count_timeouts_before_code(options, attempts, operation.entry) + unseen
    return count < options.get("attempts", 10) and "StepFailed means that the attempts are used up"


def _count_timeouts_before_code(options, attempts, outcome):
    """Return how many attempts may have timed out before their code began.

    Before a retry runs its code, Quorate retracts the output items of earlier attempts. The time for that counts toward
    the retry's timeout.
    """
    first = next((attempt for attempt in attempts if attempt.items), None)
    return 0 if first is None else max(outcome.stored_at - first.until, 0.0) // options.get("timeout", 600)


def _may_have_killed(judge, attempt, outcome):
    """Return whether Quorate may blame an attempt for the loss of its worker.

    Quorate must not blame the attempt if the worker was killed by another step that had already killed several workers.
    """
    process, session = attempt.process, attempt.session
    has_lost_session = (
        session is None or session.is_forced or min(session.lost_at, session.expired_at) < process.died_at
    )
    if attempt.has_session(outcome.stored_at) or (process.has_left and not has_lost_session):
        return False
    is_kept = keeping.keeps_attempts(process) and process.died_at > outcome.stored_at
    if is_kept and not keeping.was_given_away(judge, attempt, outcome.stored_at):
        return False
    if process.died_at > outcome.stored_at:  # the worker only lost its session, but to other workers it looks dead
        return len(judge.stage.workers) > 1
    if any(
        worker is not process and worker.started_at < process.died_at <= worker.died_at
        for worker in judge.stage.workers
    ):
        return True  # a planned move to another worker may have made Quorate forget which step crashes workers
    crashes = [
        attempt
        for attempt in judge.witness.attempts
        if attempt.how_ended == "crash" and attempt.began <= process.died_at
    ]
    killer = next((attempt for attempt in crashes if attempt.process is process), None)
    return killer in (None, attempt) or sum(attempt.step_id == killer.step_id for attempt in crashes) < 3


def _rule_broken_by_child_request(judge, model, operation):
    if not operation.target or operation.target.startswith("Account/"):
        return None
    entry, began = operation.entry, judge.earliest_begin(model, operation)
    histories = judge.store_history.histories_of(operation.target, began, entry.stored_at)
    was_absent = not any(history.since <= began and history.until >= entry.stored_at for history in histories)
    if operation.kind == "child":
        return _rule_broken_by_child_result(judge, model, operation, histories, was_absent)
    if operation.name == "start":
        if entry.error is None:
            has_input = any(
                history.input == operation.arguments[0]
                for history in judge.store_history.histories_of(operation.target)
            )
            return not has_input and "a start that has returned is stored"
        return (
            all(history.input == operation.arguments[0] for history in histories)
            and "a start is refused only for another input"
        )
    has_ended = operation.name == "signal" and any(
        history.statuses(began, entry.stored_at) & ENDED for history in histories
    )
    if entry.error is not None:
        return not (was_absent or has_ended) and "a request for an open child does not fail"
    is_lost = operation.name == "signal" and not any(operation.arguments[0] in history.signals for history in histories)
    return is_lost and "a signal that is acknowledged is stored"


def _children_started_before(judge, segment, name):
    """Return the histories of the runs called ``name`` that an earlier segment of the same parent has started."""
    earlier = [model for model in judge.matching_models() if model.segment.history is segment.history]
    inputs = [
        operation.arguments[0]
        for model in earlier
        if model.segment.since < segment.since
        for operation in model.operations
        if (operation.target, operation.name) == (name, "start")
    ]
    histories = judge.store_history.histories_of(name, segment.history.since, segment.since)
    return [history for history in histories if history.input in inputs]


def _rule_broken_by_child_result(judge, model, operation, histories, was_absent):
    entry, segment = operation.entry, model.segment
    if entry.until is not None:  # the wait has timed out
        return None
    if entry.kind != "child":
        return not was_absent and "a request for an open child does not fail"
    if operation.start is not None:
        begin, end = judge.earliest_begin(model, operation.start), operation.start.entry.stored_at
        # After resume(), the repeated start finds the child that was started before.
        may_reuse_child = segment.repair is not None and end >= segment.since
        histories = judge.store_history.histories_of(operation.target, 0.0 if may_reuse_child else begin, end)
        histories = [history for history in histories if history.input == operation.start.arguments[0]]
    else:
        histories = judge.store_history.histories_of(
            operation.target, segment.entries["input"].stored_at, entry.stored_at
        )
        if was_absent:
            # The reference on workflows: "Suppose that the parent started the child, and then called self.restart().
            # If the child has been erased and its id is unused, the parent still gets the child's outcome."
            histories += _children_started_before(judge, segment, operation.target)
    since = segment.since if segment.repair and "from_step" in segment.repair else 0.0
    is_correct = _has_outcome(histories, entry.value, entry.error and entry.error["kind"], since, entry.stored_at)
    return not is_correct and "a child's outcome is that of the run that was started"
