"""Enforces the constraints and validators that msgspec ignores, such as ``PositiveInt`` outside a pydantic model.

They apply to a value that enters the app or is written. They do not apply when a stored value is read, so a new
constraint leaves old data readable.
"""

from __future__ import annotations

import copy
import functools
from collections import deque
from collections.abc import Callable, Mapping
from typing import Annotated, Any, Final, Literal, TypeAlias, final, get_args, get_origin

import msgspec

from quorate.values import models
from quorate.values.annotations import Field, class_of, fields_of, is_record, set_field, unwrap
from quorate.values.comparison import is_equal

__all__ = ["Constrain", "Violation", "constraints_of"]

Constrain: TypeAlias = Callable[[Any], Any]
"""Takes a decoded value, and returns the same object, or a copy if a validator has changed it. Raises Violation."""

_COLLECTIONS: Final = (list, tuple, set, frozenset, deque)


@final
class Violation(ValueError):
    """A value that breaks a constraint. The text has the form of msgspec's errors, and does not show the value."""

    def __init__(self, problem: str, path: str = "") -> None:
        super().__init__(f"{problem} - at `${path}`" if path else problem)
        self.problem: Final = problem
        self.path: Final = path


def constraints_of(annotation: Any) -> Constrain | None:
    """Return the function that enforces the constraints of a type, or None if it has none. Raises TypeError."""
    try:
        return _cached(annotation)
    except TypeError:  # perhaps only Annotated with unhashable metadata
        return _Compiler().compile(annotation)


@functools.lru_cache(maxsize=1024)
def _cached(annotation: Any) -> Constrain | None:
    return _Compiler().compile(annotation)


def _has_constraints(annotation: Any, seen: list[Any]) -> bool:
    if annotation in seen or class_of(annotation) is Literal or models.is_pydantic(class_of(annotation)):
        return False
    seen.append(annotation)
    if get_origin(annotation) is Annotated and models.constraints_in(annotation.__metadata__):
        return True
    if models.is_pydantic_dataclass(class_of(annotation)):
        return True
    if is_record(class_of(annotation)):
        return any(_has_constraints(field.written, seen) for field in fields_of(annotation))
    return any(_has_constraints(inner, seen) for inner in unwrap(annotation) or get_args(annotation))


@final
class _Compiler:
    """Builds one function for each part of a type that has constraints."""

    def __init__(self) -> None:
        self._functions: list[tuple[Any, Constrain]] = []  # not every annotation is hashable

    def compile(self, annotation: Any) -> Constrain | None:
        if not _has_constraints(annotation, []):
            return None
        for known, function in self._functions:
            if known == annotation:
                return function
        self._functions.append((annotation, lambda value: result(value)))  # a type may contain itself
        result = self._build(annotation)
        return result

    def _build(self, annotation: Any) -> Constrain:
        if get_origin(annotation) is Annotated:
            inner = self.compile(annotation.__origin__) or _unchanged
            if not (metadata := models.constraints_in(annotation.__metadata__)):
                return inner
            validate = models.validator_of(annotation.__origin__, metadata)
            return lambda value: _validated(validate, inner(value))
        if alternatives := unwrap(annotation):
            return self._union(alternatives)
        if models.is_pydantic_dataclass(class_of(annotation)):
            return functools.partial(_validated, models.dataclass_validator_of(annotation))
        if is_record(class_of(annotation)):
            checks = [(field, check) for field in fields_of(annotation) if (check := self.compile(field.written))]
            return functools.partial(_constrain_fields, checks)
        items = [self.compile(item) or _unchanged for item in get_args(annotation) if item is not ...]
        return functools.partial(_constrain_items, items)

    def _union(self, alternatives: tuple[Any, ...]) -> Constrain:
        choices = [(_classes_of(one), self.compile(one) or _unchanged) for one in alternatives]

        def constrain(value: Any) -> Any:
            violation = None
            for classes, check in choices:
                if isinstance(value, classes):
                    try:
                        return check(value)
                    except Violation as error:
                        violation = violation or error
            if violation is not None:
                raise violation
            return value

        return constrain


def _classes_of(annotation: Any) -> tuple[type, ...]:
    """Return the classes of the decoded values of a type."""
    if alternatives := unwrap(annotation):
        return tuple(cls for one in alternatives for cls in _classes_of(one))
    if (cls := class_of(annotation)) is Literal:
        return tuple(map(type, get_args(annotation)))
    if cls is Any or not isinstance(cls, type):
        return (type(None),) if cls is None else (object,)
    return (dict,) if issubclass(cls, dict) else (cls,)


def _unchanged(value: Any) -> Any:
    return value


def _validated(validate: Callable[[Any], Any], value: Any) -> Any:
    try:
        result = validate(value)
    except models.InvalidModel as error:
        path = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in error.position)
        raise Violation(error.problem, path) from None
    except ValueError as error:  # the validator has a bug
        raise Violation(str(error)) from error
    return value if type(result) is type(value) and (is_equal(result, value) or value != value) else result


def _at(step: str, check: Constrain, value: Any) -> Any:
    try:
        return check(value)
    except Violation as error:
        raise Violation(error.problem, step + error.path) from error.__cause__


def _constrain_fields(checks: list[tuple[Field, Constrain]], record: Any) -> Any:
    changes = {}
    for field, check in checks:
        value = record.get(field.name, msgspec.UNSET) if isinstance(record, dict) else getattr(record, field.name)
        # Like pydantic, do not validate a default.
        if value is msgspec.UNSET or (type(value) is type(field.default) and is_equal(value, field.default)):
            continue
        if (
            result := _at(f"[{field.key}]" if isinstance(field.key, int) else f".{field.key}", check, value)
        ) is not value:
            changes[field.name] = result
    if not changes:
        return record
    if isinstance(record, dict):
        return record | changes
    if hasattr(record, "_replace"):  # a NamedTuple
        return record._replace(**changes)
    record = copy.copy(record)
    for name, value in changes.items():
        set_field(record, name, value)
    return record


def _constrain_items(checks: list[Constrain], container: Any) -> Any:
    if isinstance(container, Mapping):
        pairs = [(_at("[...]", checks[0], key), _at("[...]", checks[-1], item)) for key, item in container.items()]
        if all(new[0] is old[0] and new[1] is old[1] for new, old in zip(pairs, container.items(), strict=True)):
            return container
        result: Any = copy.copy(container)
        result.clear()
        for key, item in pairs:
            result[key] = item
        return result
    if not isinstance(container, _COLLECTIONS):
        return container
    items = [_at(f"[{place}]", checks[min(place, len(checks) - 1)], item) for place, item in enumerate(container)]
    return container if all(new is old for new, old in zip(items, container, strict=True)) else type(container)(items)
