"""Selects the differences between a value and its decoded copy for which an app refuses to send or store the value.

``comparison.py`` finds all differences, and many of them are what an annotation asks for. A ``dict`` passed for a
dataclass is converted, ``Any`` arrives as plain data, and a validator may normalize a field.
"""

from __future__ import annotations

import contextlib
import types
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator
from typing import Any, Final, Literal, TypeVar, get_args

from quorate.values import models
from quorate.values.annotations import (
    SCALARS,
    Field,
    cached_by_annotation,
    class_of,
    fields_of,
    is_record,
    item_kinds,
    parts,
)
from quorate.values.comparison import Column, Kind, differences, is_equal

__all__ = [
    "SCALARS",
    "contents",
    "find_changes",
    "find_lost_subclasses",
    "find_rewrites",
    "has_defaultdict",
    "has_moved_keys",
    "has_untyped_parts",
    "is_equal",
    "item_kinds",
    "may_change",
    "may_rewrite",
]

_COLLECTIONS: Final = (list, tuple, deque, set, frozenset)
_UNION_ADVICE: Final = (
    "use a union whose members are encoded differently, and give each class in it a field that tells it apart, such as "
    "`kind: Literal[...]`"
)


@cached_by_annotation
def may_change(annotation: Any) -> bool:
    """Return whether encoding and decoding can change a value of this type. If not, its values need no check."""
    for kinds, is_pydantic in parts(annotation):
        classes = [class_of(kind) for kind in kinds if kind is not types.NoneType]
        if is_pydantic and len(classes) > 1 and not all(cls in SCALARS or cls is Literal for cls in classes):
            return True
        if any(cls in classes for cls in (Counter, OrderedDict, defaultdict)):
            return True
        if any(not field.is_settable for kind in kinds for field in fields_of(kind)):
            return True
    return False


@cached_by_annotation
def may_rewrite(annotation: Any) -> bool:
    """Return whether encoding or decoding a type runs code of the program, such as a validator or ``__post_init__``."""
    for cls in (class_of(kind) for kinds, _ in parts(annotation) for kind in kinds):
        if models.is_pydantic(cls) or models.is_pydantic_dataclass(cls):
            with contextlib.suppress(Exception):  # a class without a schema is reported elsewhere
                if models.runs_own_code(cls):
                    return True
        elif is_record(cls) and (hasattr(cls, "__post_init__") or hasattr(cls, "__attrs_post_init__")):
            return True
    return False


def has_defaultdict(annotation: Any) -> bool:
    """Return whether a type contains a ``defaultdict``. Comparing with ``==`` would miss a change of its factory."""
    return any(class_of(kind) is defaultdict for kinds, _ in parts(annotation) for kind in kinds)


def has_untyped_parts(annotation: Any) -> bool:
    """Return whether some part of a type accepts any value, like ``Any`` or a bare ``dict``.

    A successful decode as such a type does not prove that the value has survived unchanged.
    """
    untyped = (Any, object, dict, list, tuple, set, frozenset)
    return any(kind in untyped or isinstance(kind, TypeVar) for kinds, _ in parts(annotation) for kind in kinds)


def contents(value: Any, *, into_records: bool) -> Iterator[Any]:
    """Yield a value and all that it contains, except for scalars."""
    pending = [value]
    while pending:
        part = pending.pop()
        if type(part) in SCALARS:
            continue
        yield part
        if is_record(type(part)):
            if into_records:
                pending += [getattr(part, field.name, None) for field in fields_of(type(part))]
        elif isinstance(part, dict):
            pending += _without_scalars(part) + _without_scalars(part.values())
        elif isinstance(part, _COLLECTIONS):
            pending += _without_scalars(part)


def _without_scalars(items: Iterable[Any]) -> list[Any]:
    return [] if SCALARS.issuperset(map(type, items)) else list(items)


def has_moved_keys(value: Any) -> bool:
    """Return whether a value has an ``OrderedDict`` reordered by ``move_to_end()``. msgspec loses that order."""
    return any(
        isinstance(part, OrderedDict) and list(part) != list(dict.keys(part))
        for part in contents(value, into_records=True)
    )


def find_changes(value: Any, copy: Any, annotation: Any) -> Iterator[str]:
    """Describe each loss in the copy of a value, with advice. The messages contain no user data."""
    for kind, _, column, _ in differences("", value, copy, annotation=annotation):
        if kind is Kind.FACTORY:
            yield (
                "a defaultdict would lose its default_factory: use the type of its values as the factory, as in "
                "`defaultdict[str, list[int]]` with `defaultdict(list)`, or annotate it as a dict"
            )
        elif kind is Kind.VALUE and _has_lost_class(column):
            sent, received = type(column.lefts[0]).__name__, type(column.rights[0]).__name__
            yield f"{sent} would be read back as {received}: {_UNION_ADVICE}"
        elif kind is Kind.VALUE and _has_merged_items(column):
            yield f"two items of a {type(column.lefts[0]).__name__} would be read back as one: {_UNION_ADVICE}"
        elif kind is Kind.VALUE:
            yield from _lost_fields(column)


def find_lost_subclasses(value: Any, copy: Any, annotation: Any) -> Iterator[str]:
    """Describe each object whose copy has a base class that lacks some of its fields."""
    for _, _, column, _ in differences("", value, copy, annotation=annotation):
        cls, base = type(column.lefts[0]), type(column.rights[0])
        if is_record(base) and issubclass(cls, base):
            kept = {field.name for field in fields_of(base)}.union(getattr(column.rights[0], "model_extra", None) or ())
            if lost := [field.name for field in fields_of(cls) if field.name not in kept]:
                yield (
                    f"{cls.__name__} would arrive as {base.__name__}, without {', '.join(lost)}: annotate it as "
                    f"{cls.__name__} or as a union, or convert it to {base.__name__}"
                )


def find_rewrites(value: Any, copy: Any, copy_of_copy: Any) -> Iterator[str]:
    """Describe each field whose data the program's own code destroys while it is encoded or decoded.

    A validator may change a value once, as when it strips a text. But a value is decoded many times on its way.
    """
    for kind, _, column, _ in differences("", copy, copy_of_copy):
        if kind is Kind.VALUE:
            yield (
                f"{_name_field(column)} would change each time that it is decoded, as when a validator or "
                "__post_init__ hashes it: make that code accept its own output unchanged, or move it into a method"
            )
    for kind, _, column, keeps_data in differences("", value, copy):
        is_changed = kind is Kind.VALUE and not keeps_data and type(column.lefts[0]) is type(column.rights[0])
        if is_changed and any(models.has_serializer(type(one.rights[0]), field.name) for one, field in column.owners):
            yield (
                f"a serializer would change {_name_field(column)}: give it when_used='json', or make its output "
                "complete"
            )


def _name_field(column: Column) -> str:
    if not column.owners:
        return "the value"
    records, field = column.owners[-1]
    return f"the field {field.name} of {type(records.lefts[0]).__name__}"


def _has_lost_class(column: Column) -> bool:
    """Return whether values of one member type of a union were decoded as another member type."""
    value, copy, kinds = column.lefts[0], column.rights[0], column.kinds
    if len(kinds) < 2 or copy is None or type(value) is type(copy):
        return False
    literals = [literal for kind in kinds if class_of(kind) is Literal for literal in get_args(kind)]
    if any(item is literal for literal in literals for item in column.lefts):
        return True
    classes = list(map(class_of, kinds))
    declared_class = next((base for base in type(value).__mro__[:-1] if base in classes), None)
    return declared_class is not None and declared_class is not type(copy)


def _has_merged_items(column: Column) -> bool:
    """Return whether sets or dicts have shrunk, because their items or keys are of a union."""
    classes = (set, frozenset, dict)
    if not (isinstance(column.lefts[0], classes) and isinstance(column.rights[0], classes)):
        return False
    return len(item_kinds(column.kinds, 0)) > 1 and sum(map(len, column.rights)) < sum(map(len, column.lefts))


def _lost_fields(column: Column) -> Iterator[str]:
    """Describe the fields on the path of changed values that decoding does not set."""
    value, copy = column.lefts[0], column.rights[0]
    if not (type(value) in SCALARS or type(value) is type(copy) or copy is None):
        return
    for records, field in column.owners:
        pairs = zip(records.lefts, records.rights, strict=True)
        if not field.is_settable and any(_lacks_field(record, copied, field) for record, copied in pairs):
            yield (
                f"the field {field.name} of {type(records.lefts[0]).__name__} would be lost: give it a public name, "
                "and do not declare it with init=False"
            )


def _lacks_field(record: Any, copy: Any, field: Field) -> bool:
    is_changed = not is_equal(getattr(record, field.name, None), getattr(copy, field.name, None))
    return is_changed and not is_equal(record, copy) and not _is_computed(copy, field)


def _is_computed(record: Any, field: Field) -> bool:
    """Guess whether ``__post_init__`` sets a field.

    It probably does if its code mentions the field's name, or if the field's value is not the default.
    """
    code = getattr(getattr(record, "__post_init__", None), "__code__", None)
    if code is None:
        return False
    is_non_default = field.factory is None and not is_equal(getattr(record, field.name, field.default), field.default)
    return is_non_default or field.name in (*code.co_names, *code.co_consts)
