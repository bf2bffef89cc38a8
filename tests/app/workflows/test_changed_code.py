"""New code meets the runs of old code: stuck runs, patches, and the replay of a stored journal."""

import asyncio
import json

import pytest

import quorate.aio
import quorate.app as q
from app.support.apps.scripted_workflow_app import World, in_world, running
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE
from quorate import InvalidArgument
from quorate.testing import replay


async def old(self, input):
    await self.do("a")
    await self.go.wait()
    return await self.do("b")


async def reordered(self, input):
    await self.sleep(1)
    return await old(self, input)


async def patched(self, input):
    await self.do("a")
    if self.patched("audit"):
        await self.do("audit")
    await self.go.wait()
    if self.patched("receipt"):
        await self.do("receipt")
    return await self.do("b")


@in_world(workers=1)
async def test_run_that_does_not_match_is_stuck_until_its_slot_has_a_new_owner(world):
    async def new(self, input):
        await asyncio.gather(world.Stock.at("x").add(1), self.go.wait())  # here

    run = await world.run(old)
    world.scripts["run"] = new
    await run.signal(world.Flow.go, None)
    await world.assert_stuck(run, "step 1 was do at test_changed_code.py:18, but run() awaits Stock 'x'.add instead")
    assert [status.id async for status in world.app.runs(world.Flow, status="stuck")] == ["run"]
    world.scripts["run"] = old
    await world.rig.crash(run)
    await world.rig.clock.advance(3600)
    assert (await run.status()).status == "stuck"
    await world.rig.kill(world.rig.running)
    await world.rig.start_worker()
    assert await run.result(timeout=PATIENCE) == "B"
    assert (world.log, await world.Stock.at("x").total()) == (["a", "b"], 0)


@in_world
async def test_bug_leaves_the_run_stuck_without_compensation(world):
    async def script(self, input):
        self.on_failure(self.do, "undo")
        await self.do("a")
        return 1 // divisor  # here

    divisor = 0
    run = await world.start(script)
    await world.assert_stuck(run, "run() raised ZeroDivisionError")
    assert json.loads(await world.rig.journal(run))["record"]["stuck_at"] == world.rig.clock.now()
    divisor = 1
    await world.control.resume("Flow", "run")
    assert (await run.result(timeout=PATIENCE), world.log) == (1, ["a"])


@pytest.mark.parametrize("mode", [False, True])
@in_event_loop
async def test_patch_is_false_only_for_runs_that_had_passed_it(mode):
    async with running(World(), replay=mode) as world:
        before = await world.run(old, "before")
        world.scripts["before"] = patched
        await before.signal(world.Flow.go, None)
        await before.result(timeout=PATIENCE)
        assert world.log == ["a", "receipt", "b"]
        after = await world.run(patched, "after")
        await after.signal(world.Flow.go, None)
        await after.result(timeout=PATIENCE)
        assert world.log[3:] == ["a", "audit", "receipt", "b"]


@in_world
async def test_patch_is_false_for_a_run_whose_open_step_lies_behind_it(world):
    async def script(self, input):
        return await self.do("new" if is_deployed and self.patched("provider") else "gate")

    is_deployed = False
    run = await world.start(script)
    await world.gates["gate"].reached()
    is_deployed = True
    await world.rig.crash(run)
    world.gates["gate"].open()
    assert await run.result(timeout=PATIENCE) == "GATE"


@in_event_loop
async def test_step_may_gain_a_parameter_with_a_default():
    first, second = q.App("shop"), q.App("shop")

    class Base(q.Workflow[None, int]):
        go = q.Signal()

        async def run(self) -> int:
            return [await self.price(5), await self.go.wait()][0]

    @first.workflow(name="Flow", slots=1)
    class Old(Base):
        @q.step
        async def price(self, cents: int) -> int:
            return cents

    @second.workflow(name="Flow", slots=1)
    class New(Base):
        @q.step
        async def price(self, cents: int, tax: int = 1) -> int:
            return cents + tax

    async with quorate.aio.local() as client:
        async with first.run(client):
            await Old.at("a", timeout=PATIENCE).start(None)
            while not (await Old.at("a").status()).waits:
                await asyncio.sleep(0.005)
        async with second.run(client):
            await New.at("a", timeout=PATIENCE).signal(New.go, None)
            assert await New.at("a").result(timeout=PATIENCE) == 5


@in_event_loop
async def test_stored_journal_is_replayed_against_new_code_without_an_app():
    async def with_call(self, input):
        await world.Stock.at("x").add(1)
        await old(self, input)

    async with running(World()) as world:
        journal = await world.rig.journal(await world.run(old))
        second = await world.rig.journal(await world.run(with_call, "second"))
    await replay(world.Flow, second)
    for code in (old, patched):
        world.scripts["run"] = code
        await replay(world.Flow, journal)
    world.scripts["run"] = reordered
    with pytest.raises(AssertionError, match=r"Flow 'run' would be stuck at test_changed_code\.py:24: the code does"):
        await replay(world.Flow, journal)
    with pytest.raises(InvalidArgument, match="invalid journal"):
        await replay(world.Flow, "{}")
    assert world.log == ["a", "a"]
