"""Results, events and the attributes of errors as JSON. Pure.

The codec keeps all data of a value, because values are stored. A response must leave secrets and excluded fields on the
server. So it dumps models as pydantic does, and uses ``values/hidden.py`` for all other values.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, final

import msgspec
import pydantic
from pydantic.dataclasses import is_pydantic_dataclass

from quorate.app.http.operations import Operation
from quorate.app.model.extensions import Extensions
from quorate.app.values.codec import Codec
from quorate.app.values.hidden import MASK, conceal, mark, needs_concealing
from quorate.app.workflows.handle import WorkflowHandle
from quorate.values import models
from quorate.values.annotations import class_of, fields_of, is_record, parts

__all__ = ["adapter_for", "json_encoder", "remove_excluded", "shown_attributes", "wrap_at_to_conceal"]

_cached_adapter: Callable[[Any], pydantic.TypeAdapter[Any]] = functools.lru_cache(maxsize=1024)(pydantic.TypeAdapter)


@final
class _ConcealingHandle(WorkflowHandle[Any, Any]):
    __slots__ = ()

    def _decode(self, data: bytes, type: Any, role: str, may_lose_fields: bool = False) -> Any:
        return super()._decode(conceal(data, type), type, role, may_lose_fields)


def wrap_at_to_conceal(operation: Operation, at: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a class's ``at()``, so that its references mask secrets and drop excluded fields in results and events.

    This must happen before decoding, because an untyped part is decoded as plain data, in which secrets cannot be
    found.
    """
    if not needs_concealing(operation.result):
        return at
    method = None if operation.program else operation.definition.methods[operation.name].with_concealed_results()

    def concealing_at(key: Any, **options: Any) -> Any:
        reference = at(key, **options)
        if method is None:
            return _ConcealingHandle(
                reference.definition,
                reference.caller,
                reference.key,
                reference.slot,
                reference.timeout,
                reference.idempotency_key,
            )
        send = reference.caller.stream if method.is_stream else reference.caller.call
        return SimpleNamespace(**{operation.name: lambda *arguments: send(reference, method, arguments, {})})

    return concealing_at


def adapter_for(annotation: Any, codec: Codec, *, is_response: bool) -> pydantic.TypeAdapter[Any] | None:
    """Return pydantic's adapter if the codec leaves a whole type to pydantic, as it does with a union of models."""
    is_pydantic = models.is_pydantic(annotation) or codec.adapt(annotation) is not annotation
    is_pydantic = is_pydantic or (is_response and _has_pydantic_dataclass(annotation))
    return pydantic.TypeAdapter(annotation) if is_pydantic else None


def _has_pydantic_dataclass(annotation: Any) -> bool:
    """Return whether a type has a pydantic dataclass. msgspec would treat it as plain, and show excluded fields."""
    classes = (class_of(kind) for kinds, _ in parts(annotation) for kind in kinds)
    return any(isinstance(cls, type) and is_pydantic_dataclass(cls) for cls in classes)


def _records_with_exclusions(annotation: Any) -> list[Any]:
    """Return the records in a type that have excluded fields and are not pydantic models."""
    kinds = [kind for union_members, _ in parts(annotation) for kind in union_members if is_record(class_of(kind))]
    return [kind for kind in kinds if not models.is_model(kind) and models.exclusions(class_of(kind))]


def remove_excluded(annotation: Any, definitions: dict[str, dict[str, Any]]) -> None:
    """Update msgspec's schemas for a type: remove excluded fields, and make conditionally excluded ones optional."""
    for kind in _records_with_exclusions(annotation):
        keys, excluded = {field.key: field.name for field in fields_of(kind)}, models.exclusions(class_of(kind))
        for schema in definitions.values():
            is_named = schema.get("title", "").partition("[")[0] == class_of(kind).__name__
            if is_named and keys.keys() <= schema.get("properties", {}).keys():
                schema["required"] = [key for key in schema.get("required", ()) if keys.get(key) not in excluded]
                for key in (key for key, name in keys.items() if name in excluded and excluded[name] is None):
                    del schema["properties"][key]


def shown_attributes(error: Exception, extensions: Extensions) -> dict[str, msgspec.Raw]:
    """Return the attributes of a declared error that a client may see."""
    attributes = extensions.exceptions.shown_attributes(error)
    return {name: msgspec.Raw(json_encoder(type, extensions.codec)(value)) for name, value, type in attributes}


def json_encoder(annotation: Any, codec: Codec) -> Callable[[Any], bytes]:
    """Return a function that encodes values of a type as one line of JSON."""
    if (adapter := adapter_for(annotation, codec, is_response=True)) is not None:
        return functools.partial(adapter.dump_json, by_alias=False)

    def to_plain(value: Any) -> Any:
        if models.is_bare_secret(type(value)):
            return MASK
        if models.is_pydantic(type(value)):
            return _cached_adapter(type(value)).dump_python(value, mode="json", by_alias=False)
        return codec.decode(codec.encode(value))

    def encode_without_excluded(value: Any) -> bytes:
        data = msgspec.msgpack.encode(msgspec.to_builtins(value, str_keys=True, enc_hook=to_plain))
        return msgspec.json.encode(msgspec.msgpack.decode(conceal(mark(data, annotation, value))))

    return (
        encode_without_excluded
        if _records_with_exclusions(annotation)
        else msgspec.json.Encoder(enc_hook=to_plain).encode
    )
