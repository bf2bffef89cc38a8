"""Generated classes, values and pairs of versions: all replicas end like a plain instance, or Quorate says why not."""

import copy
import dataclasses
import enum
import logging
import math
import os
import random
from collections import Counter, deque
from collections.abc import Callable
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any, NamedTuple, TypedDict
from uuid import UUID

import msgspec
import pytest

import quorate
from quorate.replicated.classes import machine_of
from quorate.replicated.codec import decoder_of, encode
from replicated.objects import HOME, latest, stored

SEEDS = range(600 if os.environ.get("QUORATE_HYPOTHESIS") == "long" else 60)


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


KEYS = {
    int: [0, -1, 2**63],
    str: ["", "a", "zü"],
    bytes: [b"", b"\xff"],
    UUID: [UUID(int=1), UUID(int=2)],
    date: [date.min, date.max],
    Level: list(Level),
}
LEAVES = {
    **KEYS,
    bool: [True, False],
    float: [-0.0, 1.5, math.nan],
    Decimal: [Decimal("1.50"), Decimal("NaN")],
    datetime: [datetime(2020, 1, 1, tzinfo=UTC), datetime.fromisoformat("2020-01-01")],
}


class Type(NamedTuple):
    """An annotation in two versions of the code. ``make`` returns a value for the new one."""

    old: Any
    new: Any
    make: Callable[[], Any]


class Generator:
    """A careless one writes annotations that do not fit the values."""

    def __init__(self, seed: int, is_careless: bool) -> None:
        self.random = random.Random(seed)
        self.is_careless = is_careless

    def several(self, item: Type) -> list[Any]:
        return [item.make() for _ in range(self.random.randrange(4))]

    def leaf(self, choices: dict[Any, list[Any]]) -> Type:
        cls = self.random.choice(list(choices))
        return Type(cls, cls, lambda: self.random.choice(choices[cls]))

    def key(self) -> Type:
        return self.leaf(KEYS) if self.random.random() < 0.7 else self.record(self.leaf(KEYS), self.leaf(KEYS), True)

    def any(self, depth: int) -> Type:
        fitting = self.nested(depth - 1) if depth else self.leaf(LEAVES)
        if not self.is_careless or self.random.random() < 0.7:
            return fitting
        return self.random.choice(
            [
                Type(Any, Any, fitting.make),
                Type(float, float, lambda: 1),
                Type(int, int, lambda: Level.HIGH),
                Type(dict[str, int], dict[str, int], lambda: Counter("aab")),
                Type(list[fitting.old], list[fitting.new], lambda: (fitting.make(),)),
            ]
        )

    def nested(self, depth: int) -> Type:
        item, key, maxlen = self.any(depth), self.key(), self.random.choice([None, 2])
        if self.random.random() < 0.4:
            return self.record(item, self.any(self.random.randint(0, depth)), False)
        annotate, make = self.random.choice(
            [
                (lambda k, v: list[v], lambda: self.several(item)),
                (lambda k, v: deque[v], lambda: deque(self.several(item), maxlen)),
                (lambda k, v: tuple[k, v], lambda: (key.make(), item.make())),
                (lambda k, v: dict[k, v], lambda: {one: item.make() for one in self.several(key)}),
                (lambda k, v: set[k], lambda: set(self.several(key))),
                (lambda k, v: list[v] | None, lambda: self.several(item) or None),
            ]
        )
        return Type(annotate(key.old, item.old), annotate(key.new, item.new), make)

    def record(self, kept: Type, added: Type, frozen: bool) -> Type:
        options = {name: self.random.random() < 0.5 for name in ("array_like", "tag", "omit_defaults")}
        styles = [
            lambda fields: dataclasses.make_dataclass("Item", fields, frozen=frozen, slots=options["tag"]),
            lambda fields: msgspec.defstruct("Item", fields, frozen=frozen, rename="upper", **options),
            lambda fields: TypedDict("Item", {name: hint for name, hint, *_ in fields}, total=False),
        ]
        define = self.random.choice(styles[:2] if frozen else styles)
        old, new = define([("kept", kept.old)]), define([("kept", kept.new), ("added", added.new, None)])
        return Type(old, new, lambda: new(kept=kept.make(), added=added.make()))


def class_of(annotation: Any, prepared: list[Any]) -> Any:
    @dataclasses.dataclass
    class State:
        values: list[annotation] = dataclasses.field(default_factory=list)

        @quorate.command
        def add(self, value: annotation) -> None:
            self.values.append(value)

        @quorate.command
        def create(self, number: int) -> None:
            self.values.append(prepared[number])

        @quorate.command
        def rotate(self, drops: bool) -> None:
            self.values = self.values[1:] + ([] if drops else self.values[:1])

    return State


def describe(value: Any) -> Any:
    """Return all types and values, independently of Quorate's own comparison."""
    if dataclasses.is_dataclass(value) or isinstance(value, msgspec.Struct):
        parts = [describe(getattr(value, name, None)) for name in ("values", "kept", "added")]
    elif isinstance(value, dict):
        parts = list(map(describe, value.items()))
    elif isinstance(value, (list, tuple, deque)):
        parts = [getattr(value, "maxlen", None), *map(describe, value)]
    else:
        parts = sorted(map(repr, value)) if isinstance(value, set) else repr(value)
    return type(value).__name__, parts


@pytest.fixture(autouse=True)
def short_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.replicated.snapshots.STATE_PER_LOG", 1 << 30)


def try_to_trim(client: quorate.Client, cls: Any) -> bool:
    client.replicated("stock", cls, log_bytes=1, timeout=60).close()
    return not client.count(prefix=f"{HOME}live/log/")


@pytest.mark.parametrize("seed", SEEDS)
def test_two_versions_lose_nothing(threads: quorate.Client, caplog: pytest.LogCaptureFixture, seed: int) -> None:
    generator = Generator(seed, is_careless=False)
    item, choose = generator.any(1 + seed % 3), generator.random.choice
    old, new = class_of(item.old, []), class_of(item.new, [])
    model = new()
    with threads.replicated("stock", old, timeout=60) as older, threads.replicated("stock", new, timeout=60) as newer:
        for writer in (old, choose([old, new]), old):
            for value in generator.several(item):
                newer.call(new.add, value)
                model.add(value)
            older.call(old.rotate, drops := choose([True, False]))
            model.rotate(drops)
            assert try_to_trim(threads, writer) or "cannot keep the unknown fields" in caplog.text
        assert describe(latest(newer)) == describe(stored(threads, new)) == describe(model)
        assert describe(latest(older)) == describe(stored(threads, old))
    assert "after command" not in caplog.text  # no replica had to correct itself or a snapshot
    assert "may behave differently" not in caplog.text


@pytest.mark.parametrize("seed", SEEDS)
def test_value_is_kept_exactly_or_reported(
    threads: quorate.Client, caplog: pytest.LogCaptureFixture, seed: int
) -> None:
    item = Generator(seed, is_careless=True).any(seed % 4)
    value = item.make()
    caplog.set_level(logging.INFO, "quorate.replicated")
    cls = class_of(item.new, [copy.deepcopy(value)])
    with threads.replicated("stock", cls, timeout=60) as replica:
        try:
            replica.call(cls.add, value)
        except quorate.InvalidArgument:
            assert replica.index == 0
        else:
            is_reported = "arrives in another form" in caplog.text
            assert is_reported == (describe(latest(replica).values) != describe([value]))
        replica.call(cls.rotate, True)
        replica.call(cls.create, 0)
        is_trimmed = try_to_trim(threads, cls)
    is_exact = describe(stored(threads, cls).values) == describe([value])
    if is_trimmed:
        assert is_exact == ("may behave differently" not in caplog.text)
    else:
        assert is_exact
        assert "cannot take a snapshot" in caplog.text


def test_no_replica_adopts_a_snapshot_from_which_release_0_8_has_dropped_values() -> None:
    for seed in range(3 * len(SEEDS)):
        item = Generator(seed, is_careless=False).any(1 + seed % 3)
        machine = machine_of(class_of(item.new, []))
        machine.state.add(item.make())
        ours = machine.snapshot()
        verdict = machine.compare(ours, encode(decoder_of(class_of(item.old, []))(ours)))
        assert bool(verdict.dropped) == bool(verdict.differing), seed
