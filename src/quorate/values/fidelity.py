"""Compares a value with its decoded copy, so that a sender can refuse a value that would arrive changed.

Not every difference is a change. A ``dict`` passed for a dataclass is converted as the annotation asks, ``Any`` arrives
as plain data, and validators may rewrite a field. Only two things count as changes: a value of a declared type comes
back as another type, or decoding does not set a field.
"""

from __future__ import annotations

import types
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator
from typing import Any, Final, Literal, TypeVar, get_args

from quorate.values.annotations import Field, cached_by_annotation, class_of, fields_of, is_record, members, parts

__all__ = [
    "SCALARS",
    "contents",
    "find_changes",
    "has_defaultdict",
    "has_moved_keys",
    "has_untyped_parts",
    "is_equal",
    "item_kinds",
    "may_change",
]

SCALARS: Final[frozenset[type]] = frozenset({str, int, float, bool, bytes, types.NoneType})
_COLLECTIONS: Final = (list, tuple, deque, set, frozenset)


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


def has_defaultdict(annotation: Any) -> bool:
    """Return whether a type contains a ``defaultdict``. Comparing with ``==`` would miss a change of its factory."""
    return any(class_of(kind) is defaultdict for kinds, _ in parts(annotation) for kind in kinds)


def has_untyped_parts(annotation: Any) -> bool:
    """Return whether some part of a type accepts any value, like ``Any`` or a bare ``dict``.

    A successful decode as such a type does not prove that the value has survived unchanged.
    """
    untyped = (Any, object, dict, list, tuple, set, frozenset)
    return any(kind in untyped or isinstance(kind, TypeVar) for kinds, _ in parts(annotation) for kind in kinds)


def is_equal(value: Any, copy: Any) -> bool:
    """Return ``value == copy``, or False if that raises or has no truth value, as with NumPy arrays."""
    try:
        return bool(value == copy)
    except Exception:
        return False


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
    """Describe each difference between a value and its copy, with advice. The messages contain no user data."""
    return _changes(value, copy, members(annotation))


def _changes(value: Any, copy: Any, kinds: list[Any]) -> Iterator[str]:
    cls = type(value)
    if cls is type(copy) and cls in SCALARS:
        return
    if _has_lost_class(value, copy, kinds):
        yield (
            f"{cls.__name__} would be read back as {type(copy).__name__}: use a union whose members are encoded "
            "differently, and give each class in it a field that tells it apart, such as `kind: Literal[...]`"
        )
    elif is_record(cls):
        if is_record(type(copy)):
            yield from _changed_fields(value, copy, kinds)
    elif isinstance(value, dict) and isinstance(copy, dict):
        yield from _changed_items(value, copy, kinds)
    elif isinstance(value, (set, frozenset)) and isinstance(copy, (set, frozenset)):
        yield from _changed_members(value, copy, item_kinds(kinds, 0))
    elif isinstance(value, _COLLECTIONS) and isinstance(copy, _COLLECTIONS) and len(value) == len(copy):
        is_tuple = isinstance(copy, tuple)
        item_types = item_kinds(kinds, 0)
        if not is_tuple and sorted(map(id, map(type, value))) == sorted(map(id, map(type, copy))):
            # Validators may reorder a list, so pair the items by type.
            value, copy = (sorted(both, key=lambda item: id(type(item))) for both in (value, copy))
        for position, (item, copied) in enumerate(zip(value, copy, strict=True)):
            changes = list(_changes(item, copied, item_kinds(kinds, position) if is_tuple else item_types))
            # Report no change for an item that is merely at another position of the list, as after a validator's sort.
            if changes and (is_tuple or is_equal(item, copied) or not any(is_equal(item, other) for other in copy)):
                yield from changes


def _has_lost_class(value: Any, copy: Any, kinds: list[Any]) -> bool:
    """Return whether a value of one member type of a union was decoded as another member type."""
    if len(kinds) < 2 or copy is None or type(value) is type(copy) or is_equal(value, copy):
        return False
    if any(value is literal for kind in kinds if class_of(kind) is Literal for literal in get_args(kind)):
        return True
    classes = list(map(class_of, kinds))
    declared_class = next((base for base in type(value).__mro__[:-1] if base in classes), None)
    return declared_class is not None and declared_class is not type(copy)


def _changed_fields(value: Any, copy: Any, kinds: list[Any]) -> Iterator[str]:
    record = next((kind for kind in kinds if class_of(kind) is type(copy)), type(copy))
    for field in fields_of(record):
        item, copied = getattr(value, field.name, None), getattr(copy, field.name, None)
        is_comparable = type(item) in SCALARS or type(item) is type(copied) or copied is None
        is_lost = not field.is_settable and is_comparable and not is_equal(item, copied)
        if is_lost and not is_equal(value, copy) and not _is_computed(copy, field):
            yield (
                f"the field {field.name} of {type(value).__name__} would be lost: give it a public name, and do not "
                "declare it with init=False"
            )
        yield from _changes(item, copied, members(field.annotation))


def _is_computed(record: Any, field: Field) -> bool:
    """Guess whether ``__post_init__`` sets a field.

    It probably does if its code mentions the field's name, or if the field's value is not the default.
    """
    code = getattr(getattr(record, "__post_init__", None), "__code__", None)
    if code is None:
        return False
    is_non_default = field.factory is None and not is_equal(getattr(record, field.name, field.default), field.default)
    return is_non_default or field.name in (*code.co_names, *code.co_consts)


def _changed_items(value: dict[Any, Any], copy: dict[Any, Any], kinds: list[Any]) -> Iterator[str]:
    if isinstance(value, defaultdict) and isinstance(copy, defaultdict) and not _has_same_default(value, copy):
        yield (
            "a defaultdict would lose its default_factory: use the type of its values as the factory, as in "
            "`defaultdict[str, list[int]]` with `defaultdict(list)`, or annotate it as a dict"
        )
    if any(len(members(key)) > 1 for kind in kinds for key in get_args(kind)[:1]):
        yield from _changed_members(value, copy, item_kinds(kinds, 0))
    typed_dict_fields = {field.name: members(field.annotation) for kind in kinds for field in fields_of(kind)}
    value_types = item_kinds(kinds, 1)
    for key, item in value.items():
        if key in copy:
            yield from _changes(item, copy[key], typed_dict_fields.get(key, value_types))


def _changed_members(value: Iterable[Any], copy: Any, kinds: list[Any]) -> Iterator[str]:
    """Compare the items of two sets, or the keys of two dicts. These cannot be paired by position."""
    candidates = [item for item in copy if item not in value] or list(copy)
    for lost_item in (item for item in value if item not in copy):
        changes = [next(_changes(lost_item, item, kinds), None) for item in candidates[:8]]
        if changes and all(changes):
            yield from filter(None, changes[:1])


def _has_same_default(value: defaultdict[Any, Any], copy: defaultdict[Any, Any]) -> bool:
    factory, new_factory = value.default_factory, copy.default_factory
    return factory is new_factory or factory is None or (new_factory is not None and is_equal(factory(), new_factory()))


def item_kinds(kinds: list[Any], position: int) -> list[Any]:
    """Return the types that the container types in ``kinds`` declare for their item at ``position``.

    For a dict, position 0 stands for the keys, and position 1 for the values.
    """
    items = []
    for kind in kinds:
        arguments = [argument for argument in get_args(kind) if argument is not ...]
        if arguments and class_of(kind) is not Literal and not is_record(class_of(kind)):
            items += members(arguments[min(position, len(arguments) - 1)])
    return items
