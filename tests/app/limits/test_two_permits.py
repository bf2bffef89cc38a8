"""A step with ``concurrency=`` and ``limit=`` holds neither permit while it waits for the other."""

import asyncio

import pytest

import quorate.app as q
from app.support.apps.limited_app import limited, results
from app.support.fault_rig import until
from quorate.app.limits.server import LimitServer

pytestmark = pytest.mark.portable


def four_at_once(self, names):
    return q.map(self.ask_beside_three, names, window=len(names))


def one_at_once(self, names):
    return q.map(self.ask_alone, names, window=len(names))


async def waits_of(run):
    return set((await run.status()).waits)


@pytest.fixture
def grants(monkeypatch):
    """The numbers of the tickets that a limit has granted."""
    numbers, send = [], LimitServer._send_grants

    def note(self, tickets, error):
        numbers.extend(number for _, number in tickets)
        send(self, tickets, error)

    monkeypatch.setattr(LimitServer, "_send_grants", note)
    return numbers


@pytest.mark.parametrize("slow_groups", ["a", "acd"])
@limited({"per_group": 1})
async def test_slow_groups_do_not_fill_the_worker(world, slow_groups):
    slow = [await world.start(world.Flow, one, [f"{one} gate"] * 8, four_at_once, group=one) for one in slow_groups]
    await until(lambda: world.inside[""], len(slow))
    quick = await world.start(world.Flow, "b", ["b1", "b2", "b3"], four_at_once, group="b")
    assert await results([quick]) == [["b1", "b2", "b3"]]
    late = await world.start(world.Flow, "late", ["a"], four_at_once, group="a")
    await until(lambda: waits_of(late), {"ask_beside_three: a place in the limit model"})
    for group in slow_groups:
        world.gates[f"{group} gate"].open()
    await results([*slow, late])
    assert {world.most[group] for group in slow_groups} == {1}


@limited({"per_group": 1})
async def test_step_passes_many_groups_whose_permits_are_held_elsewhere(world):
    blocks = [world.model.acquire(group=f"held {number}") for number in range(40)]
    await asyncio.gather(*(block.__aenter__() for block in blocks))
    held = [await world.start(world.Flow, f"held {n}", ["h"], one_at_once, group=f"held {n}") for n in range(40)]
    await results([await world.start(world.Flow, "free", ["free"], one_at_once, group="free", priority=-1)])
    assert world.log == ["free"]
    await asyncio.gather(*(block.__aexit__() for block in blocks))
    await results(held)
    assert world.most[""] == 1


@limited({"concurrency": 2})
async def test_steps_that_wait_for_their_worker_leave_the_limit_to_others(world):
    await world.model.pause(1)
    run = await world.start(world.Flow, "run", ["gate"], one_at_once, group="a")
    await world.expect(world.model, waiting_steps=1)
    waiting = await world.start(world.Flow, "waiting", ["b1", "b2"], one_at_once, group="b")
    await world.expect(world.model, waiting_steps=2)
    await world.model.resume()
    await world.gates["gate"].reached()
    await world.expect(world.model, running_steps=1, waiting_steps=0)
    late = await world.start(world.Flow, "late", ["c"], one_at_once)
    await until(lambda: waits_of(late), {"ask_alone: a place in its worker"})
    assert await results([await world.start(world.Flow, "other")]) == ["other"]
    world.gates["gate"].open()
    await results([run, waiting, late])
    await world.expect(world.model, running_steps=0, waiting_steps=0)


@limited({"rate": q.Rate(6, per=100)})
async def test_returned_grant_is_no_start_and_keeps_its_position(world, grants):
    await world.model.pause(1)
    runs = []
    for names in (["a gate", "a2"], ["b1", "b2"], ["c1", "c2"]):
        runs.append(await world.start(world.Flow, names[0], names, one_at_once, group=names[0][0]))
        await world.expect(world.model, waiting_steps=len(runs))
    await world.model.resume()
    await world.gates["a gate"].reached()
    await world.expect(world.model, running_steps=1, waiting_steps=0)
    assert len(grants) == 3
    assert (await world.model.status()).starts_per_second < 0.15  # one start in ten seconds
    world.gates["a gate"].open()
    await results(runs)  # the clock stands still, so all six start in one window
    assert world.log[:3] == ["a gate", "b1", "c1"]


@limited({"concurrency": 50})
async def test_full_worker_asks_for_nothing_and_then_for_one_step_at_a_time(world, grants, monkeypatch):
    monkeypatch.setattr("quorate.app.limits.joint.EXPECTED_GRANT_SECONDS", 1000.0)  # however slow this machine is
    runs = [await world.start(world.Flow, "first", ["gate"], one_at_once)]
    await world.gates["gate"].reached()
    for number in range(30):
        names = [f"{number}"] * 2
        runs.append(await world.start(world.Flow, names[0], names, one_at_once, group=names[0], priority=number // 29))
        await until(lambda: sum(map(len, world.rig.running.engine.parking.parked.values())), number + 1)
    assert len(grants) == 1
    world.gates["gate"].open()
    await results(runs)
    assert world.log == ["gate", "29", "29", *map(str, range(29)), *map(str, range(29))]
    assert len(grants) == len(world.log)


@limited({"concurrency": 1})
async def test_canceled_runs_leave_no_ticket(world):
    async with world.model.acquire():
        runs = [await world.start(world.Flow, group, ["x"] * 9, four_at_once, group=group) for group in "ab"]
        await world.rig.settle()
        await world.expect(world.model, waiting_steps=8)
        for run in runs:
            await run.cancel()
        await world.rig.settle()
        await world.expect(world.model, waiting_steps=0)
    assert await results([await world.start(world.Flow, "last", ["y"] * 9, four_at_once)]) == [["y"] * 9]
    assert "x" not in world.log


@pytest.mark.parametrize("fault", ["crash server", "kill", "join"])
@limited({"concurrency": 5, "per_group": 2}, workers=2)
async def test_all_steps_run_when_the_limit_or_the_runs_move(world, fault):
    runs = [await world.start(world.Flow, one, [f"{one} gate"] * 6, four_at_once, group=one) for one in "abcdef"]
    await until(lambda: world.inside[""] >= 4)
    if fault == "crash server":
        await world.rig.crash(world.model._server())
    elif fault == "kill":
        await world.rig.kill(world.rig.worker_of(world.model._server()))
    else:
        await world.rig.start_worker()
    for group in "abcdef":
        world.gates[f"{group} gate"].open()
    await results(runs)
    await world.expect(world.model, running_steps=0, waiting_steps=0)
    assert fault == "kill" or world.most[""] <= 5
