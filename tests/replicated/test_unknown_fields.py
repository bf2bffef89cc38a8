"""Code that lacks a field keeps its values, whether the field is new or was removed."""

import dataclasses
import itertools
from dataclasses import dataclass, field
from typing import Any

import pytest

import quorate
from polling import until
from quorate.client.flow import Pause
from quorate.replicated.storage import Storage
from replicated.objects import HOME, compact, latest, stored


@dataclass(frozen=True)
class Order:
    count: int


@dataclass(frozen=True)
class NotedOrder(Order):
    note: str = ""


def book_of(order: Any) -> Any:
    @dataclass
    class Book:
        orders: dict[str, order] = field(default_factory=dict)

        @quorate.command
        def put(self, name: str, value: order) -> None:
            self.orders[name.replace(" ", "")] = value

    return Book


def copying(book: Any) -> Any:
    class Copying(book):
        @quorate.command
        def clear(self, name: str) -> None:
            self.orders[name] = dataclasses.replace(self.orders[name], count=0)

    return Copying


Old, New = book_of(Order), book_of(NotedOrder)


def call(client: quorate.Client, cls: Any, command: str, *arguments: Any) -> None:
    with client.replicated("stock", cls, timeout=60) as replica:
        replica.call(getattr(cls, command), *arguments)


def test_values_survive_the_snapshots_of_other_code_until_an_upgrade(
    threads: quorate.Client, caplog: pytest.LogCaptureFixture
) -> None:
    for name in "ab":
        call(threads, New, "put", name, NotedOrder(1, "fragile"))
    for count in range(3):
        compact(threads, Old)
        call(threads, Old, "put", "b", Order(count))
    assert "does not know the stored field Book.put(value).note" in caplog.text
    assert "does not know the stored field Book.orders[].note" in caplog.text
    assert stored(threads, New).orders == {"a": NotedOrder(1, "fragile"), "b": NotedOrder(2)}

    with threads.replicated("stock", Old, version=2, timeout=60) as replica:
        replica.upgrade(2)
    threads.replicated("stock", Old, version=2, log_bytes=1, timeout=60).close()
    with threads.replicated("stock", New, version=2, timeout=60) as replica:
        assert latest(replica).orders["a"] == NotedOrder(1)


def test_code_that_may_have_copied_a_value_leaves_the_snapshot_to_other_code(
    threads: quorate.Client, caplog: pytest.LogCaptureFixture
) -> None:
    old, new = copying(Old), copying(New)
    call(threads, new, "put", "a", NotedOrder(1, "fragile"))
    call(threads, old, "clear", "a")
    with threads.replicated("stock", old, log_bytes=1, timeout=60) as replica:
        for count in range(5):
            replica.call(old.put, "b", Order(count))
        assert "cannot trim its log" in caplog.text
        assert threads.count(prefix=f"{HOME}live/log/") == 7
        compact(threads, new)
        calls = itertools.count(1)

        def has_trimmed_the_log() -> bool:
            replica.call(old.put, "b", Order(9))  # one that comes while the replica compares a snapshot trims nothing
            return threads.count(prefix=f"{HOME}live/log/") < next(calls)

        until(has_trimmed_the_log)
    assert stored(threads, new).orders == {"a": NotedOrder(0, "fragile"), "b": NotedOrder(9)}


def version_of(*names: str) -> tuple[Any, Any]:
    order = dataclasses.make_dataclass("Order", [(name, int, 0) for name in names])
    return copying(book_of(order)), order


def tries_snapshot(client: quorate.Client, cls: Any, version: int) -> bool:
    client.replicated("stock", cls, version=version, log_bytes=1, timeout=60).close()
    return not client.count(prefix=f"{HOME}live/log/")


@pytest.mark.parametrize("is_trimmed", [False, True], ids=["from the log", "from a snapshot"])
def test_upgrade_tells_a_removed_field_from_an_added_one(threads: quorate.Client, is_trimmed: bool) -> None:
    (removing, _), (deployed, order) = version_of("count"), version_of("count", "tax")
    adding, larger_order = version_of("count", "tax", "tip")
    with threads.replicated("stock", deployed, version=2, timeout=60) as replica:
        replica.upgrade(2)
        replica.call(deployed.put, "a", order(1, 2))
        assert not is_trimmed or tries_snapshot(threads, deployed, 2)
        replica.call(deployed.clear, "a")
    assert tries_snapshot(threads, removing, 2)

    with threads.replicated("stock", adding, version=2, timeout=60) as replica:
        replica.upgrade(2)  # not a new version, so old replicas may be left
        replica.call(adding.put, "a", larger_order(1, 2, 3))
        replica.call(adding.clear, "a")
    assert not tries_snapshot(threads, deployed, 2)
    with threads.replicated("stock", adding, version=2, timeout=60) as replica:
        assert latest(replica).orders == {"a": larger_order(0, 2, 3)}


def test_upgrade_by_code_of_a_later_version_stores_no_fields(threads: quorate.Client) -> None:
    (deployed, _), (adding, order) = version_of("count"), version_of("count", "tip")
    with threads.replicated("stock", adding, version=3, timeout=60) as replica:
        replica.upgrade(2)
        replica.call(adding.put, "a", order(1, 2))
        replica.call(adding.clear, "a")
    assert not tries_snapshot(threads, deployed, 2)


def test_snapshot_that_lacks_a_field_is_replaced(
    threads: quorate.Client, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    @dataclass
    class Noting(Old):
        notes: list[str] = field(default_factory=list)

        @quorate.command
        def put(self, name: str, value: Order) -> None:
            super().put(name, value)
            self.notes.append(name)

    def trim_slowly(storage: Storage, trim: Any = Storage.trim) -> Any:
        """Let the first replacement last until the second one is due."""
        yield from trim(storage)
        while storage is replica._follower.storage and caplog.text.count("lacks values") < 2:
            yield Pause(0.005)

    with threads.replicated("stock", Noting, timeout=60) as replica:
        monkeypatch.setattr(Storage, "trim", trim_slowly)
        for count in (1, 2):  # the second time, the old code passes on a value that is out of date
            replica.call(Noting.put, "a", Order(1))
            threads.replicated("stock", Old, log_bytes=1, timeout=60).close()
            until(lambda: threads.count(prefix=f"{HOME}live/log/") == 0)  # the replacement may take over the trim
            until(lambda count=count: caplog.text.count("lacks values of Noting.notes") == count)
            until(lambda count=count: stored(threads, Noting).notes == count * ["a"])
            until(lambda: replica._follower._snapshots._may_compare)
