"""Checks that nothing happens twice without a cause.

A step with a stored outcome does not run again, a call or message takes effect once, and each repeated attempt has a
cause.
"""

import collections
import itertools
import math
import re

from quorate.errors import LimitExceeded
from simulator.laws import keeping, rows
from simulator.laws.judge import Violation

LAW = "once"
ENDINGS_THAT_ALLOW_RETRY = ("fail", "crash", "retry later", "pause the pool", "error")
"""The values of ``Attempt.how_ended`` that justify another attempt."""
RETRY_SECONDS_MAX = 75.0
"""The longest pause between two deliveries of a message, with its jitter."""


def check(judge):
    yield from _check_stored_outcomes(judge)
    yield from _check_repeated_attempts(judge)
    yield from _check_effects(judge)
    yield from _check_messages(judge)
    yield from _check_signals(judge)
    yield from rows.check(judge)


def _check_stored_outcomes(judge):
    for segment in judge.journal_segments():
        for entry in segment.replaced_outcomes:
            yield Violation(
                LAW, "a stored outcome stays", f"outcome {entry.position} of {segment.history.name} is replaced"
            )
        for attempt, entry in itertools.product(judge.attempts_in(segment), segment.outcomes()):
            is_same_step = entry.kind == "step" and (entry.name, entry.arguments[0]) == (attempt.step, attempt.at)
            if is_same_step and entry.stored_at < attempt.began:
                yield Violation(LAW, "a stored outcome is not produced again", f"the {attempt} began after its outcome")


def _check_repeated_attempts(judge):
    attempts_by_step = collections.defaultdict(list)
    for attempt in judge.witness.attempts:
        attempts_by_step[attempt.history.segment_at(attempt.began), attempt.step, attempt.at].append(attempt)
    for attempts in attempts_by_step.values():
        for first, second in itertools.pairwise(attempts):
            if not (keeping.is_rightful(judge, first) and keeping.is_rightful(judge, second)):
                continue
            # A step in a finally block first ran because the try block raised Bug. Once a deployment has fixed the bug,
            # the code reaches that step without an error, so it counts as a new step with a new id.
            is_new_step = first.step in judge.stage.program.finally_steps_after_bugs and _versions_differ(first, second)
            if first.step_id != second.step_id and not is_new_step:
                yield Violation(LAW, "a step keeps its id", f"the {second} has another id than the one before it")
            if not _is_repeat_justified(judge, first, second):
                text = f"the {second} follows one that has ended with '{first.how_ended}'"
                yield Violation(LAW, "a repeated attempt has a cause", text)


def _versions_differ(first, second):
    return first.process.version != second.process.version


def _is_repeat_justified(judge, first, second):
    """Return whether there is a valid reason why the attempt ``second`` repeats the attempt ``first``."""
    is_unstorable = first.how_ended in ("return a huge result", "decline with a huge error")
    # emit() waits for a session or a store that is away.
    has_emit_given_up = first.emit_error is not None and not isinstance(first.emit_error, LimitExceeded)
    has_emit_given_up = has_emit_given_up and keeping.keeps_attempts(first.process)
    return (
        (first.how_ended in ENDINGS_THAT_ALLOW_RETRY and not has_emit_given_up)
        or (first.transaction is not None and first.transaction.has_failed)
        or judge.has_timed_out(first, second.began)
        or (is_unstorable and second.process is not first.process)
        or judge.may_have_lost_result(first, second.began)
        or "stuck" in first.history.statuses(first.began, second.began)
    )


def _check_effects(judge):
    """Check that each call or message to the simulator's ``Account`` component writes to its account only once.

    A run's call may be repeated after ``resume()`` has rewritten the journal, and in each new run with the same id.
    """
    for label, count in collections.Counter(effect.label for effect in judge.store_history.effects).items():
        histories = judge.store_history.histories_of(label.partition(" ")[0])
        allowed = sum(1 + sum(segment.repair is not None for segment in history.segments) for history in histories) or 1
        if count > allowed:
            yield Violation(LAW, "an effect is stored once", f"{label!r} has taken effect {count} times")
    for label in judge.witness.overlapping_labels:
        yield Violation(LAW, "calls of a key do not overlap", f"{label!r} has run beside another call")
    for model in judge.matching_models():
        for operation in model.operations:
            if (
                operation.name == "add"
                and operation.entry is not None
                and operation.entry.stored_at >= model.segment.since
            ):
                yield from _check_call(judge, model, operation)


def _check_call(judge, model, operation):
    """Check that a call with a stored result took effect, and that a call with a stored error did not.

    If a call could take effect after its error was stored, a compensation could run before the write that it undoes.
    """
    segment, entry = model.segment, operation.entry
    effects = [effect for effect in judge.store_history.effects if effect.label == operation.arguments[0]]
    is_stored = judge.may_miss_write(entry.value) or any(effect.token == entry.value for effect in effects)
    if entry.error is None and entry.value and not is_stored:
        yield Violation(
            LAW, "a call's result is that of its effect", f"{segment.history.name}: {operation} has no effect"
        )
    resume_done_at = next((write.at for write in segment.writes if not write.record.is_repairing), math.inf)
    if entry.error is not None and any(resume_done_at < effect.at < segment.until for effect in effects):
        yield Violation(
            LAW, "a call that has failed has no effect", f"{segment.history.name}: {operation} has taken effect"
        )


def _check_messages(judge):
    if judge.first_idle_at is None:
        return
    effects, last_label_by_pair = {effect.label: effect for effect in judge.store_history.effects}, {}
    order = {effect.label: number for number, effect in enumerate(judge.store_history.effects)}
    undeliverable = b"".join(judge.store_history.given_up_messages)
    stored_requests = [request for request in judge.requests if request.token in effects]
    for request in sorted(stored_requests, key=lambda request: order[request.token]):
        if request.action == "send":
            yield from _check_message_to_run(judge, request, effects[request.token].at, undeliverable)
        if request.options.get("method") != "forward":
            continue
        receiver, count, *_ = request.options["arguments"]
        for label in (f"{request.token} message {number}" for number in range(count)):
            may_be_late = label not in effects or not judge.story.accounts.get("keeps_order", True)
            if (label.encode() in undeliverable and may_be_late) or (
                label not in effects and judge.may_miss_write(label)
            ):
                continue
            if label not in effects:
                yield Violation(LAW, "a message takes effect", f"{label!r} was sent, and has no effect")
                continue
            pair = effects[request.token].key, receiver
            if order[label] < order[last_label_by_pair.get(pair, label)]:
                yield Violation(
                    LAW, "messages keep their order", f"{label!r} has overtaken {last_label_by_pair[pair]!r}"
                )
            last_label_by_pair[pair] = label
    for effect in judge.store_history.effects:
        if (sender := re.sub(r" message \d+$", "", effect.label)) not in effects and not judge.may_miss_write(sender):
            yield Violation(LAW, "a message belongs to its commit", f"{effect.label!r} has no stored sender {sender!r}")


def _check_message_to_run(judge, request, sent_at, undeliverable):
    how, histories = request.options.get("how", "start"), judge.store_history.histories_of(request.run, sent_at)
    if how == "start" and not histories and request.value.encode() not in undeliverable:
        yield Violation(LAW, "a message takes effect", f"{request} has started no run")
    for history in histories if how == "signal" else ():
        statuses = history.statuses(sent_at, judge.first_idle_at)
        is_open = (
            history.since < sent_at and history.until > judge.first_idle_at and not statuses & {"completed", "canceled"}
        )
        # Messages from one sender to one receiver are delivered in order. So if the run keeps refusing an earlier start
        # message, the signal is not delivered either.
        is_behind_refused_start = any(
            run == request.run and "start" in method and time > sent_at - RETRY_SECONDS_MAX
            for time, run, method in judge.store_history.failed_messages
        )
        if is_open and not is_behind_refused_start and request.value not in history.signals:
            text = f"{history.name} has not kept the signal of {request}"
            yield Violation(LAW, "a signal that is sent as a message is kept", text)


def _check_signals(judge):
    """Check that each signal that a run has stored is either still unread or has been read once."""
    for time, receiver, method in judge.store_history.failed_messages:
        has_existed = any(
            history.since < time - 1.0 and history.until > time
            for history in judge.store_history.histories_of(receiver)
        )
        if method == "signal" and has_existed and not judge.stage.had_fault(time - 1.0, time):
            yield Violation(LAW, "a message to a run is taken or dropped", f"a signal for {receiver} is retried")
    for history in judge.store_history.histories:
        counts = collections.Counter(value for values in history.last.unread.values() for value in values)
        for segment in history.segments:
            if segment.has_restarted or segment is history.segments[-1]:
                counts.update(entry.value for entry in segment.outcomes() if entry.kind == "signal" and not entry.error)
        for value in history.signals:
            # A value without a leading "[" comes from a parent run, which may send the same signal again after the
            # parent is resumed or started anew.
            is_from_run = not value.startswith("[")
            if not 1 <= counts[value] <= (math.inf if is_from_run else 1):
                yield Violation(LAW, "a signal is read once", f"{history.name} has {value!r} {counts[value]} times")
