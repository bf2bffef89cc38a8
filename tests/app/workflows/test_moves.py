"""A planned move interrupts no attempt."""

import asyncio
import contextlib
import threading

import pytest

import quorate.aio
import quorate.app as q
from app.support.apps.scripted_workflow_app import in_world
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, Gate, until
from quorate.app.placement import plan

pytestmark = pytest.mark.portable


@pytest.fixture(autouse=True)
def quick_joins(monkeypatch):
    monkeypatch.setattr(plan, "JOIN_PAUSE_SECONDS", 0.005)


async def begin_stop(world, run):
    """Let the owner of a run begin to stop, and wait until the run has moved. Returns the worker and its stop."""
    worker = world.rig.worker_of(run)
    world.rig.workers.remove(worker)
    world.rig.running = world.rig.workers[-1]
    stopping = asyncio.ensure_future(worker.__aexit__(None, None, None))
    await until(lambda: not worker.host.owned)
    await world.rig._callers[0].watcher.change(0)
    return worker, stopping


def owner_of(world, run):
    return next((worker for worker in world.rig.workers if ("Flow", run.slot) in worker.host.owned), None)


@in_world(workers=1)
async def test_steps_go_on_when_a_worker_joins(world):
    async def script(self, input):
        return await asyncio.gather(*(self.do("gate", number) for number in range(15)))

    runs = [await world.start(script, f"run {number}") for number in range(4)]
    await world.gates["gate"].reached(60)
    first, second = world.rig.workers[0], await world.rig._start_worker()
    await until(lambda: any(owner_of(world, run) is second for run in runs))
    await until(lambda: len(first.engine.detached.attempts), 15 * sum(owner_of(world, run) is second for run in runs))
    for run in runs:  # the new owner serves them at once
        await run.signal(world.Flow.go, None)
    world.gates["gate"].open()
    assert [await run.result(timeout=PATIENCE) for run in runs] == [["GATE"] * 15] * 4
    assert (len(world.log), world.gates["gate"].cancellations) == (60, 0)
    await until(lambda: first.engine.detached.attempts, {})


@in_world(workers=2)
async def test_stopping_worker_waits_for_its_steps_and_starts_no_other(world):
    thread_gate, threads = threading.Event(), []
    world.scripts["thread"] = lambda self: threads.append(1) or thread_gate.wait(PATIENCE)

    async def script(self, input):
        return await asyncio.gather(self.block("thread"), *(self.limited("gate") for _ in range(3)))

    run = await world.start(script)
    await until(lambda: (len(threads), world.gates["gate"].arrivals), (1, 2))
    worker, stopping = await begin_stop(world, run)
    await world.gates["gate"].reached(3)  # the third has not begun, so the new owner runs it
    assert (stopping.done(), len(worker.engine.detached.attempts)) == (False, 3)
    world.gates["gate"].open()
    thread_gate.set()
    assert await run.result(timeout=PATIENCE) == [True, "GATE", "GATE", "GATE"]
    await stopping
    assert (len(threads), len(world.log), world.gates["gate"].cancellations) == (1, 3, 0)


@in_world(workers=1)
async def test_last_worker_stores_the_outcome_of_its_step_before_it_stops(world):
    async def script(self, input):
        return [await self.do("gate"), await self.do("next")]

    run = await world.start(script)
    await world.gates["gate"].reached()
    worker = world.rig.workers.pop()
    stopping = asyncio.ensure_future(worker.__aexit__(None, None, None))
    await until(lambda: worker.membership.worker.leaving)
    world.gates["gate"].open()
    await stopping
    assert world.log == ["gate"]
    await world.rig.start_worker()
    assert await run.result(timeout=PATIENCE) == ["GATE", "NEXT"]
    assert world.log == ["gate", "next"]


@in_world(workers=3)
async def test_attempt_outlasts_two_moves(world):
    run = await world.start(lambda self, input: self.do("gate"))
    await world.gates["gate"].reached()
    _, first = await begin_stop(world, run)
    await until(lambda: owner_of(world, run) is not None and bool(owner_of(world, run).engine.busy))
    await until(lambda: world.rig.worker_of(run) is owner_of(world, run))
    _, second = await begin_stop(world, run)
    await second  # it has no attempt of its own to wait for
    world.gates["gate"].open()
    assert await run.result(timeout=PATIENCE) == "GATE"
    await first
    assert world.log == ["gate"]


@in_world(workers=2)
async def test_cancel_reaches_an_attempt_in_the_former_owner_and_compensations_wait_for_it(world):
    async def slow_to_end(self):
        try:
            await world.act("gate")
        finally:
            await world.act("gate of the clean-up")

    async def script(self, input):
        self.on_failure(self.do, "undo")
        await self.evaluate("slow")

    world.scripts["slow"] = slow_to_end
    run = await world.start(script)
    await world.gates["gate"].reached()
    _, stopping = await begin_stop(world, run)
    await run.cancel()
    await world.gates["gate of the clean-up"].reached()
    assert (await run.status()).is_canceling
    assert "undo" not in world.log
    world.gates["gate of the clean-up"].open()
    with pytest.raises(q.Canceled):
        await run.result(timeout=PATIENCE)
    await stopping
    assert world.log == ["gate", "gate of the clean-up", "undo"]


@in_world(workers=2)
async def test_time_limit_and_failure_of_an_attempt_reach_the_new_owner(world):
    run = await world.start(lambda self, input: self.do("gate"))
    await world.gates["gate"].reached()
    worker, stopping = await begin_stop(world, run)
    (attempt,) = worker.engine.detached.attempts.values()
    worker.deadlines.move(attempt, 0.0)
    await stopping
    world.gates["gate"].open()
    await world.rig.clock.advance(10)
    assert await run.result(timeout=PATIENCE) == "GATE"
    (step,) = (await world.control.report("Flow", "run")).steps
    assert (step.attempts, len(set(world.ids))) == (2, 1)
    assert step.failures[0].error.startswith("TimeoutError")


@in_world(workers=2)
async def test_step_is_repeated_without_a_counted_attempt_if_its_worker_dies_after_the_move(world):
    world.scripts["step"] = lambda self: world.act("gate")
    run = await world.start(lambda self, input: self.evaluate("step"))
    await world.gates["gate"].reached()
    worker, stopping = await begin_stop(world, run)
    await worker.membership._process.delete()
    await worker.membership._session.close()
    await until(lambda: (world.gates["gate"].arrivals, world.gates["gate"].cancellations), (2, 1))
    world.gates["gate"].open()
    assert await run.result(timeout=PATIENCE) == "GATE"
    await stopping


@in_world(workers=2)
async def test_stopping_worker_without_attempts_does_not_come_back_after_a_lost_session(world):
    run = await world.run(lambda self, input: self.go.wait())
    membership, exiting = world.rig.worker_of(run).membership, Gate()
    membership._work.finish = lambda deadline: exiting.wait()
    _, stopping = await begin_stop(world, run)
    await exiting.reached()
    await (lost := membership._session).close()
    await until(lambda: membership._task.done() or membership._session not in (None, lost))
    exiting.open()
    await stopping
    assert membership._session is lost
    await run.signal(world.Flow.go, "on")
    assert await run.result(timeout=PATIENCE) == "on"


@in_world(workers=2)
async def test_run_that_is_stuck_in_its_new_owner_still_stores_the_outcome(world):
    def new_code(self, input):
        return self.do("gate")

    run = await world.start(new_code)
    await world.gates["gate"].reached()
    world.scripts["run"] = lambda self, input: self.limited("old way")
    _, stopping = await begin_stop(world, run)
    await until(lambda: world.status_of(run), "stuck")
    world.gates["gate"].open()
    await stopping
    world.scripts["run"] = new_code
    await run.resume()
    assert await run.result(timeout=PATIENCE) == "GATE"
    assert world.log == ["gate"]


@pytest.mark.parametrize("action", ["end", "from step"])
@in_world(workers=2)
async def test_operator_interrupts_an_attempt_in_the_former_owner(world, action):
    run = await world.start(lambda self, input: self.do("gate"))
    await world.gates["gate"].reached()
    world.scripts["run"] = lambda self, input: self.limited("other")
    _, stopping = await begin_stop(world, run)
    await until(lambda: world.status_of(run), "stuck")
    await (world.control.end("Flow", "run") if action == "end" else run.resume(from_step=1))
    await stopping
    await until(lambda: world.status_of(run), "canceled" if action == "end" else "completed")
    assert world.gates["gate"].cancellations == 1


@in_world(workers=1)
async def test_worker_whose_stop_is_canceled_gives_up_its_runs(world):
    run = await world.start(lambda self, input: self.do("gate"))
    await world.gates["gate"].reached()
    worker = world.rig.workers.pop()
    stopping = asyncio.ensure_future(worker.__aexit__(None, None, None))
    await until(lambda: worker.membership.worker.leaving)
    stopping.cancel()
    await asyncio.wait([stopping])
    assert (worker.membership._session.alive, dict(worker.host.owned)) == (False, {})
    world.gates["gate"].open()
    await world.rig.start_worker()
    assert await run.result(timeout=PATIENCE) == "GATE"


@in_event_loop
async def test_step_that_outlives_its_worker_and_then_emits_does_not_keep_the_event_loop_alive():
    app, may_end, tasks = q.App("shop"), asyncio.Event(), []

    @app.workflow(slots=1)
    class Flow(q.Workflow[None, None]):
        lines = q.Output(str)

        @q.step
        async def work(self) -> None:
            tasks.append(asyncio.current_task())
            while not may_end.is_set():  # like a thread, it cannot be canceled
                with contextlib.suppress(asyncio.CancelledError):
                    await may_end.wait()
            await self.lines.emit("late")

        async def run(self) -> None:
            await self.work()

    async with quorate.aio.local() as client:
        old = await app.run(client, name="old", stop_seconds=1).__aenter__()
        await Flow.at("a", timeout=PATIENCE).start(None)
        await until(lambda: len(tasks), 1)
        async with app.run(client, name="new"):
            try:
                await old.__aexit__(None, None, None)
            finally:
                may_end.set()
            await Flow.at("a").result(timeout=PATIENCE)
        await until(tasks[0].done)


@in_event_loop
async def test_patched_code_follows_the_old_branch_that_a_rollback_has_taken():
    old_app, new_app, gate, log = q.App("shop"), q.App("shop"), Gate(), []

    class Base(q.Workflow[None, str]):
        go = q.Signal()

        @q.step
        async def pay(self, way: str) -> str:
            log.append(way)
            await gate.wait()
            return way

    @old_app.workflow(name="Flow", slots=1)
    class Old(Base):
        async def run(self) -> str:
            await self.go.wait()
            return await self.pay("old")

    @new_app.workflow(name="Flow", slots=1)
    class New(Base):
        async def run(self) -> str:
            await self.go.wait()
            return await self.pay("new" if self.patched("provider") else "old")

    async with quorate.aio.local() as client:
        async with new_app.run(client):
            await New.at("a", timeout=PATIENCE).start(None)
        old = await old_app.run(client, name="old").__aenter__()
        await Old.at("a", timeout=PATIENCE).signal(Old.go, None)
        await gate.reached()
        async with new_app.run(client, name="new") as new:
            stopping = asyncio.ensure_future(old.__aexit__(None, None, None))
            await until(lambda: bool(old.engine.detached.attempts and new.engine.busy))
            gate.open()
            await stopping
            assert (await New.at("a").status()).status != "stuck"
            assert (await New.at("a").result(timeout=PATIENCE), log) == ("old", ["old"])


@in_world(workers=2)
async def test_patch_before_a_step_that_is_handed_over_is_false(world, monkeypatch):
    """The code has the patch's name in both versions, and a setting decides whether it asks."""

    async def script(self, input):
        await self.do("first")
        if is_new and self.patched("screening"):
            await self.do("screen")
        return await self.do("gate")

    is_new = False
    monkeypatch.setattr(world.Flow.__quorate__.cls.__quorate_program__, "patches", ("screening",))
    run = await world.start(script)
    await world.gates["gate"].reached()
    is_new = True
    _, stopping = await begin_stop(world, run)
    await until(lambda: owner_of(world, run) is not None and bool(owner_of(world, run).engine.busy))
    world.gates["gate"].open()
    await stopping
    assert (await run.status()).status != "stuck"
    assert (await run.result(timeout=PATIENCE), world.log) == ("GATE", ["first", "gate"])
