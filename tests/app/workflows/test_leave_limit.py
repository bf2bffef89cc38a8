"""``leave_limit()`` returns a run's permit before its end, and the cancel of a run that is queued again."""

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


@limited(None, ONE)
async def test_run_keeps_its_permit_until_the_app_is_finalized_again(world, finalized_once):
    first = await world.start(world.Job, "first", script=leave_and_wait)
    second = await world.start(world.Job, "second", script=wait_for_go)
    assert await statuses(world, first, second) == ["running", "queued"]
