"""Commands cannot keep data in a class, where no snapshot has it and the replicas of a process share it."""

import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, ClassVar

import pytest

import quorate
from replicated.objects import HOME, compact, latest, stored


def class_with(change: Callable[[Any, str], Any]) -> Any:
    @dataclass
    class Till:
        totals: dict[str, int] = field(default_factory=dict)
        table: ClassVar[dict[str, int]] = {"pen": 1}
        seen: ClassVar[set[str]] = set()
        number: ClassVar[int] = 0
        ids: ClassVar[Any] = itertools.count()
        careless = []  # noqa: RUF012

        @quorate.command
        def pay(self, id: str) -> None:
            change(self, id)

    return Till


def remember(till: Any, id: str) -> None:
    if id not in till.table:
        till.table[id.lower() + "!"] = 1
        till.totals["paid"] = till.totals.get("paid", 0) + 1


def increment(till: Any, id: str) -> None:
    till.table[id] += 1


def forget(till: Any, id: str) -> None:
    del till.table[id]


@pytest.mark.parametrize(
    "change",
    [
        remember,
        forget,
        increment,
        lambda till, id: next(till.ids),
        lambda till, id: till.seen.add(id),
        lambda till, id: type(till).table.setdefault(id, 1),
        lambda till, id: till.table.pop(id, None),
        lambda till, id: till.careless.append(id),
    ],
)
def test_class_is_refused_before_anything_is_stored(threads: quorate.Client, change: Any) -> None:
    with pytest.raises(quorate.InvalidArgument, match=r"Till\.\w+ is changed by a command"):
        threads.replicated("stock", class_with(change))
    assert not threads.count(prefix=HOME)


def remember_by_alias(till: Any, id: str) -> None:
    seen = till.seen
    if id not in seen:
        seen.add(id)
        till.totals[id] = 1


def count(till: Any, id: str) -> None:
    type(till).number += 1
    till.totals[id] = till.number


@pytest.mark.parametrize("change", [remember_by_alias, count])
def test_hidden_change_stops_the_replicas_and_loses_no_command(threads: quorate.Client, change: Any) -> None:
    cls = class_with(change)
    with threads.replicated("stock", cls, timeout=60) as one, threads.replicated("stock", cls, timeout=60) as other:
        with pytest.raises(quorate.ReplicaStopped, match="has changed, but is not stored"):
            one.call(cls.pay, "a")
        with pytest.raises(quorate.ReplicaStopped, match="has changed, but is not stored"):
            latest(other)
    with pytest.raises(quorate.InvalidArgument, match="has changed, but is not stored"):
        threads.replicated("stock", cls)
    assert stored(threads, class_with(lambda till, id: till.totals.update({id: 1}))).totals == {"a": 1}


def test_hidden_change_of_an_item_keeps_the_log(threads: quorate.Client, caplog: pytest.LogCaptureFixture) -> None:
    cls = class_with(lambda till, id: dict.update(till.table, pen=2))
    with threads.replicated("stock", cls, timeout=60) as replica:
        replica.call(cls.pay, "a")
    threads.replicated("stock", cls, log_bytes=1, timeout=60).close()
    assert "Till.table has changed" in caplog.text
    assert threads.count(prefix=f"{HOME}live/log/") == 1


def look_up(till: Any, id: str) -> None:
    till.totals[id] = till.table[id]
    till.totals[id] += till.table[id]
    till.totals[till.table.get(id) and id] = till.table[id] + till.number + len(till.seen)


def test_commands_may_read_constants(threads: quorate.Client) -> None:
    cls = class_with(look_up)
    with threads.replicated("stock", cls, timeout=60) as replica:
        replica.call(cls.pay, "pen")
        cls.table = dict(cls.table)
        replica.call(cls.pay, "pen")
    compact(threads, cls)
    assert stored(threads, cls).totals == {"pen": 1}


def evict(till: Any, id: str) -> None:
    till.table.pop(id, None)
    till.seen.clear()


def test_commands_may_evict_from_a_cache_of_reads(threads: quorate.Client, caplog: pytest.LogCaptureFixture) -> None:
    cls = class_with(evict)
    with threads.replicated("stock", cls, timeout=60) as replica:
        cls.table.update(a=1, b=2)
        replica.call(cls.pay, "a")
    compact(threads, cls)
    assert cls.table == {"pen": 1, "b": 2}
    assert "Till.table" not in caplog.text
