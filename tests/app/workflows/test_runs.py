"""The life of a run: steps, retries, compensations, crashes, moves and listings."""

import asyncio
from datetime import timedelta

import pytest

import quorate.app as q
from app.support.apps.scripted_workflow_app import DAY, Declined, World, count_rows, in_world, running, wait_for_payment
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, Gate, until
from quorate import InvalidArgument, NoQuorum, RequestTimeout
from quorate.app.workflows.attempts import engine

pytestmark = pytest.mark.portable


@pytest.mark.parametrize("replay", [False, True])
@in_event_loop
async def test_run_returns_its_result_and_each_step_runs_once(replay):
    passes = []

    async def script(self, input):
        passes.append(input)
        first = await self.do("a")
        total = await world.Stock.at("x").add(2)
        return [first, total, await world.Stock.at("x").total(), await self.in_thread()]

    async with running(World(), replay=replay, workers=2) as world:
        run = await world.start(script, input=7)
        assert await run.result(timeout=PATIENCE) == ["A", 2, 2, True]
        status = await run.status()
    assert (status.status, status.steps, status.id, world.log) == ("completed", 4, "run", ["a"])
    assert passes == [7] * (5 if replay else 1)


@in_world
async def test_id_has_one_run_until_its_retention_has_passed(world):
    async def script(self, input):
        await world.Stock.at("x").add(1)
        return await self.do("a")

    run = await world.run(script, input=1)
    await run.start(1)
    with pytest.raises(InvalidArgument, match="another input"):
        await run.start(2)
    await world.rig.clock.advance(DAY - 1)
    assert await run.result() == "A"
    await world.rig.clock.advance(1)
    for call in (run.status, run.result, run.cancel, lambda: run.signal(world.Flow.go, 1)):
        with pytest.raises(InvalidArgument, match="does not exist"):
            await call()
    await world.rig.clock.advance(DAY)
    assert await count_rows(world) == {b"state/Stock/x"}
    await run.start(2)
    assert await run.result(timeout=PATIENCE) == "A"
    assert len(set(world.ids)) == 2


@in_world
async def test_step_costs_one_commit_of_the_head_or_later_of_one_entry(world):
    async def script(self, count):
        for _ in range(count):
            await self.do("a")

    await world.run(script, "first", 1)
    store = world.rig.running.store
    commits, commit = [], store.commit
    store.commit = lambda one: commits.append(one) or commit(one)
    await world.run(script, "second", 150)
    assert len(commits) == 151  # the last step shares that of the end
    assert {(one.head is None, len(one.entries)) for one in commits[1:20]} == {(False, 0)}
    assert {(one.head, len(one.entries)) for one in commits[100:-1]} == {(None, 1)}
    assert max(len(one.head or b"") for one in commits) < 2500


@in_world
async def test_crash_repeats_only_the_open_step_under_the_same_id(world):
    async def script(self, input):
        return [await self.do("a"), await self.do("gate")]

    run = await world.start(script)
    await world.gates["gate"].reached()
    assert (await run.status()).steps == 1
    with pytest.raises(RequestTimeout, match="it is still running"):
        await run.result(timeout=0)
    await world.rig.crash(run)
    await world.gates["gate"].reached(2)
    world.gates["gate"].open()
    assert await run.result(timeout=PATIENCE) == ["A", "GATE"]
    assert world.log == ["a", "gate", "gate"]
    assert world.ids[0] != world.ids[1] == world.ids[2]


@in_world(workers=2)
async def test_run_continues_on_another_worker_without_being_asked(world):
    async def script(self, input):
        return [await self.do("a"), await self.do("gate"), await self.do("b")]

    run = await world.start(script)
    await world.gates["gate"].reached()
    await world.rig.kill(world.rig.worker_of(run))
    world.gates["gate"].open()
    await until(lambda: world.log, ["a", "gate", "gate", "b"])


@in_world(workers=1)
async def test_move_lets_a_running_step_finish(world, monkeypatch):
    monkeypatch.setattr("quorate.app.workflows.operations.driver.FINISH_SECONDS", PATIENCE)
    monkeypatch.setattr("quorate.app.placement.membership.HANDOVER_SECONDS", PATIENCE)

    async def script(self, input):
        return [await self.do("gate"), await self.do("b")]

    run = await world.start(script)
    await world.gates["gate"].reached()
    old = world.rig.workers.pop()
    old.engine.waits_for_attempts = False  # so that only the deactivation waits
    (activation,) = old.host.activations()
    stopping = asyncio.ensure_future(old.__aexit__(None, None, None))
    await until(lambda: activation.ending is not None)
    world.gates["gate"].open()
    await stopping
    assert world.log == ["gate"]
    await world.rig.start_worker()
    assert await run.result(timeout=PATIENCE) == ["GATE", "B"]
    assert world.log == ["gate", "b"]


@in_world
async def test_replay_keeps_the_order_of_concurrent_outcomes(world):
    async def script(self, input):
        order = []

        async def branch(name):
            await self.do(name)
            order.append(await self.do(f"after {name}"))

        await asyncio.gather(branch("gate 1"), branch("gate 2"))
        await self.go.wait()
        return order

    run = await world.start(script)
    world.gates["gate 2"].open()
    await until(lambda: "after gate 2" in world.log)
    world.gates["gate 1"].open()
    await world.rig.settle()
    await run.signal(world.Flow.go, None)
    assert await run.result(timeout=PATIENCE) == ["AFTER GATE 2", "AFTER GATE 1"]
    assert len(world.log) == 4


@in_world
async def test_many_concurrent_steps_share_commits(world):
    async def script(self, input):
        return await asyncio.gather(*(self.do(f"s{number}") for number in range(300)))

    assert await (await world.run(script)).result() == [f"S{number}" for number in range(300)]


@in_world
async def test_now_is_the_time_of_the_last_outcome(world):
    async def script(self, input):
        began = q.now()
        await self.sleep(timedelta(days=40))
        woke = q.now()
        await self.go.wait()
        return [(woke - began).days, (q.now() - began).days]

    run = await world.run(script)
    assert (await run.status()).waits == ("sleep",)
    await world.rig.clock.advance(50 * DAY)
    await run.signal(world.Flow.go, None)
    assert await run.result(timeout=PATIENCE) == [40, 50]


@in_world
async def test_step_is_retried_by_its_policy_and_then_fails(world):
    async def script(self, input):
        await self.do("a")
        await self.do("b")

    world.failures.update(a=2, b=3)
    run = await world.run(script)
    for seconds, log in (9, "a"), (1, "aa"), (19, "aa"), (1, "aaab"), (30, "aaabbb"):
        await world.rig.clock.advance(seconds)
        assert "".join(world.log) == log
    with pytest.raises(q.StepFailed, match="do failed after 3 attempts: ConnectionError: b is away") as raised:
        await run.result()
    assert (raised.value.type, (await run.status()).status) == ("ConnectionError", "failed")


@in_world
async def test_step_that_runs_past_its_timeout_fails(world):
    async def script(self, input):
        await self.hurry("gate")

    with pytest.raises(q.StepFailed, match="TimeoutError"):
        await (await world.run(script)).result()


@in_world
async def test_concurrency_limits_the_attempts_of_all_runs(world):
    async def script(self, input):
        await self.limited("gate")

    runs = [await world.start(script, f"run {number}") for number in range(5)]
    await until(lambda: sum(map(len, world.rig.running.engine.parking.parked.values())), 3)  # they are unloaded
    assert world.gates["gate"].arrivals == 2
    world.gates["gate"].open()
    await asyncio.gather(*(run.result(timeout=PATIENCE) for run in runs))


@in_world(replay=True)
async def test_declared_error_runs_compensations_in_reverse_without_limit(world):
    async def script(self, input):
        self.on_failure(world.Stock.at("x").add, -5, "undo stock")
        await world.Stock.at("x").add(5)
        self.on_failure(self.do, "undo charge")
        await self.do("decline")

    world.failures["undo charge"] = 6
    run = await world.run(script)
    await run.cancel()
    await world.rig.clock.advance(1000)
    with pytest.raises(Declined) as raised:
        await run.result()
    assert raised.value.code == 402
    assert world.log == ["decline", *["undo charge"] * 7, "undo stock"]
    assert (await world.Stock.at("x").total(), (await run.status()).status) == (0, "failed")


@in_world(replay=True)
async def test_task_group_fails_with_its_first_error_after_its_steps_are_settled(world):
    async def script(self, input):
        self.on_failure(self.do, "undo")
        async with asyncio.TaskGroup() as group:
            group.create_task(self.do("gate"))
            group.create_task(self.do("decline"))

    with pytest.raises(Declined):
        await (await world.run(script)).result()
    assert (world.log, world.gates["gate"].cancellations) == (["gate", "decline", "undo"], 1)


@in_world
async def test_compensation_that_raises_a_declared_error_is_stuck_until_it_is_resumed(world):
    async def refuse(self):
        raise Declined(1)

    async def script(self, input):
        self.on_failure(self.evaluate, "undo")  # here
        raise Declined(2)

    world.scripts["undo"] = refuse
    run = await world.run(script)
    await world.assert_stuck(run, "the compensation evaluate raised Declined")
    world.scripts["undo"] = lambda self: world.act("undone")
    await world.control.resume("Flow", "run")
    with pytest.raises(Declined, match="2"):
        await run.result(timeout=PATIENCE)


@in_world
async def test_runs_are_listed_by_status_and_start_time(world):
    for id in ("c", "a", "b"):
        await world.run(wait_for_payment, id)
        await world.rig.clock.advance(1)
    await world.Flow.at("a").cancel()
    await world.rig.settle()
    listed = [(status.id, status.status) async for status in world.app.runs(world.Flow)]
    assert listed == [("a", "canceled"), ("c", "running"), ("b", "running")]
    assert [status.waits async for status in world.app.runs(world.Flow, status="running")] == [("signal paid",)] * 2
    with pytest.raises(InvalidArgument, match="expected one of queued, running, stuck"):
        world.app.runs(world.Flow, status="open")


@pytest.mark.own_store
@in_event_loop
async def test_app_without_workflows_has_no_engine():
    from app.support.apps.cart_worker import app
    from quorate.testing import run_app

    async with run_app(app) as rig:
        assert rig.running.engine is None
        assert not app.extensions.hidden


@in_world(workers=2)
async def test_takeover_replays_a_bounded_number_of_runs_at_a_time(world, monkeypatch):
    monkeypatch.setattr("quorate.app.core._core.SHORT_JOURNAL_BYTES_MAX", 0)
    runs = [await world.start(lambda self, input: self.do("gate"), f"run {number}") for number in range(120)]
    await world.gates["gate"].reached(120)
    dying, heir = world.rig.workers
    scan, gate = heir.store.scan, Gate()

    async def held_scan(*arguments):
        await gate.wait()
        return await scan(*arguments)

    heir.store.scan = held_scan
    await world.rig.kill(dying)
    await until(lambda: bool(heir.engine.loading._waiters))
    assert gate.arrivals == engine.LOADING_RUNS_MAX
    gate.open()
    world.gates["gate"].open()
    assert {await run.result(timeout=PATIENCE) for run in runs} == {"GATE"}


@in_world
async def test_sets_inside_asyncio_do_not_change_the_order_of_a_replay(world):
    async def undone(self, name):
        try:
            await self.go.wait()
        finally:
            await self.do(name)

    async def script(self, input):
        ballast.append([object() for _ in range(len(ballast) * 7)])  # moves the addresses, by which sets are ordered
        names = [await step for step in asyncio.as_completed([self.do(f"s{number}") for number in range(20)])]
        tasks = {asyncio.create_task(undone(self, f"u{number}")) for number in range(20)}
        await self.do("a")
        for task in tasks:  # as a TaskGroup does
            task.cancel()
        await asyncio.wait(tasks)
        for _ in range(3):
            await self.sleep(60)
        return len(names)

    ballast = []
    run = await world.run(script)
    await world.rig.clock.advance(180)
    assert (await run.result(timeout=0), len(ballast)) == (20, 4)


@pytest.mark.parametrize("sleeps", [False, True])
@in_world
async def test_store_that_refuses_writes_repeats_no_step_and_is_tried_ever_more_rarely(world, sleeps):
    async def script(self, input):
        passes.append(1)
        if sleeps:  # the refused commit has reminders, which the worker then looks at again
            await self.sleep(1)
        return await self.do("gate")

    async def refuse(commit):
        raise NoQuorum("the store is read-only")

    passes, store = [], world.rig.running.store
    run = await world.start(script)
    await (world.rig.settle() if sleeps else world.gates["gate"].reached())
    commit, store.commit = store.commit, refuse
    world.gates["gate"].open()
    await world.rig.clock.advance(600)
    assert (world.log, len(passes) < 20) == (["gate"] * (not sleeps), True)
    store.commit = commit
    await world.rig.clock.advance(60)
    assert await run.result(timeout=0) == "GATE"
