"""No timer, timeout or ``after=`` ends early, and time in a limit's queue does not count toward a later wait."""

import itertools
import math

from quorate.errors import RequestTimeout
from simulator.laws.judge import Violation
from simulator.witness import RETRY_AFTER_SECONDS

LAW = "time"
ADMISSION_SECONDS = 0.5
"""How long before its commit is sent an admission may have read the clock, unless the store has trouble."""


def check(judge):
    for model in judge.fitting_models():
        for ask in model.asks:
            if ask.seconds is not None and ask.entry is not None and ask.entry.until is not None:
                yield from _check_wait(judge, model, ask)
    yield from _check_delays(judge)
    yield from _check_retry_after(judge)
    for name, _, wall_time in judge.witness.reminded:
        if wall_time < judge.witness.reminders[name] - 1e-3:
            yield Violation(LAW, "a reminder is not early", f"the reminder {name} has come before its time")
    for request in judge.requests:
        is_early = request.ended - request.began < (request.options.get("timeout") or math.inf) - 0.05
        is_planned = not judge.stage.had_trouble(request.began, request.ended)
        if request.action == "result" and isinstance(request.error, RequestTimeout) and is_early and is_planned:
            yield Violation(LAW, "result() waits for its timeout", f"{request} has given up early")


def _check_wait(judge, model, ask):
    chapter, entry, spread = model.chapter, ask.entry, judge.stage.clock_spread
    name = chapter.life.name
    if entry.stored_at < chapter.since:  # it was judged in its own chapter
        return
    if entry.ended < ask.since + ask.seconds - 1e-3 or entry.ended > entry.write.sent_at + spread:
        yield Violation(
            LAW, "a wait does not end early", f"{name}: {ask} has ended after {entry.ended - ask.since:.3f} s"
        )
    is_new = chapter.repair is None or "from_step" in chapter.repair
    if ask.position < (chapter.repair["position"] - 1 if chapter.repair else 0) or not is_new:
        return
    if chapter.repair and entry.ended < chapter.repair["at"] + ask.seconds - 1e-3:
        yield Violation(LAW, "a repaired wait gets its whole time", f"{name}: {ask} has ended early")
    for before, admission in itertools.pairwise(chapter.writes):
        if before.status == "queued" != admission.status and admission.at < entry.stored_at:
            waited = entry.ended - admission.sent_at
            is_calm = not judge.stage.had_trouble(before.at, admission.at)
            if is_calm and waited < ask.seconds - spread - ADMISSION_SECONDS:
                text = f"{name}: {ask} has ended {waited:.3f} s after the run's admission"
                yield Violation(LAW, "time in a queue does not count toward a later wait", text)


def _check_delays(judge):
    for life in judge.ledger.lives:
        executions = [one.began for one in judge.witness.executions if one.life is life and not one.is_replay]
        earliest = min((time + (options.get("after") or 0.0) for time, options in judge.starts_of(life)), default=0.0)
        if executions and not life.id.endswith("daily") and executions[0] < earliest - judge.stage.clock_spread:
            yield Violation(LAW, "after= does not end early", f"{life.name} has begun before its time")


def _check_retry_after(judge):
    last = {}
    for attempt in judge.witness.attempts:
        before, last[attempt.step_id] = last.get(attempt.step_id), attempt
        if before is None or before.how != "retry later" or judge.stage.had_trouble(before.began, attempt.began):
            continue
        is_early = attempt.began < before.ended + RETRY_AFTER_SECONDS - judge.stage.clock_spread
        is_same = attempt.life.chapter_at(attempt.began) is attempt.life.chapter_at(before.began)
        if is_early and is_same and before.process.stop_began + judge.story.stop_seconds > attempt.began:
            yield Violation(LAW, "RetryAfter does not end early", f"the {attempt} has begun too early")
