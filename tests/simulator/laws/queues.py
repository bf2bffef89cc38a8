"""Checks the laws of queues: *bounds*, *order* and *no idle worker*. ``audit.py`` checks *counts*.

The last two hold only while it is calm, and not for a task that is being handed out. That takes a few messages and
commits, so both look only at tasks that have waited for ``hand_out_seconds()``.
"""

import itertools
import math
from typing import NamedTuple

from simulator.laws import blame
from simulator.laws.judge import Violation
from simulator.stories.program import QUEUED_TASKS

PAUSE_SECONDS = 1.0
"""A worker that no fault has hit sees a pause within this time."""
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
        yield from check_wait(judge, wait, executions)


def check_wait(judge, wait, executions):
    if not has_limit(judge, wait.task):
        yield from _check_idle_workers(judge, wait, executions)
        yield from _check_order(judge, wait, executions)


def find_stays(judge, stage):
    histories = judge.store_history.histories
    return [stay for history in histories for stay in _stays_of(judge, history) if stay.stage == stage]


def first_due(judge, history):
    """Return when the first attempt at a task became due."""
    record = history.writes[0].record
    rows = judge.stage.enqueued_rows + [row for row in judge.stage.sent_rows if row.options]
    if record.due and any(row.label == history.input for row in rows):
        return record.due  # it was due before its row was relayed; arrival.py checks that
    return record.begins or record.started


def _stays_of(judge, history):
    writes = [next(same) for _, same in itertools.groupby(history.writes, lambda write: write.stage)]
    due = first_due(judge, history)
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


def is_paused_or_moving(judge, task, begin, end):
    is_paused = any(pause.began <= end and pause.ended >= begin for pause in _pauses_of(judge, task))
    return is_paused or judge.stage.had_change_of_workers(begin, end)


def is_calm(judge, wait, begin, end):
    """Return whether nothing has disturbed the workers that have a part in handing out a waiting task."""
    faults = blame.faults_between(judge.stage, begin, end)
    is_disturbed = any(may_delay(judge, fault, wait.history, begin, end) for fault in faults)
    return not (is_disturbed or is_paused_or_moving(judge, wait.task, begin, end))


def may_delay(judge, fault, history, begin, end):
    """Return whether a fault has hit a worker that has a part in handing out the task of a run."""
    stage, queue = judge.stage, queue_of(judge, history.workflow)
    if blame.has_hit_owner(stage, fault, history, end) or blame.has_hit_dispatcher(stage, fault, queue, end):
        return True
    worker = fault.process
    if worker in stage.workers and has_room(judge, worker, history.workflow, []) and worker.died_at >= history.since:
        return True  # it may hold the task's offer
    # An executor keeps a place for another task while it waits for that task's owner.
    return any(
        judge.story.workflows[other.workflow].kind == "task"
        and "running" in other.statuses(min(fault.since, begin), end)
        and blame.has_hit_owner(stage, fault, other, end)
        for other in judge.store_history.histories
    )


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
        for worker in judge.stage.workers if is_calm(judge, wait, begin, end) else ():
            is_serving = worker.ready_at < begin and end < min(worker.stop_began, worker.died_at)
            if is_serving and has_room(judge, worker, wait.task, tasks_in(judge, worker.name, executions, begin, end)):
                text = f"{wait.history.name} has waited for {end - wait.since:.2f} s, and {worker.name} has room"
                yield Violation("no idle worker", "no task waits while a worker has room", text)
                return


def _check_order(judge, wait, executions):
    """Check the tasks that have overtaken a waiting one, although their workers could have taken that one instead."""
    seconds, turns = hand_out_seconds(judge.story), []
    # Of two tasks, the older one goes first only if the dispatcher has the lanes of both in memory.
    has_few_lanes = "tasks.dispatch.choice.TASK_LANES_MAX" in judge.story.knobs
    for other in sorted(executions, key=lambda stay: stay.since):
        begin, end = other.since - seconds, other.since + seconds
        is_rival = queue_of(judge, other.task) == queue_of(judge, wait.task) and not has_limit(judge, other.task)
        if not (is_rival and wait.since < begin and end < wait.until and is_calm(judge, wait, begin, end)):
            continue
        if other.task != wait.task and "concurrency" in judge.program.steps[wait.task]:
            continue
        if blame.has_owner_seemed_stalled(judge.stage, wait.history, begin, other.since):
            continue
        text, first, second = f"{other.history.name} has overtaken {wait.history.name}", wait.record, other.record
        if first.priority > second.priority:
            yield Violation("order", "higher priorities go first", text)
        elif first.priority < second.priority or (has_few_lanes and other.task != wait.task):
            continue
        elif first.group != second.group:
            turns.append(other)
        elif wait.due < other.due - 1e-6:
            yield Violation("order", "within a group, the task that was due first goes first", text)
    for turn in turns:
        later = [one for one in turns if one.record.group == turn.record.group and one.since > turn.since]
        if len(later) >= 2 and is_calm(judge, wait, turn.since, later[1].since):
            begin, end = turn.since - seconds, later[1].since + seconds
            # A task with a limit uses the turn of its group when it is offered, which may be long before it begins.
            if not any(
                begin < one.since and (one.history.since if has_limit(judge, one.task) else one.since) < end
                for one in executions
                if one.record.group == wait.record.group
            ):
                text = f"the group of {turn.history.name} has had three turns, and that of {wait.history.name} none"
                yield Violation("order", "groups take turns", text)
