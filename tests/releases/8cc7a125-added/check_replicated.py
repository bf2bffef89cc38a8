"""Replicated classes whose logs release 8cc7a125 trims, and arguments that it takes without a warning."""

import copy
import dataclasses
import functools
import random
import sys
import time
import warnings
from collections import Counter
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import ClassVar
from uuid import UUID

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "8cc7a125/programs"))

import msgspec
from support import PATIENCE, run_all, same

import quorate

CALLS = 100


@dataclass
class Backends:
    weights: dict[str, int] = field(default_factory=dict)

    @quorate.command
    def put(self, name: str, weight: int) -> None:
        self.weights[name] = weight


@dataclass
class WithRandom(Backends):
    def __post_init__(self):
        self.random = random.Random()

    def look(self):
        return self.random.choice(list(self.weights))


@dataclass
class WithSharedRandom(Backends):
    dice = random.Random()

    def look(self):
        return self.dice.choice(list(self.weights))


class Statistics:
    reads = 0


@dataclass
class WithHelper(Backends):
    def __post_init__(self):
        self.statistics = Statistics()

    def look(self):
        self.statistics.reads += 1


@dataclass
class WithCacheOfReads(Backends):
    labels: ClassVar[dict[int, str]] = {}
    hits: ClassVar[int] = 0

    def look(self):
        type(self).hits += 1
        return self.labels.setdefault(self.weights["a"], "label")


@dataclass
class WithCacheOfCommands(Backends):
    squares: ClassVar[dict[int, int]] = {}

    @quorate.command
    def put(self, name: str, weight: int) -> None:
        if weight not in self.squares:
            self.squares[weight] = weight**2
        self.weights[name] = self.squares[weight]

    def look(self):
        return len(self.squares)


@dataclass
class WithTime(Backends):
    @functools.cached_property
    def first_read(self):
        return time.time()

    def look(self):
        return self.first_read


@dataclass
class WithReport(Backends):
    @functools.cached_property
    def report(self):
        return time.time(), len(self.weights)

    @quorate.command
    def put(self, name: str, weight: int) -> None:
        self.weights[name] = weight
        self.__dict__.pop("report", None)

    def look(self):
        return self.report


def has_short_log(what, client):
    entries = client.count(prefix=".quorate/replicated/object/live/log/")
    same(f"{what}: the log has {entries} entries, and is short", entries < CALLS // 2, True)


def call_many(client, cls, call):
    """Closing a replica waits for its snapshot, so the length of the log does not depend on the machine's speed."""
    for _ in range(10):
        with client.replicated("object", cls, log_bytes=1000, timeout=PATIENCE) as replica:
            for number in range(CALLS // 10):
                call(replica, number)


def test_attributes_of_a_process_do_not_keep_the_log():
    def put_and_look(replica, number):
        replica.call(cls.put, "a", number)
        with replica.read() as backends:
            backends.look()

    for cls in Backends.__subclasses__():
        with quorate.local() as client:
            call_many(client, cls, put_and_look)
            has_short_log(cls.__name__, client)


def book_of(order, change):
    @dataclass
    class Book:
        orders: dict[str, order] = field(default_factory=dict)

        @quorate.command
        def put(self, name: str, value: order) -> None:
            self.orders[name] = value

        @quorate.command
        def set_count(self, name: str, count: int) -> None:
            self.orders[name] = change(self.orders[name], count)

    return Book


def copy_and_set(order, count):
    order = copy.copy(order)
    order.count = count
    return order


def test_class_drops_a_field_and_copies_its_objects():
    ways = {
        "dataclasses": (dataclasses.make_dataclass, lambda order, count: dataclasses.replace(order, count=count)),
        "msgspec": (msgspec.defstruct, lambda order, count: msgspec.structs.replace(order, count=count)),
        "copy": (dataclasses.make_dataclass, copy_and_set),
    }
    for way, (define, change) in ways.items():
        noted, plain = define("Order", [("count", int), ("note", str)]), define("Order", [("count", int)])
        first, second = book_of(noted, change), book_of(plain, change)
        with quorate.local() as client:
            with client.replicated("object", first, timeout=PATIENCE) as replica:
                for name in "ab":
                    replica.call(first.put, name, noted(1, "fragile"))
            call_many(client, second, lambda replica, count, cls=second: replica.call(cls.set_count, "a", count))
            has_short_log(way, client)
            with client.replicated("object", second, timeout=PATIENCE) as replica, replica.read() as book:
                same(way, book.orders, {"a": plain(CALLS // 10 - 1), "b": plain(1)})


@dataclass
class Point:
    x: float


@dataclass
class Echo:
    @quorate.command
    def echo(self, price: float, sizes: list[int], due: datetime, counts: dict[str, int], id: UUID, point: Point):
        return price, sizes, due, counts, id, point


def test_arguments_are_converted_without_a_warning():
    due, id = datetime(2020, 1, 1, tzinfo=timezone(timedelta(hours=2))), UUID(int=1)
    with quorate.local() as client, client.replicated("echo", Echo) as replica, warnings.catch_warnings():
        warnings.simplefilter("error")
        for sizes, point in ((1,), Point(1)), ({1}, {"x": 1}):
            result = replica.call(Echo.echo, 5, sizes, due, Counter("aa"), str(id), point)
            same("the arguments", result, (5.0, [1], due, {"a": 2}, id, Point(1.0)))


if __name__ == "__main__":
    run_all(globals())
