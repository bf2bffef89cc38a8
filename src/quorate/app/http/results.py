"""Results, events and the attributes of errors as JSON. Pure.

The codec keeps all data of a pydantic model, because it stores it. A response shows a model as pydantic does, so that
secrets and excluded fields stay on the server.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeVar, get_args

import msgspec
import pydantic
from pydantic.dataclasses import is_pydantic_dataclass

from quorate.app.values.annotations import class_of, is_record, parts
from quorate.app.values.codec import Codec
from quorate.mapping import models

__all__ = ["adapter_for", "is_open", "json_encoder", "shown_attributes"]

_OPEN: Final = (Any, object, dict, list, tuple, set, frozenset)
_cached_adapter: Callable[[Any], pydantic.TypeAdapter[Any]] = functools.lru_cache(maxsize=1024)(pydantic.TypeAdapter)


def adapter_for(annotation: Any, codec: Codec, *, is_response: bool) -> pydantic.TypeAdapter[Any] | None:
    """Return pydantic's adapter if the codec leaves a whole type to pydantic, as it does with a union of models."""
    is_pydantic = models.is_pydantic(annotation) or codec.adapt(annotation) is not annotation
    is_pydantic = is_pydantic or (is_response and _has_pydantic_dataclass(annotation))
    return pydantic.TypeAdapter(annotation) if is_pydantic else None


def _has_pydantic_dataclass(annotation: Any) -> bool:
    """msgspec would treat one as a plain dataclass, and show its excluded fields."""
    classes = (class_of(kind) for kinds, _ in parts(annotation) for kind in kinds)
    return any(isinstance(cls, type) and is_pydantic_dataclass(cls) for cls in classes)


def is_open(annotation: Any) -> bool:
    """Return whether a type has a place for any value. A model there reaches the router as a dict of all its data."""
    bare = (class_of(kind) for kinds, _ in parts(annotation) for kind in kinds if not get_args(kind))
    return any(
        cls in _OPEN or isinstance(cls, TypeVar) or getattr(cls, "__module__", "") in ("collections", "collections.abc")
        for cls in bare
    )


def shown_attributes(attributes: Mapping[str, Any], types: Mapping[str, Any], codec: Codec) -> dict[str, Any]:
    """Return the attributes of an error that a client may see. A dict without a type may have been a model."""
    shown = {}
    for name, value in attributes.items():
        annotation = types.get(name, Any)
        if not name.startswith("_") and not (annotation is Any and _has_fields(value)):
            needs_type = _has_pydantic_dataclass(annotation)
            shown[name] = msgspec.Raw(json_encoder(annotation, codec)(value)) if needs_type else value
    return shown


def _has_fields(value: Any) -> bool:
    if isinstance(value, (list, tuple, set, frozenset)):
        return any(map(_has_fields, value))
    return isinstance(value, dict) or is_record(type(value))


def json_encoder(annotation: Any, codec: Codec) -> Callable[[Any], bytes]:
    """Return a function that encodes values of a type as one line of JSON."""
    if (adapter := adapter_for(annotation, codec, is_response=True)) is not None:
        return functools.partial(adapter.dump_json, by_alias=False)

    def to_plain(value: Any) -> Any:
        if models.is_pydantic(type(value)):
            return _cached_adapter(type(value)).dump_python(value, mode="json", by_alias=False)
        return codec.decode(codec.encode(value))

    return msgspec.json.Encoder(enc_hook=to_plain).encode
