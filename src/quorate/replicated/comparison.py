"""Compares the states of a class with commands: those of two replicas, or a state and its decoded snapshot. Pure."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Iterator
from datetime import datetime
from itertools import chain, compress
from typing import Any, Final

from quorate.errors import InvalidArgument
from quorate.replicated.machine import NEEDS_MSGSPEC

try:
    import msgspec
except ImportError as error:
    raise ImportError(NEEDS_MSGSPEC) from error

__all__ = ["check_round_trip", "differing_fields", "fields_of"]

_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})


def fields_of(value: Any) -> list[str]:
    """Return the names of the fields of a dataclass, a Struct or an attrs class. Other values have none."""
    if dataclasses.is_dataclass(value):
        return [field.name for field in dataclasses.fields(value)]
    if isinstance(value, msgspec.Struct):
        return list(value.__struct_fields__)
    return [attribute.name for attribute in getattr(value, "__attrs_attrs__", ())]


def differing_fields(left: Any, right: Any) -> list[str]:
    """Return the names of the fields whose values differ."""
    return [name for name in fields_of(left) if not _is_same(getattr(left, name, None), getattr(right, name, None))]


def _is_same(left: Any, right: Any) -> bool:
    """Like ``==``, but also true for two NaNs, and for objects without ``__eq__`` that have the same fields."""
    if left == right:
        return True
    if isinstance(left, dict) and isinstance(right, dict):
        return left.keys() == right.keys() and all(_is_same(value, right[key]) for key, value in left.items())
    if isinstance(left, (list, tuple)) and isinstance(right, (list, tuple)):
        return len(left) == len(right) and all(map(_is_same, left, right))
    if type(left) is type(right) and fields_of(left):
        return not differing_fields(left, right)
    return bool(left != left and right != right)


def check_round_trip(state: Any, decoded: Any) -> None:
    """Raise InvalidArgument if a command could have another effect on the decoded state than on the original.

    Equality is not enough: a defaultdict equals a dict, and two references to one list equal two lists.
    """
    if fields := differing_fields(state, decoded):
        raise InvalidArgument(f"decoding changes the values of {', '.join(fields)}; correct their annotations")
    original_ids: set[int] = set()
    copy_ids: set[int] = set()
    for path, originals, copies in _columns(type(state).__name__, [state], [decoded]):
        sample = originals[0]
        if _is_mutable(sample):
            original_ids.update(map(id, originals))
            copy_ids.update(map(id, copies))
            if len(original_ids) < len(copy_ids):
                raise InvalidArgument(
                    f"the {type(sample).__name__} in {path} is also stored elsewhere in the state, and decoding would "
                    "make two of it; store a copy or an id instead"
                )
        if isinstance(sample, dict) and type(sample) is not dict and dict in map(type, copies):
            raise InvalidArgument(f"decoding turns the {type(sample).__name__} in {path} into a dict; store a dict")
        if isinstance(sample, datetime) and list(map(datetime.tzname, originals)) != list(map(datetime.tzname, copies)):
            raise InvalidArgument(f"decoding changes the time zone of {path}; store the time in UTC")
        if fields_of(sample) and hasattr(sample, "__dict__"):
            _check_attributes(originals, copies)


def _columns(path: str, originals: list[Any], copies: list[Any]) -> Iterator[tuple[str, list[Any], list[Any]]]:
    """Yield all values that have the same path and type together, which is much faster than a visit to each."""
    for kind in set(map(type, originals)) - _SCALARS:
        has_kind = [type(value) is kind for value in originals]
        left, right = list(compress(originals, has_kind)), list(compress(copies, has_kind))
        yield path, left, right
        if issubclass(kind, (dict, list, tuple)):
            items: Any = dict.values if issubclass(kind, dict) else iter
            yield from _columns(f"{path}[]", *(list(chain.from_iterable(map(items, side))) for side in (left, right)))
        for name in fields_of(left[0]):
            yield from _columns(
                f"{path}.{name}", *([getattr(value, name, None) for value in side] for side in (left, right))
            )


def _is_mutable(value: Any) -> bool:
    if isinstance(value, msgspec.Struct):
        return not value.__struct_config__.frozen
    if fields_of(value):
        hash_method: object = type(value).__hash__
        return hash_method in (None, object.__hash__)  # a frozen class hashes its fields
    return isinstance(value, (dict, list, set, bytearray))


def _check_attributes(originals: list[Any], copies: list[Any]) -> None:
    """Raise unless ``__post_init__`` has rebuilt each attribute that is not a field."""
    kind = type(originals[0])
    for name in set(chain.from_iterable(map(vars, originals))).difference(fields_of(originals[0])):
        if name == "__orig_class__" or isinstance(getattr(kind, name, None), functools.cached_property):
            continue
        lefts, rights = ([getattr(value, name, dataclasses.MISSING) for value in side] for side in (originals, copies))
        pairs = {(id(left), id(right)): (left, right) for left, right in zip(lefts, rights, strict=True)}
        for left, right in pairs.values():  # each only once, because many children may refer to one large parent
            is_opaque = callable(left) or type(left).__eq__ is object.__eq__  # such as a lock
            if not (type(left) is type(right) if is_opaque else _is_same(left, right)):
                raise InvalidArgument(f"the attribute {name} would be lost; make it a field of {kind.__name__}")
