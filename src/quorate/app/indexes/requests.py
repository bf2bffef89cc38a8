"""The requests about indexes that a worker answers, besides the searches in ``model/search.py``. Pure."""

from __future__ import annotations

from typing import TypeAlias

import msgspec

from quorate.app.model.search import Query, SearchRequest

__all__ = ["IndexRequest", "ParseQuery", "Prepare", "Reindex", "Reindexed"]


class ParseQuery(msgspec.Struct, tag=True):
    """Return ``query`` with the conditions that the operator typed, parsed as the types of the index's rows."""

    query: Query
    parts: list[str]
    since: str | None
    before: str | None


class Prepare(msgspec.Struct, tag=True):
    """Write the rows of these indexes from now on, and return the slots in which that holds for all later commits."""

    component: str
    versions: dict[str, int]


class Reindex(msgspec.Struct, tag=True):
    """Bring the index rows of some keys up to date, and return :class:`Reindexed`."""

    component: str
    versions: dict[str, int]
    scan: str
    keys: list[bytes]


class Reindexed(msgspec.Struct):
    """Each misfit is a key, its description, an index and the error. ``has_calls``: the worker also serves calls."""

    misfits: list[tuple[bytes, str, str, str]]
    has_calls: bool


IndexRequest: TypeAlias = SearchRequest | ParseQuery | Prepare | Reindex
