"""Hides the private parts of a value from HTTP clients, from the output of commands, and from the console. No I/O.

Three things are *hidden*: a pydantic secret such as ``SecretStr``, a field with ``exclude=True`` or ``exclude_if``, and
a field that the declared class lacks, such as one that a subclass adds. The codec stores and sends all of them.
:func:`mark` notes in the encoded value where they are, and :func:`conceal` masks or removes them, even in a process
that does not have the app's code.
"""

from __future__ import annotations

import contextlib
import functools
import re
from collections import deque
from collections.abc import Callable, Iterator
from functools import cached_property
from typing import Any, Final, final

import msgspec

from quorate.app.values import flags
from quorate.app.values.nodes import TypeNode, classes_in, inner_node, is_open, keeps_extras, needs_concealing, node_of
from quorate.values import models
from quorate.values.annotations import (
    cached_by_annotation,
    fields_of,
    is_record,
)
from quorate.values.fidelity import SCALARS, contents

__all__ = [
    "MASK",
    "UNKNOWN",
    "conceal",
    "conceal_encoded",
    "conceal_error",
    "create_marking_function",
    "has_hidden_parts",
    "has_masked_secret",
    "is_open",
    "mark",
    "mark_dump",
    "needs_concealing",
]  # fmt: skip

MASK: Final = "**********"
UNKNOWN: Final[Any] = object()
"""Passed instead of the Python object when only its encoded bytes and its declared type are known."""

_CONTAINERS: Final = (dict, list, tuple, deque, set, frozenset)
_MASK: Final = msgspec.msgpack.encode(MASK)
_MASKED_VALUES: Final = (MASK, MASK.encode(), [MASK], {MASK: MASK})
_NONE: Final = msgspec.msgpack.encode(None)

_is_record: Final[Callable[[Any], bool]] = functools.lru_cache(maxsize=4096)(is_record)
_is_secret: Final[Callable[[Any], bool]] = functools.lru_cache(maxsize=4096)(models.is_secret)
_subclasses_of: Final[Callable[[type], list[type]]] = type.__subclasses__


# Marking


def mark(data: bytes, annotation: Any, value: Any = UNKNOWN) -> bytes:
    """Return ``data`` with its secrets, its excluded fields and the fields that ``annotation`` lacks marked as hidden.

    Pydantic models inside ``data`` must already have been marked by :func:`mark_dump`.
    """
    return _mark(data, node_of(annotation), value, False) or data


def mark_dump(model: Any, dumped: Any, encode: Callable[[Any], bytes]) -> Any:
    """Mark the secrets and excluded fields in ``dumped``, which is pydantic's dump of ``model``.

    Returns the marked encoding as ``Raw``, or ``dumped`` itself if there is nothing to hide.
    """
    declares_hidden, has_open_parts, inner_records = _classify_hidden_parts(model.__class__)
    may_have_hidden = has_open_parts or any(map(_subclasses_of, inner_records))
    if not (declares_hidden or (may_have_hidden and has_hidden_parts(model, inner_records))):
        return dumped
    data = encode(dumped)
    return msgspec.Raw(_mark(data, node_of(model.__class__), model, True) or data)


def create_marking_function(annotation: Any) -> Callable[[bytes, Any], bytes] | None:
    """Return a function ``(data, value)`` that calls :func:`mark` for a type, or None if the type hides nothing."""
    if _any_class_hides_parts(annotation):
        return lambda data, value: mark(data, annotation, value)
    records = _record_classes_in(annotation)
    return _SubclassMarker(annotation, records).mark if records else None


@cached_by_annotation
def _any_class_hides_parts(annotation: Any) -> bool:
    return any(map(_declares_hidden_parts, classes_in(annotation)))


@cached_by_annotation
def _record_classes_in(annotation: Any) -> list[type]:
    return list(filter(is_record, classes_in(annotation)))


@final
class _SubclassMarker:
    """Marks the fields that subclasses add, in values of a type whose declared classes hide nothing.

    It searches the bytes for the names of those fields, which is much faster than visiting each object in the value.
    It collects the names on first use, when the app's modules have been imported. Once a further subclass is defined,
    it visits every value instead. Collecting again would be unsafe: another thread may still be building that class.
    """

    def __init__(self, annotation: Any, records: list[type]) -> None:
        self._annotation = annotation
        self._records = records

    @cached_property
    def _known(self) -> tuple[list[tuple[type, list[type]]], set[bytes]]:
        """The declared classes and all their descendants, each with its subclasses, and the names of added fields."""
        family = list(self._records)
        for cls in family:
            family += [subclass for subclass in _subclasses_of(cls) if subclass not in family]
        hierarchy = [(cls, _subclasses_of(cls)) for cls in family]
        keys = [key for cls in self._records for key in _keys_of_subclasses(cls)]
        return hierarchy, {key.encode() if isinstance(key, str) else b"" for key in keys}

    def mark(self, data: bytes, value: Any) -> bytes:
        hierarchy, names = self._known
        for cls, subclasses in hierarchy:
            if _subclasses_of(cls) != subclasses:
                return mark(data, self._annotation, value)
        if names and any(map(data.__contains__, names)):
            return mark(data, self._annotation, value)
        return data


def _declares_hidden_parts(cls: Any) -> bool:
    return models.is_secret(cls) or (is_record(cls) and bool(models.exclusions(cls)))


def _keys_of_subclasses(cls: Any) -> Iterator[str | int]:
    """Yield the keys of the fields that the descendants of a class add or exclude."""
    if is_record(cls):
        own = {field.key for field in fields_of(cls)}
        for subclass in cls.__subclasses__():
            # Avoid fields_of() for a model: it builds the model's schema, which a library may have deferred on purpose.
            keys = getattr(subclass, "__pydantic_fields__", None) or [field.key for field in fields_of(subclass)]
            yield from (key for key in keys if key not in own)
            if not models.is_model(subclass):  # mark_dump() marks the excluded fields of a model
                yield from (field.key for field in fields_of(subclass) if field.name in models.exclusions(subclass))
            yield from _keys_of_subclasses(subclass)


@functools.lru_cache(maxsize=1024)
def _classify_hidden_parts(cls: Any) -> tuple[bool, bool, frozenset[type]]:
    """Return whether a class declares secrets or excluded fields, and where it may hold undeclared ones.

    The second result says whether the class has a field that accepts any value, or pydantic extra fields. The third
    lists the record classes inside it: any of them may get a subclass with secrets, even after this call.
    """
    classes = classes_in(cls)
    return any(map(_declares_hidden_parts, classes)), needs_concealing(cls), frozenset(filter(is_record, classes[1:]))


@functools.lru_cache(maxsize=4096)
def _inspect_class(cls: Any) -> tuple[bool, tuple[str, ...]]:
    """Return whether a class declares secrets or excluded fields, and which attributes to search for more."""
    extras = ("__pydantic_extra__",) if keeps_extras(cls) else ()
    return any(map(_declares_hidden_parts, classes_in(cls))), (*(field.name for field in fields_of(cls)), *extras)


def has_hidden_parts(value: Any, bases: frozenset[type] = frozenset()) -> bool:
    """Return whether a value contains an instance of a class that declares secrets or excluded fields.

    An instance of a subclass of one of ``bases`` counts too, because the fields that it adds are hidden.
    """
    pending, seen = [value], set()
    for part in pending:
        cls: Any = type(part)
        if cls in SCALARS:
            continue
        if cls is list or cls is dict or isinstance(part, _CONTAINERS):
            for items in (part, part.values()) if isinstance(part, dict) else (part,):
                if not SCALARS.issuperset(map(type, items)):
                    pending += items
        elif id(part) not in seen:  # a value may contain a cycle that its serializer leaves out
            seen.add(id(part))
            declares_hidden, names = _inspect_class(cls)
            if declares_hidden or not bases.isdisjoint(cls.__mro__[1:]):
                return True
            pending += [getattr(part, name, None) for name in names]
    return False


def _mark(data: bytes, node: TypeNode, value: Any, is_in_dump: bool) -> bytes | None:
    """Return ``data`` with its secrets and excluded fields marked.

    Returns None for a secret that cannot be marked, such as a float. The caller then marks the secret's map key, or the
    whole container, instead. ``is_in_dump`` is true if pydantic's dump of a model produced ``data``.
    """
    cls = type(value)
    if (cls in SCALARS and not node.is_secret) or flags.is_secret(data):
        return data
    if (node.is_secret and data != _NONE) or _is_secret(cls):
        return flags.flag_secret(data)
    if value is not UNKNOWN and cls not in _CONTAINERS and _is_record(cls):
        if models.is_model(cls) and cls in node.classes and not is_in_dump:
            return data
        node = node.narrowed(cls)
        if getattr(cls, "__pydantic_root_model__", False):
            return _mark(data, node, value.root, is_in_dump)
    if cls in (list, tuple, set) and node.is_plain_array and SCALARS.issuperset(map(type, value)):
        return data
    if flags.is_map(data):
        marked = _mark_pairs(flags.pairs_of(data), node, value, is_in_dump)
    elif flags.is_array(data):
        marked = _mark_items(flags.items_of(data), node, value, is_in_dump)
    else:  # a serializer may have turned an object with secrets into a string
        marked = None if has_hidden_parts(value) else data
    return marked or flags.flag_secret(data)


def _mark_items(items: list[bytes], node: TypeNode, value: Any, is_in_dump: bool) -> bytes | None:
    is_in_order = isinstance(value, (list, tuple, deque)) or (isinstance(value, (set, frozenset)) and not is_in_dump)
    values = list(value) if is_in_order and len(value) == len(items) else [UNKNOWN] * len(items)
    marked = []
    for position, (item, part) in enumerate(zip(items, values, strict=True)):
        inner = node.item(position)
        if (field := node.fields.get(position)) is not None:
            inner, part = field.node, getattr(value, field.name, part)
        marked.append(flags.flag_secret(item) if node.is_undeclared(position) else _mark(item, inner, part, is_in_dump))
    if None in marked or (marked == items and UNKNOWN in values[:1] and not node.fields and has_hidden_parts(value)):
        return None
    return flags.build_array(filter(None, marked))


def _mark_pairs(pairs: list[tuple[bytes, bytes]], node: TypeNode, value: Any, is_in_dump: bool) -> bytes | None:
    is_dict = isinstance(value, dict)
    if node.item(0).is_secret or (is_dict and has_hidden_parts(list(value))):
        return None
    values_in_order = list(value.values()) if is_dict and len(value) == len(pairs) else [UNKNOWN] * len(pairs)
    values_by_name = value if is_dict else getattr(value, "__pydantic_extra__", None) or {}
    marked = []
    for (key, item), part in zip(pairs, values_in_order, strict=True):
        name = flags.name_of(key)
        field, part = node.fields.get(name), part if name is None else values_by_name.get(name, part)
        if field is not None and not is_dict:
            part = getattr(value, field.name, UNKNOWN)
        new_key: bytes | None = key
        if node.is_undeclared(name) or (
            field is not None and any(_is_excluded_by(condition, part) for condition in field.conditions)
        ):
            new_key, new_item = flags.flag_excluded(key), item
        elif field is None and part is UNKNOWN and is_in_dump and has_hidden_parts(value):
            # A pydantic serializer has added this key, and may have copied a secret or an excluded field into it.
            return None
        elif (inner := _mark(item, node.item(1) if field is None else field.node, part, is_in_dump)) is not None:
            new_item = inner
        else:
            new_key, new_item = key if flags.is_excluded(key) else flags.flag_name_of_secret(key), item
        if new_key is None:
            return None
        marked.append((new_key, new_item))
    return flags.build_map(marked)


def _is_excluded_by(condition: Callable[[Any], Any] | None, value: Any) -> bool:
    with contextlib.suppress(Exception):  # an error in the app's condition must not prevent storing the value
        return condition is None or value is UNKNOWN or bool(condition(value))
    return True


# Concealing


def conceal(data: bytes | msgspec.Raw, annotation: Any = Any, *, shows_names: bool = False) -> bytes:
    """Return an encoded value with a mask for each secret, and without its excluded fields.

    With an ``annotation``, only the parts that accept any value (such as ``Any``) are changed, so the result can still
    be decoded as ``annotation``. With ``shows_names``, an excluded field keeps its name, and its value is masked.
    """
    try:
        return _conceal(bytes(data), node_of(annotation), shows_names, False)
    except msgspec.DecodeError, UnicodeError, RecursionError:  # invalid or too deeply nested: mask all of it
        return _MASK


def conceal_error(error: Exception, data: bytes | msgspec.Raw) -> None:
    """Mask the hidden parts of ``data`` in an error that decoding it has raised, as in "Invalid enum value 'abc'"."""
    if not flags.may_have_flags(data := bytes(data)):
        return
    try:
        hidden = set(_texts_in(data)) - set(_texts_in(conceal(data, shows_names=True))) - {""}
    except msgspec.DecodeError, UnicodeError, RecursionError:  # errors about malformed data do not quote it
        return
    text = str(error)
    for part in sorted(filter(text.__contains__, hidden), key=len, reverse=True):
        # Match only whole words, and no position in a path such as `$[0]`, because a hidden value may be short.
        text = re.sub(rf"(?<![\w\[]){re.escape(part)}(?!\w)", MASK, text)
    if text != str(error):
        error.args, error.__cause__, error.__context__ = (text,), None, None  # its causes quote the value too


def _texts_in(data: bytes) -> Iterator[str]:
    """Yield the forms in which a message may quote the scalars of an encoded value."""
    if flags.is_array(data):
        for item in flags.items_of(data):
            yield from _texts_in(item)
    elif flags.is_map(data):
        for key, item in flags.pairs_of(data):
            yield from (*_texts_in(key), *_texts_in(item))
    elif isinstance(value := msgspec.msgpack.decode(data), str):
        yield from (value, repr(value)[1:-1])
    else:
        yield str(value)


def has_masked_secret(value: Any, annotation: Any) -> bool:
    """Return whether a secret in a decoded value holds the mask, as when concealed output is used as input."""
    parts = contents(value, into_records=True) if _any_class_hides_parts(annotation) else ()
    return any(_is_secret(type(part)) and part.get_secret_value() in _MASKED_VALUES for part in parts)


def conceal_encoded(data: bytes) -> bytes:
    """Mask secrets and excluded fields in one of Quorate's own records, which holds the app's encoded values as bytes.

    Do not use this for an app's own state: a ``bytes`` field there may look like an encoded value by chance.
    """
    if not flags.may_have_flags(data):
        return data
    if flags.is_array(data):
        return flags.build_array(map(conceal_encoded, flags.items_of(data)))
    if flags.is_map(data):
        return flags.build_map([(key, conceal_encoded(item)) for key, item in flags.pairs_of(data)])
    try:
        inner = msgspec.msgpack.decode(data, type=bytes)
        msgspec.msgpack.decode(inner, type=msgspec.Raw)
    except msgspec.DecodeError, RecursionError:  # not bytes, or not an encoded value
        return data
    return msgspec.msgpack.encode(conceal_encoded(conceal(inner, shows_names=True)))


def _conceal(data: bytes, node: TypeNode | None, shows_names: bool, is_in_secret: bool) -> bytes:
    if node is None:
        return data
    is_secret = is_in_secret or flags.is_secret(data)
    if node.is_open and is_secret:
        if node.accepts_text or not (flags.is_map(data) or flags.is_array(data)):
            return _MASK
        return flags.build_map([(_MASK, _MASK)]) if flags.is_map(data) else flags.build_array([_MASK])
    if (node.is_secret and not node.is_open) or not (is_secret or flags.may_have_flags(data)):
        return data
    if flags.is_array(data):
        items = enumerate(flags.items_of(data))
        return flags.build_array(
            _conceal(item, inner_node(node, position, position), shows_names, is_secret) for position, item in items
        )
    if not flags.is_map(data):
        return data
    pairs = []
    for key, item in flags.pairs_of(data):
        inner = inner_node(node, name := flags.name_of(key), 1)
        if not (flags.is_excluded(key) and (node.is_open or (node.keeps_extras and name not in node.fields))):
            shown = _conceal(item, inner, shows_names, is_secret or flags.is_name_of_secret(key))
            # A key that kept its flag would be decoded as the key of a secret; see ``notes.py``.
            pairs.append(
                (msgspec.msgpack.encode(name) if node.is_open and flags.is_name_of_secret(key) else key, shown)
            )
        elif shows_names:
            pairs.append((key, _MASK))
    return flags.build_map(pairs)
