"""One codec: what msgspec knows, pydantic models and declared classes, in calls, state, broadcasts and settings."""

import asyncio
import dataclasses
import enum
import os
import re
import subprocess
import sys
from collections import Counter, deque
from collections.abc import AsyncIterator, Iterable
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, TypeAliasType, TypeVar
from uuid import UUID

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, SecretBytes, SecretStr

import quorate
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.scenario import play
from quorate import CallFailed, ConfigError, InvalidArgument
from quorate.app.values.checks import Checks
from quorate.app.values.codec import Codec
from quorate.testing import run_app

T = TypeVar("T")


class Color(enum.Enum):
    RED = "red"


class Price(BaseModel):
    cents: int = Field(gt=0, alias="amountInCents")

    @pydantic.field_validator("cents")
    @classmethod
    def check(cls, cents):
        return {}["unlucky"] if cents == 13 else cents


class Strict(BaseModel, strict=True, extra="forbid"):
    id: UUID
    day: date
    at: datetime
    wait: timedelta
    amount: Decimal
    color: Color
    pair: tuple[int, bytes]
    tags: set[str]
    by_number: dict[int, Price]

    @pydantic.computed_field
    def double(self) -> Decimal:
        return 2 * self.amount


class Login(BaseModel):
    password: SecretStr
    key: SecretBytes = SecretBytes(b"\xff")
    hashed: str = Field("", exclude=True)


class Crossed(BaseModel):
    a: int = Field(validation_alias="b", serialization_alias="x")
    b: int = Field(validation_alias="a")


class Cat(BaseModel, frozen=True):
    kind: Literal["cat"] = "cat"


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"
    friend: Dog | None = None


class Box(BaseModel, Generic[T]):
    item: T


class Open(BaseModel, extra="allow"):
    name: str | None = None
    note: str | None = None


class Opaque(BaseModel, arbitrary_types_allowed=True):
    span: list[slice]


@dataclasses.dataclass
class Mixed:
    price: Price | None
    share: Fraction


@dataclasses.dataclass
class Visit:
    login: Login


@pydantic.dataclasses.dataclass
class Badge:
    code: int = Field(0, exclude=True)


PRICE, LOGIN = Price(amountInCents=5), Login(password="hunter2", hashed="abc")
MODELS = [
    PRICE,
    Strict(
        id=UUID(int=1), day=date(2026, 1, 2), at=datetime(2026, 1, 2, tzinfo=UTC), wait=timedelta(days=3),
        amount=Decimal("1.10"), color=Color.RED, pair=(1, b"\xff\x00"), tags={"a", "b"}, by_number={1: PRICE},
    ),
    Box[dict[str, list[Login]]](item={"a": [LOGIN]}),
    pydantic.RootModel[list[Login]]([LOGIN]),
    Box[Visit](item=Visit(LOGIN)),
    Box[Badge](item=Badge(7)),
    Crossed(a=1, b=2),
    Dog(friend=Dog()),
    Open(other=[1]),
    Box[Annotated[Cat | Dog, Field(discriminator="kind")]](item=Dog()),
    Box[tuple[Path, IPv4Address, pydantic.HttpUrl, deque[int]]](item=("/a", "10.0.0.1", "https://a.example", [1])),
    Box[pydantic.Base64Bytes](item=b"/w=="),
    Box[pydantic.Json[list[int]]](item="[1]"),
    Box[float](item=float("inf")),
    Mixed(PRICE, Fraction(1, 3)),
    SecretStr("hunter2"),
    pydantic.HttpUrl("https://a.example"),
]  # fmt: skip


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        *((type(value), value) for value in MODELS),
        (list[Cat | Dog], [Dog(), Cat()]),
        (Price | int, 3),
        (list[TypeAliasType("Pet", Cat | Dog)], [Dog(), Cat()]),  # type Pet = Cat | Dog
        (pydantic.JsonValue, {"a": [1, None]}),  # an alias that refers to itself
    ],
)
def test_value_arrives_whole(annotation, value):
    codec = Codec()
    codec.register(Fraction, str, Fraction)
    codec.check(annotation)
    assert codec.encode(value) == Checks(codec).encode_state(value, annotation)[0]
    copy = codec.decode(codec.encode(value), annotation)
    assert copy == value
    assert codec.digest(copy) == codec.digest(value)


def test_state_that_would_be_read_as_another_model_is_refused():
    payment, refund = (pydantic.create_model(name, cents=int) for name in ("Payment", "Refund"))
    ledger, codec = Box[dict[str, list[payment | refund]]], Codec()
    value = ledger(item={"anna": [payment(cents=5)]})
    assert codec.decode(Checks(codec).encode_state(value)[0], ledger) == value
    value.item["anna"].append(refund(cents=5))
    with pytest.raises(ValueError, match="Refund would be read back as Payment"):
        Checks(codec).encode_state(value)


def test_partial_update_stays_partial():
    codec = Codec()
    assert codec.decode(codec.encode(Open(note=None)), Open).model_dump(exclude_unset=True) == {"note": None}


def test_model_has_the_bytes_of_its_dataclass_twin():
    twin = dataclasses.make_dataclass("Price", ["cents"])(5)
    assert Codec().encode(PRICE) == Codec().encode(twin) == b"\x81\xa5cents\x05"


@pytest.mark.parametrize("cls", [Decimal, Mixed, Color, Fraction])
def test_encoding_cannot_be_replaced(cls):
    with pytest.raises(ConfigError, match="has an encoding already"):
        app.codec(cls, encode=str, decode=cls)


@pytest.mark.parametrize("cls", [Counter, *(type("Own", (base,), {}) for base in (list, tuple, set, frozenset, UUID))])
def test_converter_that_encoding_would_bypass_is_refused(cls):
    with pytest.raises(ConfigError, match="is always encoded as its base class"):
        Codec().register(cls, str, cls)


def test_digest_tells_secrets_and_tags_apart():
    values = [Login(password="a"), Login(password="b"), *(msgspec.defstruct(name, [], tag=True)() for name in "AB")]
    assert len(set(map(Codec().digest, values))) == 4


@pytest.mark.slow
def test_digest_is_the_same_in_every_process():
    program = """
import pydantic
from quorate.app.values.codec import Codec
class Tags(pydantic.BaseModel):
    tags: set[str | int]
letters = set("abcdefgh")
print(Codec().digest((Tags(tags={1, *letters}), set(map(frozenset, letters)), dict.fromkeys(letters))))
"""
    command = [sys.executable, "-c", program]
    assert len({subprocess.check_output(command, env={**os.environ, "PYTHONHASHSEED": seed}) for seed in "12"}) == 1


app, heard = q.App("codec"), []


@app.sharded(slots=4)
class Shelf(q.Component[Decimal]):
    @q.call(idempotent=True)
    async def swap(self, new: Mixed, pet: Cat | Dog | None = None) -> Mixed | None:
        old = await self.state.get(Mixed, default=None)
        await self.state.put(new)
        await self.state.map("prices", Price).put("last", new.price)
        return old

    @q.call
    async def spoil(self) -> None:
        mixed = await self.state.get(Mixed, default=None)
        mixed.price.cents = -1
        await self.state.put(mixed)

    @q.stream
    async def prices(self) -> AsyncIterator[Price]:
        yield await self.state.map("prices", Price).get("last")


@app.on("news")
async def hear(news: Mixed) -> None:
    heard.append(news)


app.codec(Fraction, encode=str, decode=Fraction)  # after its first use
MIXED = Mixed(PRICE, Fraction(1, 3))


@in_event_loop
async def test_calls_state_streams_and_broadcasts_share_the_codec():
    async with run_app(app) as rig:
        shelf = Shelf.at(Decimal("1.0"))
        await shelf.swap(MIXED, Dog())
        await rig.crash(shelf)
        assert await shelf.swap(MIXED) == MIXED
        assert await Shelf.at(Decimal("1.00")).swap(MIXED) is None, "it is another key"
        assert [price async for price in shelf.prices()] == [PRICE]
        await app.broadcast("news", MIXED)
        await rig.settle()
        assert heard.pop() == MIXED


def test_invalid_model_is_refused_and_leaves_the_key_usable():
    async def scenario():
        shelf = Shelf.at(Decimal(1))
        await shelf.swap(MIXED)
        with pytest.raises(InvalidArgument, match=r"swap\(\): new.price: Price.cents: Input should be greater than 0"):
            await shelf.swap(Mixed(Price.model_construct(cents=0), Fraction(1)))
        with pytest.raises(InvalidArgument, match=r"new\.price: a validator raised KeyError: 'unlucky'"):
            await shelf.swap(Mixed(Price.model_construct(cents=13), Fraction(1)))
        with pytest.raises(InvalidArgument, match=r"new\.share: ZeroDivisionError"):
            await shelf.swap(Mixed(PRICE, "1/0"))
        with pytest.raises(CallFailed, match=r"new state .* cannot be encoded: Price.cents: Input should be greater"):
            await shelf.spoil()
        assert await shelf.swap(MIXED) == MIXED

    play(app, scenario)


def app_with(parameter=int, result=int, key=str):
    app = q.App("types")

    @app.sharded(slots=1)
    class Thing(q.Component[key]):
        @q.call
        async def echo(self, value: parameter) -> result:
            return value

    return app, Thing


@pytest.mark.parametrize(
    ("types", "message"),
    [
        ({"parameter": list[Mixed]}, r"Thing.echo\(\), the parameter 'value': Fraction cannot be .* app.codec\("),
        ({"result": dict[str, Path]}, r"Thing.echo\(\), the result: Path cannot be encoded"),
        ({"result": Box[Opaque]}, "contains slice, which pydantic cannot encode"),
        ({"result": Box[Literal[Color.RED]]}, r"contains Literal\[Color.RED\]"),
        ({"result": Box[frozenset[Cat]]}, "contains a set of models"),
    ],
)
def test_type_without_an_encoding_is_reported_at_the_start(types, message, caplog):
    play(app_with(**types)[0], lambda: asyncio.sleep(0))
    assert re.search(message, caplog.text)


def test_method_works_while_its_values_avoid_the_type_without_an_encoding():
    app, thing = app_with(list[Path], list[Path])
    assert play(app, lambda: thing.at("a", timeout=60).echo([])) == []


@pytest.mark.parametrize(
    ("types", "message"),
    [
        ({"parameter": Fraction | Path}, r"Thing.echo\(\), the parameter 'value': .*unions"),
        ({"key": Cat}, "Thing cannot have keys of type Cat"),
    ],
)
def test_unusable_declaration_is_refused_at_the_start(types, message):
    with pytest.raises(ConfigError, match=message):
        play(app_with(**types)[0], pytest.fail)


@pytest.mark.parametrize("annotation", [object, Any, Iterable[int]])
def test_types_that_accept_plain_data_need_no_encoding(annotation):
    app, thing = app_with(annotation, annotation)
    assert play(app, lambda: thing.at("a", timeout=float("inf")).echo([1])) == [1]


class Settings(BaseModel, extra="forbid"):
    price: Price
    token: SecretStr
    wait: timedelta
    hosts: Annotated[list[str], pydantic.BeforeValidator(lambda text: text.split(","))]


def test_settings_may_be_a_model():
    with quorate.local() as client:
        client.put_many({"s/price/amountInCents": b"5", "s/token": b"123", "s/wait": b"5m", "s/hosts": b"a,b"})
        with client.mapping("s/", type=Settings) as settings:
            assert settings.value == Settings(price=PRICE, token="123", wait=300, hosts="a,b")
        for value, message in (b"0", "amountInCents: Input should be greater than 0"), (b"13", "KeyError"):
            client.put("s/price/amountInCents", value)
            with pytest.raises(ConfigError, match=message):
                client.mapping("s/", type=Settings)


def test_settings_may_use_the_codecs_of_an_app():
    with quorate.local() as client:
        client.put_many({"s/price/cents": b"5", "s/share": b"1/3"})
        with client.mapping("s/", type=app.settings(Mixed)) as settings:
            assert settings.value == MIXED
