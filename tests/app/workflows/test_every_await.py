"""Generated workflows with a fault at an await. This is a sample; tests/nightly/workflows tries every fault at each."""

import asyncio
import random

import msgspec
import pytest

from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, ignore_unaccepted_sockets, until
from app.support.workflow_faults.runner import PLANNED, Story, mixed_faults, single_faults
from app.support.workflow_faults.workload import MAIN, Plot
from quorate import Indeterminate
from quorate.app.cleanup import sweeps
from quorate.app.core.records.head import decode_head
from quorate.app.core.records.runs import RunRecord
from quorate.app.delivery.poison import PoisonDetector
from quorate.app.placement import membership, plan
from quorate.app.workflows.attempts import Attempt
from quorate.app.workflows.driver import Driver
from quorate.app.workflows.open_steps import OpenSteps
from quorate.app.workflows.program import Program


@pytest.fixture(autouse=True)
def quick_joins(monkeypatch):
    monkeypatch.setattr(plan, "JOIN_PAUSE_SECONDS", 0.005)
    # A slow machine must not turn a planned move into a lost one.
    monkeypatch.setattr(membership, "HANDOVER_SECONDS", PATIENCE / 2)
    monkeypatch.setattr("quorate.app.workflows.driver.FINISH_SECONDS", PATIENCE / 2)
    monkeypatch.setattr("quorate.app.runtime.watchdog.BLOCKED_SECONDS", 3600.0)  # nor an outage into a blocked loop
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
@pytest.mark.timeout(900)
def test_promises_hold_with_each_kind_of_fault(seed):
    plot = Plot(seed)
    (calm,) = asyncio.run(perform(plot, [{}]))  # each story has a time limit of its own
    plans = single_faults(sorted(calm.points))
    random.Random(seed).shuffle(plans)
    one_of_each = {fault: faults for faults in plans for fault in faults.values()}
    stories = asyncio.run(perform(plot, [*one_of_each.values(), *mixed_faults(calm.points, seed, 2)]))
    assert any(story.injected for story in stories)


@in_event_loop
async def test_step_outlasts_each_planned_fault_and_a_cluster_outage(monkeypatch):
    monkeypatch.setattr("app.support.workflow_faults.runner.MOVE_SECONDS", PATIENCE / 2)
    *planned, outage = await perform(Plot(4), [{"step 0.2 #1": fault} for fault in (*PLANNED, "cluster outage")])
    assert [story.hand_overs for story in planned] == [1] * len(PLANNED)
    assert outage.referee.starts["0.2"] > 1


@in_event_loop
async def test_checker_sees_a_final_commit_that_is_stored_but_raises():
    class UnsureStory(Story):
        def _tap(self, worker):
            commit = worker.store.commit

            async def commit_and_raise(changes):
                version = await commit(changes)
                values = decode_head(changes.head or b"").value if changes.address.key == MAIN.encode() else ()
                if not doubts and any(msgspec.msgpack.decode(value, type=RunRecord).ended for value in values):
                    doubts.append(changes)
                    self._spawn(self._crash(worker))  # a worker that lives on would write the record again
                    await until(lambda: not worker.host.owned)
                    raise Indeterminate("the answer was lost")
                return version

            worker.store.commit = commit_and_raise
            super()._tap(worker)

        async def _wait_for_faults(self):
            await super()._wait_for_faults()
            if doubts:
                endings.append(self.referee.ending)

    doubts, endings = [], []
    story = await UnsureStory(Plot(4), {}).run()
    assert (story.referee.violations, endings[0]) == ([], "failed")  # before a later commit could tell it


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", [1, 2])
def test_promises_hold_with_every_fault_at_every_await(seed):
    async def main():
        (calm,) = await perform(Plot(seed), [{}])
        await perform(Plot(seed), single_faults(calm.points))

    asyncio.run(main())


def see_before_commit(driver):
    driver._storing = driver._add_attempt(changes := driver._stored.state.edit())
    driver._stored.state._submit(changes)
    return driver._follow_stored()


async def skip_nothing(attempt, error):
    attempt.entry.until = None


async def hold_nothing(state, name):
    return None


def stop_attempts(steps):
    steps.stop()
    return {}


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
    "attempt is not handed over": ((OpenSteps, "detach", stop_attempts), "join", "step", "every move was planned"),
    "outage counts as a death": (
        (PoisonDetector, "_has_survived", lambda *_: False),
        "cluster outage",
        "step",
        "WorkerLost",
    ),
    "removed field is a difference": ((Program, "difference", lambda *_: ""), "upgrade", "step", "different arguments"),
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
