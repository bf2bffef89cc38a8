"""What a run does where its steps meet moves, failures and values that are too large."""

import tracemalloc

import pytest

from app.support.apps.scripted_workflow_app import Declined, Payment, in_world
from app.support.fault_rig import PATIENCE, until
from quorate.app.workflows.journal import reading
from quorate.app.workflows.machine import requests
from quorate.errors import RunEnded


@in_world(workers=1)
async def test_step_keeps_its_tenant_when_its_run_moves(world):
    async def script(self, input):
        self.tenant = self.id
        try:
            return await self.evaluate("look")
        finally:
            self.tenant = None
            resets.append(self.id)

    async def look(self):
        await world.act("gate")
        return self.tenant

    world.scripts["look"], resets = look, []
    runs = [await world.start(script, f"tenant {number}") for number in range(16)]
    await until(lambda: len(world.log), 16)
    first = world.rig.running
    await world.rig.start_worker()
    await until(lambda: bool(first.engine.detached.attempts))
    assert not resets
    world.gates["gate"].open()
    assert [await run.result(timeout=PATIENCE) for run in runs] == [run.id for run in runs]
    await until(lambda: len(resets) > 16)  # the former owner has unloaded its code after all


@in_world
async def test_step_keeps_its_tenant_until_an_operator_has_interrupted_it(world):
    async def script(self, input):
        self.tenant = "anna"
        try:
            await self.evaluate("look")
        finally:
            self.tenant = None

    async def look(self):
        try:
            await world.act("gate")
        finally:
            seen.append(self.tenant)

    world.scripts["look"], seen = look, []
    await world.start(script)
    await world.gates["gate"].reached()
    await world.control.end("Flow", "run")
    await until(lambda: seen, ["anna"])


@pytest.mark.parametrize("code", ["x" * 1_500_000, object()], ids=["too large", "not encodable"])
@in_world
async def test_declared_error_that_cannot_be_stored_is_not_retried(world, code):
    async def decline(self):
        world.log.append("attempt")
        if len(world.log) == 1:
            raise Declined(code)
        return "mended"

    world.scripts["decline"] = decline
    run = await world.run(lambda self, input: self.retried("decline"))
    await world.assert_stuck(run, "raised Declined, which cannot be stored")
    await world.rig.clock.advance(3600)
    assert world.log == ["attempt"]
    await run.resume()
    assert await run.result(timeout=PATIENCE) == "mended"


@pytest.mark.parametrize("is_in_step", [True, False])
@in_world
async def test_half_an_emoji_in_a_declared_error_becomes_an_escape(world, is_in_step):
    async def decline(self, *input):
        world.log.append("attempt")
        raise Declined("half \ud83d")

    world.scripts["decline"] = decline
    run = await world.start((lambda self, input: self.retried("decline")) if is_in_step else decline)
    with pytest.raises(Declined) as raised:
        await run.result(timeout=PATIENCE)
    assert (raised.value.args, world.log) == (("half \\ud83d",), ["attempt"])


@in_world
async def test_failed_run_keeps_signals_that_come_as_messages_up_to_its_bound(world, monkeypatch):
    async def script(self, input):
        await self.do("flaky")
        return (await self.paid.wait()).id

    monkeypatch.setattr(requests, "UNREAD_SIGNALS_MAX", 2)
    world.failures["flaky"] = 3
    run = await world.start(script)
    await world.rig.clock.advance(100)
    assert await world.status_of(run) == "failed"
    with pytest.raises(RunEnded):
        await run.signal(world.Flow.paid, Payment("direct"))
    for _ in range(3):
        await world.Stock.at("shop").order("run")
    await world.rig.settle()
    assert (await world.control.report("Flow", "run")).unread_signals == {"paid": 2}
    await run.resume()
    assert await run.result(timeout=PATIENCE) == "by message"


@in_world(workers=1)
async def test_replay_holds_few_large_results_of_children(world):
    async def child(self, input):
        return "x" * size

    async def script(self, input):
        total = 0
        for number in range(count):
            world.scripts[f"child {number}"] = child
            total += len(await world.Flow.at(f"child {number}").execute(None))
        await self.go.wait()
        return total

    count, size = 60, 400_000
    run = await world.run(script)
    await world.rig.clock.advance(60)  # it is unloaded
    engine = world.rig.running.engine
    engine.reading_budget.left = 2 * size
    tracemalloc.start()
    try:
        await run.signal(world.Flow.go, None)
        assert await run.result(timeout=PATIENCE) == count * size
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 8 * reading.PAGE_BYTES < count * size


@in_world
async def test_declared_error_of_run_that_cannot_be_stored_names_that_cause(world):
    async def script(self, input):
        raise Declined("x" * 1_500_000)

    await world.assert_stuck(await world.run(script), "run() raised Declined, which cannot be stored")
