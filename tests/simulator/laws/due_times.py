"""Each due time of a schedule starts one run, unless ``missed`` or ``overlap`` says otherwise."""

import collections
import itertools
import math
from datetime import datetime

from quorate.errors import InvalidArgument
from simulator.laws.judge import Violation
from simulator.world import EPOCH

LAW = "due times"
CHANGES = ("set", "delete", "pause", "resume")


def check(judge):
    runs = collections.defaultdict(list)
    for run in judge.ledger.schedules.runs.values():
        runs[run.name].append(run)
    for name in sorted({*runs, *(_name(request) for request in _requests(judge))}):
        for rule in (_check_once, _check_cause, _check_overlap, _check_triggers):
            yield from rule(judge, name, runs[name])


def _name(request):
    return request.options.get("name", "s")


def _how(request):
    return request.options.get("how", "set")


def _requests(judge, name=None, *hows):
    requests = (request for request in judge.requests if request.action == "schedule")
    return [one for one in requests if name is None or (_name(one) == name and _how(one) in hows)]


def _settled_at(request):
    """Return the time after which a request has no more effect. An error may leave that open."""
    return request.ended if request.has_succeeded or isinstance(request.error, InvalidArgument) else math.inf


def _due(run):
    """Return the due time of a run by the world's clock, or None if it was triggered."""
    text = run.id.rpartition("@")[2]
    return None if text.endswith("by hand") else datetime.fromisoformat(text.replace("Z", "+00:00")).timestamp() - EPOCH


def _forgotten_at(judge, name):
    """Return when a schedule may first have been deleted, if it may have been set again afterward."""
    deleted_at = min((one.began for one in _requests(judge, name, "delete")), default=math.inf)
    return deleted_at if any(_settled_at(one) > deleted_at for one in _requests(judge, name, "set")) else math.inf


def _check_once(judge, name, runs):
    # A schedule that is deleted and set again has no record of what a clock that was ahead has started.
    may_repeat = judge.stage.clock_spread > 0.01 and _forgotten_at(judge, name) < math.inf
    for id, count in collections.Counter(run.id for run in runs).items():
        if count > 1 and not may_repeat:
            yield Violation(LAW, "a due time starts only one run", f"{id} has started {count} times")


def _check_cause(judge, name, runs):
    spread = judge.stage.clock_spread

    def may_hold(beginnings, ends, due):
        """Return whether one of some requests may be in effect at a time, and none of the others has undone it."""
        return any(
            one.began < due + spread
            and not any(end.has_succeeded and _settled_at(one) < end.began and end.ended + spread < due for end in ends)
            for one in beginnings
        )

    sets, deletes, pauses, resumes = (_requests(judge, name, how) for how in CHANGES)
    for run in runs:
        if (due := _due(run)) is None:
            continue
        if run.since < due - spread:
            yield Violation(LAW, "no run starts early", f"{run.id} has started {due - run.since:.3f} s early")
        if not may_hold(sets, deletes, due):
            yield Violation(LAW, "no due time after delete() starts a run", f"{run.id} has started")
        elif not may_hold(sets, pauses, due) and not may_hold(resumes + deletes, pauses, due):
            yield Violation(LAW, "no due time in a pause starts a run", f"{run.id} has started")


def _check_overlap(judge, name, runs):
    if any(one.options.get("overlap") == "allow" for one in _requests(judge, name, "set")):
        return
    for first, second in itertools.pairwise(runs):
        if second.since < min(first.until, _forgotten_at(judge, name)):
            yield Violation(LAW, "runs overlap only if that is allowed", f"{second.id} has started beside {first.id}")


def _check_triggers(judge, name, runs):
    triggers, triggered = _requests(judge, name, "trigger"), [run for run in runs if _due(run) is None]
    if len(triggered) > sum(bool(one.result) or _settled_at(one) == math.inf for one in triggers):
        yield Violation(LAW, "a trigger starts at most one run", f"{name} has {len(triggered)} triggered runs")


def find_missing_runs(judge):
    """Return the due times up to the calm that lack a run without a reason. Only the last terms of a name count."""
    violations, story, stage, rows = [], judge.story, judge.stage, judge.ledger.schedules
    slack = 1 + stage.clock_spread + 30 * (story.latency + story.commit_latency + story.pass_seconds)
    for name in sorted({_name(request) for request in _requests(judge)}):
        *earlier, last = _requests(judge, name, *CHANGES) or [None]
        if last is None or _how(last) != "set" or not last.has_succeeded:
            continue
        if any(_how(one) == "pause" or _settled_at(one) > last.began for one in earlier):
            continue
        options, runs = last.options, [run for run in rows.runs.values() if run.name == name]
        every, dues = options.get("every", 2), set(map(_due, runs))
        first = math.ceil((last.ended + stage.clock_spread) / every) * every
        for due in range(first, int(rows.due_until), every):
            until = due + every + slack
            is_disturbed = stage.had_trouble(due - slack, until) or stage.had_moves(due - slack, until)
            may_be_missed = options.get("missed") != "all" and (is_disturbed or slack > 1.5)
            # A run is active from its due time on, and until the schedule has heard of its end.
            may_be_skipped = options.get("overlap", "skip") == "skip" and any(
                (_due(run) or 0) < due and (is_disturbed or run.until + slack > due) for run in runs
            )
            if due not in dues and not (may_be_missed or may_be_skipped):
                violations.append(Violation(LAW, "each due time starts a run", f"{name} has none for {due} s"))
    return violations
