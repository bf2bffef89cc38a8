"""A step decides about its retry, and the errors of requests say what is wrong with the run."""

import asyncio
import contextlib

import pytest

import quorate.app as q
from app.support.apps.scripted_workflow_app import Payment, in_world
from app.support.fault_rig import PATIENCE
from quorate import ConfigError, InvalidArgument
from quorate.app.model.clock import Clock
from quorate.errors import NoSuchRun, RunEnded


@in_world
async def test_retry_after_pauses_without_counting_an_attempt(world):
    async def step(self):
        seen.append((q.attempt(), (q.now() - began).total_seconds()))
        if len(seen) in (1, 3, 4, 5):
            raise q.RetryAfter(100)
        return {6: "done"}[len(seen)]

    seen, began, world.scripts["step"] = [], q.now(), step
    run = await world.run(lambda self, input: self.retried("step"))
    await world.rig.clock.advance(1000)
    assert await run.result(timeout=PATIENCE) == "done"
    assert seen == [(1, 0), (1, 100), (2, 110), (2, 210), (2, 310), (2, 410)]


@pytest.mark.parametrize("is_compensation", [False, True])
@in_world
async def test_give_up_makes_an_attempt_the_last_or_a_compensation_stuck(world, is_compensation):
    async def step(self):
        world.log.append("attempt")
        raise q.GiveUp("the account is closed")

    async def script(self, input):
        if is_compensation:
            self.on_failure(self.retried, "step")
        await (self.do("decline") if is_compensation else self.retried("step"))

    world.scripts["step"] = step
    run = await world.run(script)
    await world.rig.clock.advance(1000)
    status = await run.status()
    assert (status.status, world.log.count("attempt")) == ("stuck" if is_compensation else "failed", 1)
    assert "GiveUp: the account is closed" in status.reason


@in_world
async def test_exhausted_step_may_leave_its_run_stuck_and_gets_fresh_attempts(world):
    async def script(self, input):
        self.on_failure(self.do, "undo")
        return await self.insist("step")  # here

    world.scripts["step"], world.failures["flaky"] = lambda self: world.act("flaky"), 3
    run = await world.run(script)
    await world.rig.clock.advance(1000)
    await world.assert_stuck(run, "insist failed after 2 attempts: ConnectionError")
    await run.resume()
    await world.rig.clock.advance(1000)
    assert await run.result(timeout=PATIENCE) == "FLAKY"
    assert (world.log, len(set(world.ids))) == (["flaky"] * 4, 1)


def test_pauses_are_shortened_by_up_to_a_fifth():
    pauses = [q.Retry(pause=10).pause_after(2, Clock()) for _ in range(500)]
    assert 16 <= min(pauses) < 17 < 19 < max(pauses) <= 20


def test_bad_decisions_are_refused():
    with pytest.raises(ConfigError, match="invalid on_exhausted='wait'"):
        q.step(on_exhausted="wait")
    with pytest.raises(InvalidArgument, match="invalid duration='5'"):
        q.RetryAfter("5")
    with pytest.raises(ConfigError, match=r"q\.attempt\(\) works only inside"):
        q.attempt()


@in_world
async def test_signal_for_a_run_that_is_gone_raises_and_as_a_message_is_dropped(world):
    with pytest.raises(NoSuchRun):
        await world.Flow.at("run").signal(world.Flow.paid, Payment("early"))
    run = await world.run(lambda self, input: self.do("only"))
    with pytest.raises(RunEnded):
        await run.signal(world.Flow.paid, Payment("late"))
    await world.Stock.at("x").order("run")
    await world.rig.settle()
    problems = world.rig.running.host.environment.problems
    assert ([count.action for count in problems._counts.values()], problems.is_empty) == (["signal() dropped"], True)


def test_step_may_have_a_name_that_the_handle_has_gained():
    app = q.App("names")

    @app.workflow
    class Media(q.Workflow[None, None]):
        async def run(self, input: None) -> None:
            await self.resume()

        @q.step
        async def resume(self) -> None: ...

    assert list(app.definitions) == ["Media"]


@in_world
async def test_unknown_method_of_a_run_lists_only_the_public_ones(world):
    with pytest.raises(AttributeError, match=r"'do': use start, execute, signal, .*, status, events or result$"):
        world.Flow.at("run").do  # noqa: B018


@in_world
async def test_last_attempt_that_fails_after_a_cancel_does_not_make_the_run_stuck(world):
    async def fail_when_interrupted(self):
        if q.attempt() == 2:
            with contextlib.suppress(asyncio.CancelledError):
                await world.act("gate")
        raise ConnectionError("the connection was closed")

    world.scripts["step"] = fail_when_interrupted
    run = await world.run(lambda self, input: self.insist("step"))
    advancing = asyncio.ensure_future(world.rig.clock.advance(10))
    await world.gates["gate"].reached()
    await run.cancel()
    await advancing
    await world.rig.settle()
    assert await world.status_of(run) == "canceled"
