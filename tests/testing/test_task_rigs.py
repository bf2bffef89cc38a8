"""What the rigs and ``explore`` do with tasks, which are rows and have no instance."""

import asyncio
import contextlib

import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from quorate.testing import Exploration, ExplorationFailed, explore, replay, run_app


@pytest.mark.parametrize("fault", ["crash", "kill"])
@in_event_loop
async def test_lost_attempt_is_repeated_with_the_same_step_id(fault):
    app, attempts = q.App("shop"), asyncio.Queue()

    @app.task(retry=q.Retry(attempts=1))
    async def work() -> None:
        await attempts.put((q.step_id(), release := asyncio.Event()))
        await release.wait()

    async with run_app(app, workers=2) as rig:
        run = await work.start()
        first_id, _ = await attempts.get()
        await (rig.crash(run) if fault == "crash" else rig.kill(rig.worker_of(run)))
        second_id, release = await attempts.get()
        assert [*rig.worker_of(run).tasks.executor.attempts] == [("work", run.id)]
        release.set()
        await rig.settle()
        assert (second_id, (await run.status()).status) == (first_id, "completed")
        await rig.crash(run)
        await rig.settle()
        assert attempts.empty()
        assert rig.worker_of(run) is rig.workers[0]


@pytest.mark.parametrize("workers", [None, 2])
@in_event_loop
async def test_clock_runs_delays_retries_and_erasure_at_their_times(workers):
    app, times = q.App("shop"), []

    @app.task(retention=600)
    async def work() -> None:
        times.append(q.now().timestamp() - began)
        if len(times) == 1:
            raise q.RetryAfter(30)

    async with run_app(app, workers=workers) as rig:
        began = rig.clock.now()
        run = work.at(await work.at(after=60).aenqueue())
        await rig.clock.advance(100)
        assert (times, (await run.status()).status) == ([60, 90], "completed")
        await rig.clock.advance(700)
        with pytest.raises(q.NoSuchRun):
            await run.status()


@in_event_loop
async def test_replay_finds_an_input_that_the_new_code_cannot_read():
    async def old(count: str) -> str:
        return count

    async def new(count: int) -> int:
        return count

    app = q.App("shop")
    work, changed = app.task(name="work")(old), q.App("shop").task(name="work")(new)
    async with run_app(app) as rig:
        run = await work.at(after=60).start("many")
        journals = [await rig.journal(run)]
        await rig.clock.advance(60)
        journals.append(await rig.journal(run))
    for journal in journals:
        await replay(work, journal)
    with pytest.raises(AssertionError, match="would be stuck"):
        await replay(changed, journals[0])


@in_event_loop
async def test_report_tells_the_story_of_a_task_that_a_fault_makes_stuck():
    app = q.App("shop")

    @app.task(retry=q.Retry(attempts=1), on_exhausted="stuck")
    async def work(done: set = q.resource()) -> None:
        assert not done, "done twice"
        done.add(q.run_id())

    async def scenario(rig):
        await work.at("a").execute()

    with pytest.raises(ExplorationFailed) as failure:
        await explore(app, scenario, provide=lambda: {"done": set()}, faults=["crash"])
    (finding,) = failure.value.findings
    assert finding.only == "crash after work.work"
    events = ["work() of work 'a' runs", "FAULT: the worker dies", "raises AssertionError", "work 'a' is stuck"]
    assert all(event in line for event, line in zip(events, finding.story.splitlines()[:4], strict=True))


@in_event_loop
async def test_late_attempt_runs_after_the_last_failure():
    app, logs = q.App("shop"), []

    @app.task(retry=q.Retry(attempts=2))
    async def work(log: list = q.resource()) -> None:
        log.append(q.attempt())
        raise ValueError("always")

    async def scenario(rig, log):
        run = await work.start()
        await rig.clock.advance(3600)
        with contextlib.suppress(q.StepFailed):
            await run.result()
        logs.append(log[:])

    await explore(app, scenario, provide=lambda: {"log": []}, only="late at work.work")
    assert logs == [[1, 2], [1, 2], [1, 2, 1]]


@in_event_loop
async def test_deployment_during_a_task_leaves_the_next_one_to_the_new_app():
    def declare(version):
        async def work() -> str:
            return version

        app = q.App("shop")
        return app, app.task(work)

    (old_app, _), (new_app, work) = declare("old"), declare("new")
    results = []

    async def scenario(rig):
        first = await work.execute()
        await rig.settle()
        results.append((first, await work.execute()))

    assert await explore(new_app, scenario, before=old_app, only="deploy at work.work") == Exploration(1, 1)
    assert results[-1] == ("old", "new")
