"""Finds the arguments, and the fields of arguments, that another version of a method would drop.

Only the sender knows whether such a value is its default, and so may be dropped. Each call and message therefore
carries the *signature* of the sender's method: a hash of its parameters and fields, and their defaults. A receiver with
the same signature has nothing to check.
"""

from __future__ import annotations

import contextlib
import hashlib
import inspect
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

from quorate.app.model.annotations import NO_DEFAULT, Field, class_of, fields_of, is_record, parts
from quorate.app.model.codec import ENCODING_ERRORS, Codec
from quorate.app.model.fidelity import SCALARS, is_equal
from quorate.mapping import models

__all__ = ["dropped_arguments", "signature_of"]

DEFAULT_BYTES_MAX: Final = 256
"""A longer default counts as none, because it would travel with every call."""


class _Entry(NamedTuple):
    """A field in a signature: its encoded default or nothing, and the numbers of the records that it may contain."""

    default: bytes
    records: Sequence[int] = ()


_Record: TypeAlias = dict[str | int, _Entry]
_decode: Final = msgspec.msgpack.Decoder(tuple[bytes, list[_Record]]).decode


def signature_of(parameters: Sequence[Field], codec: Codec) -> bytes:
    """Return the signature of a method. Its first record is the list of parameters."""
    if not parameters:
        return b""
    annotations: list[Any] = [None]
    records: list[_Record] = []
    while len(records) < len(annotations):
        record: _Record = {}
        for field in fields_of(annotations[len(records)]) if records else parameters:
            inner = _records_in(field.annotation)
            annotations += [kind for number, kind in enumerate(inner) if kind not in annotations + inner[:number]]
            record[field.key] = _Entry(_encode_default(field, codec), list(map(annotations.index, inner)))
        records.append(record)
    digest = hashlib.blake2b(msgspec.msgpack.encode(records), digest_size=6).digest()
    # A required field matters only if it leads to a default, or if another member of a union has one by its name.
    optional = {key for record in records for key, entry in record.items() if entry.default}
    needed = [{key: entry for key, entry in one.items() if key in optional or entry.records} for one in records]
    return msgspec.msgpack.encode((digest, needed if optional else []))


def _records_in(annotation: Any) -> list[Any]:
    kinds = [kind for place, _ in parts(annotation, into_records=False) for kind in place]
    return [kind for kind in kinds if is_record(class_of(kind)) and not _is_root_model(kind)]


def _is_root_model(cls: Any) -> bool:
    return bool(getattr(cls, "__pydantic_root_model__", False))


def _encode_default(field: Field, codec: Codec) -> bytes:
    data = b""
    with contextlib.suppress(Exception):  # of a factory, or because the default has no encoding
        default = field.factory() if field.factory and _is_constant(field.factory) else field.default
        if default is not NO_DEFAULT:
            try:
                data = codec.encode(default)
            except ENCODING_ERRORS:  # such as a path in a model
                data = codec.encode(models.dump(default))
    return data if len(data) <= DEFAULT_BYTES_MAX else b""


def _is_constant(factory: Callable[..., Any]) -> bool:
    """Return whether a factory can be called without effects: ``list`` or ``lambda: ["a"]``, but not ``uuid4``."""
    if inspect.isfunction(factory):
        constructors = [factory.__globals__.get(name, dict) for name in factory.__code__.co_names]
        return not factory.__closure__ and all(map(_is_constructor, constructors)) and not _has_attributes(factory)
    return _is_constructor(factory)


def _has_attributes(function: Any) -> bool:
    return any(name not in function.__globals__ | function.__builtins__ for name in function.__code__.co_names)


def _is_constructor(cls: Any) -> bool:
    return isinstance(cls, type) and all(_is_constant(field.factory) for field in fields_of(cls) if field.factory)


def dropped_arguments(names: Sequence[str], arguments: Sequence[Any], data: bytes, signature: bytes = b"") -> list[str]:
    """Return what ``data`` has beyond the ``arguments`` that were decoded from it, and beyond the sender's defaults."""
    records = _decode(signature)[1] if signature else []
    sender = _Sender(records, records[:1])
    dropped: list[str] = []
    for position, raw in enumerate(msgspec.msgpack.decode(data, type=list[msgspec.Raw])):
        try:
            sent = msgspec.msgpack.decode(raw)
        except (msgspec.DecodeError, TypeError):  # a dict whose keys are records
            sent = raw
        if position < len(arguments):
            dropped += _dropped(arguments[position], sent, sender.inside(position), names[position])
        elif not sender.is_default(position, sent):
            dropped.append(f"argument number {position + 1}")
    return list(dict.fromkeys(dropped))


class _Sender(NamedTuple):
    """The records of a signature, and those that the sender may have put at one place of its arguments."""

    records: list[_Record]
    here: list[_Record]

    def inside(self, key: str | int) -> _Sender:
        numbers = {number for record in self.here if key in record for number in record[key].records}
        return _Sender(self.records, [self.records[number] for number in numbers])

    def is_default(self, key: str | int, sent: Any) -> bool:
        defaults = [record[key].default for record in self.here if key in record]
        return bool(defaults) and all(_is_same(sent, default) for default in defaults)


def _is_same(sent: Any, default: bytes) -> bool:
    try:
        return bool(sent == msgspec.msgpack.decode(default))
    except (msgspec.DecodeError, TypeError):  # there is no default
        return False


def _dropped(value: Any, sent: Any, sender: _Sender, path: str) -> Iterator[str]:
    if type(sent) in SCALARS:
        return
    if _is_root_model(value):
        yield from _dropped(value.root, sent, sender, path)
    elif is_record(type(value)) and isinstance(sent, (dict, list)):
        yield from _dropped_fields(value, sent, sender, path)
    elif isinstance(value, dict) and isinstance(sent, dict):
        is_converted = not any(key in sent for key in value) and len(value) == len(sent)  # keys such as a UUID
        items = dict(zip(sent, value.values(), strict=True)) if is_converted else value
        for key, item in sent.items():
            if key in items:  # of a dict, or of a TypedDict
                inner = sender.inside(key)
                yield from _dropped(items[key], item, inner if inner.here else sender, path)
            elif len(value) < len(sent) and not sender.is_default(key, item):
                yield f"{path}.{key}"
    elif isinstance(value, (list, tuple, deque, set, frozenset)) and isinstance(sent, list) and value:
        # A set has another order, and may have merged items that differ only in a dropped field.
        is_set = isinstance(value, (set, frozenset))
        for position, item in enumerate(sent):
            if is_set:
                yield from min((list(_dropped(one, item, sender, path)) for one in _samples(value)), key=len)
            elif len(value) == len(sent):
                yield from _dropped(value[position], item, sender, path)  # type: ignore[index]


def _samples(items: Any) -> list[Any]:
    return list({type(item): item for item in items}.values())


def _dropped_fields(value: Any, sent: dict[Any, Any] | list[Any], sender: _Sender, path: str) -> Iterator[str]:
    fields = {field.key: field.name for field in fields_of(type(value))}
    kept = set(getattr(value, "__pydantic_extra__", None) or ())
    if isinstance(value, msgspec.Struct) and (config := value.__struct_config__).tag is not None:
        kept.add(0 if config.array_like else config.tag_field)
    for key, item in sent.items() if isinstance(sent, dict) else enumerate(sent):
        if key in fields:
            yield from _dropped(getattr(value, fields[key], None), item, sender.inside(key), f"{path}.{fields[key]}")
        elif key not in kept and not sender.is_default(key, item) and not _is_consumed(value, sent, key):
            yield f"{path}.{key}"


def _is_consumed(value: Any, sent: Any, key: Any) -> bool:
    """Return whether a validator of a model uses a field that the model does not have, as one does after a renaming."""
    if not (models.is_model(type(value)) and value.__pydantic_decorators__.model_validators):
        return False
    try:
        other = models.validate(type(value), {name: sent[name] for name in sent if name != key})
    except (TypeError, ValueError):
        return True
    return not is_equal(value, other)
