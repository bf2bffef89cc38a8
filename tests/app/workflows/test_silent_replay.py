"""What the code of a run sees and shows: its log, its decimal context, its trace, and the reports of its bugs."""

import asyncio
import decimal
import gc
import logging
import sys

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

import quorate.app as q
from app.support.apps.scripted_workflow_app import Declined, World, in_world, running
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE
from app.support.manual_run import ManualRun

log = q.logger("tests.orders")


@in_world
async def test_each_line_is_logged_once_with_the_id_of_its_run(world, caplog):
    async def script(self, input):
        log.warning("begins")
        try:
            for number in range(10):
                await self.sleep(60)
                log.warning("slept %d", number)
                counted.extend([] if q.is_replaying() else [number])
            await self.evaluate("step")
        finally:
            log.warning("ends")

    async def step(self):
        log.warning("in a step: %s", q.is_replaying())

    counted, world.scripts["step"] = [], step
    run = await world.run(script, "5%")
    await world.rig.clock.advance(600)
    await run.result(timeout=PATIENCE)
    log.warning("outside")
    lines = ["begins", *(f"slept {number}" for number in range(10)), "in a step: False", "ends"]
    assert caplog.messages == [*(f"Flow '5%': {line}" for line in lines), "outside"]
    assert [(record.workflow, record.run_id) for record in caplog.records] == [("Flow", "5%")] * 13 + [("", "")]
    assert (counted, log) == (list(range(10)), logging.getLogger("tests.orders"))


@in_event_loop
async def test_line_that_a_crash_may_have_lost_is_logged_again(caplog):
    async def script(self):
        for name in "abc":
            log.warning(name)
            await self.do(name)

    def logged_by_replay(**options):
        caplog.clear()
        run.reload(**options)
        return [message[-1] for message in caplog.messages]

    with ManualRun(script) as run:
        assert logged_by_replay() == ["a"]
        run.finish("a")
        run.finish("b")
        assert (logged_by_replay(), logged_by_replay(seen=sys.maxsize)) == (["c"], [])
        run.rest()
        assert logged_by_replay() == []


@in_event_loop
async def test_run_rounds_as_a_step_does():
    async def rounded(self):
        return str(decimal.Decimal("2.665").quantize(decimal.Decimal("0.01")))

    async def script(self, input):
        first = await rounded(self)
        await self.sleep(60)
        return [first, await self.evaluate("rounded")]

    with decimal.localcontext() as context:
        context.rounding = decimal.ROUND_HALF_UP
        async with running(World()) as world:
            world.scripts["rounded"] = rounded
            run = await world.run(script)
            await world.rig.clock.advance(60)
            assert await run.result(timeout=PATIENCE) == ["2.67", "2.67"]


@in_event_loop
async def test_run_sees_its_trace():
    async def script(self, input):
        await self.sleep(60)
        return str(trace.get_current_span().get_span_context().trace_id)

    world, provider = World(), TracerProvider()
    world.app.enable_tracing(provider)
    async with running(world):
        with provider.get_tracer("test").start_as_current_span("request") as span:
            run = await world.run(script)
        await world.rig.clock.advance(60)
        assert await run.result(timeout=PATIENCE) == str(span.get_span_context().trace_id)


# Errors


class Errors(ExceptionGroup):
    pass


class NotAnExceptionGroup(Exception):
    exceptions = (Declined(402),)


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (Errors("all", [Declined(402), Errors("inner", [q.WaitTimeout("late")])]), None),
        (Errors("some", [Declined(402), Errors("inner", [KeyError("price")])]), "KeyError: 'price'"),
        (NotAnExceptionGroup("fake"), "NotAnExceptionGroup: fake"),
        (RuntimeError("different totals after the loop"), "RuntimeError: different totals after the loop"),
    ],
)
@in_event_loop
async def test_error_is_recognized_by_its_class(error, reason):
    async def script(self):
        self.on_failure(self.do, "undo")
        raise error

    with ManualRun(script) as run:
        if reason is None:
            assert (run.finish_all(), run.outcome) == (["undo"], "declared")
        else:
            assert run.replay.fault.reason == f"run() raised {reason}"


@in_event_loop
async def test_lock_of_the_worker_is_recognized_by_the_origin_of_its_error():
    event = asyncio.Event()
    event._get_loop()
    with ManualRun(lambda self: event.wait()) as run:
        assert "move that into a @q.step" in run.replay.fault.reason


@in_event_loop
async def test_bug_in_a_task_that_nothing_awaits_is_logged_once_when_it_happens(caplog):
    async def script(self):
        async def broken():
            raise KeyError(await self.do("a"))

        task, declined = asyncio.create_task(broken()), asyncio.create_task(self.hurry("b"))
        await self.go.wait()
        await asyncio.gather(task, declined)

    gc.collect()  # the garbage of earlier tests may log too
    caplog.clear()
    with ManualRun(script) as run:
        run.finish("a")
        [message] = caplog.messages
        assert f"test_silent_replay.py:{script.__code__.co_firstlineno + 2}: a task that nothing has awaited" in message
        run.rest()
        run.reload()
        gc.collect()
        assert (run.outcome, len(caplog.messages)) == ("running", 1)
        run.signal()
        assert run.replay.fault.reason == "run() raised KeyError: 'A'"


@in_event_loop
async def test_bug_in_a_task_that_is_awaited_is_not_logged(caplog):
    async def script(self):
        async def broken():
            raise KeyError(await self.do("a"))

        with pytest.raises(KeyError):
            await asyncio.create_task(broken())

    with ManualRun(script) as run:
        run.finish("a")
        assert (run.outcome, caplog.messages) == (None, [])
