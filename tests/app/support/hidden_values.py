"""Generates types that nest secrets, excluded fields and fields of subclasses, and a value for each."""

import dataclasses
import itertools
import random
from collections import OrderedDict
from typing import Annotated, Any, NamedTuple, NotRequired

import attrs
import msgspec
import pydantic
from pydantic import Field, Secret, SecretBytes, SecretStr
from typing_extensions import TypedDict

WORD = "swordfish"
NUMBER = 73507350
TRACES = (
    WORD,
    str(NUMBER),
    WORD.encode().hex(),
    WORD.encode().hex().upper(),
    "c3dvcmRmaXNo",
    "N3b3JkZmlza",
    "zd29yZGZpc2",
)
"""What a hidden place looks like if it gets out. The last three are the word in Base64, at each offset."""
VISIBLE = "anna"

_numbers = itertools.count()
_PYDANTIC_KINDS = ["model", "dataclass", "typed dict", "pydantic dataclass", "named tuple"]
_ALL_KINDS = [*_PYDANTIC_KINDS, "struct", "array struct", "attrs"]


class Case(NamedTuple):
    annotation: Any
    value: Any


_SECRETS = [
    Case(SecretStr, SecretStr(WORD)), Case(SecretStr, SecretStr(WORD * 30)), Case(Secret[int], Secret(NUMBER)),
    Case(SecretBytes, SecretBytes(WORD.encode())), Case(Secret[list[str]], Secret([WORD])),
]  # fmt: skip
_FLOATS = [
    Case(list[Secret[float]], [Secret(NUMBER + 0.5)]),
    Case(dict[str, Secret[float]], {"key": Secret(NUMBER + 0.5)}),
]


def leaks(text):
    return [trace for trace in TRACES if trace in str(text)]


def generate(seed):
    """Return a type and a value with ``WORD`` or ``NUMBER`` in each hidden place, and ``VISIBLE`` in another."""
    rng = random.Random(seed)
    kind = rng.choice(_ALL_KINDS)
    case = _record(rng, kind, 3, False)
    return _container(rng, case, False) if rng.random() < 0.3 else case


def _any_case(rng, depth, in_model):
    choice = rng.random()
    if depth == 0 or choice < 0.2:
        return rng.choice(_SECRETS + _FLOATS)
    if choice < 0.45:
        return _container(rng, _any_case(rng, depth - 1, in_model), in_model)
    if choice < 0.6:  # only what pydantic encodes can be recognized in a place without a type
        case = _record(rng, "model", depth - 1, True, False) if rng.random() < 0.6 else rng.choice(_SECRETS)
        return rng.choice([
            Case(Any, case.value), Case(Any, [case.value]), Case(dict[str, Any], {"key": case.value}),
            Case(list, [case.value]),
        ])  # fmt: skip
    if choice < 0.65:
        case = _record(rng, rng.choice(["model", "dataclass"]), 1, True)
        return Case(Secret[case.annotation], Secret(case.value))
    # A pydantic dataclass is shown by pydantic, which does not know all the classes that could be around it.
    kinds = _PYDANTIC_KINDS if in_model else _ALL_KINDS
    return _record(rng, rng.choice([one for one in kinds if one != "pydantic dataclass"]), depth - 1, in_model)


def _container(rng, case, in_model):
    annotation, value = case
    options = [
        Case(list[annotation], [value, value]), Case(tuple[int, annotation], (1, value)),
        Case(tuple[annotation, ...], (value,)), Case(dict[str, annotation], {"key": value}),
        Case(dict[int, annotation], {7: value}), Case(Annotated[annotation, "note"], value),
        Case(OrderedDict[str, annotation], OrderedDict(key=value)),
    ]  # fmt: skip
    if annotation is not Any:
        options.append(Case(annotation | None, value))
    if annotation is SecretStr:
        options.append(Case(frozenset[annotation], frozenset([value])))
    if in_model and annotation is not list:
        root = pydantic.RootModel[annotation]
        options.append(Case(root, root.model_construct(value)))
    return rng.choice(options)


def _record(rng, kind, depth, in_model, may_be_subclass=True):
    name = f"Record{next(_numbers)}"
    in_model = in_model or kind in ("model", "pydantic dataclass")
    inner = _any_case(rng, max(depth - 1, 0), in_model)
    types, values = {"name": str, "inner": inner.annotation}, {"name": VISIBLE, "inner": inner.value}
    if kind not in ("named tuple", "array struct") and rng.random() < 0.6:
        types["note"], values["note"] = Annotated[str, Field(exclude=True)], WORD
        if kind == "typed dict" and rng.random() < 0.5:
            types["note"] = NotRequired[types["note"]]
    cls = value_cls = _class(kind, name, types, None)
    if may_be_subclass and kind not in ("typed dict", "named tuple") and rng.random() < 0.4:
        value_cls, values["password"] = _class(kind, f"Sub{name}", {"password": str}, cls), WORD
    if kind == "model":
        return Case(cls, value_cls.model_construct(**values))
    if kind == "pydantic dataclass":
        vars(value := object.__new__(value_cls)).update(values)
        return Case(cls, value)
    return Case(cls, value_cls(**values))


def _class(kind, name, types, base):
    bases = () if base is None else (base,)
    match kind:
        case "model":
            return pydantic.create_model(name, __base__=base, **{key: (hint, ...) for key, hint in types.items()})
        case "dataclass":
            return dataclasses.make_dataclass(name, types.items(), bases=bases)
        case "pydantic dataclass":
            return pydantic.dataclasses.dataclass(type(name, bases, {"__annotations__": types}))
        case "typed dict":
            return TypedDict(name, types)
        case "named tuple":
            return NamedTuple(name, types.items())
        case "attrs":
            return attrs.define(type(name, bases, {"__annotations__": types}), slots=False)
    return msgspec.defstruct(name, types.items(), bases=bases or None, array_like=kind == "array struct")
