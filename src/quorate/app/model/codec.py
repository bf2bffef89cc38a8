"""The codec of an app: arguments, results, state and broadcasts as MessagePack."""

from __future__ import annotations

import dataclasses
import hashlib
from typing import Any, Final, final

import msgspec

__all__ = ["ENCODING_ERRORS", "Codec"]

ENCODING_ERRORS: Final = (TypeError, ValueError, OverflowError, RecursionError)
"""What encoding raises. Decoding raises ``msgspec.DecodeError``."""


@final
class Codec:
    """Encodes values, and decodes them into their annotated types."""

    def __init__(self) -> None:
        self.encode: Final = msgspec.msgpack.Encoder().encode
        self._encode_sorted = msgspec.msgpack.Encoder(order="deterministic").encode

    def decoder(self, type: Any) -> msgspec.msgpack.Decoder[Any]:
        """Return a decoder for a type."""
        return msgspec.msgpack.Decoder(type)

    def decode(self, data: msgspec.Raw | bytes, type: Any = Any) -> Any:
        """Decode one value."""
        return msgspec.msgpack.decode(data, type=type)

    def convert(self, value: Any, type: Any) -> Any:
        """Convert plain lists, dicts and numbers into a type."""
        return msgspec.convert(value, type)

    def digest(self, value: Any) -> bytes:
        """Return a short digest that is the same in every process, although the order of a set is not."""
        return hashlib.blake2b(self._canonical(value), digest_size=8).digest()

    def _canonical(self, value: Any) -> bytes:
        try:
            return self._encode_sorted(value)
        except TypeError:  # it contains a set or a dict that msgspec cannot sort
            pass
        if isinstance(value, (dict, set, frozenset)):
            return self.encode(sorted(map(self._canonical, value.items() if isinstance(value, dict) else value)))
        if isinstance(value, msgspec.Struct):
            value = msgspec.structs.astuple(value)
        elif dataclasses.is_dataclass(value):
            value = [getattr(value, field.name) for field in dataclasses.fields(value)]
        return self.encode(list(map(self._canonical, value)) if isinstance(value, (list, tuple)) else value)
