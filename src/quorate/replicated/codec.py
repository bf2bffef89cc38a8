"""MessagePack for the fields and arguments of a class with commands: what msgspec does, and deques. Pure."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import typing
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final

from quorate.replicated.machine import NEEDS_MSGSPEC

try:
    import msgspec
    from msgspec.msgpack import Decoder, Encoder
except ImportError as error:
    raise ImportError(NEEDS_MSGSPEC) from error

__all__ = ["CODEC_ERRORS", "SCALARS", "classes_in", "decoder_of", "encode", "fields_of", "is_record"]

CODEC_ERRORS: Final = (msgspec.MsgspecError, TypeError, ValueError, OverflowError)
SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})


def _encode_deque(value: Any) -> Any:
    if not isinstance(value, deque):
        raise TypeError(f"cannot encode a value of type {type(value).__name__}")
    return list(value) if value.maxlen is None else {"maxlen": value.maxlen, "items": list(value)}


def _decode_deque(annotation: Any, value: Any) -> Any:
    if (typing.get_origin(annotation) or annotation) is not deque:
        return value  # msgspec checks its type
    items, maxlen = (value.get("items"), value.get("maxlen")) if isinstance(value, dict) else (value, None)
    return deque(_decoder_of_items(annotation)(encode(items)), maxlen)


@functools.lru_cache(maxsize=256)
def _decoder_of_items(annotation: Any) -> Callable[[bytes], Any]:
    return decoder_of(list.__class_getitem__(typing.get_args(annotation) or Any))


encode: Final = Encoder(enc_hook=_encode_deque).encode


def decoder_of(annotation: Any) -> Callable[[Any], Any]:
    """Return the function that decodes values of a type."""
    return Decoder(annotation, dec_hook=_decode_deque).decode


def is_record(cls: type) -> bool:
    """Return whether a class is a dataclass, a Struct or an attrs class."""
    return dataclasses.is_dataclass(cls) or issubclass(cls, msgspec.Struct) or hasattr(cls, "__attrs_attrs__")


def fields_of(cls: type) -> list[str]:
    """Return the names of the fields of a record, a NamedTuple or a TypedDict. Other classes have none."""
    if dataclasses.is_dataclass(cls):
        return [field.name for field in dataclasses.fields(cls)]
    if issubclass(cls, msgspec.Struct):
        return list(cls.__struct_fields__)
    if issubclass(cls, tuple):
        return list(getattr(cls, "_fields", ()))
    if issubclass(cls, dict):
        return sorted([*getattr(cls, "__required_keys__", ()), *getattr(cls, "__optional_keys__", ())])
    return [attribute.name for attribute in getattr(cls, "__attrs_attrs__", ())]


def classes_in(annotations: Iterable[Any]) -> list[type]:
    """Return the classes with fields that values of these types can contain, at any depth."""
    classes: list[type] = []
    seen: list[Any] = []
    pending = list(annotations)
    while pending:
        annotation = pending.pop()
        if any(annotation is other for other in seen):
            continue
        seen.append(annotation)
        if (origin := typing.get_origin(annotation)) is not None:
            pending += [origin, *typing.get_args(annotation)]
        elif not isinstance(annotation, type):  # a NewType, an alias or a TypeVar stands for another type
            pending += [getattr(annotation, name, None) for name in ("__supertype__", "__value__", "__bound__")]
        elif (fields := fields_of(annotation)) or is_record(annotation):
            classes.append(annotation)
            with contextlib.suppress(NameError, TypeError):  # msgspec reports the annotations that it needs
                pending += map(typing.get_type_hints(annotation).get, fields)
    return classes
