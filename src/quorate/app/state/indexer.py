"""Derives the index rows of a key from its value. Pure.

A head lists the names of its key's rows, and each commit that changes the value brings both up to date. So the rows
always agree with the heads, and a worker can delete rows of an index whose function it does not have.
``core/state/indexes.pxi`` has the part that every write needs.
"""

from __future__ import annotations

from typing import NoReturn, final

from quorate.app.core._core import BaseIndexer, Changes
from quorate.app.core.records.head import Head
from quorate.app.model.definition import Definition
from quorate.app.model.search import index_prefix
from quorate.app.state.store import Entry
from quorate.app.values.terms import encode_part
from quorate.errors import InvalidArgument

__all__ = ["Indexer"]


@final
class Indexer(BaseIndexer):
    """The indexes of one component in one worker."""

    __slots__ = ()

    def __init__(self, definition: Definition) -> None:
        indexes = [
            (name, index_prefix(name, index.version), index.type, index.function)
            for name, index in definition.indexes.items()
        ]
        super().__init__(definition, indexes, encode_part)

    def repair(self, head: Head) -> tuple[Changes, dict[str, str]]:
        """Return the changes that give a stored value its rows, and the error of each index that fails on it."""
        changes = Changes()
        errors: dict[str, BaseException] = {}
        self._replace(head, changes, self._evaluate(head.schema, head.value, None, errors))
        for row in changes.fields.get("indexed", head.indexed):  # an imported key may have the head without its rows
            changes.entries["index", row] = Entry("index", row, b"")
        return changes, {name: _describe(error) for name, error in errors.items()}

    def _refuse(self, errors: dict[str, BaseException], shown: str) -> NoReturn:
        name, error = next(iter(errors.items()))
        raise InvalidArgument(
            f"the index {name} cannot index the new state of {shown}, so it was not stored: {_describe(error)}"
        ) from error


def _describe(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}".encode(errors="backslashreplace").decode()[:300]
