"""Generated types and values: each value comes back equal, or it is refused before anything is stored."""

import dataclasses
import enum
import functools
import operator
import random
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest

import quorate.app as q
from quorate import CallFailed, ConfigError, InvalidArgument
from quorate.app.core.records.failures import ENCODING_ERRORS
from quorate.app.model.methods import Method
from quorate.app.values.checks import Checks
from quorate.app.values.codec import Codec
from quorate.values.annotations import is_record


class Color(enum.Enum):
    RED = "red"


class Level(enum.Enum):
    LOW = 1


class Sample(NamedTuple):
    annotation: Any
    draw: Callable[[], Any]


LEAVES = {
    int: [0, 1, -(2**40)],
    float: [0.1, 1.0, float("inf")],
    bool: [True, False],
    str: ["", "red", "1", "2026-01-02", str(UUID(int=1))],
    bytes: [b"", b"red", b"\xff"],
    Decimal: [Decimal("0.1"), Decimal("1234567890123456789.01")],
    UUID: [UUID(int=1)],
    date: [date(2026, 1, 2)],
    datetime: [datetime(2026, 1, 2), datetime(2026, 1, 2, 3, tzinfo=timezone(timedelta(hours=2)))],
    time: [time(3, 4)],
    timedelta: [timedelta(0), timedelta(days=-400, microseconds=1)],
    Color: [Color.RED],
    Level: [Level.LOW],
    Literal["red", 1]: ["red", 1],
}


class Generator:
    """Creates types, each with a function that draws its values."""

    def __init__(self, seed):
        self.random = random.Random(seed)

    def sample(self, depth):
        kinds = [self.leaf, self.union, self.container, self.record, self.record] if depth else [self.leaf]
        return self.random.choice(kinds)(depth - 1)

    def leaf(self, depth=0):
        annotation, values = self.random.choice(list(LEAVES.items()))
        return Sample(annotation, lambda: self.random.choice(values))

    def union(self, depth):
        members = [self.sample(depth), self.random.choice([self.sample(depth), Sample(None, lambda: None)])]
        annotation = functools.reduce(operator.or_, [member.annotation for member in members])
        return Sample(annotation, lambda: self.random.choice(members).draw())

    def container(self, depth):
        item, key = self.sample(depth), self.random.choice([self.leaf, self.leaf, self.union])(0)

        def many(sample):
            return [sample.draw() for _ in range(self.random.randrange(3))]

        def pairs():
            return [(name, item.draw()) for name in many(key)]

        def reordered():
            items = OrderedDict(pairs())
            for name in list(items)[:1]:
                items.move_to_end(name)
            return items

        return self.random.choice([
            Sample(list[item.annotation], lambda: many(item)),
            Sample(tuple[item.annotation, ...], lambda: tuple(many(item))),
            Sample(tuple[key.annotation, item.annotation], lambda: (key.draw(), item.draw())),
            Sample(set[key.annotation], lambda: set(many(key))),
            Sample(frozenset[key.annotation], lambda: frozenset(many(key))),
            Sample(dict[key.annotation, item.annotation], lambda: dict(pairs())),
            Sample(OrderedDict[key.annotation, item.annotation], reordered),
            Sample(Counter[key.annotation], lambda: Counter(many(key))),
            Sample(defaultdict[key.annotation, list[item.annotation]],
                   lambda: defaultdict(list, {name: many(item) for name in many(key)})),
        ])  # fmt: skip

    def record(self, depth):
        fields = {name: self.sample(depth) for name in "ab"[: self.random.randint(1, 2)]}
        types = {name: sample.annotation for name, sample in fields.items()}
        name = f"Record{self.random.randrange(10**6)}"
        kind = self.random.choice(["dataclass", "excluded", "attrs", "struct", "model", "model", "open"])
        if kind == "excluded":
            first = types["a"]
            types["a"] = Annotated[first, pydantic.Field(exclude=True)]
        if kind in ("dataclass", "excluded"):
            cls = dataclasses.make_dataclass(name, types.items())
        elif kind == "attrs":
            cls = attrs.define(type(name, (), {"__annotations__": types}))
        elif kind == "struct":
            options = {option: self.random.random() < 0.5 for option in ("tag", "array_like")}
            cls = msgspec.defstruct(name, types.items(), **options)
        else:
            cls = pydantic.create_model(
                name,
                __config__={"extra": "allow" if kind == "open" else "ignore"},
                **{field: (annotation, pydantic.Field(alias=field.upper())) for field, annotation in types.items()},
            )

        def draw():
            values = {field: sample.draw() for field, sample in fields.items()}
            if kind not in ("model", "open"):
                return cls(**values)
            model = cls.model_construct(**{field.upper(): value for field, value in values.items()})
            if kind == "open":
                model.model_extra[self.random.choice("aAxyz")] = 1
            return model

        return Sample(cls, draw)


def routes(annotation):
    """Return the ways that a value can take. Each sends it, and returns the function that receives it."""
    codec = Codec()
    checks = Checks(codec)

    def store(value, expected):
        data, misfit = checks.encode_state(value, expected)
        if misfit:
            raise InvalidArgument(misfit)
        return lambda: codec.decode(data, annotation)

    async def echo(self, value: annotation) -> annotation: ...

    method = functools.cache(lambda: Method("Thing", "echo", q.call(echo), codec))

    def send(value):
        data = method().encode_message((value,), {})
        return lambda: method().receive_arguments(data, method().signature)[0]

    def answer(value):
        result = method().decode_result(method().encode_result(value))
        return lambda: result

    untyped = [lambda value: store(value, Any)] if is_record(annotation) else []
    return [lambda value: store(value, annotation), send, answer, *untyped]


def try_seeds(seeds):
    outcomes = Counter()
    for seed in seeds:
        try:
            sample = Generator(seed).sample(3)
        except TypeError, pydantic.PydanticUserError:  # such as a struct inside a model
            continue
        for route in routes(sample.annotation):
            for value in (sample.draw() for _ in range(4)):
                try:
                    receive = route(value)
                except (InvalidArgument, CallFailed, ConfigError, *ENCODING_ERRORS):
                    outcomes["refused"] += 1
                else:
                    assert receive() == value, f"seed {seed}: {sample.annotation}"
                    outcomes["equal"] += 1
    assert outcomes["equal"] > 2 * outcomes["refused"] > 0, outcomes


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize(
    "seeds", [[*range(300), 2111, 3583, 4818], pytest.param(range(300, 12_000), marks=pytest.mark.slow)], ids=len
)
def test_value_comes_back_equal_or_is_refused(seeds):
    try_seeds(seeds)
