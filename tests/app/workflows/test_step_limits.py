"""An attempt holds a permit of its step's limit, and a run that waits for permits is unloaded."""

import asyncio

import pytest
from prometheus_client import CollectorRegistry, generate_latest

import quorate.app as q
from app.support.apps.limited_app import Declined, limited, results
from app.support.fault_rig import PATIENCE, until
from cli.alerts import check_alerts, needs_promtool, value
from quorate.app.workflows.attempts import permits
from quorate.app.workflows.machine.commits import LINGER_STEPS
from quorate.app.workflows.operations.control import RunControl

pytestmark = pytest.mark.portable

REASON = "quorate_app_health_reason"


async def is_deadlocked(world):
    return "limit_deadlock" in await world.health()


def count_parked(world):
    return sum(len(runs) for worker in world.rig.workers for runs in worker.engine.parking.parked.values())


@pytest.mark.parametrize("step", ["ask", "alone"])
@limited({"concurrency": 1})
async def test_priorities_go_first_and_groups_take_turns_while_the_runs_are_unloaded(world, step):
    def script(self, names):
        return q.map(getattr(self, step), names, window=10)

    runs = [await world.start(world.Flow, "holder", ["gate"], script)]
    await world.gates["gate"].reached()
    for number, (names, priority) in enumerate([("a1 a2 a3", 0), ("a4", 0), ("b1 b2", 0), ("c1", -1), ("d1", 5)], 1):
        runs.append(await world.start(world.Flow, names, names.split(), script, group=names[0], priority=priority))
        await until(lambda: count_parked(world), number)
    assert len(world.rig.running.engine.busy) == 1
    where = "the limit model" if step == "ask" else "its worker"
    assert (await runs[-1].status()).waits == (f"{step}: a place in {where}",)
    if step == "alone":
        world.gates["gate"].open()
    else:
        await world.model.pause(1)
        world.gates["gate"].open()
        await world.rig.clock.advance(1)
    await results(runs)
    assert (world.log, world.most[""]) == (["gate", "d1", "a1", "b1", "a2", "b2", "a3", "a4", "c1"], 1)
    assert count_parked(world) == 0


@limited({"concurrency": 3, "per_group": 2}, workers=3, replay=True)
async def test_bounds_hold_for_all_workers_and_children_inherit_the_group(world):
    async def parent(self, group):
        children = [world.Flow.at(f"{group}{number}") for number in range(6)]
        return await q.map(lambda child: child.execute(f"{group} gate"), children, window=6)

    runs = [await world.start(world.Flow, group, group, parent, group=group, priority=2) for group in "ab"]
    await world.expect(world.model, running_steps=3, waiting_steps=9)
    child = await world.Flow.at("b3").status()
    assert (child.group, child.priority) == ("b", 2)
    await until(lambda: world.inside[""], 3)
    for group in "ab":
        world.gates[f"{group} gate"].open()
    await results(runs)
    assert (world.most[""], max(world.most["a"], world.most["b"])) == (3, 2)
    assert sorted([run.id async for run in world.app.runs(world.Flow, group="a")]) == [
        "a",
        *(f"a{n}" for n in range(6)),
    ]


@limited({"concurrency": 1})
async def test_pause_of_a_retry_holds_no_permit_and_the_wait_is_no_part_of_the_timeout(world):
    async def flaky():
        if world.log.count("flaky") == 1:
            raise ConnectionError

    world.acts["flaky"] = flaky
    retried = await world.start(world.Flow, "retried", "flaky")
    await world.rig.settle()
    async with world.model.acquire():
        hurried = await world.start(world.Flow, "hurried", script=lambda self, name: self.hurry(name))
        await world.rig.clock.advance(100)
        await asyncio.sleep(0.25)  # longer than the step's timeout
        await world.expect(world.model, waiting_steps=2, oldest_seconds=100)
    assert await results([retried, hurried]) == [None, "hurried"]
    assert world.log == ["flaky", "hurried", "flaky"]


@limited({"concurrency": 1})
async def test_parked_run_still_gets_its_timers_signals_and_cancel(world):
    async def script(self, input):
        try:
            await asyncio.wait_for(self.ask("never"), 50)
        except TimeoutError:
            await self.do("timed out")
        waiting = asyncio.ensure_future(self.ask("never"))
        await self.do(await self.go.wait())
        await waiting

    async with world.model.acquire():
        run = await world.start(world.Flow, "run", script=script)
        await world.rig.clock.advance(49)
        assert (world.log, count_parked(world)) == ([], 1)
        await world.rig.clock.advance(1)
        await run.signal(world.Flow.go, "signaled")
        await world.rig.settle()
        assert (world.log, count_parked(world)) == (["timed out", "signaled"], 1)
        await world.expect(world.model, waiting_steps=1)
        await run.cancel()
        with pytest.raises(q.Canceled):
            await run.result(timeout=PATIENCE)
        await world.expect(world.model, waiting_steps=0)


@pytest.mark.parametrize("end", ["operator", "changed code", "crash"])
@limited({"concurrency": 1})
async def test_parked_run_that_cannot_use_its_permit_returns_it(world, end):
    async def script(self, input):
        await self.do("first")
        await self.ask("second")

    async with world.model.acquire():
        run = await world.start(world.Flow, "run", script=script)
        await world.rig.settle()
        if end == "operator":
            await RunControl("limited", world.rig.running.caller, world.rig.running.watcher.table).end("Flow", "run")
        elif end == "crash":
            await world.rig.crash(run)
        else:
            world.scripts["run"] = lambda self, input: self.ask("other")
    await world.rig.settle()
    assert (await run.status()).status == {"operator": "canceled", "crash": "completed"}.get(end, "stuck")
    await world.expect(world.model, running_steps=0, waiting_steps=0)


@pytest.mark.parametrize("moment", ["outcome stored", "resting"])
@limited({"concurrency": 1})
async def test_run_starts_no_step_and_leaves_no_ticket_right_after_its_slot_is_lost(
    world, monkeypatch, driver_class, moment
):
    async def script(self, input):
        await self.do("first")
        await self.do("second")
        return await self.ask("third")

    def lose_slots_and_advance(driver):
        if left_behind or not (driver.run.phase == "resting" if moment == "resting" else driver.run.storing):
            return advance(driver)
        steps = len(world.log)
        worker.membership.rejoin()
        worker.host.drop_all()
        advance(driver)
        return left_behind.update(steps=len(world.log) - steps, parked=count_parked(world))

    worker, advance, left_behind = world.rig.running, driver_class.advance, {}
    monkeypatch.setattr(driver_class, "advance", lose_slots_and_advance)
    await world.model.pause(float("inf"))
    run = await world.start(world.Flow, "run", script=script)
    await until(lambda: bool(left_behind))
    assert left_behind == {"steps": 0, "parked": 0}
    await world.model.resume()
    assert (await run.result(timeout=PATIENCE), world.log) == ("third", ["first", "second", "third"])


@limited({"concurrency": 1})
async def test_permit_is_not_kept_for_a_run_that_takes_long_to_load(world, monkeypatch):
    monkeypatch.setattr(permits, "PERMIT_HOLD_SECONDS", 0.01)
    engine = world.rig.running.engine
    async with world.model.acquire():
        run = await world.start(world.Flow, "slow")
        await world.rig.settle()
        monkeypatch.setattr(engine, "loading", asyncio.Semaphore(0))
    async with world.model.acquire():
        engine.loading.release()
    assert await run.result(timeout=PATIENCE) == "slow"


@pytest.mark.parametrize("step", ["ask", "ask_alone"])
@limited({"concurrency": 1})
async def test_run_that_always_takes_long_to_load_gets_a_permit_in_the_end(world, monkeypatch, step):
    class SlowLoading(asyncio.Semaphore):
        async def acquire(self):
            await asyncio.sleep(3 * permits.PERMIT_HOLD_SECONDS)
            return await super().acquire()

    monkeypatch.setattr(permits, "PERMIT_HOLD_SECONDS", 0.02)
    monkeypatch.setattr(world.rig.running.engine, "loading", SlowLoading())
    async with world.model.acquire():
        await world.start(world.Flow, "slow", script=lambda self, input: getattr(self, step)(input))
        await world.rig.settle()
    for _ in range(12):  # a rival takes each permit that the run misses, and keeps it until the run is parked again
        async with world.model.acquire():
            await world.rig.settle()
    assert world.log == ["slow"]


@limited({"concurrency": 1}, workers=1)
async def test_steps_go_on_when_their_limit_is_removed(world):
    await world.model.pause(1000)
    runs = [await world.start(world.Flow, f"run {number}") for number in range(4)]
    await world.rig.settle()
    await world.rig.kill(world.rig.workers[0])
    async with world.deployed():
        await results(runs)
        assert await world.health() == {}


@limited({"concurrency": 1})
async def test_acquire_in_run_makes_the_run_stuck(world):
    async def script(self, input):
        async with world.model.acquire():
            await self.do("inside")

    run = await world.start(world.Flow, "run", script=script)
    await world.rig.settle()
    assert "move that into a @q.step" in (await run.status()).reason
    await world.expect(world.model, running_steps=0)


@limited({"concurrency": 5})
async def test_health_names_failing_steps_and_runs_for_five_minutes(world):
    async def fail(error):
        raise error

    world.acts.update(dead=lambda: fail(ConnectionError("no route")), declined=lambda: fail(Declined()))
    for name in ("declined", "dead"):
        assert await world.health() == {}
        for number in range(3):
            await world.start(world.Flow, f"{name} {number}", name)
        await world.rig.clock.advance(10)
    reasons = await world.health()
    assert reasons.keys() == {"steps_failing", "runs_failing"}
    assert reasons["steps_failing"] == (
        "67% of the recent attempts at steps of Flow failed on test: ask: ConnectionError: no route"
    )
    assert reasons["runs_failing"].startswith("50% of the recent runs of Flow failed on test: ask failed after 2")
    await world.rig.clock.advance(300)
    assert await world.health() == {}


@limited({"concurrency": 1}, {"concurrency": 1})
async def test_metrics_show_the_load_of_each_limit(world):
    def read():
        samples = (sample for family in registry.collect() for sample in family.samples)
        return {
            (one.labels["limit"], one.name[18:]): one.value for one in samples if "limit" in one.labels and one.value
        }

    world.app.enable_metrics(registry := CollectorRegistry())
    async with world.model.acquire():
        for number in range(3):
            await world.start(world.Job, f"run {number}")
        await world.rig.clock.advance(7)
        expected = {
            ("model", "running_steps"): 1, ("model", "waiting_steps"): 1, ("model", "oldest_wait_seconds"): 7,
            ("jobs", "admitted_runs"): 1, ("jobs", "queued_runs"): 2, ("jobs", "oldest_wait_seconds"): 7,
        }  # fmt: skip
        await until(read, expected)


@needs_promtool
@limited({"concurrency": 1}, {"concurrency": 1})
async def test_alerts_fire_for_failing_steps_a_deadlock_and_a_long_wait(world):
    async def fail():
        raise ConnectionError

    async def scrape_with(*reasons):
        await until(lambda: all(value(generate_latest(registry), REASON, reason=one) for one in reasons))
        return generate_latest(registry)

    world.app.enable_metrics(registry := CollectorRegistry())
    await until(lambda: value(generate_latest(registry), "quorate_app_limit_queued_runs"), 0)
    before, world.acts["dead"] = generate_latest(registry), fail
    await world.start(world.Job, "parent", script=lambda self, input: world.Job.at("child").execute("child"))
    await world.rig.clock.advance(4000)
    for number in range(3):
        await world.start(world.Flow, f"run {number}", "dead")
    await until(lambda: is_deadlocked(world))
    after = await scrape_with("steps_failing", "limit_deadlock")
    names = "QuorateStepsFailing", "QuorateLimitDeadlock", "QuorateLimitWaitLong"
    await asyncio.to_thread(check_alerts, "quorate-workers", [before], [after], *names)


@limited()
async def test_calls_of_many_runs_to_a_busy_key_wait_in_order(world):
    def script(self, name):
        names.append(name)
        return world.Desk.at("busy").note(name)

    def count_waiting():
        return sum(len(key.messages or ()) for key in world.rig.running.host.activations())

    names = []
    await world.start(world.Flow, "gate", script=script)
    await world.gates["gate"].reached()
    await asyncio.gather(*(world.start(world.Flow, str(number), script=script) for number in range(1200)))
    await until(count_waiting, 1200)
    world.gates["gate"].open()
    await world.rig.settle()
    assert world.log == names


@limited({"concurrency": 1})
async def test_parked_run_that_a_signal_makes_stuck_takes_no_permit(world):
    async def script(self, input):
        waiting = asyncio.ensure_future(self.ask("never"))
        1 / await self.go.wait()
        await waiting

    async with world.model.acquire():
        run = await world.start(world.Flow, "run", script=script)
        await world.rig.settle()
        await run.signal(world.Flow.go, 0)
        await world.rig.settle()
        assert (await run.status()).status == "stuck"
    await world.rig.settle()
    assert (await world.model.status()).holders == ()


@pytest.mark.parametrize("steps", [LINGER_STEPS - 1, LINGER_STEPS])
@limited({"concurrency": 1})
async def test_timer_of_a_long_run_fires_while_a_step_waits_for_a_permit(world, steps):
    async def script(self, input):
        await q.map(self.do, ["x"] * steps, window=1)
        try:
            await asyncio.wait_for(self.ask("never"), 2)
        except TimeoutError:
            return "timed out"

    async with world.model.acquire():
        run = await world.start(world.Flow, "run", script=script)
        await world.rig.clock.advance(2)
        assert (await run.status()).status == "completed"
