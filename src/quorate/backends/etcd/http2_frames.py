"""The frames of HTTP/2 (RFC 9113) that a gRPC client needs. `http2.py` has the connection.

This client uses no dynamic HPACK table and does not allow the server to use one. So each header block is independent of
others, and the results of encoding and decoding can be cached.
"""

from __future__ import annotations

import functools
import struct
from collections.abc import Iterator
from typing import Final

from quorate.errors import ConfigError

try:
    from hpack import Decoder, Encoder, HPACKError
except ImportError as error:
    raise ConfigError("etcd needs the packages hpack and protobuf: pip install hpack protobuf") from error

__all__ = ["content_of", "encode_headers", "frame", "frames_in", "headers_of", "settings_frame", "settings_in"]

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

DATA: Final = 0
HEADERS: Final = 1
RST_STREAM: Final = 3
SETTINGS: Final = 4
PING: Final = 6
GOAWAY: Final = 7
WINDOW_UPDATE: Final = 8
CONTINUATION: Final = 9

END_STREAM: Final = 0x1
ACK: Final = 0x1  # of SETTINGS and PING
END_HEADERS: Final = 0x4
PADDED: Final = 0x8
PRIORITY: Final = 0x20

HEADER_TABLE_SIZE: Final = 1
ENABLE_PUSH: Final = 2
MAX_CONCURRENT_STREAMS: Final = 3
INITIAL_WINDOW_SIZE: Final = 4

FIRST_WINDOW_BYTES: Final = 65_535
FRAME_BYTES: Final = 16_384
"""The default limit for payloads in both directions. This client does not change it."""
REFUSED_STREAM: Final = 7
"""The error code of a stream that the server has not processed."""

_HEAD: Final = struct.Struct(">HBBBI")
_SETTING: Final = struct.Struct(">HI")


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    """Encode a frame.

    >>> frame(PING, ACK, 0, bytes(8)).hex(" ", -9)
    '000008060100000000 0000000000000000'
    """
    return _HEAD.pack(len(payload) >> 8, len(payload) & 0xFF, kind, flags, stream) + payload


def frames_in(received: bytearray) -> Iterator[tuple[int, int, int, bytes]]:
    """Remove the complete frames from the front and yield them: (kind, flags, stream, payload)."""
    at = 0
    try:
        while len(received) >= at + 9:
            high, low, kind, flags, stream = _HEAD.unpack_from(received, at)
            length = high << 8 | low
            if length > FRAME_BYTES:
                raise ConnectionError(f"the server has sent a frame of {length:,} bytes, which HTTP/2 does not allow")
            if len(received) < at + 9 + length:
                return
            at += 9 + length
            yield kind, flags, stream & 0x7FFF_FFFF, bytes(received[at - length : at])
    finally:
        del received[:at]


def content_of(flags: int, payload: bytes) -> bytes:
    """Return the payload of a DATA or HEADERS frame without padding and priority."""
    begin, end = 0, len(payload)
    if flags & PADDED:
        begin, end = 1, end - payload[0]
    if flags & PRIORITY:
        begin += 5
    if begin > end:
        raise ConnectionError("the server has sent a frame with more padding than content")
    return payload[begin:end]


def settings_frame(settings: dict[int, int]) -> bytes:
    """Encode a SETTINGS frame."""
    return frame(SETTINGS, 0, 0, b"".join(_SETTING.pack(*setting) for setting in settings.items()))


def settings_in(payload: bytes) -> dict[int, int]:
    """Decode the payload of a SETTINGS frame."""
    if len(payload) % _SETTING.size:
        raise ConnectionError("the server has sent settings of an invalid length")
    return dict(_SETTING.iter_unpack(payload))


def encode_headers(headers: list[tuple[bytes, bytes]]) -> bytes:
    """Encode a header block that uses only the static table of HTTP/2."""
    return Encoder().encode([(name, value, True) for name, value in headers])


@functools.lru_cache(maxsize=256)
def headers_of(block: bytes) -> dict[bytes, bytes]:
    """Decode a header block without a dynamic table. Callers share the result and must not change it."""
    try:
        return {bytes(name): bytes(value) for name, value in Decoder().decode(block, raw=True)}
    except HPACKError as error:
        raise ConnectionError(f"the server has sent headers that cannot be read: {error}") from error
