"""A cancel that is acknowledged, or a deadline that passes, before ``run`` has ended reaches the code.

What the code does with it is a matter of the reference model.
"""

import itertools
import math

from simulator.laws.judge import Violation

LAW = "cancel"
ANSWER_SECONDS = 1.0
"""Without trouble, a worker learns within this time that a commit is stored."""


def check(judge):
    for request in judge.requests:
        if request.action == "cancel" and request.has_succeeded:
            lives = judge.ledger.lives_of(request.run, request.began, request.ended)
            writes = [write for life in lives for write in life.writes if write.at <= request.ended]
            if not any(write.record.cancel or write.record.ended for write in writes):
                yield Violation(LAW, "an acknowledged cancel is stored", f"{request} has left nothing in the store")
    for life in judge.ledger.lives:
        requested_at = next((write.at for write in life.writes if write.record.cancel), math.inf)
        yield from _check_cause(judge, life, requested_at)
        yield from _check_bugs(judge, life)
        yield from _check_early_return(judge, life, requested_at)
        record = next((write.record for write in life.writes if write.status == "running"), None)
        if record and not record.repairs and (record.deadline or math.inf) <= max(record.started, record.admitted):
            yield Violation(LAW, "a deadline ends a run that has not begun", f"{life.name} has begun after it")
        yield from _check_effect(judge, life, _acknowledged_at(judge, life, requested_at))


def _acknowledged_at(judge, life, requested_at):
    """Return when a caller or a parent has certainly heard that the cancel is stored."""
    times = [
        one.ended for one in judge.requests if one.action == "cancel" and one.run == life.name and one.has_succeeded
    ]
    times += [
        entry.stored_at
        for chapter in judge.chapters()
        for entry in chapter.outcomes()
        if entry.name == f"{life.workflow} {life.id!r}.cancel"
    ]
    if not judge.stage.had_trouble(requested_at, requested_at + ANSWER_SECONDS):
        times.append(requested_at + ANSWER_SECONDS)
    return min((time for time in times if time >= requested_at), default=math.inf)


def _check_cause(judge, life, requested_at):
    write = next((write for write in life.writes if write.at == requested_at), None)
    has_parent = life.workflow != next(iter(judge.story.workflows))
    if write is None or (has_parent and any(node.options.get("how") == "cancel" for node in judge.story.nodes())):
        return
    is_late = (write.record.deadline or math.inf) <= write.sent_at + judge.stage.clock_spread
    if not is_late and not any(
        request.run == life.name and request.began <= requested_at
        and (request.action in ("cancel", "end") or request.options.get("how") == "cancel")
        for request in judge.requests
    ):  # fmt: skip
        yield Violation(LAW, "only a request or a deadline cancels a run", f"{life.name} was canceled without either")


def _check_bugs(judge, life):
    """A run with a pending cancel does not become stuck on a bug at the end of its journal."""
    if len({write.process.version for write in life.writes}) == 1:
        for before, write in itertools.pairwise(life.writes):
            goes_on = before.status == "running" or before.record.epoch != write.record.epoch
            has_bug = write.status == "stuck" and "Bug" in write.record.reason
            if goes_on and has_bug and before.record.cancel == "requested":
                yield Violation(LAW, "a cancel ends a bug", f"{life.name} is stuck in spite of its cancel")


def _check_early_return(judge, life, requested_at):
    """A run that has returned in time completes, even if it moves while its other tasks clean up."""
    chapter = life.chapters[0]
    first = next((one for one in judge.witness.executions if one.life is life and one.how), None)
    if "cancel" in chapter.entries and first and first.how == "returns" and first.ended < chapter.until:
        time = min(requested_at - first.ended, (chapter.record.deadline or math.inf) - first.wall_time)
        is_in_time = time > judge.stage.clock_spread + 20 * (judge.story.commit_latency + judge.story.latency)
        if is_in_time and not judge.stage.had_trouble(first.ended, chapter.entries["cancel"].stored_at):
            yield Violation(LAW, "a run that has returned in time completes", f"{life.name} was canceled afterwards")


def _check_effect(judge, life, acknowledged_at):
    for chapter in life.chapters:
        if "cancel" in chapter.entries and chapter.has_restarted:
            return  # the code has caught it
        end = chapter.entries.get("end")
        if end is None or "cancel" in chapter.entries or judge.was_cut_short(chapter):
            continue
        ends = [
            one
            for one in judge.witness.executions
            if one.life is life and one.how in ("returns", "raises") and chapter.since <= one.ended <= end.stored_at
        ]
        if not ends:  # a replay has come to the end, and does not say so
            continue
        first = min(ends, key=lambda one: one.ended)
        # An error that follows from earlier outcomes leaves no await for the cancel. The run compensates and fails.
        has_returned, deadline = first.how == "returns", chapter.record.deadline or math.inf
        seen = [entry for entry in chapter.outcomes() if entry.stored_at <= first.ended]
        ended_at = first.ended if has_returned else max((entry.stored_at for entry in seen), default=0.0)
        wall_time = first.wall_time if has_returned else max((entry.ended for entry in seen), default=0.0)
        if acknowledged_at < ended_at:
            text = f"{life.name} has {end.write.status}, although its cancel was acknowledged before run() {first.how}"
            yield Violation(LAW, "a cancel reaches the code", text)
        elif (late := wall_time - deadline) > (_backward_steps(judge) if has_returned else judge.stage.clock_spread):
            text = f"{life.name} has {end.write.status}, although run() {first.how} {late:.3f} s after its deadline"
            yield Violation(LAW, "a deadline reaches the code", text)


def _backward_steps(judge):
    has_jumps = any(event.action == "jump" for event in judge.story.events)
    return judge.stage.clock_spread if has_jumps else 1e-3
