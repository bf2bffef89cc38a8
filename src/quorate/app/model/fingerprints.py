"""Hashes the code of an index's function, so that workers notice a change without a new ``version=``. Pure.

The hash covers the function, the program's own functions that it names, and their constants. It leaves out file names,
line numbers and the names of modules, which differ between processes that run the same code.
"""

from __future__ import annotations

import dis
import enum
import functools
import hashlib
import itertools
import operator
import re
import sys
import sysconfig
from collections.abc import Iterator
from datetime import date, time, timedelta
from decimal import Decimal
from types import CodeType, FunctionType, LazyImportType, MethodType, ModuleType
from typing import Any, Final, final

from quorate.values.annotations import NO_DEFAULT, SCALARS, class_of, fields_of, is_record, parts

__all__ = ["fingerprint_of"]

_HAVE_STABLE_REPR: Final = (Decimal, date, time, timedelta, re.Pattern, operator.attrgetter, operator.itemgetter)
_INSTALLED: Final = tuple({sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")})


def fingerprint_of(function: Any, annotation: Any, *further: Any) -> str:
    """Return the hash of a function that takes values of a type, and of further functions and constants."""
    records = [cls for kinds, _ in parts(annotation) for kind in kinds if is_record(cls := class_of(kind))]
    texts = _Reader(function, records).describe([function, *further], frozenset())
    return hashlib.blake2b("\0".join(texts).encode(errors="surrogatepass"), digest_size=6).hexdigest()


@final
class _Reader:
    """Describes values as text. ``records`` are the classes whose methods and defaults the code may use."""

    def __init__(self, function: Any, records: list[type]) -> None:
        self._packages = set(map(_package_of, (function, *records)))
        self._records = records
        self._seen: list[Any] = []

    def _is_own(self, value: Any) -> bool:
        """Return whether a function, a class or a module is a part of the program, and not of a library."""
        package = _package_of(value)
        file = getattr(sys.modules.get(package), "__file__", None) or ""
        if package in sys.stdlib_module_names or package == "quorate":
            return False
        return package in self._packages or not file.startswith(_INSTALLED)

    def describe(self, value: Any, names: frozenset[str]) -> Iterator[str]:
        """Describe a value. ``names`` are the attributes that the code which refers to it may use."""
        cls = type(value)  # isinstance() would run the code of a lazy proxy
        if cls in SCALARS or issubclass(cls, _HAVE_STABLE_REPR):
            yield repr(value)
        elif issubclass(cls, enum.Enum):
            yield from self.describe(value.value, names)
        elif cls in (set, frozenset):
            yield from sorted(" ".join(self.describe(item, names)) for item in value)
        elif any(value is seen and names <= known for seen, known in self._seen):
            return
        else:
            self._seen.append((value, names))
            for part in self._parts_of(value, names):
                yield from self.describe(part, names)
            if cls is FunctionType and self._is_own(value):
                yield from self._describe_function(value)

    def _parts_of(self, value: Any, names: frozenset[str]) -> list[Any]:
        cls = type(value)
        if cls in (list, tuple, dict):
            return [len(value), *(value.items() if cls is dict else value)]
        if cls is LazyImportType:
            return [value.resolve()]
        if cls is functools.partial:
            return [value.func, value.args, value.keywords]
        if cls in (MethodType, classmethod, staticmethod):
            return [value.__func__]
        if cls in (property, functools.cached_property):
            return [value.fget if cls is property else value.func]
        if issubclass(cls, (type, ModuleType)):
            if not self._is_own(value):
                return []
            members = value.__members__ if issubclass(cls, enum.EnumType) else {}
            scopes = [vars(base) for base in getattr(value, "__mro__", [value]) if self._is_own(base)]
            return [*members.values(), *(scope[name] for scope in scopes for name in sorted(names & scope.keys()))]
        if cls in (FunctionType, type(functools.cache(len))):
            return [getattr(value, "__wrapped__", None), "" if self._is_own(value) else value.__name__]
        return [cls.__call__] if callable(value) and self._is_own(cls) else []

    def _describe_function(self, function: FunctionType) -> Iterator[str]:
        steps = list(_instructions_of(function.__code__))
        names = frozenset(step.argval for step in steps if step.opcode in dis.hasname)
        for step in steps:
            yield step.opname
            if step.opcode in dis.hasconst or step.opcode in dis.hasname:
                yield from self.describe(None if type(step.argval) is CodeType else step.argval, frozenset())
            else:
                yield str(step.arg)
        used = sorted({step.argval for step in steps if step.opname == "LOAD_GLOBAL"} & function.__globals__.keys())
        cells = [cell.cell_contents for cell in function.__closure__ or () if cell != type(cell)()]
        defaults = [
            field.default for cls in self._records for field in fields_of(cls)
            if field.name in names and field.default is not NO_DEFAULT
        ]  # fmt: skip
        values = [_used_part(function.__globals__[name], name, steps, names) for name in used]
        values += [*cells, function.__defaults__, function.__kwdefaults__]
        for value in (*values, *defaults, *self._records):
            yield from self.describe(value, names)


def _used_part(value: Any, name: str, steps: list[dis.Instruction], names: frozenset[str]) -> Any:
    """Return the value of a global. Of an enum that only supplies members by name, return just the named attributes."""
    if not issubclass(type(value), enum.EnumType):
        return value
    uses = [use for step, use in itertools.pairwise(steps) if (step.opname, step.argval) == ("LOAD_GLOBAL", name)]
    if not all(use.opname == "LOAD_ATTR" and use.argval in value.__members__ for use in uses):
        return value
    attributes = {**vars(value), **value.__members__}
    return [attributes[key] for key in sorted(names & attributes.keys())]


def _package_of(value: Any) -> str:
    module = value.__name__ if type(value) is ModuleType else getattr(value, "__module__", "")
    return str(module).partition(".")[0]


def _instructions_of(code: CodeType) -> Iterator[dis.Instruction]:
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from _instructions_of(constant)
