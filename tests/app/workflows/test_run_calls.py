"""The calls that a run makes to components: retries, kept results and fencing."""

import asyncio

import pytest

import quorate.app as q
from app.support.apps.scripted_workflow_app import DAY, Declined, count_rows, in_world
from app.support.fault_rig import PATIENCE, until
from quorate.app.state.runs import HOLD_SECONDS

pytestmark = pytest.mark.portable


@in_world
async def test_call_follows_the_retry_of_its_receiver(world, caplog):
    async def script(self, input):
        with pytest.raises(Declined):
            await world.Stock.at("x").add(1, "decline")
        await world.Stock.at("x", timeout=0).add(1, "a")

    world.failures["a"] = 3
    run = await world.run(script)
    await world.rig.clock.advance(14)
    assert world.log == ["decline", "a", "a"]
    assert "Declined" not in caplog.text
    await world.rig.clock.advance(1)
    with pytest.raises(q.StepFailed, match=r"Stock 'x'\.add failed after 3 attempts"):
        await run.result()


@in_world
async def test_compensation_does_not_overtake_a_call(world):
    async def script(self, input):
        self.on_failure(self.do, "undo")
        await world.Stock.at("x").add(1, "gate")

    run = await world.start(script)
    await world.gates["gate"].reached()
    await run.cancel()
    (stock,) = [one for one in world.rig.running.host.activations() if repr(one) == "Stock 'x'"]
    await until(lambda: stock.has_waiting)  # the skip
    assert world.log == ["gate"]
    world.gates["gate"].open()
    with pytest.raises(q.Canceled):
        await run.result(timeout=PATIENCE)
    assert (world.log, await world.Stock.at("x").total()) == (["gate", "undo"], 1)
    assert (await run.status()).status == "canceled"


async def lose_outcome_of_call(world, script):
    """Leave a run stuck by a bug, with a call that has taken effect and has no outcome."""

    async def broken(self, input):
        task = asyncio.ensure_future(script(self, input))
        await self.go.wait()
        raise KeyError(task)

    run = await world.start(broken)
    await world.gates["gate"].reached()
    await run.signal(world.Flow.go, None)
    await until(lambda: status_of(run), "stuck")
    await world.rig.crash(run)  # or it would store the outcome, although it is stuck
    world.gates["gate"].open()
    await world.rig.settle()

    async def mended(self, input):
        task = asyncio.ensure_future(script(self, input))
        await self.go.wait()
        return await task

    world.scripts["run"] = mended
    return run


async def status_of(run):
    return (await run.status()).status


@pytest.mark.parametrize("fails", [False, True])
@in_world
async def test_call_and_its_nested_call_take_effect_once_after_any_time(world, fails):
    async def script(self, input):
        return await world.Stock.at("x").pass_on("y", "gate")

    world.failures["gate"] = fails  # then only the nested call has a result
    run = await lose_outcome_of_call(world, script)
    await world.rig.clock.advance(30 * DAY)
    await world.control.resume("Flow", "run")
    assert await run.result(timeout=PATIENCE) == 1
    assert (await world.Stock.at("y").total(), len(world.log)) == (1, 1 + fails)
    await world.rig.clock.advance(DAY / 2)
    assert not [key for key in await count_rows(world) if b"step:" in key]


@in_world
async def test_results_of_calls_are_released_while_the_run_waits(world):
    async def script(self, input):
        await world.Stock.at("x").add(1)
        await self.go.wait()

    await world.run(script)
    assert [key for key in await count_rows(world) if b"step" in key and b"Stock/" in key and b"Flow/" not in key]
    await world.rig.clock.advance(2 * HOLD_SECONDS)
    assert not [key for key in await count_rows(world) if b"step:" in key]


@in_world
async def test_run_is_stuck_if_an_erase_has_removed_the_result_of_its_call(world):
    async def script(self, input):
        return await world.Stock.at("x").add(1, "gate")  # here

    run = await lose_outcome_of_call(world, script)
    await world.Stock.at("x").remove()
    await world.rig.clock.advance(10 * DAY)
    await world.control.resume("Flow", "run")
    await world.assert_stuck(run, "its result was erased")
    assert await world.Stock.at("x").total() == 0


@in_world(workers=2)
async def test_call_of_a_former_owner_is_refused(world):
    async def script(self, input):
        await world.Stock.at("x").add(1)

    sent = []
    for worker in world.rig.workers:
        create = worker.host._new_invocation
        worker.host._new_invocation = lambda call, *rest, create=create: sent.append(call) or create(call, *rest)
    run = await world.run(script)
    (late,) = [call for call in sent if call.method == "Stock.add"]
    await world.rig.kill(world.rig.worker_of(run))
    await world.rig.clock.advance(3 * DAY)
    stock, worker = world.Stock.at("x"), world.rig.workers[0]
    (answer,) = await worker.caller.send_once(worker.watcher.table.claim("Stock", stock.slot), [late])
    assert "does not belong to its worker any more" in str(answer)
    assert await stock.total() == 1


@in_world
async def test_nested_result_outlasts_a_retry_pause_of_its_call(world, monkeypatch):
    monkeypatch.setattr("quorate.app.workflows.attempts.attempt.RETRY", q.Retry(pause=5 * DAY))
    world.failures["a"] = 1
    run = await world.run(lambda self, input: world.Stock.at("x").pass_on("y", "a"))
    await world.rig.clock.advance(5 * DAY)
    assert (await run.result(), await world.Stock.at("y").total()) == (1, 1)
