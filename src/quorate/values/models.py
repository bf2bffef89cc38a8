"""Converts pydantic 2 models to plain values and back, for settings and for the codec of an app.

pydantic is optional, so it is imported only for a class that needs it. A model becomes a dict by the names of its
fields, like a dataclass: aliases belong to the program's own API, and may change without a migration.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
import itertools
import operator
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from types import GenericAlias, SimpleNamespace
from typing import Annotated, Any, Final, TypeAlias, get_args, get_origin, get_type_hints
from uuid import UUID

from quorate.engine.slot import Turn
from quorate.errors import ConfigError

__all__ = [
    "InvalidModel", "Omit", "constraints_in", "dataclass_validator_of", "dump", "dump_bare", "exclusions",
    "has_serializer", "has_two_dumps", "is_bare_secret", "is_excluded", "is_field_info", "is_generated", "is_model",
    "is_pydantic", "is_pydantic_dataclass", "is_secret", "opaque_parts", "runs_own_code", "validate", "validator_of",
]  # fmt: skip

VALIDATION_ERRORS_MAX: Final = 1000
"""If a value has more validation errors than this, the message lists none of them.

pydantic can only format all errors at once, and holds the GIL while it does.
"""

_SCALARS: Final = frozenset({str, int, float, bool, bytes, type(None)})
_IMMUTABLE: Final = (date, time, timedelta, Decimal, UUID, Enum)
_ENCODABLE: Final = (*_IMMUTABLE, bytearray)

_EXCLUSIONS: Final = frozenset({"serialization_exclude", "serialization_exclude_if"})
_SERIALIZERS: Final = ("PlainSerializer", "WrapSerializer")
_NOT_CONSTRAINTS: Final = (
    *_SERIALIZERS, "SerializeAsAny", "WithJsonSchema", "Examples", "SkipJsonSchema", "Tag", "Discriminator", "Json",
    "EncodedBytes", "EncodedStr",
)  # fmt: skip
"""These arguments of ``Annotated`` only say how pydantic reads, writes or documents a value."""
_LIBRARIES: Final = ("pydantic", "ipaddress", "pathlib")
"""The modules of the functions with which pydantic validates its own types."""
_build_lock: Final = Turn()

Omit: TypeAlias = Callable[[Any, str], bool]


def is_pydantic(cls: Any) -> bool:
    """Return whether a class is a model, or another type with a schema for pydantic, such as ``SecretStr``."""
    return inspect.isclass(cls) and hasattr(cls, "__get_pydantic_core_schema__")


def is_model(cls: Any) -> bool:
    """Return whether a class derives from ``BaseModel``."""
    main = sys.modules.get("pydantic.main")
    return main is not None and is_pydantic(cls) and main.BaseModel in cls.__mro__


def is_secret(cls: Any) -> bool:
    """Return whether a class is ``SecretStr``, ``SecretBytes``, ``Secret`` or the like."""
    return hasattr(cls, "get_secret_value") and is_pydantic(cls)


def is_bare_secret(cls: Any) -> bool:
    """Return whether a class is ``Secret`` without a type argument, which has no schema."""
    return bool(cls.__name__ == "Secret" and cls.__module__ == "pydantic.types")


def is_pydantic_dataclass(cls: Any) -> bool:
    """Return whether a class is decorated with ``pydantic.dataclasses.dataclass``. msgspec takes it for a plain one."""
    return inspect.isclass(cls) and hasattr(cls, "__pydantic_validator__") and dataclasses.is_dataclass(cls)


def is_field_info(value: Any) -> bool:
    """Return whether a value is the result of ``pydantic.Field()``."""
    return hasattr(value, "default_factory") and hasattr(value, "is_required")


def constraints_in(metadata: Iterable[Any]) -> list[Any]:
    """Return the arguments of ``Annotated`` by which pydantic validates a value that has its type already."""
    items = [one for item in metadata for one in (item.metadata if is_field_info(item) else [item])]
    has_serializer = any(type(item).__name__ in _SERIALIZERS for item in items)
    # Validators that precede the type's own then read the output of that serializer.
    ignored = (
        (*_NOT_CONSTRAINTS, "PlainValidator", "BeforeValidator", "WrapValidator")
        if has_serializer
        else _NOT_CONSTRAINTS
    )
    return [item for item in items if _is_for_pydantic(item) and type(item).__name__ not in ignored]


def _is_for_pydantic(metadata: Any) -> bool:
    packages = {base.__module__.partition(".")[0] for base in type(metadata).__mro__}
    is_own = hasattr(metadata, "__get_pydantic_core_schema__") and not inspect.isclass(metadata)
    return is_own or not packages.isdisjoint(("annotated_types", "pydantic"))


_is_model_class: Final[Callable[[Any], bool]] = functools.lru_cache(maxsize=1024)(is_model)


@functools.lru_cache(maxsize=1024)
def _adapter(annotation: Any) -> Any:
    import pydantic

    if "by_name" not in inspect.signature(pydantic.TypeAdapter.validate_python).parameters:
        raise ConfigError(f"pydantic {pydantic.VERSION} is too old: pip install 'pydantic>=2.14.4'")
    return pydantic.TypeAdapter(annotation)


@functools.lru_cache(maxsize=1024)
def _serializer(cls: Any) -> Any:
    """Return a serializer of a class that excludes no field, at any depth."""
    from pydantic_core import SchemaSerializer

    adapter = _adapter(cls)
    adapter.rebuild(raise_errors=False)  # it may have named a class that was not defined yet
    classes: set[Any] = set()
    schema = _without_exclusions(adapter.core_schema, classes)
    if schema is adapter.core_schema:
        return adapter.serializer
    # For a class that is marked as complete, pydantic reuses the existing serializer and ignores the changed schema. So
    # clear those marks while the new serializer is built.
    with _build_lock.taken():
        complete = [one for one in classes if vars(one).get("__pydantic_complete__")]
        try:
            for one in complete:
                one.__pydantic_complete__ = False
            return SchemaSerializer(schema)
        finally:
            for one in complete:
                one.__pydantic_complete__ = True


def _without_exclusions(node: Any, classes: set[Any]) -> Any:
    """Return a part of a schema, or its copy if it has exclusions. Collects the classes of models and dataclasses."""
    if type(node) in (list, tuple):
        items = [_without_exclusions(item, classes) for item in node]
        return node if all(map(operator.is_, items, node, strict=False)) else type(node)(items)
    if type(node) is not dict:
        return node
    is_schema = isinstance(node.get("type"), str)  # or else it maps the names of fields to their schemas
    if is_schema and _is_serialized_as_any(node):
        return node | {"serialization": {"type": "function-plain", "function": _dump_models}}
    if is_schema and _hides_serializer(node):
        return _without_exclusions(node["steps"][0], classes)
    if is_schema and node["type"] in ("model", "dataclass"):
        classes.add(node["cls"])
    parts = {
        name: part if is_schema and name in ("default", "metadata") else _without_exclusions(part, classes)
        for name, part in node.items()
        if not (is_schema and name in _EXCLUSIONS and part)
    }
    return (
        node
        if len(parts) == len(node) and all(map(operator.is_, parts.values(), node.values(), strict=False))
        else parts
    )


def _is_serialized_as_any(schema: dict[str, Any]) -> bool:
    """Return whether a schema is that of ``SerializeAsAny``, which leaves each model to its own serializer."""
    own = schema.get("serialization", {})
    return own.get("type") == "any" or "SerializeAsAny" in getattr(own.get("function"), "__qualname__", "")


def _hides_serializer(schema: dict[str, Any]) -> bool:
    """Return whether a constraint such as ``pattern`` follows an encoded type. pydantic then dumps it as plain text."""
    if schema["type"] != "chain" or "serialization" in schema:
        return False
    inner, *constraints = schema["steps"]
    if any(step.get("schema", {}).get("type") != "str" for step in constraints):
        return False
    while "serialization" not in inner and inner["type"].startswith("function-") and "schema" in inner:
        inner = inner["schema"]
    return "serialization" in inner or inner["type"] == "json" or _hides_serializer(inner)


def _dump_models(value: Any) -> Any:
    """Dump the models in a value, and leave the rest to pydantic."""
    if type(value) in (list, tuple):
        return type(value)(map(_dump_models, value))
    if type(value) is dict:
        return {key: _dump_models(item) for key, item in value.items()}
    return _dump_python(value) if hasattr(type(value), "__pydantic_serializer__") else value


def _dump_python(value: Any) -> Any:
    if is_bare_secret(value.__class__):
        return value
    return _serializer(value.__class__).to_python(value, by_alias=False, round_trip=True)


def dump(value: Any) -> Any:
    """Return all data of a value in types that msgspec encodes, including secrets and excluded fields.

    Raises ValueError if an extra has the name of a field.
    """
    return _complete(value, _dump_python(value), None)


def dump_bare(value: Any, omit: Omit = lambda record, name: False) -> Any:
    """Like :func:`dump`, but without the serializers that pydantic skips, such as those of excluded fields.

    Stored digests are made from this form, so it must never change. ``omit(record, name)`` says which fields to leave
    out. It also lacks the excluded keys of a ``TypedDict``.
    """
    return _complete(value, _adapter(value.__class__).dump_python(value, by_alias=False, round_trip=True), omit)


@functools.lru_cache(maxsize=1024)
def has_two_dumps(cls: Any) -> bool:
    """Return whether :func:`dump` may run a serializer of a class that :func:`dump_bare` skips."""
    if is_bare_secret(cls):
        return False
    return _serializer(cls) is not _adapter(cls).serializer and _has_serializers(_adapter(cls).core_schema)


def _has_serializers(node: Any) -> bool:
    if type(node) is dict:
        return "serialization" in node or node.get("type") == "json" or _has_serializers(list(node.values()))
    return type(node) in (list, tuple) and any(map(_has_serializers, node))


def _complete(value: Any, dumped: Any, omit: Omit | None) -> Any:
    """Add what pydantic left out of a dump: it dumps for display, and hides data that has to be stored.

    ``omit`` is None for :func:`dump`.
    """
    if type(dumped) in _SCALARS:
        return dumped
    if _is_model_class(type(dumped)):
        return dump(dumped) if omit is None else dump_bare(dumped, omit)
    if _is_model_class(type(value)):
        if value.__pydantic_root_model__:
            return _complete(value.root, dumped, omit)
        if isinstance(dumped, dict):
            return _complete_fields(value, dumped, omit)
    if isinstance(dumped, dict) and dataclasses.is_dataclass(value):
        return _complete_fields(value, dumped, omit)
    if isinstance(dumped, dict):
        items = value if isinstance(value, dict) else {}
        return {_complete(None, key, omit): _complete(items.get(key), item, omit) for key, item in dumped.items()}
    if isinstance(dumped, (list, tuple, deque)):
        is_parallel = isinstance(value, (list, tuple, deque)) and len(value) == len(dumped)
        return tuple(map(_complete, value if is_parallel else dumped, dumped, itertools.repeat(omit)))
    if isinstance(dumped, (set, frozenset)):
        return frozenset(_complete(item, item, omit) for item in dumped)
    if hasattr(dumped, "get_secret_value"):
        secret = dumped.get_secret_value()
        return _complete(None, secret, omit) if omit is not None else _dump_any(secret)
    if isinstance(dumped, _ENCODABLE) or hasattr(dumped, "__quorate_hidden__"):
        return dumped
    if isinstance(dumped, PurePath) and not is_pydantic(dumped.__class__):  # pydantic has no schema for a subclass
        return str(dumped)
    return _adapter(dumped.__class__).dump_python(dumped, mode="json")  # a URL, an IP address


def _dump_any(value: Any) -> Any:
    """Dump a value that pydantic has left unchanged, including the secrets and excluded fields of its dataclasses."""
    if dataclasses.is_dataclass(value):
        return dump(value)
    if isinstance(value, dict):
        return {_dump_any(key): _dump_any(item) for key, item in value.items()}
    return tuple(map(_dump_any, value)) if isinstance(value, (list, tuple)) else _complete(None, value, None)


def _complete_fields(model: Any, dumped: dict[str, Any], omit: Omit | None) -> dict[str, Any]:
    values = _field_values(model)
    for name in (extras := getattr(model, "__pydantic_extra__", None) or ()):
        if name in values:  # possible if the field has an alias
            raise ValueError(
                f"the extra {name!r} of {type(model).__name__} would replace the field of that name: remove it, or "
                "declare the model with extra='ignore' or 'forbid'"
            )
    if omit is None and len(dumped) < len(values) + len(extras):
        _check_missing(model, values)
    for name, may_be_unset, is_hidden in _special_fields(model.__class__):
        if may_be_unset and values.get(name) is None and name not in getattr(model, "model_fields_set", values):
            dumped.pop(name, None)  # it stays unset, for updates with `exclude_unset`
        elif is_hidden and name in values and not _is_missing_sentinel(values[name]):
            dumped.setdefault(name, values[name])
    if omit is None and _SCALARS.issuperset(map(type, dumped.values())):
        return dumped
    return {
        name: item if type(item) in _SCALARS else _complete(values.get(name), item, omit)
        for name, item in dumped.items()
        if omit is None or not omit(model, name)
    }


def _is_missing_sentinel(value: Any) -> bool:
    return value is getattr(sys.modules["pydantic_core"], "MISSING", _is_missing_sentinel)  # since pydantic 2.12


def _check_missing(record: Any, values: dict[str, Any]) -> None:
    """Raise ValueError if a field's value is pydantic's ``MISSING``, but its default is not.

    A dump leaves such a field out, so it would not be read back as ``MISSING``.
    """
    for name in (name for name, value in values.items() if _is_missing_sentinel(value)):
        default = (getattr(record.__class__, "__pydantic_fields__", None) or record.__dataclass_fields__)[name].default
        if not _is_missing_sentinel(getattr(default, "default", default)):
            raise ValueError(
                f"the field {name} of {type(record).__name__} is MISSING, which is not stored, so it would be read "
                "back as its default or not at all: make MISSING its default, or give it a value"
            )


@functools.lru_cache(maxsize=1024)
def _special_fields(cls: Any) -> list[tuple[str, bool, bool]]:
    """Return (name, default is None, pydantic may leave it out) for each field for which either is true."""
    fields = getattr(cls, "__pydantic_fields__", None)
    if fields is None:
        return [(name, False, True) for name in _excluded_fields(cls)]
    facts = [
        (name, one.default is None, bool(one.exclude or getattr(one, "exclude_if", 0))) for name, one in fields.items()
    ]
    return [(name, may_be_unset, is_hidden) for name, may_be_unset, is_hidden in facts if may_be_unset or is_hidden]


@functools.lru_cache(maxsize=1024)
def _excluded_fields(cls: Any) -> dict[str, Any]:
    """Return the fields of a standard dataclass that pydantic may leave out, each with its ``exclude_if`` or None."""
    hints, field_options = _hints(cls), {}
    for field in dataclasses.fields(cls):
        options = SimpleNamespace(**{str(name): item for name, item in field.metadata.items()})
        field_options[field.name] = (
            field.default,
            *getattr(hints.get(field.name, field.type), "__metadata__", ()),
            options,
        )
    return _exclusions_in(field_options)


def _hints(cls: Any) -> dict[str, Any]:
    try:
        return get_type_hints(cls, include_extras=True)
    except NameError, TypeError:
        return {}


def _exclusions_in(field_options: dict[str, tuple[Any, ...]]) -> dict[str, Any]:
    excluded: dict[str, Any] = {}
    for name, option in ((key, item) for key, items in field_options.items() for item in items):
        if getattr(option, "exclude", None) is True:
            excluded[name] = None
        elif condition := getattr(option, "exclude_if", None):
            excluded.setdefault(name, condition)
    return excluded


@functools.lru_cache(maxsize=4096)
def exclusions(cls: Any) -> dict[str, Any]:
    """Return the fields of a class that are excluded from dumps, each with its ``exclude_if`` condition or None.

    The result is empty for a class that is stored as an array.
    """
    if (fields := getattr(cls, "__pydantic_fields__", None)) is not None:
        return _exclusions_in({name: (field,) for name, field in fields.items()})
    if hasattr(cls, "__dataclass_fields__"):
        return _excluded_fields(cls)
    if issubclass(cls, tuple) or getattr(getattr(cls, "__struct_config__", None), "array_like", False):
        return {}
    return _exclusions_in({name: _metadata(hint) for name, hint in _hints(cls).items()})


def _metadata(hint: Any) -> tuple[Any, ...]:
    """Return what ``Annotated`` adds to a type, also inside ``NotRequired`` and the like."""
    if getattr(get_origin(hint), "_name", None) in ("Required", "NotRequired", "ReadOnly"):
        return _metadata(get_args(hint)[0])
    return getattr(hint, "__metadata__", ())


def is_excluded(record: Any, name: str) -> bool:
    """Return whether pydantic leaves out a field of a standard dataclass, as some stored digests do."""
    if hasattr(record, "__pydantic_fields__") or name not in (excluded := _excluded_fields(record.__class__)):
        return False
    return excluded[name] is None or bool(excluded[name](getattr(record, name)))


def is_generated(record: Any, name: str) -> bool:
    """Return whether a field of a model was not given, and has an id, a time or the like from its factory."""
    if not is_model(type(record)) or name in record.model_fields_set:
        return False
    field, value = record.__pydantic_fields__.get(name), vars(record).get(name)
    # A list or a nested model may have been changed in place, which pydantic does not record.
    return bool(field and field.default_factory) and (type(value) in _SCALARS or isinstance(value, _IMMUTABLE))


def _field_values(model: Any) -> dict[str, Any]:
    if not _is_model_class(type(model)):  # a dataclass, which may have slots
        return {field.name: getattr(model, field.name, None) for field in dataclasses.fields(model)}
    values: dict[str, Any] = vars(model)
    return values


class InvalidModel(ValueError):
    """pydantic has refused a value. Unlike pydantic's own error, this one does not hold the value."""

    position: tuple[int | str, ...] = ()
    """The path to the first invalid field. Empty if there are more than ``VALIDATION_ERRORS_MAX`` errors."""
    problem: str = "too many parts are invalid"
    """What is wrong with that field."""


def validate(annotation: Any, data: Any, *, by_alias: bool = False) -> Any:
    """Build a value from plain data, and run its validators. Raises ValueError, whose text does not show the data.

    Strict models are validated in lax mode, because plain data has no UUID, tuple or enum.
    """
    return _validate(lambda: _adapter(annotation).validate_python(data, strict=False, by_name=True, by_alias=by_alias))


def validator_of(annotation: Any, constraints: list[Any]) -> Callable[[Any], Any]:
    """Return a function that applies constraints to a decoded value of a type. Raises TypeError.

    That function raises as :func:`validate` does.
    """
    try:
        import pydantic
    except ImportError:
        raise TypeError(
            f"the constraint {constraints[0]} needs pydantic: install it, or write the limits with msgspec.Meta"
        ) from None
    for base in annotation, Any:  # pydantic cannot resolve every name in the type, which the value has anyway
        # Only a wrapper can have a configuration if the type itself is a class with fields.
        wrapper: Any = GenericAlias(tuple, (Annotated[base, *constraints],))
        adapter: Any = pydantic.TypeAdapter(wrapper, config={"arbitrary_types_allowed": True})
        if adapter.pydantic_complete:
            break
    return lambda value: _validate(lambda: adapter.validator.validate_python((value,)), skipped=1)[0]


def dataclass_validator_of(annotation: Any) -> Callable[[Any], Any]:
    """Return a function that validates a decoded pydantic dataclass. That function raises as :func:`validate` does."""
    names = [field.name for field in dataclasses.fields(get_origin(annotation) or annotation) if field.init]
    return lambda record: validate(annotation, {name: getattr(record, name) for name in names})


def _validate(run: Callable[[], Any], skipped: int = 0) -> Any:
    from pydantic import ValidationError

    try:
        return run()
    except ValidationError as error:
        if error.error_count() > VALIDATION_ERRORS_MAX:
            invalid = InvalidModel(f"{error.title}: {error.error_count():,} parts are invalid or missing")
        else:
            problems = [(problem["loc"], problem["msg"]) for problem in error.errors()[:5]]
            texts = [f"{'.'.join(map(str, (error.title, *position)))}: {text}" for position, text in problems]
            invalid = InvalidModel("; ".join(texts))
            invalid.position, invalid.problem = problems[0][0][skipped:], problems[0][1]
    except Exception as error:  # pydantic lets most exceptions of a validator through
        raise ValueError(f"a validator raised {type(error).__name__}: {error}") from error
    # Raise outside of the handler, because pydantic's error shows the data, and would remain as the context.
    raise invalid from None


def runs_own_code(cls: Any) -> bool:
    """Return whether a class of pydantic, or a part of it, has a validator, a serializer or a hook of the program."""
    if is_bare_secret(cls):
        return False
    return not getattr(cls, "__pydantic_complete__", True) or _has_own_code(_adapter(cls).core_schema)


def _has_own_code(node: Any) -> bool:
    if type(node) in (list, tuple):
        return any(map(_has_own_code, node))
    if type(node) is not dict:
        return False
    if not isinstance(node.get("type"), str):  # it maps the names of fields to their schemas
        return _has_own_code(list(node.values()))
    if node.get("post_init") or node.get("custom_init"):
        return True
    function = getattr(node.get("function"), "func", node.get("function"))
    if callable(function) and not str(getattr(function, "__module__", "")).startswith(_LIBRARIES):
        return True
    return _has_own_code([part for name, part in node.items() if name not in ("default", "metadata")])


def has_serializer(cls: Any, name: str) -> bool:
    """Return whether a serializer of the program encodes a field of a model."""
    if not is_model(cls):
        return False
    decorators, field = cls.__pydantic_decorators__, cls.__pydantic_fields__[name]
    names = {name for serializer in decorators.field_serializers.values() for name in serializer.info.fields}
    if decorators.model_serializers or not names.isdisjoint((name, "*")):
        return True
    pending = [field.annotation, *field.metadata]
    for part in pending:
        pending += get_args(part)
    return any(type(part).__name__ in _SERIALIZERS for part in pending)


def opaque_parts(annotation: Any) -> Iterator[str]:
    """Describe the parts of a model that pydantic cannot convert to plain data and back."""
    schemas = [_adapter(annotation).core_schema]
    while schemas:
        schema = schemas.pop()
        if schema["type"] == "is-instance":
            yield schema["cls"].__name__
        elif schema["type"] == "literal":
            members = [value for value in schema["expected"] if isinstance(value, Enum)]
            yield from (f"Literal[{member}]" for member in members if member != member.value)
        elif schema["type"] in ("set", "frozenset") and schema.get("items_schema", {}).get("type") == "model":
            yield "a set of models"
        elif schema["type"] == "tagged-union":
            schemas += schema["choices"].values()
        elif schema["type"] == "model-fields":
            schemas += schema["fields"].values()
        elif schema["type"] in ("model", "model-field", "default", "nullable", "definitions", "list", "dict"):
            schemas += [schema[part] for part in ("schema", "items_schema", "values_schema") if part in schema]
            schemas += schema.get("definitions", ())
