"""The words of `quorate app call` arrive as they were typed, or are refused."""

import dataclasses
import re
import uuid
from decimal import Decimal
from typing import Any

import msgspec
import pydantic
import pytest

import quorate.app as q
from quorate.app.admin.arguments import parse_arguments
from quorate.app.model.methods import Method
from quorate.app.values.codec import Codec
from quorate.errors import InvalidArgument

LONG = "1234567890123456789.01"


@dataclasses.dataclass(frozen=True)
class Line:
    price: Decimal
    weight: float = 0.0
    zip: str = ""


class Order(pydantic.BaseModel):
    total: Decimal = Decimal(0)
    count: int = 0
    zip: str = pydantic.Field("", alias="postalCode")
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4, repr=False)


class Terse(msgspec.Struct, omit_defaults=True):
    count: int = 0
    note: str = ""


def parse(annotation, *words):
    async def pay(self, value, note=""):
        pass

    pay.__annotations__ = {"value": annotation, "note": str}
    return parse_arguments(Method("Till", "pay", q.call(pay), Codec()), [word.encode() for word in words])[0]


@pytest.mark.parametrize(
    ("annotation", "word", "expected"),
    [
        (Decimal, LONG, Decimal(LONG)),
        (Decimal, "value=100.00", Decimal("100.00")),
        (Decimal | None, "1e999", Decimal("1e999")),
        (Line, f'{{"weight": 1.10, "price": {LONG}}}', Line(Decimal(LONG), 1.1)),
        (frozenset[Line], f'[{{"price": {LONG}}}]', frozenset({Line(Decimal(LONG))})),
        (tuple[Decimal, float, str], '[1.50, 1.50, "1.5"]', (Decimal("1.50"), 1.5, "1.5")),
        (dict[int, Decimal], f'{{"$map": [[1, {LONG}]]}}', {1: Decimal(LONG)}),
        (Order, f'{{"total": {LONG}}}', Order(total=Decimal(LONG))),
        (Terse, '{"count": 0, "note": ""}', Terse()),
        (float, "3.14159265358979323846", 3.141592653589793),
        (Any, "[0.1, 1e22, -0.0]", [0.1, 1e22, -0.0]),
        (str, '"10115"', "10115"),
        (str, "01067", "01067"),
    ],
)
def test_value_arrives_as_typed(annotation, word, expected):
    assert repr(parse(annotation, word)) == repr(expected)


def test_set_keeps_numbers_that_are_equal_as_floats():
    assert parse(set[Decimal], f"[2.5, {LONG}, {LONG}1]") == {Decimal("2.5"), Decimal(LONG), Decimal(f"{LONG}1")}


@pytest.mark.parametrize(
    ("annotation", "words", "advice"),
    [
        (str, ["10115"], "single quotes: '\"10115\"'"),
        (str, ["1.10", "true"], "single quotes: '\"1.10\"'"),
        (int, ["7", "note=null"], "single quotes: '\"null\"'"),
        (Line, ['{"price": 1, "zip": 10115}'], "text needs double quotes"),
        (Order, ['{"zip": 10115}'], "text needs double quotes"),
        (Any, [f"[{LONG}]"], f"value[0]: the number {LONG} would become"),
        (Order, ['{"count": 9007199254740993.0}'], "value.count: the number 9007199254740993.0 would become"),
        (float, ["1e999"], "would become the float inf"),
        (float, ["1e-999"], "would become the float 0.0"),
        (Decimal, ["1" * 30], "in double quotes for a Decimal"),
        (list[Line], ['[{"price": 1, "wieght": 2}]'], "wieght"),
        (Order, ['{"postalCode": "10115"}'], "postalCode"),
        (Any, ['{"a": 1, "a": 2}'], "occurs twice"),
        (Any, ['{"$map": [[1, 1], [1, 2]]}'], "occurs twice"),
        (int, ["value=1", "value=2"], "given twice"),
        (int, ["1", "value=2"], "unexpected argument 'value'"),
    ],
)
def test_value_that_would_change_is_refused(annotation, words, advice):
    with pytest.raises(InvalidArgument, match=re.escape(advice)):
        parse(annotation, *words)
