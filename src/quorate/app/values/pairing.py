"""Pairs the parts of an encoded map or array with the parts of the value that it stands for. Pure."""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Callable, Iterator
from datetime import date, time, timedelta
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

import msgspec

from quorate.app.values import flags
from quorate.values.annotations import fields_of

__all__ = ["NOTHING", "SEQUENCES", "TEXT_CLASSES", "attributes_of", "items_for", "root_of", "values_for"]

NOTHING: Final[Any] = object()
"""Stands for a part that only the encoded form has."""
SEQUENCES: Final = (list, tuple, deque)
TEXT_CLASSES: Final = (Decimal, UUID, date, time, timedelta)
"""The classes that msgspec encodes as text, except for a ``datetime`` with a time zone."""

_encode: Final = msgspec.msgpack.Encoder(enc_hook=str).encode


def _attributes_of(cls: Any) -> dict[Any, str]:
    return {field.key: field.name for field in fields_of(cls)}


attributes_of: Final[Callable[[Any], dict[Any, str]]] = functools.lru_cache(maxsize=4096)(_attributes_of)
"""Returns the name of each field of a class by its key. The result is empty if the class is not a record."""


def values_for(pairs: list[tuple[bytes, bytes]], value: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the key and the part of a value for each encoded pair. The part is ``NOTHING`` if the value has none."""
    if isinstance(value, dict):
        keys = list(value) if len(value) == len(pairs) else [NOTHING] * len(pairs)
        for (encoded, _), key in zip(pairs, keys, strict=True):
            if isinstance(key, str) or key is NOTHING:  # names are more reliable than the order
                key = key if key == (name := flags.name_of(encoded)) or name is None else name
            yield key, value.get(key, NOTHING)
        return
    attributes, extras = attributes_of(type(value)), getattr(value, "__pydantic_extra__", None) or {}
    for encoded, _ in pairs:
        name = flags.name_of(encoded)
        yield name, getattr(value, attributes[name], NOTHING) if name in attributes else extras.get(name, NOTHING)


def items_for(items: list[bytes], value: Any) -> list[Any]:
    """Return the part of a value for each encoded item."""
    if isinstance(value, SEQUENCES) and len(value) == len(items):
        return list(value)
    if isinstance(value, (set, frozenset)):  # its order may have changed in a model's dump
        by_bytes = {_encode(item): item for item in value if isinstance(item, TEXT_CLASSES)}
        return [by_bytes.get(item, NOTHING) for item in items]
    attributes = attributes_of(type(value))
    return [getattr(value, attributes.get(place, ""), NOTHING) for place in range(len(items))]


def root_of(value: Any) -> Any:
    """Return the value inside a pydantic ``RootModel``, or any other value as it is."""
    while getattr(value, "__pydantic_root_model__", False):
        value = value.root
    return value
