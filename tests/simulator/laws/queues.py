"""Checks the laws of queues: *bounds*, *order*, *no idle worker* and *stalls*. ``audit.py`` checks *counts*.

All but the first hold for each worker that no fault has hit, whatever has happened to the others. A claim takes a few
reads and commits, so they look only at tasks that have waited for ``hand_out_seconds()``.
"""

import itertools
import math
from typing import NamedTuple

from simulator.laws.judge import Violation
from simulator.stories.program import QUEUED_TASKS

PAUSE_SECONDS = 1.0
"""A worker that no fault has hit sees a pause within this time."""
READING_KNOB = "tasks.stores.keys_moves.MOVE_ROUTES_MAX"
"""With 0, workers read the rows before they claim them, as on etcd."""
SAMPLES_MAX = 100
"""At how many moments of one wait the check looks for an idle worker."""


class Stay(NamedTuple):
    """A time in which a task's run had one stage. ``due`` is when it began to wait, which a lost attempt keeps."""

    history: object
    stage: str
    since: float
    until: float
    due: float
    worker: str

    @property
    def task(self):
        return self.history.workflow

    @property
    def record(self):
        return self.history.last.record


def check(judge):
    yield from _check_bounds(judge)
    executions = find_stays(judge, "executing")
    for wait in find_stays(judge, "waiting"):
        if not has_limit(judge, wait.task):
            yield from _check_idle_workers(judge, wait, executions)
            yield from _check_order(judge, wait, executions)


def find_stays(judge, stage):
    histories = filter(judge.is_task, judge.store_history.histories)
    return [stay for history in histories for stay in _stays_of(judge, history) if stay.stage == stage]


def first_due(history):
    """Return when the first attempt at a task became due."""
    return history.writes[0].record.due


def _stays_of(judge, history):
    writes = [next(same) for _, same in itertools.groupby(history.writes, lambda write: write.stage)]
    due = first_due(history)
    for write, until in zip(writes, [*(write.at for write in writes[1:]), judge.world.now], strict=True):
        if write.stage == "retrying" or write.record.repairs or write.has_retry:
            due = write.record.due
        yield Stay(history, write.stage, write.at, until, due, write.executor)


def hand_out_seconds(story):
    return 0.2 + 20 * story.latency + 10 * story.commit_latency + 100 * story.pass_seconds


def queue_of(judge, task):
    is_declared = task in QUEUED_TASKS and judge.story.queues is not None
    return judge.story.workflows[task].options.get("queue", "jobs") if is_declared else "default"


def bounds_of(judge, task):
    """Return the size of each bound that a task has in each worker, with the tasks that share that bound."""
    bounds = [(judge.program.steps[task].get("concurrency", math.inf), [task])]
    if (queue := queue_of(judge, task)) != "default":
        tasks = [name for name in QUEUED_TASKS if name in judge.story.workflows]
        bounds.append(
            (judge.story.queues.get("concurrency", 1), [one for one in tasks if queue_of(judge, one) == queue])
        )
        bounds.append((judge.story.queues.get("threads", math.inf), tasks))
    return bounds


def has_room(judge, worker, task, running_tasks):
    """Return whether a worker may execute a task beside attempts at ``running_tasks``."""
    has_queue = worker.queues is None or queue_of(judge, task) in worker.queues
    return has_queue and all(sum(map(tasks.count, running_tasks)) < size for size, tasks in bounds_of(judge, task))


def has_limit(judge, task):
    return judge.program.steps[task].get("limit") and judge.story.pool is not None


def _pauses_of(judge, task):
    return [
        request
        for request in judge.requests
        if request.action == "pause_queue"
        and request.options.get("task", queue_of(judge, task) == "jobs" and task) == task
    ]


def _check_bounds(judge):
    attempts = [attempt for attempt in judge.witness.attempts if attempt.step in judge.story.workflows]
    for attempt in attempts:
        worker, began = attempt.process, attempt.began
        others = [one for one in attempts if one is not attempt and one.process is worker]
        if not has_room(judge, worker, attempt.step, [one.step for one in others if one.began <= began < one.until]):
            yield Violation("bounds", "a worker begins only what it has room for", f"the {attempt} is one too many")
        began = attempt.transaction.began if attempt.transaction else began
        for since, until in (interval for request in _pauses_of(judge, attempt.step) for interval in request.items):
            if judge.stage.postpone(since, PAUSE_SECONDS, worker) < began < until:
                yield Violation("bounds", "a paused task does not begin", f"the {attempt} has begun during a pause")


def is_paused(judge, task, begin, end):
    return any(pause.began <= end and pause.ended >= begin for pause in _pauses_of(judge, task))


def _may_claim(judge, name, task, begin, end):
    """Return whether nothing has kept the worker with this name from claiming a task, apart from its room."""
    stage = judge.stage
    worker = next(worker for worker in stage.workers if worker.name == name)
    is_serving = worker.ready_at < begin and end < min(worker.stop_began, worker.died_at)
    is_disturbed = stage.had_fault(begin, end, worker) or stage.was_drained(worker, begin, end)
    return is_serving and not (is_disturbed or is_paused(judge, task, begin, end))


def tasks_in(judge, worker, executions, begin, end):
    """Return the task of each attempt that has had a place in a worker at any time from ``begin`` to ``end``."""
    runs = {one.history for one in executions if one.worker == worker and one.since <= end and one.until >= begin}
    runs |= {
        attempt.history
        for attempt in judge.witness.attempts
        if attempt.process.name == worker and attempt.began <= end and attempt.until >= begin
    }
    return [history.workflow for history in runs]


def _check_idle_workers(judge, wait, executions):
    seconds = hand_out_seconds(judge.story)
    for begin in (wait.since + number * seconds for number in range(SAMPLES_MAX)):
        if (end := begin + 2 * seconds) > wait.until:
            return
        for worker in (one for one in judge.stage.workers if _may_claim(judge, one.name, wait.task, begin, end)):
            if has_room(judge, worker, wait.task, tasks_in(judge, worker.name, executions, begin, end)):
                text = f"{wait.history.name} has waited for {end - wait.since:.2f} s, and {worker.name} has room"
                if judge.stage.had_fault(begin, end):
                    yield Violation("stalls", "a stalled worker stops no queue", text)
                yield Violation("no idle worker", "no task waits while a worker has room", text)
                return


def _has_raced(claim, executions, seconds):
    """Return whether another worker has claimed a row of the same priority and group just before.

    Where a store cannot move keys, a worker that has lost a claim takes a later row (docs/reference/tasks.md).
    """
    lane = claim.record.priority, claim.record.group
    return any(
        one.worker != claim.worker and claim.since - seconds < one.since <= claim.since
        for one in executions
        if (one.record.priority, one.record.group) == lane
    )


def _check_order(judge, wait, executions):
    """Check the tasks that have overtaken a waiting one, although their workers could have taken that one instead."""
    seconds, turns = hand_out_seconds(judge.story), []
    for other in sorted(executions, key=lambda stay: stay.since):
        begin, end = other.since - seconds, other.since + seconds
        is_rival = queue_of(judge, other.task) == queue_of(judge, wait.task) and not has_limit(judge, other.task)
        if not (is_rival and wait.since < begin and end < wait.until):
            continue
        if not _may_claim(judge, other.worker, wait.task, begin, end):
            continue
        if other.task != wait.task and "concurrency" in judge.program.steps[wait.task]:
            continue
        if READING_KNOB in judge.story.knobs and _has_raced(other, executions, seconds):
            continue
        text, first, second = f"{other.history.name} has overtaken {wait.history.name}", wait.record, other.record
        if first.priority > second.priority:
            yield Violation("order", "higher priorities go first", text)
        elif first.priority < second.priority:
            continue
        elif first.group != second.group:
            turns.append(other)
        elif wait.due < other.due - 1e-6:
            yield Violation("order", "within a group, the task that was due first goes first", text)
    for turn in turns:
        later = [one for one in turns if one.record.group == turn.record.group and one.since > turn.since]
        if len(later) >= 2 and _may_claim(judge, later[1].worker, wait.task, turn.since, later[1].since):
            begin, end = turn.since - seconds, later[1].since + seconds
            if not any(begin < one.since < end for one in executions if one.record.group == wait.record.group):
                text = f"the group of {turn.history.name} has had three turns, and that of {wait.history.name} none"
                yield Violation("order", "groups take turns", text)
