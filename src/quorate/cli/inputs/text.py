"""Reads text the way users provide it: with byte order marks, in UTF-16, quoted, or as lists with any separator."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain
from typing import Final

from quorate._text import decode_chunks

__all__ = ["read_lines", "without_comments", "words"]

CHUNK_BYTES: Final = 1 << 18
"""The maximum size of one read."""


def read_lines(read: Callable[[int], bytes], source: str) -> Iterator[list[bytes]]:
    """Yield non-empty lines without line endings, in batches as they arrive. UTF-16 is converted to UTF-8."""
    chunks, rest = iter(partial(read, CHUNK_BYTES), b""), b""
    first = next(chunks, b"")
    if first[1:] == b"\n":  # the decoder would hold this short line back until a third byte arrives
        first += b"\n"
    for text in decode_chunks(chain([first], chunks), source, "surrogateescape"):
        chunk = text.encode(errors="surrogateescape")  # a key need not be valid UTF-8
        complete, end, rest = (rest + chunk).rpartition(b"\n")
        if batch := [line for line in (complete + end).splitlines() if line.strip()]:
            yield batch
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
