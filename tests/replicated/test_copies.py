"""A copy that old code makes lacks the fields of new code, so old code must not store it in a snapshot."""

import copy
import dataclasses
import sys
from dataclasses import dataclass, field
from dataclasses import replace as changed
from typing import Any, TypedDict

import pytest

import quorate
from quorate.replicated.classes import machine_of
from quorate.replicated.codec import encode

helpers = sys.modules[__name__]


@dataclass
class Order:
    count: int

    @property
    def emptied(self) -> "Order":
        return dataclasses.replace(self, count=0)


class Row(TypedDict):
    count: int


def clone(order: Order) -> Order:
    return copy.copy(order)


COPIES = {
    "replace": (Order, lambda order: dataclasses.replace(order, count=0)),
    "alias": (Order, lambda order: changed(order, count=0)),
    "vars": (Order, lambda order: Order(**vars(order))),
    "__dict__": (Order, lambda order: Order(**order.__dict__)),
    "property": (Order, lambda order: order.emptied),
    "module": (Order, lambda order: helpers.clone(order)),
    "unpacking": (Row, lambda row: {**row, "count": 0}),
    "union": (Row, lambda row: row | {"count": 0}),
    "comprehension": (Row, lambda row: {key: value or 0 for key, value in row.items()}),
}


def take_snapshot_after(item: Any, make_copy: Any, *command: str) -> None:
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
    machine.restore(encode({"orders": {"a": {"count": 1, "note": "fragile"}}}), [])
    assert machine.apply(1, encode(command)) is None
    machine.check_snapshot(machine.snapshot())


@pytest.mark.parametrize("name", ["a", "b"], ids=["replaces the original", "keeps the original"])
@pytest.mark.parametrize("way", COPIES)
def test_snapshot_is_refused_only_after_a_command_that_copies(way: str, name: str) -> None:
    take_snapshot_after(*COPIES[way], "create", name)
    with pytest.raises(quorate.InvalidArgument, match="the command repeat may have copied"):
        take_snapshot_after(*COPIES[way], "repeat", name)
