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
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from typing import Any, Final, NamedTuple, TypeVar, final, get_args

import msgspec

from quorate.app.values import flags
from quorate.values import models
from quorate.values.annotations import (
    cached_by_annotation,
    class_of,
    fields_of,
    is_record,
    members,
    parts,
    sends_other_keys,
)
from quorate.values.fidelity import SCALARS, contents, item_kinds

__all__ = [
    "MASK",
    "UNKNOWN",
    "conceal",
    "conceal_encoded",
    "conceal_error",
    "create_marking_function",
    "has_masked_secret",
    "is_open",
    "mark",
    "mark_dump",
    "needs_concealing",
]  # fmt: skip

MASK: Final = "**********"
UNKNOWN: Final[Any] = object()
"""Passed instead of the Python object when only its encoded bytes and its declared type are known."""

_UNTYPED: Final = (Any, object, dict, list, tuple, set, frozenset)
_CONTAINERS: Final = (dict, list, tuple, deque, set, frozenset)
_MASK: Final = msgspec.msgpack.encode(MASK)
_MASKED_VALUES: Final = (MASK, MASK.encode(), [MASK], {MASK: MASK})
_NONE: Final = msgspec.msgpack.encode(None)

_is_record: Final[Callable[[Any], bool]] = functools.lru_cache(maxsize=4096)(is_record)
_is_secret: Final[Callable[[Any], bool]] = functools.lru_cache(maxsize=4096)(models.is_secret)
_subclasses_of: Final[Callable[[type], list[type]]] = type.__subclasses__


def is_open(annotation: Any) -> bool:
    """Return whether some part of a type accepts any value. A model in such a part is decoded as plain data."""
    return any(_takes_anything(kind) for kinds, _ in parts(annotation) for kind in kinds)


def needs_concealing(annotation: Any) -> bool:
    """Return whether decoding as this type may expose a secret or an excluded field as plain data.

    That can happen in a part that accepts any value, and in the extra fields of a model with ``extra="allow"``.
    """
    return is_open(annotation) or any(map(_keeps_extras, _classes_in(annotation)))


def _keeps_extras(cls: Any) -> bool:
    return (getattr(cls, "model_config", None) or getattr(cls, "__pydantic_config__", {})).get("extra") == "allow"


def _takes_anything(kind: Any) -> bool:
    cls = class_of(kind)
    is_bare = cls in _UNTYPED or getattr(cls, "__module__", "") in ("collections", "collections.abc")
    return isinstance(cls, TypeVar) or (is_bare and not get_args(kind) and not is_record(cls))


class _Field(NamedTuple):
    """A field of a record.

    In a union, several classes may have this field. ``conditions`` has an entry for each class that excludes it: its
    ``exclude_if`` function, or None if the class always excludes it.
    """

    name: str
    node: _TypeNode
    conditions: list[Callable[[Any], Any] | None]


@final
class _TypeNode:
    """The types that are declared for one position in a value, as a node of a tree.

    The child nodes, for fields and items, are created on first use.
    """

    def __init__(self, kinds: list[Any], declared: Any = None) -> None:
        roots = [kind for kind in kinds if getattr(kind, "__pydantic_root_model__", False)]
        while roots:
            inner = members(fields_of(root := roots.pop())[0].annotation)
            roots += [kind for kind in inner if getattr(kind, "__pydantic_root_model__", False)]
            kinds = [kind for kind in kinds if kind is not root] + inner
        self._kinds = kinds
        self._records = [kind for kind in kinds if is_record(class_of(kind))]
        self._declared = self._records if declared is None else [declared]
        self.classes: Final = list(map(class_of, kinds))
        self.is_secret: Final = any(map(models.is_secret, self.classes))
        mappings = [kind for kind in kinds if kind not in self._records and _is_mapping(class_of(kind))]
        self.is_open: Final = not kinds or any(map(_takes_anything, kinds + item_kinds(mappings, 1)))
        """Whether this position accepts any value, as ``Any`` does, or is a dict whose values can be anything."""
        self.accepts_mask: Final = not kinds or any(
            cls in (Any, object) or type(cls) is TypeVar for cls in self.classes
        )
        """Whether the string ``MASK`` can replace a map or an array at this position, and still be decoded."""
        self._takes_any_key = self.is_open or bool(mappings) or any(map(sends_other_keys, self._declared))
        self.keeps_extras: Final = any(map(_keeps_extras, self.classes))
        """Whether a pydantic model here has ``extra="allow"``."""
        self._item_type_count = max([1, *(len(get_args(kind)) for kind in kinds)])
        self._items: dict[int, _TypeNode] = {}
        self._narrowed: dict[type, _TypeNode] = {}

    def item(self, position: int) -> _TypeNode:
        """Return the node of a container's item. For a dict, position 0 stands for the keys, and 1 for the values."""
        position = min(position, self._item_type_count - 1)
        if position not in self._items:
            self._items[position] = _TypeNode(item_kinds(self._kinds, position))
        return self._items[position]

    @cached_property
    def is_plain_array(self) -> bool:
        """Whether an array at this node is not a record, and has no item that is declared as a secret."""
        return not self._records and not any(self.item(position).is_secret for position in range(self._item_type_count))

    def narrowed(self, cls: type) -> _TypeNode:
        """Return this node as it applies to a record whose actual class is ``cls``."""
        if cls not in self._narrowed:
            bases = [kind for base in cls.__mro__ for kind in self._records if class_of(kind) is base]
            declared = next(iter(bases or self._records[: len(self._kinds) == 1]), cls)
            self._narrowed[cls] = _TypeNode([declared] if class_of(declared) is cls else [declared, cls], declared)
        return self._narrowed[cls]

    @cached_property
    def fields(self) -> dict[Any, _Field]:
        """The fields of this node's record types, by key. In a union, a field is hidden if any member hides it."""
        by_key: dict[Any, list[Any]] = {}
        for kind in self._records:
            for field in fields_of(kind):
                by_key.setdefault(field.key, []).append((field, models.exclusions(class_of(kind))))
        return {
            key: _Field(
                pairs[0][0].name,
                _TypeNode([kind for field, _ in pairs for kind in members(field.annotation)]),
                [excluded[field.name] for field, excluded in pairs if field.name in excluded],
            )
            for key, pairs in by_key.items()
        }

    @cached_property
    def _declared_keys(self) -> set[Any]:
        keys: set[Any] = {field.key for kind in self._declared for field in fields_of(kind)}
        configs = [config for kind in self._records if (config := getattr(kind, "__struct_config__", None))]
        return keys | {0 if config.array_like else config.tag_field for config in configs if config.tag is not None}

    def is_undeclared(self, key: Any) -> bool:
        """Return whether decoding would drop this map key or array index, because no declared class has it."""
        if not self._declared or self._takes_any_key or key in self._declared_keys:
            return False
        return any(type(other) is type(key) for other in self._declared_keys) or not self._declared_keys


def _is_mapping(cls: Any) -> bool:
    return isinstance(cls, type) and issubclass(cls, Mapping)


@functools.lru_cache(maxsize=1024)
def _cached_node(annotation: Any) -> _TypeNode:
    return _TypeNode(members(annotation))


def _node_of(annotation: Any) -> _TypeNode:
    try:
        return _cached_node(annotation)
    except TypeError:  # Annotated with unhashable metadata
        return _TypeNode(members(annotation))


# Marking


def mark(data: bytes, annotation: Any, value: Any = UNKNOWN) -> bytes:
    """Return ``data`` with its secrets, its excluded fields and the fields that ``annotation`` lacks marked as hidden.

    Pydantic models inside ``data`` must already have been marked by :func:`mark_dump`.
    """
    return _mark(data, _node_of(annotation), value, False) or data


def mark_dump(model: Any, dumped: Any, encode: Callable[[Any], bytes]) -> Any:
    """Mark the secrets and excluded fields in ``dumped``, which is pydantic's dump of ``model``.

    Returns the marked encoding as ``Raw``, or ``dumped`` itself if there is nothing to hide.
    """
    declares_hidden, has_open_parts, inner_records = _classify_hidden_parts(model.__class__)
    may_have_hidden = has_open_parts or any(map(_subclasses_of, inner_records))
    if not (declares_hidden or (may_have_hidden and _has_hidden_parts(model, inner_records))):
        return dumped
    data = encode(dumped)
    return msgspec.Raw(_mark(data, _node_of(model.__class__), model, True) or data)


def create_marking_function(annotation: Any) -> Callable[[bytes, Any], bytes] | None:
    """Return a function ``(data, value)`` that calls :func:`mark` for a type, or None if the type hides nothing."""
    if _any_class_hides_parts(annotation):
        return lambda data, value: mark(data, annotation, value)
    records = _record_classes_in(annotation)
    return _SubclassMarker(annotation, records).mark if records else None


@cached_by_annotation
def _any_class_hides_parts(annotation: Any) -> bool:
    return any(map(_declares_hidden_parts, _classes_in(annotation)))


@cached_by_annotation
def _record_classes_in(annotation: Any) -> list[type]:
    return list(filter(is_record, _classes_in(annotation)))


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


def _classes_in(annotation: Any) -> list[Any]:
    return [class_of(kind) for kinds, _ in parts(annotation) for kind in kinds]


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
    classes = _classes_in(cls)
    return any(map(_declares_hidden_parts, classes)), needs_concealing(cls), frozenset(filter(is_record, classes[1:]))


@functools.lru_cache(maxsize=4096)
def _inspect_class(cls: Any) -> tuple[bool, tuple[str, ...]]:
    """Return whether a class declares secrets or excluded fields, and which attributes to search for more."""
    extras = ("__pydantic_extra__",) if _keeps_extras(cls) else ()
    return any(map(_declares_hidden_parts, _classes_in(cls))), (*(field.name for field in fields_of(cls)), *extras)


def _has_hidden_parts(value: Any, bases: frozenset[type] = frozenset()) -> bool:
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


def _mark(data: bytes, node: _TypeNode, value: Any, is_in_dump: bool) -> bytes | None:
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
        marked = None if _has_hidden_parts(value) else data
    return marked or flags.flag_secret(data)


def _mark_items(items: list[bytes], node: _TypeNode, value: Any, is_in_dump: bool) -> bytes | None:
    is_in_order = isinstance(value, (list, tuple, deque)) or (isinstance(value, (set, frozenset)) and not is_in_dump)
    values = list(value) if is_in_order and len(value) == len(items) else [UNKNOWN] * len(items)
    marked = []
    for position, (item, part) in enumerate(zip(items, values, strict=True)):
        inner = node.item(position)
        if (field := node.fields.get(position)) is not None:
            inner, part = field.node, getattr(value, field.name, part)
        marked.append(flags.flag_secret(item) if node.is_undeclared(position) else _mark(item, inner, part, is_in_dump))
    if None in marked or (marked == items and UNKNOWN in values[:1] and not node.fields and _has_hidden_parts(value)):
        return None
    return flags.build_array(filter(None, marked))


def _mark_pairs(pairs: list[tuple[bytes, bytes]], node: _TypeNode, value: Any, is_in_dump: bool) -> bytes | None:
    is_dict = isinstance(value, dict)
    if node.item(0).is_secret or (is_dict and _has_hidden_parts(list(value))):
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
        elif field is None and part is UNKNOWN and is_in_dump and _has_hidden_parts(value):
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
        return _conceal(bytes(data), _node_of(annotation), shows_names, False)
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


def _conceal(data: bytes, node: _TypeNode | None, shows_names: bool, is_in_secret: bool) -> bytes:
    if node is None:
        return data
    is_secret = is_in_secret or flags.is_secret(data)
    if node.is_open and is_secret:
        if node.accepts_mask or not (flags.is_map(data) or flags.is_array(data)):
            return _MASK
        return flags.build_map([(_MASK, _MASK)]) if flags.is_map(data) else flags.build_array([_MASK])
    if (node.is_secret and not node.is_open) or not (is_secret or flags.may_have_flags(data)):
        return data
    if flags.is_array(data):
        items = enumerate(flags.items_of(data))
        return flags.build_array(
            _conceal(item, _inner_node(node, position, position), shows_names, is_secret) for position, item in items
        )
    if not flags.is_map(data):
        return data
    pairs = []
    for key, item in flags.pairs_of(data):
        inner = _inner_node(node, name := flags.name_of(key), 1)
        if not (flags.is_excluded(key) and (node.is_open or (node.keeps_extras and name not in node.fields))):
            pairs.append((key, _conceal(item, inner, shows_names, is_secret or flags.is_name_of_secret(key))))
        elif shows_names:
            pairs.append((key, _MASK))
    return flags.build_map(pairs)


def _inner_node(node: _TypeNode, key: Any, position: int) -> _TypeNode | None:
    """Return the node of a field or an item, or None if no annotation describes it.

    A part without an annotation was added by a pydantic serializer. That part must stay unchanged, because the model's
    validator may need it when decoding.
    """
    if node.is_open or (node.keeps_extras and key not in node.fields):
        return _node_of(Any)
    inner = node.fields[key].node if key in node.fields else node.item(position)
    return inner if inner.classes else None
