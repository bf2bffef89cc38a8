"""Finds the arguments, and the fields of arguments, that another version of a method would drop.

A value may be dropped only if it is the sender's default, and only the sender knows its defaults. Each call and message
therefore carries the *signature* of the sender's method: a hash of its parameters and fields, their defaults, and the
names of the parameters. A receiver with the same signature has nothing to check.
"""

from __future__ import annotations

import binascii
import contextlib
import enum
import hashlib
import inspect
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import batched
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from quorate.app.core.records.failures import ENCODING_ERRORS
from quorate.app.values.names import holds_arguments, match_names, name_of_key
from quorate.values import models
from quorate.values.annotations import (
    NO_DEFAULT,
    Field,
    cached_by_annotation,
    class_of,
    fields_of,
    is_record,
    parts,
    sends_other_keys,
)
from quorate.values.fidelity import SCALARS, is_equal

__all__ = ["Dropped", "constant_default", "dropped_arguments", "dropped_parts", "places_of", "signature_of"]

DEFAULT_BYTES_MAX: Final = 256
"""A default with a longer encoding is left out of the signature, which is sent with every call."""
_SET_EXTENSION: Final = 1
"""The MessagePack extension type for a default that is a set.

The set's items are sorted, because each process iterates over a set in its own order.
"""
_CONSTANT_CLASS_MODULES: Final = ("builtins", "collections", "datetime", "decimal", "fractions", "pathlib")
"""The modules whose classes are assumed to construct the same value each time, if used as a default's factory."""


class _SignatureField(NamedTuple):
    """A field in a signature: its encoded default (or empty), and the index of each ``_Record`` that it may contain."""

    default: bytes
    records: Sequence[int] = ()


class _Record(NamedTuple):
    """A class in a signature. ``keys`` has a two-byte checksum of each field's key, or None if any key may be sent."""

    entries: dict[str | int, _SignatureField]
    keys: bytes | None

    def may_send(self, key: str | int) -> bool:
        return self.keys is None or _checksum(key) in {self.keys[at : at + 2] for at in range(0, len(self.keys), 2)}


class _Signature(NamedTuple):
    """``names`` has a checksum of the name of each parameter. It is empty if they are matched only by position."""

    digest: bytes
    records: list[_Record]
    names: bytes = b""


class Encoder(Protocol):
    """The part of a codec that encodes defaults."""

    @property
    def encode(self) -> Callable[[Any], bytes]: ...


class Dropped(NamedTuple):
    """A key that decoding has ignored. ``sent`` is the plain data with that key, and has become ``owner``."""

    path: str
    owner: Any
    sent: Any
    key: Any


_decode: Final = msgspec.msgpack.Decoder(_Signature).decode


def signature_of(parameters: Sequence[Field], codec: Encoder) -> bytes:
    """Return a method's encoded ``_Signature``. The first of its records describes the parameters."""
    if not parameters:
        return b""
    annotations: list[Any] = [None]
    records: list[_Record] = []
    while len(records) < len(annotations):
        annotation, entries = annotations[len(records)], dict[str | int, _SignatureField]()
        for field in fields_of(annotation) if records else parameters:
            inner = _records_in(field.annotation)
            annotations += [kind for number, kind in enumerate(inner) if kind not in annotations + inner[:number]]
            entries[field.key] = _SignatureField(_encode_default(field, codec), list(map(annotations.index, inner)))
        may_send_any_key = not records or sends_other_keys(annotation)
        records.append(_Record(entries, None if may_send_any_key else b"".join(map(_checksum, entries))))
    digest = hashlib.blake2b(msgspec.msgpack.encode(records), digest_size=6).digest()
    # To keep the signature small, leave out the fields without a default. Keep such a field in two cases: it contains a
    # class with fields, or another class has a default for a field of the same name. The two classes may be members of
    # one union, and that default must not be applied to both.
    keys_with_default = {key for record in records for key, entry in record.entries.items() if entry.default}
    trimmed_records = [
        _Record({key: entry for key, entry in entries.items() if key in keys_with_default or entry.records}, keys)
        for entries, keys in records
    ]
    names = [_checksum(parameter.name) for parameter in parameters]
    return msgspec.msgpack.encode(
        _Signature(digest, trimmed_records if trimmed_records[0].entries else [], b"".join(names))
    )


def places_of(signature: bytes, own_signature: bytes) -> list[int | None] | None:
    """Return the receiver's position for each of the sender's parameters, or None if all keep their positions."""
    sent, own = (list(batched(_decode(one).names, 2, strict=True)) if one else [] for one in (signature, own_signature))
    if len(set(sent)) < len(sent) or len(set(own)) < len(own):  # two names have the same checksum
        return None
    places = match_names(sent, own)
    return None if places == [place if place < len(own) else None for place in range(len(sent))] else places


def _checksum(key: str | int) -> bytes:
    return binascii.crc_hqx(str(key).encode(), 0).to_bytes(2, "big")


@cached_by_annotation
def _records_in(annotation: Any) -> list[Any]:
    kinds = [kind for union_members, _ in parts(annotation, into_records=False) for kind in union_members]
    return [kind for kind in kinds if is_record(class_of(kind)) and not _is_root_model(kind)]


def _is_root_model(cls: Any) -> bool:
    return bool(getattr(cls, "__pydantic_root_model__", False))


def constant_default(field: Field) -> Any:
    """Return the default of a field. Returns NO_DEFAULT if it has none, or if its factory's results may differ."""
    with contextlib.suppress(Exception):  # the factory may raise
        return field.factory() if field.factory and _is_constant(field.factory) else field.default
    return NO_DEFAULT


def _encode_default(field: Field, codec: Encoder) -> bytes:
    data = b""
    with contextlib.suppress(Exception):  # a default that cannot be encoded is treated like no default
        if (default := constant_default(field)) is not NO_DEFAULT:
            try:
                data = codec.encode(default)
            except ENCODING_ERRORS:  # a type that only pydantic can encode, such as a Path inside a model
                data = codec.encode(models.dump(default))
            if isinstance(default, (set, frozenset)):
                data = _encode_set(msgspec.msgpack.decode(data))
    return data if len(data) <= DEFAULT_BYTES_MAX else b""


def _encode_set(items: list[Any]) -> bytes:
    return msgspec.msgpack.encode(
        msgspec.msgpack.Ext(_SET_EXTENSION, b"".join(sorted(map(msgspec.msgpack.encode, items))))
    )


def _is_constant(factory: Callable[..., Any]) -> bool:
    """Return whether a factory has no effects and a constant result: ``list`` or ``lambda: [1]``, not ``uuid4``."""
    if inspect.isfunction(factory):
        constructors = [factory.__globals__.get(name, dict) for name in factory.__code__.co_names]
        return (
            not factory.__closure__ and all(map(_constructs_constant, constructors)) and not _uses_attributes(factory)
        )
    return _constructs_constant(factory)


def _uses_attributes(function: Any) -> bool:
    """Return whether a function uses any attribute other than a member of an enum."""
    names, known = function.__code__.co_names, function.__globals__ | function.__builtins__
    enum_members = {
        member for name in names if isinstance(known.get(name), enum.EnumMeta) for member in known[name].__members__
    }
    return any(name not in known and name not in enum_members for name in names)


def _constructs_constant(cls: Any) -> bool:
    if is_record(cls):
        return all(_is_constant(field.factory) for field in fields_of(cls) if field.factory)
    return isinstance(cls, enum.EnumMeta) or (
        isinstance(cls, type) and cls.__module__.split(".")[0] in _CONSTANT_CLASS_MODULES
    )


def dropped_arguments(
    names: Sequence[str],
    arguments: Sequence[Any],
    data: bytes,
    signature: bytes = b"",
    places: Sequence[int | None] | None = None,
) -> list[str]:
    """Return the paths of the values in ``data`` that were lost in decoding it into ``arguments``.

    A value that equals the sender's default, according to ``signature``, does not count as lost. ``places`` is the
    result of :func:`places_of`.
    """
    records = _decode(signature).records if signature else []
    sender = _SenderTypes(records, records[:1])
    dropped: list[str] = []
    for position, raw in enumerate(msgspec.msgpack.decode(data, type=list[msgspec.Raw])):
        sent, place = _plain(raw), position if places is None or position >= len(places) else places[position]
        if place is not None and place < len(arguments):
            dropped += [
                one.path for one in _dropped_parts(arguments[place], sent, sender.inside(position), names[place])
            ]
        elif not sender.may_drop(position, sent):
            dropped.append(f"argument number {position + 1}")
    return list(dict.fromkeys(dropped))


def dropped_parts(value: Any, data: bytes | msgspec.Raw) -> Iterator[Dropped]:
    """Yield each key in ``data`` that was lost in decoding it into ``value``."""
    return _dropped_parts(value, _plain(data), _SenderTypes([], []), "")


def _plain(data: bytes | msgspec.Raw) -> Any:
    try:
        return msgspec.msgpack.decode(data)
    except msgspec.DecodeError, TypeError:  # a dict whose keys are records
        return data


class _SenderTypes(NamedTuple):
    """The classes in the sender's signature.

    ``records`` has them all. ``candidates`` are the classes that the sender may have used for the value being checked.
    """

    records: list[_Record]
    candidates: list[_Record]

    def inside(self, key: str | int) -> _SenderTypes:
        """Return the sender's classes for the field ``key`` of the value being checked."""
        record_indexes = {number for entries, _ in self.candidates if key in entries for number in entries[key].records}
        return _SenderTypes(self.records, [self.records[number] for number in record_indexes])

    def may_drop(self, key: str | int, sent: Any) -> bool:
        """Return whether a value may be dropped: it is the sender's default, or the sender's type lacks the field."""
        if self.candidates and not any(record.may_send(key) for record in self.candidates):
            return True
        defaults = [entries[key].default for entries, _ in self.candidates if key in entries]
        return bool(defaults) and all(_equals_default(sent, default) for default in defaults)


def _equals_default(sent: Any, default: bytes) -> bool:
    if msgspec.msgpack.encode(sent) == default or (isinstance(sent, list) and _encode_set(sent) == default):
        return True  # compare the bytes first, because NaN is not equal to itself
    try:
        return bool(sent == msgspec.msgpack.decode(default))
    except msgspec.DecodeError, TypeError:
        # `default` is empty, because the field has no default
        return False


def _dropped_parts(value: Any, sent: Any, sender: _SenderTypes, path: str) -> Iterator[Dropped]:
    if type(sent) in SCALARS:
        return
    if _is_root_model(value):
        yield from _dropped_parts(value.root, sent, sender, path)
    elif is_record(type(value)) and isinstance(sent, (dict, list)):
        yield from _dropped_fields(value, sent, sender, path)
    elif isinstance(value, dict) and isinstance(sent, dict):
        # If no key is in both dicts, decoding has converted the keys, as from strings to UUIDs. Then pair the items by
        # order.
        is_converted = not any(key in sent for key in value) and len(value) == len(sent)
        items = dict(zip(sent, value.values(), strict=True)) if is_converted else value
        for key, item in sent.items():
            if key in items:  # an item of a dict, or a field of a TypedDict
                inner = sender.inside(key)
                yield from _dropped_parts(items[key], item, inner if inner.candidates else sender, path)
            elif len(value) < len(sent) and not sender.may_drop(key, item):
                yield Dropped(f"{path}.{key}", value, sent, key)
    elif isinstance(value, (list, tuple, deque, set, frozenset)) and isinstance(sent, list) and value:
        # A set cannot be paired with the sent list by position: its order differs, and items that differ only in a
        # dropped field may have merged.
        is_set = isinstance(value, (set, frozenset))
        for position, item in enumerate(sent):
            if is_set:
                yield from min(
                    (list(_dropped_parts(sample, item, sender, path)) for sample in _one_of_each_type(value)), key=len
                )
            elif len(value) == len(sent):
                yield from _dropped_parts(value[position], item, sender, path)  # type: ignore[index]


def _one_of_each_type(items: Any) -> list[Any]:
    return list({type(item): item for item in items}.values())


def _dropped_fields(value: Any, sent: dict[Any, Any] | list[Any], sender: _SenderTypes, path: str) -> Iterator[Dropped]:
    fields = {field.key: field.name for field in fields_of(type(value))}
    if holds_arguments(type(value)):
        own, keys = list(fields.values()), list(sent if isinstance(sent, dict) else range(len(sent)))
        places = match_names(list(map(name_of_key, keys)), own)
        fields = {key: own[at] for key, at in zip(keys, places, strict=True) if at is not None}
    retained_keys = set(getattr(value, "__pydantic_extra__", None) or ())
    if isinstance(value, msgspec.Struct) and (config := value.__struct_config__).tag is not None:
        retained_keys.add(0 if config.array_like else config.tag_field)
    for key, item in sent.items() if isinstance(sent, dict) else enumerate(sent):
        if key in fields:
            yield from _dropped_parts(
                getattr(value, fields[key], None), item, sender.inside(key), f"{path}.{fields[key]}"
            )
        elif (
            key not in retained_keys and not sender.may_drop(key, item) and not _is_used_by_validator(value, sent, key)
        ):
            yield Dropped(f"{path}.{key}", value, sent, key)


def _is_used_by_validator(value: Any, sent: Any, key: Any) -> bool:
    """Return whether a model's validator uses the sent ``key`` although it is not a field, as with a renamed field."""
    if not (models.is_model(type(value)) and value.__pydantic_decorators__.model_validators):
        return False
    try:
        without_field = models.validate(type(value), {name: sent[name] for name in sent if name != key})
        revalidated = models.validate(type(value), sent)
    except TypeError, ValueError:
        return True
    first, second, without = (
        vars(model) | (model.__pydantic_private__ or {}) for model in (value, revalidated, without_field)
    )
    # Compare only the values on which two validations agree, because a generated id or time differs each time.
    return any(
        is_equal(item, second.get(name)) and not is_equal(item, without.get(name)) for name, item in first.items()
    )
