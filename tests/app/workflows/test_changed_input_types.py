"""Open runs, repeated starts and kept results meet a deployment whose types have gained or lost fields."""

import contextlib
from typing import NamedTuple
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, Gate, until
from quorate import InvalidArgument
from quorate.app.core.records.call_id import CallId
from quorate.app.core.records.head import Result
from quorate.app.core.records.runs import JournalEntry, RunRecord
from quorate.app.workflows.replay.program import STORED_BYTES_MAX
from quorate.testing import run_app


class Order(msgspec.Struct):
    id: str
    cents: int
    note: str = ""


class WithCoupon(Order):
    coupon: str | None = None


class WithoutNote(msgspec.Struct):
    id: str
    cents: int


class Shop:
    """One version of an app. ``surcharge`` stands for code that passes another value than before."""

    def __init__(self, order_type, *, surcharge=0):
        self.app, self.charged = q.App("shop"), []
        shop = self

        @self.app.sharded(slots=1)
        class Ledger(q.Component[str]):
            @q.call(idempotent=True)
            async def book(self, order: order_type) -> int:
                await self.state.put(count := await self.state.get(int, default=0) + 1)
                return count

            @q.call(idempotent=True)
            async def pass_on(self, order: order_type, fails: bool) -> int:
                count = await Ledger.at("inner").book(order)
                if fails:
                    raise ValueError("after the nested call")
                return count

        @self.app.workflow(slots=1)
        class Child(q.Workflow[order_type, order_type]):
            async def run(self, order):
                return order

        @self.app.workflow(slots=1)
        class Checkout(q.Workflow[order_type, int]):
            changed = q.Signal(order_type)
            go = q.Signal()

            async def run(self, order):
                order.cents += surcharge
                charged = await self.charge(order)
                await Ledger.at("run").book(charged)
                await Child.at(self.id).start(order)
                returned, changed = await Child.at(self.id).result(), await self.changed.wait()
                await self.go.wait()
                return returned.cents + changed.cents

            @q.step
            async def charge(self, order: order_type) -> order_type:
                shop.charged.append(order)
                return order

        self.Ledger, self.Child, self.Checkout = Ledger, Child, Checkout
        self.program = Checkout.__quorate__.cls.__quorate_program__
        self.run = lambda: Checkout.at("a", timeout=PATIENCE)


async def wait_for_go(run):
    async def is_waiting():
        return any("go" in str(wait) for wait in (await run.status()).waits)

    await until(is_waiting)


@contextlib.asynccontextmanager
async def deployed(order, new):
    """Run the first version until its run waits, and then ``new``."""
    old = Shop(Order)
    async with quorate.aio.local() as client:
        async with old.app.run(client):
            await old.run().start(order)
            await old.run().signal(old.Checkout.changed, order)
            await wait_for_go(old.run())
            await old.Ledger.at("key", timeout=PATIENCE, idempotency_key="once").book(order)
            with pytest.raises(quorate.CallFailed):
                await old.Ledger.at("outer", timeout=PATIENCE, idempotency_key="once").pass_on(order, True)
        async with new.app.run(client):
            yield


@pytest.mark.parametrize("id", ["a", "a" * 3000], ids=["short", "long"])
@pytest.mark.parametrize("order_type", [WithCoupon, WithoutNote])
@in_event_loop
async def test_run_and_kept_results_survive_a_change_of_their_type(order_type, id):
    new, first = Shop(order_type), Order(id, 5, "by noon")
    same, other = (msgspec.convert(one, order_type, from_attributes=True) for one in (first, Order(id, 6, "by noon")))
    async with deployed(first, new):
        await new.run().start(same)
        with pytest.raises(InvalidArgument, match="another input"):
            await new.run().start(other)
        await new.run().signal(new.Checkout.go, None)
        assert (await new.run().result(timeout=PATIENCE), new.charged) == (10, [])
        keyed, outer = (new.Ledger.at(key, timeout=PATIENCE, idempotency_key="once") for key in ("key", "outer"))
        assert await keyed.book(same) == 1
        with pytest.raises(InvalidArgument, match=r"other arguments \(order\.cents differs\)"):
            await keyed.book(other)
        with pytest.raises(quorate.CallFailed, match=r"nested call .* \(order\.cents differs\)"):
            await outer.pass_on(other, False)
        assert await outer.pass_on(same, False) == 1


@pytest.mark.parametrize("size", [STORED_BYTES_MAX, STORED_BYTES_MAX + 1])
@in_event_loop
async def test_step_may_lose_a_field_on_either_side_of_the_limit_for_stored_arguments(size):
    order, new = Order("a" * 300, 5), Shop(WithoutNote)
    order.id += "a" * (size - len(msgspec.msgpack.encode([order])))
    async with deployed(order, new):
        await new.run().signal(new.Checkout.go, None)
        assert await new.run().result(timeout=PATIENCE) == 10


@pytest.mark.parametrize("id", ["a", "a" * 3000], ids=["short", "long"])
@in_event_loop
async def test_real_difference_beside_a_new_field_leaves_the_run_stuck(id):
    new = Shop(WithCoupon, surcharge=4711)

    async def status():
        return (await new.run().status()).status

    async with deployed(Order(id, 5), new):
        await new.run().signal(new.Checkout.go, None)
        await until(status, "stuck")
        reason = (await new.run().status()).reason
    assert "(order.cents differs)" in reason
    assert "4716" not in reason


# Quorate 0.3 computed these for Order("a", 5).
STEP_DIGEST = bytes.fromhex("7a3f3d752ef65bed")
INPUT_DIGEST = bytes.fromhex("4480040f98d291ba")
CALL_DIGEST = bytes.fromhex("34c4cdfdc9585a4e")
ARGUMENTS = bytes.fromhex("9183a26964a161a563656e747305a46e6f7465a0")


def test_digests_are_those_of_quorate_0_3():
    shop = Shop(Order)
    book = shop.Ledger.__quorate__.methods["book"]
    assert shop.program.describe(book, (Order("a", 5),), {})[0] == STEP_DIGEST
    assert shop.program.describe_input(Order("a", 5))[0] == INPUT_DIGEST
    assert book.digests.digest((Order("a", 5),), {}) == CALL_DIGEST


@pytest.mark.parametrize(
    ("order_type", "stored"), [(WithCoupon, b""), (WithCoupon, ARGUMENTS), (WithoutNote, ARGUMENTS)]
)
@pytest.mark.parametrize("cents", [5, 6])
def test_journal_of_quorate_0_3_matches_a_changed_type(order_type, stored, cents):
    shop, order = Shop(order_type), order_type("a", cents)
    program, book = shop.program, shop.Ledger.__quorate__.methods["book"]
    start, follow = (shop.Child.__quorate__.methods[name] for name in ("start", "follow"))
    data = book.encode_arguments((order,), {})
    digest, shape = program.describe(start, (order,), {})
    entry = JournalEntry("call", "book", 0.0, digest=STEP_DIGEST, arguments=stored)
    child = msgspec.structs.replace(entry, arguments=stored and msgspec.msgpack.encode((None, stored)))
    record = RunRecord("", version=1, status="running", started=0.0, digest=INPUT_DIGEST, epoch=1)
    differences = [
        program.arguments_difference(book, data, digest, entry, shape),
        program.arguments_difference(follow, msgspec.msgpack.encode((None, data)), digest, child, shape),
        program.input_difference(order, record, stored[1:] or None),
    ]
    assert [difference is None for difference in differences] == [cents == 5] * 3


@pytest.mark.parametrize("stored", [CALL_DIGEST, STEP_DIGEST])
def test_result_that_quorate_0_3_kept_matches_a_type_with_a_new_field(stored):
    book = Shop(WithCoupon).Ledger.__quorate__.methods["book"]
    result = msgspec.msgpack.decode(msgspec.msgpack.encode(("key", 0, 0.0, 1, 0, stored, b"", 0)), type=Result)

    def repeat(*order):
        digest = (book.digests.digest if stored == CALL_DIGEST else book.digests.step_digest)(order, {})
        data, shape = book.encode_arguments(order, {}), book.digests.shape(order, {})
        return result.replay(CallId("key", 0, 0, 0.0, digest, shape=shape, arguments=data, method=book))

    assert bytes(repeat(WithCoupon("a", 5))) == b"\x01"
    for other in WithCoupon("a", 6), WithCoupon("a", 5, coupon="free"):
        with pytest.raises(InvalidArgument, match="other arguments"):
            repeat(other)


def test_input_may_lose_the_last_field_of_a_named_tuple():
    class Point(NamedTuple):
        x: int

    program = Shop(Order).program
    assert program.decode(msgspec.msgpack.encode([[1, 2]]), list[Point], "the input") == [Point(1)]
    with pytest.raises(InvalidArgument, match="does not fit"):
        program.decode(msgspec.msgpack.encode([["a", 2]]), list[Point], "the input")


@pytest.mark.parametrize(("order_type", "cents"), [(WithCoupon, 5), (WithoutNote, 5), (WithCoupon, 6)])
@in_event_loop
async def test_open_call_of_a_run_finds_its_result_after_its_type_has_changed(order_type, cents):
    app, gate, orders, booked = q.App("shop"), Gate(), [Order("a", 5, "by noon")], []

    @app.sharded(slots=1)
    class Ledger(q.Component[str]):
        @q.call(idempotent=True)
        async def book(self, order) -> None:
            booked.append(order)
            await gate.wait()

    @app.workflow(slots=1)
    class Flow(q.Workflow[None, None]):
        async def run(self) -> None:
            await Ledger.at("x").book(orders[-1])

    async with run_app(app) as rig:
        await (run := Flow.at("a", timeout=PATIENCE)).start(None)
        await gate.reached()
        orders.append(msgspec.convert(Order("a", cents, "by noon"), order_type, from_attributes=True))
        await rig.crash(run)
        gate.open()
        await rig.settle()
        assert ((await run.status()).status, len(booked)) == ("completed" if cents == 5 else "stuck", 1)


class Line(pydantic.BaseModel):
    id: UUID = pydantic.Field(default_factory=uuid4)


class Body(pydantic.BaseModel):
    cents: int
    lines: list[Line]
    id: UUID = pydantic.Field(default_factory=uuid4)


def parse(cents=5):
    return Body.model_validate_json(f'{{"cents": {cents}, "lines": [{{}}, {{"id": "{UUID(int=1)}"}}]}}')


@pytest.mark.parametrize("way", ["call", "message", "child"])
@in_event_loop
async def test_same_body_with_generated_fields_starts_a_run_once(way):
    app = q.App("shop")

    @app.workflow(slots=1)
    class Pay(q.Workflow[Body, UUID]):
        go = q.Signal()

        async def run(self, body: Body) -> UUID:
            await self.go.wait()
            return body.id

    @app.workflow(slots=1)
    class Parent(q.Workflow[None, None]):
        async def run(self) -> None:
            await Pay.at("a").start(parse())

    @app.sharded(slots=1)
    class Sender(q.Component[str]):
        @q.call(idempotent=True)
        async def order(self) -> None:
            await self.send(Pay.at("a").start, parse())
            await self.send(Pay.at("a").signal, Pay.go, None)  # it would wait behind a start that fails

    async with run_app(app) as rig:
        await (run := Pay.at("a", timeout=PATIENCE)).start(first := parse())
        if way == "call":
            await run.start(parse())
        elif way == "message":
            await Sender.at("x", timeout=PATIENCE).order()
        else:
            await Parent.at("x", timeout=PATIENCE).start(None)
            await Parent.at("x").result(timeout=PATIENCE)
        if way != "message":
            await run.signal(Pay.go, None)
        await rig.settle()
        assert (await run.status()).status == "completed"
        await run.start(Body(**first.model_dump()))
        other_line = parse()
        other_line.lines[1].id = uuid4()
        for other in parse(6), parse().model_copy(update={"id": uuid4()}), other_line:
            with pytest.raises(InvalidArgument, match="another input"):
                await run.start(other)
        assert await run.result(timeout=PATIENCE) == first.id


def test_override_of_a_step_without_its_decorator_is_refused():
    class Base(q.Workflow[None, None]):
        async def run(self) -> None: ...

        @q.step
        async def charge(self) -> None: ...

    class Flow(Base):
        async def charge(self) -> None: ...

    with pytest.raises(quorate.ConfigError, match=r"Flow.charge\(\) overrides a step of Base.*add @q.step"):
        q.App("shop").workflow(Flow)


@pytest.mark.parametrize("starter", ["parent", "schedule"])
@in_event_loop
async def test_input_waits_for_a_worker_that_knows_all_its_fields(starter):
    def version(order_type):
        app = q.App("shop")

        @app.workflow(slots=1, where=["orders"])
        class Checkout(q.Workflow[order_type, None]):
            async def run(self, order):
                received.append(order)

        @app.workflow(slots=1, where=["parents"])
        class Parent(q.Workflow[None, None]):
            async def run(self) -> None:
                await Checkout.at("7").execute(order)

        return app, Checkout, Parent, app.schedules()

    def was_refused():
        outcomes = worker.host.environment.problems.outcomes.get("Checkout")
        return outcomes is not None and "would drop input.coupon" in str(outcomes.recent())

    received, order = [], WithCoupon("7", 5, coupon="half")
    (old, *_), (new, checkout, parent, schedules) = version(Order), version(WithCoupon)
    async with quorate.aio.local() as client, new.run(client, labels=["parents"]):
        async with old.run(client, labels=["orders"]) as worker:
            if starter == "parent":
                await parent.at("7", timeout=PATIENCE).start(None)
            else:
                await schedules.set("daily", q.Every(86_400), checkout, order)
                await schedules.trigger("daily")
            await until(lambda: was_refused() or bool(received))
        async with version(WithCoupon)[0].run(client, labels=["orders"]):
            await until(lambda: received, [order])
