"""Values that skip the reader of JSON get the same result, or the same error, as those that pass through it."""

import json
import random
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, TypedDict

import msgspec
from pydantic import BaseModel, RootModel

from quorate.app.values.codec import Codec
from quorate.app.values.json import InvalidField, _Reader, parse_json, read_value


class Model(BaseModel):
    a: float = 0.0
    b: bytes | None = None
    c: list[Model] = []


class Struct(msgspec.Struct, rename={"first": "a"}):
    first: Decimal = Decimal(0)
    b: bytes = b""
    c: Model | None = None


@dataclass
class Record:
    a: float | None = None
    b: Any = None
    c: dict[str, Record] | None = None


class Typed(TypedDict, total=False):
    a: int
    b: str


LEAVES = ["1", "1.5", "0.10000000000000000001", "1e999", "1e-999", str(2**64), "true", "null", '"YQ=="', '"\\ud800"']
TYPES = [Model, Struct, Record, Typed, RootModel[bytes], RootModel[dict[str, float]], float, Decimal, bytes, str, Any]
TYPES += [shape for one in TYPES for shape in (list[one], dict[str, one], dict[int, one], one | None)] + [set[float]]


def random_json(rng, depth):
    if depth == 0 or rng.random() < 0.3:
        return rng.choice(LEAVES)
    if rng.random() < 0.3:
        return f"[{','.join(random_json(rng, depth - 1) for _ in range(rng.randrange(3)))}]"
    names = rng.sample(["a", "b", "c", "1", "root", "$bytes"], rng.randrange(3))
    return "{" + ",".join(f"{json.dumps(name)}:{random_json(rng, depth - 1)}" for name in names) + "}"


def outcome(read, *arguments):
    try:
        return True, repr(read(*arguments))
    except InvalidField as error:
        return False, str(error)


def test_shortcut_agrees_with_the_reader():
    rng, codec, accepted = random.Random(1), Codec(), 0
    for text in sorted({random_json(rng, rng.randrange(4)) for _ in range(300)}):
        value = parse_json(text.encode())
        for annotation in TYPES:
            expected = outcome(_Reader(annotation, codec, "", False).read, value)
            assert outcome(read_value, value, annotation, codec) == expected, (text, annotation)
            accepted += expected[0]
    assert accepted > 200
