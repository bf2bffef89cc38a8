"""Simulates the app's own SQL database: SQLite in memory, behind an async driver with delays and faults.

The transcript of a simulated test calls it "the team's database".

A transaction sees the committed data and its own writes. It keeps its writes as statements, and runs them again at its
commit. As in PostgreSQL, an outbox row gets its sequence number at the insert, so rows may commit out of number order.
A commit that has been sent reaches the server even if its sender dies. The server ends a transaction that is idle for
too long, or whose process is dead.

With the dialect "sqlite", the writing transactions of workers run one at a time. With "postgresql", they run
concurrently at the level "read committed", and lock only the rows of the table quorate_marks that they insert or
delete. A workflow step inserts a row into that table in its own transaction, as proof that the step has committed.
"""

import asyncio
import contextlib
import itertools
import json
import math
import sqlite3

from quorate.app.database import marks, rows, tables
from quorate.app.database.drivers import SqlConnection, SqlPool
from quorate.app.model.context import current

IDLE_SECONDS = 10.0
"""With the dialect "sqlite", how long a transaction may be idle and still keep the database locked.

With "postgresql", each transaction sets its own timeout.
"""
LOCK_POLL_SECONDS = 0.05
LATE_SECONDS = 3.0
"""How long after reporting an error a commit may still take effect, unless a test case sets another delay."""
FAILING_SHARE = 0.3
"""The fraction of requests that fail until the simulated time reaches ``AppDatabase.flaky_until``."""
COMMIT_FATES = {
    "unanswered": "takes effect, but its answer is lost",
    "lost": "is lost with its connection",
    "conflict": "fails to serialize",
}
"""The ways in which an SQL commit can go wrong, with their descriptions for the transcript."""
_INSERT = "INSERT INTO quorate_outbox ("
_DATABASE_LOCK = "the whole database"


class SqlError(ConnectionError):
    def __init__(self, text, sqlstate=""):
        super().__init__(text)
        self.sqlstate = sqlstate


class AppDatabase:
    """The SQL server. With ``reuses_numbers``, it reuses the numbers of deleted outbox rows, as after a restore."""

    def __init__(self, world, latency, *, reuses_numbers=False, dialect="sqlite"):
        self.world, self.latency, self.dialect = world, latency, dialect
        self.down_until = self.flaky_until = self.deletions_refused_until = 0.0
        self.rng = world.rng("the team's database")
        self.sqlite = sqlite3.connect(":memory:", isolation_level=None)
        self.locks = {}
        """For each lock, the transaction that took it last.

        A lock's name is the step id of a row in quorate_marks, or ``_DATABASE_LOCK``.
        """
        self.fates = {}
        """For each process, the fault for its next commit of a step: a key of ``COMMIT_FATES``, and a delay."""
        self.failures = []
        """The times at which requests have failed."""
        self.running = None
        """The transaction whose statement SQLite is executing."""
        self.ids = itertools.count(1)
        self._reuses_numbers = reuses_numbers
        self._last_number = 0
        self._transaction_by_number = {}
        """For each number of an outbox row, the transaction that inserted the row."""
        for statement in (*tables.statements("sqlite"), "CREATE TABLE bookings (token text)"):
            self.sqlite.execute(statement)
        self.sqlite.create_function("txid_current", 0, lambda: self.running.id)
        self.sqlite.create_function("current_setting", 1, lambda name: self.running.settings.get(name, "0"))
        self.sqlite.create_function("set_config", 3, lambda name, value, _: self.running.settings.update({name: value}))

    def rows(self, query, *parameters):
        """Run a query on the committed data, without delays or faults, and return its rows."""
        return self.sqlite.execute(query, parameters).fetchall()

    def next_outbox_number(self, transaction):
        if self._reuses_numbers:
            committed_numbers = [number for (number,) in self.rows("SELECT number FROM quorate_outbox")]
            uncommitted_numbers = [
                number
                for number, transaction in self._transaction_by_number.items()
                if transaction.committed_at == math.inf
            ]
            self._last_number = max([0, *committed_numbers, *uncommitted_numbers])
        self._last_number += 1
        self._transaction_by_number[self._last_number] = transaction
        return self._last_number

    def is_failing(self):
        now = self.world.now
        return now < self.down_until or (now < self.flaky_until and self.rng.random() < FAILING_SHARE)


class Transaction(SqlConnection):
    """One transaction. ``committed_at`` is when it really committed, even if its process got an error."""

    is_async = True

    def __init__(self, database, process):
        super().__init__(self)
        self.id, self.settings = next(database.ids), {"synchronous_standby_names": ""}
        self.began, self.committed_at = database.world.now, math.inf
        self.left_at = math.inf
        """When the process left the ``Pool.transaction()`` block of this transaction."""
        self.has_failed = self.has_conflict = False
        self.run_name = ""
        """The name of the run, such as ``A/r1``, whose step uses this transaction. Empty until the step's code begins.
        """
        self._database, self._process, self._world = database, process, database.world
        self._writes, self._used_at, self._is_open = [], self._world.now, True

    @property
    def dialect(self):
        return self._database.dialect

    def _timeout_seconds(self, setting):
        return int(self.settings.get(setting, "0").replace("s", "000")) / 1000 or math.inf

    @property
    def _is_alive(self):
        if self.dialect == "postgresql" and self._world.now > self._used_at + self._timeout_seconds(
            "idle_in_transaction_session_timeout"
        ):
            self.end()
        return self._is_open

    def _failure(self, text, sqlstate=""):
        """Record that this transaction has failed, and return the error to raise."""
        self.has_failed, self.has_conflict = True, bool(sqlstate)
        self._database.failures.append(self._world.now)
        return SqlError(text, sqlstate)

    async def _network_delay(self):
        await asyncio.sleep(self._process.latency(self._database.latency))

    async def _reach_server(self):
        await self._network_delay()
        if not self._is_alive or self._database.is_failing():
            self.end()
            raise self._failure("the connection to the database is lost")
        self._used_at = self._world.now

    async def lock_database(self):
        await self._reach_server()
        await self._lock(_DATABASE_LOCK)

    async def _lock(self, name):
        locks, until = self._database.locks, self._world.now + self._timeout_seconds("lock_timeout")
        while (holder := locks.get(name, self)) is not self and holder._is_alive:
            if holder._process.is_dead or (name == _DATABASE_LOCK and self._world.now > holder._used_at + IDLE_SECONDS):
                holder.end()
            elif self._world.now >= until:
                raise SqlError("canceling statement due to lock timeout", "55P03")
            else:
                await asyncio.sleep(LOCK_POLL_SECONDS)
                self._used_at = self._world.now
        if not self._is_open:
            raise self._failure("the connection to the database is lost")
        locks[name] = self

    async def execute(self, text, *parameters):
        await self._reach_server()
        if text.startswith("DELETE FROM quorate_outbox") and self._world.now < self._database.deletions_refused_until:
            raise self._failure("the rows cannot be deleted")
        inserts_mark = text.startswith("INSERT INTO quorate_marks") and "DO NOTHING" in text and "'id'" not in text
        for sql_by_dialect in (rows._IN_LIST, marks._IS_STEP_IN_LIST):
            text = text.replace(sql_by_dialect["postgresql"], sql_by_dialect["sqlite"])
        if text.startswith(("SAVEPOINT", "RELEASE")) or "pg_roles" in text:
            text = "SELECT 1 WHERE 0"
        elif "pg_postmaster_start_time" in text:
            text = "SELECT 'the only place'"
        elif text.startswith(_INSERT):
            text = text.replace("(", "(number, ", 1).replace("VALUES (", "VALUES (?, ")
            parameters = self._database.next_outbox_number(self), *parameters
        elif inserts_mark:
            await self._lock(parameters[1])
        elif text.startswith("DELETE FROM quorate_marks"):
            parameters = parameters[0], json.dumps(await self._lock_visible_marks(json.loads(parameters[1])))
        result = self._run([*self._writes, (text, parameters)], "ROLLBACK")
        # An insert that ON CONFLICT DO NOTHING has skipped holds no lock.
        if inserts_mark and "RETURNING" in text and not result:
            del self._database.locks[parameters[1]]
        elif text.startswith(("INSERT", "UPDATE", "DELETE")):
            self._writes.append((text, parameters))
        if inserts_mark:
            self._world.on_cue("marked", f"{parameters[2]}/{parameters[3].decode()}", self._process)
        await self._network_delay()
        return result

    async def _lock_visible_marks(self, step_ids):
        """Lock the rows of quorate_marks for ``step_ids`` that this transaction can see, and return their step ids.

        Rows that other transactions have inserted but not yet committed are skipped.
        """
        visible_rows = self._run([*self._writes, ("SELECT step FROM quorate_marks", ())], "ROLLBACK")
        visible_ids = sorted(step_id for step_id in step_ids if (step_id,) in visible_rows)
        for step_id in visible_ids:
            await self._lock(step_id)
        return visible_ids

    def _run(self, statements, ending):
        """Run ``statements`` in SQLite, then "COMMIT" or "ROLLBACK" (``ending``). Return the last statement's rows."""
        sqlite, self._database.running = self._database.sqlite, self
        sqlite.execute("BEGIN")
        try:
            return [[], *(sqlite.execute(*statement).fetchall() for statement in statements)][-1]
        finally:
            sqlite.execute(ending)

    async def commit(self):
        answer = asyncio.get_running_loop().create_future()
        if self.run_name:
            self._world.on_cue("sql commit", self.run_name, self._process)
        self._world.after(self._process.latency(self._database.latency), self._receive_commit, answer)
        if error := await answer:
            raise error

    def _receive_commit(self, answer):
        database, error = self._database, None
        fate, seconds = database.fates.pop(self._process, ("", 0.0)) if self.run_name else ("", 0.0)
        if not self._is_alive or database.is_failing():
            fate = "lost"
        elif not fate and self._writes and database.is_failing():
            fate, seconds = "unanswered", database.rng.choice([0.0, 0.0, 0.1, LATE_SECONDS])
        if fate:
            error = self._failure("the commit has failed, or its answer is lost", "40001" * (fate == "conflict"))
        if fate and self._writes:
            self._world.note(f"has a commit in the team's database that {COMMIT_FATES[fate]}", self._process)
        self._used_at = self._world.now + seconds
        self._world.after(seconds, self.end if fate in ("lost", "conflict") else self._apply)
        self._world.after(self._process.latency(database.latency), lambda: answer.done() or answer.set_result(error))

    def _apply(self):
        if self._is_open:
            self._run(self._writes, "COMMIT")
            self.committed_at = self._world.now
            self.end()
            if self.run_name:
                self._world.note(f"commits the SQL of a step of {self.run_name}", self._process)
                self._world.on_cue("sql committed", self.run_name, self._process)

    def end(self):
        self._is_open = False


class Pool(SqlPool):
    """One worker's connection pool for the app's own database."""

    is_async = True

    def __init__(self, database, process):
        super().__init__(database)
        self.dialect = "sqlite" if database is None else database.dialect
        self._process = process

    @contextlib.asynccontextmanager
    async def transaction(self, isolation=None, *, writes=True):
        transaction = Transaction(self.raw, self._process)
        if step := getattr(current.get(), "transaction", None):
            self.raw.world.on_cue("sql begin", f"{step.mark.workflow}/{step.mark.run.decode()}", self._process)
        try:
            if writes and self.dialect == "sqlite":
                await transaction.lock_database()
            yield transaction
        except BaseException:
            transaction.end()
            raise
        else:
            await transaction.commit()
        finally:
            transaction.left_at = self.raw.world.now

    def reading(self):
        return contextlib.nullcontext(Transaction(self.raw, self._process))
