"""JSON arrives in the declared types as it was written, or the error names the field."""

import dataclasses
import json
from datetime import date
from decimal import Decimal
from typing import Any

import msgspec
import pydantic
import pytest

import quorate.app as q
from quorate.app.model.methods import Method
from quorate.app.values.codec import Codec
from quorate.app.values.json import InvalidField, parse_json, read_arguments, read_value
from quorate.errors import InvalidArgument


@dataclasses.dataclass
class Line:
    price: Decimal
    photo: bytes = b""


class Order(pydantic.BaseModel):
    lines: list[Line] = []
    count: int = 0


class Terse(msgspec.Struct, omit_defaults=True):
    count: int = 0


def read(annotation, text, **options):
    return read_value(parse_json(text.encode()), annotation, Codec(), **options)


def arguments(text):
    async def pay(self, order: Order, *, note: str = "none"):
        pass

    return read_arguments(Method("Till", "pay", q.call(pay), Codec()), parse_json(text.encode()))


@pytest.mark.parametrize(
    ("annotation", "text", "expected"),
    [
        (Line, '{"price": 12.50, "photo": "/w=="}', Line(Decimal("12.50"), b"\xff")),
        (Line, '{"price": "12.50", "photo": {"$bytes": "/w=="}}', Line(Decimal("12.50"), b"\xff")),
        (Order, '{"lines": [{"price": 1.10, "photo": "ab"}]}', Order(lines=[Line(Decimal("1.10"), b"ab")])),
        (dict[int, Decimal] | None, '{"7": 1.50}', {7: Decimal("1.50")}),
        (dict[date, bytes], '{"2026-03-02": "/w=="}', {date(2026, 3, 2): b"\xff"}),
        (tuple[bytes, str], '["/w==", "/w=="]', (b"\xff", "/w==")),
        (None, "null", None),
    ],
)
def test_value_arrives_as_written(annotation, text, expected):
    assert repr(read(annotation, text)) == repr(expected)


@pytest.mark.parametrize(
    ("annotation", "text", "field"),
    [
        (list[Line], '[{"price": 1}, {"price": 1, "foto": ""}]', "[1].foto"),
        (Line, '{"price": 1, "$foto": ""}', "$foto"),
        (list[Line], '[{"price": 1}, {"price": []}]', "[1].price"),
        (Line, "{}", "price"),
        (Line, '{"price": 1, "photo": "not Base64"}', "photo"),
        (Order, '{"lines": [{"price": "x"}]}', "lines[0].price"),
        (Order, '{"cuont": 1}', "cuont"),
        (Any, '{"a": [0.1234567890123456789]}', "a[0]"),
        (Any, '{"a": ["\\ud800"]}', "a[0]"),
        (Any, '{"a": 99999999999999999999999}', "a"),
        (int, '"1"', ""),
    ],
)
def test_error_names_the_field(annotation, text, field):
    with pytest.raises(InvalidField) as caught:
        read(annotation, text)
    assert caught.value.field == field


def test_object_becomes_all_arguments_in_order():
    assert arguments('{"order": {"count": 2}}') == (Order(count=2), "none")
    assert arguments('{"note": "x", "order": {}}') == (Order(), "x")


@pytest.mark.parametrize(
    ("text", "field"),
    [("[]", ""), ("{}", "order"), ('{"order": {}, "nte": 1}', "nte"), ('{"order": {"count": []}}', "order.count")],
)
def test_wrong_arguments_name_the_method_and_the_field(text, field):
    with pytest.raises(InvalidField, match=r"^Till\.pay\(\): ") as caught:
        arguments(text)
    assert caught.value.field == field


def test_keys_that_become_equal_are_refused():
    with pytest.raises(InvalidArgument, match="occurs twice"):
        read(dict[float, str], '{"1.0": "a", "1.00": "b"}')


def test_only_a_shell_is_told_about_single_quotes():
    with pytest.raises(InvalidField, match="single quotes"):
        read(str, "10115", is_shell=True)
    with pytest.raises(InvalidField, match="text needs double quotes") as caught:
        read(str, "10115")
    assert "single" not in str(caught.value)


def test_shell_never_takes_text_for_base64():
    with pytest.raises(InvalidField, match="Expected `bytes`"):
        read(bytes, '"abcd"', is_shell=True)


def test_large_value_is_decoded_only_a_few_times():
    decoded = []

    @dataclasses.dataclass
    class Counted:
        items: dict[str, Terse]
        numbers: dict[str, float]

        def __post_init__(self):
            decoded.append(self)

    names = list(map(str, range(500)))
    text = json.dumps({"items": {name: {"count": 0} for name in names}, "numbers": dict.fromkeys(names, "pi")})
    assert len(read(Counted, text.replace('"pi"', "3.14159265358979323846")).numbers) == 500
    assert len(decoded) < 5


def test_deep_value_is_refused():
    value = []
    for _ in range(5000):
        value = [value]
    with pytest.raises(InvalidField, match="nested too deeply"):
        read_value(value, Any, Codec())


def test_json_in_a_windows_code_page_is_refused_with_its_cause():
    with pytest.raises(InvalidArgument, match="save it as UTF-8"):
        parse_json('{"name": "Müller"}'.encode("cp1252"))
