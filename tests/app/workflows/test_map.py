"""``q.map`` awaits a step for each item, with a bound on how many are open."""

import asyncio

import pytest

import quorate.app as q
from app.support.apps.scripted_workflow_app import Declined, in_world
from app.support.fault_rig import PATIENCE
from quorate import InvalidArgument


@in_world(replay=True)
async def test_results_are_in_order_and_the_window_bounds_the_open_steps(world):
    names = [f"gate {number}" for number in range(6)]
    run = await world.start(lambda self, input: q.map(self.do, iter(names), window=2))
    for opened, reached in [(1, 1), (2, 2), (3, 3), (0, 4), (5, 5), (4, 5)]:
        await world.gates[names[reached]].reached()
        await run.status()
        assert world.log == names[: reached + 1]
        world.gates[names[opened]].open()
    assert await run.result(timeout=PATIENCE) == [name.upper() for name in names]


@in_world(replay=True)
async def test_calls_and_functions_of_steps_are_mapped_too(world):
    async def script(self, input):
        async def twice(name):
            return await self.do(await self.do(name) + "b")

        totals = await q.map(world.Stock.at("tea").add, [1, 2, 3], window=1)
        return totals, await q.map(twice, "xyz", window=2), await q.map(self.do, [], window=5)

    assert await (await world.run(script)).result(timeout=PATIENCE) == [[1, 3, 6], ["XB", "YB", "ZB"], []]


@in_world
async def test_first_error_ends_the_other_items(world):
    run = await world.start(lambda self, input: q.map(self.do, ["gate", "decline", "never"], window=2))
    with pytest.raises(Declined):
        await run.result(timeout=PATIENCE)
    assert (world.log, world.gates["gate"].cancellations) == (["gate", "decline"], 1)


@in_world
async def test_errors_may_be_returned_but_the_cancel_of_the_run_is_raised(world):
    async def script(self, input):
        results = await q.map(self.do, ["a", "decline", "b"], window=2, return_exceptions=True)
        await self.do(" ".join(type(result).__name__ for result in results))
        await q.map(self.do, ["gate", "gate", "never"], window=2, return_exceptions=True)

    run = await world.start(script)
    await world.gates["gate"].reached(2)
    await run.cancel()
    with pytest.raises(q.Canceled):
        await run.result(timeout=PATIENCE)
    assert world.log[3:] == ["str Declined str", "gate", "gate"]


@pytest.mark.parametrize("window", [0, -1, 1.5, True, None])
@in_world
async def test_window_is_a_whole_number(world, window):
    with pytest.raises(InvalidArgument, match="invalid window="):
        await q.map(world.act, "a", window=window)


def test_map_works_outside_of_a_run_and_with_eager_tasks():
    async def main():
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        return await q.map(lambda item: asyncio.sleep(0, item), range(3), window=2)

    assert asyncio.run(main()) == [0, 1, 2]
