"""Carries what MessagePack and msgspec would lose, as flags that other decoders do not see; see ``flags.py``. Pure.

* A model knows which fields were set. The key of each other field has a note, and its value is sent all the same.
* A ``Decimal``, a ``UUID``, a date or a time is encoded as text, which has a note where no annotation names its type.
* Where no annotation names the type of a secret or of an excluded field, it is decoded as a subclass of ``str``,
  ``bytes`` or ``int``, which is flagged again whenever it is encoded.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final, final
from uuid import UUID

import msgspec

from quorate.app.values import flags
from quorate.app.values._scan import UnsetFields, has_flags, is_plain
from quorate.app.values.nodes import PydanticStandIn, TypeNode, classes_in, inner_node, needs_concealing, node_of
from quorate.app.values.pairing import NOTHING, SEQUENCES, TEXT_CLASSES, attributes_of, items_for, root_of, values_for
from quorate.values import models
from quorate.values.annotations import SCALARS, cached_by_annotation, set_field

__all__ = [
    "HIDDEN_CLASSES",
    "encode_hidden",
    "note_types",
    "note_unset",
    "restoring",
    "without_class",
]

_TEXT_FORMS: Final[list[tuple[re.Pattern[str], type]]] = [
    (re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"), UUID),
    (re.compile(r"\d{4}-\d\d-\d\dT.+"), datetime),
    (re.compile(r"\d{4}-\d\d-\d\d"), date),
    (re.compile(r"\d\d:\d\d:\d\d.*"), time),
    (re.compile(r"-?P(\d+D|(\d+D)?T[\d.]+S)"), timedelta),
    (re.compile(r"-?(\d+(\.\d+)?([Ee][+-]\d+)?|Infinity|s?NaN\d*)"), Decimal),
]

_encode: Final = msgspec.msgpack.encode
_unset_fields: Final = UnsetFields(lambda record: getattr(record, "__pydantic_fields_set__", None), attributes_of)


class _Hidden:
    """A part of a secret, or a key whose value is hidden. ``flag`` marks its encoded form."""

    __slots__ = ()
    __quorate_hidden__ = True
    flag: Callable[[bytes], bytes | None] = staticmethod(flags.flag_secret)


@final
class SecretText(_Hidden, str):
    """Text that was a secret when it was sent or stored."""

    __slots__ = ()


@final
class SecretData(_Hidden, bytes):
    """Bytes that were a secret when they were sent or stored."""


@final
class SecretNumber(_Hidden, int):
    """An integer that was a secret when it was sent or stored."""


@final
class SecretName(_Hidden, str):
    """The key of a secret that has no class here, such as a float or a list."""

    __slots__ = ()
    flag = staticmethod(flags.flag_name_of_secret)


@final
class ExcludedName(_Hidden, str):
    """The key of an excluded field."""

    __slots__ = ()


HIDDEN_CLASSES: Final = frozenset({SecretText, SecretData, SecretNumber, SecretName, ExcludedName})
_SECRET_CLASSES: Final[dict[type, type]] = {str: SecretText, bytes: SecretData, int: SecretNumber}


def without_class(value: Any) -> Any:
    """Convert an instance of one of the ``HIDDEN_CLASSES`` to its built-in base class."""
    return type(value).__bases__[-1](value)


def encode_hidden(value: Any) -> msgspec.Raw:
    """Encode an instance of one of the ``HIDDEN_CLASSES`` with its flag."""
    data = _encode(without_class(value))
    return msgspec.Raw(value.flag(data) or data)


# Sending


def note_unset(data: bytes, value: Any) -> bytes:
    """Note the unset fields of the models in an encoded value."""
    return _unset_fields.note(data, value)


def note_types(data: bytes, value: Any, annotation: Any) -> bytes:
    """Note the text in ``data`` that stands for another type, and flag hidden keys, where no annotation does."""
    return data if is_plain(value) else _note_types(data, value, node_of(annotation))


def _note_types(data: bytes, value: Any, node: TypeNode | None) -> bytes:
    if node is None or value is NOTHING or is_plain(value) or not node.has_open_parts or flags.is_secret(data):
        return data
    value = root_of(value)
    if flags.is_array(data):
        items = flags.items_of(data)
        nodes = (inner_node(node, place, place) for place in range(len(items)))
        return flags.build_array(map(_note_types, items, items_for(items, value), nodes, strict=True))
    if not flags.is_map(data):
        return flags.note_text(data) if node.accepts_text and _is_typed_text(data, value) else data
    pairs, takes_any_key = flags.pairs_of(data), node.item(0).accepts_text
    for place, (name, part) in enumerate(list(values_for(pairs, value))):
        key, item = pairs[place]
        if type(name) in HIDDEN_CLASSES:  # msgspec encodes such a key like any other text
            key = name.flag(key) or key
        elif takes_any_key and _is_typed_text(key, name):
            key = flags.note_key(key)
        pairs[place] = key, _note_types(item, part, inner_node(node, name, 1))
    return flags.build_map(pairs)


def _is_typed_text(data: bytes, value: Any) -> bool:
    return isinstance(value, TEXT_CLASSES) and flags.name_of(data) is not None


# Receiving


def restoring(decode: Callable[[Any], Any], annotation: Any) -> Callable[[Any], Any]:
    """Return a function that decodes like ``decode``, and then restores what the flags in the data say."""
    has_models, is_open = _has_models(annotation), _has_open_parts(annotation)
    if not (has_models or is_open):
        return decode
    node = node_of(annotation)

    def decode_and_restore(data: Any) -> Any:
        value = decode(data)
        if not has_flags(data := bytes(data)):
            return value
        if has_models:
            _unset_fields.restore(data, value)
        return _restore(value, data, node, False) if is_open else value

    return decode_and_restore


@cached_by_annotation
def _has_models(annotation: Any) -> bool:
    return any(models.is_model(cls) or type(cls) is PydanticStandIn for cls in classes_in(annotation))


@cached_by_annotation
def _has_open_parts(annotation: Any) -> bool:
    stand_ins = [cls.annotation for cls in classes_in(annotation) if type(cls) is PydanticStandIn]
    return any(map(needs_concealing, (annotation, *stand_ins)))


def _restore(value: Any, data: bytes, node: TypeNode | None, is_in_secret: bool) -> Any:
    """Return a value that has just been decoded from ``data``, with its parts restored. This may change ``value``."""
    if node is None or not (is_in_secret or has_flags(data)):
        return value
    is_secret = node.is_open and (is_in_secret or flags.is_secret(data))
    if type(value) in SCALARS:
        if is_secret and node.accepts_text:
            return _SECRET_CLASSES[type(value)](value) if type(value) in _SECRET_CLASSES else value
        return _parse(value) if node.accepts_text and flags.is_noted_text(data) else value
    if getattr(value, "__pydantic_root_model__", False):
        set_field(value, "root", _restore(value.root, data, node, is_in_secret))
    elif flags.is_array(data):
        return _restore_items(value, flags.items_of(data), node, is_secret)
    elif flags.is_map(data) and isinstance(value, dict):
        _restore_dict(value, flags.pairs_of(data), node, is_secret)
    elif flags.is_map(data):
        _restore_record(value, flags.pairs_of(data), node)
    return value


def _parse(text: Any) -> Any:
    cls = next((cls for form, cls in _TEXT_FORMS if type(text) is str and form.fullmatch(text)), None)
    return text if cls is None else msgspec.convert(text, cls)


def _restore_items(value: Any, items: list[bytes], node: TypeNode, is_secret: bool) -> Any:
    if isinstance(value, (set, frozenset)):
        encodings = {flags.name_of(item): item for item in items}
        texts = [item for item in value if type(item) is str and item in encodings]
        restored = (_restore(item, encodings[item], inner_node(node, 0, 0), is_secret) for item in texts)
        return value.difference(texts).union(restored)
    old_parts = items_for(items, value)
    parts = [
        _restore(part, item, inner_node(node, place, place), is_secret)
        for place, (part, item) in enumerate(zip(old_parts, items, strict=True))
    ]
    if isinstance(value, SEQUENCES) and len(value) == len(items):
        return getattr(value, "_make", type(value))(parts)
    for place, name in attributes_of(type(value)).items():
        if isinstance(place, int) and place < len(parts) and parts[place] is not old_parts[place]:
            set_field(value, name, parts[place])
    return value


def _restore_dict(value: dict[Any, Any], pairs: list[tuple[bytes, bytes]], node: TypeNode, is_secret: bool) -> None:
    new_keys: dict[str, Any] = {}
    for (encoded, item), (key, part) in zip(pairs, list(values_for(pairs, value)), strict=True):
        if part is NOTHING:
            continue
        is_part_secret = is_secret or flags.is_name_of_secret(encoded) or flags.is_secret(item)
        value[key] = part = _restore(part, item, inner_node(node, key, 1), is_part_secret)
        if type(key) is not str or not (node.is_open or node.keeps_extras):
            continue
        if flags.is_excluded(encoded):
            new_keys[key] = ExcludedName(key)
        elif is_part_secret and type(part) not in HIDDEN_CLASSES:
            new_keys[key] = SecretName(key)
        elif flags.has_note(encoded) and node.item(0).accepts_text:
            new_keys[key] = _parse(key)
    for key in list(value) if new_keys else ():
        value[new_keys.get(key, key)] = value.pop(key)


def _restore_record(record: Any, pairs: list[tuple[bytes, bytes]], node: TypeNode) -> None:
    attributes = attributes_of(type(record))
    for encoded, item in pairs:
        if (name := attributes.get(key := flags.name_of(encoded) or "")) is None:
            continue
        part = getattr(record, name, NOTHING) if has_flags(item) else NOTHING
        if part is not NOTHING and (restored := _restore(part, item, inner_node(node, key, 1), False)) is not part:
            set_field(record, name, restored)
    if extras := getattr(record, "__pydantic_extra__", None):
        _restore_dict(extras, pairs, node_of(Any), False)
