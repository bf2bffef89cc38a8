"""Checks that each due time of a schedule starts one run, unless the option ``missed`` or ``overlap`` skips it."""

import collections
import itertools
import math
from datetime import datetime

from quorate.errors import InvalidArgument
from simulator.laws.judge import Violation
from simulator.machines.world import EPOCH

LAW = "due times"
CHANGES = ("set", "delete", "pause", "resume")
"""The methods of ``app.schedules()`` that change a schedule."""


def check(judge):
    runs = collections.defaultdict(list)
    for run in judge.store_history.schedules.runs.values():
        runs[run.name].append(run)
    for name in sorted({*runs, *(_schedule_name(request) for request in _requests(judge))}):
        for rule in (_check_once, _check_schedule_was_active, _check_overlap, _check_triggers):
            yield from rule(judge, name, runs[name])


def _schedule_name(request):
    return request.options.get("name", "s")


def _method_of(request):
    return request.options.get("how", "set")


def _requests(judge, name=None, *methods):
    requests = (request for request in judge.requests if request.action == "schedule")
    return [
        request
        for request in requests
        if name is None or (_schedule_name(request) == name and _method_of(request) in methods)
    ]


def _due_time(run):
    """Return the due time of a run in simulated seconds (``World.now``), or None if ``trigger()`` started it."""
    text = run.id.rpartition("@")[2]
    return None if text.endswith("by hand") else datetime.fromisoformat(text.replace("Z", "+00:00")).timestamp() - EPOCH


def _may_be_deleted(judge, name, first, second):
    """Return whether a schedule may have been deleted between its decisions to start two runs."""
    begin = _decided_after(judge, first)
    return any(request.may_act(judge.stage, begin, second.since) for request in _requests(judge, name, "delete"))


def _decided_after(judge, run):
    """Return the earliest time at which a schedule can have decided to start a run."""
    if (due := _due_time(run)) is None:
        return min(request.began for request in _requests(judge, run.name, "trigger"))
    return due - judge.stage.clocks.spread(min(due, run.since), run.since)


def _may_be_in_effect(judge, requests, undoing_requests, begin, end):
    """Return whether one of ``requests`` has begun before ``end``, and was not certainly undone before ``begin``."""
    undoings = [one for one in undoing_requests if one.has_succeeded and one.ended < begin]
    return any(
        request.began < end and not any(request.latest_effect_at(judge.stage) < one.began for one in undoings)
        for request in requests
    )


def _check_once(judge, name, runs):
    # Deleting a schedule erases its record of the due times that have started a run. If the schedule is then set again
    # by a process whose clock is behind, a due time can start a second run.
    last_runs = {}
    for run in runs:
        first, last_runs[run.id] = last_runs.get(run.id), run
        if first is None:
            continue
        if not (judge.stage.clocks.spread(first.since, run.since) > 0.01 and _may_be_deleted(judge, name, first, run)):
            yield Violation(LAW, "a due time starts only one run", f"{run.id} has started again")


def _check_schedule_was_active(judge, name, runs):
    sets, deletes, pauses, resumes = (_requests(judge, name, how) for how in CHANGES)
    for run in runs:
        if (due := _due_time(run)) is None:
            continue
        spread = judge.stage.clocks.spread(min(due, run.since), run.since)
        around = due - spread, due + spread
        if run.since < due - spread:
            yield Violation(LAW, "no run starts early", f"{run.id} has started {due - run.since:.3f} s early")
        if not _may_be_in_effect(judge, sets, deletes, *around):
            yield Violation(LAW, "no due time after delete() starts a run", f"{run.id} has started")
        elif not _may_be_in_effect(judge, sets + resumes + deletes, pauses, *around):
            yield Violation(LAW, "no due time in a pause starts a run", f"{run.id} has started")


def _check_overlap(judge, name, runs):
    sets = _requests(judge, name, "set")
    allowing = [request for request in sets if request.options.get("overlap") == "allow"]
    for first, second in itertools.pairwise(runs):
        is_allowed = _may_be_in_effect(judge, allowing, sets, _decided_after(judge, second), second.since)
        if second.since < first.until and not (is_allowed or _may_be_deleted(judge, name, first, second)):
            yield Violation(LAW, "runs overlap only if that is allowed", f"{second.id} has started beside {first.id}")


def _check_triggers(judge, name, runs):
    triggers, triggered = _requests(judge, name, "trigger"), [run for run in runs if _due_time(run) is None]
    unknown = [one for one in triggers if not (one.has_succeeded or isinstance(one.error, InvalidArgument))]
    if len(triggered) > sum(bool(request.result) for request in triggers) + len(unknown):
        yield Violation(LAW, "a trigger starts at most one run", f"{name} has {len(triggered)} triggered runs")


def find_missing_runs(judge):
    """Return a violation for each due time that should have started a run, but has not.

    Only due times before the end of the faults are checked, and only those after each schedule's last ``set()``.
    """
    violations, story, stage, schedule_history = [], judge.story, judge.stage, judge.store_history.schedules
    for name in sorted({_schedule_name(request) for request in _requests(judge)}):
        *earlier, last = _requests(judge, name, *CHANGES) or [None]
        if last is None or _method_of(last) != "set" or not last.has_succeeded:
            continue
        if any(request.latest_effect_at(judge.stage) > last.began for request in earlier):
            continue
        pauses, undoings = _requests(judge, name, "pause"), _requests(judge, name, "resume", "delete")
        if _may_be_in_effect(judge, pauses, undoings, last.began, last.ended):
            continue
        options, runs = last.options, [run for run in schedule_history.runs.values() if run.name == name]
        every, due_times = options.get("every", 2), set(map(_due_time, runs))
        first_due = math.ceil((last.ended + stage.clocks.spread(last.began, last.ended)) / every) * every
        for due in range(first_due, int(schedule_history.faults_ended_at), every):
            spread = stage.clocks.spread(last.began, due + every + 2 + stage.clocks.spread(due, due + every))
            slack = 1 + spread + 30 * (story.latency + story.commit_latency + story.pass_seconds)
            until = due + every + slack
            had_fault_or_move = stage.had_fault(due - slack, until) or stage.had_slot_moves(due - slack, until)
            # "After an outage only the last missed one runs" (docs/guide/tasks.md).
            had_no_worker = not stage.had_serving_worker(due)
            may_be_missed = options.get("missed") != "all" and (had_fault_or_move or had_no_worker or slack > 1.5)
            # overlap="skip" skips a due time while an earlier run is active. A run counts as active from its own due
            # time until the schedule learns that the run has ended.
            may_be_skipped = options.get("overlap", "skip") == "skip" and any(
                (_due_time(run) or 0) < due and (had_fault_or_move or run.until + slack > due) for run in runs
            )
            if due not in due_times and not (may_be_missed or may_be_skipped):
                violations.append(Violation(LAW, "each due time starts a run", f"{name} has none for {due} s"))
    return violations
