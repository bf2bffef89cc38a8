"""Turns the bytes of files, pipes and settings into text: UTF-8, or what a byte order mark says."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import webencodings

from quorate.errors import ConfigError

__all__ = ["decode_chunks", "decode_text"]


def decode_chunks(chunks: Iterable[bytes], source: str, errors: str = "strict") -> Iterator[str]:
    """Yield the text of a stream as it arrives. Raises ConfigError that names ``source``."""
    lines = 1
    try:
        for text in webencodings.iter_decode(chunks, "utf-8", errors)[0]:
            if "\0" in text:
                raise ConfigError(
                    f"{source}: it has NUL bytes, as UTF-16 without a byte order mark or the output of find -print0 "
                    "has; save it as UTF-8"
                )
            lines += text.count("\n")
            yield text
    except UnicodeDecodeError as error:
        line, byte = lines + error.object.count(b"\n", 0, error.start), error.object[error.start]
        raise ConfigError(
            f"{source}, line {line}: byte {byte:#04x} is not {error.encoding.upper()}; save it as UTF-8"
        ) from None


def decode_text(data: bytes, source: str) -> str:
    """Return the text of a whole file or value. Raises ConfigError that names ``source``.

    >>> decode_text("a = 1".encode("utf-16"), "x.toml")
    'a = 1'
    """
    return "".join(decode_chunks([data], source))
