"""Finds the rows that differ between two answers of a watch. Pure.

Consul sends the whole range after each change. Decoding the thousands of claims of an app each time would cost more
than all other work of a deployment, so this file compares the text of the rows, and decodes only what differs.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any, Final, final

from quorate.backends.consul.names import rows_of
from quorate.backends.service import KeyRow

__all__ = ["AnswerComparer"]

ROW_START: Final = b'{"LockIndex"'
"""How the text of each row begins. No key can contain this, because JSON escapes its quotes."""


@final
class AnswerComparer:
    """Keeps the last answer for a range."""

    def __init__(self, start: bytes, end: bytes) -> None:
        self._start = start
        self._end = end
        self._texts: set[bytes] | None = None
        self._revision = 0
        self._highest_revision = 0

    def compare(self, answer: bytes, revision: int) -> list[KeyRow] | None:
        """Return the changes since the last answer, for :meth:`Feed.changed`, or None if the feed needs all rows."""
        before, after, known = self._texts, _split(answer), self._highest_revision
        is_in_order = self._revision == known < revision  # it is not after the restore of a snapshot
        self._texts, self._revision, self._highest_revision = after, revision, max(known, revision)
        if before is None or after is None or not is_in_order:
            return None
        old, new = _decode(before - after), _decode(after - before)
        if any(item["ModifyIndex"] <= known for item in new):
            return None
        if any("%" in item["Key"] for item in (*old, *new)):  # such a key may have a second name; see `names.py`
            return None
        deleted = {row.key: KeyRow(row.key, row.value, 0, revision) for row in rows_of(old, self._start, self._end)}
        return list((deleted | {row.key: row for row in rows_of(new, self._start, self._end)}).values())


def _split(answer: bytes) -> set[bytes] | None:
    """Return the text of each row without its start, or None for another layout, as with `consul agent -dev`."""
    if not answer.startswith(b"[" + ROW_START):
        return None
    return set(answer[1 + len(ROW_START) : answer.rindex(b"]")].split(b"," + ROW_START))


def _decode(texts: Iterable[bytes]) -> list[dict[str, Any]]:
    return list(json.loads(b"[%b]" % b",".join([ROW_START + text for text in texts])))
