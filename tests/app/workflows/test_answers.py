"""What ``start`` and ``execute`` answer beside an erasure, an operator and a store with small values."""

import asyncio

import pytest

import quorate.aio
import quorate.app as q
from app.support.apps.scripted_workflow_app import DAY, World, in_world, wait_for_payment
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from quorate import Rejected
from quorate.app.core.records.wire import Call
from quorate.app.workflows.operations import answers

pytestmark = pytest.mark.portable


@in_world
async def test_late_copy_of_a_start_is_refused_after_its_run_has_left_no_remnant(world):
    def send(run, number):
        key = ("slow", number, number)
        call = Call(0, method.path, run.key, run.slot, 0, 3 * DAY, b"\x91\xc0", idempotency_key=key)
        return asyncio.wait_for(world.rig.running.caller.send(run, method, call), PATIENCE)

    world.scripts.update(first=lambda self, input: self.do("a"), second=wait_for_payment)
    first, second = world.Flow.at("first"), world.Flow.at("second")
    method = first.definition.methods["start"]
    await send(first, 1)
    await send(second, 2)
    await world.rig.clock.advance(DAY)
    with pytest.raises(Rejected, match="late copy"):
        await send(first, 1)
    assert world.log == ["a"]


@pytest.mark.parametrize("is_active", [False, True])
@in_world
async def test_execute_of_an_ended_run_leaves_no_gap_for_its_erasure(world, is_active, monkeypatch):
    async def erase_first(self, seconds):
        await world.rig.clock.advance(DAY)
        return await wait(self, seconds)

    run = await world.run(lambda self, input: self.do("a"))
    if not is_active:
        await world.rig.crash(run)
    wait = type(run)._wait_for_result
    monkeypatch.setattr(type(run), "_wait_for_result", erase_first)
    assert await run.execute(None) == "A"


@in_world
async def test_execute_does_not_answer_with_an_end_that_an_operator_has_not_stored(world, monkeypatch):
    async def slow_scan(*arguments):
        await world.gates["scan"].wait()
        return await scan(*arguments)

    def note(outcome):
        sent.append(outcome)
        return encode(outcome)

    sent, encode, store = [], answers._encode, world.rig.running.store
    monkeypatch.setattr(answers, "HOLD_SECONDS", PATIENCE)
    monkeypatch.setattr(answers, "_encode", note)
    world.scripts["inner"] = lambda self, input: self.do("gate")
    world.scripts["child"] = lambda self, input: world.Flow.at("inner").execute(None)  # it stays loaded meanwhile
    result = asyncio.ensure_future(world.Flow.at("child", timeout=PATIENCE).execute(None))
    await world.gates["gate"].reached()
    parent = await world.start(lambda self, input: world.Flow.at("child").result())
    while not ((await parent.status()).waits and (await world.Flow.at("child").status()).waits):
        await asyncio.sleep(0.005)
    scan, store.scan = store.scan, slow_scan
    ending = asyncio.ensure_future(world.control.end("Flow", "child"))
    await until(lambda: bool(sent))
    world.gates["scan"].open()
    await ending
    with pytest.raises(q.Canceled):
        await result
    assert sent == [None]


@in_event_loop
async def test_run_ends_in_a_store_that_takes_only_small_heads():
    async def script(self, input):
        for _ in range(40):
            await self.do("a" * 20)
        return "x" * 900

    world = World()
    async with quorate.aio.local() as client, world.app.run(client) as worker:
        commits, write = [], worker.store.commit
        worker.store.value_max, worker.store.commit = 2048, lambda one: commits.append(one) or write(one)
        world.scripts["run"] = script
        assert await world.Flow.at("run", timeout=PATIENCE).execute(None) == "x" * 900
    assert max(len(commit.head or b"") for commit in commits) <= 2048
