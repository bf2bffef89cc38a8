"""A cancel, an operator or a dead worker meets a run in its clean-up, in a pause, or while a caller waits for it."""

import asyncio

import pytest

import quorate.app as q
from app.support.apps.limited_app import limited, wait_for_go
from app.support.fault_rig import until
from quorate import AccessDenied, CallFailed, NotHappened, RequestTimeout, Unreachable
from quorate.app.workflows import handle
from quorate.app.workflows.operations.control import RunControl
from quorate.errors import InvalidArgument

pytestmark = pytest.mark.portable


async def fail():
    raise ConnectionError


@pytest.mark.parametrize("how", ["cancel", "deadline"])
@limited()
async def test_cancel_during_the_clean_up_of_a_restart_is_kept(world, how):
    async def script(self, input):
        if input == "again":
            return await self.go.wait()
        try:
            await self.do("work")
            self.restart("again")
        finally:
            await (self.do("gate") if how == "cancel" else self.ask("flaky"))

    world.acts["flaky"] = fail
    run = await world.start(world.Flow, "run", script=script, deadline=5)
    if how == "cancel":
        await world.gates["gate"].reached()
        await run.cancel()
        await world.rig.settle()
    else:
        await world.rig.clock.advance(1000)
    status = await run.status()
    assert status.status == "canceled", status.reason


@limited()
async def test_map_starts_no_item_after_a_cancel_whose_clean_up_fails(world):
    async def script(self, input):
        async def item(name):
            try:
                await self.do(name)
            finally:
                await self.do(f"close {name[0]}")

        await q.map(item, ["a gate", "b", "c"], window=1, return_exceptions=True)

    world.acts["close a"] = fail
    run = await world.start(world.Flow, "run", script=script)
    await world.gates["a gate"].reached()
    await run.cancel()
    await world.rig.settle()
    assert world.log == ["a gate", "close a"]


@limited()
async def test_run_that_an_operator_ends_leaves_no_problem(world):
    world.acts["run"], worker = fail, world.rig.running
    await world.start(world.Flow, "run")
    await world.rig.settle()
    assert not worker.engine.environment.problems.is_empty
    await RunControl("limited", worker.caller, worker.watcher.table).end("Flow", "run")
    assert worker.engine.environment.problems.is_empty


@limited(workers=2)
async def test_result_keeps_waiting_after_the_worker_is_killed(world, monkeypatch):
    monkeypatch.setattr(handle, "POLL_SECONDS", 1.0)
    monkeypatch.setattr(handle, "REPLY_MARGIN_SECONDS", 0.0)  # so the request that is sent again outlasts its deadline
    run = await world.start(world.Flow, "run", script=wait_for_go)
    await world.rig.settle()
    owner, patient = world.rig.worker_of(run), asyncio.ensure_future(run.result())
    await until(lambda: any(key.streams for key in owner.host.activations()))
    impatient = asyncio.ensure_future(run.result(timeout=1))
    await run.status()
    await world.rig.kill(owner)
    with pytest.raises((RequestTimeout, NotHappened)):  # the latter if the run has no owner yet
        await impatient
    await run.signal(world.Flow.go, "done")
    assert await patient == "done"


@pytest.mark.parametrize("how", ["timeout", "failure beside it"])
@limited()
async def test_interrupted_map_starts_no_item_after_a_clean_up_that_fails(world, how):
    async def script(self, input):
        async def item(name):
            try:
                await (self.sleep(100) if name == "a" else self.do(name))
            finally:
                await self.do(f"close {name}")

        mapping = q.map(item, "abc", window=1, return_exceptions=True)
        try:
            await (
                asyncio.wait_for(mapping, 5) if how == "timeout" else asyncio.gather(mapping, self.go.wait(timeout=5))
            )
        except TimeoutError:
            return "timed out"

    world.acts["close a"] = fail
    run = await world.start(world.Flow, "run", script=script)
    await world.rig.clock.advance(5)
    assert world.log == ["close a"]
    assert (await run.status()).status == ("completed" if how == "timeout" else "failed")


@limited()
async def test_clean_up_that_fails_in_a_canceled_map_does_not_interrupt_the_others(world):
    async def script(self, input):
        async def item(name):
            try:
                await self.sleep(100)
            finally:
                for action in ("close", "unlock", "refund"):
                    await self.do(f"{action} {name}")

        await q.map(item, "ab", window=2, return_exceptions=True)

    world.acts["close a"] = fail
    run = await world.start(world.Flow, "run", script=script)
    await world.rig.settle()
    await run.cancel()
    await world.rig.settle()
    assert ((await run.status()).status, world.log[-1]) == ("canceled", "refund b")


@limited()
async def test_result_waits_while_the_store_cannot_read_a_large_outcome(world):
    async def fail_once(*arguments):
        store.get = get
        raise Unreachable("away")

    run = await world.start(world.Flow, "run", large := "x" * 3000)
    await world.rig.settle()
    await world.rig.crash(run)
    await run.status()
    store = world.rig.running.store
    get, store.get = store.get, fail_once
    assert await run.result() == large
    assert store.get is get


@limited()
async def test_run_that_is_resumed_after_its_deadline_starts_no_step(world):
    world.acts["a"] = fail
    run = await world.start(world.Flow, "run", script=lambda self, input: self.do("a"), deadline=5)
    await world.rig.clock.advance(10)
    del world.acts["a"]
    with pytest.raises(InvalidArgument, match="resume it with a new deadline="):
        await run.resume()
    await world.rig.clock.advance(100)
    assert ((await run.status()).status, world.log) == ("failed", ["a"])


@limited()
async def test_result_does_not_wait_for_a_store_that_denies_access(world, monkeypatch):
    async def deny(*arguments):
        raise AccessDenied("wrong password")

    run = await world.start(world.Flow, "run", "x" * 3000)
    await world.rig.settle()
    await world.rig.crash(run)
    await run.status()
    monkeypatch.setattr(world.rig.running.store, "get", deny)
    with pytest.raises(CallFailed, match="wrong password"):
        await run.result(timeout=20)
