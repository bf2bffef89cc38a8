"""Derives the index rows of a key from its value. Pure.

A head lists the names of its key's rows, and each commit that changes the value brings both up to date. So the rows
always agree with the heads, and a worker can delete rows of an index whose function it does not have.
"""

from __future__ import annotations

from typing import Final, TypeAlias, final

import msgspec

from quorate.app.core._core import Changes
from quorate.app.core.records.head import Head
from quorate.app.model.definition import Definition
from quorate.app.model.search import index_prefix
from quorate.app.state.store import Entry
from quorate.app.values.terms import encode_term
from quorate.errors import InvalidArgument

__all__ = ["Indexer"]

Value: TypeAlias = tuple[msgspec.Raw, ...]


@final
class Indexer:
    """The indexes of one component in one worker."""

    __slots__ = ("_checked", "_checked_rows", "_definition", "_indexes", "written")

    def __init__(self, definition: Definition) -> None:
        self.written: set[str] = set()
        """The indexes whose rows this worker writes. Until a build starts, it only runs the function."""
        self._definition: Final = definition
        self._indexes: Final = [
            (name, index_prefix(name, index.version), index.type, index.function)
            for name, index in definition.indexes.items()
        ]
        self._checked: Value = ()
        """The value of the last :meth:`check`, which is usually also the value of the next :meth:`update`."""
        self._checked_rows: dict[str, bytes] = {}

    def check(self, schema: int, value: Value, shown: str, decoded: object = None) -> None:
        """Raise InvalidArgument if a value cannot be indexed. ``decoded`` must be what its bytes read back as."""
        rows, errors = self._evaluate(schema, value, decoded)
        if errors:
            name, error = next(iter(errors.items()))
            raise InvalidArgument(
                f"the index {name} cannot take the new state of {shown}, so that was not stored: {_describe(error)}"
            ) from error
        self._checked, self._checked_rows = value, rows

    def update(self, head: Head, changes: Changes, shown: str) -> None:
        """Add the changes of index rows that follow from a new value. Raises InvalidArgument."""
        value = changes.fields["value"]
        if value and value is not self._checked:
            self.check(changes.fields.get("schema", head.schema), value, shown)
        rows, self._checked = self._checked_rows if value else {}, ()
        if tuple(rows.values()) != head.indexed:
            self._replace(head, changes, rows)

    def repair(self, head: Head) -> tuple[Changes, dict[str, str]]:
        """Return the changes that give a stored value its rows, and the error of each index that fails on it."""
        changes = Changes()
        rows, errors = self._evaluate(head.schema, head.value) if head.value else ({}, {})
        self._replace(head, changes, rows)
        for row in changes.fields.get("indexed", head.indexed):  # a copy by Quorate 0.2 has the head without its rows
            changes.entries["index", row] = Entry("index", row, b"")
        return changes, {name: _describe(error) for name, error in errors.items()}

    def _replace(self, head: Head, changes: Changes, rows: dict[str, bytes]) -> None:
        written = self.written
        old, new = head.indexed, tuple([row for name, row in rows.items() if name in written])
        if new != old:
            changes.fields["indexed"] = new
            for row in old:
                if row not in new:
                    changes.entries["index", row] = Entry("index", row, None)
            for row in new:
                if row not in old:
                    changes.entries["index", row] = Entry("index", row, b"")

    def _evaluate(
        self, schema: int, value: Value, decoded: object = None
    ) -> tuple[dict[str, bytes], dict[str, BaseException]]:
        rows: dict[str, bytes] = {}
        errors: dict[str, BaseException] = {}
        decoded_as = decoded.__class__
        for name, prefix, type, function in self._indexes:
            try:
                if (
                    decoded is None or type is not decoded_as
                ):  # decode the stored bytes, so that a write and a build agree
                    decoded, decoded_as = self._definition.decode_state(schema, value[0], type), type
                term = function(decoded)
                if term is not None:
                    rows[name] = prefix + encode_term(term)
            except KeyboardInterrupt:  # noqa: PERF203
                raise
            except BaseException as error:  # nothing that user code raises may crash the worker
                errors[name] = error
        return rows, errors


def _describe(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}".encode(errors="backslashreplace").decode()[:300]
