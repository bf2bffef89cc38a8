"""Reads a stored ``NamedTuple`` after trailing fields have been removed from its class.

msgspec ignores a stored field that a dataclass or a struct no longer has, but raises an error for a ``NamedTuple``.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import msgspec

from quorate.app.values import flags
from quorate.values.annotations import cached_by_annotation, class_of, fields_of, is_record, members, parts
from quorate.values.fidelity import item_kinds

__all__ = ["ignoring_removed_fields", "without_removed_fields"]


def ignoring_removed_fields(decode: Callable[[Any], Any], annotation: Any) -> Callable[[Any], Any]:
    """Return a function that decodes like ``decode``, but drops stored items beyond a ``NamedTuple``'s last field."""
    if not _has_named_tuple(annotation):
        return decode

    def decode_shortened(data: Any) -> Any:
        try:
            return decode(data)
        except msgspec.ValidationError:
            with contextlib.suppress(msgspec.DecodeError):  # raise the first error, which is more informative
                return decode(without_removed_fields(data, annotation))
            raise

    return decode_shortened


def without_removed_fields(data: bytes | msgspec.Raw, annotation: Any) -> bytes:
    """Drop the encoded items beyond the last field of each ``NamedTuple``. Raises DecodeError."""
    return _drop_surplus_items(bytes(data), members(annotation))


@cached_by_annotation
def _has_named_tuple(annotation: Any) -> bool:
    return any(_is_named_tuple(kind) for kinds, _ in parts(annotation) for kind in kinds)


def _is_named_tuple(kind: Any) -> bool:
    return is_record(class_of(kind)) and issubclass(class_of(kind), tuple)


def _drop_surplus_items(data: bytes, kinds: list[Any]) -> bytes:
    """Drop the surplus items of named tuples, at any depth.

    This works on the encoded bytes, because decoding without a type would fail for a dict whose keys are structs.
    """
    if not kinds or not (flags.is_map(data) or flags.is_array(data)):
        return data
    fields: dict[Any, list[Any]] = {}
    for kind in kinds:
        for field in fields_of(kind):
            inner = members(field.annotation)
            if getattr(kind, "__pydantic_root_model__", False):
                return _drop_surplus_items(data, inner)
            fields.setdefault(field.key, []).extend(inner)
    if flags.is_array(data):
        lengths = [len(fields_of(kind)) for kind in kinds if _is_named_tuple(kind)]
        items = enumerate(flags.items_of(data)[: max(lengths, default=None)])
        return flags.build_array(
            _drop_surplus_items(item, fields.get(at) or item_kinds(kinds, at)) for at, item in items
        )
    keys, values = item_kinds(kinds, 0), item_kinds(kinds, 1)
    return flags.build_map([
        (_drop_surplus_items(key, keys), _drop_surplus_items(item, fields.get(flags.name_of(key), values)))
        for key, item in flags.pairs_of(data)
    ])  # fmt: skip
