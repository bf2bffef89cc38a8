"""Keeps the SQL of a step from committing twice, with a row in ``quorate_marks``: the step's *mark*.

The step's transaction inserts the mark before the step's code runs, and stores the step's result in the mark
afterward. The worker deletes the mark once the step's outcome is in the run's journal.
:meth:`DatabaseMarks.sweep` deletes the marks that are left over after a crash, a ``resume()`` or the erasure of a run.
``workflows/attempts/transaction.py`` explains why this works.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Sequence
from typing import Any, Final, NamedTuple, final

from quorate.app.common.entropy import random_fraction
from quorate.app.database.breaker import Breaker
from quorate.app.database.drivers import Dialect, Script, SqlPool, TransactionEnded
from quorate.app.database.errors import (
    CONFLICTS,
    LOCK_TIMEOUT,
    NO_SAVEPOINT,
    NO_TRANSACTION,
    is_caused_by_conflict,
    may_be_disconnect,
    sqlstate,
)
from quorate.app.database.parameters import OpaqueBytes
from quorate.app.database.standby import Unconfirmed
from quorate.app.database.tables import explaining_missing_tables
from quorate.app.model.context import current
from quorate.app.model.functions import call_function, resolve
from quorate.app.model.retry import GiveUp, RetryAfter, backoff
from quorate.app.model.threads import current_place
from quorate.app.stats.problems import first_line
from quorate.app.workflows.attempts.transaction import Obstacle, StepMark, StepMistake, StepTransaction
from quorate.errors import ConfigError, QuorateError
from quorate.postgres.sql import COMMIT_OPTIONS

__all__ = ["DatabaseMarks"]


LOCK_WAIT_MS: Final = 200
"""How long an insert into ``quorate_marks`` waits for another attempt's open transaction before it fails."""
INTERNAL_TIMEOUT_SECONDS: Final = 30.0
"""The time limit of a transaction that runs no user code. It also limits how long a step's thread waits for the
event loop to write to the run's journal or output."""
CUT_SECONDS = 3.0
"""How long after a step's time limit its connection is cut, if the transaction has not ended by then."""
WARN_SECONDS = 30.0
"""A warning is logged if a step's transaction keeps failing with one of ``CONFLICTS`` for this long."""
REMOVAL_DELAY_SECONDS: Final = 0.05
"""How long unneeded rows of ``quorate_marks`` are collected, so that one statement deletes them all."""
BATCH_MAX: Final = 1000
"""How many rows of ``quorate_marks`` :meth:`DatabaseMarks.sweep` reads at a time."""
STALE_CONNECTIONS_MAX: Final = 32
"""How often an attempt asks the pool for another connection after getting one that the server has closed. If the pool
has a maximum size, that size is the limit instead."""

_INSERT: Final = (
    "INSERT INTO quorate_marks (app, step, workflow, run, entry) VALUES (?, ?, ?, ?, ?) ON CONFLICT DO NOTHING"
)
_UPDATE: Final = "UPDATE quorate_marks SET result = ? WHERE app = ? AND step = ?"
# An UPDATE would search for the row. At the level "serializable", that search locks an index page or the whole table,
# and so conflicts with the marks of all other steps. The check for a duplicate key takes no such lock.
_UPDATE_IN_TRANSACTION: Final = _INSERT.replace(
    "DO NOTHING", "(app, step) DO UPDATE SET result = ? WHERE txid_current() = ? RETURNING txid_current()"
)
_SELECT_PAGE: Final = (
    "SELECT step, workflow, run, entry FROM quorate_marks WHERE app = ? AND step > ? ORDER BY step LIMIT ?"
)
_SET_TIMEOUTS: Final = f"""SELECT current_setting('lock_timeout'), set_config('lock_timeout', '{LOCK_WAIT_MS}', true),
    set_config('statement_timeout', ?, true), set_config('idle_in_transaction_session_timeout', ?, true),
    {COMMIT_OPTIONS}"""
# The SQL condition that `step` is among the step ids in the parameter, which is a JSON array.
_IS_STEP_IN_LIST: Final[dict[Dialect, str]] = {
    "postgresql": "step = ANY(ARRAY(SELECT json_array_elements_text(CAST(CAST(? AS text) AS json))))",
    "sqlite": "step IN (SELECT value FROM json_each(?))",
}

_log = logging.getLogger("quorate.app")


class _Claim(NamedTuple):
    """The outcome of inserting a step's row into ``quorate_marks``.

    If the row is new, ``transaction`` is PostgreSQL's id of the inserting transaction. If an earlier attempt has
    committed the row, ``result`` is the step's result.
    """

    transaction: int = 0
    result: bytes | None = None


@contextlib.contextmanager
def _noting_end(transaction: StepTransaction) -> Iterator[None]:
    """Note that the step's code has ended its transaction, if a statement in the block misses its savepoint."""
    try:
        yield
    except Exception as error:
        transaction.was_ended_by_code |= sqlstate(error) == NO_SAVEPOINT
        raise


def _is_deliberate(error: BaseException) -> bool:
    """Return whether the step has raised an error on purpose: GiveUp, RetryAfter or an ``@app.error``."""
    context: Any = current.get()
    return isinstance(error, (GiveUp, RetryAfter)) or context.runtime.extensions.exceptions.is_declared(error)


@final
class DatabaseMarks:
    """Runs one worker's steps in transactions of one database, and manages their rows in ``quorate_marks`` (marks).

    ``run_script`` runs a script in a transaction of the pool, with a time limit. ``start`` starts an asyncio task in
    the worker's background.
    """

    def __init__(
        self, app: str, database: str, pool: SqlPool, run_script: Callable[..., Awaitable[Any]],
        start: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
    ) -> None:  # fmt: skip
        self._app = app
        self._database = database
        self._pool = pool
        self._run_script = run_script
        self._start_task = start
        self._write_lock: Any = asyncio.Lock() if pool.dialect == "sqlite" else contextlib.nullcontext()
        """Queues this worker's writes to SQLite, which allows one writer at a time and would make the others poll."""
        self._pool_limit: Any = self._write_lock
        """Limits the steps' transactions, so that one connection of the pool stays free for the outbox relay.

        If steps waited in the pool's own queue instead, the relay would have to wait behind them for a connection.
        """
        if pool.dialect == "postgresql" and pool.size is not None:
            self._pool_limit = asyncio.Semaphore(max(pool.size - 1, 1))
        self._step_ids_to_remove: list[str] = []
        self._removal_task: asyncio.Task[None] | None = None

    def check_step(self, shown: str, is_async: bool) -> None:
        """Raise ConfigError if the step named ``shown`` is async and the database's driver is not, or the reverse."""
        if is_async != self._pool.is_async:
            kind, other = ("sync", "a plain `def`") if is_async else ("async", "`async def`")
            raise ConfigError(
                f"{shown} cannot use the {kind} driver of the database {self._database}: make it {other}, or provide "
                "a pool of the other kind"
            )

    # Running an attempt of a step

    async def run(self, transaction: StepTransaction, code: Callable[[Any], Any]) -> bytes:
        """Run a step's code in a transaction, and return its encoded result; see :class:`Marks`.

        Conflicts are retried until the step's time limit cancels this call.
        """
        conflicts, warn_at = 0, math.inf
        while True:
            try:
                return await self._run_on_live_connection(transaction, code)
            except Unconfirmed:  # the next attempt finds the mark and waits again, unless a failover has lost it
                raise Obstacle(f"the synchronous standby of {self._database} does not confirm commits") from None
            except Exception as error:
                if not is_caused_by_conflict(error, _is_deliberate):
                    raise
                now = asyncio.get_running_loop().time()
                if not conflicts:
                    warn_at = now + WARN_SECONDS
                elif now >= warn_at:
                    warn_at = math.inf
                    _log.warning(
                        "a step of %s keeps meeting conflicts in %s (%s), and is retried until its timeout: check that "
                        "it writes only on the connection that it is given, and that no other writer takes long",
                        transaction.mark.workflow, self._database, first_line(f"{type(error).__name__}: {error}"),
                    )  # fmt: skip
            conflicts += 1
            await asyncio.sleep(backoff(conflicts, 0.005, 0.5) * (0.5 + random_fraction()))

    async def _run_on_live_connection(self, transaction: StepTransaction, code: Callable[[Any], Any]) -> bytes:
        """Run one transaction. Skip the connections that the server has closed while they were idle in the pool."""
        has_begun, skipped = False, 0

        def begin_code(connection: Any) -> Any:
            nonlocal has_begun
            has_begun = True
            return code(connection)

        while True:
            breaker = Breaker(transaction.seconds + CUT_SECONDS, is_canceled_first=self._pool.is_async)
            try:
                return await self._run_once(transaction, begin_code, breaker)
            except Exception as error:
                was_stale = breaker.has_borrowed and not (has_begun or breaker.has_cut) and may_be_disconnect(error)
                if (
                    not was_stale
                    or self._pool.dialect == "sqlite"
                    or skipped == (self._pool.size or STALE_CONNECTIONS_MAX)
                ):
                    raise
            skipped += 1

    async def _run_once(self, transaction: StepTransaction, code: Callable[[Any], Any], breaker: Breaker) -> bytes:
        try:
            with breaker:
                if self._pool.is_async:
                    async with self._pool_limit:
                        return await self._run_async(transaction, code)
                async with self._hold_pool_limit_for_thread():
                    loop = asyncio.get_running_loop()
                    return bytes(await call_function(self._run_sync, transaction, code, loop))
        except (Exception, asyncio.CancelledError) as error:
            if not (transaction.was_ended_by_code or isinstance(error, TransactionEnded)):
                raise
            await self._store_mark_without_result(transaction.mark)
            raise self._transaction_ended_error() from error

    async def _store_mark_without_result(self, mark: StepMark) -> None:
        """Keep all later attempts from running the step's code. A rollback by that code has removed its mark."""

        def insert() -> Script[None]:
            yield from self._set_internal_timeouts()
            yield _INSERT, self._app, *mark

        try:
            await self._write(insert())
        except Exception as error:
            _log.warning(
                "a step of %s has ended its transaction by itself, and may be repeated, because that cannot be "
                "recorded in %s: %r", mark.workflow, self._database, error,
            )  # fmt: skip

    @contextlib.asynccontextmanager
    async def _hold_pool_limit_for_thread(self) -> AsyncIterator[None]:
        """Hold ``_pool_limit`` for a step that runs in a thread.

        The step already counts against the worker's limit on threads. While the step waits for ``_pool_limit``, it
        lends its thread slot to another function, because the steps holding ``_pool_limit`` may need a slot to finish.
        """
        context: Any = current.get()
        threads, thread_slot = context.runtime.threads, current_place.get()
        scheduled_loan = asyncio.get_running_loop().call_soon(threads.lend, thread_slot)
        async with self._pool_limit:
            scheduled_loan.cancel()
            threads.take_back(thread_slot)
            yield

    async def _run_async(self, transaction: StepTransaction, code: Callable[[Any], Any]) -> bytes:
        async with self._pool.transaction(transaction.isolation) as connection:
            with self._explaining_errors():
                claim: _Claim = await connection.run(self._claim(transaction.mark, transaction.seconds))
            if claim.result is not None:
                return claim.result
            await transaction.confirm()
            try:
                async with connection.lend() as lent:
                    value = await resolve(code(lent))
                    if transaction.emitter is not None:
                        await transaction.emitter.flush()
                    result = transaction.encode(value)
            except (Exception, asyncio.CancelledError) as error:
                with contextlib.suppress(Exception), _noting_end(transaction):  # see _check_transaction()
                    await connection.run(self._check_transaction(transaction, claim, error))
                raise
            with self._explaining_errors(), _noting_end(transaction):
                await connection.run(self._store_result(transaction, claim, result))
            return result
        raise self._transaction_ended_error()  # reached if the code raised psycopg.Rollback, which psycopg swallows

    def _run_sync(
        self, transaction: StepTransaction, code: Callable[[Any], Any], loop: asyncio.AbstractEventLoop
    ) -> bytes:
        with self._pool.closing_stale_connections(), self._pool.transaction(transaction.isolation) as connection:
            with self._explaining_errors():
                claim: _Claim = connection.run_sync(self._claim(transaction.mark, transaction.seconds))
            if claim.result is not None:
                return claim.result
            asyncio.run_coroutine_threadsafe(transaction.confirm(), loop).result(INTERNAL_TIMEOUT_SECONDS)
            try:
                with connection.lend() as lent:
                    value = code(lent)
                    if (emitter := transaction.emitter) is not None:
                        asyncio.run_coroutine_threadsafe(emitter.flush(), loop).result(INTERNAL_TIMEOUT_SECONDS)
                    result = transaction.encode(value)
            except BaseException as error:
                with contextlib.suppress(Exception), _noting_end(transaction):
                    connection.run_sync(self._check_transaction(transaction, claim, error))
                raise
            with self._explaining_errors(), _noting_end(transaction):
                connection.run_sync(self._store_result(transaction, claim, result))
            return result
        raise self._transaction_ended_error()

    def _claim(self, mark: StepMark, seconds: float) -> Script[_Claim]:
        """Insert the step's row into ``quorate_marks``, or return the stored result if the row exists.

        If another open transaction has inserted the same row, the insert waits for that transaction to end.
        """
        if self._pool.dialect == "postgresql":
            limit_ms = "0" if math.isinf(seconds) else str(min(math.ceil(seconds * 1000) or 1, 2**31 - 1))
            [(old_lock_timeout, *_)] = yield _SET_TIMEOUTS, limit_ms, limit_ms
            text = f"{_INSERT} RETURNING txid_current(), set_config('lock_timeout', ?, true)"
            if rows := (yield text, self._app, *mark, old_lock_timeout):
                return _Claim(rows[0][0])
        rows = yield "SELECT result FROM quorate_marks WHERE app = ? AND step = ?", self._app, mark.step
        if rows and rows[0][0] is None:
            raise self._transaction_ended_error()
        if rows:
            if self._pool.dialect == "postgresql":
                # The row is also visible if its commit's wait for a synchronous standby was cut short. This transaction
                # waits for the standby only if it writes.
                yield "UPDATE quorate_marks SET entry = entry WHERE app = ? AND step = ?", self._app, mark.step
            return _Claim(result=bytes(rows[0][0]))
        if self._pool.dialect == "postgresql":  # the insert met a row, which has been deleted since
            raise Obstacle("another attempt has given the step its outcome")
        yield _INSERT, self._app, *mark
        yield ("SAVEPOINT quorate_step",)  # releasing it fails if the step's code has ended the transaction
        return _Claim()

    def _store_result(self, transaction: StepTransaction, claim: _Claim, result: bytes) -> Script[None]:
        """Store the result in the step's row. Raises if the step's code has committed or rolled back."""
        if self._pool.dialect == "sqlite":
            yield ("RELEASE quorate_step",)
            yield _UPDATE, OpaqueBytes(result), self._app, transaction.mark.step
            return
        rows = yield _UPDATE_IN_TRANSACTION, self._app, *transaction.mark, OpaqueBytes(result), claim.transaction
        if not rows or rows[0][0] != claim.transaction:
            transaction.was_ended_by_code = True
            raise self._transaction_ended_error()

    def _check_transaction(self, transaction: StepTransaction, claim: _Claim, error: BaseException) -> Script[None]:
        """Find out whether the code that has raised ``error`` has ended its transaction before.

        A failed statement or a lost connection makes this check fail too. The transaction then just rolls back.
        """
        if sqlstate(error) in (NO_SAVEPOINT, NO_TRANSACTION):  # an SQLAlchemy session finds its savepoint gone
            transaction.was_ended_by_code = True
        elif sqlstate(error) in CONFLICTS:
            return  # the database may have rolled back by itself
        elif self._pool.dialect == "sqlite":
            yield ("RELEASE quorate_step",)
        else:
            transaction.was_ended_by_code = (yield ("SELECT txid_current()",))[0][0] != claim.transaction

    def _transaction_ended_error(self) -> StepMistake:
        return StepMistake(
            f"the step has ended its transaction in {self._database} by itself, so a part of its SQL may have "
            "happened: remove its commit or rollback, check the data, and resume the run with from_step="
        )

    @contextlib.contextmanager
    def _explaining_errors(self) -> Iterator[None]:
        """Translate the errors of Quorate's own statements. The step's code must not run inside this block."""
        try:
            with explaining_missing_tables(self._database):
                yield
        except Exception as error:
            if sqlstate(error) == LOCK_TIMEOUT:
                raise Obstacle(f"another attempt has an open transaction in {self._database}") from None
            raise

    # Checking whether a step has committed, before it is canceled or fails for good

    async def find_result(self, mark: StepMark) -> bytes | None:
        """Return the result that a step has committed, or None if it has not committed; see :class:`Marks`."""

        def read_result() -> Script[bytes | None]:
            claim = yield from self._claim(mark, INTERNAL_TIMEOUT_SECONDS)
            if claim.result is None:
                yield from self._delete([mark.step])
            return claim.result

        try:
            with self._explaining_errors():
                return await self._write(read_result())
        except Obstacle, StepMistake:
            raise
        except Exception as error:
            raise Obstacle(
                f"cannot ask {self._database} whether the step has committed: {type(error).__name__}: {error}"
            ) from None

    async def _write[T](self, script: Script[T]) -> T:
        async with self._write_lock:
            result: T = await self._run_script(script, self._pool.transaction("read committed"))
            return result

    # Deleting rows of quorate_marks

    def _set_internal_timeouts(self) -> Script[None]:
        """Let the server end this transaction if the connection is lost. Its locks would hold up later ones."""
        if self._pool.dialect == "postgresql":
            yield _SET_TIMEOUTS, *2 * [str(round(INTERNAL_TIMEOUT_SECONDS * 1000))]

    def _delete(self, step_ids: Sequence[str]) -> Script[None]:
        yield from self._set_internal_timeouts()
        text = f"DELETE FROM quorate_marks WHERE app = ? AND {_IS_STEP_IN_LIST[self._pool.dialect]}"
        yield text, self._app, json.dumps(step_ids)

    def remove(self, step_id: str) -> None:
        """Delete a step's row from ``quorate_marks`` soon. If that fails, :meth:`sweep` deletes the row later."""
        self._step_ids_to_remove.append(step_id)
        if self._removal_task is None or self._removal_task.done():
            self._removal_task = self._start_task(self._remove_all())

    async def finish(self, seconds: float) -> None:
        """Wait up to ``seconds`` for pending removals. Called when the worker stops."""
        if self._removal_task is not None:
            await asyncio.wait([self._removal_task], timeout=seconds)

    async def _remove_all(self) -> None:
        while self._step_ids_to_remove:
            await asyncio.sleep(REMOVAL_DELAY_SECONDS)
            step_ids, self._step_ids_to_remove = self._step_ids_to_remove, []
            try:
                await self._write(self._delete(step_ids))
            except Exception as error:
                _log.info(
                    "%d marks stay in the database %s until the next sweep: %r", len(step_ids), self._database, error
                )

    async def sweep(self, is_needed: Callable[[StepMark], Awaitable[bool]], previous_step_ids: set[str]) -> set[str]:
        """Delete the rows of ``quorate_marks`` that their runs no longer need, and return the step ids of the rest.

        ``previous_step_ids`` is the result of the previous sweep. ``is_needed`` is called only for those rows, because
        most newer rows are about to be deleted by the workers that inserted them.
        """

        def read(after: str) -> Script[list[StepMark]]:
            rows = yield _SELECT_PAGE, self._app, after, BATCH_MAX
            return [StepMark(step, workflow, bytes(run), entry) for step, workflow, run, entry in rows]

        remaining: set[str] = set()
        unreachable_workflows: set[str] = set()
        after = ""
        while marks := await self._run_script(read(after)):
            after, unneeded = marks[-1].step, []
            for mark in marks:
                try:
                    if (
                        mark.step in previous_step_ids
                        and mark.workflow not in unreachable_workflows
                        and not await is_needed(mark)
                    ):
                        unneeded.append(mark.step)
                        continue
                except QuorateError:  # the workflow has no worker, so each further call would time out too
                    unreachable_workflows.add(mark.workflow)
                remaining.add(mark.step)
            if unneeded:
                await self._write(self._delete(unneeded))
        return remaining
