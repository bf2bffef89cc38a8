"""A worker sees the start of an enqueued task at its first claim."""

import pytest

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from app.tasks.test_enqueue import names
from app.tasks.test_queues import Shop
from quorate.testing import run_app


@in_event_loop
async def test_middleware_sees_each_start_once_as_a_message():
    shop, seen = Shop(), []

    @shop.app.middleware
    async def note(call, proceed):
        seen.append((call.kind, call.method))
        return await proceed()

    async with run_app(shop.app, workers=2) as rig:
        await shop.work.aenqueue_many((name,) for name in ["flaky", *names(19)])
        await rig.clock.advance(10)
        assert sorted(shop.begun) == ["flaky", "flaky", *names(19)]
        assert seen.count(("message", "start")) == 20


@in_event_loop
async def test_headers_of_middleware_reach_the_task():
    app = q.App("shop")

    @app.middleware
    async def add_tenant(call, proceed):
        with q.headers(**{"tenant": call.headers["user"].upper()} if call.method == "start" else {}):
            return await proceed()

    @app.task
    async def whose() -> dict[str, str]:
        with q.headers() as headers:
            return dict(headers)

    async with run_app(app):
        with q.headers(user="anna"):
            id = await whose.aenqueue()
        assert await whose.at(id).result(timeout=PATIENCE) == {"user": "anna", "tenant": "ANNA"}


@pytest.mark.parametrize(("raises", "reason"), [(True, "not this tenant"), (False, r"without awaiting proceed")])
@in_event_loop
async def test_start_that_is_refused_fails_after_its_attempts_and_holds_up_no_others(raises, reason):
    shop, refusals = Shop(), []

    @shop.app.middleware
    async def refuse(call, proceed):
        if (call.method, call.key) != ("start", "bad"):
            return await proceed()
        refusals.append(call.key)
        if raises:
            raise PermissionError("not this tenant")
        return None

    async with run_app(shop.app) as rig:
        await shop.work.at("bad", priority=5).aenqueue("bad")
        await shop.work.aenqueue("good")
        await rig.clock.advance(3600)
        with pytest.raises(q.StepFailed, match=reason):
            await shop.work.at("bad").result()
        assert (shop.begun, len(refusals)) == (["good"], 10)


@in_event_loop
async def test_parameter_that_the_worker_lacks_is_dropped_only_with_its_default():
    older, newer, begun = q.App("shop"), q.App("shop"), []

    @older.task(name="greet")
    async def old_greet(name: str) -> None:
        begun.append(name)

    @newer.task(name="greet")
    async def new_greet(name: str, mark: str = "!") -> None:
        begun.append(name + mark)

    async with quorate.aio.local() as client:
        async with newer.connect(client):
            await new_greet.aenqueue("Anna", "?")
            await new_greet.aenqueue("Ben")
        async with older.run(client):
            await until(lambda: begun, ["Ben"])
        async with newer.run(client):
            await until(lambda: begun, ["Ben", "Anna?"])
