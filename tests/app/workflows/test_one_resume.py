"""One ``resume()`` is enough for a failed run, and it repeats only what ran because of the failure."""

import asyncio
from collections import Counter

import pytest

import quorate.app as q
from app.support.apps.scripted_workflow_app import DAY, Declined, Payment, in_world
from app.support.fault_rig import PATIENCE, until
from app.workflows.test_repair import fail
from quorate import InvalidArgument

pytestmark = pytest.mark.portable


async def resume(world, run, **options):
    """End the outage, resume a run once, and return its result."""
    world.failures.clear()
    await run.resume(**options)
    await world.rig.clock.advance(100)
    assert await world.status_of(run) == "completed"
    return await run.result(timeout=PATIENCE)


def with_release(self):
    async def item(number):
        try:
            return await self.do("work", number)
        finally:
            await self.do("release", number)

    return item


@pytest.mark.parametrize("count", [5, 21, 200])
@pytest.mark.parametrize("release_fails", [False, True])
@in_world
async def test_items_with_a_finally_step_that_fail_in_one_outage(world, count, release_fails):
    async def script(self, input):
        return await q.map(with_release(self), range(count), window=count)

    run = await fail(world, script, work=10_000, release=10_000 * release_fails)
    before = set(world.ids)
    world.ids.clear()
    assert await resume(world, run) == ["WORK"] * count
    assert Counter(world.log) == {"work": count, "release": count}
    assert [id in before for id in world.ids] == [name == "work" for name in world.log]


@pytest.mark.parametrize("release_fails", [False, True])
@in_world
async def test_failure_whose_handler_raises_it_again_is_not_handled(world, release_fails):
    async def script(self, input):
        try:
            return await self.do("work")
        except q.StepFailed:
            await asyncio.gather(self.do("alert"), self.do("release"))
            await self.sleep(5)
            raise

    run = await fail(world, script, work=3, release=3 * release_fails)
    assert (await resume(world, run), world.log) == ("WORK", ["work"])


@in_world
async def test_failure_stays_if_its_fallback_has_failed(world):
    async def script(self, input):
        try:
            return await self.do("primary")
        except q.StepFailed:
            await self.do("note")
            return await self.do("fallback")

    run = await fail(world, script, primary=3, fallback=3)
    assert (await resume(world, run), world.log) == ("FALLBACK", ["fallback"])


@in_world
async def test_handled_failures_and_declared_errors_beside_the_failure_stay(world):
    async def optional(self, name):
        try:
            return await self.do(name)
        except q.StepFailed, Declined:
            return "skipped"

    async def script(self, input):
        results = await asyncio.gather(
            self.do("work"), optional(self, "extra"), optional(self, "decline"), return_exceptions=True
        )
        if isinstance(results[0], Exception):
            raise results[0]
        return results

    run = await fail(world, script, work=3, extra=3)
    assert (await resume(world, run), world.log) == (["WORK", "skipped", "skipped"], ["work"])


@in_world
async def test_failures_that_were_collected_get_fresh_attempts_if_the_code_cannot_use_a_placeholder(world):
    async def script(self, input):
        ids = []
        for result in await asyncio.gather(*(self.evaluate(name) for name in "abc"), return_exceptions=True):
            if isinstance(result, Exception):
                raise result
            ids.append(result["id"])
        return ids

    async def pay(self):
        return Payment(await world.act("pay"))

    world.scripts.update(dict.fromkeys("abc", pay))
    run = await fail(world, script, pay=3)
    assert await resume(world, run) == ["PAY"] * 3


def work_in_turn(count):
    async def script(self, input):
        async def item(number):
            try:
                return await self.do(f"work {number}")
            finally:
                await self.do("release", number)

        results = await q.map(item, range(count), window=2, return_exceptions=True)
        for result in results:
            if isinstance(result, Exception):
                raise result
        await self.go.wait()
        return [*results, await self.do(f"work {count - 1}")]

    return script


@in_world
async def test_items_that_went_on_behind_the_failure_are_not_repeated(world):
    run = await fail(world, work_in_turn(40), **{"work 0": 3, "work 1": 3, "work 30": 3})
    await run.resume()
    await world.rig.settle()
    assert Counter(world.log) == {"work 0": 1, "work 1": 1, "work 30": 1, "release": 3}
    await world.rig.crash(run)  # a saved outcome is used only once
    await run.signal(world.Flow.go, None)
    assert await run.result(timeout=PATIENCE) == [f"WORK {number}" for number in (*range(40), 39)]
    assert world.log[6:] == ["work 39"]


@pytest.mark.parametrize("commits", [1, 3, 6])
@in_world(workers=1)
async def test_repair_is_planned_again_after_a_crash(world, commits, monkeypatch, driver_class):
    def take_turn(driver):
        if driver.run.phase == "repairing" and "held" not in rewrites:
            rewrites.append("held" if len(rewrites) == commits else "done")
            if "held" in rewrites:
                driver._wants_turn = False
                return None
        return real_take_turn(driver)

    rewrites, real_take_turn = [], driver_class._take_turn
    monkeypatch.setattr(driver_class, "_take_turn", take_turn)
    monkeypatch.setattr("quorate.app.core._core.OTHER_ENTRIES", world.rig.running.store.entries_max - 10)
    run = await fail(world, work_in_turn(12), **{"work 0": 3, "work 1": 3, "work 8": 3})
    await run.resume()
    await until(lambda: "held" in rewrites)
    await world.rig.kill(world.rig.running)
    await world.rig.start_worker()
    await run.signal(world.Flow.go, None)
    await world.rig.clock.advance(100)
    assert await world.status_of(run) == "completed"
    assert Counter(world.log) == {"work 0": 1, "work 1": 1, "work 8": 1, "release": 3, "work 11": 1}


@in_world
async def test_clean_up_of_many_items_is_repaired(world):
    async def script(self, input):
        return await q.map(with_release(self), range(30), window=30)

    assert await resume(world, await fail(world, script, work=10_000)) == ["WORK"] * 30


@in_world
async def test_preview_names_the_steps_that_run_again(world):
    async def script(self, input):
        await self.do("first")
        return await with_release(self)(0)

    run = await fail(world, script, work=3)
    assert (await world.control.preview("Flow", "run")).repeated == [3]
    assert (await world.status_of(run), world.log) == ("failed", [])


async def fail_before_deadline(world):
    async def script(self, input):
        await self.do("work")
        return await self.go.wait()

    world.scripts["run"], world.failures["work"] = script, 3
    run = world.Flow.at("run", timeout=PATIENCE)
    await run.start(None, deadline=200)
    await world.rig.clock.advance(300)
    return run


@pytest.mark.parametrize("from_step", [None, 1])
@in_world
async def test_failed_run_needs_a_new_deadline_which_counts_from_the_repair(world, from_step):
    run = await fail_before_deadline(world)
    with pytest.raises(InvalidArgument, match=r"has passed .* resume it with a new deadline="):
        await run.resume(from_step=from_step)
    for deadline in -1, "1", float("nan"):
        with pytest.raises(InvalidArgument, match="deadline"):
            await run.resume(from_step=from_step, deadline=deadline)
    assert await world.status_of(run) == "failed"
    await run.resume(from_step=from_step, deadline=DAY)
    await world.rig.clock.advance(DAY - 1)
    assert (await run.status()).waits == ("signal go",)
    await world.rig.clock.advance(2)
    with pytest.raises(q.Canceled, match="deadline has passed"):
        await run.result(timeout=PATIENCE)


@pytest.mark.parametrize("deadline", [None, DAY])
@in_world
async def test_stuck_run_is_resumed_after_its_deadline_and_gets_its_cancel(world, deadline):
    async def script(self, input):
        await self.insist("flaky")
        await self.go.wait()

    world.scripts.update(run=script, flaky=lambda self: world.act("flaky"))
    world.failures["flaky"] = 2
    run = world.Flow.at("run", timeout=PATIENCE)
    await run.start(None, deadline=200)
    await world.rig.clock.advance(300)
    assert await world.status_of(run) == "stuck"
    await run.resume(deadline=deadline)
    with pytest.raises(q.Canceled):
        await run.result(timeout=PATIENCE)
