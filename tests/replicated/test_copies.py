"""A copy lacks the fields that its code does not know. That matters for an added field, but not for a removed one."""

import copy
import dataclasses
import sys
from dataclasses import dataclass, field
from dataclasses import replace as changed
from typing import Any, TypedDict

import msgspec
import pytest

import quorate
from quorate.replicated.classes import machine_of
from quorate.replicated.codec import encode
from quorate.replicated.unknown import Survey, field_names

helpers = sys.modules[__name__]


@dataclass
class Order:
    count: int

    @property
    def emptied(self) -> Order:
        return dataclasses.replace(self, count=0)


class Row(TypedDict):
    count: int


def clone(order: Order) -> Order:
    return copy.copy(order)


class Line(msgspec.Struct, frozen=True):
    count: int


def closing_over(function: Any) -> Any:
    return lambda order: function(order)


def importing_lazily(source: str) -> Any:
    """Return the function `make` of a new module."""
    namespace = {"__name__": __name__}
    exec(source, namespace)
    return namespace["make"]


COPIES = {
    "replace": (Order, lambda order: dataclasses.replace(order, count=0)),
    "twice": (Order, lambda order: dataclasses.replace(copy.copy(order), count=0)),
    "alias": (Order, lambda order: changed(order, count=0)),
    "property": (Order, lambda order: order.emptied),
    "module": (Order, lambda order: helpers.clone(order)),
    "deepcopy": (Order, lambda order: copy.deepcopy({"nested": [order]})["nested"][0]),
    "struct": (Line, lambda line: msgspec.structs.replace(line, count=0)),
    "lazy function": (Order, importing_lazily("lazy from copy import copy\nmake = lambda order: copy(order)")),
    "lazy module": (Order, importing_lazily("lazy import copy\nmake = lambda order: copy.copy(order)")),
    "vars": (Order, lambda order: Order(**vars(order))),
    "__dict__": (Order, lambda order: Order(**order.__dict__)),
    "asdict": (Order, lambda order: Order(**dataclasses.asdict(order))),
    "closure": (Order, closing_over(copy.copy)),
    "unpacking": (Row, lambda row: {**row, "count": 0}),
    "union": (Row, lambda row: row | {"count": 0}),
    "comprehension": (Row, lambda row: {key: value or 0 for key, value in row.items()}),
}


def take_snapshot_after(item: Any, make_copy: Any, *command: str, upgraded: Any = ()) -> Any:
    @dataclass
    class Book:
        orders: dict[str, item] = field(default_factory=dict)
        limit: int | None = None  # not a union of dicts

        @quorate.command
        def repeat(self, name: str) -> None:
            self.orders[name] = make_copy(self.orders["a"])

        @quorate.command
        def create(self, name: str) -> None:
            self.orders[name.replace(" ", "")] = item(count=1)

    machine = machine_of(Book)
    machine.upgrade(dict(upgraded))
    machine.restore(encode({"orders": {"a": {"count": 1, "note": "fragile"}}}), [])
    assert machine.apply(1, encode(command)) is None
    machine.check_snapshot(data := machine.snapshot())
    return msgspec.msgpack.decode(data)["orders"]


@pytest.mark.parametrize("name", ["a", "b"], ids=["replaces the original", "keeps the original"])
@pytest.mark.parametrize("way", COPIES)
def test_snapshot_is_refused_only_after_a_command_that_copies_an_added_field(way: str, name: str) -> None:
    item, make_copy = COPIES[way]
    take_snapshot_after(item, make_copy, "create", name)
    for upgraded in ({}, {item.__name__: ["count"], "Book": ["orders", "note"]}):
        with pytest.raises(quorate.InvalidArgument, match="the command repeat may have copied"):
            take_snapshot_after(item, make_copy, "repeat", name, upgraded=upgraded)
    orders = take_snapshot_after(item, make_copy, "repeat", name, upgraded={item.__name__: ["count", "note"]})
    assert {key: order.get("note") for key, order in orders.items()} == {"a": "fragile", name: None}


def test_command_runs_with_the_functions_of_the_standard_library() -> None:
    seen = []
    with pytest.raises(quorate.InvalidArgument):
        take_snapshot_after(Order, lambda order: seen.append(dataclasses.replace) or Order(0), "repeat", "b")
    assert seen == [changed]


@pytest.mark.parametrize(("names", "is_added"), [(["count"], True), (["count", "note"], False)])
def test_field_of_an_array_is_told_by_its_position(names: list[str], is_added: bool) -> None:
    class Pair(msgspec.Struct, array_like=True):
        count: int

    survey = Survey([Pair], {"Pair": names})
    survey.visit("pair", Pair(1), encode([1, "fragile"]))
    assert [carrier.has_added for carrier in survey.carriers.values()] == [is_added]


def test_classes_with_one_name_store_no_fields() -> None:
    other = dataclasses.make_dataclass("Order", ["note"])
    assert field_names([Order, other, Line]) == {"Line": ["count"]}
