"""Two versions of a method: what the receiver would drop is refused, unless it is the sender's default."""

import asyncio
import dataclasses
import enum
from pathlib import Path
from typing import Generic, Literal, NamedTuple, TypeVar
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, create_model
from typing_extensions import TypedDict

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import adjust_pauses, until
from quorate import InvalidArgument, Unsupported
from quorate.app.model.methods import Method
from quorate.app.values.codec import Codec

T = TypeVar("T")


def bank(*, has_currency):
    """Return a version of an app. Each component runs only in workers that have its label."""
    app = q.App("bank")

    class Old(q.Component[str]):
        @q.call(idempotent=True)
        async def pay(self, cents: int) -> None:
            await self.add(f"{cents} EUR")

        @q.stream
        async def quote(self, cents: int):
            yield cents

        @q.read
        async def show(self) -> list[str]:
            return await self.state.get(list[str], default=[])

        async def add(self, line):
            await self.state.put([*await self.show(), line])

    class New(Old):
        @q.call(idempotent=True)
        async def pay(self, cents: int, currency: str = "EUR") -> None:
            await self.add(f"{cents} {currency}")

        @q.stream
        async def quote(self, cents: int, currency: str = "EUR"):
            yield cents

    account = app.sharded(slots=1, name="Account", where=["accounts"])(New if has_currency else Old)

    @app.sharded(slots=1, where=["shops"])
    class Shop(q.Component[str]):
        @q.call(idempotent=True)
        async def sell(self, currencies: list[str]) -> None:
            for currency in currencies:
                await self.send(account.at("anna").pay, 3, currency)

    return app, account, Shop


@in_event_loop
async def test_call_with_an_argument_that_the_worker_would_drop_is_unsupported():
    (old, _, _), (new, account, _) = bank(has_currency=False), bank(has_currency=True)
    async with quorate.aio.local() as client, old.run(client, labels=["accounts"]), new.connect(client):
        anna = account.at("anna", timeout=60)
        with pytest.raises(Unsupported, match=r"Account.pay\(\) would drop argument number 2"):
            await anna.pay(3, "JPY")
        with pytest.raises(Unsupported):
            await anext(anna.quote(3, "JPY"))
        await anna.pay(4)
        await anna.pay(5, currency="EUR")
        assert await anna.show() == ["4 EUR", "5 EUR"]


@in_event_loop
async def test_message_waits_for_a_version_that_takes_it_also_if_an_old_one_delivers_it(monkeypatch):
    adjust_pauses(monkeypatch)
    (old, old_account, _), (new, account, shop) = bank(has_currency=False), bank(has_currency=True)
    refused, receive = asyncio.Event(), Method.receive_arguments

    def observe(*arguments):
        try:
            return receive(*arguments)
        except Unsupported:
            refused.set()
            raise

    monkeypatch.setattr(Method, "receive_arguments", observe)
    async with quorate.aio.local() as client:
        async with new.run(client, labels=["shops"]):
            await shop.at("a", timeout=60).sell(["EUR", "JPY", "EUR"])
        async with old.run(client, labels=["shops", "accounts"]):
            await refused.wait()
            assert await old_account.at("anna", timeout=60).show() == ["3 EUR"]
        async with new.run(client, labels=["shops", "accounts"]):
            await until(account.at("anna", timeout=60).show, ["3 EUR", "3 JPY", "3 EUR"])


@in_event_loop
async def test_request_can_be_repeated_after_its_method_has_gained_a_parameter():
    async with quorate.aio.local() as client:
        for has_currency in False, True, False:
            app, account, _ = bank(has_currency=has_currency)
            async with app.run(client, labels=["accounts"]):
                anna = account.at("anna", timeout=60, idempotency_key="first")
                await anna.pay(3)
                assert await anna.show() == ["3 EUR"]
                with pytest.raises(InvalidArgument, match="other arguments"):
                    await anna.pay(*(3, "JPY") if has_currency else (4,))


def method(annotation):
    async def take(self, value: annotation) -> None: ...

    return Method("Thing", "take", q.call(take), Codec())


def transfer(value, sent_as, received_as):
    sender = method(sent_as)
    return method(received_as).receive_arguments(sender.encode_arguments((value,), {}), sender.signature)[0]


def named_tuple(fields):
    cls = NamedTuple("Line", [field[:2] for field in fields])
    cls._field_defaults = {field[0]: field[2] for field in fields if field[2:]}
    return cls


RECORDS = {
    "dataclass": lambda fields: dataclasses.make_dataclass("Line", fields),
    "struct": lambda fields: msgspec.defstruct("Line", fields, rename="upper", tag=True, omit_defaults=True),
    "array": lambda fields: msgspec.defstruct("Line", fields, array_like=True, tag=True),
    "model": lambda fields: create_model("Line", **{name: (*rest, ...)[:2] for name, *rest in fields}),
    "attrs": lambda fields: attrs.make_class(
        "Line", {name: attrs.field(type=kind, default=(*rest, attrs.NOTHING)[0]) for name, kind, *rest in fields}
    ),
    "tuple": named_tuple,
}


@dataclasses.dataclass
class Box(Generic[T]):
    item: T


PLACES = [
    (lambda cls: cls, lambda line: line),
    (lambda cls: list[cls | None], lambda line: [None, line]),
    (lambda cls: dict[UUID, tuple[int, cls]], lambda line: {UUID(int=1): (1, line)}),
    (lambda cls: Box[cls], Box),
    (lambda cls: TypedDict("Lines", {"first": cls}), lambda line: {"first": line}),
]


@pytest.mark.parametrize(("annotate", "wrap"), PLACES)
@pytest.mark.parametrize("kind", RECORDS)
def test_field_that_the_receiver_would_drop_is_refused_unless_it_is_the_default(kind, annotate, wrap):
    old, new = RECORDS[kind]([("cents", int)]), RECORDS[kind]([("cents", int), ("currency", str, "EUR")])
    refusal = InvalidArgument if kind == "tuple" else Unsupported  # a NamedTuple reads no further items
    with pytest.raises(refusal):
        transfer(wrap(new(cents=3, currency="JPY")), annotate(new), annotate(old))
    if kind != "tuple":
        assert transfer(wrap(new(cents=3)), annotate(new), annotate(old)) == wrap(old(cents=3))
        assert transfer(wrap(old(cents=3)), annotate(old), annotate(new)) == wrap(new(cents=3))


class Order(BaseModel):
    cents: int


def test_defaults_of_all_kinds_may_be_dropped_but_not_generated_or_required_values():
    class Richer(Order):
        tags: list[str] = Field(default_factory=list)
        roles: list[str] = Field(default_factory=lambda: ["user"])
        home: Path = Path("/")
        note: str | None = None
        parent: Richer | None = None

    assert transfer(Richer(cents=1, note=None), Richer, Order) == Order(cents=1)
    with pytest.raises(Unsupported, match=r"drop value\.roles:"):
        transfer(Richer(cents=1, roles=[]), Richer, Order)
    for field in (UUID, Field(default_factory=uuid4)), (int, Field(default_factory=iter(range(9)).__next__)):
        with pytest.raises(Unsupported, match=r"value\.id"):
            transfer((cls := create_model("Order", __base__=Order, id=field))(cents=1), cls, Order)
    with pytest.raises(Unsupported, match=r"value\.id"):
        transfer({"cents": 1, "id": 0}, TypedDict("New", {"cents": int, "id": int}), TypedDict("Old", {"cents": int}))


def test_default_of_one_member_of_a_union_does_not_excuse_another():
    old = [create_model(name, kind=(Literal[name], name)) for name in "AB"]
    new = [create_model("A", __base__=old[0], count=(int, 0)), create_model("B", __base__=old[1], count=int)]
    with pytest.raises(Unsupported):
        transfer(new[1](count=0), new[0] | new[1], old[0] | old[1])


def test_field_that_the_receiver_keeps_or_converts_is_accepted():
    class Open(BaseModel, extra="allow"): ...

    class Renamed(BaseModel):
        amount: int

        @pydantic.model_validator(mode="before")
        @classmethod
        def rename(cls, data):
            return {"amount": data["cents"]} if "cents" in data else data

    assert transfer(Order(cents=1), Order, Open).cents == transfer(Order(cents=1), Order, Renamed).amount == 1


def test_sender_without_a_signature_is_served_as_before():
    assert method(int).receive_arguments(msgspec.msgpack.encode([3, "JPY"]), b"") == (3,)


class Early(BaseModel):
    lines: list[NewLine]


class EarlyAndOld(BaseModel):
    lines: list[Order]


class NewLine(Order):
    currency: str = "EUR"


def test_model_that_names_a_class_before_its_definition_is_checked():
    sender = method(Early)  # before pydantic has completed the model for its first instance
    receiver = method(EarlyAndOld)
    assert receiver.receive_arguments(sender.encode_arguments((Early(lines=[NewLine(cents=3)]),), {}), sender.signature)
    data = sender.encode_arguments((Early(lines=[NewLine(cents=3, currency="JPY")]),), {})
    with pytest.raises(Unsupported, match=r"value\.lines\.currency"):
        receiver.receive_arguments(data, sender.signature)


def test_generated_value_beside_a_validator_does_not_pass_for_the_use_of_a_field():
    class Stamped(Order):
        id: UUID = Field(default_factory=uuid4)
        _secret: UUID = pydantic.PrivateAttr(default_factory=uuid4)

        @pydantic.model_validator(mode="after")
        def accept(self):
            return self

    with pytest.raises(Unsupported, match=r"value\.currency"):
        transfer(NewLine(cents=3, currency="JPY"), NewLine, Stamped)


class Color(enum.Enum):
    RED = "red"


def test_defaults_without_an_order_or_an_equal_and_with_enums_may_be_dropped():
    class Richer(Order):
        roles: set[int] = Field(default_factory=lambda: {0, 8, 16})
        ratio: float = float("nan")
        colors: list[Color] = Field(default_factory=lambda: [Color.RED])

    for roles in {0, 8, 16}, set([16, 8, 0]):  # noqa: C405 - the order of insertion decides that of iteration
        assert transfer(Richer(cents=1, roles=roles), Richer, Order) == Order(cents=1)
    with pytest.raises(Unsupported, match=r"drop value\.roles:"):
        transfer(Richer(cents=1, roles={0, 8}), Richer, Order)


def test_factory_with_an_effect_is_not_called_for_the_signature():
    class Ticket:
        def __new__(cls):
            calls.append(1)

    calls = []
    method(dataclasses.make_dataclass("Job", [("number", int, dataclasses.field(default_factory=Ticket))]))
    assert not calls


def test_field_that_both_versions_drop_is_no_difference_between_them():
    newer = create_model("Order", __base__=Order, note=(str, ""))
    data = msgspec.msgpack.encode([[{"cents": 1, "id": 5}]])  # as a message that was stored before its sender checked
    assert method(list[Order]).receive_arguments(data, method(list[newer]).signature) == ([Order(cents=1)],)

    class Open(Order, extra="allow"): ...

    for value, annotation in (Open(cents=1, id=5), Open), ({"cents": 1, "id": 5}, dict[str, int]):
        with pytest.raises(Unsupported, match=r"value\.id"):
            transfer(value, annotation, Order)
