"""An answer or an error tells whether a request has happened, or says that this is unknown.

That holds for the requests of callers, and for those that a run makes of its children. ``audit.py`` has the rest.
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
from simulator.laws.judge import Violation
from simulator.library import Declined

LAW = "truth"
ENDED = {"completed", "failed", "canceled"}
_KINDS = {Declined: "declared", StepFailed: "StepFailed", WaitTimeout: "WaitTimeout", Canceled: "Canceled"}


def check(judge):
    for request in judge.requests:
        if request.ended < math.inf:
            find_lie = _lie_about_call if request.action in ("call", "send") else _lie_about_run
            if lie := find_lie(judge, request):
                answer = repr(request.result) if request.error is None else repr(request.error)
                yield Violation(LAW, lie, f"{request} has ended with {answer[:200]}")
    yield from _check_options(judge)
    for model in judge.fitting_models():
        for ask in model.asks:
            if ask.entry is not None and ask.entry.stored_at >= model.chapter.since and not ask.is_abandoned:
                find_lie = _lie_about_step if ask.kind == "step" else _lie_about_child
                if lie := find_lie(judge, model, ask):
                    outcome = ask.entry.error["message"] if ask.entry.error else ask.entry.value
                    text = f"{model.chapter.life.name}: {ask} has ended with {outcome!r:.200}"
                    yield Violation(LAW, lie, text)


def _check_options(judge):
    """The other judges take a run's group and deadline from its record."""
    for life in judge.ledger.lives:
        record = life.writes[0].record
        stored = record.group, None if record.deadline is None else round(record.deadline - record.started, 3)
        asked = [(options.get("group") or "", options.get("deadline")) for _, options in judge.starts_of(life)]
        if asked and stored not in asked:
            text = f"{life.name} has the group and the deadline {stored}, and not {asked[0]}"
            yield Violation(LAW, "a run has the options of its start", text)


def _is_alone(judge, request):
    return sum(other.token == request.token for other in judge.requests) == 1 and "daily" not in request.token


def _lie_about_call(judge, request):
    method = request.options.get("method", "add")
    effects = [effect for effect in judge.ledger.effects if effect.mark.startswith(request.token)]
    own = [effect for effect in effects if effect.mark == request.token]
    is_stored = any(effect.token == request.result and effect.at <= request.ended for effect in own)
    if request.result and not (is_stored or judge.may_hide_effects):
        return "a result means that the call is stored"
    if isinstance(request.error, (NotHappened, InvalidArgument)) and effects and _is_alone(judge, request):
        return "NotHappened means that nothing is stored"
    is_atomic = method not in ("add_plainly", "add_later") and _is_alone(judge, request)
    if isinstance(request.error, (CallFailed, Declined)) and own and is_atomic and "erased" not in str(request.error):
        return "an idempotent call that raises stores nothing"
    return None


def _lie_about_run(judge, request):
    if request.action not in ("start", "execute", "result", "signal", "cancel", "resume", "status", "end", "read"):
        return None
    lives, error = judge.ledger.lives_of(request.run, request.began, request.ended), request.error
    statuses = {status for life in lives for status in life.statuses(request.began, request.ended)}
    is_start = request.action in ("start", "execute")
    has_existed = any(life.since <= request.began and life.until >= request.ended for life in lives)
    if isinstance(error, NoSuchRun) and request.action == "execute" and statuses <= ENDED:
        is_plain = request.process is judge.stage.caller and not judge.story.is_observed
        return is_plain and "execute() answers with the run that it has found"
    if isinstance(error, NoSuchRun):
        return has_existed and "NoSuchRun means that there is no run"
    if isinstance(error, RunEnded):
        return not statuses & ENDED and "RunEnded means that the run has ended"
    if isinstance(error, CallFailed) and error.type == "ResultErased":
        is_repetition = any(request.token in life.signals for life in lives)
        return not is_repetition and "a request for a run is not refused for an earlier run"
    if is_start and isinstance(error, InvalidArgument) and all(life.input == request.token for life in lives):
        return "a start is refused only for another input"
    if request.action == "signal" and isinstance(error, InvalidArgument):
        return "a signal is not refused for the key of another"
    is_refusal = isinstance(error, (NotHappened, InvalidArgument)) or type(error) is CallFailed
    if is_refusal and request.action in ("start", "signal"):
        is_stored = request.token in judge.ledger.durable and _is_alone(judge, request)
        return is_stored and "NotHappened means that nothing is stored"
    if is_refusal or isinstance(error, Indeterminate) or request.action == "read":
        return None
    if is_start and not (lives := [life for life in lives if life.input == request.token]):
        return "a start that has returned is stored"
    if request.action in ("execute", "result"):
        kind = next((name for cls, name in _KINDS.items() if isinstance(error, cls)), None)
        is_other_error = error is not None and kind is None
        has_outcome = is_other_error or _has_outcome(lives, request.result, kind, 0, request.ended)
        return not has_outcome and "a result is that of its run"
    if error is not None:
        return None
    if request.action == "resume" and request.options.get("from_step", 1) > 1:
        undone = {name for name, options in judge.program.steps.items() if options.get("how") == "step"}
        for life in lives:
            for chapter in life.chapters[1:]:
                former = life.chapter_at(chapter.since - 1e-9)
                has_compensated = any(one.step in undone and one.how != "canceled" for one in judge.attempts_in(former))
                if (
                    has_compensated
                    and chapter.repair
                    and chapter.repair.get("from_step", 1) > 1
                    and not judge.stage.had_trouble(former.since, chapter.since)
                ):
                    return "a run that has compensated can only begin again"
    if request.action == "signal" and not any(request.token in life.signals for life in lives):
        return "a signal that is acknowledged is stored"
    if request.action == "status" and request.result not in statuses:
        return "a status is that of the rows"
    return None


def _has_outcome(lives, value, kind, begin, end):
    """Return whether one of some runs has had a result or a kind of error as its outcome within an interval."""
    return any(
        entry.stored_at <= end
        and (chapter.until >= begin or chapter is life.chapters[-1])
        and ((entry.error["kind"], None) if entry.error else (None, entry.value)) == (kind, value)
        for life in lives
        for chapter in life.chapters
        if (entry := chapter.entries.get("end"))
    )


def _lie_about_step(judge, model, ask):
    options, error = judge.program.steps[ask.name], ask.entry.error
    attempts = [
        attempt
        for attempt in judge.witness.attempts
        if attempt.life is model.chapter.life and (attempt.step, attempt.at) == (ask.name, ask.arguments[0])
    ]
    if error is None:
        is_result = any(one.token == ask.entry.value.strip() and one.how in ("succeed", "linger") for one in attempts)
        return not is_result and "the result of a step is that of an attempt"
    if error["kind"] == "declared" or any(attempt.how == "give up" for attempt in attempts):
        return None
    unseen = judge.count_unseen_failures(ask.name, model.chapter.life.since, ask.entry.stored_at)
    is_suspect = unseen or (attempts and _may_have_killed(judge, attempts[-1], ask.entry))
    if error.get("type") == "WorkerLost" and not is_suspect:
        return "WorkerLost means that the step may have killed its worker"
    failed = [
        attempt
        for attempt in attempts
        if attempt.how not in ("succeed", "linger", "canceled", "retry later", "pause the pool")
        or judge.has_timed_out(attempt, math.inf)
        or _may_have_killed(judge, attempt, ask.entry)
    ]
    count = len(failed) + _count_unseen_timeouts(options, attempts, ask.entry) + unseen
    return count < options.get("attempts", 10) and "StepFailed means that the attempts are used up"


def _count_unseen_timeouts(options, attempts, outcome):
    """Return how many attempts may have timed out before their code began, while earlier items were retracted."""
    first = next((attempt for attempt in attempts if attempt.items), None)
    return 0 if first is None else max(outcome.stored_at - first.until, 0.0) // options.get("timeout", 600)


def _may_have_killed(judge, attempt, outcome):
    """Return whether the worker of an attempt seems to have died of it, and not of a step that has killed before."""
    process = attempt.process
    is_lost = attempt.session is None or attempt.session.is_forced or attempt.session.lost_at < process.died_at
    if attempt.has_session(outcome.stored_at) or (process.has_left and not is_lost):
        return False
    if process.died_at > outcome.stored_at:  # it has only lost its session, and could tell nobody but itself
        return len(judge.stage.workers) > 1
    if any(one is not process and one.started_at < process.died_at <= one.died_at for one in judge.stage.workers):
        return True  # a planned move may have cleared the real cause of suspicion
    crashes = [one for one in judge.witness.attempts if one.how == "crash" and one.began <= process.died_at]
    killer = next((one for one in crashes if one.process is process), None)
    return killer in (None, attempt) or sum(one.step_id == killer.step_id for one in crashes) < 3


def _lie_about_child(judge, model, ask):
    if not ask.target or ask.target.startswith("Account/"):
        return None
    entry, began = ask.entry, judge.began_at(model, ask)
    lives = judge.ledger.lives_of(ask.target, began, entry.stored_at)
    was_absent = not any(life.since <= began and life.until >= entry.stored_at for life in lives)
    if ask.kind == "child":
        return _lie_about_result(judge, model, ask, lives, was_absent)
    if ask.name == "start":
        if entry.error is None:
            has_input = any(life.input == ask.arguments[0] for life in judge.ledger.lives_of(ask.target))
            return not has_input and "a start that has returned is stored"
        return all(life.input == ask.arguments[0] for life in lives) and "a start is refused only for another input"
    has_ended = ask.name == "signal" and any(life.statuses(began, entry.stored_at) & ENDED for life in lives)
    if entry.error is not None:
        return not (was_absent or has_ended) and "a request for an open child does not fail"
    is_lost = ask.name == "signal" and not any(ask.arguments[0] in life.signals for life in lives)
    return is_lost and "a signal that is acknowledged is stored"


def _lie_about_result(judge, model, ask, lives, was_absent):
    entry, chapter = ask.entry, model.chapter
    if entry.until is not None:  # it has timed out
        return None
    if entry.kind != "child":
        return not was_absent and "a request for an open child does not fail"
    if ask.start is not None:
        begin, end = judge.began_at(model, ask.start), ask.start.entry.stored_at
        is_kept = chapter.repair is not None and end >= chapter.since  # a forgotten start finds the earlier child
        lives = judge.ledger.lives_of(ask.target, 0.0 if is_kept else begin, end)
        lives = [life for life in lives if life.input == ask.start.arguments[0]]
    else:
        lives = judge.ledger.lives_of(ask.target, chapter.entries["input"].stored_at, entry.stored_at)
    since = chapter.since if chapter.repair and "from_step" in chapter.repair else 0.0
    is_true = _has_outcome(lives, entry.value, entry.error and entry.error["kind"], since, entry.stored_at)
    return not is_true and "a child's outcome is that of the run that was started"
