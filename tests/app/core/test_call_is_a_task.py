"""Code in a call, a message, a step or a job observes the same as in a plain task, whatever it does with its task."""

import asyncio
import gc
import os
import random
import time
import warnings

import anyio
import pytest
import sentry_sdk
from sentry_sdk.integrations.asyncio import AsyncioIntegration
from sentry_sdk.transport import Transport

import quorate.app as q
from app.support.fault_rig import PATIENCE, Counter, rigged, until
from app.support.task_programs import Execution, factory_mark, generate
from quorate import CallFailed

pytestmark = pytest.mark.portable

PROGRAMS = int(os.environ.get("TASK_PROGRAMS", "120"))


def wrapping_factory(former):
    async def run(coroutine):
        factory_mark.set(["own"])
        return await coroutine

    def create(loop, coroutine, **options):
        wrapper = run(coroutine)
        task = asyncio.Task(wrapper, loop=loop, **options) if former is None else former(loop, wrapper, **options)
        task.add_done_callback(lambda _: coroutine.close())
        return task

    return create


FACTORIES = {"none": lambda former: former, "wrapping": wrapping_factory}
FACTORIES["eager"] = lambda former: asyncio.eager_task_factory
FACTORIES["wrapping eager"] = lambda former: wrapping_factory(asyncio.eager_task_factory)


def install(factory):
    loop = asyncio.get_running_loop()
    loop.set_task_factory(FACTORIES[factory](loop.get_task_factory()))


async def trace_of(executions, program, start):
    executions.append(execution := Execution(program))
    await start(len(executions) - 1)
    await asyncio.wait_for(execution.ended.wait(), PATIENCE)
    return execution.trace


@pytest.mark.parametrize(
    ("factory", "is_late"), [("none", False), ("wrapping", True), *((name, False) for name in list(FACTORIES)[1:])]
)
@rigged
async def test_generated_programs_have_the_trace_of_a_plain_task(rig, factory, is_late):
    executions = []

    @rig.app.sharded(slots=1)
    class Host(q.Component[str]):
        @q.call
        async def call(self, number: int) -> None:
            await executions[number].run()

        @q.call(idempotent=True)
        async def receive(self, number: int) -> None:
            await executions[number].run()

        @q.call(idempotent=True)
        async def pass_on(self, number: int) -> None:
            await self.send(Host.at("receiver").receive, number)

        @q.read
        async def nothing(self) -> None: ...

    @rig.app.workflow()
    class Flow(q.Workflow[int, None]):
        async def run(self, number: int) -> None:
            await self.work(number)

        @q.step
        async def work(self, number: int) -> None:
            await executions[number].run()

    @rig.app.every(86_400, overlap="allow")
    async def job() -> None:
        if executions and not executions[-1].trace:
            await executions[-1].run()

    async def call_after_another(number):  # the spare task is idle then, and otherwise it is new
        await Host.at("a", timeout=PATIENCE).nothing()
        await Host.at("a", timeout=PATIENCE).call(number)

    programs = [generate(random.Random(seed)) for seed in range(PROGRAMS)]
    install(factory)  # before Quorate has touched the loop
    expected = [await trace_of(executions, one, lambda n: asyncio.create_task(executions[n].run())) for one in programs]
    if is_late:
        asyncio.get_running_loop().set_task_factory(None)
    await rig.start()
    if is_late:
        install(factory)
    places = {
        "call": lambda number: Host.at("a", timeout=PATIENCE).call(number),
        "call after another": call_after_another,
        "message": lambda number: Host.at("a", timeout=PATIENCE).pass_on(number),
        "step": lambda number: Flow.at(str(number), timeout=PATIENCE).start(number),
        "job": lambda number: rig.app.trigger("job"),
    }
    for place, start in places.items():
        for seed, program in enumerate(programs):
            assert await trace_of(executions, program, start) == expected[seed], f"{place}, seed {seed}: {program}"


@rigged
async def test_anyio_timeout_that_expires_while_a_neighbor_blocks_is_a_timeout(rig):
    @rig.app.sharded(slots=1)
    class Cell(q.Component[str]):
        @q.call
        async def work(self) -> str:
            if self.key == "neighbor":
                time.sleep(0.03)
                return "blocked"
            try:
                with anyio.fail_after(0.02):
                    await asyncio.Event().wait()
            except TimeoutError:
                return "timed out"

    await rig.start()
    for _ in range(6):
        calls = [Cell.at(key, timeout=PATIENCE).work() for key in ("a", "b", "c", "neighbor")]
        assert await asyncio.gather(*calls) == ["timed out"] * 3 + ["blocked"]


@rigged
async def test_anyio_timeout_around_a_plain_method_is_a_timeout(rig):
    scopes = []

    @rig.app.middleware
    async def limit(call, proceed):
        with anyio.CancelScope() as scope:
            scopes.append((asyncio.get_running_loop(), scope))
            return await proceed()
        return "timed out"

    @rig.app.sharded(slots=1)
    class Cell(q.Component[str]):
        @q.call
        def work(self) -> str:
            loop, scope = scopes[0]
            loop.call_soon_threadsafe(scope.cancel)
            q.wait(asyncio.sleep(0.01))
            return "done"

    await rig.start()
    assert await Cell.at("a", timeout=PATIENCE).work() == "timed out"


@pytest.fixture
def careless_factory():
    """Sentry's factory, like most, does not close the coroutine of a task that is canceled before its start."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        yield
        gc.collect()


class Reports(Transport):
    def __init__(self):
        super().__init__()
        self.users = []

    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            self.users.append(event.get("user", {}).get("id"))


@pytest.mark.usefixtures("careless_factory")
@pytest.mark.parametrize("is_late", [False, True])
@rigged
async def test_error_report_never_names_the_user_of_another_call(rig, is_late):
    def start_sentry():
        sentry_sdk.init(dsn="", transport=reports, default_integrations=False, integrations=[AsyncioIntegration()])
        AsyncioIntegration.setup_once()  # Sentry does that for only one event loop in a process

    async def report(user):
        if user:
            sentry_sdk.set_user({"id": user})
        await asyncio.create_task(asyncio.sleep(0))
        sentry_sdk.capture_exception(KeyError(user))

    @rig.app.sharded(slots=1)
    class Cell(q.Component[str]):
        async def on_activate(self) -> None:
            await report("hook")

        @q.call
        async def work(self, user: str) -> None:
            await report(user)

    reports = Reports()
    try:
        if not is_late:
            start_sentry()
        await rig.start()
        if is_late:
            start_sentry()
        for user in "anna", "", "ben", "":
            await Cell.at("a", timeout=PATIENCE).work(user)
    finally:
        sentry_sdk.get_global_scope().set_client(None)
    assert reports.users == ["hook", "anna", None, "ben", None]


@pytest.mark.usefixtures("careless_factory")
@pytest.mark.parametrize("trouble", ["cancel", "raise", "wrapper raises"])
@rigged
async def test_key_goes_on_if_a_task_from_the_factory_never_starts(rig, trouble):
    async def wrap(coroutine, has_trouble):
        if has_trouble:
            raise KeyError("wrapper")
        return await coroutine

    def create(loop, coroutine, **options):
        has_trouble = getattr(coroutine, "__qualname__", "") == "Cart.add" and bool(troubles) and troubles.pop()
        if has_trouble and trouble == "raise":
            raise KeyError("factory")
        task = asyncio.Task(wrap(coroutine, has_trouble), loop=loop, **options)
        if has_trouble and trouble == "cancel":
            task.cancel()
        return task

    Cart, troubles = rig.app.sharded(slots=1)(type("Cart", (Counter,), {})), [True]
    await rig.start()
    asyncio.get_running_loop().set_task_factory(create)
    with pytest.raises(CallFailed, match="CancelledError" if trouble == "cancel" else "KeyError"):
        await Cart.at("a").add(1)
    assert await asyncio.gather(*(Cart.at("a").add(1) for _ in range(20))) == list(range(1, 21))
    asyncio.get_running_loop().set_task_factory(None)


@pytest.mark.parametrize("factory", FACTORIES)
@rigged
async def test_limits_and_exits_are_handled_with_any_factory(rig, factory):
    async def leave():
        raise SystemExit(1)

    @rig.app.sharded(slots=1)
    class Cell(q.Component[str]):
        @q.call
        async def exit_in_tasks(self) -> None:
            async with anyio.create_task_group() as group:
                group.start_soon(leave)
            await asyncio.create_task(leave())

        @q.cast(timeout=0.01)
        async def hang(self) -> None:
            try:
                await asyncio.Event().wait()
            finally:
                interrupted.append(self.key)

    interrupted = []
    install(factory)
    await rig.start()
    await Cell.at("a").hang()
    with pytest.raises(CallFailed):
        await Cell.at("a", timeout=PATIENCE).exit_in_tasks()
    await until(lambda: interrupted, ["a"])
