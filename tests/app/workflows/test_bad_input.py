"""Each mistake gives a clear error, or a stuck run that names the line. None loses a run or repeats a recorded step."""

import asyncio
import contextlib
import dataclasses
import time
import uuid

import pytest

import quorate.aio
import quorate.app as q
from app.support.apps import poison_step_app
from app.support.apps.scripted_workflow_app import DAY, Payment, World, in_world
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from app.support.paths import APPS
from cli.running import Command
from quorate import CallFailed, ConfigError, InvalidArgument, LimitExceeded, Overloaded, QuorateError, Unreachable
from quorate.app.health import checks
from quorate.app.workflows.machine import requests
from quorate.app.workflows.replay import replay
from quorate.testing import run_app

LARGE = bytes(5 << 20)


async def wait_for_go(self, input):
    return await self.go.wait()


# Values


@in_world
async def test_input_or_signal_that_cannot_be_stored_is_refused(world):
    with pytest.raises(InvalidArgument, match="cannot be encoded"):
        await world.start(wait_for_go, input=object())
    with pytest.raises(CallFailed, match=r"the input of Flow 'run' has 5,242,\d+ bytes.*store the data elsewhere"):
        await world.start(wait_for_go, input=LARGE)
    with pytest.raises(LimitExceeded):
        await world.start(wait_for_go, input=LARGE * 2)
    run, flow = await world.start(wait_for_go), world.Flow
    with pytest.raises(InvalidArgument, match="the signal go of Flow cannot be encoded"):
        await run.signal(flow.go, object())
    with pytest.raises(InvalidArgument, match="the signal paid of Flow does not fit Payment"):
        await run.signal(flow.paid, 5)
    with pytest.raises(CallFailed, match=r"the signal go of Flow 'run' has 5,242,\d+ bytes"):
        await run.signal(flow.go, LARGE)
    with pytest.raises(InvalidArgument, match=r"expected one of its class, which has Flow\.go, Flow\.paid"):
        await run.signal("go", 5)
    await run.signal(flow.go, LARGE[:950_000])
    assert await run.result(timeout=PATIENCE) == LARGE[:950_000]


@in_world
async def test_invalid_ids_are_refused(world):
    for id in ("", "x" * 257, 5):
        with pytest.raises(InvalidArgument):
            world.Flow.at(id)

    async def script(self, input):
        return await world.Stock.at("k" * 1000).add(1)

    assert await (await world.run(script, "/:é" * 64)).result() == 1


@pytest.mark.parametrize(("value", "reason"), [(object(), "cannot be"), (LARGE, "store the data elsewhere")], ids="ab")
@in_world
async def test_result_that_cannot_be_stored_leaves_the_run_stuck(world, value, reason):
    async def returns_value(self, input=None):
        return value

    async def script(self, input):
        await self.do("a")
        return await self.evaluate("value")

    world.scripts["value"] = returns_value
    runs = [await world.run(script, "of a step"), await world.run(returns_value, "of the run")]
    for run in runs:
        await world.assert_stuck(run, reason)
        assert (await run.status()).line
    value = "mended"
    for run in runs:
        await world.control.resume("Flow", run.id)
        assert await run.result(timeout=PATIENCE) == "mended"
    assert world.log == ["a"]


@in_world
async def test_arguments_that_do_not_fit_leave_the_run_stuck(world):
    async def unencodable(self, input):
        await self.do("a", object())  # here

    async def wrong_type(self, input):
        with contextlib.suppress(Exception):
            await world.Stock.at("x").add("one")  # here

    await world.assert_stuck(await world.start(unencodable, "a"), "cannot be encoded")
    await world.assert_stuck(await world.start(wrong_type, "b"), "amount: Expected `int`")
    assert not world.log


# Bounds


@in_world
async def test_too_many_steps_leave_the_run_stuck(world, monkeypatch):
    async def script(self, input):
        while True:
            with contextlib.suppress(Exception):
                await self.do("a")  # here

    monkeypatch.setattr(replay.Replay, "steps_max", 20)
    await world.assert_stuck(await world.start(script), "at most 20 steps: call self.restart()")
    assert len(world.log) == 20


@in_world
async def test_too_many_unread_signals_are_refused(world, monkeypatch):
    monkeypatch.setattr(requests, "UNREAD_SIGNALS_MAX", 3)
    run = await world.start(lambda self, input: self.paid.wait())
    for number in range(3):
        await run.signal(world.Flow.go, number)
    with pytest.raises(Overloaded, match="has 3 unread signals"):
        await run.signal(world.Flow.go, 3)
    await run.signal(world.Flow.paid, Payment("the run waits for this one"))
    await run.result(timeout=PATIENCE)


# Code in the wrong place


@in_world
async def test_step_outside_a_run_raises(world):
    flow = world.Flow()
    for action in (lambda: flow.do("a"), lambda: flow.sleep(1), flow.go.wait, lambda: flow.patched("a")):
        with pytest.raises(ConfigError, match=r"works only inside run\(\)"):
            action()
    with pytest.raises(ConfigError, match="only inside a method that is marked"):
        q.step_id()


@in_world
async def test_step_inside_a_step_leaves_the_run_stuck(world):
    async def outer(self):
        await self.do("a")  # here

    world.scripts["outer"] = outer
    run = await world.start(lambda self, input: self.evaluate("outer"))
    await world.assert_stuck(run, "the step do() is used inside the step evaluate()")
    assert not world.log


@in_world
async def test_plain_calls_work_inside_a_step_and_not_in_run(world):
    outside = world.Stock.at("x")

    async def uses_state(self, input):
        await self.state.put(1)  # here

    async def calls(self, input):
        await world.Stock.at("x").plain()  # here

    async def uses_outer_reference(self, input):
        await outside.add(1)  # here

    async def broadcasts(self, input):
        await world.app.broadcast("news", 1)  # here

    async def undoes_with_function(self, input):
        self.on_failure(print)  # here

    async def passes_reference(self, input):
        self.stock = world.Stock.at("x")
        return await self.evaluate("call")

    for script, reason in {
        uses_state: "a workflow has no self.state",
        calls: "Stock.plain() is a plain call",
        uses_outer_reference: "a reference that was made outside",
        broadcasts: "a broadcast",
        undoes_with_function: "pass a @q.step or an idempotent method",
    }.items():
        await world.assert_stuck(await world.start(script, script.__name__), reason)
    assert await outside.total() == 0
    world.scripts["call"] = lambda self: self.stock.plain()
    assert await (await world.run(passes_reference)).result() == 1


@in_world
async def test_foreign_awaits_are_refused_with_advice(world, monkeypatch):
    monkeypatch.setattr("quorate.app.core._core.CALLBACKS_MAX", 1000)
    foreign = asyncio.get_running_loop().create_future()

    async def uses_thread(self, input):
        await asyncio.to_thread(world.log.append, "thread")  # here

    async def waits_for_event(self, input):
        await asyncio.Event().wait()  # here

    async def awaits_future(self, input):
        await foreign  # here

    async def polls(self, input):
        while True:
            await asyncio.sleep(0)  # here

    async def exits(self, input):
        raise SystemExit(1)  # here

    for script, reason in {
        uses_thread: "move that into a @q.step",
        waits_for_event: "waits for something that is not a step",
        awaits_future: "move that into a @q.step",
        polls: "keeps yielding without a step",
        exits: "raised SystemExit",
    }.items():
        await world.assert_stuck(await world.start(script, script.__name__), reason)
    assert not world.log


@pytest.mark.parametrize("changing", [uuid.uuid4, time.time_ns])
@in_world
async def test_arguments_that_differ_in_a_replay_leave_the_run_stuck(world, changing):
    async def script(self, input):
        await self.do("a", changing())  # here
        await self.go.wait()
        await self.do("b")

    run = await world.run(script)
    await run.signal(world.Flow.go, None)
    await world.assert_stuck(run, "do has different arguments than when it first ran")
    assert world.log == ["a"]


@in_world
async def test_open_call_whose_arguments_differ_does_not_run_twice(world):
    amounts = iter((1, 2))

    async def script(self, input):
        await world.Stock.at("x").add(next(amounts), "gate")  # here

    run = await world.start(script)
    await world.gates["gate"].reached()
    await world.rig.crash(run)
    world.gates["gate"].open()
    await world.assert_stuck(run, "has different arguments")
    assert await world.Stock.at("x").total() == 1


# Swallowing


@in_world
async def test_swallowed_cancel_is_shown_with_its_line(world, caplog):
    async def script(self, input):
        while True:
            with contextlib.suppress(q.Canceled):
                return await self.go.wait()

    run = await world.run(script)
    await run.cancel()
    await world.rig.settle()
    status = await run.status()
    assert (status.status, status.is_canceling) == ("running", True)
    assert status.line == f"test_bad_input.py:{script.__code__.co_firstlineno + 3}"
    assert f"{status.line}: run() has caught q.Canceled and waits again" in caplog.text
    with pytest.raises(QuorateError, match=r"has caught q\.Canceled"):
        await run.result(timeout=0)


@in_world
async def test_code_that_swallows_its_unloading_has_no_effect(world, caplog):
    async def once(self, input):
        with contextlib.suppress(BaseException):
            await self.go.wait()
        return await self.do("a")

    async def forever(self, input):
        while True:
            with contextlib.suppress(BaseException):
                await self.go.wait()  # here

    run = await world.run(once, "once")
    assert f"test_bad_input.py:{once.__code__.co_firstlineno + 3}: run() catches BaseException" in caplog.text
    assert not world.log
    await world.assert_stuck(await world.start(forever), "cannot be unloaded")
    await run.signal(world.Flow.go, None)
    assert await run.result(timeout=PATIENCE) == "A"


@in_world
async def test_task_that_ignores_the_end_of_its_run_leaves_it_stuck(world):
    async def script(self, input):
        async def stubborn():
            while True:
                with contextlib.suppress(asyncio.CancelledError):
                    await self.sleep(DAY)  # here

        task = asyncio.create_task(stubborn())
        await self.do("a")
        return task.done()

    await world.assert_stuck(await world.start(script), "a task keeps waiting after run() has ended")


# Steps that end their worker


@in_world(workers=1)
async def test_step_that_was_running_at_three_deaths_fails_and_others_do_not(world):
    async def waits(self):
        await world.act("gate")

    world.scripts["waits"] = waits
    run = await world.start(lambda self, input: self.evaluate("waits"))
    for deaths in range(1, 4):
        await world.gates["gate"].reached(deaths)
        await world.rig.kill(world.rig.running)
        await world.rig.start_worker()
    with pytest.raises(q.StepFailed, match="its worker died"):
        await run.result(timeout=PATIENCE)


@pytest.mark.slow
@pytest.mark.parametrize("effect", ["exit", "block", "exit in a call"])
def test_step_that_ends_real_workers_fails_and_spares_other_runs(url, effect):
    async def main():
        async with quorate.aio.connect(url) as client, poison_step_app.app.connect(client):
            others = [poison_step_app.Risky.at(f"other {number}", timeout=PATIENCE) for number in range(4)]
            for other in others:
                await other.start(("wait", url))
            await poison_step_app.Risky.at("poison", timeout=PATIENCE).start((effect, url))
            with pytest.raises(q.StepFailed, match="its worker died or lost its slots"):
                await poison_step_app.Risky.at("poison").result(timeout=200)
            await client.put("done", b"")
            await asyncio.gather(*(other.result(timeout=PATIENCE) for other in others))

    options = ["--frozen-seconds=0"] if effect == "block" else []  # by default, a step outlasts its worker's session
    with Command("app", "run", "poison_step_app:app", f"--url={url}", "--workers=2", *options, cwd=APPS) as workers:
        workers.line("worker started")
        asyncio.run(main())


# Declarations


@in_event_loop
async def test_removed_workflow_keeps_its_runs(caplog, monkeypatch):
    monkeypatch.setattr(checks, "PAUSE_SECONDS", 0.01)
    world, without = World(), q.App("flows")
    async with quorate.aio.local() as client, world.app.connect(client):
        async with world.app.run(client):
            await world.start(wait_for_go)
        async with without.run(client):
            await until(lambda: "has a stored component Flow that no worker declares" in caplog.text)
            with pytest.raises(Unreachable, match="no worker of the app flows hosts Flow"):
                await world.Flow.at("run", timeout=0.1).status()
        async with world.app.run(client):
            await world.Flow.at("run", timeout=PATIENCE).signal(world.Flow.go, 5)
            assert await world.Flow.at("run").result(timeout=PATIENCE) == 5


@pytest.mark.parametrize("name", ["start", "sleep", "result", "signal", "at", "id", "state", "on_failure"])
def test_step_may_not_have_a_name_that_workflows_use(name):
    class Flow(q.Workflow[None, None]):
        async def run(self, input: None) -> None: ...

    setattr(Flow, name, q.step(lambda self: None))
    with pytest.raises(ConfigError, match=rf"Flow\.{name} cannot be a step"):
        q.App("names").workflow(Flow)


def test_signal_may_not_have_a_name_that_workflows_use():
    class Flow(q.Workflow[None, None]):
        restart = q.Signal()

        async def run(self) -> None: ...

    with pytest.raises(ConfigError, match=r"Flow\.restart cannot be a signal"):
        q.App("names").workflow(Flow)


def test_invalid_declarations_are_refused():
    class Untyped(q.Workflow):
        async def run(self, input): ...

    class Plain(q.Workflow[int, int]):
        def run(self, input): ...

    class Called(q.Workflow[int, int]):
        async def run(self, input): ...

        @q.call
        async def poke(self) -> None: ...

    for cls, text in {
        Untyped: "does not name its types",
        Plain: "async def run",
        Called: "use @q.step",
        int: "derive",
    }.items():
        with pytest.raises(ConfigError, match=text):
            q.App("invalid").workflow(cls)
    with pytest.raises(ConfigError, match="does not belong to an app"):
        Plain.at("a")
    for options in ({"retry": 3}, {"concurrency": 0}):
        with pytest.raises(ConfigError, match="invalid"):
            q.step(**options)


@dataclasses.dataclass
class Cart:
    cents: int


class Provider:
    def charge(self, cents):
        return cents


@in_event_loop
async def test_workflow_has_typed_values_and_resources():
    app = q.App("typed")

    @app.workflow(name="Checkout", slots=1)
    class Renamed(q.Workflow[Cart, Cart]):
        provider: Provider

        async def run(self, cart: Cart) -> Cart:
            return await self.charge(cart, fee=1)

        @q.step
        def charge(self, cart: Cart, *, fee: int = 0) -> Cart:
            return Cart(self.provider.charge(cart.cents + fee))

    with pytest.raises(ConfigError, match=r"Renamed\.provider needs a Provider"):
        async with run_app(app):
            pass
    async with run_app(app, provide=[Provider()]):
        with pytest.raises(InvalidArgument, match="Expected `Cart`"):
            await Renamed.at("a").start(5)
        await Renamed.at("a").start(Cart(5))
        assert await Renamed.at("a").result(timeout=PATIENCE) == Cart(6)
        assert (await Renamed.at("a").status()).workflow == "Checkout"
