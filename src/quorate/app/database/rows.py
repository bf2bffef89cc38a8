"""A row of the outbox, and the statements that write and read it. docs/internals/formats.md describes the columns.

A row gets its number at the insert and not at the commit, so a row with a lower number may appear at any time. The
relay therefore cannot continue after the last number that it saw, and always reads from a receiver's oldest row.
Numbers also repeat after a backup is restored, so only the number and the random id together identify a row.

The start of a task with a priority has a negative id, whose upper half is that priority plus ``PRIORITY_MAX``. So a
query can find urgent starts, and the table needs no column for them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple, TypeAlias

import msgspec

from quorate.app.common.entropy import random_bits
from quorate.app.core.records.messages import StoredMessage
from quorate.app.database.drivers import Dialect, Script
from quorate.app.database.parameters import OpaqueBytes
from quorate.app.database.standby import AWAIT_STANDBY
from quorate.app.database.tables import INDEX_CONDITION
from quorate.app.health.status import WorkCount
from quorate.app.limits.records import PRIORITY_MAX
from quorate.postgres.sql import COMMIT_OPTIONS, HAS_STANDBY

__all__ = [
    "BAIT",
    "FORMAT",
    "INSERT",
    "RANDOM_ID_HEADER",
    "OutboxRow",
    "OutboxTable",
    "RowId",
    "app_column_value",
    "decode_message",
    "first_message",
    "insert",
]


FORMAT: Final = 2
"""The version of a row, which is stored in the column ``format``. A relay leaves rows of a later one in the table."""
BAIT: Final = "."
"""Stands for the component of a row that only tests whether a relay runs; see ``pairing.py``."""
RANDOM_ID_HEADER: Final = "quorate-random-id"
"""Marks the start of a task whose id nobody has chosen. The relay removes it."""
COUNTED_MAX: Final = 100_000
"""Counting the rows of one component stops at this number."""

RowId: TypeAlias = tuple[int, int]
"""The columns ``number`` and ``id``, which together identify a row."""

decode_message: Final = msgspec.msgpack.Decoder(tuple[bytes, dict[str, str] | None, bytes]).decode
"""Decodes the column ``message`` into the arguments (still encoded), the headers and the method's signature."""

INSERT: Final = """INSERT INTO quorate_outbox (id, app, component, receiver, method, sent_at, format, message)
    VALUES (?, ?, ?, ?, ?, ?, ?, ?)"""

# The planner settings force the use of indexes, because a plan made for an empty table may still be in use when the
# table has millions of rows. The timeouts release the locks of a relay whose process is paused. Commits are
# synchronous, because if a crash of the server undid a deletion, those rows would be delivered again.
_SET_OPTIONS: Final = f"""SELECT {HAS_STANDBY},
    set_config('enable_seqscan', 'off', true), set_config('enable_bitmapscan', 'off', true),
    set_config('enable_sort', 'off', true), set_config('enable_incremental_sort', 'off', true),
    set_config('jit', 'off', true), set_config('statement_timeout', '20s', true),
    set_config('idle_in_transaction_session_timeout', '10s', true), {COMMIT_OPTIONS}"""

_FROM_APP_ROWS: Final = f"FROM quorate_outbox WHERE {INDEX_CONDITION} AND app = ?"

# This query needs one index lookup for each component, however many rows the component has.
_SELECT_COMPONENTS: Final = f"""WITH RECURSIVE names (name) AS (
    SELECT (SELECT component {_FROM_APP_ROWS} ORDER BY component LIMIT 1) UNION ALL
    SELECT (SELECT component {_FROM_APP_ROWS} AND component > name ORDER BY component LIMIT 1) FROM names
    WHERE name IS NOT NULL
) SELECT name FROM names WHERE name IS NOT NULL"""

# Both parameters are the same component. With "=" instead of BETWEEN, PostgreSQL might scan the primary key, which
# reads the rows of all other components too. The SQLite query repeats its condition only to take the same parameters.
_BY_AGE: Final[dict[Dialect, str]] = {
    "postgresql": f"{_FROM_APP_ROWS} AND component BETWEEN ? AND ? ORDER BY component, number",
    "sqlite": f"{_FROM_APP_ROWS} AND component = ? AND component = ? ORDER BY number",
}
_BY_RECEIVER: Final = f"{_FROM_APP_ROWS} AND component = ? AND receiver >= ? ORDER BY receiver, number"
_COLUMNS: Final = "number, id, component, receiver, method, format, length(message), sent_at"
_PRIORITY: Final = f"CASE WHEN id < 0 THEN -(id / {1 << 32}) - {PRIORITY_MAX} ELSE 0 END"
_FROM_NUMBER: Final[dict[Dialect, str]] = {
    "postgresql": f"{_FROM_APP_ROWS} AND (component, number) >= (?, ?) AND component <= ? ORDER BY component, number",
    "sqlite": f"{_FROM_APP_ROWS} AND component = ? AND number >= ? AND component = ? ORDER BY number",
}
# Whether a row of the subquery `later` is the first one for its receiver.
_IS_FIRST: Final = f"""number = (SELECT number {_FROM_APP_ROWS} AND component = later.component
    AND receiver >= later.receiver ORDER BY receiver, number LIMIT 1)"""

# A list of numbers is passed as one string, so that all drivers can pass it, and the statement's text is constant.
_IN_LIST: Final[dict[Dialect, str]] = {
    "postgresql": "= ANY (string_to_array(?, ',')::bigint[])",
    "sqlite": "IN (SELECT value FROM json_each('[' || ? || ']'))",
}


class OutboxRow(NamedTuple):
    """A row of the outbox without its message.

    ``size`` is the message's length. ``receiver`` is a key, or for a daemon the name of its node or worker.
    """

    number: int
    id: int
    component: str
    receiver: bytes
    method: str
    format: int
    size: int
    sent_at: float

    @property
    def priority(self) -> int:
        """The priority of the task that the row starts, or else 0."""
        return (-self.id >> 32) - PRIORITY_MAX if type(self.id) is int and self.id < 0 else 0


def app_column_value(app: str, database: str) -> str:
    """Return the value of the column ``app``.

    It includes the name given to ``app.database()``. Two such names may refer to the same SQL database, and each has a
    relay of its own, which must read only its own rows.
    """
    return f"{app}/{database}"


def insert(app: str, message: StoredMessage, priority: int = 0) -> Script[None]:
    """Add the row for a message. ``app`` is from :func:`app_column_value`, and ``priority`` that of a task."""
    id = -((priority + PRIORITY_MAX) << 32 | random_bits(32)) if priority else random_bits(63)
    receiver = message.place.encode() or message.key
    data = OpaqueBytes(msgspec.msgpack.encode((message.arguments, message.headers, message.signature)))
    yield INSERT, id, app, message.component, receiver, message.method, message.sent_at, FORMAT, data


def first_message(app: str, component: str, key: bytes) -> Script[bytes | None]:
    """Return the arguments of the oldest row for a key, or None if the key has no row."""
    rows = yield (
        f"SELECT message {_FROM_APP_ROWS} AND component = ? AND receiver = ? ORDER BY number",
        app,
        component,
        key,
    )
    return decode_message(_as_bytes(rows[0][0]))[0] if rows else None


class OutboxTable(NamedTuple):
    """The queries on one relay's rows of ``quorate_outbox``. ``app`` is from :func:`app_column_value`.

    Each method returns a ``Script``, which a connection has to run. Pass those that count to :meth:`confirmed`.
    """

    app: str
    dialect: Dialect

    def has_rows(self) -> Script[bool]:
        """Return whether the outbox has any row for this relay. An idle relay runs only this query."""
        return bool((yield f"SELECT 1 {_FROM_APP_ROWS} ORDER BY component LIMIT 1", self.app))

    def set_transaction_options(self) -> Script[bool]:
        """On PostgreSQL, make the current transaction use indexes, time out if it stalls, and commit synchronously.

        Call this at the start of a transaction that selects, counts or deletes rows. Returns whether the server has
        a synchronous standby. Its result is then reliable only after :meth:`await_standby`.
        """
        return self.dialect == "postgresql" and bool((yield (_SET_OPTIONS,))[0][0])

    def await_standby(self) -> Script[None]:
        """Make the commit wait until the standby has all that this transaction has seen; see ``standby.py``."""
        yield (AWAIT_STANDBY,)

    def confirmed[T](self, script: Script[T]) -> Script[T]:
        """Run a script as a whole transaction, whose result no failover to a synchronous standby can contradict."""
        has_standby = yield from self.set_transaction_options()
        result = yield from script
        if has_standby:
            yield from self.await_standby()
        return result

    def components(self) -> Script[list[str]]:
        """Return the components for which rows wait."""
        return [row[0] for row in (yield _SELECT_COMPONENTS, self.app, self.app)]

    def oldest(self, component: str, limit: int) -> Script[list[OutboxRow]]:
        """Return the oldest rows for a component."""
        rows = yield f"SELECT {_COLUMNS} {_BY_AGE[self.dialect]} LIMIT {limit}", self.app, component, component
        return list(map(_row_of, rows))

    def by_receiver(self, component: str, start: bytes, limit: int) -> Script[list[OutboxRow]]:
        """Return a component's rows whose receiver is ``start`` or greater, sorted by receiver."""
        rows = yield f"SELECT {_COLUMNS} {_BY_RECEIVER} LIMIT {limit}", self.app, component, start
        return list(map(_row_of, rows))

    def urgent(self, component: str, start: int, count: int, priority: int, limit: int) -> Script[list[OutboxRow]]:
        """Return the rows above a priority among ``count`` rows from the number ``start`` on, the most urgent first.

        A row that follows another one for its receiver is left out.
        """
        later = f"SELECT {_COLUMNS} {_FROM_NUMBER[self.dialect]} LIMIT {count}"
        urgent = f"SELECT * FROM ({later}) t WHERE {_PRIORITY} > ? ORDER BY {_PRIORITY} DESC, number LIMIT {limit}"
        query = f"SELECT * FROM ({urgent}) later WHERE {_IS_FIRST}"
        rows = yield query, self.app, component, start, component, priority, self.app
        return sorted(map(_row_of, rows), key=lambda row: (-row.priority, row.number))

    def number_after(self, component: str, start: int, count: int) -> Script[int | None]:
        """Return the number of the row that follows ``count`` rows from the number ``start`` on, if there is one."""
        query = f"SELECT number {_FROM_NUMBER[self.dialect]} LIMIT 1 OFFSET {count}"
        rows = yield query, self.app, component, start, component
        return rows[0][0] if rows else None

    def messages(self, rows: Sequence[Sequence[object]]) -> Script[dict[RowId, bytes]]:
        """Return the column ``message`` of ``rows``, by number and id. Rows are looked up by number alone."""
        numbers = ",".join([str(row[0]) for row in rows])
        stored = yield f"SELECT number, id, message FROM quorate_outbox WHERE number {_IN_LIST[self.dialect]}", numbers
        return {(number, id): _as_bytes(message) for number, id, message in stored}

    def find(self, rows: Sequence[RowId]) -> Script[set[RowId]]:
        """Look up ``rows`` by number alone, and return the number and id of each row that is found."""
        has_standby = yield from self.set_transaction_options()
        numbers = ",".join([str(number) for number, _ in rows])
        stored = yield f"SELECT number, id FROM quorate_outbox WHERE number {_IN_LIST[self.dialect]}", numbers
        found = {(number, id) for number, id in stored}
        if has_standby and not found.issuperset(rows):  # the relay has confirmed each row before it started its run
            yield from self.await_standby()
        return found

    def delete(self, rows: Sequence[RowId]) -> Script[None]:
        """Delete these rows, if they still exist."""
        numbers, ids = (",".join(map(str, column)) for column in zip(*rows, strict=True))
        in_list = _IN_LIST[self.dialect]
        yield f"DELETE FROM quorate_outbox WHERE number {in_list} AND id {in_list}", numbers, ids

    def delete_baits(self) -> Script[bool]:
        """Delete the rows for ``BAIT``, and return whether there were any."""
        return bool((yield f"DELETE {_FROM_APP_ROWS} AND component = ? RETURNING 1", self.app, BAIT))

    def last_rows(self) -> Script[dict[str, int]]:
        """Return the highest number of each component that has rows."""
        numbers, query = {}, f"SELECT max(number) FROM (SELECT number {_BY_AGE[self.dialect]}) t"
        for component in (yield from self.components()):
            [(numbers[component],)] = yield query, self.app, component, component
        return {component: number for component, number in numbers.items() if number is not None}

    def count_rows(self, last_rows: Mapping[str, int]) -> Script[int]:
        """Return how many rows these components have up to their numbers."""
        total, query = 0, f"SELECT count(*) FROM (SELECT number {_BY_AGE[self.dialect]}) t WHERE number <= ?"
        for component, number in last_rows.items():
            [(count,)] = yield query, self.app, component, component, number
            total += count
        return total

    def measure(self, now: float) -> Script[dict[str, WorkCount]]:
        """Return the number of waiting rows and the age of the oldest, by component."""
        piles = {}
        for component in (yield from self.components()):
            query = f"SELECT sent_at {_BY_AGE[self.dialect]} LIMIT {COUNTED_MAX}"
            [(count, sent_at)] = yield (
                f"SELECT count(*), min(sent_at) FROM ({query}) t",
                self.app,
                component,
                component,
            )
            piles[component] = WorkCount(count, max(now - sent_at, 0.0) if count else 0.0, count == COUNTED_MAX)
        return piles


def _row_of(values: Sequence[object]) -> OutboxRow:
    row = OutboxRow._make(values)
    return row if type(row.receiver) is bytes else row._replace(receiver=_as_bytes(row.receiver))


def _as_bytes(value: object) -> bytes:
    """Convert a value to bytes. Some drivers return a memoryview, and a column of SQLite may hold any type."""
    return bytes(value) if isinstance(value, (bytes, memoryview)) else str(value).encode()
