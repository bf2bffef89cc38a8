"""What MessagePack alone would lose still arrives: types without an annotation, unset fields and secrecy."""

import dataclasses
import enum
import random
from collections.abc import AsyncIterator
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any, TypedDict
from uuid import UUID, uuid4

import httpx
import msgspec
import pytest
from fastapi import FastAPI
from pydantic import BaseModel, Field, RootModel, Secret, SecretStr, create_model

import quorate.app as q
from app.support.event_loop import in_event_loop
from quorate import CallFailed, InvalidArgument
from quorate.app.http import router
from quorate.app.model.methods import Method
from quorate.app.values._scan import has_flags
from quorate.app.values.checks import Checks
from quorate.app.values.codec import Codec
from quorate.app.values.hidden import MASK
from quorate.app.values.json import show, to_json
from quorate.app.values.shapes import Shapes
from quorate.testing import run_app
from quorate.values.annotations import Field as Parameter

codec = Codec()
checks = Checks(codec)

TYPED = [
    Decimal("15"), Decimal("-1.10E+30"), Decimal("0." + "3" * 60), Decimal("Infinity"), UUID(int=7), date(2026, 1, 2),
    datetime(2026, 1, 2, 3, 4, 5, 6), datetime(2026, 1, 2, tzinfo=UTC), time(3, 4), time(3, 4, 5, 6, UTC),
    timedelta(0), timedelta(days=-1, microseconds=5), timedelta(days=2),
]  # fmt: skip
TEXTS = [msgspec.to_builtins(value) for value in TYPED]


def method(annotation):
    async def take(self, value: annotation) -> annotation: ...

    return Method("Thing", "take", q.call(take), codec)


def copies(value, annotation):
    """Return the value as it arrives as an argument, as a result and as state."""
    one, (state, misfit) = method(annotation), checks.encode_state(value, annotation, strictness="whole")
    assert not misfit
    return [
        one.decode_arguments(one.encode_arguments((value,), {}))[0],
        one.decode_result(one.encode_result(value)),
        codec.decode(state, annotation),
    ]


@dataclasses.dataclass(frozen=True)
class Event:
    name: str
    data: dict[str, Any]


class Note(BaseModel, extra="allow"):
    anything: Any


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        *((Any, value) for value in TYPED), (Any, TYPED + TEXTS), (dict, dict.fromkeys(TYPED, TYPED)),
        (dict, dict.fromkeys(TEXTS)), (tuple[str, Any], ("15", TYPED)), (set, set(TYPED)),
        (list[Event], [Event("15", {"2026-01-02": TYPED})]), (Note, Note(anything=TYPED, further=TYPED[4])),
    ],
)  # fmt: skip
def test_decimals_ids_dates_and_times_need_no_annotation(annotation, value):
    for copy in copies(value, annotation):
        assert copy == value
        assert isinstance(value, set) or repr(copy) == repr(value)


def test_note_is_invisible_to_an_annotation_and_to_operators():
    data = method(Any).encode_result([Decimal("15"), {UUID(int=1): date(2026, 1, 2)}])
    assert codec.decode(data, tuple[Decimal, dict[UUID, str]]) == (Decimal("15"), {UUID(int=1): "2026-01-02"})
    assert show(data) == ["15", {str(UUID(int=1)): "2026-01-02"}]


def test_plain_data_has_no_flags():
    draw = random.Random(1)

    def value(depth):
        if depth and draw.random() < 0.7:
            items = [value(depth - 1) for _ in range(draw.choice([0, 2, 17]) // depth)]
            return draw.choice([items, {str(uuid4()): item for item in items}])
        size = draw.choice([0, 31, 32, 255, 256])
        return draw.choice([draw.random(), draw.randbytes(size), draw.randbytes(size).hex(), -(2**31) - 1, 2**63 - 1])

    for sample in (value(3) for _ in range(200)):
        data = codec.encode(sample)
        assert not has_flags(data) or codec.decode(data) == sample
        has_flags(data[: len(data) // 2])


class Color(enum.Enum):
    RED = "red"


def test_subclass_of_str_is_no_key():
    with pytest.raises(InvalidArgument, match="the key is a Region, and not plain text"):
        Profile.__quorate__.encode_key(enum.StrEnum("Region", "eu").eu)
    assert Profile.__quorate__.encode_key(codec.decode(codec.encode(SecretStr("eu")))) == b"eu"


def test_enum_for_a_parameter_without_an_annotation_is_refused():
    with pytest.raises(InvalidArgument, match="a Color would arrive as plain data"):
        method(Any).encode_arguments((Color.RED,), {})


class Address(BaseModel):
    city: str = ""
    is_verified: bool = False


class Patch(BaseModel):
    name: str = ""
    is_public: bool = True
    may_receive_messages_from_all_other_users: bool = True
    id: UUID = Field(default_factory=uuid4)
    pin: Secret[float] = Field(default_factory=lambda: Secret(0.5))
    remark: str = Field("", exclude=True)
    home: Address = Address()
    others: dict[str, list[Address]] = {}


@pytest.mark.parametrize(
    "patch",
    [Patch(), Patch(name="anna"), Patch(is_public=True, remark=""), Patch(home={"city": "Rome"}, others={"a": [{}]})],
)
def test_model_knows_which_fields_were_set(patch):
    holder = dataclasses.make_dataclass("Holder", [("item", Patch)])
    arrived = [
        *copies(patch, Patch), *(one[0] for one in copies([patch], list[Patch | Address])),
        *(one.item for one in copies(holder(patch), holder)),
        *(one.root[0] for one in copies(RootModel[list[Patch]]([patch]), RootModel[list[Patch]])),
    ]  # fmt: skip
    for copy in arrived:
        assert (copy, copy.model_fields_set) == (patch, patch.model_fields_set)
        assert copy.model_dump(exclude_unset=True) == patch.model_dump(exclude_unset=True)
    assert show(codec.encode(patch)).items() >= {"pin": MASK, "remark": MASK, "is_public": True}.items()


def test_unset_field_keeps_its_value_if_the_default_changes():
    later = create_model("Address", city=(str, "Rome"), is_verified=(bool, True))
    assert codec.decode(codec.encode(Address()), later) == later(city="", is_verified=False)


@dataclasses.dataclass
class Payment:
    cents: int


@dataclasses.dataclass
class Foreign(Payment):
    currency: str = "JPY"


class Money(BaseModel):
    cents: int


class Yen(Money):
    currency: str = "JPY"


class Invoice(BaseModel):
    totals: list[Money]


class Totals(TypedDict):
    cents: int


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Payment, Foreign(500)), (dict[str, list[Payment | None]], {"a": [None, Foreign(5)]}), (Money, Yen(cents=5)),
        (Invoice, Invoice(totals=[Yen(cents=500)])), (Payment, Yen(cents=500)), (Money | Address, Yen(cents=500)),
        *((cls, {"cents": 500, "currency": "JPY"}) for cls in (Payment, Money, Totals)),
    ],
)  # fmt: skip
def test_argument_or_state_with_a_field_that_its_annotation_lacks_is_refused(annotation, value):
    with pytest.raises(InvalidArgument, match="currency"):
        method(annotation).encode_arguments((value,), {})
    with pytest.raises(ValueError, match="currency"):
        checks.encode_state(value, annotation, strictness="whole")
    assert method(annotation).with_old_rules.encode_arguments((value,), {})


class User(BaseModel):
    name: str = "anna"
    password: SecretStr = SecretStr("swordfish")
    notes: list[str] = Field(["swordfish"], exclude=True)
    pins: Secret[list[int]] = Secret([4711])
    weight: Secret[float] = Secret(47.11)


def test_secret_without_an_annotation_is_usable_and_stays_hidden_when_it_is_passed_on():
    data = codec.encode(User())
    received = codec.decode(data, dict[str, Any])
    assert received == to_json(data)
    assert User(**received) == User()
    for passed_on in {**received}, [received["password"], received["pins"]], Note(anything=received):
        for data_again in method(Any).encode_result(passed_on), checks.encode_state(passed_on, Any, False, "whole")[0]:
            assert not any(secret in str(show(data_again)) for secret in ("swordfish", "4711", "47.11"))
    shapes = Shapes(codec, [Parameter("value", 0, Any)])
    assert codec.digest(received) == codec.digest(to_json(data))
    assert shapes.of([[received, Payment(1)]]) == shapes.of([[to_json(data), Payment(1)]])


def test_excluded_field_of_a_dataclass_is_hidden_without_an_annotation():
    row = dataclasses.make_dataclass("Row", [("name", str), ("pin", Annotated[str, Field(exclude=True)])])
    assert show(method(Any).encode_result({"row": row("anna", "4711")})) == {"row": {"name": "anna", "pin": MASK}}


app, heard = q.App("arrival"), []


@app.sharded(slots=1)
class Profile(q.Component[str]):
    @q.call(idempotent=True)
    async def register(self, user: User) -> None:
        await self.state.put(user)

    @q.call(idempotent=True)
    async def rename(self, name: str) -> None:
        await self.state.put(await self.show() | {"name": name})

    @q.read
    async def show(self) -> dict[str, Any]:
        return await self.state.get(dict[str, Any], default={})

    @q.call(idempotent=True)
    async def update(self, patch: Patch) -> dict[str, Any]:
        return patch.model_dump(exclude_unset=True)

    @q.call(idempotent=True)
    async def remember(self, value):
        await self.state.map("values", Any).put("a", value)
        await self.send(Profile.at("other").hear, await self.state.map("values", Any).get("a"))

    @q.call(idempotent=True)
    async def hear(self, value):
        heard.append(value)

    @q.stream
    async def repeat(self, value) -> AsyncIterator[Any]:
        yield value

    @q.call(idempotent=True)
    async def pay(self, payment: Payment) -> None:
        await self.send(Profile.at("other").pay, Foreign(payment.cents))


@app.on("values")
async def listen(value):
    heard.append(value)


@app.task
def triple(amount, *more, **named):
    return [amount * 3, more, named]


@app.task
async def apply(patch: Patch, payment: Payment | None = None) -> list[str]:
    return sorted(patch.model_fields_set)


@app.workflow
class Collect(q.Workflow[Any, Any]):
    said = q.Signal(Any)
    paid = q.Signal(Payment)

    async def run(self, input):
        return [input, await self.echo(input), await self.said.wait()]

    @q.step
    async def echo(self, value):
        return value


@in_event_loop
async def test_values_arrive_on_every_way_through_an_app():
    api = FastAPI()
    exposed = [Profile.show, Profile.update]
    api.include_router(router(app, expose=exposed, authorize=lambda request, call: q.Allow("anna")))
    async with run_app(app) as rig, httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://a") as http:
        anna, run = Profile.at("anna"), Collect.at("run")
        assert await triple.execute(Decimal("15"), *TYPED, a=TYPED[4]) == [Decimal("45"), TYPED, {"a": TYPED[4]}]
        await run.start(TYPED)
        for request in (
            lambda: run.signal(Collect.paid, Foreign(500)), lambda: anna.pay(Foreign(500)),
            lambda: apply.start(Patch(), Foreign(500)),
        ):  # fmt: skip
            with pytest.raises(InvalidArgument, match="Foreign would arrive as Payment, without currency"):
                await request()
        with pytest.raises(CallFailed, match="Foreign would arrive as Payment"):
            await anna.pay(Payment(500))
        await run.signal(Collect.said, TYPED)
        await anna.remember(TYPED)
        await app.broadcast("values", TYPED)
        await rig.settle()
        assert [*await run.result(), *heard, *[value async for value in anna.repeat(TYPED)]] == 6 * [TYPED]

        assert await apply.execute(Patch(name="anna")) == ["name"]
        response = await http.post("/Profile/anna/update", json={"patch": {"name": "anna"}})
        assert response.json() == {"name": "anna"}

        await anna.register(User())
        await anna.rename("ben")
        shown = (await http.get("/Profile/anna/show")).json()
        assert shown == {"name": "ben", "password": MASK, "pins": MASK, "weight": MASK}
        assert (await anna.show())["password"] == "swordfish"
