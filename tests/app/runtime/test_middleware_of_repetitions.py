"""A repeated call passes through middleware, so an ``idempotency_key`` does not reveal another user's result."""

import asyncio
import contextlib

import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from quorate import CallFailed, InvalidArgument
from quorate.testing import run_app

pytestmark = [pytest.mark.portable, pytest.mark.own_store]


class Forbidden(Exception):
    pass


@contextlib.asynccontextmanager
async def shop():
    """Run an app whose middleware refuses everything to the user "mallory"."""
    app = q.App("shop")
    app.error(Forbidden)
    app.seen, app.effects, app.may_pay, app.wrap = [], [], asyncio.Event(), lambda call, proceed: proceed()
    app.may_pay.set()

    @app.middleware
    async def check_user(call, proceed):
        app.seen.append((call.headers.get("user"), call.method))
        if call.headers.get("user") == "mallory":
            raise Forbidden
        return await app.wrap(call, proceed)

    @app.sharded(slots=1)
    class Till(q.Component[str]):
        @q.call(idempotent=True)
        async def pay(self, cents: int) -> str:
            app.effects.append(cents)
            await app.may_pay.wait()
            return f"receipt {len(app.effects)}"

        @q.call(idempotent=True)
        async def pay_and_fail(self) -> None:
            await Till.at("inner").pay(1)
            raise OSError("no paper")

    @app.workflow(slots=1)
    class Order(q.Workflow[int, str]):
        paid = q.Signal(int)

        async def run(self, cents: int) -> str:
            if await self.paid.wait() != cents:
                raise Forbidden
            return "invoice"

    @app.task
    async def invoice(cents: int) -> str:
        return "invoice"

    app.Till, app.Order, app.invoice = Till, Order, invoice
    async with run_app(app):
        yield app


async def as_user(user, function, *arguments, **named):
    with q.headers(user=user):
        return await function(*arguments, **named)


def till(app):
    return app.Till.at("a", idempotency_key="order 7", timeout=PATIENCE)


@in_event_loop
async def test_refused_user_learns_nothing_about_the_first_call():
    async with shop() as app:
        assert await as_user("anna", till(app).pay, 5) == "receipt 1"
        for cents in 5, 6:
            with pytest.raises(Forbidden):
                await as_user("mallory", till(app).pay, cents)
        assert await as_user("anna", till(app).pay, 5) == "receipt 1"
        with pytest.raises(InvalidArgument, match="idempotency"):
            await as_user("anna", till(app).pay, 6)
        assert (app.effects, len(app.seen)) == ([5], 5)


@in_event_loop
async def test_refused_user_cannot_join_a_running_call():
    async with shop() as app:
        app.may_pay.clear()
        first = asyncio.create_task(as_user("anna", till(app).pay, 5))
        await until(lambda: app.effects, [5])
        second = asyncio.create_task(as_user("mallory", till(app).pay, 5))
        await asyncio.sleep(0)
        app.may_pay.set()
        assert await first == "receipt 1"
        with pytest.raises(Forbidden):
            await second


@in_event_loop
async def test_refusal_does_not_use_up_the_key():
    async with shop() as app:
        with pytest.raises(Forbidden):
            await as_user("mallory", till(app).pay, 1)
        assert await as_user("anna", till(app).pay, 5) == "receipt 1"


@in_event_loop
async def test_answer_in_place_of_the_method_is_not_kept():
    async def hide(call, proceed):
        return "not for guests" if call.headers["user"] == "guest" else await proceed()

    async with shop() as app:
        app.wrap = hide
        answers = [await as_user(user, till(app).pay, 5) for user in ("guest", "anna", "guest", "anna")]
        assert (answers, app.effects) == (["not for guests", "receipt 1"] * 2, [5])


@in_event_loop
async def test_middleware_changes_the_result_once_for_each_user():
    async def sign(call, proceed):
        return f"{await proceed()} for {call.headers['user']}"

    async with shop() as app:
        app.wrap = sign
        for user in "anna", "ben", "anna":
            assert await as_user(user, till(app).pay, 5) == f"receipt 1 for {user}"


@in_event_loop
async def test_nested_call_of_a_repeated_call_passes_through_middleware():
    async def refuse_ben(call, proceed):
        if (call.headers["user"], call.method) == ("ben", "pay"):
            raise Forbidden
        return await proceed()

    async with shop() as app:
        app.wrap = refuse_ben
        for user, error in ("anna", CallFailed), ("ben", Forbidden), ("anna", CallFailed):
            with pytest.raises(error):
                await as_user(user, till(app).pay_and_fail)
        assert app.effects == [1]


@in_event_loop
async def test_refused_user_learns_nothing_about_a_run_or_a_task():
    async with shop() as app:
        order, task = app.Order.at("7", timeout=PATIENCE), app.invoice.at("7", timeout=PATIENCE)
        await as_user("anna", order.start, 5)
        await as_user("anna", order.signal, app.Order.paid, 5, idempotency_key="payment 1")
        for run in order, task:
            assert await as_user("anna", run.execute, 5) == "invoice"
            for request in [run.start, 5], [run.start, 6], [run.execute, 5], [run.result], [run.status], [run.cancel]:
                with pytest.raises(Forbidden):
                    await as_user("mallory", *request)
        for cents in 5, 6:
            with pytest.raises(Forbidden):
                await as_user("mallory", order.signal, app.Order.paid, cents, idempotency_key="payment 1")


@pytest.mark.parametrize("options", [{}, {"from_step": 1}, {"deadline": 60}])
@in_event_loop
async def test_middleware_can_refuse_a_resume(options):
    async with shop() as app:
        await (order := app.Order.at("7", timeout=PATIENCE)).start(5)
        await order.signal(app.Order.paid, 4)
        with pytest.raises(Forbidden):
            await order.result(timeout=PATIENCE)
        with pytest.raises(Forbidden):
            await as_user("mallory", order.resume, **options)
        assert app.seen[-1] == ("mallory", "resume")
