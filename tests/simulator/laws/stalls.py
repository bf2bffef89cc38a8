"""Checks the law *stalls*: a frozen or dead worker delays only its own runs, and stall marks keep their rules.

Delays are checked only for a stall that follows a quiet time, because recent marks and silences may rightly slow a
reaction down.
"""

import math

from simulator.laws import arrival, blame, queues
from simulator.laws.judge import Violation
from simulator.playing.faults import RELAYS
from simulator.subjects import enqueuing
from simulator.subjects.stalls import MARK_KNOB

LAW = "stalls"
MARK_SECONDS = 30.0
SLOW_PROOF_SECONDS = 0.5
"""The first ping to a worker has a second. It waits for several round trips, and may wait for the write of a proof: the
receiver's stamp, or the sender's token if the receiver's table does not show the sender yet."""
NOTICE_SECONDS = 0.8
"""The time to notice that the dispatcher has stalled, and then the same of an owner."""
RETENTION_SECONDS_MIN = 60.0
"""The deputy starts no task with a shorter retention."""


def check(judge):
    for mark in judge.stage.stall_marks:
        yield from _check_mark(judge, mark)
    for stall in filter(None, (_as_lone_stall(judge.stage, fault) for fault in judge.stage.fault_intervals)):
        yield from _check_waiting_tasks(judge, *stall)
        yield from _check_new_rows(judge, *stall)


def _check_mark(judge, mark):
    stage = judge.stage
    if not _has_cause(judge, mark):
        yield Violation(LAW, "a worker that answers gets no stall mark", f"{mark} has no cause")
    if any(other.worker is mark.author and other.since < mark.since < other.until for other in stage.stall_marks):
        yield Violation(LAW, "a marked worker marks nobody", f"{mark} is stored")
    seconds, margin = judge.story.knobs.get(MARK_KNOB, MARK_SECONDS), 2 + queues.hand_out_seconds(judge.story)
    until = min(mark.until, judge.world.now)
    # The author counts from when it sees the mark in its table.
    if until > stage.postpone(stage.postpone(mark.since, margin, mark.author) + seconds, margin, mark.author):
        yield Violation(LAW, "a stall mark expires", f"{mark} has stayed too long")
    if any(mark.since <= term.left_at < until for term in stage.presence.terms_of(mark.author)):
        yield Violation(LAW, "a stall mark ends with the session of its author", f"{mark} has outlived it")


def _has_cause(judge, mark):
    """Return whether a ping can have been overdue when the author decided on a mark."""
    stage, begin = judge.stage, mark.sent_at - NOTICE_SECONDS - queues.hand_out_seconds(judge.story)
    return (
        any(_may_cause(fault, mark) for fault in blame.faults_between(stage, begin, mark.since))
        or blame.is_network_slow(stage, mark.author, mark.worker, begin, mark.since)
        or stage.had_change_of_workers(mark.sent_at, mark.since)
        or _has_slow_write(stage.cluster.stamp_writes, mark.worker, begin, mark.sent_at)
        or _has_slow_write(stage.cluster.token_writes, mark.author, begin, mark.sent_at)
    )


def _has_slow_write(writes, worker, begin, end):
    return any(
        writer is worker and until - since >= SLOW_PROOF_SECONDS and begin <= until and since <= end
        for writer, since, until in writes
    )


def _may_cause(fault, mark):
    """Return whether a fault can keep a ping from its answer. An outage cannot, nor can the author's own freeze."""
    if fault.process is mark.author:
        return (fault.since, fault.active_until) not in mark.author.stalls
    return fault.process is mark.worker


def _as_lone_stall(stage, fault):
    """If a fault is a freeze or a kill, return its worker, and the time in which nothing else has happened."""
    worker, begin, end = fault.process, fault.since, math.inf if fault.kind == "kill" else fault.active_until
    if worker not in stage.workers or not (fault.kind == "kill" or (begin, end) in worker.stalls):
        return None
    others = [one for one in blame.faults_between(stage, begin, end) if one is not fault]
    ends = [one.since for one in others if (one.kind, one.process) != ("death", worker) or fault.kind != "kill"]
    ends += [term.left_at for term in stage.presence.terms if term.left_at >= begin]
    marks = [mark for mark in stage.stall_marks if mark.until >= begin - NOTICE_SECONDS]
    ends += [mark.since for mark in marks if mark.worker is not worker or mark.since < begin]
    end = min([end, *ends, *(one.started_at for one in stage.workers if one.started_at > begin)]) - 0.01
    return None if stage.had_change_of_workers(begin, end) else (worker, begin, end)


def _check_waiting_tasks(judge, stalled, begin, end):
    """Check the tasks that begin to wait during the stall. The stalled worker may hold the offers of earlier ones."""
    seconds = NOTICE_SECONDS + 2 * queues.hand_out_seconds(judge.story)
    executions = queues.find_stays(judge, "executing")
    for wait in queues.find_stays(judge, "waiting"):
        until = min(wait.until, end)
        if not begin < wait.since < until - seconds or queues.is_paused_or_moving(judge, wait.task, begin, end):
            continue
        if queues.has_limit(judge, wait.task) or _owns(judge, stalled, wait.history, begin, end):
            continue
        for worker in judge.stage.presence.joined_workers(begin):
            tasks = queues.tasks_in(judge, worker.name, executions, until - seconds, until)
            if worker is not stalled and queues.has_room(judge, worker, wait.task, tasks):
                text = f"{wait.history.name} has waited for {until - wait.since:.2f} s, and {worker.name} has room"
                yield Violation(LAW, "a stalled worker stops no queue", text)


def _check_new_rows(judge, stalled, begin, end):
    stage, story = judge.stage, judge.story
    is_relay = stage.placement.owners_of_slot((RELAYS["relay"], 0), begin, begin) == {stalled.name}
    has_relayed = any(time < begin for time in stage.cluster.row_deletion_times)
    if not (is_relay and has_relayed) or enqueuing.TURN_KNOB in story.knobs:
        return
    seconds = NOTICE_SECONDS + 2 * queues.hand_out_seconds(story) + story.message_seconds
    for wait in arrival.find_waits(judge):
        if _has_short_retention(story.workflows[wait.run.workflow].options):
            continue
        if begin < wait.since < min(wait.until, end) - seconds and not _owns(judge, stalled, wait.run, begin, end):
            yield Violation(LAW, "a stalled relay delays only its own runs", f"{wait.row} has waited for it")


def _has_short_retention(options):
    retentions = options.get("retention"), options.get("failed_retention")
    return any(seconds is not None and seconds < RETENTION_SECONDS_MIN for seconds in retentions)


def _owns(judge, worker, history, begin, end):
    return worker.name in judge.stage.placement.owners_of(history, begin, end)
