"""Splits an annotation into the members of its unions, the items of its containers and the fields of its records.

A *record* is a class with named fields: a dataclass, an attrs class, a struct, a pydantic model, a ``NamedTuple`` or a
``TypedDict``. This module looks only at types, never at values, so its results can be cached.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
import types
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import (
    Annotated,
    Any,
    ClassVar,
    Final,
    Literal,
    NamedTuple,
    NewType,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec

from quorate.values import models

__all__ = [
    "NO_DEFAULT", "SCALARS", "Field", "ambiguities", "cached_by_annotation", "class_of", "fields_of", "is_record",
    "item_kinds", "members", "name_of", "parts", "sends_other_keys", "set_field", "unwrap",
]  # fmt: skip


NO_DEFAULT: Final[Any] = object()
SCALARS: Final[frozenset[type]] = frozenset({str, int, float, bool, bytes, types.NoneType})
CACHED_ANNOTATIONS_MAX: Final = 1024
_WRAPPERS: Final = ("Required", "NotRequired", "ReadOnly", "Final")
"""Qualifiers that wrap a type without changing it, as in ``Required[int]``."""
_TEXT_CLASSES: Final = (date, time, timedelta, Decimal)
"""The classes whose values can be decoded from strings."""
_TEXT_MODULES: Final = ("uuid", "pathlib", "ipaddress", "pydantic.networks", "fractions")
"""The modules whose classes are encoded as strings."""


class Field(NamedTuple):
    """A field of a record. ``key`` is its name in encoded data, or its position if the record is an array."""

    name: str
    key: str | int
    annotation: Any
    default: Any = NO_DEFAULT
    factory: Callable[..., Any] | None = None
    is_settable: bool = True
    """False if decoding might not set the field: a private attrs field, or a dataclass field with ``init=False``."""
    written: Any = None
    """The annotation together with what ``Annotated`` or ``pydantic.Field()`` adds to it."""


def class_of(annotation: Any) -> Any:
    """Return an annotation without its type arguments, such as ``list`` for ``list[int]``."""
    return annotation if type(annotation) is type else get_origin(annotation) or annotation


def name_of(annotation: Any) -> str:
    """Return the name of an annotation for error messages."""
    return annotation.__name__ if isinstance(annotation, type) and not get_args(annotation) else str(annotation)


def is_record(cls: Any) -> bool:
    """Return whether a class has named fields, as a dataclass, a struct, a pydantic model or a ``TypedDict`` does."""
    return isinstance(cls, type) and (
        hasattr(cls, "__dataclass_fields__")
        or hasattr(cls, "__struct_fields__")
        or hasattr(cls, "__attrs_attrs__")
        or (issubclass(cls, tuple) and hasattr(cls, "_fields"))
        or (issubclass(cls, dict) and hasattr(cls, "__total__"))
        or models.is_model(cls)
    )


def sends_other_keys(cls: Any) -> bool:
    """Return whether the encoded form of a record class may have keys other than its field names."""
    decorators = getattr(cls, "__pydantic_decorators__", None)
    config = getattr(cls, "model_config", None) or getattr(cls, "__pydantic_config__", {})
    return config.get("extra") == "allow" or bool(decorators and decorators.model_serializers)


def members(annotation: Any) -> list[Any]:
    """Return the member types of a union, or ``[annotation]`` for any other type. Unwraps ``Annotated`` and aliases."""
    if type(annotation) is type:
        return [annotation]
    if alternatives := unwrap(annotation):
        return [member for alternative in alternatives for member in members(alternative)]
    return [types.NoneType if annotation is None else annotation]


def unwrap(annotation: Any) -> tuple[Any, ...]:
    """Take one step of :func:`members`. The result is empty if the annotation does not stand for other types."""
    origin = class_of(annotation)
    if origin is Union or origin is types.UnionType:
        return get_args(annotation)
    if get_args(annotation) and (origin is Annotated or getattr(origin, "_name", None) in _WRAPPERS):
        return get_args(annotation)[:1]
    if isinstance(annotation, NewType):
        return (annotation.__supertype__,)
    # Compare the class's name, because typing_extensions has its own TypeAliasType.
    if type(origin).__name__ == "TypeAliasType":
        return (_substitute(origin.__value__, origin.__type_params__, get_args(annotation)),)
    return ()


def item_kinds(kinds: list[Any], position: int) -> list[Any]:
    """Return the types that the container types in ``kinds`` declare for their item at ``position``.

    For a dict, position 0 stands for the keys, and position 1 for the values.
    """
    items = []
    for kind in kinds:
        arguments = [argument for argument in get_args(kind) if argument is not ...]
        if arguments and class_of(kind) is not Literal and not is_record(class_of(kind)):
            items += members(arguments[min(position, len(arguments) - 1)])
    return items


def _substitute(annotation: Any, parameters: Sequence[Any], arguments: Sequence[Any]) -> Any:
    """Replace the type variables in an annotation."""
    substitutions = dict(zip(parameters, arguments, strict=False))
    if isinstance(annotation, TypeVar):
        return substitutions.get(annotation, Any)
    if substitutions and get_origin(annotation) and (variables := getattr(annotation, "__parameters__", ())):
        return annotation[tuple(substitutions.get(variable, Any) for variable in variables)]
    return annotation


def fields_of(annotation: Any) -> tuple[Field, ...]:
    """Return the fields of a record, or an empty tuple for any other type."""
    cls = class_of(annotation)
    if not is_record(cls):
        return ()
    if models.is_model(cls) and not cls.__pydantic_complete__ and cls.model_rebuild(raise_errors=False) is False:
        return _fields.__wrapped__(cls)  # not cached, because the model refers to a class that is not defined yet
    if cls is annotation:
        return _fields(cls)
    parameters, arguments = getattr(cls, "__parameters__", ()), get_args(annotation)
    fill = functools.partial(_substitute, parameters=parameters, arguments=arguments)
    return tuple(one._replace(annotation=fill(one.annotation), written=fill(one.written)) for one in _fields(cls))


def set_field(record: Any, name: str, value: Any) -> None:
    """Assign a field of a dataclass, a struct, an attrs class or a model, even if it is frozen. Runs no validator."""
    if isinstance(record, msgspec.Struct):
        msgspec.structs.force_setattr(record, name, value)
    else:
        object.__setattr__(record, name, value)


@functools.lru_cache(maxsize=4096)
def _fields(cls: Any) -> tuple[Field, ...]:
    if models.is_model(cls):
        return tuple(_pydantic_field(name, info.annotation, info) for name, info in cls.model_fields.items())
    hints: dict[str, Any] = {}
    written: dict[str, Any] = {}
    # An annotation that cannot be resolved is ignored here. It is reported when a value is decoded.
    with contextlib.suppress(NameError, TypeError):
        hints = {name: hint for name, hint in get_type_hints(cls).items() if class_of(hint) is not ClassVar}
        written = get_type_hints(cls, include_extras=True)
    for name, field in getattr(cls, "__dataclass_fields__", {}).items():
        if name in written and models.is_field_info(field.default):
            written[name] = Annotated[written[name], field.default]
    return tuple(
        field._replace(annotation=hints.get(field.name, Any), written=written.get(field.name, Any))
        for field in _fields_typed_as_any(cls, hints)
    )


def _pydantic_field(name: str, annotation: Any, info: Any) -> Field:
    has_default = not info.is_required() and info.default_factory is None
    return Field(name, name, annotation, info.default if has_default else NO_DEFAULT, info.default_factory)


def _fields_typed_as_any(cls: Any, hints: dict[str, Any]) -> Iterator[Field]:
    if dataclasses.is_dataclass(cls):
        for field in dataclasses.fields(cls):
            if models.is_field_info(field.default):
                yield _pydantic_field(field.name, Any, field.default)
                continue
            default = NO_DEFAULT if field.default is dataclasses.MISSING else field.default
            factory = None if field.default_factory is dataclasses.MISSING else field.default_factory
            yield Field(field.name, field.name, Any, default, factory, field.init)
    elif hasattr(cls, "__attrs_attrs__"):
        for attribute in cls.__attrs_attrs__:
            factory = getattr(attribute.default, "factory", None)
            default = NO_DEFAULT if factory or type(attribute.default).__name__ == "_Nothing" else attribute.default
            yield Field(attribute.name, attribute.name, Any, default, factory, not attribute.name.startswith("_"))
    elif hasattr(cls, "__struct_fields__"):
        config = cls.__struct_config__
        with contextlib.suppress(NameError, TypeError):
            for position, info in enumerate(msgspec.structs.fields(cls), config.tag is not None):
                default = NO_DEFAULT if info.default is msgspec.NODEFAULT else info.default
                factory = None if info.default_factory is msgspec.NODEFAULT else info.default_factory
                yield Field(info.name, position if config.array_like else info.encode_name, Any, default, factory)
    elif issubclass(cls, tuple):
        names, defaults = getattr(cls, "_fields"), getattr(cls, "_field_defaults")  # noqa: B009
        yield from (Field(name, position, Any, defaults.get(name, NO_DEFAULT)) for position, name in enumerate(names))
    else:
        yield from (Field(name, name, Any) for name in hints)


class _Analysis(NamedTuple):
    """What is known about an annotation. Holding ``annotation`` keeps its ``id()`` from being reused."""

    annotation: Any
    parts: Sequence[tuple[list[Any], bool]]
    results: dict[Callable[[Any], Any], Any]


_analyses: Final[dict[int, _Analysis]] = {}
"""By ``id()``, because not every annotation is hashable, and ``A | B`` equals ``B | A`` but has another signature."""


def _analyze(annotation: Any) -> _Analysis:
    analysis = _analyses.get(id(annotation))
    if analysis is None:
        analysis = _Analysis(annotation, list(_walk(annotation, into_records=True)), {})
        # A model that refers to a class that is not defined yet will have other parts later.
        if all(getattr(kind, "__pydantic_complete__", True) for kinds, _ in analysis.parts for kind in kinds):
            if len(_analyses) >= CACHED_ANNOTATIONS_MAX:
                _analyses.clear()
            _analyses[id(annotation)] = analysis
    return analysis


def cached_by_annotation[T](function: Callable[[Any], T]) -> Callable[[Any], T]:
    """Cache a function whose result depends only on the :func:`parts` of an annotation."""

    @functools.wraps(function)
    def cached(annotation: Any) -> T:
        results: dict[Any, T] = _analyze(annotation).results
        if function not in results:
            results[function] = function(annotation)
        return results[function]

    return cached


def parts(annotation: Any, *, into_records: bool = True) -> Iterable[tuple[list[Any], bool]]:
    """Return each type that is nested in an annotation: its union members, and whether pydantic may decode it."""
    return _analyze(annotation).parts if into_records else _walk(annotation, into_records=False)


def _walk(annotation: Any, *, into_records: bool) -> Iterator[tuple[list[Any], bool]]:
    pending, seen = deque([(annotation, False)]), list[tuple[Any, bool]]()  # not every annotation is hashable
    while pending:
        current, is_pydantic = pending.popleft()
        if type(current) is type and current in (str, int, float, bool, bytes):  # the usual case
            yield [current], is_pydantic
            continue
        kinds = members(current)
        is_pydantic = is_pydantic or _mentions_pydantic(kinds, [])
        yield kinds, is_pydantic
        for kind in kinds:
            if class_of(kind) is Literal or not (get_args(kind) or is_record(kind)) or (kind, is_pydantic) in seen:
                continue
            seen.append((kind, is_pydantic))
            if not is_record(class_of(kind)):
                pending += [(argument, is_pydantic) for argument in get_args(kind) if argument is not ...]
            elif into_records or getattr(kind, "__pydantic_root_model__", False):
                pending += [(field.annotation, is_pydantic) for field in fields_of(kind)]


def _mentions_pydantic(kinds: list[Any], seen: list[Any]) -> bool:
    """Return whether any of these types mentions a type of pydantic.

    If so, pydantic may decode the whole annotation, because the codec falls back to pydantic when msgspec cannot.
    """
    for kind in kinds:
        if models.is_pydantic(class_of(kind)):
            return True
        if class_of(kind) is not Literal and kind not in seen:
            seen.append(kind)
            if any(_mentions_pydantic(members(argument), seen) for argument in get_args(kind)):
                return True
    return False


def ambiguities(annotation: Any) -> Iterator[str]:
    """Yield each pair of union members that look alike when encoded.

    Only unions that pydantic decodes are checked, because msgspec refuses ambiguous unions itself.
    """
    for kinds, is_pydantic in parts(annotation):
        for first, second in itertools.combinations(kinds if is_pydantic else (), 2):
            if _look_alike(first, second) or _look_alike(second, first):
                yield f"{name_of(first)} | {name_of(second)}"


def _look_alike(first: Any, second: Any) -> bool:
    """Return whether some value of the first type is encoded like a value of the second."""
    cls, other = class_of(first), class_of(second)
    if not (isinstance(cls, type) and isinstance(other, type)):
        return False
    if issubclass(cls, Enum):
        values = [member.value for member in cls]
        if issubclass(other, Enum):
            return any(member.value in values for member in other)
        return any(type(value) is other for value in values)
    if issubclass(cls, _TEXT_CLASSES) or cls.__module__.startswith(_TEXT_MODULES):
        return other is str or (cls, other) in ((Decimal, float), (Decimal, int), (datetime, date))
    if is_record(cls) and is_record(other):
        return _literal_fields(first) == _literal_fields(second) and _keys(first) == _keys(second)
    if is_record(cls):
        return issubclass(other, (list, tuple) if issubclass(cls, tuple) else Mapping)
    arrays = (list, tuple, deque, Set)
    return cls is not other and issubclass(cls, arrays) and issubclass(other, arrays)


def _keys(record: Any) -> set[str | int]:
    return {field.key for field in fields_of(record)}


def _literal_fields(record: Any) -> dict[str, Any]:
    kinds = ((field.name, kind) for field in fields_of(record) for kind in members(field.annotation))
    return {name: get_args(kind) for name, kind in kinds if class_of(kind) is Literal}
