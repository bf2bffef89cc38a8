"""Generated workflows with a fault at an await. This is a sample; tests/nightly/workflows tries every fault at each."""

import asyncio
import random

import pytest

from app.support.event_loop import in_event_loop
from app.support.fault_rig import ignore_unaccepted_sockets
from app.support.workflow_faults.runner import Story, mixed_faults, single_faults
from app.support.workflow_faults.workload import Plot
from quorate.app.cleanup import sweeps
from quorate.app.placement import plan
from quorate.app.workflows.attempts import Attempt
from quorate.app.workflows.driver import Driver


@pytest.fixture(autouse=True)
def quick_joins(monkeypatch):
    monkeypatch.setattr(plan, "JOIN_PAUSE_SECONDS", 0.005)
    with ignore_unaccepted_sockets():
        yield


async def perform(plot, plans):
    stories = []
    for start in range(0, len(plans), 4):
        stories += await asyncio.gather(*(Story(plot, faults).run() for faults in plans[start : start + 4]))
    reports = [story.report() for story in stories if story.referee.violations]
    assert not reports, "\n".join(reports)
    return stories


def test_plots_have_every_kind_of_await():
    kinds = set().union(*(Plot(seed).kinds() for seed in range(1, 9)))
    assert kinds >= {"sequence", "gather", "race", "loop", "child", "signal", "sleep", "restart", "canceled", "failed"}


@pytest.mark.parametrize("seed", [4, 5, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(6, 12))])
@in_event_loop
async def test_promises_hold_with_each_kind_of_fault(seed):
    plot = Plot(seed)
    (calm,) = await perform(plot, [{}])
    plans = single_faults(sorted(calm.points))
    random.Random(seed).shuffle(plans)
    one_of_each = {fault: faults for faults in plans for fault in faults.values()}
    stories = await perform(plot, [*one_of_each.values(), *mixed_faults(calm.points, seed, 2)])
    assert any(story.injected for story in stories)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", [1, 2])
def test_promises_hold_with_every_fault_at_every_await(seed):
    async def main():
        (calm,) = await perform(Plot(seed), [{}])
        await perform(Plot(seed), single_faults(calm.points))

    asyncio.run(main())


async def see_before_commit(driver):
    attempt = driver._steps.finished.pop(0)
    key, entry = attempt.key, driver._number(attempt.entry)
    write = asyncio.ensure_future(driver._stored.journal.put(key, entry))
    write.add_done_callback(lambda _: write.cancelled() or write.exception())
    return key, entry


async def skip_nothing(attempt, error):
    attempt.entry.until = None


async def hold_nothing(state, name):
    return None


# What to patch, the fault and the points to try it at, and the violation that must be reported.
BUGS = {
    "outcome is seen before its commit": (
        (Driver, "_store_one", see_before_commit),
        "lose",
        "commit Flow",
        "replay saw",
    ),
    "open call is not settled": ((Attempt, "_skip", skip_nothing), "delay", "call", "after a compensation"),
    "results expire by age": ((sweeps, "hold_result", hold_nothing), "outage", "call", "took effect twice"),
}


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("bug", BUGS)
def test_stories_find_a_bug_that_is_put_in(bug, monkeypatch):
    patch, fault, prefix, symptom = BUGS[bug]
    monkeypatch.setattr(*patch)

    async def search():
        for plot in map(Plot, range(1, 100)):
            calm = await Story(plot, {}).run()
            for point in [point for point in calm.points if point.startswith(prefix)][:8]:
                story = await Story(plot, {point: fault}).run()
                if any(symptom in violation for violation in story.referee.violations):
                    return story.report()
        return None

    assert asyncio.run(search()), f"no story reported {symptom!r}"
