"""Uses of workflows that are easy to get wrong: races under a cancel, shared runs, far waits, and repeated deaths."""

import asyncio
import time
from datetime import timedelta

import pytest

import quorate.app as q
from app.support.apps.scripted_workflow_app import DAY, in_world
from app.support.fault_rig import PATIENCE, until
from quorate import InvalidArgument, Rejected
from quorate.app.admin.handler import erase_key
from quorate.app.delivery import poison
from quorate.app.workflows.machine import requests

pytestmark = pytest.mark.portable


async def race(self):
    timer = asyncio.create_task(self.sleep(DAY))
    await asyncio.wait([asyncio.create_task(self.go.wait()), timer], return_when=asyncio.FIRST_COMPLETED)


async def listen(self):
    async def feed():
        await queue.put(await self.go.wait())

    queue = asyncio.Queue()
    self.listener = asyncio.create_task(feed())
    await queue.get()


async def race_in_a_task(self):
    await asyncio.gather(race(self))


@pytest.mark.parametrize("wait", [race, listen, race_in_a_task])
@in_world(replay=True)
async def test_cancel_reaches_a_run_that_waits_through_asyncio(world, wait, caplog):
    async def script(self, input):
        self.on_failure(self.do, "undo")
        await wait(self)
        await self.do("ship")

    run = await world.run(script)
    await run.cancel()
    await world.rig.settle()
    assert ((await run.status()).status, world.log, caplog.messages) == ("canceled", ["undo"], [])


@in_world
async def test_any_number_of_runs_may_start_one_that_exists(world, monkeypatch):
    async def user(self, asks):
        await world.Flow.at("meter").start(None)
        return await world.Flow.at("meter").result() if asks else "started"

    monkeypatch.setattr(requests, "PARENTS_MAX", 1)
    meter = await world.run(lambda self, input: self.go.wait(), "meter")
    users = [await world.run(user, f"user {number}", number == 3) for number in range(4)]
    assert [await run.result(timeout=0) for run in users[:3]] == ["started"] * 3
    await meter.signal(world.Flow.go, "done")
    assert await users[3].result(timeout=PATIENCE) == "done"


@in_world
async def test_compensation_whose_start_is_refused_is_stuck(world):
    async def script(self, input):
        self.on_failure(world.Flow.at("refund").start, 2)  # here
        await self.do("decline")

    await world.run(lambda self, input: self.go.wait(), "refund", 1)
    await world.assert_stuck(await world.start(script), "another input")


@in_world
async def test_restart_before_any_step_is_stuck(world):
    async def script(self, input):
        self.restart(None)  # here

    await world.assert_stuck(await world.start(script), "would never end")


@in_world
async def test_wait_that_ends_after_the_last_date_is_shown_without_an_end(world):
    await world.run(lambda self, input: self.sleep(timedelta.max))
    assert [(step.name, step.until) for step in (await world.control.report("Flow", "run")).steps] == [("sleep", None)]


@in_world(workers=3)
async def test_long_steps_overlap_again_after_two_workers_have_died(world, monkeypatch):
    monkeypatch.setattr(poison, "GROUP_SECONDS", 0.01)
    run = await world.start(lambda self, input: asyncio.gather(*(self.do("gate", number) for number in range(4))))
    for deaths in range(3):
        await until(lambda deaths=deaths: len(world.log) == 4 * (deaths + 1))
        if deaths < 2:
            await world.rig.kill(world.rig.worker_of(run))
    world.gates["gate"].open()
    assert await run.result(timeout=PATIENCE) == ["GATE"] * 4


@in_world
async def test_run_that_knows_a_patch_keeps_it_between_two_outcomes_of_one_commit(world, monkeypatch, driver_class):
    async def one(self, name):
        await self.do(name)
        answers.append(self.patched("new"))
        return answers[-1]

    def hold_patch(self):
        if held or not self.run.replay.has_new_patches():
            return take_turn(self)
        self._wants_turn = False
        return held.append(self)

    answers, held, take_turn = [], [], driver_class._take_turn
    monkeypatch.setattr(world.Flow.__quorate__.cls.__quorate_program__, "patches", ("new",))
    monkeypatch.setattr(driver_class, "_take_turn", hold_patch)
    run = await world.start(lambda self, input: asyncio.gather(one(self, "a"), one(self, "b")))
    await until(lambda: (len(answers), len(held)), (2, 1))  # or the next worker would be held instead
    await world.rig.crash(run)
    await world.rig.clock.advance(1)  # the reminder is retried if it has met the instance that was ending
    assert await run.result(timeout=PATIENCE) == [True, True]


@in_world
async def test_operator_erases_a_run_only_after_its_end(world):
    async def erase():
        host = world.rig.running.host
        owned = host.owned["Flow", child.slot]
        await erase_key(host, owned, b"child", time.monotonic() + PATIENCE, None)

    child = await world.run(lambda self, input: self.go.wait(), "child")
    parent = await world.run(lambda self, input: world.Flow.at("child").result())
    with pytest.raises(Rejected, match="has not ended"):
        await erase()
    await world.control.end("Flow", "child")
    with pytest.raises(q.Canceled):
        await parent.result(timeout=PATIENCE)
    await erase()
    with pytest.raises(InvalidArgument, match="does not exist"):
        await child.status()
