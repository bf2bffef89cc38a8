"""A replica that loads a snapshot has to behave like one that has applied the commands. Equality does not show that."""

from __future__ import annotations

import threading
import uuid
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone

import msgspec
import pytest

import quorate
from quorate.replicated.classes import machine_of
from replicated.objects import latest, stored

NOON = datetime(2020, 1, 1, 12, tzinfo=timezone.utc)


@dataclass(frozen=True)
class Price:
    cents: float = 0


class Address(msgspec.Struct, frozen=True):
    lines: Sequence[str] = ()


@dataclass
class Order:
    counts: dict[str, int] = field(default_factory=dict)
    due: datetime | None = NOON
    price: Price = Price()
    address: Address = Address()  # noqa: RUF009


@dataclass
class Shop:
    orders: list[Order] = field(default_factory=list)
    urgent: dict[str, Order | None] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.seen: set[str] = set()
        self.lock = threading.Lock()

    @quorate.command
    def hurry(self) -> None:
        self.orders.append(Order())
        self.urgent["a"] = self.orders[0]

    @quorate.command
    def add(self) -> None:
        self.orders[0].counts["pen"] = 1


@dataclass
class IndexedShop(Shop):
    def __post_init__(self) -> None:
        self.first = self.urgent["a"] = self.orders[0] if self.orders else None
        for order in self.orders:
            order.counts = Counter(order.counts)


def check(shop: Shop) -> None:
    machine = machine_of(type(shop))
    machine.state = shop
    machine.check_snapshot(machine.snapshot())


def test_replicas_agree_although_a_command_stores_one_object_twice(
    threads: quorate.Client, caplog: pytest.LogCaptureFixture
) -> None:
    with threads.replicated("stock", Shop, timeout=60) as replica:
        replica.call(Shop.hurry)
        threads.replicated("stock", Shop, log_bytes=1, timeout=60).close()
        replica.call(Shop.add)
        assert stored(threads, Shop) == latest(replica)
    assert "Shop.urgent[] is also stored elsewhere" in caplog.text


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda shop: shop.orders.append(shop.orders[0]), "also stored elsewhere"),
        (lambda shop: shop.urgent.update(a=None, b=Order(shop.orders[0].counts)), "counts is also stored elsewhere"),
        (lambda shop: shop.orders.append(Order(defaultdict(int))), "the defaultdict in Shop.orders"),
        (lambda shop: shop.orders.append(Order(Counter())), "the Counter in Shop.orders"),
        (lambda shop: shop.orders.append(Order(due=NOON.astimezone(timezone(timedelta(hours=1))))), "time zone"),
        (lambda shop: setattr(shop.orders[0], "is_paid", True), "is_paid would be lost; make it a field of Order"),
        (lambda shop: shop.seen.add("a"), "seen would be lost"),
    ],
)
def test_snapshot_that_is_equal_but_behaves_differently_is_refused(
    change: Callable[[Shop], None], message: str
) -> None:
    shop = Shop([Order()])
    change(shop)
    with pytest.raises(quorate.InvalidArgument, match=message):
        check(shop)


def test_immutable_values_may_be_shared_and_post_init_may_rebuild_the_rest() -> None:
    check(Shop([Order(), Order(due=None)], {"a": None, "b": Order()}))
    check(IndexedShop([Order(), Order()]))


def test_default_that_differs_between_replicas_is_refused(threads: quorate.Client) -> None:
    @dataclass
    class Unique(Shop):
        id: uuid.UUID = field(default_factory=uuid.uuid4)

    with pytest.raises(quorate.InvalidArgument, match="the default of id changes"):
        threads.replicated("stock", Unique)
