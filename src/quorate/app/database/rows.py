"""A row of the outbox, and the statements that write and read it. docs/internals/formats.md describes the columns.

Numbers are drawn at the insert and not at the commit, so a lower one may appear at any time. Each read therefore begins
with the first row of a receiver. Numbers also repeat after a restore, so only the number and the random id together
identify a row.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple, TypeAlias

import msgspec

from quorate.app.core.entropy import random_bits
from quorate.app.core.records.messages import StoredMessage
from quorate.app.database.drivers import Dialect, Script
from quorate.app.database.tables import INDEXED
from quorate.app.health.status import WorkCount

__all__ = ["FORMAT", "OutboxRow", "OutboxTable", "RowId", "decode_message", "insert", "owner_of"]

FORMAT: Final = 1
COUNTED_MAX: Final = 100_000
"""Counting the rows of one component stops at this number."""

RowId: TypeAlias = tuple[int, int]
"""The number and the id."""

decode_message: Final = msgspec.msgpack.Decoder(tuple[bytes, dict[str, str] | None, bytes]).decode
"""Returns the arguments, which stay encoded, the headers and the signature."""

_INSERT: Final = """INSERT INTO quorate_outbox (id, app, component, receiver, method, sent_at, format, message)
    VALUES (?, ?, ?, ?, ?, ?, ?, ?)"""

# A plan may be made while the table is empty, and still be in use when it has millions of rows. The timeouts end the
# locks of a relay that is paused. A deletion that a crash of the server undoes would deliver its rows again.
_SETTINGS: Final = """SELECT set_config('enable_seqscan', 'off', true), set_config('enable_bitmapscan', 'off', true),
    set_config('enable_sort', 'off', true), set_config('enable_incremental_sort', 'off', true),
    set_config('jit', 'off', true), set_config('statement_timeout', '20s', true),
    set_config('idle_in_transaction_session_timeout', '10s', true),
    set_config('synchronous_commit', replace(current_setting('synchronous_commit'), 'off', 'on'), true)"""

_OF_APP: Final = f"FROM quorate_outbox WHERE {INDEXED} AND app = ?"

# This takes one step in the index for each component, however many rows it has.
_COMPONENTS: Final = f"""WITH RECURSIVE names (name) AS (
    SELECT (SELECT component {_OF_APP} ORDER BY component LIMIT 1) UNION ALL
    SELECT (SELECT component {_OF_APP} AND component > name ORDER BY component LIMIT 1) FROM names
    WHERE name IS NOT NULL
) SELECT name FROM names WHERE name IS NOT NULL"""

# With an equality, PostgreSQL might follow the primary key through the rows of all other components.
_BY_AGE: Final[dict[Dialect, str]] = {
    "postgresql": f"{_OF_APP} AND component BETWEEN ? AND ? ORDER BY component, number",
    "sqlite": f"{_OF_APP} AND component = ? AND component = ? ORDER BY number",
}
_BY_RECEIVER: Final = f"{_OF_APP} AND component = ? AND receiver >= ? ORDER BY receiver, number"
_COLUMNS: Final = "number, id, component, receiver, method, format, length(message)"

# A list of numbers is one text, so that all drivers can pass it, and the statement stays the same.
_IN_LIST: Final[dict[Dialect, str]] = {
    "postgresql": "= ANY (string_to_array(?, ',')::bigint[])",
    "sqlite": "IN (SELECT value FROM json_each('[' || ? || ']'))",
}


class OutboxRow(NamedTuple):
    """A row without its message, of which it has the ``size``. ``receiver`` is a key, or the place of a daemon."""

    number: int
    id: int
    component: str
    receiver: bytes
    method: str
    format: int
    size: int


def owner_of(app: str, database: str) -> str:
    """Return the column ``app``. Two names may lead to one table, and each row must have only one relay."""
    return f"{app}/{database}"


def insert(app: str, message: StoredMessage) -> Script[None]:
    """Add the row for a message. ``app`` is from :func:`owner_of`."""
    receiver = message.place.encode() or message.key
    data = msgspec.msgpack.encode((message.arguments, message.headers, message.signature))
    yield _INSERT, random_bits(63), app, message.component, receiver, message.method, message.sent_at, FORMAT, data


class OutboxTable(NamedTuple):
    """The rows of one relay. ``app`` is from :func:`owner_of`. Each method is a script."""

    app: str
    dialect: Dialect

    def has_rows(self) -> Script[bool]:
        """Return whether any row waits. This is the only statement of an idle relay."""
        return bool((yield f"SELECT 1 {_OF_APP} ORDER BY component LIMIT 1", self.app))

    def configure(self) -> Script[None]:
        """Prepare a transaction for the methods below."""
        if self.dialect == "postgresql":
            yield (_SETTINGS,)

    def components(self) -> Script[list[str]]:
        """Return the components for which rows wait."""
        return [row[0] for row in (yield _COMPONENTS, self.app, self.app)]

    def oldest(self, component: str, limit: int) -> Script[list[OutboxRow]]:
        """Return the first rows for a component."""
        rows = yield f"SELECT {_COLUMNS} {_BY_AGE[self.dialect]} LIMIT {limit}", self.app, component, component
        return list(map(_row_of, rows))

    def by_receiver(self, component: str, start: bytes, limit: int) -> Script[list[OutboxRow]]:
        """Return rows for a component, sorted by their receivers from ``start`` on."""
        rows = yield f"SELECT {_COLUMNS} {_BY_RECEIVER} LIMIT {limit}", self.app, component, start
        return list(map(_row_of, rows))

    def messages(self, rows: Sequence[Sequence[object]]) -> Script[dict[RowId, bytes]]:
        """Return the messages of the existing rows with the numbers of these."""
        numbers = ",".join([str(row[0]) for row in rows])
        stored = yield f"SELECT number, id, message FROM quorate_outbox WHERE number {_IN_LIST[self.dialect]}", numbers
        return {(number, id): _as_bytes(message) for number, id, message in stored}

    def delete(self, rows: Sequence[RowId]) -> Script[None]:
        """Delete those rows that still exist."""
        numbers, ids = (",".join(map(str, column)) for column in zip(*rows, strict=True))
        in_list = _IN_LIST[self.dialect]
        yield f"DELETE FROM quorate_outbox WHERE number {in_list} AND id {in_list}", numbers, ids

    def measure(self, now: float) -> Script[WorkCount]:
        """Return the number of waiting rows, and the age of the oldest."""
        pile = WorkCount()
        yield from self.configure()
        for component in (yield from self.components()):
            first = f"SELECT sent_at {_BY_AGE[self.dialect]} LIMIT {COUNTED_MAX}"
            [(count, sent_at)] = yield f"SELECT count(*), min(sent_at) FROM ({first}) t", self.app, component, component
            pile.count, pile.age = pile.count + count, max(pile.age, now - sent_at if count else 0.0)
            pile.is_partial |= count == COUNTED_MAX
        return pile


def _row_of(values: Sequence[object]) -> OutboxRow:
    row = OutboxRow._make(values)
    return row if type(row.receiver) is bytes else row._replace(receiver=_as_bytes(row.receiver))


def _as_bytes(value: object) -> bytes:
    """Some drivers return a memoryview, and a column of SQLite may hold any type."""
    return bytes(value) if isinstance(value, (bytes, memoryview)) else str(value).encode()
