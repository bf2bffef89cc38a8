"""Constraints and validators hold wherever a value enters an app, and none of them may change a value twice."""

import dataclasses
from typing import Annotated, NamedTuple, NotRequired, TypedDict

import httpx
import msgspec
import pydantic
import pytest
from annotated_types import Len
from fastapi import FastAPI
from pydantic import AfterValidator, BaseModel, Field, PositiveInt, SecretStr, StringConstraints

import quorate.app as q
from app.support.event_loop import in_event_loop
from quorate import CallFailed, InvalidArgument
from quorate.app.admin.arguments import parse_arguments
from quorate.app.http import router
from quorate.app.model.methods import Method
from quorate.app.values.checks import Checks
from quorate.app.values.codec import Codec
from quorate.testing import run_app

type Cents = PositiveInt
Email = Annotated[str, StringConstraints(strip_whitespace=True, to_lower=True)]


def method(annotation):
    async def take(self, value: annotation) -> annotation: ...

    return Method("Thing", "take", q.call(take), Codec())


def transfer(value, annotation):
    one = method(annotation)
    return one.decode_arguments(one.encode_arguments((value,), {}))[0]


@dataclasses.dataclass(frozen=True)
class Line:
    count: PositiveInt
    parts: tuple[Line, ...] = ()


@dataclasses.dataclass
class Assigned:
    count: int = Field(gt=0)


@pydantic.dataclasses.dataclass
class Validated:
    count: PositiveInt


class Packed(msgspec.Struct, frozen=True):
    email: Email
    count: Cents = 0  # a default is not validated


class Pair(NamedTuple):
    count: PositiveInt


class Sparse(TypedDict):
    count: NotRequired[PositiveInt]


@pytest.mark.parametrize(
    ("annotation", "valid", "invalid", "path"),
    [
        (PositiveInt, 1, -5000, "value"), (Cents | None, None, 0, "value"), (Cents | str, "a", 0, "value"),
        (Annotated[int, msgspec.Meta(gt=0)], 1, 0, "value"), (Annotated[int, Field(le=9)], 9, 10, "value"),
        (Annotated[list[Line], Len(1, 2)], [Line(1)], [], "value"), (list[Cents], [1], [1, 0], r"value\[1\]"),
        (dict[Cents, str], {1: "a"}, {0: "a"}, "value"), (tuple[int, Cents], (0, 1), (1, 0), r"value\[1\]"),
        (Line, Line(1, (Line(2),)), Line(1, (Line(0),)), r"value.parts\[0\].count"),
        (Assigned, Assigned(1), Assigned(0), "value.count"), (Validated, Validated(1), {"count": 0}, "value.count"),
        (Packed, Packed("a"), Packed("a", -1), "value.count"), (Pair, Pair(1), Pair(0), "value"),
        (Sparse, {}, {"count": 0}, "value.count"),
        (Annotated[SecretStr, Field(min_length=3)], SecretStr("abc"), SecretStr("a"), "value"),
    ],
)  # fmt: skip
def test_constraint_holds_at_the_sender_and_at_the_receiver(annotation, valid, invalid, path):
    assert transfer(valid, annotation) == valid
    with pytest.raises(InvalidArgument, match=path):
        transfer(invalid, annotation)
    with pytest.raises(InvalidArgument, match=path):  # from a caller whose version has no constraint
        method(annotation).receive_arguments(Codec().encode((invalid,)), b"")


def test_validator_normalizes_an_argument():
    assert transfer([Packed(" Anna@Example.org")], list[Packed]) == [Packed("anna@example.org")]
    assert transfer({" A": 1}, dict[Email, int]) == {"a": 1}


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (pydantic.JsonValue, {"a": [1]}), (pydantic.Json[list[int]], [1]), (pydantic.Base64Bytes, b"\xff"),
        (Annotated[int, "a remark"], 1), (pydantic.StrictInt, 1), (pydantic.SkipValidation[int], 1),
        (Annotated[list[str], pydantic.BeforeValidator(str.split), pydantic.PlainSerializer(" ".join)], ["a"]),
    ],
)  # fmt: skip
def test_annotation_that_only_describes_an_encoding_is_no_constraint(annotation, value):
    assert transfer(value, annotation) == value


def test_new_constraint_leaves_stored_values_readable():
    codec = Codec()
    assert codec.decoder_for(Line).decode(codec.encode(Line(0))) == Line(0)
    assert method(Line).with_old_rules.decode_arguments(codec.encode((Line(0),))) == (Line(0),)


class Login(BaseModel):
    password: Annotated[str, AfterValidator(lambda text: f"hash of {text}")]


@dataclasses.dataclass
class Price:
    cents: int

    def __post_init__(self):
        self.cents *= 100


class Card(BaseModel):
    number: str

    @pydantic.field_serializer("number")
    def mask(self, number):
        return "****"


@pytest.mark.parametrize(
    ("annotation", "value", "message"),
    [
        (Login, Login(password="swordfish"), "the field password of Login would change each time"),
        (Login, {"password": "swordfish"}, "the field password of Login would change each time"),
        (list[Price], [Price(5)], "the field cents of Price would change each time"),
        (Annotated[str, AfterValidator(lambda text: text + "!")], "swordfish", "would change each time"),
        (Card, Card(number="swordfish"), "a serializer would change the field number of Card"),
    ],
)
def test_value_that_its_own_code_would_rewrite_is_refused(annotation, value, message):
    one = method(annotation)
    for encode in (
        lambda: one.encode_arguments((value,), {}),
        lambda: one.encode_result(value),
        lambda: Checks(Codec()).encode_state(value, annotation),
    ):
        with pytest.raises((InvalidArgument, ValueError), match=message) as raised:
            encode()
        assert "swordfish" not in str(raised.value)


app = q.App("bank")


@app.sharded(slots=1)
class Account(q.Component[Annotated[int, Field(gt=0)]]):
    @q.call(idempotent=True)
    async def withdraw(self, cents: PositiveInt) -> int:
        await self.state.put(balance := await self.state.get(int, default=100) - cents)
        return balance

    @q.call(idempotent=True)
    async def deposit(self, cents: int = Field(5, gt=0)) -> int:
        return cents

    @q.call(idempotent=True)
    async def forward(self, cents: int) -> None:
        await self.send(Account.at(2).withdraw, cents)

    @q.call(idempotent=True)
    async def keep(self, count: int) -> None:
        await self.state.map("lines", Line).put("a", Line(count))


@app.task
async def charge(cents: PositiveInt, email: Email = "") -> str:
    return email


@app.workflow
class Refund(q.Workflow[PositiveInt, int]):
    approved = q.Signal(Line)

    async def run(self, cents: int) -> int:
        return cents * (await self.approved.wait()).count


@in_event_loop
async def test_constraints_hold_on_every_way_into_an_app():
    api, refusal = FastAPI(), "greater than 0"
    api.include_router(router(app, expose=[Account.withdraw], authorize=lambda request, call: q.Allow("anna")))
    async with run_app(app), httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://bank") as http:
        response = await http.post("/Account/1/withdraw", json={"cents": -5000})
        assert (response.status_code, response.json()["field"]) == (422, "cents")
        account, run = Account.at(1), Refund.at("r")
        await run.start(5)
        for request in (
            lambda: account.withdraw(-5000), lambda: account.deposit(0), lambda: Account.at(0),
            lambda: charge.start(0), lambda: charge.aenqueue(0), lambda: Refund.at("other").start(0),
            lambda: run.signal(Refund.approved, Line(0)),
            lambda: parse_arguments(Account.__quorate__.methods["withdraw"], [b"-5000"]),
        ):  # fmt: skip
            with pytest.raises(InvalidArgument, match=refusal):
                await request()
        for call in account.forward, account.keep:
            with pytest.raises(CallFailed, match=refusal):
                await call(0)
        await run.signal(Refund.approved, Line(2))
        assert [await account.withdraw(1), await account.deposit(), await run.result()] == [99, 5, 10]
        assert await charge.execute(1, " Anna@Example.org") == "anna@example.org"
