"""A cancel reaches the child of an ``execute()``, and nothing that may undo the child's work overtakes it."""

import asyncio
import contextlib
import threading

import anyio
import pytest

import quorate.app as q
from app.support.apps.scripted_workflow_app import DAY, World, running
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from quorate import InvalidArgument, RunCanceled

pytestmark = pytest.mark.portable


@contextlib.asynccontextmanager
async def shop(replay=True, **options):
    world = World()
    world.release = threading.Event()

    @world.app.task(retry=q.Retry(attempts=1), retention=0, failed_retention=30 * DAY)
    async def act(name: str) -> str:
        world.ids.append((name, q.step_id()))
        return await world.act(name)

    @world.app.task
    def charge() -> None:
        world.log.append("charging")
        world.release.wait(PATIENCE)
        world.log.append("charged")

    world.task, world.charge = act, charge
    try:
        async with running(world, replay=replay, **options):
            yield world
    finally:
        world.release.set()


async def outcome(run):
    try:
        return await run.result(timeout=PATIENCE)
    except Exception as error:
        return type(error)


async def wait_for_child(run):
    """Return once a run has sent its cancel, and waits for the end of the child."""
    async with asyncio.timeout(PATIENCE):
        while not any(wait.endswith(".end") for wait in (await run.status()).waits):
            await asyncio.sleep(0.01)


async def in_group(awaited):
    async with asyncio.TaskGroup() as group:
        group.create_task(awaited())


async def in_anyio_group(awaited):
    async with anyio.create_task_group() as group:
        group.start_soon(awaited)


AWAITS = {
    "directly": lambda awaited: awaited(),
    "gather": lambda awaited: asyncio.gather(asyncio.Event().wait(), awaited()),
    "map": lambda awaited: q.map(lambda _: awaited(), [1], window=1),
    "shield": lambda awaited: asyncio.shield(awaited()),
    "group": in_group,
    "anyio": in_anyio_group,
}


@in_event_loop
async def test_refund_waits_for_a_charge_that_has_begun():
    async with shop() as world:
        for name, wrap in AWAITS.items():

            async def script(self, input, wrap=wrap):
                self.on_failure(self.do, "refund")
                try:
                    await wrap(world.charge.execute)
                finally:
                    await self.do("unlock")

            world.log.clear()
            world.release.clear()
            run = await world.start(script, name)
            await until(lambda: world.log, ["charging"])
            await run.cancel()
            await wait_for_child(run)
            world.release.set()
            assert await outcome(run) is RunCanceled, name
            assert world.log == ["charging", "charged", "unlock", "refund"], name


@pytest.mark.parametrize("how", ["cancel", "deadline", "timeout", "own timeout", "failure", "bug", "loser"])
@in_event_loop
async def test_charge_that_has_not_begun_never_does(how):
    async def script(self, input):
        self.on_failure(self.do, "refund")
        if how == "own timeout":
            await world.Flow.at("child").execute(None, timeout=60)
        charge = asyncio.create_task(world.task.at("t", after=3600).execute("charge"))
        if how == "timeout":
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(charge, 60)
            return await self.do("refund")
        if how in ("failure", "bug", "loser"):
            await self.sleep(60)
            charge.cancel() if how == "loser" else await self.do("decline") if how == "failure" else {}["typo"]
            await self.sleep(DAY)
            return await self.do("refund")
        return await charge

    async def child(self, input):
        await self.sleep(3600)
        await self.do("charge")

    async with shop() as world:
        world.scripts |= {"run": script, "child": child}
        run = world.Flow.at("run", timeout=PATIENCE)
        await run.start(None, deadline=60 if how == "deadline" else None)
        await world.rig.clock.advance(61)
        if how in ("cancel", "bug"):
            await run.cancel()
        if how == "bug":
            await run.resume()
        await world.rig.clock.advance(DAY)
        await world.rig.settle()
        assert [line for line in world.log if line != "decline"] == ["refund"]
        if how != "own timeout":
            assert (await world.task.at("t").status()).status == "canceled"


@in_event_loop
async def test_family_is_undone_from_its_leaves():
    def level(name, child):
        async def script(self, input):
            self.on_failure(self.do, f"undo {name}")
            await (world.Flow.at(child).execute(None) if child else self.go.wait())

        return script

    async with shop() as world:
        world.scripts |= {"child": level("child", "grandchild"), "grandchild": level("grandchild", None)}
        run = await world.run(level("run", "child"))
        await run.cancel()
        assert await outcome(run) is RunCanceled
        assert world.log == ["undo grandchild", "undo child", "undo run"]


@in_event_loop
async def test_started_child_and_the_run_of_another_go_on():
    async def script(self, input):
        await world.Flow.at("started").start(None)
        await asyncio.gather(world.Flow.at("started").result(), world.Flow.at("shared").execute(None))

    async with shop() as world:
        world.scripts["started"] = lambda self, input: self.go.wait()
        shared = await world.run(world.scripts["started"], "shared")
        run = await world.run(script)
        await run.cancel()
        assert await outcome(run) is RunCanceled
        assert [await world.status_of(one) for one in (shared, world.Flow.at("started"))] == ["running"] * 2


@in_event_loop
async def test_stuck_child_does_not_hold_up_a_timeout():
    async def script(self, input):
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(world.Flow.at("child").execute(None), 60)
        return await self.do("apologize")

    async def child(self, input):
        raise KeyError

    async with shop() as world:
        world.scripts["child"] = child
        run = await world.run(script)
        await world.rig.clock.advance(60)
        assert await outcome(run) == "APOLOGIZE"
        assert (await world.Flow.at("child").status()).is_canceling


@pytest.mark.parametrize("in_body", [False, True])
@in_event_loop
async def test_bug_beside_a_child_cancels_nothing_and_can_be_fixed(in_body):
    async def script(self, input):
        async def buggy():
            await self.go.wait()
            return names["typo"]

        async with asyncio.TaskGroup() as group:
            child = group.create_task(world.Flow.at("child").execute(None))
            await (buggy() if in_body else group.create_task(buggy()))
        return child.result()

    async with shop() as world:
        names, world.scripts["child"] = {}, lambda self, input: self.go.wait()
        run = await world.run(script)
        await run.signal(world.Flow.go, None)
        await world.assert_stuck(run, "KeyError")
        names["typo"] = ""
        await run.resume()
        await world.Flow.at("child").signal(world.Flow.go, "done")
        assert await outcome(run) == "done"


@pytest.mark.parametrize("from_step", [False, True])
@in_event_loop
async def test_resume_continues_the_children_that_the_failure_has_canceled(from_step):
    async def script(self, input):
        async def fail():
            await self.go.wait()
            return await self.evaluate("once")

        async def tolerant():
            try:
                return await world.task.at(after=5 * DAY).execute("delayed")
            except Exception:
                return "lost"

        return await asyncio.gather(world.Flow.at("child").execute(None), tolerant(), fail())

    async def child(self, input):
        return [await self.do("first"), await world.task.execute("gate")]

    async with shop() as world:
        world.scripts |= {"child": child, "once": lambda self: world.act("flaky")}
        world.failures["flaky"] = 1
        run = await world.start(script)
        await world.gates["gate"].reached()
        await run.signal(world.Flow.go, None)
        assert await outcome(run) is q.StepFailed
        assert await world.status_of(world.Flow.at("child")) == "canceled"
        await world.rig.clock.advance(DAY / 2)
        world.gates["gate"].open()
        steps = (await world.control.report("Flow", "run")).steps
        await run.resume(from_step=next(step.position for step in steps if step.name == "evaluate" and from_step)
                         if from_step else None)  # fmt: skip
        await world.rig.clock.advance(4 * DAY)
        assert "delayed" not in world.log
        await world.rig.clock.advance(DAY)
        assert await outcome(run) == [["FIRST", "GATE"], "DELAYED", "FLAKY"]
        assert world.log == ["first", "gate", "flaky", *world.log[3:5], "delayed"]
        assert sorted(world.log[3:5]) == ["flaky", "gate"]
        first, second = (id for id in world.ids if id[0] == "gate")
        assert first == second


@in_event_loop
async def test_child_that_was_undone_begins_again_only_on_request():
    async def child(self, input):
        self.on_failure(self.do, "undo")
        await self.do("book")
        return await self.go.wait()

    async def script(self, input):
        async def fail():
            await self.go.wait()
            return await self.evaluate("once")

        return await asyncio.gather(world.Flow.at("child").execute(None), fail())

    async with shop() as world:
        world.scripts |= {"child": child, "once": lambda self: world.act("flaky")}
        world.failures["flaky"] = 1
        run = await world.run(script)
        await run.signal(world.Flow.go, None)
        assert await outcome(run) is q.StepFailed
        with pytest.raises(InvalidArgument, match="Flow 'child' has run a compensation"):
            await run.resume()
        await run.resume(from_step=3)
        await world.rig.settle()
        await world.Flow.at("child").signal(world.Flow.go, "done")
        assert await outcome(run) == ["done", "FLAKY"]
        assert [line for line in world.log if line != "flaky"] == ["book", "undo", "book"]


@in_event_loop
async def test_optional_step_does_not_swallow_the_cancel():
    async def script(self, input):
        with contextlib.suppress(Exception):
            await self.do("gate")
        await self.do("charge")

    async with shop() as world:
        run = await world.start(script)
        await world.gates["gate"].reached()
        await run.cancel()
        assert (await outcome(run), world.log) == (RunCanceled, ["gate"])


@in_event_loop
async def test_cancel_of_a_child_is_an_ordinary_error_of_its_parent():
    async def script(self, input):
        try:
            await world.Flow.at("child").execute(None)
        except Exception as error:
            return isinstance(error, q.Canceled)

    async with shop() as world:
        world.scripts["child"] = lambda self, input: self.go.wait()
        run = await world.run(script)
        await world.Flow.at("child").cancel()
        assert await outcome(run) is True


@in_event_loop
async def test_clean_up_may_execute_a_task(caplog):
    async def hold(self):
        try:
            await self.go.wait()
        finally:
            await world.task.at(after=60).execute("release")

    async def in_background(self):
        self.holder = asyncio.create_task(hold(self))
        await self.sleep(DAY)

    async with shop() as world:
        for name, body in {
            "canceled": hold,
            "canceled in the background": in_background,
            "failed": lambda self: asyncio.gather(hold(self), self.do("decline")),
        }.items():

            async def script(self, input, body=body):
                self.on_failure(self.do, "refund")
                await body(self)

            world.log.clear()
            run = await world.start(script, name)
            await world.rig.settle()
            if name != "failed":
                await run.cancel()
            await world.rig.clock.advance(61)
            await outcome(run)
            assert [line for line in world.log if line != "decline"] == ["release", "refund"], name
    assert "waits" not in caplog.text
