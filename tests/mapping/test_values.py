"""Text values are converted to the right type, or an error says what to write."""

from __future__ import annotations

import sys
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from ipaddress import IPv4Network
from pathlib import Path
from typing import Annotated, Any, Literal, TypedDict

import msgspec
import pytest

from quorate import ConfigError, InvalidArgument
from quorate.mapping.follower import KeyChange
from quorate.mapping.shapes import Plain, shape_of
from quorate.mapping.table import SettingsTable


class Color(Enum):
    RED = "red"


class Database(msgspec.Struct):
    host: str = "localhost"
    port: int = 5432


class Settings(msgspec.Struct):
    rate: float = 1.0
    count: Annotated[int, msgspec.Meta(ge=1)] = 1
    debug: bool = False
    name: str | None = None
    wait: timedelta = timedelta(0)
    price: Decimal = Decimal(0)
    color: Color = Color.RED
    hosts: list[str] = []
    anything: Any = None
    db: Database | None = None
    routes: dict[str, int] = {}
    tenants: dict[str, Database] = {}


def build(type: Any, **values: bytes | str) -> Any:
    """Return the mapping's value for these keys. ``db__port`` stands for the key db/port."""
    rows = {
        key.replace("__", "/").encode(): KeyChange(value.encode() if isinstance(value, str) else value, revision)
        for revision, (key, value) in enumerate(values.items(), 1)
    }
    table: SettingsTable[Any] = SettingsTable("config/", shape_of(type))
    table.apply(rows)
    return table.value


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (b"42", 42), (b" 42\r\n", 42), (b"\xef\xbb\xbf42\r\n", 42), ("42".encode("utf-16"), 42), (b"-1.5", -1.5),
        (b"true", True), (b"FALSE", False), (b"null", None), (b"eu-west", "eu-west"), (b'"no"', "no"), (b"", ""),
        (b"[80, 443]", [80, 443]), (b'{"a": 1}', {"a": 1}), (b"NaN", "NaN"), (b"1e999", "1e999"), (b"007", "007"),
        ("Zoë\r\nZoë".encode(), "Zoë\nZoë"),
    ],
)  # fmt: skip
def test_plain_values_are_recognized(value: bytes, expected: Any) -> None:
    built = build(None, x=value)["x"]
    assert built == expected
    assert type(built) is type(expected)


@pytest.mark.parametrize(
    ("value", "advice"),
    [
        (b"yes", 'write true, or "yes" in quotation marks'),
        (b"Off", 'write false, or "Off" in quotation marks'),
        (b"1,5", "write 1.5 for a number, [1,5] for a list"),
        (b"{a: 1}", "it is not valid JSON"),
        (b"[" * 100_000, "it is not valid JSON"),
        (b"caf\xe9", "byte 0xe9 is not UTF-8; save it as UTF-8"),
        ("42".encode("utf-16-le"), "save it as UTF-8"),
    ],
)
def test_ambiguous_plain_values_are_refused(value: bytes, advice: str) -> None:
    with pytest.raises(ConfigError) as caught:
        build(None, x=value)
    assert "config/x" in str(caught.value)
    assert advice in str(caught.value)


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("rate", "2", 2.0), ("rate", b"\xef\xbb\xbf2.5\r\n", 2.5), ("count", "3", 3), ("count", "3.0", 3),
        ("debug", "yes", True), ("debug", "ON", True), ("debug", "no", False), ("debug", "off\r\n", False),
        ("debug", "1", True), ("debug", "True", True), ("name", "yes", "yes"), ("name", "1.10", "1.10"),
        ("name", '"quoted"', "quoted"), ("name", "[urgent] hello", "[urgent] hello"), ("name", "{", "{"),
        ("wait", "5", timedelta(seconds=5)), ("wait", "PT1M", timedelta(minutes=1)), ("price", "1.10", Decimal("1.10")),
        ("color", "red", Color.RED), ("hosts", '["a", "b"]', ["a", "b"]), ("anything", "[1]", [1]),
        ("db", '{"port": 1}', Database(port=1)), ("db__port", "1", Database(port=1)),
        ("routes__a__b", "7", {"a/b": 7}), ("routes", '{"a": 7}', {"a": 7}),
        ("tenants__acme__port", "1", {"acme": Database(port=1)}),
    ],
)  # fmt: skip
def test_values_are_converted_to_their_field_types(name: str, value: str | bytes, expected: Any) -> None:
    assert getattr(build(Settings, **{name: value}), name.partition("__")[0]) == expected


@pytest.mark.parametrize(
    ("name", "value", "advice"),
    [
        ("rate", "1,5", "expected float; write 1.5 with a point"),
        ("rate", "fast", "expected float"),
        ("count", "0", "expected `int` >= 1"),
        ("debug", "maybe", "expected bool; write true or false"),
        ("hosts", "a, b", 'expected array; write JSON, as ["a", "b"]'),
        ("hosts", "[a]", "JSON is malformed"),
        ("color", "blue", "invalid enum value 'blue'"),
        ("db", "localhost", 'expected object; write JSON, as {"a": 1}'),
        ("db__port", "x", "expected int"),
        ("anything", "yes", "write true"),
        ("name", b"\xff\xfe\x00", "is not UTF-16"),
    ],
)
def test_typed_value_errors_name_the_key_and_the_cause(name: str, value: str | bytes, advice: str) -> None:
    with pytest.raises(ConfigError) as caught:
        build(Settings, **{name: value})
    assert f"config/{name.replace('__', '/')}" in str(caught.value)
    assert advice in str(caught.value)


@pytest.mark.parametrize(
    ("type", "text", "expected"),
    [
        (int, "+5", 5), (int, "1_000", 1000), (float, ".5", 0.5), (float, "-.5", -0.5), (float, "5.", 5),
        (float, "1.000", 1), (float, "1e3", 1000), (int | float, "+.5", 0.5), (Decimal, ".50", Decimal("0.50")),
        (str | None, "null", None), (str | None, '"null"', "null"), (str | None, "none", "none"), (str, "null", "null"),
        (str, "+5", "+5"), (int | str, "1.000", "1.000"), (Path | None, "null", None),
        (timedelta, "30s", timedelta(seconds=30)), (timedelta, "1h 30m", timedelta(minutes=90)),
        (timedelta, "2 Days", timedelta(2)), (timedelta, "1:30:00", timedelta(minutes=90)),
        (timedelta, "500ms", timedelta(seconds=0.5)), (timedelta, ".5", timedelta(seconds=0.5)),
        (time, "03:00", time(3)), (time, "3:00 UTC", time(3, tzinfo=UTC)),
        (date, "20270102", date(2027, 1, 2)), (date, "2027/1/2", date(2027, 1, 2)),
        (datetime, "20270102", datetime(2027, 1, 2)), (datetime | None, "2027-01-02 3:00", datetime(2027, 1, 2, 3)),
        (datetime, "2027-01-02T03:00:00Z", datetime(2027, 1, 2, 3, tzinfo=UTC)),
        (datetime, "1798848000", datetime(2027, 1, 2, tzinfo=UTC)),
        (Path, "/var/log", Path("/var/log")), (Path, "~/log", Path.home() / "log"), (Path, "[a]", Path("[a]")),
        (IPv4Network, "10.0.0.0/8", IPv4Network("10.0.0.0/8")),
        (list[datetime], "[20270102]", [datetime(2027, 1, 2)]), (list[Path], '["a"]', [Path("a")]),
        (tuple[str, time], '["3:00", "3:00"]', ("3:00", time(3))),
        (dict[str, timedelta], '{"a": "1d"}', {"a": timedelta(1)}), (Database, '{"port": "+1"}', Database(port=1)),
    ],
)  # fmt: skip
def test_common_notations_are_read_as_meant(type: Any, text: str, expected: Any) -> None:
    assert build(dict[str, type], x=text) == {"x": expected}


@pytest.mark.parametrize(
    ("type", "text", "advice"),
    [
        (int, "1,000", "write 1000 without"), (int, "1.000", "write 1000 without"), (int, "1 000 000", "write 1000000"),
        (int, "1,5", "a whole number"), (int, "0644", "leading zeros"), (int, "30s", "without a unit"),
        (int | None, "", "or null"), (float, "1,000", "write 1000 without a separator, or 1.0 with a point"),
        (Any, "1,000", "write 1000 without"), (Decimal, "9,90", "write 9.9 "), (float, "50%", "without a unit"),
        (timedelta, "03:00", "1h30m"), (timedelta, "1M", "1h30m"), (timedelta, "999999999999w", "1h30m"),
        (time, "3pm", "24-hour"), (date, "01/02/2027", "2027-01-02"), (datetime, "2027", "2027-01-02"),
        (datetime, "202701020300", "2027-01-02"), (datetime, "20271301", "2027-01-02"),
        (datetime, "31012027", "2027-01-02"), (Path, "", "write . for"), (Color, "RED", "one of red"),
        (Literal["a", "b"], "c", "one of a, b"),
    ],
)  # fmt: skip
def test_ambiguous_notations_are_refused_with_the_form_to_write(type: Any, text: str, advice: str) -> None:
    with pytest.raises(ConfigError) as caught:
        build(dict[str, type], x=text)
    assert advice in str(caught.value)


def test_dataclasses_and_dictionaries_can_be_types() -> None:
    @dataclass
    class Plan:
        rate: float
        hosts: list[str] = field(default_factory=list)

    Limits = TypedDict("Limits", {"rate": float})  # noqa: UP013
    assert build(Plan, rate="2") == Plan(2.0)
    assert build(Limits, rate="2") == {"rate": 2.0}
    assert build(dict[str, bool], a="yes", b__c="no") == {"a": True, "b/c": False}
    assert build(dict, a="1") == {"a": 1}
    with pytest.raises(ConfigError, match="config/rate is missing; set it with `quorate put config/rate VALUE`"):
        build(Plan)


def test_renamed_fields_are_read_and_unknown_keys_are_refused() -> None:
    class Camel(msgspec.Struct, rename="camel"):
        max_rate: int = 1

    class Strict(msgspec.Struct, forbid_unknown_fields=True):
        rate: int = 1

    assert build(Camel, maxRate="5", other=b"\xff").max_rate == 5
    assert build(Settings, rate__deep="x").rate == 1.0
    with pytest.raises(ConfigError, match="unknown field `rtae`"):
        build(Strict, rtae="5")


def test_field_with_two_values_is_refused() -> None:
    with pytest.raises(ConfigError, match="config/db and config/db/port are both set; delete one of them"):
        build(Settings, db='{"port": 1}', db__port="2")


@pytest.mark.parametrize("type", [int, list[int], "Settings", 5])
def test_types_without_keys_are_refused(type: Any) -> None:
    with pytest.raises(
        InvalidArgument, match=r"expected a msgspec\.Struct, a dataclass, a TypedDict, a pydantic model"
    ):
        shape_of(type)


def test_only_types_need_msgspec(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "msgspec", None)
    assert build(None, x="1") == {"x": 1}
    with pytest.raises(ConfigError, match="pip install msgspec"):
        shape_of(Settings)


def test_invalid_value_delays_the_writes_of_its_transaction() -> None:
    table: SettingsTable[dict[str, Any]] = SettingsTable("", Plain())
    table.apply(
        {
            b"host": KeyChange(b"one", 1),
            b"port": KeyChange(b"1", 2),
            b"old": KeyChange(b"x", 3),
            b".quorate/x": KeyChange(b"no", 4),
        }
    )
    assert table.value == {"host": "one", "port": 1, "old": "x"}
    table.apply(
        {
            b"host": KeyChange(b"two", 5),
            b"port": KeyChange(b"1,5", 5),
            b"old": KeyChange(None, 5),
            b"free": KeyChange(b"1", 6),
        }
    )
    assert table.value == {"host": "one", "port": 1, "old": "x", "free": 1}
    assert list(table.errors) == ["port"]
    table.apply({b"port": KeyChange(b"2", 7)})
    assert table.value == {"host": "two", "port": 2, "free": 1}
    assert not table.errors


def test_deleted_required_key_keeps_its_last_value_and_delays_no_others() -> None:
    class Required(msgspec.Struct):
        rate: int
        debug: bool = False

    table: SettingsTable[Required] = SettingsTable("config/", shape_of(Required))
    table.apply({b"rate": KeyChange(b"1", 1)})
    table.apply({b"rate": KeyChange(None, 2)})
    assert table.value == Required(1)
    assert "config/rate is missing" in str(table.errors["config/rate"])
    table.apply({b"debug": KeyChange(b"yes", 3)})
    assert table.value == Required(1, True)
    table.apply({b"rate": KeyChange(b"5", 4)})
    assert table.value == Required(5, True)
    assert not table.errors


@pytest.mark.parametrize("key", ["pin", "note", "tokens", "accounts", "accounts/a/pin"])
def test_error_of_a_hidden_setting_does_not_show_its_value(key: str) -> None:
    pydantic = pytest.importorskip("pydantic")
    account = make_dataclass("Account", [("pin", pydantic.Secret[int])])
    fields = [
        ("pin", pydantic.Secret[int]), ("note", Annotated[int, pydantic.Field(exclude=True)]),
        ("tokens", list[pydantic.SecretStr]), ("accounts", dict[str, account]), ("port", int),
    ]  # fmt: skip
    shape = shape_of(make_dataclass("Settings", fields))
    with pytest.raises(ConfigError, match=f"config/{key}") as raised:
        shape.decode("config/", key, b"swordfish")
    assert "swordfish" not in str(raised.value)
    with pytest.raises(ConfigError, match="swordfish"):
        shape.decode("config/", "port", b"swordfish")
