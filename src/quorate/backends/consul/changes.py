"""Finds the rows that differ between two answers of a watch. Pure.

Consul sends the whole range after each change. Decoding the thousands of claims of an app each time would cost more
than all other work of a deployment, so this file compares the text: first in large pieces, and then row by row in
the pieces that differ. It decodes only the rows that differ.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final, final

from quorate.backends.consul.names import rows_of
from quorate.backends.service import KeyRow

__all__ = ["AnswerComparer"]

ROW_START: Final = b'{"LockIndex"'
"""How the text of each row begins. No key can contain this, because JSON escapes its quotes."""
NEXT_ROW: Final = b"," + ROW_START
KEY_FIELD: Final = re.compile(rb',"Key":".*?","')
PIECES: Final = 64


@final
class AnswerComparer:
    """Compares each answer for a range with the previous answer."""

    def __init__(self, start: bytes, end: bytes) -> None:
        self._start = start
        self._end = end
        self._answer = b""
        self._revision = 0
        self._highest_revision = 0

    def compare(self, answer: bytes, revision: int) -> list[KeyRow] | None:
        """Return the changes since the last answer, for :meth:`Feed.changed`, or None if the feed needs all rows."""
        before, after, known = self._answer, answer, self._highest_revision
        is_in_order = self._revision == known < revision  # false after the restore of a snapshot
        self._answer, self._revision, self._highest_revision = after, revision, max(known, revision)
        # The comparison needs compact JSON, but `consul agent -dev` indents its answers.
        is_compact = all(text.startswith(b"[" + ROW_START) for text in (before, after))
        if not (is_compact and is_in_order):
            return None
        old_texts: set[bytes] = set()
        new_texts: set[bytes] = set()
        for old_piece, new_piece in _pair_pieces(before, after):
            if old_piece != new_piece:
                old_texts.update(old_piece.split(NEXT_ROW))
                new_texts.update(new_piece.split(NEXT_ROW))
        old, new = _decode(old_texts - new_texts), _decode(new_texts - old_texts)
        if any(item["ModifyIndex"] <= known for item in new):
            return None
        # A percent-encoded key may also be stored under a second name; see `names.py`.
        if any("%" in item["Key"] for item in (*old, *new)):
            return None
        deleted = {row.key: KeyRow(row.key, row.value, 0, revision) for row in rows_of(old, self._start, self._end)}
        return list((deleted | {row.key: row for row in rows_of(new, self._start, self._end)}).values())


def _pair_pieces(old: bytes, new: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Split two answers at the same keys, and yield the pairs of pieces.

    Each piece consists of whole rows, without the ``ROW_START`` of its first row.
    """
    old_start = new_start = 1 + len(ROW_START)
    old_end = 0
    while (old_end := old.find(NEXT_ROW, old_end + 1 + len(old) // PIECES)) >= 0:
        key = KEY_FIELD.search(old, old_end)
        key_at = -1 if key is None else new.find(key[0], new_start)
        if key_at >= 0 and (new_end := new.rfind(NEXT_ROW, new_start, key_at)) >= 0:  # else split at a later key
            yield old[old_start:old_end], new[new_start:new_end]
            old_start, new_start = old_end + len(NEXT_ROW), new_end + len(NEXT_ROW)
    yield old[old_start : old.rindex(b"]")], new[new_start : new.rindex(b"]")]


def _decode(texts: Iterable[bytes]) -> list[dict[str, Any]]:
    return list(json.loads(b"[%b]" % b",".join([ROW_START + text for text in texts])))
