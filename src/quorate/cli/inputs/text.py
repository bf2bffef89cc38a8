"""Reads text the way users provide it: with byte order marks, in UTF-16, quoted, or as lists with any separator."""

from __future__ import annotations

import codecs
import re
from collections.abc import Callable, Iterator
from typing import Final

from quorate.errors import ConfigError
from quorate.mapping.text import MARKS, NO_MARK

__all__ = ["read_lines", "without_comments", "words"]

CHUNK_BYTES: Final = 1 << 18
"""The maximum size of one read."""


def read_lines(read: Callable[[int], bytes], source: str) -> Iterator[list[bytes]]:
    """Yield non-empty lines without line endings, in batches as they arrive. UTF-16 is converted to UTF-8."""
    chunk = read(CHUNK_BYTES)
    while chunk and any(mark.startswith(chunk) and mark != chunk for mark in MARKS) and (more := read(CHUNK_BYTES)):
        chunk += more
    decoder = None
    if chunk.startswith(codecs.BOM_UTF8):
        chunk = chunk.removeprefix(codecs.BOM_UTF8) or read(CHUNK_BYTES)
    elif chunk.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        decoder = codecs.getincrementaldecoder("utf-16")()
    rest = b""
    while chunk:
        if decoder is not None:
            chunk = decoder.decode(chunk).encode()
        if b"\0" in chunk:
            raise ConfigError(f"{source}: {NO_MARK}; expected one name on each line, not the output of find -print0")
        complete, end, rest = (rest + chunk).rpartition(b"\n")
        if batch := [line for line in (complete + end).splitlines() if line.strip()]:
            yield batch
        chunk = read(CHUNK_BYTES)
    if batch := [line for line in rest.splitlines() if line.strip()]:
        yield batch


def without_comments(text: str) -> str:
    """Remove each comment: from a ``#`` at the start of a word to the end of the line.

    >>> without_comments("rack#1 # old")
    'rack#1 '
    """
    return re.sub(r"(?<![^\s,;])#[^\r\n]*", "", text.strip("\ufeff"))


def words(text: str) -> list[str]:
    """Split a list at spaces, commas, semicolons and line ends, and remove comments and quotation marks.

    >>> words('"n1; n2,n3"')
    ['n1', 'n2', 'n3']
    """
    return [word for part in re.split(r"[\s,;]+", without_comments(text)) if (word := part.strip("\"'“”"))]
