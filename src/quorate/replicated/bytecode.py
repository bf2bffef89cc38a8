"""Guesses from the bytecode of a user's class what its commands do. Imports nothing of Quorate.

It follows names, and not types. So it takes a method of the same name for the one that is called, and misses a function
that is passed around at run time.
"""

from __future__ import annotations

import contextlib
import dis
import functools
import inspect
import itertools
import sys
import types
from collections.abc import Collection, Iterable, Iterator
from typing import Any, Final, NamedTuple

__all__ = [
    "CONSTRUCTORS",
    "Body",
    "assigned_attributes",
    "bodies_from",
    "classes_near",
    "may_copy",
    "package_of",
    "popped_attributes",
    "special_methods",
]

CONSTRUCTORS: Final = frozenset({"__new__", "__init__", "__post_init__", "__attrs_post_init__"})

_COPYING_PACKAGES: Final = frozenset({"dataclasses", "copy", "msgspec", "attr", "attrs"})
_COPIERS: Final = frozenset({"replace", "evolve", "copy", "deepcopy", "asdict", "astuple", "to_builtins"})
_COPIES_RECORD: Final = frozenset({"vars", "__dict__", "__replace__"})
_COPIES_DICT: Final = frozenset({"copy", "dict", "update", "DICT_UPDATE", "DICT_MERGE", "MAP_ADD"})
_UNION: Final = frozenset({"|", "|="})
_LIBRARIES: Final = sys.stdlib_module_names | _COPYING_PACKAGES | {"quorate"}
_CACHED_FUNCTION: Final = type(functools.cache(len))
_TABLE_ITEMS_MAX: Final = 256
"""A larger dict, list or tuple is taken for data, and not searched for functions."""


class Body(NamedTuple):
    """The code of a function. ``words`` has the names that it mentions, and those of its other instructions."""

    steps: list[dis.Instruction]
    words: set[str]
    values: list[Any]  # what it can reach


def package_of(value: Any) -> str:
    """Return the name of the top-level package of a module, a class or a function."""
    module = value.__name__ if inspect.ismodule(value) else getattr(value, "__module__", "")
    return str(module).partition(".")[0]


def assigned_attributes(cls: type) -> set[str]:
    """Return the names of the attributes that the methods of a class assign, on any object."""
    functions = _functions_in(member for base in cls.__mro__ for member in vars(base).values())
    return {step.argval for one in functions for step in _steps_of(one.__code__) if step.opname == "STORE_ATTR"}


def popped_attributes(method: Any) -> set[str]:
    """Return the names of the attributes on which a method calls ``pop()``."""
    pairs = (pair for one in _functions_in([method]) for pair in itertools.pairwise(_steps_of(one.__code__)))
    return {first.argval for first, second in pairs if first.opname == "LOAD_ATTR" and second.argval == "pop"}


def special_methods(classes: list[type]) -> set[str]:
    """Return the names of the methods of some classes that run without being named."""
    names = {name for name, _ in _members_of(classes) if name.startswith("__")}
    return {name for name in names if not name.startswith("__annotate")}  # a function too


def classes_near(classes: list[type]) -> list[type]:
    """Return some classes, and the user's further classes that their methods name."""
    near = list(classes)
    for cls in near:
        for body in bodies_from({name for name, _ in _members_of([cls])}, [cls]):
            named = {value for value in body.values if issubclass(type(value), type)}
            near += [other for other in named if other not in near and package_of(other) == package_of(cls)]
    return near


def bodies_from(methods: Collection[str], classes: list[type]) -> Iterator[Body]:
    """Yield the methods of some classes that have these names, and the functions and methods that those name."""
    members = _members_of(classes)
    pending = set(_functions_in(member for name, member in members if name in methods))
    seen = set(pending)
    while pending:
        function = pending.pop()
        steps = list(_steps_of(function.__code__))
        words = {step.argval if step.opcode in dis.hasname else step.opname for step in steps}
        words.update(step.argrepr for step in steps if step.opname == "BINARY_OP")
        imports = [sys.modules.get(step.argval) for step in steps if step.opname == "IMPORT_NAME"]
        values = _meanings_of(words, function, imports) + [member for name, member in members if name in words]
        body = Body(steps, words, values)
        yield body
        pending |= set(_functions_in(body.values)) - seen
        seen |= pending


def may_copy(command: str, classes: list[type], copied: type) -> bool:
    """Return whether a command may copy all fields of a record or a dict."""
    return any(
        body.words & (_COPIES_DICT | _UNION if copied is dict else _COPIES_RECORD) or any(map(_is_copier, body.values))
        for body in bodies_from({command, *special_methods(classes)}, classes)
    )


def _members_of(classes: list[type]) -> list[tuple[str, Any]]:
    return [item for cls in classes for base in cls.__mro__ for item in vars(base).items()]


def _is_copier(value: Any) -> bool:
    is_function = type(value) in (types.FunctionType, types.BuiltinFunctionType)
    return is_function and value.__name__ in _COPIERS and package_of(value) in _COPYING_PACKAGES


def _meanings_of(names: set[str], function: types.FunctionType, imports: list[Any]) -> list[Any]:
    """Return a function's closure and defaults, and what some names mean in the modules and classes that it reaches."""
    values = [_resolved(function.__globals__[name]) for name in names & function.__globals__.keys()]
    values += [cell.cell_contents for cell in function.__closure__ or () if cell != types.CellType()]
    values += [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    pending, seen = [*imports, *values], set()
    while pending:
        value = pending.pop()
        if package_of(type(value)) == _home_of(function):  # an object of the user, whose methods may be called
            pending += [base for base in type(value).__mro__[:-1] if id(base) not in seen]
        if id(value) in seen or not issubclass(type(value), (types.ModuleType, type)):
            continue
        seen.add(id(value))
        meanings = [_resolved(vars(value)[name]) for name in names & vars(value).keys()]
        pending += meanings
        values += meanings
    return values


def _resolved(value: Any) -> Any:
    """Return a value, or what it imports if it is a ``lazy import`` that has not been used yet."""
    if type(value) is types.LazyImportType:
        with contextlib.suppress(Exception):  # a command that uses it fails too, and so copies nothing with it
            return value.resolve()
    return value


def _functions_in(values: Iterable[Any]) -> Iterator[types.FunctionType]:
    """Yield the user's functions among some values, also those behind decorators and in tables."""
    for value in values:
        kind = type(value)  # isinstance() would run the code of a lazy proxy
        if kind is property:
            yield from _functions_in([value.fget, value.fset])
        elif kind in (dict, list, tuple) and len(value) <= _TABLE_ITEMS_MAX:
            yield from _functions_in(filter(callable, list(value.values() if kind is dict else value)))
        elif kind in (functools.cached_property, functools.partial, functools.partialmethod):
            yield from _functions_in([value.func])
        elif kind in (types.MethodType, staticmethod, classmethod):
            yield from _functions_in([value.__func__])
        elif kind in (types.FunctionType, _CACHED_FUNCTION):
            yield from _functions_in([getattr(value, "__wrapped__", None)])
            # The wrapper of a decorator has the __module__ of what it wraps, but its own globals.
            if kind is types.FunctionType and _home_of(value) not in _LIBRARIES:
                yield value


def _home_of(function: types.FunctionType) -> str:
    """Return the package whose source has the code of a function."""
    return str(function.__globals__.get("__name__")).partition(".")[0]


def _steps_of(code: object) -> Iterator[dis.Instruction]:
    if isinstance(code, types.CodeType):
        yield from dis.get_instructions(code)
        for constant in code.co_consts:
            yield from _steps_of(constant)
