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


def _latest_effect_at(request):
    """Return the latest time at which a request can have taken effect, or infinity if its outcome is unknown."""
    return request.ended if request.has_succeeded or isinstance(request.error, InvalidArgument) else math.inf


def _due_time(run):
    """Return the due time of a run in simulated seconds (``World.now``), or None if ``trigger()`` started it."""
    text = run.id.rpartition("@")[2]
    return None if text.endswith("by hand") else datetime.fromisoformat(text.replace("Z", "+00:00")).timestamp() - EPOCH


def _deletion_time_if_set_again(judge, name):
    """If a schedule may have been deleted and set again, return the earliest time of the deletion, else infinity."""
    deleted_at = min((request.began for request in _requests(judge, name, "delete")), default=math.inf)
    return (
        deleted_at
        if any(_latest_effect_at(request) > deleted_at for request in _requests(judge, name, "set"))
        else math.inf
    )


def _check_once(judge, name, runs):
    # Deleting a schedule erases its record of the due times that have started a run. If the schedule is then set again
    # by a process whose clock is behind, a due time can start a second run.
    may_repeat = judge.stage.clock_spread > 0.01 and _deletion_time_if_set_again(judge, name) < math.inf
    for id, count in collections.Counter(run.id for run in runs).items():
        if count > 1 and not may_repeat:
            yield Violation(LAW, "a due time starts only one run", f"{id} has started {count} times")


def _check_schedule_was_active(judge, name, runs):
    spread = judge.stage.clock_spread

    def may_be_in_effect(requests, undoing_requests, due):
        """Return whether one of ``requests`` may be in effect at the time ``due``.

        A request is not in effect if one of ``undoing_requests`` has certainly undone it by then.
        """
        return any(
            request.began < due + spread
            and not any(
                end.has_succeeded and _latest_effect_at(request) < end.began and end.ended + spread < due
                for end in undoing_requests
            )
            for request in requests
        )

    sets, deletes, pauses, resumes = (_requests(judge, name, how) for how in CHANGES)
    for run in runs:
        if (due := _due_time(run)) is None:
            continue
        if run.since < due - spread:
            yield Violation(LAW, "no run starts early", f"{run.id} has started {due - run.since:.3f} s early")
        if not may_be_in_effect(sets, deletes, due):
            yield Violation(LAW, "no due time after delete() starts a run", f"{run.id} has started")
        elif not may_be_in_effect(sets, pauses, due) and not may_be_in_effect(resumes + deletes, pauses, due):
            yield Violation(LAW, "no due time in a pause starts a run", f"{run.id} has started")


def _check_overlap(judge, name, runs):
    if any(request.options.get("overlap") == "allow" for request in _requests(judge, name, "set")):
        return
    for first, second in itertools.pairwise(runs):
        if second.since < min(first.until, _deletion_time_if_set_again(judge, name)):
            yield Violation(LAW, "runs overlap only if that is allowed", f"{second.id} has started beside {first.id}")


def _check_triggers(judge, name, runs):
    triggers, triggered = _requests(judge, name, "trigger"), [run for run in runs if _due_time(run) is None]
    if len(triggered) > sum(bool(request.result) or _latest_effect_at(request) == math.inf for request in triggers):
        yield Violation(LAW, "a trigger starts at most one run", f"{name} has {len(triggered)} triggered runs")


def find_missing_runs(judge):
    """Return a violation for each due time that should have started a run, but has not.

    Only due times before the end of the faults are checked, and only those after each schedule's last ``set()``.
    """
    violations, story, stage, schedule_history = [], judge.story, judge.stage, judge.store_history.schedules
    slack = 1 + stage.clock_spread + 30 * (story.latency + story.commit_latency + story.pass_seconds)
    for name in sorted({_schedule_name(request) for request in _requests(judge)}):
        *earlier, last = _requests(judge, name, *CHANGES) or [None]
        if last is None or _method_of(last) != "set" or not last.has_succeeded:
            continue
        if any(_method_of(request) == "pause" or _latest_effect_at(request) > last.began for request in earlier):
            continue
        options, runs = last.options, [run for run in schedule_history.runs.values() if run.name == name]
        every, due_times = options.get("every", 2), set(map(_due_time, runs))
        first_due = math.ceil((last.ended + stage.clock_spread) / every) * every
        for due in range(first_due, int(schedule_history.faults_ended_at), every):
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
