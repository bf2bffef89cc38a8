"""Tasks that take ``*args`` and ``**kwargs``, by each way in which a task is started."""

import asyncio
from datetime import date
from typing import Unpack

import msgspec
import pytest
import sqlalchemy
from fastapi import FastAPI
from typing_extensions import TypedDict

import quorate.app as q
from app.admin.conftest import Shell
from app.support.apps.http_app import allow_all
from app.support.apps.variadic_app import Fan, app, book, child, schedules, shop, typed, untyped
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE
from app.support.web import serve
from quorate import ConfigError, InvalidArgument
from quorate.app.http import router
from quorate.testing import run_app

DAY = date(2030, 1, 2)


class Style(TypedDict):
    day: date


@pytest.fixture
def resources(tmp_path):
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db", connect_args={"timeout": PATIENCE})
    shop.create_tables_sync(engine)
    yield {"mail": "smtp", "shop": engine}
    engine.dispose()


@in_event_loop
async def test_arguments_arrive_as_in_a_direct_call(resources):
    async with run_app(app, provide=resources):
        assert await typed.execute(1) == typed(1, mail="smtp")
        assert await typed.execute(1, 3, DAY, DAY, unit="cm", a=4) == typed(1, 3, DAY, DAY, mail="smtp", unit="cm", a=4)
        assert await typed.execute(1, second=3, first=4, days=5) == typed(1, second=3, first=4, days=5, mail="smtp")
        for task in (untyped, child):
            assert await task.execute("a", [1], args=1, self=2, id=3) == "(('a', [1]), {'args': 1, 'self': 2, 'id': 3})"
        assert await book.execute(5, 7, by="anna") == "((5, 7), {'by': 'anna'})"
        assert await Fan.at("a").execute([1, 2]) == ["((1,), {})", "((2,), {})", "((1, 2), {'self': 1})"]


@in_event_loop
async def test_repeated_start_compares_the_arguments(resources):
    async with run_app(app, provide=resources):
        await untyped.at("a").start(1, x=1, y=2)
        await untyped.at("a").start(1, y=2, x=1)
        with pytest.raises(InvalidArgument, match="another input"):
            await untyped.at("a").start(1, x=1)


@in_event_loop
async def test_schedule_and_outbox_start_the_task(resources):
    async with run_app(app, provide=resources) as rig:
        await schedules.set("daily", q.Every(60), untyped, 1, name="a", when="b")
        await rig.clock.advance(60)
        [status] = [status async for status in app.runs(untyped)]
        assert await untyped.at(status.id).result() == "((1,), {'name': 'a', 'when': 'b'})"
        with resources["shop"].begin() as connection:
            run = shop.send_sync(connection, untyped.start, 2, method="c")
        assert await run.result(timeout=PATIENCE, missing="wait") == "((2,), {'method': 'c'})"


@in_event_loop
async def test_router_and_command_take_one_value_for_each(url, resources):
    api, body = FastAPI(), {"first": 1, "days": ["2030-01-02"], "sizes": {"a": 4}}
    api.include_router(router(app, expose=[typed], authorize=allow_all))
    async with app.run(url, provide=resources), serve(api, "") as web:
        assert (await web.put("/typed/a", json=body)).is_success
        command = "call app.support.apps.variadic_app:app typed b start"
        await asyncio.to_thread(Shell(url).run, command, msgspec.json.encode(body).decode())
        for id in "ab":
            assert await typed.at(id).result(timeout=PATIENCE) == typed(1, 2, DAY, mail="smtp", a=4)
        for sizes in ({"second": 1}, {"mail": 1}, {"a": "large"}):
            assert (await web.put("/typed/c", json=body | {"sizes": sizes})).status_code == 422
        refused = await asyncio.to_thread(Shell(url).run, command, '{"first": 1, "sizes": {"unit": 1}}', code=None)
        assert "'sizes' has the key 'unit', which is a parameter of typed" in refused.stderr
        assert "additionalProperties" in (await web.get("/openapi.json")).text


@pytest.mark.parametrize(
    ("arguments", "named", "message"),
    [
        ((), {}, "missing a required .*argument: 'first'"),
        ((1, 2, 3), {}, r"days\[0\]: Expected `date`"),
        ((1,), {"a": "large"}, r"sizes\[...\]: Expected `int`"),
        ((1, 2), {"second": 3}, "multiple values for argument 'second'"),
        ((1,), {"mail": 3}, "'mail' is a resource"),
    ],
)
def test_arguments_that_do_not_fit_are_refused(arguments, named, message):
    with pytest.raises(InvalidArgument, match=message):
        typed.input(*arguments, **named)


@in_event_loop
async def test_unpacked_typed_dict_is_checked_and_restored():
    app = q.App("styles")

    @app.task
    async def draw(**style: Unpack[Style]) -> int:
        return style["day"].year

    with pytest.raises(InvalidArgument, match="missing required field `day`"):
        draw.input()
    async with run_app(app):
        assert await draw.execute(day=DAY) == 2030


def test_stored_input_survives_a_new_parameter():
    old = q.App("old").task(lambda path, **options: None, name="resize")
    new = q.App("new").task(lambda path, width=800, **options: (path, width, options), name="resize")
    stored = msgspec.msgpack.encode(old.input("a.png", mode="fit"))
    assert new._call_function(stored, (), {}) == ("a.png", 800, {"mode": "fit"})


def test_unclear_signatures_are_refused():
    app = q.App("unclear")
    with pytest.raises(ConfigError, match=r"takes the resource 'mail' before \*args"):
        app.task(lambda mail=q.resource(), *args: None, name="send")
    with pytest.raises(ConfigError, match="its first parameter must take the connection"):
        app.task(lambda *args: None, name="book", transaction=app.database("shop"))
