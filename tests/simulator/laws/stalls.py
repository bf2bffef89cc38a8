"""Checks the law *stalls*: a frozen or dead worker delays only its own runs, and stall marks keep their rules.

Delays are checked only for a story's first fault, because earlier marks and silences may rightly slow a reaction down.
"""

import math

from simulator.laws import arrival, queues
from simulator.laws.judge import Violation
from simulator.playing.faults import RELAYS
from simulator.subjects import enqueuing
from simulator.subjects.stalls import MARK_KNOB

LAW = "stalls"
MARK_SECONDS = 30.0
PING_SECONDS = 0.18
"""After this time a ping is overdue, also if a slow network is the only reason."""
NOTICE_SECONDS = 0.8
"""The time to notice that the dispatcher has stalled, and then the same of an owner."""
RETENTION_SECONDS_MIN = 60.0
"""The deputy starts no task with a shorter retention."""


def check(judge):
    for mark in judge.stage.stall_marks:
        yield from _check_mark(judge, mark)
    if stall := _find_first_stall(judge.stage):
        yield from _check_waiting_tasks(judge, *stall)
        yield from _check_new_rows(judge, *stall)


def _check_mark(judge, mark):
    stage = judge.stage
    has_cause = any(_may_cause(fault, mark) for fault in stage.fault_intervals if fault.since <= mark.since)
    ways = (mark.author, mark.worker), (mark.worker, mark.author)
    has_cause |= sum(stage.network.longest_delays.get(way, 0.0) for way in ways) >= PING_SECONDS
    if not (has_cause or stage.had_change_of_workers(mark.since, mark.since)):
        yield Violation(LAW, "a worker that answers gets no stall mark", f"{mark} has no cause")
    if any(other.worker is mark.author and other.since < mark.since < other.until for other in stage.stall_marks):
        yield Violation(LAW, "a marked worker marks nobody", f"{mark} is stored")
    due, margin = mark.since + judge.story.knobs.get(MARK_KNOB, MARK_SECONDS), 2 + queues.hand_out_seconds(judge.story)
    if min(mark.until, judge.world.now) > due + margin and not stage.had_fault(mark.since, due + margin, mark.author):
        yield Violation(LAW, "a stall mark expires", f"{mark} has stayed too long")
    elif mark.until == math.inf and judge.world.now > due + 86_400:
        yield Violation(LAW, "a stall mark expires", f"{mark} stays")


def _may_cause(fault, mark):
    """Return whether a fault can keep a ping from its answer. An outage cannot, nor can the author's own freeze."""
    if fault.process is mark.author:
        return (fault.since, fault.active_until) not in mark.author.stalls
    return fault.process is mark.worker


def _find_first_stall(stage):
    """If the first fault is a freeze or a kill, return its worker, and the time in which nothing else has happened."""
    faults = [fault for fault in stage.fault_intervals if fault.kind != "death"]
    if not faults or (worker := faults[0].process) not in stage.workers:
        return None
    begin, end = faults[0].since, math.inf if faults[0].kind == "kill" else faults[0].active_until
    if end < math.inf and (begin, end) not in worker.stalls:
        return None
    ends = [term.left_at for term in stage.presence.terms] + [fault.since for fault in faults[1:]]
    ends += [mark.since for mark in stage.stall_marks if mark.worker is not worker]
    end = min(end, *ends, *(one.started_at for one in stage.workers if one.started_at > begin)) - 0.01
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
    if not (is_relay and has_relayed) or stage.presence.finalized_at > begin or enqueuing.TURN_KNOB in story.knobs:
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
