"""A replica that loads a snapshot has to behave like one that has applied the commands. Equality does not show that."""

from __future__ import annotations

import functools
import itertools
import math
import random
import threading
import types
import uuid
import warnings
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any, ClassVar

import msgspec
import pytest

import quorate
from polling import until
from quorate.replicated.classes import machine_of
from replicated.objects import HOME, compact, latest, stored

NOON = datetime(2020, 1, 1, 12, tzinfo=UTC)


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


class Helper:
    def __init__(self) -> None:
        self.total = 0


@dataclass
class Quiet:
    hidden: Any = field(default=None, compare=False)


class Slotted:
    __slots__ = ("slot",)


@dataclass
class Workshop(Slotted, Shop):
    quiet: Quiet = field(default_factory=Quiet)
    anything: Any = None
    weights: dict[float, set[float]] = field(default_factory=dict)
    recent: deque[Price] = field(default_factory=lambda: deque(maxlen=2))
    days: dict[str, deque[datetime] | None] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.helper, self.random, self.ids, self.choose = Helper(), random.Random(1), itertools.count(), min
        self.changed = threading.Event()
        self.quiet.parent = self

    @functools.cached_property
    def cache(self) -> list[int]:
        return []

    @quorate.command
    def sell(self, prices: deque[Price]) -> None:
        self.recent += prices

    @quorate.command
    def double(self, value, other=None):
        return value * 2


def with_command(base: type, change: Callable[[Any], None]) -> Any:
    """Return a subclass whose command `run` makes a change."""

    def run(self) -> None:
        change(self)

    return type(base.__name__, (base,), {"run": quorate.command(run)})


OUTSIDE_FIELDS = {
    "slot": lambda shop: setattr(shop, "slot", 1),
    "choose": lambda shop: setattr(shop, "choose", max),
    "helper": lambda shop: setattr(shop.helper, "total", 1),
    "random": lambda shop: shop.random.random(),
    "ids": lambda shop: next(shop.ids),
    "cache": lambda shop: shop.cache.append(1),
}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda shop: setattr(shop.quiet, "hidden", Decimal(1)), "the Decimal in Workshop.quiet.hidden into str"),
        (lambda shop: setattr(shop, "anything", deque()), "the deque in Workshop.anything"),
        *((change, f"{name} would be lost") for name, change in OUTSIDE_FIELDS.items()),
    ],
)
def test_snapshot_is_refused_for_data_that_equality_does_not_see(change: Callable[[Any], None], message: str) -> None:
    shop = with_command(Workshop, change)(weights={math.nan: {math.nan, 1.0}}, days={"a": deque([NOON]), "b": None})
    shop.changed.set()
    assert shop.cache == []
    check(shop)
    shop.run()
    with pytest.raises(quorate.InvalidArgument, match=message):
        check(shop)


@pytest.mark.parametrize("name", OUTSIDE_FIELDS)
def test_attribute_that_no_command_uses_belongs_to_the_process(name: str) -> None:
    shop = Workshop()
    OUTSIDE_FIELDS[name](shop)
    check(shop)


def draw(shop: Any) -> float:
    return shop.random.random()


def drawing(function: Callable[[Any], None]) -> Callable[[Any], None]:
    @functools.wraps(function)
    def wrapper(shop: Any) -> None:
        shop.random.random()
        function(shop)

    return wrapper


@functools.cache
def drawer() -> Callable[[Any], float]:
    return lambda shop: shop.random.random()


class Notary:
    def supervise(self, shop: Any) -> None:
        shop.random.random()


ACTIONS = {"draw": draw}
NOTARY = Notary()


@dataclass
class Raffle(Workshop):
    def __post_init__(self) -> None:
        super().__post_init__()
        self.pick = self.random.random
        self.clerk = Clerk()
        self.clerk.shop = self


class Clerk:
    def work(self) -> None:
        self.shop.random.random()


@pytest.mark.parametrize(
    "change",
    [
        lambda shop: ACTIONS["draw"](shop),
        lambda shop: getattr(shop, "RANDOM".lower()).random(),
        lambda shop: vars(shop)["random"].seed(2),
        lambda shop: shop.pick(),
        lambda shop: shop.clerk.work(),
        drawing(lambda shop: None),
        lambda shop: drawer()(shop),
        lambda shop: NOTARY.supervise(shop),
        NOTARY.supervise,
    ],
    ids=["table", "getattr", "vars", "stored function", "helper", "decorator", "cached", "global", "bound method"],
)
def test_snapshot_is_refused_if_a_command_reaches_an_attribute_indirectly(change: Callable[[Any], None]) -> None:
    shop = with_command(Raffle, change)()
    check(shop)
    shop.run()
    with pytest.raises(quorate.InvalidArgument, match="would be lost"):
        check(shop)


@dataclass
class Catalog(Shop):
    def __post_init__(self) -> None:
        self.sizes, self.names, self.reads, self.banner = {}, None, 0, "open"

    def look(self) -> None:
        self.sizes[len(self.orders)] = 1
        self.names = sorted(self.urgent)
        self.reads += 1

    def close(self) -> None:
        self.banner = None


def reset(shop: Any) -> None:
    shop.names = None
    shop.reads = 0
    shop.sizes.clear()
    shop.sizes.pop(1, None)


def replace_caches(shop: Any) -> None:
    shop.sizes = {}
    shop.names = None


@pytest.mark.parametrize("change", [lambda shop: None, reset, replace_caches])
def test_cache_that_only_reads_fill_belongs_to_the_process(change: Callable[[Any], None]) -> None:
    shop = with_command(Catalog, change)()
    shop.run()
    shop.look()
    check(shop)


@pytest.mark.parametrize(
    "change",
    [
        lambda shop: shop.look(),
        lambda shop: shop.close(),
        lambda shop: shop.sizes.update(a=1),
        lambda shop: setattr(shop, "names", ["a"]),
        lambda shop: (reset(shop), shop.sizes.setdefault(1, 1)),
    ],
)
def test_snapshot_is_refused_if_a_command_fills_the_cache_of_reads(change: Callable[[Any], None]) -> None:
    shop = with_command(Catalog, change)()
    shop.run()
    with pytest.raises(quorate.InvalidArgument, match="would be lost"):
        check(shop)


def choose_names(shop: Any) -> None:
    shop.names = ["a"] if not shop.orders else None


def test_snapshot_is_refused_if_a_command_only_sometimes_empties_an_attribute() -> None:
    shop = with_command(Catalog, choose_names)()
    shop.run()
    with pytest.raises(quorate.InvalidArgument, match="names would be lost"):
        check(shop)


@pytest.mark.parametrize("fields", [{"anything": (1,)}, {"weights": {1: set()}}, {"weights": {1.0: {2}}}])
def test_change_of_a_type_alone_is_a_warning(fields: dict[str, Any], caplog: pytest.LogCaptureFixture) -> None:
    check(Workshop(**fields))
    assert [record.levelname for record in caplog.records if "decoding turns the" in record.message] == ["WARNING"]


def test_all_replicas_load_a_snapshot_that_changes_a_type(threads: quorate.Client) -> None:
    cls = with_command(Workshop, lambda shop: setattr(shop, "anything", (1, 2)))
    with threads.replicated("stock", cls, timeout=60) as reader:
        with threads.replicated("stock", cls, log_bytes=1, timeout=60) as writer:
            writer.call(cls.run)
            until(lambda: latest(writer).anything == latest(reader).anything == [1, 2])
        assert stored(threads, cls).anything == [1, 2]


def test_field_without_an_annotation_is_reported_and_keeps_the_log(
    threads: quorate.Client, caplog: pytest.LogCaptureFixture
) -> None:
    @dataclass
    class Careless:
        counts = {}  # noqa: RUF012
        total = 0
        limit = 5
        rates: ClassVar[dict[str, int]] = {"a": 1}
        tally: dict[str, int] = field(default_factory=Counter)

        @quorate.command
        def add(self, item: str) -> None:
            self.total = len(self.counts) + 1

    with threads.replicated("stock", Careless, timeout=60) as replica:
        assert [name for name in ("counts", "total", "limit", "rates", "tally") if f".{name}" in caplog.text] == [
            "counts", "total", "tally"
        ]  # fmt: skip
        replica.call(Careless.add, "pen")
    threads.replicated("stock", Careless, log_bytes=1, timeout=60).close()
    assert "total would be lost" in caplog.text
    assert threads.count(prefix=f"{HOME}live/log/") == 1


def test_deque_keeps_its_items_and_its_bound(threads: quorate.Client, caplog: pytest.LogCaptureFixture) -> None:
    with threads.replicated("stock", Workshop, timeout=60) as replica:
        replica.call(Workshop.sell, deque([Price(1.0), Price(2.0)]))
        compact(threads, Workshop)
        replica.call(Workshop.sell, deque([Price(3.0)]))
        with pytest.raises(quorate.InvalidArgument, match="the deque in"):
            replica.call(Workshop.double, deque())
    assert stored(threads, Workshop).recent == deque([Price(2.0), Price(3.0)])
    assert not [record for record in caplog.records if record.name == "quorate.replicated"]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (float, 5),
        (list[int], (1, 2)),
        (list[int], {1}),
        (frozenset[int], [1, 1]),
        (Any, [{"a": (1,)}]),
        (datetime, NOON.astimezone(timezone.max)),
        (list[datetime], [NOON.astimezone(timezone.max)]),
        (dict[str, int], Counter("aab")),
        (uuid.UUID, str(uuid.UUID(int=1))),
        (Price, {"cents": 5}),
        (Price, Price(5)),
        (Address, Address(("street",))),
    ],
    ids=repr,
)
def test_argument_that_only_changes_its_form_causes_no_warning(annotation: Any, value: Any) -> None:
    def take(self, value) -> None: ...

    take.__annotations__["value"] = annotation
    cls = type("Taking", (Shop,), {"take": quorate.command(take)})
    machine = machine_of(cls)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert machine.encode(cls.take, (value,), {}) == machine.encode(cls.take, (value,), {})


def test_loss_is_refused_after_a_harmless_change_of_the_same_parameter() -> None:
    machine = machine_of(Mall)
    machine.encode(Mall.expect, ({"sales": (1,)},), {})
    with pytest.raises(quorate.InvalidArgument, match="turns the dict"):
        machine.encode(Mall.expect, ({"sales": [1], "note": "lost"},), {})


@pytest.mark.parametrize("value", [Decimal("1.50"), uuid.UUID(int=1), (1, Decimal(2)), [Price()]])
def test_argument_that_would_lose_something_is_refused(threads: quorate.Client, value: Any) -> None:
    with threads.replicated("stock", Workshop, timeout=60) as replica:
        replica.call(Workshop.double, [1, math.nan, NOON, {"a": None}])
        for _ in range(2):
            with pytest.raises(quorate.InvalidArgument, match=r"Workshop.double\(other\)"):
                replica.call(Workshop.double, 1, other=value)
        assert replica.index == 1


@dataclass
class Branch:
    sales: list[int]

    @functools.cached_property
    def total(self) -> int:
        return sum(self.sales)


class Array:
    """Like an array of NumPy, it cannot say whether it equals another one."""

    __hash__ = None

    def __init__(self, items: list[int]) -> None:
        self.items = list(items)

    def __eq__(self, other: object) -> bool:
        raise ValueError("the truth value is ambiguous")


@dataclass
class Forecast:
    sales: list[int]

    def __post_init__(self) -> None:
        self.model = Helper()
        self.model.total = Array(self.sales)


@dataclass
class Mall(Shop):
    branches: list[Branch] = field(default_factory=list)
    forecasts: list[Forecast] = field(default_factory=list)

    @quorate.command
    def expect(self, forecast: Forecast) -> None:
        self.forecasts.append(forecast)


def test_check_of_a_snapshot_fills_no_cached_property_of_the_state() -> None:
    shop = Mall(branches=[Branch([1]), Branch([2])])
    assert shop.branches[0].total == 1
    check(shop)
    shop.branches[1].sales.append(3)
    assert shop.branches[1].total == 5


def test_class_opens_although_a_constant_cannot_be_hashed() -> None:
    class WithConstants(Shop):
        RATES = types.MappingProxyType({"a": 1})  # has a __hash__ that raises
        UNSET = Decimal("sNaN")

    check(WithConstants())


def test_attribute_whose_equality_raises_is_compared_by_its_content() -> None:
    shop = with_command(Mall, lambda shop: shop.forecasts[0].model.total.items.append(3))(forecasts=[Forecast([1, 2])])
    assert machine_of(type(shop)).encode(Mall.expect, (Forecast([1, 2]),), {})
    check(shop)
    shop.run()
    with pytest.raises(quorate.InvalidArgument, match="model would be lost"):
        check(shop)
