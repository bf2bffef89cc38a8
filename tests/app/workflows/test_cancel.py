"""A cancel reaches every task of a run, and ends a run that has a bug."""

import asyncio
import contextlib

import anyio
import pytest

import quorate
import quorate.app as q
from app.support.apps.scripted_workflow_app import in_world
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE
from app.support.manual_run import FAILED, ManualRun
from quorate.app.core.records.format import FORMAT


async def in_future(self):
    await asyncio.get_running_loop().create_future()


async def in_lock(self):
    async with (lock := asyncio.Lock()):
        await lock.acquire()


async def in_condition(self):
    async with (condition := asyncio.Condition()):
        await condition.wait()


async def in_generator(self):
    async def items():
        yield await asyncio.Queue().get()

    async for _ in items():
        pass


async def in_group(self):
    async with asyncio.TaskGroup() as group:
        group.create_task(self.do("a"))


async def in_body_of_group(self):
    async with asyncio.TaskGroup() as group:
        group.create_task(self.do("a"))
        await self.do("b")


async def in_empty_group(self):
    async with asyncio.TaskGroup():
        await self.do("b")


async def in_group_on_a_stack(self):
    async with contextlib.AsyncExitStack() as stack:
        (await stack.enter_async_context(asyncio.TaskGroup())).create_task(self.do("a"))
        await self.do("b")


async def in_timeout(self):
    async with asyncio.timeout(5):
        await self.do("a")


async def in_anyio_group(self):
    async with anyio.create_task_group() as group:
        group.start_soon(self.do, "a")
        with anyio.move_on_after(5):
            await self.do("b")


AWAITS = {
    "step": lambda self: self.do("a"),
    "signal": lambda self: self.go.wait(),
    "task": lambda self: asyncio.create_task(self.do("a")),
    "semaphore": lambda self: asyncio.Semaphore(0).acquire(),
    "event": lambda self: asyncio.Event().wait(),
    "gather": lambda self: asyncio.gather(self.do("a"), self.do("b")),
    "gather of errors": lambda self: asyncio.gather(self.do("a"), self.do("b"), return_exceptions=True),
    "wait": lambda self: asyncio.wait([asyncio.create_task(self.do("a"))]),
    "as_completed": lambda self: next(iter(asyncio.as_completed([self.do("a")]))),
    "shield": lambda self: asyncio.shield(self.do("a")),
    "sleep": lambda self: asyncio.sleep(5),
    "wait_for": lambda self: asyncio.wait_for(self.do("a"), 5),
    **{wait.__name__: wait for wait in (in_future, in_lock, in_condition, in_generator, in_anyio_group)},
}
AWAITS |= {
    wait.__name__: wait for wait in (in_group, in_body_of_group, in_empty_group, in_group_on_a_stack, in_timeout)
}


@pytest.mark.parametrize(("caught", "format"), [(q.Canceled, FORMAT), (q.Canceled, 7), (Exception, 7)])
@pytest.mark.parametrize("name", AWAITS)
@in_event_loop
async def test_every_task_gets_the_cancel_once_and_cleans_up(name, caught, format, caplog):
    async def guarded(self, task):
        try:
            await AWAITS[name](self)
        except caught:
            await self.do(f"clean {task}")
            await self.do(f"cleaned {task}")
            raise
        await self.do("ship")

    async def script(self):
        self.on_failure(self.do, "undo")
        self.tasks = [asyncio.create_task(self.paid.wait()), asyncio.create_task(guarded(self, "task"))]
        await guarded(self, "main")

    with ManualRun(script, format=format) as run:
        run.cancel()
        run.finish("clean main")
        run.finish("cleaned main")
        assert run.finish_all() == ["clean task", "cleaned task", "undo"]
        assert (run.outcome, run.replay.warning, run.replay.waits) == ("Canceled", None, {})
        run.reload()
        assert run.outcome == "Canceled"
    assert not caplog.messages


@pytest.mark.parametrize("name", AWAITS)
@in_event_loop
async def test_cancel_passes_except_exception(name):
    async def script(self):
        self.task = asyncio.create_task(self.paid.wait())
        with contextlib.suppress(Exception):
            await AWAITS[name](self)
        await self.do("charge")

    with ManualRun(script) as run:
        run.cancel()
        assert (run.finish_all(), run.outcome) == ([], "Canceled")


@pytest.mark.parametrize("kind", [asyncio.Lock, asyncio.Semaphore])
@in_event_loop
async def test_lock_stays_usable_for_the_clean_up(kind):
    async def script(self):
        async def work(name):
            try:
                async with lock:
                    await self.do(name)
            finally:
                async with lock:
                    await asyncio.wait_for(self.do(f"clean {name}"), 5)

        lock = kind()
        self.on_failure(self.do, "undo")
        await asyncio.gather(work("a"), work("b"), work("c"))

    with ManualRun(script) as run:
        run.cancel()
        assert run.finish_all() == ["clean a", "clean b", "clean c", "undo"]
        assert (run.outcome, run.replay.warning) == ("Canceled", None)


@in_event_loop
async def test_cancel_of_the_former_release_keeps_its_meaning():
    async def script(self):
        errors = await asyncio.gather(self.do("a"), self.go.wait(), asyncio.sleep(5), return_exceptions=True)
        return [isinstance(error, quorate.RunCanceled) for error in errors]

    with ManualRun(script) as run:
        run.cancel(cancels_tasks=False)
        run.finish_all()
        run.reload()
        assert run.outcome == [True] * 3


@pytest.mark.parametrize(
    ("then", "text"),
    [
        (lambda self: self.go.wait(), "waits again"),
        (lambda self: asyncio.sleep(5), "waits again"),
        (lambda self: self.do("ship"), "goes on with do"),
        (lambda self: asyncio.sleep(0), "returns"),
        (lambda self: self.restart(None), "restarts"),
    ],
)
@in_event_loop
async def test_run_that_goes_on_after_its_cancel_has_a_warning(then, text):
    async def script(self):
        with contextlib.suppress(q.Canceled):
            await self.go.wait()
        await then(self)

    with ManualRun(script) as run:
        run.cancel()
        assert f"run() has caught q.Canceled and {text}" in run.replay.warning.reason
        assert run.replay.fault is None


@in_event_loop
async def test_task_that_ignores_the_cancel_does_not_hold_up_the_end():
    async def script(self):
        async def heartbeat():
            while True:
                with contextlib.suppress(q.Canceled):
                    await self.sleep(5)

        self.on_failure(self.do, "undo")
        self.task = asyncio.create_task(heartbeat())
        await self.go.wait()

    with ManualRun(script) as run:
        run.cancel()
        assert (run.finish_all(), run.outcome) == (["undo"], "Canceled")


@in_event_loop
async def test_pending_cancel_of_the_main_task_does_not_reach_the_compensations():
    async def script(self):
        self.on_failure(self.do, "undo")
        try:
            await self.do("a")
        finally:
            asyncio.current_task().cancel()

    with ManualRun(script) as run:
        run.finish("a", error=FAILED)
        assert (run.finish_all(), run.outcome) == (["undo"], "StepFailed")


@in_world(replay=True)
async def test_canceled_run_does_not_ship_after_gathering_errors(world, caplog):
    async def script(self, input):
        self.on_failure(self.do, "undo")
        await asyncio.gather(self.go.wait(), self.paid.wait(), in_future(self), return_exceptions=True)
        await self.do("ship")

    run = await world.run(script)
    await run.cancel()
    await world.rig.settle()
    assert ((await run.status()).status, world.log, caplog.messages) == ("canceled", ["undo"], [])


# A cancel after a bug


def checkout(then):
    async def script(self):
        self.on_failure(self.do, "void")
        self.on_failure(self.do, "release")
        self.task = asyncio.create_task(self.do("slow"))
        await self.do("charge")
        return await then(self)

    return script


async def bug(self):
    raise KeyError("price")


async def goes_on(self):
    self.on_failure(self.do, "recall")
    await asyncio.gather(self.do("ship"), asyncio.sleep(5), self.go.wait())


async def returns(self):
    return "done"


async def fails(self):
    self.on_failure(self.do, "recall")
    raise q.WaitTimeout("late")


async def restarts(self):
    self.restart(None)


@pytest.mark.parametrize("outcomes", range(4))
@pytest.mark.parametrize("later", [bug, goes_on, returns, fails, restarts])
@in_event_loop
async def test_canceled_bug_ends_the_same_way_after_any_fix(later, outcomes):
    with ManualRun(checkout(bug)) as run:
        assert not run.replay.can_cancel_bug()
        run.finish("charge")
        run.reload()
        assert (run.outcome, run.replay.can_cancel_bug()) == ("stuck", True)
        run.cancel()
        assert (run.outcome, run.open, len(run.replay.steps)) == ("running", {}, 1)
        for _ in range(outcomes):
            run.end(next(iter(run.replay.steps.values())), "")
        keys = list(run.replay.steps)
        run.reload(checkout(later))
        assert (list(run.replay.steps), run.replay.waits) == (keys, {})
        assert run.finish_all() == ["release", "void"][max(outcomes - 1, 0) :]
        assert (run.outcome, run.replay.warning) == ("Canceled", None)


@pytest.mark.parametrize("shares_commit", [False, True])
@in_event_loop
async def test_bug_can_be_canceled_if_only_outcomes_of_open_steps_are_left(shares_commit):
    with ManualRun(checkout(bug)) as run:
        run.finish("charge")
        run.finish("slow", shares_commit=shares_commit)
        run.reload()
        run.cancel()
        run.rest()
        run.reload()
        assert (run.finish_all(), run.outcome) == (["release", "void"], "Canceled")


@pytest.mark.parametrize("later", ["slow", "ship"])
@in_event_loop
async def test_bug_before_the_end_of_the_journal_cannot_be_canceled(later):
    with ManualRun(checkout(goes_on)) as run:
        run.finish("charge")
        run.finish(later)
        if later == "slow":  # it was open at the bug, but the former code has acted on its outcome
            run.rest()
        run.reload(checkout(bug))
        assert (run.outcome, run.replay.can_cancel_bug()) == ("stuck", False)


@in_event_loop
async def test_code_that_lacks_a_compensation_of_a_canceled_bug_is_stuck():
    async def forgetful(self):
        self.task = asyncio.create_task(self.do("slow"))
        await self.do("charge")

    with ManualRun(checkout(bug)) as run:
        run.finish("charge")
        run.cancel()
        run.reload(forgetful)
        assert "lacks steps or compensations" in run.replay.fault.reason


@pytest.mark.parametrize("is_stuck_first", [False, True])
@in_world(replay=True)
async def test_run_with_a_bug_is_undone_by_its_cancel(world, is_stuck_first):
    async def script(self, input):
        self.on_failure(world.Stock.at("x").add, -1)
        await world.Stock.at("x").add(1)
        if not is_deployed:
            await self.go.wait()
        raise KeyError("price")

    is_deployed = is_stuck_first
    run = await world.run(script)
    is_deployed = True
    await run.cancel()
    await world.rig.settle()
    if (await run.status()).status == "stuck":
        assert is_stuck_first
        await world.control.resume("Flow", "run")
    with pytest.raises(q.Canceled):
        await run.result(timeout=PATIENCE)
    assert ((await run.status()).status, await world.Stock.at("x").total()) == ("canceled", 0)
