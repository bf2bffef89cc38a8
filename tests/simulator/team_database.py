"""The team's own database: SQLite in memory, behind an async driver whose requests take simulated time and can fail.

A transaction sees what is committed, and its own writes. It keeps those as statements, and runs them again at its
commit. As in PostgreSQL, a row of the outbox gets its number at the insert, so numbers are not in the order of commits.
The transactions in which workers write take turns, as in SQLite, and the server ends one that is idle for too long.
"""

import asyncio
import contextlib
import math
import sqlite3

from quorate.app.database import tables
from quorate.app.database.drivers import SqlConnection, SqlPool

IDLE_SECONDS = 10.0
LOCK_SECONDS = 0.05
LATE_SECONDS = 3.0
"""The longest time after its error at which a commit still takes effect."""
FAILING_SHARE = 0.3
_INSERT = "INSERT INTO quorate_outbox ("


class TeamDatabase:
    """With ``reuses_numbers``, a row gets the lowest number above those that exist, as it may after a restore."""

    def __init__(self, world, latency, *, reuses_numbers=False):
        self.world, self.latency = world, latency
        self.down_until = self.flaky_until = 0.0
        self.dice = world.dice("the team's database")
        self.sqlite = sqlite3.connect(":memory:", isolation_level=None)
        self.writer = None
        """The transaction of a worker that may write."""
        self._reuses_numbers = reuses_numbers
        self._last_number = 0
        self._numbered = {}
        """The transaction that has drawn each number."""
        for statement in tables.statements("sqlite"):
            self.sqlite.execute(statement)

    def rows(self, query):
        """Return committed rows, for a judge."""
        return self.sqlite.execute(query).fetchall()

    def draw_number(self, transaction):
        if self._reuses_numbers:
            stored = [number for (number,) in self.rows("SELECT number FROM quorate_outbox")]
            pending = [number for number, one in self._numbered.items() if one.committed_at == math.inf]
            self._last_number = max([0, *stored, *pending])
        self._last_number += 1
        self._numbered[self._last_number] = transaction
        return self._last_number

    def is_failing(self):
        now = self.world.now
        return now < self.down_until or (now < self.flaky_until and self.dice.random() < FAILING_SHARE)


class Transaction(SqlConnection):
    """``committed_at`` says what has really happened, whatever its process has been told."""

    is_async, dialect = True, "sqlite"

    def __init__(self, database, process):
        super().__init__(self)
        self.committed_at = math.inf
        self._database, self._process, self._world = database, process, database.world
        self._writes, self._used_at, self._is_open = [], self._world.now, True

    async def _travel(self):
        await asyncio.sleep(self._process.latency(self._database.latency))

    async def _arrive(self):
        await self._travel()
        if not self._is_open or self._database.is_failing():
            self.end()
            raise ConnectionError("the connection to the database is lost")
        self._used_at = self._world.now

    async def lock(self):
        database = self._database
        await self._arrive()
        while (holder := database.writer) is not None:
            if holder._process.is_dead or self._world.now > holder._used_at + IDLE_SECONDS:
                holder.end()
            else:
                await asyncio.sleep(LOCK_SECONDS)
        database.writer, self._used_at = self, self._world.now

    async def execute(self, text, *parameters):
        await self._arrive()
        if text.startswith(_INSERT):
            text = text.replace("(", "(number, ", 1).replace("VALUES (", "VALUES (?, ")
            parameters = self._database.draw_number(self), *parameters
        rows = self._run([*self._writes, (text, parameters)], "ROLLBACK")
        if text.startswith(("INSERT", "UPDATE", "DELETE")):
            self._writes.append((text, parameters))
        await self._travel()
        return rows

    def _run(self, statements, ending):
        sqlite = self._database.sqlite
        sqlite.execute("BEGIN")
        try:
            return [[], *(sqlite.execute(*statement).fetchall() for statement in statements)][-1]
        finally:
            sqlite.execute(ending)

    async def commit(self):
        await self._arrive()
        if not (self._writes and self._database.is_failing()):
            self._apply()
            return await self._travel()
        self._world.note("loses the answer to a commit of the team's database")
        self._world.after(self._database.dice.choice([0.0, 0.0, 0.1, LATE_SECONDS]), self._apply)
        raise ConnectionError("the connection to the database is lost, and the commit may have happened")

    def _apply(self):
        if self._is_open:
            self._run(self._writes, "COMMIT")
            self.committed_at = self._world.now
            self.end()

    def end(self):
        self._is_open = False
        if self._database.writer is self:
            self._database.writer = None


class Pool(SqlPool):
    """The resource of one worker."""

    is_async, dialect = True, "sqlite"

    def __init__(self, database, process):
        super().__init__(database)
        self._process = process

    @contextlib.asynccontextmanager
    async def transaction(self, isolation=None, *, writes=True):
        transaction = Transaction(self.raw, self._process)
        try:
            if writes:
                await transaction.lock()
            yield transaction
        except BaseException:
            transaction.end()
            raise
        await transaction.commit()

    def reading(self):
        return contextlib.nullcontext(Transaction(self.raw, self._process))
