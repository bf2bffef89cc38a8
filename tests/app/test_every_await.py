"""Generated components with a fault at an await. This is a sample; tests/nightly/stories tries every fault at each."""

from __future__ import annotations

import asyncio
import random

import pytest

from app.support.call_faults.runner import Story, mixed_faults, single_faults
from app.support.call_faults.workload import Invocation, Plot, Step
from app.support.fault_rig import ignore_unaccepted_sockets, rigged
from quorate.app.calling import caller
from quorate.app.delivery.inbox import IncomingMessage
from quorate.app.model import functions
from quorate.app.runtime.incoming import Incoming
from quorate.app.state.view import StateView


@pytest.mark.parametrize("seed", [1, 2, 3, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(4, 10))])
@ignore_unaccepted_sockets()
@rigged
async def test_promises_hold_with_each_kind_of_fault(rig, seed):
    plot = Plot(seed)
    calm = await Story(rig.url, plot, {}).run()
    plans = single_faults(sorted(calm.points))
    random.Random(seed).shuffle(plans)
    one_of_each = {fault: plan for plan in plans for fault in plan.values()}
    plans = [*one_of_each.values(), *mixed_faults(calm.points, seed, 2)]
    stories = []
    for start in range(0, len(plans), 4):
        stories += await asyncio.gather(*(Story(rig.url, plot, plan).run() for plan in plans[start : start + 4]))
    reports = [story.report() for story in (calm, *stories) if story.referee.violations]
    assert not reports, "\n".join(reports)
    assert any(story.injected for story in stories)


def cancel_with_caller(incoming):
    if incoming.task is not None:
        incoming.task.cancel()


def ignore_outer_id(context, reference, method, call_id=caller._call_id):
    return call_id(None, reference, method)


async def find_nothing(*arguments):
    return None


# What to patch, the fault and the points to try it at, and the violation that must be reported.
BUGS = {
    "instance survives dropped writes": ((StateView, "mark_stale", lambda view: None), "raise", "put", "attributes"),
    "inner call gets a new id": ((caller, "_call_id", ignore_outer_id), "crash", "call", "counted twice"),
    "call ends with its caller": ((Incoming, "abandon", cancel_with_caller), "cancel", "start", "did not finish"),
    "key ignores its thread": ((functions, "_run_in_thread", asyncio.to_thread), "timeout", "start", "overlap"),
    "no receipts": ((IncomingMessage, "_find_earlier", find_nothing), "raise", "store acknowledge b", "counted twice"),
}


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
@ignore_unaccepted_sockets()
@rigged
async def test_stories_find_a_bug_that_is_put_back(rig, bug, monkeypatch):
    patch, fault, prefix, symptom = BUGS[bug]
    monkeypatch.setattr(*patch)
    for plot in map(Plot, range(1, 50)):
        calm = await Story(rig.url, plot, {}).run()
        for point in [point for point in calm.points if point.startswith(prefix)][:12]:
            story = await Story(rig.url, plot, {point: fault}).run()
            if any(symptom in violation for violation in story.referee.violations):
                return
    pytest.fail(f"no story reported {symptom!r}")


@ignore_unaccepted_sockets()
@rigged
async def test_fault_excuses_no_error_after_its_key_has_recovered(rig):
    plot = Plot(4)
    plot.invocations, plot.steps = [], {}
    for id in range(3):
        plot.steps[f"{id}.0"] = step = Step(f"{id}.0", "put")
        plot.invocations.append(Invocation(id, "idempotent", "a", [step]))
    plot.callers = [plot.invocations]
    assert not (await Story(rig.url, plot, {"start 0 #1": "raise"}).run()).referee.violations

    class StoryWithBug(Story):
        async def pass_point(self, worker, name):
            return "raise" if name == "start 2" else await super().pass_point(worker, name)

    story = await StoryWithBug(rig.url, plot, {"start 0 #1": "raise"}).run()
    assert any("2: idempotent of a (put) failed without a cause" in text for text in story.referee.violations)


@ignore_unaccepted_sockets()
@rigged
async def test_short_time_limit_excuses_no_error_before_it_has_passed(rig):
    plot = Plot(4)
    step = Step("0.0", "put")
    plot.invocations, plot.steps = [Invocation(0, "idempotent", "a", [step])], {"0.0": step}
    plot.callers, plot.short_seconds = [plot.invocations], 3600

    class StoryWithBug(Story):
        async def pass_point(self, worker, name):
            return "raise" if name == "start 0" else await super().pass_point(worker, name)

    story = await StoryWithBug(rig.url, plot, {"never reached #1": "timeout"}).run()
    assert any("0: idempotent of a (put) failed without a cause" in text for text in story.referee.violations)
