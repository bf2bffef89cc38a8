"""Limits beside operators, deployments and delays that could cost a permit or crowd a window."""

import asyncio

import pytest

import quorate.app as q
from app.support.apps.limited_app import limited, results, wait_for_go
from app.support.fault_rig import PATIENCE, Gate
from quorate.app.admin.connection import open_admin
from quorate.app.admin.readers import WorkerReader
from quorate.app.admin.requests import Erase
from quorate.app.admin.state import Inspector, address_of
from quorate.app.limits.server import LimitServer
from quorate.app.workflows.journal.output_log import OutputLog
from quorate.errors import InvalidArgument, Rejected
from quorate.testing import apps, run_app

pytestmark = pytest.mark.portable

ONE = {"concurrency": 1}


@pytest.mark.parametrize("is_sync", [False, True])
@pytest.mark.own_store
def test_steps_that_wait_in_acquire_let_the_clock_advance(is_sync):
    app, times = q.App("mail"), []
    smtp = app.limit("smtp", rate=q.Rate(1, per=60))

    @app.workflow(slots=1)
    class Campaign(q.Workflow[int, None]):
        async def run(self, count: int) -> None:
            await q.map(self.mail_in_thread if is_sync else self.mail, range(count), window=2)

        @q.step
        async def mail(self, number: int) -> None:
            async with smtp.acquire():
                times.append(q.now().timestamp())

        @q.step
        def mail_in_thread(self, number: int) -> None:
            with smtp.acquire():
                times.append(q.now().timestamp())

    async def main():
        async with run_app(app) as rig:
            await Campaign.at("a").start(4)
            await rig.settle(10)
            await rig.clock.advance(200)
            assert (await Campaign.at("a").status()).status == "completed"

    asyncio.run(main())
    assert [time - times[0] for time in times] == [0, 60, 120, 180]


@pytest.mark.parametrize("delay", ["middleware", "retraction"])
@pytest.mark.own_store
def test_rate_counts_a_step_from_the_start_of_its_code(delay, monkeypatch):
    app, times, gate, retract = q.App("mail"), [], Gate(), OutputLog.retract_step
    smtp = app.limit("smtp", rate=q.Rate(1, per=60))

    async def retract_slowly(self, step):
        await gate.wait()
        await retract(self, step)

    async def delay_retries(call, proceed):
        if call.kind == "step" and q.attempt() == 2:
            await gate.wait()
        return await proceed()

    if delay == "middleware":
        app.middleware(delay_retries)
    else:
        monkeypatch.setattr(OutputLog, "retract_step", retract_slowly)

    @app.workflow(slots=1)
    class Campaign(q.Workflow[None, None]):
        sent = q.Output(int)

        async def run(self, input: None) -> None:
            await self.mail()

        @q.step(limit=smtp, retry=q.Retry(pause=1))
        async def mail(self) -> None:
            times.append(q.now().timestamp())
            await self.sent.emit(1)
            if len(times) == 1:
                raise ConnectionError

    async def main():
        async with run_app(app) as rig:
            await Campaign.at("delayed").start(None)
            await rig.clock.advance(59)
            with monkeypatch.context() as patch:  # time passes while the step is held up
                patch.setattr(apps, "find_work", lambda running, _: "a limit" * running.limit_clients.is_busy)
                await rig.clock.advance(1)
                await gate.reached()
                await rig.clock.advance(60)
            gate.open()
            await rig.settle()
            await Campaign.at("next").start(None)
            await rig.clock.advance(60)

    asyncio.run(main())
    assert [time - times[0] for time in times] == [0, 120, 180]


@limited(None, ONE, workers=1)
async def test_pause_ends_when_no_worker_declares_the_limit(world):
    await world.jobs.pause(float("inf"))
    run = await world.start(world.Job, "queued")
    await world.rig.settle()
    await world.rig.kill(world.rig.workers[0])
    async with world.deployed(None, None):
        assert await run.result(timeout=10) == "queued"


@limited(None, ONE)
async def test_operator_can_neither_drop_the_messages_of_a_limit_nor_erase_it(world, monkeypatch):
    def refuse(self, names):
        raise ConnectionError

    holder = await world.start(world.Job, "holder", script=wait_for_go)
    await world.rig.settle()
    queued = await world.start(world.Job, "queued")
    async with open_admin(world.rig.client, "limited") as admin:
        state = Inspector(admin, WorkerReader(admin))
        with monkeypatch.context() as patch:
            patch.setattr(LimitServer, "_remove_runs", refuse)
            await holder.signal(world.Job.go, None)
            await world.rig.settle()
            (message,) = (await state.messages("Job", None, 10))["messages"]
            assert message["method"] == "leave"
            assert await state.settle("Job", "all", "drop", waiting=True) == 0
            with pytest.raises(Rejected, match="the limit jobs would lose a permit"):
                await state.settle("Job", message["id"], "drop")
        with pytest.raises(Rejected, match="queued runs would wait forever"):
            await admin.change(Erase(address_of(admin, "limit:jobs", b"")))
    await world.rig.clock.advance(600)
    assert await results([holder, queued]) == [None, "queued"]


@pytest.mark.parametrize("return_exceptions", [False, True])
@limited(replay=True)
async def test_cancel_of_a_run_lets_the_items_of_a_map_clean_up(world, return_exceptions):
    async def script(self, input):
        async def item(name):
            try:
                await self.do("gate")
            finally:
                await self.do(f"first {name}")
                await self.do(f"second {name}")

        await q.map(item, "abc", window=2, return_exceptions=return_exceptions)

    run = await world.start(world.Flow, "run", script=script)
    await world.gates["gate"].reached(2)
    await run.cancel()
    with pytest.raises(q.Canceled):
        await run.result(timeout=PATIENCE)
    assert sorted(world.log[2:]) == ["first a", "first b", "second a", "second b"]


@pytest.mark.parametrize("id", ["x" * 250, 'it\'s a "child".result\n'])
@limited(None, ONE)
async def test_deadlock_is_named_whatever_the_id_of_the_child(world, id):
    await world.start(world.Job, "parent", script=lambda self, input: world.Job.at(id).execute("child"))
    await world.rig.settle()
    assert (await world.Job.at(id).status()).reason.startswith("deadlock: ")


@limited(None, ONE)
async def test_repair_of_a_queued_run_is_refused_without_running_its_code(world):
    async def script(self, input):
        world.log.append("code")
        raise KeyError

    run = await world.start(world.Job, "queued", script=script, after=60)
    with pytest.raises(InvalidArgument, match="is not stuck and has not failed"):
        await run.resume(from_step=1)
    assert world.log == []
