"""Lets a parameter take its own default, as Python does, even if its annotation refuses that value.

Callers send all arguments, also the defaults. So ``tags: list[str] = None`` is read as ``list[str] | None``, and
``pause: int = 0.5`` as ``int | float``. For a sentinel such as ``object()``, or if msgspec lacks the union, None is
sent instead, and the worker puts the default back. A default that fits its annotation changes nothing.
"""

from __future__ import annotations

import contextlib
from collections.abc import Hashable, Iterator
from types import NoneType
from typing import Any, Final, Literal, TypeVar, Union, get_args

import msgspec

from quorate.app.core.records.failures import ENCODING_ERRORS
from quorate.app.values.codec import Codec, custom_classes
from quorate.values.annotations import NO_DEFAULT, Field, class_of, fields_of, members, name_of, parts

__all__ = ["admit_default", "is_default_replaced", "refused_defaults"]

_TYPES_WITH_NONE: Final = (NoneType, Any, object, msgspec.Raw)
_SENTINEL_CLASSES: Final = (object, sentinel)


def admit_default(parameter: Field, codec: Codec) -> Field:
    """Return the parameter as callers send it: with a wider annotation, and None as its default, where necessary."""
    annotation, default = parameter.annotation, parameter.default
    # Leave the parameter unchanged after any error. An unusable annotation is reported later, and a __post_init__ may
    # fail only because its module is still being imported.
    with contextlib.suppress(Exception):
        if _fits_by_class(parameter):
            return parameter
        if default is not None and not _is_sentinel(default):
            # Only its codec knows what a custom class accepts, and that codec may be declared later.
            if list(custom_classes(codec.adapt(annotation))) or _accepts(annotation, default, codec):
                return parameter
            codec.encode(default)  # raises if the default needs a codec, which may also be declared later
            own_type: Any = Literal[default] if type(default) in (int, str) else type(default)
            if _accepts(wider := _union(annotation, own_type), default, codec):
                return parameter._replace(annotation=wider)
        if not _accepts_none(annotation) and not _codec_uses_none(annotation, codec):
            codec.decoder(wider := _union(annotation, None))  # raises if msgspec lacks this union
            return parameter._replace(annotation=wider, default=None)
    return parameter


def is_default_replaced(parameter: Field, codec: Codec) -> bool:
    """Return whether the codec of a parameter would decode its default None as an object."""
    annotation = parameter.annotation
    return parameter.default is None and not _accepts_none(annotation) and _codec_uses_none(annotation, codec)


def refused_defaults(parameter: Field, codec: Codec, *, is_early: bool) -> Iterator[str]:
    """Describe each default that its annotation rejects, and that :func:`admit_default` cannot fix.

    This covers the parameter's default, and the defaults of the fields of its type. ``is_early`` says that classes and
    codecs may not be declared yet.
    """
    annotation, default = parameter.annotation, parameter.default
    if _is_sentinel(default) or not (is_early or _fits_by_class(parameter) or _accepts(annotation, default, codec)):
        yield "its default cannot be sent, so callers must pass a value: use None or a value of the annotated type"
    for kinds, is_pydantic in () if is_early else parts(annotation):
        for kind in () if is_pydantic else kinds:
            may_replace_none = hasattr(kind, "__post_init__") or hasattr(kind, "__attrs_attrs__")
            if may_replace_none or getattr(getattr(kind, "__struct_config__", None), "omit_defaults", False):
                continue
            for field in fields_of(kind):
                if field.default is None and not _accepts_none(field.annotation):
                    yield f"{name_of(kind)}.{field.name} refuses its default None: add `| None` to its annotation"


def _fits_by_class(parameter: Field) -> bool:
    return parameter.default is NO_DEFAULT or type(parameter.default) in members(parameter.annotation)


def _is_sentinel(value: object) -> bool:
    """Return whether a value only marks a missing argument, so that no codec could encode it."""
    return value is not NO_DEFAULT and (type(value) in _SENTINEL_CLASSES or value is ... or value is msgspec.UNSET)


def _accepts_none(annotation: Any) -> bool:
    return any(
        kind in _TYPES_WITH_NONE
        or class_of(kind) is Hashable
        or (getattr(kind, "__pydantic_root_model__", False) and _accepts_none(kind.model_fields["root"].annotation))
        or (isinstance(kind, TypeVar) and kind.__bound__ is None)
        or (class_of(kind) is Literal and None in get_args(kind))
        for kind in members(annotation)
    )


def _codec_uses_none(annotation: Any, codec: Codec) -> bool:
    """Return whether some value of the type is sent as None, which then cannot also stand for a default."""
    data = codec.encode(None)
    try:
        value = codec.decode(data, annotation)
        return value is not None and codec.encode(value) == data
    except Exception:  # a user's codec that does not expect None may raise anything
        return False


def _union(first: Any, second: Any) -> Any:
    return Union[first, second]  # noqa: UP007


def _accepts(annotation: Any, value: Any, codec: Codec) -> bool:
    try:
        codec.decode(codec.encode(value), annotation)
    except (msgspec.DecodeError, *ENCODING_ERRORS):
        return False
    return True
