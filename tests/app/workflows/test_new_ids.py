"""A start looks for its id first, however many ids before it were new."""

import asyncio

from app.support.apps.scripted_workflow_app import in_world
from app.support.fault_rig import PATIENCE, until

NEW_IDS = 300


async def return_input(self, input):
    return input


def execute(world, id):
    world.scripts[id] = return_input
    return world.Flow.at(id, timeout=PATIENCE).execute(id)


@in_world
async def test_later_call_does_not_overtake_a_repeated_execute(world):
    for batch in range(0, NEW_IDS, 50):
        await asyncio.gather(*(execute(world, str(number)) for number in range(batch, batch + 50)))
    host = world.rig.running.host
    await until(lambda: all([activation.end_if_idle() for activation in host.activations()]))  # noqa: C419

    calls = [asyncio.ensure_future(call) for call in (execute(world, "0"), world.Flow.at("0").status())]
    answered = []
    for call in calls:
        call.add_done_callback(answered.append)
    result, status = await asyncio.gather(*calls)
    assert (result, status.status) == ("0", "completed")
    assert answered == calls
