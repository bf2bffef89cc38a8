"""Exceptions that an app declares with @app.error."""

import dataclasses
from collections.abc import AsyncIterator
from decimal import Decimal

import pydantic
import pytest

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.scenario import play
from quorate import CallFailed, ConfigError
from quorate.testing import run_app


class Bid(pydantic.BaseModel):
    cents: int


class TooLow(Exception):
    def __init__(self, best: Bid, *, step: Decimal) -> None:
        self.best, self.step = best, step


class FarTooLow(TooLow):
    pass


@dataclasses.dataclass(slots=True)
class Closed(Exception):
    days: tuple[int, ...]


class NoFile(OSError):
    pass


class Gone(LookupError):
    def __new__(cls, *, days: tuple[int, ...]):
        return super().__new__(cls)

    def __init__(self, *, days: tuple[int, ...]) -> None:
        self.days = days


@dataclasses.dataclass(frozen=True)
class Day:
    number: int


def caused_by(cause):
    error = ValueError("xxx")
    error.__cause__ = cause
    return error


ERRORS = {
    "low": lambda: TooLow(Bid(cents=5), step=Decimal("0.5")),
    "far": lambda: FarTooLow(Bid(cents=5), step=Decimal("0.5")),
    "closed": lambda: Closed((6, 7)),
    "file": lambda: NoFile(2, "missing", "a.txt"),
    "gone": lambda: Gone(days=(1,)),
    "opaque": lambda: Closed(object()),
    "huge": lambda: Closed(["x" * 1_100_000]),
    "unreadable": lambda: Closed({Day(6): "Saturday"}),
    "bug": lambda: KeyError("bug"),
    "wordy": lambda: ValueError("x" * 300_000),
    "wordy cause": lambda: caused_by(ValueError("x" * 300_000)),
}


def version(*errors):
    app = q.App("errors")
    for error in errors:
        app.error(error)

    @app.sharded(slots=2)
    class Chain(q.Component[int]):
        @q.call(idempotent=True)
        async def fail(self, name: str) -> None:
            if self.key:
                await Chain.at(self.key - 1).fail(name)
            raise ERRORS[name]()

        @q.stream
        async def values(self) -> AsyncIterator[int]:
            yield 1
            raise ERRORS["low"]()

    return app, Chain


app, Chain = version(TooLow, Closed, NoFile, Gone)


@pytest.mark.parametrize("depth", [0, 2])
def test_declared_error_arrives_with_its_attributes_and_is_not_logged(depth, caplog):
    async def scenario():
        for name, cls in ("low", TooLow), ("far", TooLow), ("closed", Closed), ("file", NoFile), ("gone", Gone):
            with pytest.raises(cls) as caught:
                await Chain.at(depth).fail(name)
            assert str(caught.value) == str(ERRORS[name]())
            for attribute in "best", "step", "days", "errno", "filename":
                assert getattr(caught.value, attribute, None) == getattr(ERRORS[name](), attribute, None)
        with pytest.raises(TooLow):
            [value async for value in Chain.at(0).values()]

    play(app, scenario)
    assert not [record for record in caplog.records if record.name == "quorate.app"]


@in_event_loop
async def test_declared_error_that_no_caller_receives_is_logged_without_a_traceback(caplog):
    app = q.App("unheard")
    app.error(Closed)

    @app.sharded(slots=1)
    class Shop(q.Component[str]):
        @q.cast
        async def knock(self) -> None:
            raise Closed((7,))

        async def on_deactivate(self, reason, deadline):
            raise Closed((7,))

    @app.on("news")
    async def hear(text: str) -> None:
        raise Closed((7,))

    async with run_app(app) as rig:
        await Shop.at("a").knock()
        await app.broadcast("news", "")
        await rig.settle()
    for where in "knock()", "hear() for 'news'", "on_deactivate()":
        assert f"{where} raised Closed" in caplog.text
    assert "Traceback" not in caplog.text


@in_event_loop
async def test_caller_without_the_class_gets_call_failed_with_the_original():
    older, chain = version()
    async with quorate.aio.local() as client, app.run(client), older.connect(client):
        for name, original in ("low", "TooLow"), ("bug", "KeyError"):
            with pytest.raises(CallFailed) as caught:
                await chain.at(2).fail(name)
            assert (caught.value.original.type, caught.value.original.text) == (original, str(ERRORS[name]()))


@pytest.mark.parametrize(
    ("name", "reason"),
    [("opaque", "cannot be encoded"), ("huge", "take 2,200,"), ("unreadable", "cannot be restored")],
)
def test_error_whose_attributes_cannot_travel_becomes_call_failed(name, reason, caplog):
    with pytest.raises(CallFailed, match="raised Closed"):
        play(app, lambda: Chain.at(0).fail(name))
    assert f"Closed arrives as CallFailed, because its attributes {reason}" in caplog.text


@pytest.mark.parametrize("name", ["wordy", "wordy cause"])
def test_log_has_the_place_of_an_error_but_only_the_start_of_a_long_text(name, caplog):
    with pytest.raises(CallFailed, match="raised ValueError: xxx"):
        play(app, lambda: Chain.at(0).fail(name))
    assert "raise ERRORS[name]()" in caplog.text
    assert "more characters" in caplog.text
    assert len(caplog.text) < 50_000


@pytest.mark.parametrize("cls", [int, SystemExit, quorate.Moved, type("TooLow", (Exception,), {})])
def test_unsuitable_class_is_refused(cls):
    with pytest.raises(ConfigError, match=cls.__name__):
        app.error(cls)
