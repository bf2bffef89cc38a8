"""What the definition of a class with commands shows: likely mistakes, and data that is kept outside its instances."""

from __future__ import annotations

import dataclasses
import inspect
import itertools
import random
import weakref
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any, Final

from quorate.errors import InvalidArgument
from quorate.replicated.bytecode import assigned_attributes, package_of, popped_attributes
from quorate.replicated.codec import SCALARS, fields_of, is_record
from quorate.replicated.comparison import attributes_of
from quorate.replicated.machine import commands_of
from quorate.replicated.usage import Usage

__all__ = ["check_class_attributes", "mistakes_in", "remember_class_attributes"]

_MUTABLE: Final = (dict, list, set, deque, bytearray, random.Random, itertools.count, dataclasses.Field)

_first_seen: Final[weakref.WeakKeyDictionary[type, dict[str, int]]] = weakref.WeakKeyDictionary()
"""The digests of each class's attributes before its first replica. Later replicas would inherit that one's changes."""


def mistakes_in(classes: list[type], state: Any) -> Iterator[str]:
    """Yield the likely mistakes in the classes of a state, each with its remedy."""
    for cls in filter(is_record, classes):
        assigned = assigned_attributes(cls)
        for name, value in _class_attributes(cls).items():
            is_rebuilt = type(state) is cls and name in getattr(state, "__dict__", ())
            is_meant = name.isupper() or is_rebuilt or _is_class_variable(cls, name)
            if not is_meant and (isinstance(value, _MUTABLE) or name in assigned):
                yield (
                    f"{cls.__name__}.{name} is not a field, so snapshots cannot store it; declare it with an "
                    "annotation in a dataclass or Struct, or as a ClassVar if it is a constant or a cache"
                )
    cls = type(state)
    sets = [name for name in fields_of(cls) if isinstance(getattr(state, name, None), set)]
    for command in commands_of(cls):
        for name in sorted(popped_attributes(getattr(cls, command)).intersection(sets)):
            yield (
                f"{cls.__name__}.{command} calls pop() on the set {name}, whose order differs between replicas; use "
                "min(), a list or a deque"
            )


def remember_class_attributes(classes: list[type]) -> None:
    """Take note of the attributes of classes, before any command has run."""
    for cls in filter(is_record, classes):
        if cls not in _first_seen:
            _first_seen[cls] = _digests_of(cls)


def check_class_attributes(classes: list[type], usage: Usage) -> list[str]:
    """Raise InvalidArgument if commands may have changed an attribute of a class, because no snapshot would contain it.

    A dict that is declared as a ClassVar and used like a cache may be lost. Return a warning for each of those.
    """
    warnings = []
    for cls in filter(is_record, classes):
        for name in sorted({name for name, _ in _digests_of(cls).items() ^ _first_seen[cls].items()}):
            value = getattr(cls, name, None)
            if not usage.may_change(name, is_immutable=type(value) in SCALARS):
                continue
            if not (isinstance(value, Mapping) and _is_class_variable(cls, name) and usage.treats_as_cache(name)):
                raise InvalidArgument(
                    f"the class attribute {cls.__name__}.{name} has changed, and would be lost; make it a field with "
                    "an annotation, or move it out of the class"
                )
            warnings.append(f"{cls.__name__}.{name} is treated as a cache, and not stored; keep data in fields")
    return warnings


def _is_class_variable(cls: type, name: str) -> bool:
    return any("ClassVar" in str(inspect.get_annotations(base).get(name)) for base in cls.__mro__)


def _class_attributes(cls: type) -> dict[str, Any]:
    members = {name: member for base in reversed(cls.__mro__) for name, member in vars(base).items()}
    fields = fields_of(cls)
    return {
        name: member
        for name, member in members.items()
        if not (name in fields or name.startswith("__") or callable(member) or hasattr(type(member), "__get__"))
    }


def _digests_of(cls: type) -> dict[str, int]:
    return {name: _digest(value, package_of(cls), set()) for name, value in _class_attributes(cls).items()}


def _digest(value: Any, package: str, seen: set[int]) -> int:
    """Return a number that changes with the data in a value. It does not look into a library's objects."""
    cls = type(value)
    if cls in SCALARS or cls in (bytearray, itertools.count):
        return hash(repr(value))
    if cls is random.Random:
        return hash(value.getstate())
    if id(value) in seen:
        return 0
    seen.add(id(value))
    if isinstance(value, dict):
        parts = [*value, *value.values()]
    elif isinstance(value, (list, tuple, set, frozenset, deque)):
        parts = list(value)
    elif not callable(value) and (is_record(cls) or package_of(cls) == package):
        parts = [getattr(value, name, None) for name in attributes_of(cls, [value])]
    else:
        try:
            return hash(value)
        except (TypeError, ValueError):  # having a __hash__ is not enough, as MappingProxyType shows
            return id(value)
    return hash(tuple(_digest(part, package, seen) for part in parts))
