"""Refuses a class whose commands keep data in attributes of a class. No snapshot has that data, and replicas share it.

A cache cannot be told from remembered ids, so both are refused, as early as possible. The bytecode shows most changes
before a command is stored. Another change of a size or a value stops the replica after its command, and a change
deeper inside holds back the next snapshot.
"""

from __future__ import annotations

import itertools
import random
import weakref
from collections import deque
from typing import Any, Final, final

from quorate.errors import InvalidArgument
from quorate.replicated.bytecode import package_of
from quorate.replicated.codec import SCALARS, fields_of, is_record
from quorate.replicated.usage import Usage
from quorate.values.comparison import attributes_of

__all__ = ["ClassAttributes", "class_attributes_of"]

_CONTAINERS: Final = (dict, list, set, deque, bytearray)
_GENERATORS: Final = (itertools.count, random.Random)
"""Each use changes them."""

_first_seen: Final[weakref.WeakKeyDictionary[type, dict[str, int]]] = weakref.WeakKeyDictionary()
"""The digests of each class's attributes before its first replica. Later replicas would inherit that one's changes."""
_spoiled: Final[weakref.WeakKeyDictionary[type, str]] = weakref.WeakKeyDictionary()
"""The attribute that has stopped a replica. A later one would skip the commands whose ids it finds there."""


@final
class ClassAttributes:
    """The attributes of the classes of one state. Raises InvalidArgument if commands are known to change one."""

    def __init__(self, classes: list[type], usage: Usage) -> None:
        self._classes = list(filter(is_record, classes))
        self._usage = usage
        self.watched: Final[list[_Watched]] = []  # those that commands depend on
        for cls in self._classes:
            if cls in _spoiled:
                raise _refusal(cls, _spoiled[cls], "has changed")
            if cls not in _first_seen:
                _first_seen[cls] = _digests_of(cls)
            for name, value in class_attributes_of(cls).items():
                if usage.depends_on(name, is_immutable=type(value) in SCALARS):
                    changes_items = isinstance(value, _CONTAINERS) and usage.changes_items_of(name)
                    if (changes_items or isinstance(value, _GENERATORS)) and not usage.is_shadowed(name):
                        raise _refusal(cls, name, "is changed by a command")
                    self.watched.append(_Watched(cls, name))

    def check_deeply(self) -> None:
        """Raise InvalidArgument if commands may have changed any part of an attribute."""
        for cls in self._classes:
            for name in sorted({name for name, _ in _digests_of(cls).items() ^ _first_seen[cls].items()}):
                if self._usage.may_change(name, is_immutable=type(getattr(cls, name, None)) in SCALARS):
                    raise _refusal(cls, name, "has changed")


@final
class _Watched:
    """One attribute, as it was when the replica was opened."""

    def __init__(self, cls: type, name: str) -> None:
        self._class = cls
        self._name = name
        self._value = getattr(cls, name)
        self._size = len(self._value) if isinstance(self._value, _CONTAINERS) else None
        self._digest = _digest(self._value, package_of(cls), set())

    def check(self) -> None:
        """Raise InvalidArgument if it has another value or size. The time does not depend on the size."""
        value = getattr(self._class, self._name, None)
        if value is self._value and (self._size is None or len(value) == self._size):
            return
        if _digest(value, package_of(self._class), set()) != self._digest:
            _spoiled[self._class] = self._name
            raise _refusal(self._class, self._name, "has changed")
        self._value = value  # __post_init__ may assign a constant again


def _refusal(cls: type, name: str, problem: str) -> InvalidArgument:
    return InvalidArgument(
        f"the class attribute {cls.__name__}.{name} {problem}, but is not stored, so replicas would differ; make it a "
        "field with an annotation, or use functools.cache for a cache"
    )


def class_attributes_of(cls: type) -> dict[str, Any]:
    """Return the data that a class and its bases have beside their fields."""
    members = {name: member for base in reversed(cls.__mro__) for name, member in vars(base).items()}
    fields = fields_of(cls)
    return {
        name: member
        for name, member in members.items()
        if not (name in fields or name.startswith("__") or callable(member) or hasattr(type(member), "__get__"))
    }


def _digests_of(cls: type) -> dict[str, int]:
    return {name: _digest(value, package_of(cls), set()) for name, value in class_attributes_of(cls).items()}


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
        except TypeError, ValueError:  # having a __hash__ is not enough, as MappingProxyType shows
            return id(value)
    return hash(tuple(_digest(part, package, seen) for part in parts))
