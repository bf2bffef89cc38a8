"""Runs that wait: signals, cancel, timers, unloading, children and restart."""

import asyncio
import gc
import weakref
from datetime import timedelta

import pytest

import quorate.app as q
from app.support.apps.scripted_workflow_app import DAY, Declined, Payment, in_world, wait_for_payment
from app.support.fault_rig import PATIENCE, until
from quorate import InvalidArgument, RequestTimeout
from quorate.app.workflows.machine import commits

pytestmark = pytest.mark.portable

# Signals and cancel


@in_world(replay=True)
async def test_signals_are_kept_in_order_and_once_for_each_key(world):
    async def script(self, input):
        await self.go.wait()
        return [(await self.paid.wait()).id for _ in range(3)]

    run = await world.run(script)
    for id in "aabc":
        await run.signal(world.Flow.paid, Payment(id), idempotency_key=id)
    await run.signal(world.Flow.go, None)
    assert await run.result(timeout=PATIENCE) == ["a", "b", "c"]
    await run.signal(world.Flow.paid, Payment("a"), idempotency_key="a")
    with pytest.raises(InvalidArgument, match="has ended as completed"):
        await run.signal(world.Flow.go, None)


@in_world
async def test_transaction_starts_and_signals_a_run_by_messages(world):
    world.scripts["sent"] = wait_for_payment
    await world.Stock.at("x").order("sent")
    await world.rig.settle()
    assert await world.Flow.at("sent").result() == "by message"


@pytest.mark.parametrize(
    ("has_waited", "seconds", "expected"), [(True, 59, "first"), (True, 61, "second"), (False, 7200, "first")]
)
@in_world
async def test_signal_wins_by_its_time_or_if_the_run_has_not_reached_its_wait(world, has_waited, seconds, expected):
    async def broken(self, input):
        raise KeyError

    async def script(self, input):
        try:
            return ["first", (await self.paid.wait(timeout=60)).id]
        except q.WaitTimeout:
            return ["second", (await self.paid.wait(timeout=0)).id]

    run = await world.run(script if has_waited else broken)
    world.scripts["run"] = broken
    await run.signal(world.Flow.go, None)  # so that it replays, and is stuck
    await world.rig.clock.advance(seconds)
    await run.signal(world.Flow.paid, Payment("p"))
    await world.rig.clock.advance(DAY)
    world.scripts["run"] = script
    await run.resume()
    assert await run.result(timeout=PATIENCE) == [expected, "p"]


@in_world(replay=True)
async def test_wait_that_loses_a_race_consumes_no_signal(world):
    async def script(self, input):
        tasks = [asyncio.create_task(self.paid.wait()), asyncio.create_task(self.sleep(5))]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        tasks[0].cancel()
        await self.go.wait()
        return (await self.paid.wait()).id

    run = await world.run(script)
    await world.rig.clock.advance(5)
    await run.signal(world.Flow.paid, Payment("kept"))
    await run.signal(world.Flow.go, None)
    assert await run.result(timeout=PATIENCE) == "kept"


@in_world(replay=True)
async def test_cancel_reaches_every_pending_await_once(world):
    async def script(self, input):
        async def guard(step):
            try:
                await step
            except q.Canceled as error:
                errors.append(type(error).__name__)

        errors, awaits = [], [self.do("fails"), self.do("gate"), self.sleep(DAY), self.paid.wait()]
        await guard(asyncio.gather(*map(guard, awaits)))
        return [errors, await self.do("cleanup")]

    world.failures["fails"] = 1
    run = await world.start(script)
    await world.gates["gate"].reached()
    await run.cancel()
    await run.cancel()
    assert await run.result(timeout=PATIENCE) == [["Canceled"] * 5, "CLEANUP"]
    assert world.log == ["fails", "gate", "cleanup"]


# Timers


@in_world
async def test_time_that_has_passed_ends_a_wait_at_once(world):
    async def script(self, input):
        await self.sleep(timedelta(hours=-1))
        await self.go.wait(timeout=-1)

    with pytest.raises(q.WaitTimeout):
        await (await world.run(script)).result()


@in_world
async def test_timer_fires_while_a_step_is_running(world):
    async def script(self, input):
        step = asyncio.create_task(self.do("gate"))
        await self.sleep(5)
        await self.do("reminded")
        return await step

    run = await world.start(script)
    await until(lambda: any(alarm.due == world.rig.clock.now() + 5 for alarm in world.rig.clock._alarms))
    advancing = asyncio.ensure_future(world.rig.clock.advance(5))
    world.rig.running.engine.busy.clear()  # or the clock would wait for the step
    await until(lambda: world.log, ["gate", "reminded"])
    world.gates["gate"].open()
    await advancing
    assert await run.result(timeout=PATIENCE) == "GATE"


# Unloading


@in_world
async def test_waiting_run_is_unloaded_without_effects(world):
    instances = []

    async def script(self, input):
        instances.append(weakref.ref(self))
        try:
            await self.go.wait()
        finally:
            await world.Stock.at("x").add(1)
            await self.do("finally")

    run = await world.run(script)
    await world.rig.clock.advance(60)
    gc.collect()
    assert (instances[0](), world.rig.running.host.active["Flow"]) == (None, 0)
    assert (world.log, await world.Stock.at("x").total()) == ([], 0)
    await run.signal(world.Flow.go, None)
    await run.result(timeout=PATIENCE)
    assert (world.log, await world.Stock.at("x").total()) == (["finally"], 1)


@in_world
async def test_run_with_a_long_journal_is_not_replayed_for_each_signal(world):
    passes = []

    async def script(self, input):
        passes.append(1)
        for _ in range(commits.LINGER_STEPS):
            await self.do("a")
        while await self.go.wait():
            pass

    run = await world.run(script)
    for _ in range(5):
        await run.signal(world.Flow.go, True)
        await world.rig.settle()
    assert len(passes) == 1
    await world.rig.clock.advance(60)
    assert world.rig.running.host.active["Flow"] == 0
    await run.signal(world.Flow.go, False)
    await run.result(timeout=PATIENCE)
    assert len(passes) == 2


@in_world
async def test_generator_that_is_left_is_closed_inside_the_run(world):
    async def pages(self, name):
        try:
            yield await self.do("page")
        finally:
            await world.Stock.at(name).add(1)

    async def script(self, input):
        async for _ in pages(self, "left"):
            break
        async for _ in pages(self, "unloaded"):
            await self.go.wait()

    run = await world.run(script)
    gc.collect()
    await world.rig.settle()
    assert (await world.Stock.at("left").total(), await world.Stock.at("unloaded").total()) == (1, 0)
    await run.signal(world.Flow.go, None)
    await run.result(timeout=PATIENCE)
    assert (await world.Stock.at("left").total(), await world.Stock.at("unloaded").total()) == (1, 1)


# Children and restart


async def steps_of(run):
    return (await run.status()).steps


@in_world(replay=True)
async def test_outcome_of_a_child_outlasts_its_retention(world):
    async def parent(self, input):
        await world.Flow.at("child").start(None)
        await world.Flow.at("child").signal(world.Flow.paid, Payment("from parent"))
        await self.sleep(30 * DAY)
        return await world.Flow.at("child").result()

    world.scripts["child"] = wait_for_payment
    run = await world.run(parent)
    await world.rig.clock.advance(30 * DAY)
    assert await run.result() == "from parent"
    assert [status.id async for status in world.app.runs(world.Flow)] == ["run"]


@in_world
async def test_several_runs_wait_for_one_that_they_did_not_start(world):
    async def child(self, input):
        await self.go.wait()
        await self.do("decline")

    async def parent(self, input):
        with pytest.raises(RequestTimeout):
            await world.Flow.at("child").result(timeout=5)
        with pytest.raises(q.StepFailed, match="does not exist"):
            await world.Flow.at("nobody").result()
        await world.Flow.at("child").result()

    first = await world.run(child, "child")
    parents = [await world.run(parent, f"parent {number}") for number in range(3)]
    await world.rig.clock.advance(5)
    await first.signal(world.Flow.go, None)
    await world.rig.settle()
    parents.append(await world.run(lambda self, input: world.Flow.at("child").result(), "late"))
    for run in parents:
        with pytest.raises(Declined):
            await run.result(timeout=0)


@in_world(replay=True)
async def test_restart_keeps_signals_and_drops_compensations(world):
    async def script(self, count):
        self.on_failure(self.do, f"undo {count}")
        background = asyncio.ensure_future(self.do("gate"))
        await self.do("a")
        if await self.go.wait() == "again":
            self.restart(count + 1)
        background.cancel()
        raise Declined(count)

    run = await world.start(script, input=0)
    for value in ("again", "again", "stop"):
        await run.signal(world.Flow.go, value)
    with pytest.raises(Declined, match="2"):
        await run.result(timeout=PATIENCE)
    assert [name for name in world.log if name != "gate"] == ["a", "a", "a", "undo 2"]
    assert len(set(world.ids)) == len(world.ids)
    await run.start(0)


@in_world
async def test_restart_keeps_a_cancel_that_arrives_while_it_settles(world):
    async def script(self, count):
        if count:
            await self.sleep(DAY)
        call = asyncio.ensure_future(world.Stock.at("x").add(1, "gate"))
        await self.go.wait()
        self.restart(1 + call.done())

    run = await world.start(script, input=0)
    await world.gates["gate"].reached()
    await run.signal(world.Flow.go, None)
    await until(lambda: steps_of(run), 1)
    await run.cancel()
    world.gates["gate"].open()
    with pytest.raises(q.Canceled):
        await run.result(timeout=PATIENCE)


@in_world
async def test_status_advises_a_restart_while_there_is_time(world, monkeypatch, caplog):
    async def script(self, input):
        for _ in range(6):
            await self.sleep(60)

    monkeypatch.setattr("quorate.app.workflows.machine.commits.STEPS_MAX", 8)
    run = await world.run(script)
    await world.rig.clock.advance(3 * 60)
    assert not (await run.status()).reason
    await world.rig.clock.advance(60)
    assert "call self.restart()" in (await run.status()).reason
    await world.rig.clock.advance(2 * 60)
    assert ((await run.status()).status, (await run.status()).reason) == ("completed", "")
    assert caplog.text.count("call self.restart()") == 1
