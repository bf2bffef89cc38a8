"""A parameter takes its own default, and an annotation that no value can pass is reported early."""

import dataclasses
import datetime
import sqlite3
import subprocess
import sys
from collections import UserString
from collections.abc import Callable, Hashable, Iterable
from fractions import Fraction
from pathlib import Path
from typing import Any, Literal
from uuid import UUID

import pydantic
import pytest
import sqlalchemy

import quorate.app as q
from app.support.event_loop import in_event_loop
from quorate import ConfigError, InvalidArgument
from quorate.testing import capture, run_app

MISSING = object()


class User(pydantic.BaseModel):
    name: str = None


@dataclasses.dataclass
class Post:
    tags: list[str] = None


def function_with(annotation, *default):
    def work(value):
        return repr(value)

    work.__annotations__, work.__defaults__ = {"value": annotation}, default
    return work


@pytest.mark.parametrize(
    ("annotation", "default"),
    [
        (list[str], None), ("list[str]", None), (int, None), (User, None), (User | int, None), (Fraction, None),
        (int, 0.5), (int, ""), (str, 0), (str, False), (bool, 0), (Literal["a"], ""), (Literal["a"], 0),
        (int | None, ""), (dict[str, int], ()), (list[int], [None]), (UUID, ""), (int, MISSING),
        (int, ...), (User, MISSING), (int, sentinel("MISSING")),
    ],
)  # fmt: skip
def test_task_takes_its_default_and_still_refuses_other_values(annotation, default, caplog):
    app = q.App("shop")
    app.codec(Fraction, encode=str, decode=Fraction)
    task = app.task(function_with(annotation, default))
    with capture(app) as tasks:
        task.enqueue()
        task.enqueue(default)
        with pytest.raises(InvalidArgument, match="value"):
            task.enqueue({"name": []})
    assert [repr(one.arguments["value"]) for one in tasks] == [repr(default)] * 2
    assert not caplog.text + "".join(task._types.find_problems())


@pytest.mark.parametrize(
    ("annotation", "default", "value"),
    [
        (str, UserString("Hi"), "Hi"),  # as with a lazy translation
        pytest.param(pydantic.RootModel[int | None], None, pydantic.RootModel[int | None](None)),
        (Hashable, MISSING, None),
    ],
)
def test_valid_argument_is_not_taken_for_the_default(annotation, default, value):
    app = q.App("shop")
    with capture(app) as tasks:
        app.task(function_with(annotation, default)).enqueue(value)
    assert type(tasks[0].arguments["value"]) is type(value)


def test_value_that_its_codec_encodes_as_none_is_not_taken_for_the_default():
    class Discount:
        def __init__(self, percent):
            self.percent = percent

    app = q.App("shop")
    app.codec(Discount, encode=lambda discount: discount.percent, decode=Discount)
    with pytest.raises(ConfigError, match="its codec turns the default None into an object"):
        app.task(function_with(Discount, None))


def test_default_is_sent_with_a_codec_that_is_declared_later():
    app = q.App("shop")
    task = app.task(function_with(dict[str, Any], {"folder": Path("a")}))
    app.codec(Path, encode=str, decode=Path)
    with capture(app) as tasks:
        task.enqueue()
    assert tasks[0].arguments == {"value": {"folder": "a"}}


def test_warning_at_the_declaration_allows_for_a_later_codec(caplog):
    app = q.App("shop")
    task = app.task(function_with(Fraction))
    app.codec(Fraction, encode=str, decode=Fraction)
    task._types.check()
    [warning] = caplog.messages
    assert "without a codec, and none is declared so far" in warning
    with capture(app) as tasks:
        task.enqueue(Fraction(1, 3))
    assert tasks[0].arguments == {"value": Fraction(1, 3)}


@in_event_loop
async def test_method_does_not_receive_the_placeholder_of_a_resource():
    app = q.App("shop")

    @app.sharded(slots=1)
    class Cart(q.Component[str]):
        @q.call
        async def pay(self, token: str = q.resource()) -> None: ...

    async with run_app(app):
        with pytest.raises(InvalidArgument, match="cannot be encoded"):
            await Cart.at("anna").pay()


@pytest.mark.parametrize("default", [None, 0.5, MISSING])
@in_event_loop
async def test_workers_pass_the_default_to_each_kind_of_function(default):
    app, seen = q.App("shop"), {}
    schedules = app.schedules()

    @app.task
    async def plain(way: str, value: int = default) -> None:
        seen[way] = value

    @app.task
    def variadic(value: int = default, *rest: int, **named: int) -> None:
        seen["variadic"] = value

    @app.sharded(slots=1)
    class Cart(q.Component[str]):
        @q.call(idempotent=True)
        async def add(self, way: str, value: int = default) -> None:
            seen[way] = value
            if way == "call":
                await self.send(Cart.at("other").add, "message")

        @q.read
        def look(self, *, value: int = default) -> None:
            seen["read"] = value

        @q.stream
        async def follow(self, value: int = default):
            seen["stream"] = value
            yield 1

    @app.workflow(slots=1)
    class Flow(q.Workflow[None, None]):
        @q.step
        async def note(self, value: int = default) -> None:
            seen["step"] = value

        async def run(self, input):
            await self.note()
            await plain.execute("child")

    async with run_app(app) as rig:
        await plain.at(await plain.aenqueue("enqueue")).result()
        await variadic.execute()
        await Cart.at("anna").add("call")
        await Cart.at("anna").look()
        assert [item async for item in Cart.at("anna").follow()] == [1]
        await Flow.at("one").execute(None)
        await schedules.set("hourly", q.Every(3600), plain, "schedule")
        await rig.clock.advance(3601)
        await rig.settle()
    ways = "enqueue", "variadic", "call", "message", "read", "stream", "step", "child", "schedule"
    assert seen == dict.fromkeys(ways, default)


@pytest.mark.parametrize("default", [None, "", MISSING])
def test_stored_input_gets_the_default_of_a_new_parameter(default):
    task = q.App("shop").task(function_with(int, default))
    encode = task._codec.encode
    assert task._call_function(encode(task._decode_input(encode([]))), (), {}) == repr(default)


@pytest.mark.parametrize(
    "parameter",
    [
        (Path,), (list[Path],), (Path, None), (type[int],), (Callable[[], int],),
        (Any, MISSING), (int | None, MISSING),
    ],
)  # fmt: skip
def test_declaration_warns_of_a_parameter_that_cannot_be_sent(parameter, caplog):
    q.App("shop").task(function_with(*parameter))
    assert caplog.text.count("work.start(), the parameter 'value': ") == 1


def test_declaration_is_silent_about_usable_and_incomplete_types(caplog):
    early = pydantic.create_model("Early", inner=("Late", ...))
    for annotation in (early, list[early], early | User, "User", Any, object, Iterable[int]):
        q.App("shop").task(function_with(annotation, None))
    assert not caplog.text


@pytest.mark.parametrize(
    ("parameter", "problem"),
    [
        ((list[Post],), "Post.tags refuses its default"),
        ((Any, Path()), "cannot be sent"),
        ((str, Path()), "cannot be sent"),
    ],
)
def test_worker_warns_of_other_defaults_that_cannot_be_sent(parameter, problem, caplog):
    q.App("shop").task(function_with(*parameter))._types.check()
    assert problem in caplog.text


def test_field_of_a_model_takes_its_default():
    app = q.App("shop")
    with capture(app) as tasks:
        app.task(function_with(User)).enqueue(User())
    assert tasks[0].arguments == {"value": User()}


@dataclasses.dataclass
class Broken:
    day: datetime.Day


@pytest.mark.parametrize("annotation", ["datetime.Day", Broken])
def test_missing_attribute_in_an_annotation_is_a_config_error(annotation):
    with pytest.raises(ConfigError, match=r"work\.start.*'Day'.*circular import") as raised:
        q.App("shop").task(function_with(annotation))
    assert isinstance(raised.value.__cause__, AttributeError)


def test_missing_name_in_an_annotation_is_a_config_error():
    with pytest.raises(ConfigError, match=r"work\.start.*'Day'.*TYPE_CHECKING") as raised:
        q.App("shop").task(function_with("Day"))
    assert isinstance(raised.value.__cause__, NameError)


def test_circular_import_is_explained(tmp_path):
    (tmp_path / "models.py").write_text("import mails\nclass User: ...", encoding="utf-8")
    task = "import models, quorate.app as q\n@q.App('shop').task\ndef greet(user: models.User): ..."
    (tmp_path / "mails.py").write_text(task, encoding="utf-8")
    result = subprocess.run([sys.executable, "-c", "import models"], cwd=tmp_path, capture_output=True, text=True)
    assert "greet.start() cannot be called from other processes, because an annotation" in result.stderr


@in_event_loop
async def test_step_gets_its_default_again_after_a_conflict(tmp_path):
    app, seen = q.App("shop"), []
    shop, engine = app.database("shop"), sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db")
    shop.create_tables_sync(engine)

    @app.workflow(slots=1)
    class Flow(q.Workflow[None, None]):
        @q.step(transaction=shop, retry=q.Retry(attempts=1))
        def book(self, connection, cents: int = MISSING) -> None:
            seen.append(cents)
            if len(seen) == 1:
                raise sqlite3.OperationalError("database is locked")

        async def run(self, input):
            await self.book()

    async with run_app(app, provide={"shop": engine}):
        await Flow.at("one").execute(None)
    engine.dispose()
    assert seen == [MISSING, MISSING]
