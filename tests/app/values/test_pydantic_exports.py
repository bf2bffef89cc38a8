"""Each type and field option that the installed pydantic exports arrives as it was sent, or is refused."""

import contextlib
import dataclasses
import functools
import inspect
import uuid
import warnings
from collections import deque
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from typing import Annotated

import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

from quorate.app.core.records.failures import ENCODING_ERRORS
from quorate.app.values.checks import Checks
from quorate.app.values.codec import Codec

SCHEMES = "http ftp ws postgres cockroachdb amqp redis mongodb kafka nats mysql mariadb clickhouse snowflake"
INPUTS = [
    "WVdKalpBPT0=",  # Base64 of Base64, so that decoding it twice raises nothing
    '"\\"1\\""', '{"a": [1]}', " Text ", "1.50", "1KiB", "math.pi", "4242424242424242", "10.0.0.1", "10.0.0.0/8",
    __file__, str(Path(__file__).parent), str(Path(__file__).with_name("missing")), "file:///a",
    *(f"{scheme}://host.invalid:1/db" for scheme in SCHEMES.split()),
    *(uuid.UUID(f"00000000-0000-{version}000-8000-000000000001") for version in range(1, 9)),
    b"\xff", True, 0, 7, -7, 1.5, -1.5, 2**53 + 1, [1, 2], {"a": 1}, date(2000, 1, 2), date(3000, 1, 2),
    datetime(2000, 1, 2, 3), datetime(3000, 1, 2, 3, tzinfo=UTC), time(1, 2),
    timedelta(days=-1, microseconds=1),
]  # fmt: skip
OPTION_VALUES = [True, "other", "left_to_right"]
STANDARD = [bytes, str, int, float, Decimal, Fraction, complex, Path, time, timedelta, set[int], deque[int]]
ARGUMENTS = {"conlist": (int,), "conset": (int,), "confrozenset": (int,)}


def model_of(annotation, **config):
    return pydantic.create_model("Model", __config__=pydantic.ConfigDict(**config), field=(annotation, ...))


@contextlib.contextmanager
def if_pydantic_allows():
    with contextlib.suppress(Exception), warnings.catch_warnings():
        warnings.simplefilter("error")
        yield


def forms_of(name):
    """Yield the ways in which an export might be the type of a field."""
    export = getattr(pydantic, name)
    yield lambda: export
    yield lambda: export[str]
    if name.startswith("con"):
        yield lambda: export(*ARGUMENTS.get(name, ()))


def takes_anything(model):
    """Return whether a field is like ``Any``, under which a value arrives as plain data."""
    with if_pydantic_allows():
        return bool(model(field=object()))
    return False


@functools.cache
def typed_inputs():
    """Return each usable type with some inputs that it accepts."""
    forms = [(str(kind), lambda kind=kind: kind) for kind in STANDARD]
    for name in pydantic.__all__:
        with if_pydantic_allows():
            forms += [(name, form) for form in forms_of(name)]
    found = []
    for name, form in forms:
        with if_pydantic_allows():
            model, accepted = model_of(annotation := form()), []
            for given in INPUTS:
                with if_pydantic_allows():
                    accepted += [given] if model(field=given) == model(field=given) else []
            if accepted and not takes_anything(model) and name != "BaseModel":
                found.append((name, annotation, accepted[:2] + accepted[2:][-1:]))
    return found


@functools.cache
def options():
    """Return each option of ``Field`` with a value that it takes."""
    found = [{"exclude_if": bool}] if "exclude_if" in inspect.signature(pydantic.Field).parameters else []
    for name in inspect.signature(pydantic.Field).parameters:
        for value in OPTION_VALUES:
            with if_pydantic_allows():
                model_of(Annotated[str, pydantic.Field(**{name: value})]).model_json_schema()
                found.append({name: value})
                break
    return found


def in_dataclass(annotation, decorate=dataclasses.dataclass):
    return decorate(type("Record", (), {"__annotations__": {"field": annotation}}))


def in_typed_dict(annotation):
    return TypedDict("Keys", {"field": annotation})


RECORDS = {
    "model": model_of,
    "TypedDict": in_typed_dict,
    "dataclass": in_dataclass,
    "pydantic dataclass": functools.partial(in_dataclass, decorate=pydantic.dataclasses.dataclass),
}
PLACES = {
    "field": lambda inner, given: (inner, given),
    "optional list": lambda inner, given: (list[inner] | None, [given]),
    "dict in a model": lambda inner, given: (model_of(dict[int, inner]), {"field": {1: given}}),
    "root": lambda inner, given: (pydantic.RootModel[inner], given),
    "any subclass": lambda inner, given: (pydantic.SerializeAsAny[model_of(inner)], {"field": given}),
}


def outcome(annotation, given, record="model", place="field"):
    """Return how a value travels, or None if pydantic does not take it."""
    value = None
    with if_pydantic_allows():
        annotation, given = PLACES[place](RECORDS[record](annotation), {"field": given})
        value = (model := model_of(annotation)).__pydantic_validator__.validate_python({"field": given}, by_name=True)
    if value is None:
        return None
    checks, outcomes = Checks(codec := Codec()), set()
    for encode in checks.encoder(model, codec.decoder(model)), lambda value: checks.encode_state(value, model)[0]:
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                outcomes.add("same" if codec.decode(encode(value), model) == value else "changed")
        except (*ENCODING_ERRORS, msgspec.ValidationError):
            outcomes.add("refused")
    return min(outcomes)


def test_generator_finds_the_types_and_options():
    names = {name for name, _, _ in typed_inputs()}
    assert {"Base64Bytes", "Json", "SecretStr", "Secret", "HttpUrl", "UUID4", "conlist", "ByteSize"} <= names
    assert {"exclude", "alias", "strict", "frozen"} <= {name for option in options() for name in option}


@pytest.mark.parametrize("record", ["model", "TypedDict", pytest.param("dataclass", marks=pytest.mark.slow)])
def test_no_type_changes_and_exclusion_makes_no_difference(record):
    problems = []
    for name, annotation, inputs in typed_inputs():
        hidden = Annotated[annotation, pydantic.Field(exclude=True)]
        for given in inputs:
            plain, excluded = (outcome(one, given, record) for one in (annotation, hidden))
            if "changed" in (plain, excluded) or (plain, excluded) == ("same", "refused"):
                problems.append((name, given, plain, excluded))
    assert not problems


@pytest.mark.parametrize("record", RECORDS)
@pytest.mark.parametrize("place", PLACES)
def test_no_option_changes_a_value_at_any_place(record, place):
    outcomes = {}
    for option in options():
        if place == "field" or any(name.startswith("exclude") for name in option):
            for kind, given in (pydantic.Base64Bytes, INPUTS[0]), (pydantic.Json[str], INPUTS[1]), (Decimal, "1.50"):
                annotation = Annotated[kind, pydantic.Field(**option)]
                outcomes[str(option), str(kind)] = outcome(annotation, given, record, place)
    assert [case for case, result in outcomes.items() if result == "changed"] == []
    assert {result for (option, _), result in outcomes.items() if option == "{'exclude': True}"} == {"same"}


def test_excluded_field_passes_through_the_serializer_of_its_model_and_stays_out_of_other_dumps():
    class Vault(pydantic.BaseModel):
        code: int = pydantic.Field(exclude=True)

        @pydantic.field_serializer("code")
        def _encode(self, code):
            return f"#{code}"

        @pydantic.field_validator("code", mode="before")
        @classmethod
        def _decode(cls, text):
            return int(text[1:])

    codec, outer = Codec(), model_of(Vault)
    assert codec.decode(codec.encode(outer(field={"code": "#12"})), outer).field.code == 12
    assert outer(field={"code": "#12"}).model_dump() == {"field": {}}
