"""What is repeated days later takes effect once, and what only looks like a repetition is not dropped."""

import contextlib
import types
from datetime import UTC, datetime

import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE
from quorate import CallFailed, NoSuchRun
from quorate.testing import run_app

pytestmark = [pytest.mark.portable, pytest.mark.own_store]

DAY = 86_400


@contextlib.asynccontextmanager
async def shop(on_exhausted="fail", **task_options):
    app, world = q.App("shop"), types.SimpleNamespace(shipped=[], booked=[], is_broken=False)

    def fail_if_broken():
        if world.is_broken:
            raise OSError("out of order")

    @app.task(**task_options)
    async def ship(item: str) -> None:
        world.shipped.append(item)

    @app.sharded(slots=1)
    class Desk(q.Component[str]):
        @q.call(idempotent=True)
        async def book(self, item: str) -> None:
            world.booked.append(item)

        @q.call(idempotent=True)
        async def order(self, how: str, item: str) -> None:
            if how == "send":
                await self.send(ship.at().start, item)
            else:
                await ship.start(item)
            fail_if_broken()

        @q.call
        async def post(self, item: str) -> None:
            await self.send(Desk.at("receiver").receive, item)

        @q.call(idempotent=True, retry=q.Retry(attempts=None, pause=DAY))
        async def receive(self, item: str) -> None:
            await Desk.at("books").book(item)
            fail_if_broken()

    @app.workflow(slots=1)
    class Invoice(q.Workflow[int, int]):
        paid = q.Signal(int)

        async def run(self, total: int) -> int:
            while (cents := await self.paid.wait()) > 0:
                total += cents
            return self.restart(total) if cents < 0 else total

    @app.workflow(slots=1, failed_retention=30 * DAY)
    class Order(q.Workflow[str, None]):
        async def run(self, how: str) -> None:
            await self.place(how)

        @q.step(retry=q.Retry(attempts=1), on_exhausted=on_exhausted)
        async def place(self, how: str) -> None:
            await getattr(task := ship.at(), how)("vase")
            world.task_id = task.id
            await Desk.at("books", idempotency_key=q.step_id()).book("vase")
            fail_if_broken()

    world.app, world.ship, world.Desk, world.Invoice, world.Order = app, ship, Desk, Invoice, Order
    async with run_app(app) as world.rig:
        yield world


async def exists(run):
    try:
        return bool(await run.status())
    except NoSuchRun:
        return False


@pytest.mark.parametrize(
    ("days", "restarts", "total"), [(2, False, 5), (90, False, 5), (20, True, 5), (40, True, 10)]
)  # fmt: skip
@in_event_loop
async def test_run_remembers_the_key_of_a_signal(days, restarts, total):
    async with shop() as world:
        await (run := world.Invoice.at("7", timeout=PATIENCE)).start(0)
        await run.signal(world.Invoice.paid, 5, idempotency_key="payment 1")
        await world.rig.clock.advance(2 * DAY)
        if restarts:
            await run.signal(world.Invoice.paid, -1)
        await world.rig.clock.advance((days - 2) * DAY)
        await run.signal(world.Invoice.paid, 5, idempotency_key="payment 1")
        await run.signal(world.Invoice.paid, 0)
        assert await run.result(timeout=PATIENCE) == total


@pytest.mark.parametrize("how", ["start", "send"])
@pytest.mark.parametrize("item", ["vase", "lamp"])
@in_event_loop
async def test_expired_key_starts_a_new_task(how, item):
    async with shop() as world:
        desk = world.Desk.at("a", idempotency_key="order", timeout=PATIENCE)
        for ordered in "vase", item:
            await desk.order(how, ordered)
            await desk.order(how, ordered)
            await world.rig.clock.advance(2 * DAY)
        assert world.shipped == ["vase", item]


@in_event_loop
async def test_retry_of_a_failed_call_starts_no_second_task():
    async with shop() as world:
        desk, world.is_broken = world.Desk.at("a", idempotency_key="order", timeout=PATIENCE), True
        with pytest.raises(CallFailed):
            await desk.order("start", "vase")
        await world.rig.crash(desk)
        world.is_broken = False
        await desk.order("start", "vase")
        await world.rig.settle()
        assert world.shipped == ["vase"]


@pytest.mark.parametrize("how", ["start", "execute", "aenqueue"])
@pytest.mark.parametrize("options", [{"on_exhausted": "stuck"}, {"retention": 0}])
@in_event_loop
async def test_resumed_step_repeats_no_task_and_no_call(how, options):
    async with shop(**options) as world:
        run, world.is_broken = world.Order.at("7", timeout=PATIENCE), True
        await run.start(how)
        await world.rig.clock.advance(10 * DAY)
        world.is_broken = False
        await run.resume()
        await run.result(timeout=PATIENCE)
        await world.rig.settle()
        assert (world.shipped, world.booked) == (["vase"], ["vase"])
        await world.rig.clock.advance(2 * DAY)
        assert not await exists(world.ship.at(world.task_id))


@in_event_loop
async def test_message_that_is_retried_for_days_repeats_no_call():
    async with shop() as world:
        world.is_broken = True
        await world.Desk.at("sender").post("vase")
        await world.rig.clock.advance(4 * DAY)
        world.is_broken = False
        await world.rig.clock.advance(2 * DAY)
        assert world.booked == ["vase"]


@in_event_loop
async def test_retry_of_a_job_starts_no_task_twice():
    app, shipped, attempts = q.App("shop"), [], []

    @app.task
    async def ship(item: str) -> None:
        shipped.append(item)

    @app.cron("0 3 * * *")
    async def restock(run: q.Run) -> None:
        attempts.append(run.attempt)
        for item in ["cup", "cup", "vase"] if run.attempt == 1 else ["vase", "cup", "cup"]:
            await ship.start(item)
        if run.attempt == 1:
            raise OSError("out of order")

    async with run_app(app, start=datetime(2030, 1, 1, tzinfo=UTC)) as rig:
        await rig.clock.advance(2 * DAY)
    assert (attempts, sorted(shipped)) == ([1, 2, 1, 2], ["cup"] * 4 + ["vase"] * 2)
