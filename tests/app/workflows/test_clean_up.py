"""Clean-up is ordinary code: each task is canceled once, and the run waits for its steps and timers."""

import asyncio
import contextlib

import anyio
import pytest

import quorate.app as q
from app.support.apps.scripted_workflow_app import DAY, Declined, in_world
from app.support.clean_up_programs import CASES, in_gather, in_map, play, script_of
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE
from app.support.manual_run import FAILED, ManualRun, name_of
from quorate.app.core.records.runs import Error


def finish(run, failing=()):
    """Give a run outcomes until it ends, and check its replay. Return the steps that have succeeded, and the sleeps."""
    names = []
    while run.outcome == "running":
        if (step := next(iter(run.replay.steps.values()), None)) is None:
            names.append("time")
            run.fire()
        elif step.is_abandoned:
            run.end(step, error=Error("Canceled", "abandoned"))
        elif (name := name_of(step)) in failing:
            run.finish(name, error=FAILED)
        else:
            names.append(name)
            run.finish(name)
    outcome, warning = run.outcome, run.replay.warning
    run.reload()
    assert (run.outcome, run.replay.warning) == (outcome, warning)
    return names


def beside(task):
    """Return a script that has a task in the background, and fails if its step "main" does."""

    async def script(self):
        self.on_failure(self.do, "undo")
        self.task = asyncio.create_task(task(self))
        await self.do("main")

    return script


def cleaning_up(clean_up):
    async def task(self):
        try:
            await self.do("work")
        finally:
            await clean_up(self)
            await self.do("release")

    return task


def releasing(self):
    async def item(name):
        try:
            await self.do(name)
        finally:
            with anyio.CancelScope(shield=True):
                await self.do(f"close {name}")
                await asyncio.sleep(1)
                await self.do(f"release {name}")

    return item


def released(names):
    return "".join(sorted(name[-1] for name in names if name.startswith("release ")))


# With a worker


@in_world(replay=True)
async def test_timeout_around_a_map_releases_all_items(world):
    async def script(self, input):
        async def item(name):
            try:
                await self.sleep(DAY)
            finally:
                await self.sleep("abcd".index(name))
                await self.do(f"release {name}")

        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(q.map(item, "abcde", window=4), 5)
        return await self.do("after")

    run = await world.run(script)
    await world.rig.clock.advance(60)
    assert await run.result(timeout=PATIENCE) == "AFTER"
    assert world.log == ["release a", "release b", "release c", "release d", "after"]


@in_world(replay=True)
async def test_compensation_waits_for_a_branch_that_sleeps_in_its_clean_up(world, caplog):
    async def script(self, input):
        async def branch():
            try:
                await self.go.wait()
            finally:
                await self.sleep(DAY)
                await self.do("release")

        self.on_failure(self.do, "undo")
        await asyncio.gather(branch(), self.paid.wait())

    run = await world.run(script)
    await run.cancel()
    await world.rig.settle()
    await world.rig.crash(run)
    status = await run.status()
    assert (status.status, status.reason, len(status.waits), world.log) == ("running", "", 1, [])
    await world.rig.clock.advance(DAY)
    with pytest.raises(q.Canceled):
        await run.result(timeout=PATIENCE)
    assert world.log == ["release", "undo"]
    assert "caught q.Canceled" not in caplog.text


@pytest.mark.parametrize("waits_for", ["signal", "child"])
@in_world
async def test_wait_without_a_timeout_is_canceled_again_and_logged(world, caplog, waits_for):
    async def script(self, input):
        async def task():
            try:
                await self.sleep(DAY)
            finally:
                try:
                    await (self.go.wait() if waits_for == "signal" else world.Flow.at("child").result())
                finally:
                    await self.do("release")

        self.task = asyncio.create_task(task())
        await self.do("decline")

    await world.run(lambda self, input: self.go.wait(), "child")
    with pytest.raises(Declined):
        await (await world.start(script)).result(timeout=PATIENCE)
    await world.rig.settle()
    assert world.log == ["decline", "release"]
    line = script.__code__.co_firstlineno + 6
    assert f"test_clean_up.py:{line}: a clean-up waits without a timeout" in caplog.text


@in_world(replay=True)
async def test_restart_waits_for_the_clean_up(world):
    async def script(self, input):
        if input == "again":
            return await self.do("again")

        async def task():
            try:
                await self.go.wait()
            finally:
                await self.sleep(DAY)
                await self.do("release")

        self.task = asyncio.create_task(task())
        await self.do("main")
        return self.restart("again")

    run = await world.run(script)
    await world.rig.clock.advance(DAY)
    assert await run.result(timeout=PATIENCE) == "AGAIN"
    assert world.log == ["main", "release", "again"]


@in_world
async def test_cancel_that_a_stuck_run_has_missed_outlasts_its_clean_up(world):
    async def script(self, input):
        async def task():
            try:
                await self.go.wait()
            finally:
                await self.sleep(DAY)
                await self.do("release")

        self.on_failure(self.do, "undo")
        self.task = asyncio.create_task(task())
        await self.do("main")
        assert is_fixed

    is_fixed = False
    run = await world.run(script)
    await run.cancel()
    is_fixed = True
    await run.resume()
    await world.rig.settle()
    await world.rig.crash(run)
    await world.rig.clock.advance(DAY)
    assert (await world.status_of(run), world.log) == ("canceled", ["main", "release", "undo"])


# All shapes


@pytest.mark.parametrize("name", CASES)
@in_event_loop
async def test_each_clean_up_ends_before_the_compensation(name):
    shape, event, sleeps = CASES[name]
    with ManualRun(script_of(shape, event, sleeps)) as run:
        names, finish_step = [], run.finish
        run.finish = lambda name, **fields: (names.append(name), finish_step(name, **fields))
        play(run, event)
        assert released(names) == ("b" if "failing" in event else "ab")
        assert "never" not in names
        assert names[-1] == "undo" or run.outcome == "LAST"
        assert run.replay.warning is None
        outcome = run.outcome
        run.reload()
        assert run.outcome == outcome != "stuck"


async def in_anyio_group(item, names):
    async with anyio.create_task_group() as group:
        for name in names:
            group.start_soon(item, name)


async def in_nested_maps(item, names):
    await q.map(lambda pair: q.map(item, pair, window=2), [names[:2], names[2:]], window=2)


@pytest.mark.parametrize("shape", [in_map, in_gather, in_anyio_group, in_nested_maps])
@pytest.mark.parametrize("event", ["cancel", "end", "cancel in the background"])
@in_event_loop
async def test_each_item_is_canceled_once(shape, event):
    async def script(self):
        self.on_failure(self.do, "undo")
        await shape(releasing(self), "abcd")

    with ManualRun(script if event == "cancel" else beside(lambda self: shape(releasing(self), "abcd"))) as run:
        run.finish("main", error=FAILED) if event == "end" else run.cancel()
        names = finish(run)
        assert (released(names), names[-1]) == ("abcd", "undo")
        assert run.outcome == ("StepFailed" if event == "end" else "Canceled")


# q.map


@in_event_loop
async def test_map_waits_for_its_items_in_a_canceled_scope_of_anyio():
    async def script(self):
        with anyio.move_on_after(5):
            await in_map(releasing(self), "abc")
        return await self.do("after")

    with ManualRun(script) as run:
        run.fire()
        names = finish(run)
        assert (released(names), names[-1], run.outcome) == ("abc", "after", "AFTER")


@pytest.mark.parametrize(("return_exceptions", "outcome"), [(False, "StepFailed"), (True, "Canceled")])
@in_event_loop
async def test_error_of_a_clean_up_replaces_the_cancel_unless_errors_are_returned(return_exceptions, outcome):
    with ManualRun(lambda self: q.map(releasing(self), "abcd", window=3, return_exceptions=return_exceptions)) as run:
        run.cancel()
        assert (released(finish(run, failing=["close b"])), run.outcome) == ("ac", outcome)


@in_event_loop
async def test_cancel_is_not_lost_in_a_map_that_has_failed():
    async def script(self):
        with contextlib.suppress(q.StepFailed):
            await in_map(lambda name: self.do(name) if name == "a" else releasing(self)(name), "ab")

    with ManualRun(script) as run:
        run.finish("a", error=FAILED)
        run.cancel()
        finish(run)
        assert run.outcome == "Canceled"


@in_event_loop
async def test_item_that_catches_its_cancel_is_not_followed_by_another():
    async def script(self):
        async def item(name):
            with contextlib.suppress(q.Canceled):
                await self.do(name)

        await in_map(item, "ab")

    with ManualRun(script) as run:
        run.cancel()
        assert (finish(run), run.outcome) == ([], "Canceled")


@pytest.mark.parametrize("event", ["cancel", "two cancels", "failure"])
@in_event_loop
async def test_map_outside_of_a_run_cancels_each_item_once_and_waits(event):
    began, ended, gates = asyncio.Queue(), [], {name: asyncio.Event() for name in ["fail", *"abc"]}

    async def item(name):
        began.put_nowait(name)
        if name == "fail":
            await gates[name].wait()
            raise Declined(402)
        try:
            await asyncio.Future()
        finally:
            began.put_nowait(name)
            await gates[name].wait()
            ended.append(name)

    mapping = asyncio.create_task(q.map(item, [*"abc", "fail", "never"], window=4))
    assert [await began.get() for _ in range(4)] == [*"abc", "fail"]
    gates["fail"].set() if event == "failure" else mapping.cancel()
    assert [await began.get() for _ in range(3)] == [*"abc"]
    for name in "abc":
        if event == "two cancels":
            mapping.cancel()
        for _ in range(10):  # a map that did not wait would end in these passes
            await asyncio.sleep(0)
        assert not mapping.done()
        gates[name].set()
    with pytest.raises(Declined if event == "failure" else asyncio.CancelledError):
        await mapping
    assert (ended, began.empty()) == ([*"abc"], True)


# The end of a run


async def signal_with_a_timeout(self):
    with contextlib.suppress(q.WaitTimeout):
        await self.go.wait(timeout=5)


async def signal_in_wait_for(self):
    with contextlib.suppress(asyncio.TimeoutError):
        await asyncio.wait_for(self.go.wait(), 5)


async def signal_in_a_scope(self):
    with anyio.move_on_after(5):
        await self.go.wait()


async def signal_in_a_timeout(self):
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(5):
            await self.go.wait()


async def sleep_after_a_failure(self):
    with contextlib.suppress(q.StepFailed):
        await self.do("fail")
    await self.sleep(5)


async def sleeps_in_a_map(self):
    await q.map(self.sleep, [5], window=1)


async def shielded_sleep(self):
    await asyncio.shield(asyncio.sleep(5))


WAITS = [signal_with_a_timeout, signal_in_wait_for, signal_in_a_scope, sleep_after_a_failure, sleeps_in_a_map]
WAITS += [shielded_sleep, signal_in_a_timeout]


@pytest.mark.parametrize("wait", WAITS)
@pytest.mark.parametrize("event", ["cancel", "failure", "return"])
@in_event_loop
async def test_clean_up_may_wait_with_a_timeout(wait, event):
    with ManualRun(beside(cleaning_up(wait))) as run:
        run.cancel() if event == "cancel" else run.finish("main", error=FAILED if event == "failure" else None)
        assert finish(run, failing=["fail"]) == ["time", "release", *["undo"] * (event != "return")]
        assert run.replay.warning is None


@pytest.mark.parametrize(
    "wait",
    [
        lambda self: self.go.wait(),
        lambda self: asyncio.gather(self.go.wait(), self.paid.wait()),
        lambda self: asyncio.Event().wait(),
        lambda self: anyio.sleep_forever(),
    ],
)
@pytest.mark.parametrize("event", ["cancel", "failure"])
@in_event_loop
async def test_clean_up_that_could_wait_forever_is_canceled_again(wait, event):
    with ManualRun(beside(cleaning_up(wait))) as run:
        run.cancel() if event == "cancel" else run.finish("main", error=FAILED)
        assert finish(run) == ["undo"]
        assert "a clean-up waits without a timeout" in run.replay.warning.reason


async def in_context_manager(self):
    @contextlib.asynccontextmanager
    async def lease():
        try:
            yield
        finally:
            await self.sleep(5)
            await self.do("release")

    async with lease():
        await self.do("work")


async def in_generator(self):
    async def items():
        try:
            yield await self.do("work")
        finally:
            await self.sleep(5)
            await self.do("release")

    async for _ in items():
        pass


async def in_dropped_generator(self):
    async def items():
        try:
            yield
        finally:
            await self.sleep(5)
            await self.do("release")

    async for _ in items():
        await self.do("work")


@pytest.mark.parametrize("task", [in_context_manager, in_generator, in_dropped_generator])
@in_event_loop
async def test_clean_up_may_be_in_a_context_manager_or_a_generator(task):
    with ManualRun(beside(task)) as run:
        run.finish("main", error=FAILED)
        assert (finish(run), run.replay.warning) == (["time", "release", "undo"], None)


@in_event_loop
async def test_task_that_was_not_canceled_is_canceled_even_in_a_finally_block():
    with ManualRun(beside(cleaning_up(lambda self: self.do("close")))) as run:
        run.finish("work", error=FAILED)
        run.finish("main")
        assert (finish(run), run.outcome) == ([], None)


@in_event_loop
async def test_cancel_of_a_waiting_task_is_not_passed_on_to_a_clean_up():
    async def task(self):
        inner = asyncio.create_task(cleaning_up(lambda self: self.sleep(5))(self))
        await asyncio.sleep(0)
        inner.cancel()
        with contextlib.suppress(q.StepFailed):
            await inner
        await self.do("never")

    with ManualRun(beside(task)) as run:
        run.finish("main")
        assert finish(run) == ["time", "release"]


@in_event_loop
async def test_task_is_canceled_when_it_leaves_the_clean_up_of_its_own_timeout():
    async def task(self):
        while True:
            with anyio.move_on_after(5):
                await releasing(self)("a")

    with ManualRun(beside(task)) as run:
        run.fire()
        run.finish("main")
        assert finish(run)[:3] == ["close a", "time", "release a"]
        assert run.outcome is None


@in_event_loop
async def test_failure_in_a_gather_of_a_clean_up_does_not_cut_its_other_branch_short():
    async def script(self):
        self.on_failure(self.do, "undo")
        try:
            await self.go.wait()
        finally:
            await asyncio.gather(self.do("fail"), self.do("release"))

    with ManualRun(script) as run:
        run.cancel()
        assert finish(run, failing=["fail"]) == ["release", "undo"]


@in_event_loop
async def test_task_that_a_clean_up_leaves_behind_is_canceled():
    async def leave_task(self):
        self.other = asyncio.create_task(self.sleep(DAY))

    with ManualRun(beside(cleaning_up(leave_task))) as run:
        run.finish("main")
        assert (finish(run), run.outcome) == (["release"], None)


@pytest.mark.parametrize("sleep", [lambda self: self.sleep(5), lambda self: asyncio.sleep(5)])
@in_event_loop
async def test_task_that_goes_on_after_the_end_may_await_steps_but_not_wait(sleep):
    async def task(self):
        with contextlib.suppress(asyncio.CancelledError):
            await self.go.wait()
        await self.do("release")
        await sleep(self)

    with ManualRun(beside(task)) as run:
        run.finish("main")
        assert (finish(run), run.outcome) == (["release"], None)
        assert "a task waits again after run() has ended" in run.replay.warning.reason


@pytest.mark.parametrize("shape", [in_map, in_gather])
@in_event_loop
async def test_restart_in_a_branch_waits_for_all_clean_up_including_its_own(shape):
    async def script(self):
        async def item(name):
            try:
                await self.do(name)
                self.restart(None)
            finally:
                await self.sleep(1)
                await self.do(f"release {name}")

        await shape(item, "ab")

    with ManualRun(script) as run:
        run.finish("a")
        assert released(finish(run)) == "ab"
        assert run.replay.ending.is_restart
