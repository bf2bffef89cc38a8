"""Guesses from the bytecode of a user's class what its commands do. Imports nothing of Quorate.

It follows names, and not types. So it takes a method of the same name for the one that is called, and misses a function
that is looked up at run time, for example in a table.
"""

from __future__ import annotations

import dis
import functools
import inspect
import itertools
import sys
import types
from collections.abc import Iterable, Iterator
from typing import Any, Final

__all__ = ["assigned_attributes", "may_copy", "package_of", "popped_attributes"]

_COPYING_PACKAGES: Final = frozenset({"dataclasses", "copy", "msgspec", "attr", "attrs"})
_COPYING_FUNCTIONS: Final = frozenset({"replace", "evolve", "copy", "deepcopy", "asdict", "astuple", "to_builtins"})
_COPIES_RECORD: Final = frozenset({"vars", "__dict__", "__replace__"})
_COPIES_DICT: Final = frozenset({"copy", "dict", "update", "DICT_UPDATE", "DICT_MERGE", "MAP_ADD"})
_UNION: Final = frozenset({"|", "|=", "BINARY_OR", "INPLACE_OR"})  # Python 3.10 has the last two
_LIBRARIES: Final = sys.stdlib_module_names | _COPYING_PACKAGES | {"quorate"}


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


def may_copy(command: str, classes: list[type], copied: type) -> bool:
    """Return whether a command may copy all fields of a record or a dict, whatever their names are.

    This includes the functions and the methods of ``classes`` that it names, and special methods, which need no name.
    """
    members = [item for cls in classes for base in cls.__mro__ for item in vars(base).items()]
    # From Python 3.14 on, the annotations of a class are a function too.
    special = {name for name, _ in members if name.startswith("__") and not name.startswith("__annotate")}
    pending = set(_functions_in(member for name, member in members if name == command or name in special))
    seen = set(pending)
    while pending:
        function = pending.pop()
        steps = list(_steps_of(function.__code__))
        words = {step.argval if step.opcode in dis.hasname else step.opname for step in steps}
        words.update(step.argrepr for step in steps if step.opname == "BINARY_OP")
        imports = [sys.modules.get(step.argval) for step in steps if step.opname == "IMPORT_NAME"]
        values = _values_of(words, function, imports) + [member for name, member in members if name in words]
        if words & (_COPIES_DICT | _UNION if copied is dict else _COPIES_RECORD) or any(map(_is_copier, values)):
            return True
        pending |= set(_functions_in(values)) - seen
        seen |= pending
    return False


def _is_copier(value: Any) -> bool:
    is_function = type(value) in (types.FunctionType, types.BuiltinFunctionType)
    return is_function and value.__name__ in _COPYING_FUNCTIONS and package_of(value) in _COPYING_PACKAGES


def _values_of(names: set[str], function: types.FunctionType, imports: list[Any]) -> list[Any]:
    """Return a function's closure, and what some names mean in its module and in the modules and classes there."""
    pending = [*imports, *map(function.__globals__.get, names)]
    pending += [cell.cell_contents for cell in function.__closure__ or () if cell != types.CellType()]
    values: dict[int, Any] = {}
    while pending:
        value = pending.pop()
        if id(value) not in values and issubclass(type(value), (types.ModuleType, type)):
            pending += map(vars(value).get, names)
        values[id(value)] = value
    return list(values.values())


def _functions_in(values: Iterable[Any]) -> Iterator[types.FunctionType]:
    """Yield the user's functions among some values, also those behind decorators."""
    for value in values:
        kind = type(value)  # isinstance() would run the code of a lazy proxy
        if kind is property:
            yield from _functions_in([value.fget, value.fset])
        elif kind in (functools.cached_property, functools.partial):
            yield from _functions_in([value.func])
        elif kind in (types.FunctionType, staticmethod, classmethod):
            function = inspect.unwrap(value)
            if inspect.isfunction(function) and package_of(function) not in _LIBRARIES:
                yield function


def _steps_of(code: object) -> Iterator[dis.Instruction]:
    if isinstance(code, types.CodeType):
        yield from dis.get_instructions(code)
        for constant in code.co_consts:
            yield from _steps_of(constant)
