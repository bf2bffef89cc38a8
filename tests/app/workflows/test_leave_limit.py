"""``leave_limit()`` returns a run's permit before its end, and the cancel of a run that is queued again."""

import asyncio
import contextlib

import pytest

import quorate.app as q
from app.support.apps.limited_app import limited, wait_for_go
from app.support.fault_rig import PATIENCE
from quorate.errors import ConfigError

ONE = {"concurrency": 1}


async def statuses(world, *runs):
    await world.rig.settle()
    return [(await run.status()).status for run in runs]


async def leave_and_wait(self, input):
    await self.do("work")
    await self.leave_limit()
    await self.leave_limit()
    return await self.go.wait()


@limited(None, ONE)
async def test_run_that_has_left_its_limit_lets_the_next_one_begin(world):
    first = await world.start(world.Job, "first", script=leave_and_wait)
    second, third = [await world.start(world.Job, id, script=wait_for_go) for id in ("second", "third")]
    assert await statuses(world, first, second, third) == ["running", "running", "queued"]
    assert (await first.status()).steps == 1
    await world.rig.crash(first)
    await first.signal(world.Job.go, "approved")
    assert await first.result(timeout=PATIENCE) == "approved"
    assert await statuses(world, second, third) == ["running", "queued"]  # its end has returned no second permit


@limited(None, ONE)
async def test_leaving_does_nothing_without_a_limit_and_is_refused_outside_of_a_run(world):
    run = await world.start(world.Flow, "free", script=leave_and_wait)
    await run.signal(world.Flow.go, 1)
    assert await run.result(timeout=PATIENCE) == 1
    with pytest.raises(ConfigError, match="works only inside run"):
        await world.Job().leave_limit()


@limited(None, ONE)
async def test_run_queues_again_after_a_restart(world):
    async def script(self, input):
        if input != "again":
            await leave_and_wait(self, input)
            self.restart("again")
        return await self.do("second round")

    first = await world.start(world.Job, "first", script=script)
    second = await world.start(world.Job, "second", script=wait_for_go)
    await world.rig.settle()
    await first.signal(world.Job.go, None)
    assert await statuses(world, first, second) == ["queued", "running"]
    await second.signal(world.Job.go, None)
    assert await first.result(timeout=PATIENCE) == "second round"


async def fail():
    raise ConnectionError("away")


@pytest.mark.parametrize(("from_step", "status"), [(None, "completed"), (3, "completed"), (1, "queued")])
@limited(None, ONE)
async def test_run_queues_again_only_if_a_repair_forgets_that_it_has_left(world, from_step, status):
    async def script(self, input):
        await self.do("before")
        await self.leave_limit()
        await self.do("behind")
        return await self.do("flaky")

    world.acts["flaky"] = fail
    first = await world.start(world.Job, "first", script=script)
    second = await world.start(world.Job, "second", script=wait_for_go)
    assert await statuses(world, first, second) == ["failed", "running"]
    del world.acts["flaky"]
    await first.resume(from_step=from_step)
    assert await statuses(world, first) == [status]
    await second.signal(world.Job.go, None)
    assert await first.result(timeout=PATIENCE) == "flaky"
    await world.expect(world.jobs, admitted_runs=0, queued_runs=0)


@limited(None, ONE)
async def test_run_that_is_queued_again_compensates_without_a_permit(world):
    async def script(self, input):
        await self.do("reserve")
        try:
            await self.do("flaky")
        except q.Canceled:
            await self.do("release")
            raise

    world.acts["flaky"] = fail
    first = await world.start(world.Job, "first", script=script)
    second = await world.start(world.Job, "second", script=wait_for_go)
    assert await statuses(world, first, second) == ["failed", "running"]
    await first.resume()
    assert await statuses(world, first) == ["queued"]
    await first.cancel()
    assert await statuses(world, first, second) == ["canceled", "running"]
    assert world.log == ["reserve", "flaky", "release"]
    await world.expect(world.jobs, queued_runs=0)


async def hold_the_permit(world):
    holder = await world.start(world.Job, "holder", script=wait_for_go)
    assert await statuses(world, holder) == ["running"]
    return holder


@limited(None, ONE)
async def test_repair_behind_the_cancel_of_a_deadline_does_not_stay_queued(world):
    async def script(self, input):
        await self.leave_limit()
        try:
            await self.go.wait()
        except q.Canceled:
            assert not bugs
            raise

    bugs = ["in the handler"]
    run = await world.start(world.Job, "run", script=script, deadline=10)
    await world.rig.clock.advance(20)
    assert await statuses(world, run) == ["stuck"]
    bugs.clear()
    await run.resume(from_step=1)
    assert await statuses(world, run) == ["canceled"]
    await hold_the_permit(world)


@limited(None, ONE)
async def test_run_that_has_caught_its_cancel_without_a_permit_queues_at_its_restart(world):
    async def script(self, input):
        await self.leave_limit()
        with contextlib.suppress(q.Canceled):
            await self.go.wait()
        self.restart(input)

    run = await world.start(world.Job, "run", script=script)
    await hold_the_permit(world)
    await run.signal(world.Job.go, None)
    assert await statuses(world, run) == ["queued"]
    await run.cancel()
    assert await statuses(world, run) == ["queued"]


@limited(None, ONE)
async def test_second_cancel_does_not_skip_the_queue(world):
    async def script(self, input):
        with contextlib.suppress(q.Canceled):
            await self.go.wait()
        await self.do("flaky")

    world.acts["flaky"] = fail
    run = await world.start(world.Job, "run", script=script)
    await world.rig.settle()
    await run.cancel()
    await hold_the_permit(world)
    await run.resume()
    await run.cancel()
    assert await statuses(world, run) == ["queued"]


async def fail_during_a_clean_up(self, input):
    async def clean_up():
        try:
            await self.go.wait()
        finally:
            await self.sleep(100)

    task = asyncio.ensure_future(clean_up())
    return await self.do("flaky"), task.cancel()


@limited(None, ONE)
async def test_resumed_run_with_a_pending_cancel_needs_no_permit(world):
    world.acts["flaky"] = fail
    run = await world.start(world.Job, "run", script=fail_during_a_clean_up)
    await world.rig.settle()
    await run.cancel()  # too late: run() has raised
    await world.rig.clock.advance(200)
    await hold_the_permit(world)
    await run.resume()
    await world.rig.clock.advance(200)
    assert await statuses(world, run) == ["canceled"]


@pytest.mark.parametrize("from_step", [None, 1])
@pytest.mark.parametrize(("is_canceled", "status"), [(False, "completed"), (True, "canceled")])
@limited()
async def test_new_deadline_takes_back_only_the_cancel_of_the_old_one(world, from_step, is_canceled, status):
    world.acts["flaky"] = fail
    run = await world.start(world.Flow, "run", script=fail_during_a_clean_up, deadline=10)
    await world.rig.clock.advance(20)
    if is_canceled:
        await run.cancel()
    await world.rig.clock.advance(200)
    assert await statuses(world, run) == ["failed"]
    del world.acts["flaky"]
    await run.resume(from_step=from_step, deadline=3600)
    await world.rig.clock.advance(200)
    assert await statuses(world, run) == [status]


@limited(ONE)
async def test_operator_frees_the_ticket_of_a_compensation_behind_a_bug(world):
    async def script(self, input):
        self.on_failure(self.ask, "undo")
        raise KeyError(await self.do("work"))

    await world.model.pause(float("inf"))
    run = await world.start(world.Flow, "run", script=script)
    assert await statuses(world, run) == ["stuck"]
    await run.cancel()
    await run.resume()
    await world.expect(world.model, waiting_steps=1)
    await run._call("terminate")
    await world.expect(world.model, waiting_steps=0)
