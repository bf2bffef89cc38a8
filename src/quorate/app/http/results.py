"""Results, events and the attributes of errors as JSON. Pure.

The codec keeps all data of a pydantic model, because it stores it. A response shows a model as pydantic does, so that
secrets and excluded fields stay on the server.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import msgspec
import pydantic

from quorate.app.values.codec import Codec
from quorate.mapping import models

__all__ = ["adapter_for", "json_encoder"]

_cached_adapter: Callable[[Any], pydantic.TypeAdapter[Any]] = functools.lru_cache(maxsize=1024)(pydantic.TypeAdapter)


def adapter_for(annotation: Any, codec: Codec) -> pydantic.TypeAdapter[Any] | None:
    """Return pydantic's adapter if the codec leaves a whole type to pydantic, as it does with a union of models."""
    is_pydantic = models.is_pydantic(annotation) or codec.adapt(annotation) is not annotation
    return pydantic.TypeAdapter(annotation) if is_pydantic else None


def json_encoder(annotation: Any, codec: Codec) -> Callable[[Any], bytes]:
    """Return a function that encodes values of a type as one line of JSON."""
    if (adapter := adapter_for(annotation, codec)) is not None:
        return functools.partial(adapter.dump_json, by_alias=False)

    def to_plain(value: Any) -> Any:
        if models.is_pydantic(type(value)):
            return _cached_adapter(type(value)).dump_python(value, mode="json", by_alias=False)
        return codec.decode(codec.encode(value))

    return msgspec.json.Encoder(enc_hook=to_plain).encode
