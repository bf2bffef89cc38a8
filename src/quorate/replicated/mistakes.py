"""What the definition of a class with commands shows: likely mistakes, and data that is kept outside its instances."""

from __future__ import annotations

import dataclasses
import dis
import inspect
import itertools
import random
import types
import weakref
from collections import deque
from collections.abc import Iterator
from typing import Any, Final

from quorate.errors import InvalidArgument
from quorate.replicated.codec import SCALARS, fields_of, is_record
from quorate.replicated.comparison import attributes_of
from quorate.replicated.machine import commands_of

__all__ = ["check_class_attributes", "may_copy", "mistakes_in", "remember_class_attributes"]

_MUTABLE: Final = (dict, list, set, deque, bytearray, random.Random, itertools.count, dataclasses.Field)
_COPYING_PACKAGES: Final = frozenset({"dataclasses", "copy", "msgspec", "attr", "attrs"})
_COPIES_RECORD: Final = frozenset({"replace", "evolve", "copy", "deepcopy", "asdict", "astuple"})
_COPIES_DICT: Final = frozenset({"copy", "deepcopy", "dict", "update", "DICT_UPDATE", "DICT_MERGE", "BINARY_OR", "|"})

_first_seen: Final[weakref.WeakKeyDictionary[type, dict[str, int]]] = weakref.WeakKeyDictionary()
"""The digests of each class's attributes before its first replica. Later replicas would inherit that one's changes."""


def mistakes_in(classes: list[type], state: Any) -> Iterator[str]:
    """Yield the likely mistakes in the classes of a state, each with its remedy."""
    for cls in filter(is_record, classes):
        steps = [step for function in _functions_of(cls) for step in _steps_of(function.__code__)]
        assigned = {step.argval for step in steps if step.opname == "STORE_ATTR"}
        for name, value in _class_attributes(cls).items():
            is_rebuilt = type(state) is cls and name in getattr(state, "__dict__", ())
            is_meant = name.isupper() or is_rebuilt or _is_class_variable(cls, name)
            if not is_meant and (isinstance(value, _MUTABLE) or name in assigned):
                yield (
                    f"{cls.__name__}.{name} is not a field, so snapshots cannot store it; declare it with an "
                    "annotation in a dataclass or Struct, or as a ClassVar if it never changes"
                )
    cls = type(state)
    sets = [name for name in fields_of(cls) if isinstance(getattr(state, name, None), set)]
    for command in commands_of(cls):
        code = getattr(inspect.unwrap(getattr(cls, command)), "__code__", None)
        for first, second in itertools.pairwise(_steps_of(code)):
            if first.opname == "LOAD_ATTR" and first.argrepr in sets and second.argval == "pop":
                yield (
                    f"{cls.__name__}.{command} calls pop() on the set {first.argval}, whose order differs between "
                    "replicas; use min(), a list or a deque"
                )


def remember_class_attributes(classes: list[type]) -> None:
    """Take note of the attributes of classes, before any command has run."""
    for cls in filter(is_record, classes):
        if cls not in _first_seen:
            _first_seen[cls] = _digests_of(cls)


def check_class_attributes(classes: list[type]) -> None:
    """Raise InvalidArgument if an attribute of a class has changed, because no snapshot would contain the change."""
    for cls in filter(is_record, classes):
        for name, _ in sorted(_digests_of(cls).items() ^ _first_seen[cls].items()):
            raise InvalidArgument(
                f"the class attribute {cls.__name__}.{name} has changed, and would be lost; make it a field with an "
                "annotation, or move it out of the class"
            )


def may_copy(classes: list[type], copied: type) -> bool:
    """Return whether the code of some classes may copy all fields of a record or a dict, whatever their names are."""
    for function in itertools.chain.from_iterable(map(_functions_of, classes)):
        steps = list(_steps_of(function.__code__))
        words = {step.argval if step.opcode in dis.hasname else step.argrepr or step.opname for step in steps}
        if copied is dict:
            if words & _COPIES_DICT:
                return True
            continue
        used = [function.__globals__[word] for word in words & function.__globals__.keys()]
        packages = {*map(_package_of, used), *(step.argval for step in steps if step.opname == "IMPORT_NAME")}
        if packages & _COPYING_PACKAGES and words & _COPIES_RECORD:  # not str.replace() or list.copy()
            return True
    return False


def _package_of(value: Any) -> str:
    module = value.__name__ if inspect.ismodule(value) else getattr(value, "__module__", "")
    return str(module).partition(".")[0]


def _functions_of(cls: type) -> list[Any]:
    """Return the methods of a class, and the functions of its package that they call by name."""
    functions = []
    pending = [member for base in cls.__mro__ for member in vars(base).values()]
    packages = set(map(_package_of, cls.__mro__))
    while pending:
        member = pending.pop()
        if isinstance(member, (types.FunctionType, staticmethod, classmethod)):
            function = inspect.unwrap(member)  # type: ignore[arg-type]
            if inspect.isfunction(function) and function not in functions and _package_of(function) in packages:
                functions.append(function)
                names = [step.argval for step in _steps_of(function.__code__) if step.opname == "LOAD_GLOBAL"]
                pending += map(function.__globals__.get, names)
    return functions


def _steps_of(code: object) -> Iterator[dis.Instruction]:
    if isinstance(code, types.CodeType):
        yield from dis.get_instructions(code)
        for constant in code.co_consts:
            yield from _steps_of(constant)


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
    return {name: _digest(value, _package_of(cls), set()) for name, value in _class_attributes(cls).items()}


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
    elif not callable(value) and (is_record(cls) or _package_of(cls) == package):
        parts = [getattr(value, name, None) for name in attributes_of(cls, [value])]
    else:
        return hash(value) if cls.__hash__ is not None else id(value)
    return hash(tuple(_digest(part, package, seen) for part in parts))
