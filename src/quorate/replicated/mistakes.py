"""What the definition of a class with commands shows: mistakes, such as a field without an annotation."""

from __future__ import annotations

import dataclasses
import inspect
import itertools
import random
from collections import deque
from collections.abc import Iterator
from typing import Any, Final

from quorate.errors import InvalidArgument
from quorate.replicated.bytecode import assigned_attributes, popped_attributes
from quorate.replicated.class_attributes import class_attributes_of
from quorate.replicated.codec import fields_of, is_record
from quorate.replicated.machine import commands_of

__all__ = ["mistakes_in", "refuse_pop_from_set"]

_MUTABLE: Final = (dict, list, set, deque, bytearray, random.Random, itertools.count, dataclasses.Field)


def mistakes_in(classes: list[type], state: Any) -> Iterator[str]:
    """Yield the likely mistakes in the classes of a state, each with its remedy."""
    for cls in filter(is_record, classes):
        assigned = assigned_attributes(cls)
        for name, value in class_attributes_of(cls).items():
            is_rebuilt = type(state) is cls and name in getattr(state, "__dict__", ())
            is_meant = name.isupper() or is_rebuilt or _is_class_variable(cls, name)
            if not is_meant and (isinstance(value, _MUTABLE) or name in assigned):
                yield (
                    f"{cls.__name__}.{name} is not a field, so snapshots cannot store it; declare it with an "
                    "annotation in a dataclass or Struct, or as a ClassVar if it is a constant"
                )


def refuse_pop_from_set(state: Any) -> None:
    """Raise InvalidArgument if a command takes an arbitrary element from a field."""
    cls = type(state)
    sets = [name for name in fields_of(cls) if isinstance(getattr(state, name, None), set)]
    for command in commands_of(cls):
        for name in sorted(popped_attributes(getattr(cls, command)).intersection(sets)):
            raise InvalidArgument(
                f"{cls.__name__}.{command} calls pop() on the set {name}, whose order differs between replicas; use "
                "min(), a list or a deque"
            )


def _is_class_variable(cls: type, name: str) -> bool:
    return any("ClassVar" in str(inspect.get_annotations(base).get(name)) for base in cls.__mro__)
