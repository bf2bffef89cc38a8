"""Once it is calm, everything stored moves without a request. A run is stuck only for a reason of the manual."""

import itertools
import math

from simulator.laws import permits
from simulator.laws.judge import Violation
from simulator.laws.rows import find_waiting
from simulator.model import WAITS

LAW = "progress"
SOON_SECONDS = 40.0
"""A timer that is due within this time is waited for. Stories also have some of most of an hour."""
LATE_SECONDS = 2.0
PAIR_BYTES = 32
"""The names of the messages between two keys share this many bytes."""
ENDED = ("completed", "failed", "canceled")


def check(judge):
    for chapter in judge.chapters():
        for before, write in itertools.pairwise([None, *chapter.writes]):
            is_new = before is None or (before.status, before.record.reason) != (write.status, write.record.reason)
            if write.status == "stuck" and write.record.is_repairing:
                yield Violation(LAW, "a repair is carried out", f"{chapter.life.name} is stuck again without it")
            elif write.status == "stuck" and is_new and not _has_reason(judge, chapter, write):
                record = write.record
                text = f"{chapter.life.name} is stuck at {record.line}: {record.reason[:300]}"
                yield Violation(LAW, "a run is stuck only for a reason of the manual", text)
    for model in judge.fitting_models():
        for ask in model.asks:
            if ask.seconds is not None and ask.entry is not None and ask.entry.until is not None:
                yield from _check_lateness(judge, model, ask)


def _check_lateness(judge, model, ask):
    """While nothing happens to its workers, a timer needs only a few commits."""
    chapter, entry, story = model.chapter, ask.entry, judge.story
    began, late = judge.began_at(model, ask), entry.ended - ask.since - ask.seconds
    if late < LATE_SECONDS + judge.stage.clock_spread + 20 * (story.latency + story.commit_latency) or chapter.repair:
        return
    is_undisturbed = not judge.stage.had_trouble(began, entry.stored_at) and not judge.stage.had_moves(
        began, entry.stored_at
    )
    if is_undisturbed and chapter.life.statuses(began, entry.stored_at) <= {"running", *ENDED}:
        yield Violation(LAW, "a timer fires on time", f"{chapter.life.name}: {ask} has ended {late:.1f} s late")


def _has_reason(judge, chapter, write):
    life, version, reason = chapter.life, write.process.version, write.record.reason
    if any(judge.program.patches[name] > version for name in write.record.patches):
        return True  # after a rollback, the code does not match the journal
    if "Bug" in reason:
        return any(one.how == "has a bug" and one.life is life for one in judge.witness.executions) or any(
            judge.model_of(one, version).bug_at is not None for one in life.chapters
        )
    if "emits at most" in reason:
        return _count_items(judge, chapter) >= judge.story.knobs["workflows.journal.output_log.ITEMS_MAX"]
    if "erased" in reason:
        return any(one.options.get("method") == "close" or one.action == "erase" for one in judge.requests)
    if "compensation" in reason and "raised" in reason:
        return any(set(node.options.get("plan", ())) - {"fail"} for node in judge.story.nodes() if node.kind == "undo")
    for attempt in judge.witness.attempts:
        if attempt.life is life and attempt.began <= write.at and attempt.step in reason:
            is_exhausted = judge.program.steps[attempt.step].get("on_exhausted") == "stuck" and "failed after" in reason
            if (is_exhausted and not _was_given_up(judge, chapter, attempt)) or "huge" in attempt.how:
                return True
    step = reason.partition(" failed after")[0]
    if judge.count_unseen_failures(step, life.since, write.at):
        return judge.program.steps[step].get("on_exhausted") == "stuck"
    return any(map(judge.has_changed_past, life.chapters))


def _was_given_up(judge, chapter, attempt):
    """Return whether the program had canceled a step well before one of its attempts ended."""
    model, positions = judge.model(chapter), {entry.position: entry.stored_at for entry in chapter.outcomes()}
    is_disturbed = any(had(attempt.began, attempt.until) for had in (judge.stage.had_trouble, judge.stage.had_moves))
    return not is_disturbed and any(
        (ask.name, *ask.arguments[:1]) == (attempt.step, attempt.at)
        and attempt.began < positions.get(ask.abandoned_at, math.inf) < attempt.ended - 0.5
        for ask in (model.asks if model else ())
    )


def _count_items(judge, chapter):
    """Return at least the number of items that a run has emitted since it last began again."""
    chapters, count = chapter.life.chapters, 0
    for one in reversed(chapters[: chapters.index(chapter) + 1]):
        count += sum(len(attempt.items) for attempt in judge.attempts_in(one))
        count += len(judge.model_of(one, one.writes[-1].process.version).emitted)
        if one.repair is None or one.repair.get("from_step") == 1:
            return count
    return count


def find_due_work(judge):
    """Return all that should still move. It is a violation if it stays the same for long."""
    due = [*_due_rows(judge), *_due_requests(judge), *find_waiting(judge)]
    now = judge.world.now
    due += [
        Violation(LAW, "an attempt ends", f"the {attempt} is running")
        for attempt in judge.witness.attempts
        if attempt.until > now and not (attempt.is_long or _may_wait_in_block(judge, attempt))
    ]
    for life in judge.ledger.lives:
        if life.until == math.inf and life.last.status in ("queued", "running"):
            due += _due_in_run(judge, life)
    return due


def _may_wait_in_block(judge, attempt):
    waits = judge.program.steps[attempt.step].get("acquires") and not attempt.has_acquired
    return waits and _is_full(judge, "pool", permits.holders_of_pool(judge), "")


def _due_rows(judge):
    wall_time = judge.stage.caller.wall_time()
    for (component, key), rows in judge.ledger.rows.items():
        refused = set()
        for kind, name in sorted(rows):
            if kind == "message":
                receiver, method, failures = judge.ledger.read_message(rows[kind, name])
                if failures and method in ("start", "start_with", "signal", "cancel"):
                    refused.add(name[:PAIR_BYTES])  # the run does not fit, and the retries take minutes
                elif name[:PAIR_BYTES] not in refused:
                    text = f"{component}/{key.decode()} still has a message for {receiver}.{method}, after {failures} "
                    text += f"failures and {len(judge.ledger.effects)} effects"
                    yield Violation(LAW, "a stored message is delivered", text)
            elif component == "Branch":  # a daemon's reminders wait for its own worker
                continue
            elif kind == "reminder" and judge.witness.reminders.get(name.decode(), math.inf) < wall_time + SOON_SECONDS:
                yield Violation(LAW, "a reminder is delivered", f"{component}/{key.decode()} has {name.decode()}")
    reminded = {name for name, _, _ in judge.witness.reminded}
    if not any(
        one.options.get("method") in ("close", "forget_reminders") or one.action == "erase" for one in judge.requests
    ):
        for name in judge.witness.reminders.keys() - reminded:
            if name.encode() in judge.ledger.removed_at:
                yield Violation(LAW, "a reminder is delivered", f"the reminder {name} is gone, and has not come")


def _due_requests(judge):
    for request in judge.requests:
        if request.ended < math.inf or request.process.is_dead:
            continue
        life = judge.ledger.life(*request.run.split("/", 1)) if request.run else None
        if request.action not in ("execute", "result", "read") or life is None or life.last.status in ENDED:
            yield Violation(LAW, "a request is answered", f"{request} is open after {len(request.items)} items")


def _due_in_run(judge, life):
    chapter, record = life.chapters[-1], life.last.record
    now = min(worker.wall_time() for worker in judge.stage.workers)
    name = f"{life.name}, after {len(chapter.writes)} commits,"
    if record.is_queued:
        if (record.deadline or math.inf) < now + SOON_SECONDS and record.cancel != "raised":  # it is raised only once
            return [Violation("cancel", "a deadline ends a queued run", f"{name} is still queued")]
        if record.limit:
            is_full = _is_full(judge, "gate", permits.holders_of_gate(judge), record.group)
            violation = Violation("permits", "a queued run is admitted", f"{name} is queued")
            return [] if is_full else [violation]
        return [Violation(LAW, "after= ends", f"{name} is queued")] if record.begins < now + SOON_SECONDS else []
    if record.is_repairing:
        return [Violation(LAW, "a repair is carried out", f"{name} is being repaired")]
    if (model := judge.model(chapter)) is None or judge.difference(model) is not None:  # another law reports that
        return []
    if model.ending is not None or (model.bug_at is not None and not model.is_ending) or not model.waiting:
        return [Violation(LAW, "a run ends when its code has", f"{name} is running")]
    is_canceled = record.cancel == "requested" or (
        not record.cancel and (record.deadline or math.inf) < now + SOON_SECONDS
    )
    if is_canceled and not model.is_ending and not record.has_ignored_cancel:
        return [Violation("cancel", "a cancel reaches the code", f"{name} has not got its cancel")]
    return [violation for ask in model.waiting if (violation := _due_ask(judge, model, ask, name, now))]


def _due_ask(judge, model, ask, name, now):
    life, rule = model.chapter.life, None
    if ask.kind not in WAITS:
        return _due_step(judge, model, ask, name)
    if ask.seconds is not None and ask.since + ask.seconds < now + SOON_SECONDS:
        rule = "a timer fires"
    elif ask.kind == "signal" and life.last.unread.get(ask.name):
        rule = "a stored signal is read"
    elif ask.kind == "child":
        child = judge.ledger.life(*ask.target.split("/", 1))
        rule = (child is None or child.last.status in ENDED) and "a parent wakes when its child has ended"
    return rule and Violation(LAW, rule, f"{name} waits for {ask}")


def _due_step(judge, model, ask, name):
    life, now = model.chapter.life, judge.world.now
    running = [attempt for attempt in judge.witness.attempts if attempt.until > now]
    attempts = [
        attempt
        for attempt in judge.witness.attempts
        if attempt.life is life and (attempt.step, attempt.at) == (ask.name, *ask.arguments[:1])
    ]
    text, options = f"{name} waits for {ask}, after {len(attempts)} attempts", judge.program.steps.get(ask.name, {})
    if ask.is_abandoned:
        return Violation(LAW, "a step that is given up ends", text)
    if any(attempt in running for attempt in attempts):
        return None
    uses_pool = options.get("limit") and judge.declares(judge.stage, "pool")
    if uses_pool and _is_full(judge, "pool", permits.holders_of_pool(judge), life.last.record.group):
        return None
    for worker in judge.stage.live_workers():
        if sum((one.process, one.step) == (worker, ask.name) for one in running) >= options.get(
            "concurrency", math.inf
        ):
            return None
    if uses_pool or "concurrency" in options:
        return Violation("permits", "no step waits while its permits are free", text)
    return Violation(LAW, "an open step is attempted", text)


def _is_full(judge, limit, holders, group):
    if not judge.is_declared(limit):
        return False
    if judge.is_paused(limit):
        return True
    bounds, groups = getattr(judge.story, limit), [one.group for one in holders if one.until > judge.world.now]
    return len(groups) >= bounds.get("concurrency", math.inf) or groups.count(group) >= bounds.get(
        "per_group", math.inf
    )
