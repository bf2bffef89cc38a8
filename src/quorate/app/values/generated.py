"""Finds the fields of pydantic models that a ``default_factory``, such as ``uuid4``, has filled.

A workflow's ``start`` compares the input of a repeated request with the first input, and must ignore such *generated*
values, which may differ each time. They arrive unset; see ``notes.py``. A stored message of an earlier format has no
such notes, and lists the paths of these fields after its arguments instead.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterable
from typing import Any

from quorate.values import models
from quorate.values.annotations import fields_of, is_record

__all__ = ["mark_generated", "may_be_generated"]


def may_be_generated(record: Any, name: str) -> bool:
    """Return whether ``record`` is a pydantic model whose field ``name`` has a ``default_factory``."""
    return models.is_model(type(record)) and any(
        field.factory and field.name == name for field in fields_of(type(record))
    )


def mark_generated(value: Any, paths: Container[str], prefix: str = "") -> None:
    """Unset the fields of the models in a decoded value that have these paths, such as ``0.items.2.id``."""
    parts: Iterable[tuple[object, Any]] = ()
    if is_record(type(value)):
        parts = [(field.name, getattr(value, field.name, None)) for field in fields_of(type(value))]
    elif isinstance(value, dict):
        parts = value.items()
    elif isinstance(value, (list, tuple, deque)):
        parts = enumerate(value)
    for segment, part in parts:
        if f"{prefix}{segment}" in paths and models.is_model(type(value)):
            value.model_fields_set.discard(segment)
        mark_generated(part, paths, f"{prefix}{segment}.")
