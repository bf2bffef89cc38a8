"""The sleeps and timeouts of asyncio and AnyIO are durable in a run."""

import asyncio
import contextlib
import math

import anyio
import pytest

import quorate.app as q
from app.support.apps.scripted_workflow_app import DAY, in_world
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE
from app.support.manual_run import START, ManualRun
from quorate.app.workflows.replay import replay


async def wait_for(self):
    with contextlib.suppress(asyncio.TimeoutError):
        return await asyncio.wait_for(self.go.wait(), DAY)


async def wait(self):
    done, _ = await asyncio.wait([asyncio.create_task(self.go.wait())], timeout=DAY)
    return done.pop().result() if done else None


async def call_later(self):
    task = asyncio.create_task(self.go.wait())
    asyncio.get_running_loop().call_later(DAY, task.cancel)
    await asyncio.wait([task])
    return None if task.cancelled() else task.result()


async def timeout(self):
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(DAY):
            return await self.go.wait()


async def timeout_at(self):
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout_at(asyncio.get_running_loop().time() + DAY):
            return await self.go.wait()


async def fail_after(self):
    with contextlib.suppress(TimeoutError), anyio.fail_after(DAY):
        return await self.go.wait()


async def move_on_after(self):
    with anyio.move_on_after(DAY):
        return await self.go.wait()


async def task_group(self):
    async def first(function, *arguments):
        results.append(await function(*arguments))
        group.cancel_scope.cancel()

    results = []
    async with anyio.create_task_group() as group:
        group.start_soon(first, anyio.sleep, DAY)
        group.start_soon(first, self.go.wait)
        group.start_soon(anyio.sleep_forever)
    return results[0]


TIMEOUTS = [wait_for, wait, call_later, fail_after, move_on_after, task_group]
TIMEOUTS += [timeout, timeout_at]


@pytest.mark.parametrize("limited", TIMEOUTS)
@in_world(replay=True)
async def test_timeout_survives_a_crash(world, limited):
    async def script(self, input):
        return [await limited(self), await self.do("after")]

    signaled, late = await world.run(script, "signaled"), await world.run(script, "late")
    await world.rig.crash(late)
    await world.rig.clock.advance(DAY - 1)
    await signaled.signal(world.Flow.go, 5)
    assert await signaled.result(timeout=PATIENCE) == [5, "AFTER"]
    assert (await late.status()).status == "running"
    await world.rig.clock.advance(1)
    assert await late.result(timeout=PATIENCE) == [None, "AFTER"]
    assert [(await run.status()).steps for run in (signaled, late)] == [2, 2]


@in_event_loop
async def test_timeout_abandons_a_step():
    async def script(self):
        with anyio.move_on_after(5):
            await self.do("slow")
        return await self.do("after")

    with ManualRun(script) as run:
        run.fire()
        assert [step.is_abandoned for step in run.replay.steps.values()] == [True, False]
        assert (run.finish_all(), run.outcome) == (["after"], "AFTER")


@in_event_loop
async def test_sleep_counts_from_the_last_outcome_and_leaves_the_numbers_of_other_sleeps():
    async def script(self):
        await asyncio.sleep(0)
        await asyncio.sleep(5)
        await self.sleep(7)
        await asyncio.sleep(math.inf)

    with ManualRun(script) as run:
        assert [(step.kind, step.until) for step in run.replay.new_waits] == [("sleep", START + 5)]
        run.fire()
        assert [(step.key, step.until) for step in run.timers] == [("sleep#1", START + 12)]
        run.fire()
        assert (run.outcome, run.timers, len(run.replay.waits)) == ("running", [], 1)


@in_event_loop
async def test_only_timers_that_fire_count_as_steps(monkeypatch):
    async def script(self):
        for _ in range(3):
            await asyncio.wait_for(self.do("a"), 5)
        while True:
            await asyncio.sleep(1)

    monkeypatch.setattr(replay.Replay, "steps_max", 4)
    with ManualRun(script) as run:
        assert (run.finish_all(), len(run.replay.waits)) == (["a"] * 3, 1)
        run.fire()
        assert run.outcome == "running"
        run.fire()
        assert "at most 4 steps" in run.replay.fault.reason


@in_event_loop
async def test_timeout_may_be_added_around_a_step_that_has_ended():
    async def script(self):
        with anyio.fail_after(seconds):
            await self.do("a")
        await asyncio.sleep(5)
        return await self.do("b")

    seconds = None
    with ManualRun(script) as run:
        run.finish("a")
        run.fire()
        seconds = 60
        run.reload()
        assert (run.finish_all(), run.outcome) == (["b"], "B")


@in_event_loop
async def test_clean_up_in_an_anyio_group_has_the_same_order_in_each_replay():
    async def script(self):
        async def work(name):
            with anyio.CancelScope():
                try:
                    await anyio.sleep_forever()
                finally:
                    with anyio.CancelScope(shield=True):
                        await self.do(name)

        with anyio.move_on_after(5):
            async with anyio.create_task_group() as group:
                for name in names:
                    group.start_soon(work, name)
        return "done"

    names = [str(number) for number in range(30)]
    with ManualRun(script) as run:
        run.fire()
        assert run.finish_all() == names
        run.reload()
        assert run.outcome == "done"


@in_world
async def test_race_in_a_loop_loses_no_signal_if_it_cancels_its_loser(world):
    async def script(self, input):
        received = []
        while len(received) < 2:
            signal, deadline = asyncio.create_task(self.go.wait()), asyncio.create_task(self.sleep(DAY))
            done, pending = await asyncio.wait([signal, deadline], return_when=asyncio.FIRST_COMPLETED)
            for loser in pending:
                loser.cancel()
            if signal in done:
                received.append(signal.result())
        return received

    run = await world.run(script)
    for value in (1, 2):
        await world.rig.clock.advance(2 * DAY)
        await run.signal(world.Flow.go, value)
    assert await run.result(timeout=PATIENCE) == [1, 2]


@in_event_loop
async def test_time_of_the_loop_is_the_time_of_the_run():
    async def script(self):
        await anyio.sleep(5)
        return [q.now().timestamp(), anyio.current_time()]

    with ManualRun(script) as run:
        run.fire()
        assert run.outcome == [START + 5] * 2


@pytest.mark.parametrize("limited", TIMEOUTS)
@in_world
async def test_signal_that_is_stored_before_the_run_reaches_its_wait_wins(world, limited):
    async def script(self, input):
        assert is_fixed
        return await limited(self)

    is_fixed = False
    run = await world.run(script)
    await world.rig.clock.advance(2 * DAY)
    await run.signal(world.Flow.go, 5)
    is_fixed = True
    await world.control.resume("Flow", "run")
    assert await run.result(timeout=PATIENCE) == 5
