"""Tells a value's receiver which fields of pydantic models were filled by a ``default_factory``, such as ``uuid4``.

Such a *generated* value is sent like any other, so to the receiver it looks as if the caller had set it. A workflow's
``start`` compares the input of a repeated request with the first input, and must ignore generated values, which may
differ each time. So the sender of ``start`` appends the paths of the generated fields to the arguments.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any, final

from quorate.values import models
from quorate.values.annotations import fields_of, is_record
from quorate.values.fidelity import SCALARS

__all__ = ["generated_paths", "is_generated", "mark_generated", "may_be_generated"]


@final
class _FieldsSet(set[str]):
    """The ``model_fields_set`` of a decoded pydantic model. ``generated`` names the fields that a factory has filled.

    Those names are not added to the set itself, because its items affect the model's digest, which is stored.
    """

    generated: frozenset[str] = frozenset()


def is_generated(record: Any, name: str) -> bool:
    """Return whether a model's field got its value from its ``default_factory``, here or in the sending process."""
    fields_set = getattr(record, "__pydantic_fields_set__", None)
    return (isinstance(fields_set, _FieldsSet) and name in fields_set.generated) or models.is_generated(record, name)


def may_be_generated(record: Any, name: str) -> bool:
    """Return whether ``record`` is a pydantic model whose field ``name`` has a ``default_factory``."""
    return models.is_model(type(record)) and any(
        field.factory and field.name == name for field in fields_of(type(record))
    )


def generated_paths(value: Any) -> list[str]:
    """Return the paths, such as ``0.items.2.id``, of the fields of models that a ``default_factory`` has filled."""
    return [path for path, record, name in _fields_with_factories(value, "") if is_generated(record, name)]


def mark_generated(value: Any, paths: Iterable[str]) -> None:
    """Make :func:`is_generated` true for the fields of a decoded value that have these paths."""
    wanted_paths = set(paths)
    for path, record, name in _fields_with_factories(value, ""):
        if path in wanted_paths and models.is_model(type(record)):
            fields_set = _FieldsSet(record.model_fields_set)
            fields_set.generated = getattr(record.model_fields_set, "generated", fields_set.generated) | {name}
            object.__setattr__(record, "__pydantic_fields_set__", fields_set)


def _fields_with_factories(value: Any, path: str) -> Iterator[tuple[str, Any, str]]:
    parts: Iterable[tuple[object, Any]] = ()
    if is_record(type(value)):
        fields = fields_of(type(value))
        yield from ((path + field.name, value, field.name) for field in fields if field.factory)
        parts = [(field.name, getattr(value, field.name, None)) for field in fields]
    elif isinstance(value, dict):
        parts = value.items()
    elif isinstance(value, (list, tuple, deque)):
        parts = enumerate(value)
    for segment, part in parts:
        if type(part) not in SCALARS:
            yield from _fields_with_factories(part, f"{path}{segment}.")
