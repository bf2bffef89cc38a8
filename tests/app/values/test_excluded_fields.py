"""An excluded field that has a serializer keeps its value, and the digest that Quorate 0.3 stored for it."""

import dataclasses
from datetime import date
from decimal import Decimal
from enum import Enum
from typing import Annotated

import pytest
from pydantic import (
    AfterValidator,
    Base64Bytes,
    Base64Str,
    BaseModel,
    BeforeValidator,
    Field,
    Json,
    PlainSerializer,
    PlainValidator,
    SerializeAsAny,
    StringConstraints,
    create_model,
)
from typing_extensions import TypedDict

from quorate.app.values.codec import Codec

TWICE = "WVdKalpBPT0="  # Base64 of Base64, so that decoding it twice raises nothing


class Color(Enum):
    RED = 1


class Point:
    def __init__(self, x):
        self.x = x

    def __eq__(self, other):
        return self.x == other.x


def hidden(kind):
    return Annotated[kind, Field(exclude=True)]


def model_with(annotation, given):
    return create_model("Model", shown=(int, 1), field=(annotation, ...))(field=given)


def round_trip(value):
    codec = Codec()
    return codec.decode(codec.encode(value), type(value))


class Login(BaseModel):
    password: hidden(Annotated[str, PlainSerializer(lambda _: "***")])


@dataclasses.dataclass
class Photo:
    data: hidden(Base64Bytes)


class Keys(TypedDict):
    token: hidden(str)


ByName = Annotated[
    Color,
    PlainSerializer(lambda color: color.name),
    BeforeValidator(lambda given: given if isinstance(given, Color) else Color[given]),
]
FIELDS = {
    "Base64": (hidden(Base64Bytes), TWICE),
    "Json": (hidden(Json[str]), '"\\"1\\""'),
    "masked": (Login, {"password": "secret"}),
    "masked subclass": (SerializeAsAny[Login], {"password": "secret"}),
    "rounded": (hidden(Annotated[Decimal, PlainSerializer(float)]), "0.1000000000000000001"),
    "for display": (hidden(Annotated[date, PlainSerializer(lambda day: f"{day:%d %B}")]), "2026-03-02"),
    "raises": (hidden(Annotated[int, PlainSerializer(lambda _: 1 / 0)]), 7),
    "by name": (hidden(ByName), "RED"),
    "dataclass": (list[Photo], [{"data": TWICE}]),
    "TypedDict": (Keys, {"token": "t"}),
}
DIGESTS = {
    "Base64": "ad53609c20eae6e6",
    "Json": "e597db10bcedc3f8",
    "masked": "87eebc2db5f6f09a",
    "masked subclass": "87eebc2db5f6f09a",
    "rounded": "ccb46b6a2fb2cfd6",
    "for display": "a3db395820deb0e6",
    "raises": "f9cbd26cc2039b63",
    "by name": "6d08b8ccd2510899",
    "dataclass": "9f995f041be3fc52",
    "TypedDict": "306ab6a373aa2120",
}
"""From ``Codec().digest`` of commit 735118fa."""


@pytest.mark.parametrize("name", FIELDS)
def test_value_arrives_whether_its_serializer_encodes_it_or_loses_it(name):
    value = model_with(*FIELDS[name])
    assert round_trip(value) == value


@pytest.mark.parametrize("name", FIELDS)
def test_digest_is_that_of_the_last_release_for_sender_and_receiver(name):
    value = model_with(*FIELDS[name])
    assert [Codec().digest(one).hex() for one in (value, round_trip(value))] == [DIGESTS[name]] * 2


def test_field_that_only_its_serializer_can_encode_arrives_and_has_a_digest():
    kind = hidden(Annotated[Point, PlainValidator(Point), PlainSerializer(lambda point: point.x)])
    first, second = model_with(kind, 1), model_with(kind, 2)
    assert round_trip(first) == first
    assert Codec().digest(first) != Codec().digest(second)


@pytest.mark.parametrize("wrap", [hidden, lambda kind: kind], ids=["excluded", "shown"])
@pytest.mark.parametrize(
    "constraint", [Field(coerce_numbers_to_str=True), Field(pattern="."), StringConstraints(strip_whitespace=True)]
)
def test_constraint_on_text_does_not_drop_the_serializer(wrap, constraint):
    checked = Annotated[Base64Str, AfterValidator(str), Field(pattern=".")]
    for kind, given in (Base64Str, TWICE), (checked, TWICE), (Json[str], '"\\"1\\""'):
        value = model_with(wrap(Annotated[kind, constraint]), given)
        assert round_trip(value) == value
