"""One interface to the connections and pools of asyncpg, psycopg 3, SQLAlchemy 2 and Django.

A driver is recognized by the names of its classes, so Quorate never imports a driver that the program does not use.
Statements have ``?`` as their placeholder. No statement depends on session state, so all of them work through PgBouncer
in transaction mode.

A sequence of statements is written as a *script*: a generator that yields each statement with its parameters, and
receives the resulting rows. Sync and async connections can both run a script, so no SQL logic is written twice.
"""

from __future__ import annotations

import abc
import asyncio
import contextlib
import contextvars
import functools
import itertools
import re
from collections.abc import AsyncIterator, Callable, Generator, Iterator, Mapping, Sequence
from concurrent.futures import Executor
from typing import Any, ClassVar, Final, Literal, TypeAlias, TypeVar, cast

from quorate.app.database.breaker import watch
from quorate.app.database.standby import confirming
from quorate.errors import ConfigError, InvalidArgument

__all__ = [
    "ISOLATION_LEVELS", "Dialect", "Script", "SqlConnection", "SqlPool", "TransactionEnded", "check_dialect",
    "connection_of", "pool_of",
]  # fmt: skip

T = TypeVar("T")
Dialect: TypeAlias = Literal["postgresql", "sqlite"]
Rows: TypeAlias = Sequence[Sequence[Any]]
Script: TypeAlias = Generator[tuple[Any, ...], Rows, T]
"""A generator that yields SQL statements as ``(text, *parameters)``, and receives the result rows of each.

If a statement fails, the error is raised to the code that runs the generator, not inside the generator.
"""

ISOLATION_LEVELS: Final = ("read committed", "repeatable read", "serializable")
SUPPORTED_DRIVERS: Final = "asyncpg or psycopg 3 on PostgreSQL, or SQLAlchemy 2 or Django on PostgreSQL or SQLite"


class TransactionEnded(Exception):
    """Raised instead of running a statement of SQLAlchemy, if a step has committed or rolled back its connection."""


@functools.lru_cache(maxsize=256)
def _with_placeholders(text: str, paramstyle: str) -> str:
    """Replace each ``?`` in a statement with the placeholder of a driver's ``paramstyle``.

    >>> _with_placeholders("SELECT ? % ?", "numeric_dollar"), _with_placeholders("SELECT ? % ?", "format")
    ('SELECT $1 % $2', 'SELECT %s %% %s')
    """
    if paramstyle == "numeric_dollar":
        numbers = itertools.count(1)
        return re.sub(r"\?", lambda _: f"${next(numbers)}", text)
    return text if paramstyle == "qmark" else text.replace("%", "%%").replace("?", "%s")


def check_dialect(name: str) -> Dialect:
    """Return the name of a supported kind of database. Raises InvalidArgument for any other."""
    if name not in ("postgresql", "sqlite"):
        raise InvalidArgument(f"unsupported database {name!r}: use {SUPPORTED_DRIVERS}")
    return cast(Dialect, name)


# Connections


class SqlConnection(abc.ABC):
    """Runs Quorate's statements on ``raw``, which is a connection or a session of a driver."""

    is_async: ClassVar[bool] = False

    def __init__(self, raw: Any) -> None:
        self.raw = raw

    @property
    def dialect(self) -> Dialect:
        """The kind of the database. Raises InvalidArgument for an unsupported one."""
        return "postgresql"

    @property
    def is_closed(self) -> bool:
        """Whether the connection has been closed, or returned to its pool."""
        return bool(getattr(self.raw, "closed", False))

    @abc.abstractmethod
    def execute(self, text: str, *parameters: Any) -> Any:
        """Run a statement, and return its rows. On an async connection, return an awaitable of the rows."""

    def lend(self) -> Any:
        """Return a context manager, async or not, that yields the connection or the session for a step's code."""
        return contextlib.nullcontext(self.raw)

    def confirming_autocommit(self) -> contextlib.AbstractContextManager[None]:
        """Return a context manager that raises Unconfirmed if a statement commits by itself, without the standby."""
        return contextlib.nullcontext()

    async def run[T](self, script: Script[T]) -> T:
        """Run a script on an async connection, and return its result."""
        rows: Any = None
        while True:
            try:
                statement = script.send(rows)
            except StopIteration as end:
                return cast(T, end.value)
            rows = await self.execute(*statement)

    def run_sync[T](self, script: Script[T]) -> T:
        """Run a script on a sync connection, and return its result."""
        rows: Any = None
        while True:
            try:
                statement = script.send(rows)
            except StopIteration as end:
                return cast(T, end.value)
            rows = self.execute(*statement)


class _Asyncpg(SqlConnection):
    is_async = True

    @property
    def is_closed(self) -> bool:
        import asyncpg

        try:
            return bool(self.raw.is_closed())
        except asyncpg.InterfaceError:  # the connection has been returned to its pool
            return True

    def confirming_autocommit(self) -> contextlib.AbstractContextManager[None]:
        return confirming(None if self.raw.is_in_transaction() else self.raw)

    def execute(self, text: str, *parameters: Any) -> Any:
        return self.raw.fetch(_with_placeholders(text, "numeric_dollar"), *parameters)


class _Psycopg(SqlConnection):
    def confirming_autocommit(self) -> contextlib.AbstractContextManager[None]:
        return confirming(self.raw if self.raw.autocommit else None)

    def execute(self, text: str, *parameters: Any) -> Rows:
        import psycopg

        with psycopg.Cursor(self.raw, row_factory=psycopg.rows.tuple_row) as cursor:
            cursor.execute(_with_placeholders(text, "format"), parameters, prepare=False)
            return cursor.fetchall() if cursor.description else []


class _AsyncPsycopg(_Psycopg):
    is_async = True

    async def execute(self, text: str, *parameters: Any) -> Rows:  # type: ignore[override]
        import psycopg

        async with psycopg.AsyncCursor(self.raw, row_factory=psycopg.rows.tuple_row) as cursor:
            await cursor.execute(_with_placeholders(text, "format"), parameters, prepare=False)
            return await cursor.fetchall() if cursor.description else []


class _Alchemy(SqlConnection):
    """A connection or a session of SQLAlchemy. With ``new_session``, a step gets a session on this connection."""

    def __init__(self, raw: Any, new_session: Callable[[Any], Any] | None = None) -> None:
        super().__init__(raw)
        self._new_session = new_session

    @property
    def dialect(self) -> Dialect:
        return check_dialect((_bind_of(self.raw) if hasattr(self.raw, "get_bind") else self.raw).dialect.name)

    @contextlib.contextmanager
    def lend(self) -> Any:
        _confine_to_transaction(self.raw)
        if self._new_session is None:
            yield self.raw
        else:
            with self._new_session(self.raw) as session:
                with _keeping_writes_on_close(session):
                    yield session
                session.commit()

    def execute(self, text: str, *parameters: Any) -> Any:
        return self._execute(self.raw, text, parameters)

    @staticmethod
    def _execute(raw: Any, text: str, parameters: tuple[Any, ...]) -> Any:
        connection = raw.connection(bind_arguments={"bind": _bind_of(raw)}) if hasattr(raw, "get_bind") else raw
        # This takes the place of confirming_autocommit(), in which an async session could not get its connection.
        pooled = connection.connection
        with confirming(pooled.driver_connection if getattr(pooled.dbapi_connection, "autocommit", False) else None):
            if parameters:
                result = connection.exec_driver_sql(_with_placeholders(text, connection.dialect.paramstyle), parameters)
            else:  # drivers disagree on whether "%" needs an escape if the parameters are empty
                result = connection.exec_driver_sql(text, execution_options={"no_parameters": True})
        return result.all() if result.returns_rows else []


class _AsyncAlchemy(_Alchemy):
    is_async = True

    def execute(self, text: str, *parameters: Any) -> Any:
        return self.raw.run_sync(self._execute, text, parameters)

    @contextlib.asynccontextmanager
    async def lend(self) -> Any:  # type: ignore[override]
        _confine_to_transaction(self.raw.sync_connection)
        if self._new_session is None:
            yield self.raw
        else:
            async with self._new_session(self.raw) as session:
                with _keeping_writes_on_close(session.sync_session):
                    yield session
                await session.commit()


@contextlib.contextmanager
def _keeping_writes_on_close(session: Any) -> Iterator[None]:
    """Let ``close()`` keep what a step's session has flushed. A step need not commit, even in ``with session:``."""

    def close() -> None:
        session.expunge_all()
        if session.is_active:
            session.commit()
        else:
            session.rollback()

    session.close = session.reset = close
    try:
        yield
    finally:
        del session.close, session.reset


def _confine_to_transaction(connection: Any) -> None:
    """Refuse all statements after the end of a connection's transaction. SQLAlchemy would begin a new one for them."""
    import sqlalchemy

    transaction = connection.get_transaction()

    def check(connection: Any, *_: object) -> None:
        if connection.get_transaction() is not transaction:
            raise TransactionEnded("the step has ended its transaction: use begin_nested() to undo a part of it")

    sqlalchemy.event.listen(connection, "before_cursor_execute", check)


def _bind_of(session: Any) -> Any:
    """Return the engine or the connection of a session. Raises InvalidArgument if that is ambiguous."""
    from sqlalchemy.exc import UnboundExecutionError

    session = getattr(session, "sync_session", session)
    with contextlib.suppress(UnboundExecutionError):
        return session.get_bind()
    binds = getattr(session, "binds", None) or getattr(session, "_Session__binds", {})  # private before SQLAlchemy 2.1
    if (bind := _only_bind(binds)) is None:
        raise InvalidArgument(
            "it is not clear which engine of the session has Quorate's tables: create the session with bind=engine, or "
            'pass session.connection(bind_arguments={"bind": engine})'
        )
    return bind


def _only_bind(binds: Mapping[Any, Any] | None) -> Any:
    """Return the engine of SQLAlchemy's option ``binds``, or None unless it has exactly one."""
    engines = set((binds or {}).values())
    return engines.pop() if len(engines) == 1 else None


class _Django(SqlConnection):
    @property
    def dialect(self) -> Dialect:
        return check_dialect(self.raw.vendor)

    @property
    def is_closed(self) -> bool:
        # Outside of a transaction, Django reconnects by itself.
        return bool(self.raw.closed_in_transaction and self.raw.in_atomic_block)

    def confirming_autocommit(self) -> contextlib.AbstractContextManager[None]:
        if self.raw.in_atomic_block:
            return contextlib.nullcontext()
        self.raw.cursor().close()  # connects, or replaces a connection that fails Django's health check
        return confirming(self.raw.connection)

    def execute(self, text: str, *parameters: Any) -> Rows:
        with self.raw.cursor() as cursor:
            cursor.execute(_with_placeholders(text, "format"), parameters)
            return cursor.fetchall() if cursor.description else []


# Pools


class SqlPool(abc.ABC):
    """Lends the connections of ``raw``, which is the resource that a worker provides for a database."""

    is_async: ClassVar[bool] = False
    dialect: Dialect = "postgresql"

    def __init__(self, raw: Any) -> None:
        self.raw = raw

    @property
    def size(self) -> int | None:
        """The maximum number of connections that the pool lends at a time, or None if it has no limit."""
        return getattr(self.raw, "max_size", None)  # psycopg's name for the limit

    @abc.abstractmethod
    def transaction(self, isolation: str | None = None, *, writes: bool = True) -> Any:
        """Return a context manager, async or not, that yields a :class:`SqlConnection` in a new transaction.

        It commits at the end, and rolls back on any error. ``isolation`` is one of ``ISOLATION_LEVELS``. On SQLite,
        ``writes=True`` takes the write lock at the start. Raises Unconfirmed if a standby has not confirmed the commit.
        """

    def reading(self) -> Any:
        """Like :meth:`transaction`, but for a single read. If possible, the read runs outside a transaction."""
        return self.transaction(writes=False)

    async def run[T](self, script: Script[T], context: Any, thread: Executor | None = None) -> T:
        """Run a script on the connection that ``context`` yields, and return the script's result.

        ``context`` comes from :meth:`transaction` or :meth:`reading`. A sync pool runs the script in ``thread``.
        """

        def run_sync() -> T:
            with context as connection:
                return cast(T, connection.run_sync(script))

        if not self.is_async:
            return await asyncio.get_running_loop().run_in_executor(thread, contextvars.copy_context().run, run_sync)
        async with context as connection:
            return cast(T, await connection.run(script))

    def check_for_worker(self, database: str) -> None:  # noqa: B027
        """Raise ConfigError if this pool cannot have several transactions open at a time, as a worker needs."""

    def closing_stale_connections(self) -> contextlib.AbstractContextManager[None]:
        """Return a context manager that, for Django, closes this thread's connection if it is broken or too old.

        The check runs on entry and on exit, as it does around a web request. For other drivers, nothing happens.
        """
        return contextlib.nullcontext()

    async def discard_connections(self) -> None:
        """Replace the pool's connections, because one has stopped answering. The others may have too.

        Only psycopg needs this. asyncpg lends its newest connection first, and SQLAlchemy replaces all by itself.
        """
        if drain := getattr(self.raw, "drain", None):
            await (drain() if self.is_async else asyncio.to_thread(drain))

    def release(self) -> None:  # noqa: B027
        """Close the connection of the current thread, if the driver keeps one."""

    def _apply_options(self, isolation: str | None, writes: bool, is_open: Callable[[], bool] = bool) -> Script[None]:
        """Apply the options of a transaction that the driver has just started.

        SQLite is always serializable, so it ignores ``isolation``. To take SQLite's write lock now, the transaction is
        restarted with ``BEGIN IMMEDIATE``. ``is_open()`` returns whether the driver has already sent its own ``BEGIN``,
        which must be rolled back first. The default, ``bool``, returns False.
        """
        if self.dialect == "sqlite":
            if writes and is_open():
                yield ("ROLLBACK",)
            if writes:
                yield ("BEGIN IMMEDIATE",)
        elif isolation is not None:
            assert isolation in ISOLATION_LEVELS, "it becomes a part of the statement"
            yield (f"SET TRANSACTION ISOLATION LEVEL {isolation}",)


class _AsyncpgPool(SqlPool):
    is_async = True

    @property
    def size(self) -> int:
        return int(self.raw.get_max_size())

    @contextlib.asynccontextmanager
    async def transaction(self, isolation: str | None = None, *, writes: bool = True) -> AsyncIterator[SqlConnection]:
        level = isolation and isolation.replace(" ", "_")
        async with self.reading() as connection:
            with confirming(connection.raw):
                async with connection.raw.transaction(isolation=level):
                    yield connection

    @contextlib.asynccontextmanager
    async def reading(self) -> AsyncIterator[SqlConnection]:
        import asyncpg

        async with self.raw.acquire() as raw:
            try:
                yield _Asyncpg(watch(raw))
            except BaseException:
                with contextlib.suppress(asyncpg.InterfaceError):  # the connection has been returned to its pool
                    if raw.is_closed():  # before asyncpg 0.32, the pool could lose the place of such a connection
                        raw.terminate()
                raise


class _PsycopgPool(SqlPool):
    @contextlib.contextmanager
    def transaction(self, isolation: str | None = None, *, writes: bool = True) -> Iterator[SqlConnection]:
        with self.raw.connection() as raw, confirming(raw), watch(raw).transaction():
            (connection := _Psycopg(raw)).run_sync(self._apply_options(isolation, writes))
            yield connection


class _AsyncPsycopgPool(SqlPool):
    is_async = True

    @contextlib.asynccontextmanager
    async def transaction(self, isolation: str | None = None, *, writes: bool = True) -> AsyncIterator[SqlConnection]:
        async with self.raw.connection() as raw:
            with confirming(raw):
                async with watch(raw).transaction():
                    await (connection := _AsyncPsycopg(raw)).run(self._apply_options(isolation, writes))
                    yield connection


class _AlchemyPool(SqlPool):
    """An engine, which lends connections, or a ``sessionmaker``, which lends sessions."""

    def __init__(self, raw: Any) -> None:
        super().__init__(raw)
        self._engine = raw.kw.get("bind") or _only_bind(raw.kw.get("binds")) if callable(raw) else raw
        if not hasattr(self._engine, "connect"):
            raise InvalidArgument(f"{raw!r} has no engine, or several: create it with bind=engine")
        self._new_session = self._session_on if callable(raw) else None
        self.dialect = check_dialect(self._engine.dialect.name)

    @property
    def size(self) -> int | None:
        overflow = getattr(self._engine.pool, "_max_overflow", -1)  # SQLAlchemy has no public name for this
        return None if overflow < 0 else self._engine.pool.size() + overflow

    def check_for_worker(self, database: str) -> None:
        if (name := type(self._engine.pool).__name__) in ("StaticPool", "SingletonThreadPool"):
            raise ConfigError(
                f"cannot use the database {database}: its {name} does not give each transaction a connection: use the "
                "default pool, and for SQLite a file instead of memory"
            )

    def _begin_transaction(self, raw: Any, isolation: str | None, writes: bool) -> None:
        """Begin a transaction on a sync connection. Closing the connection rolls the transaction back."""
        watch(raw.connection.driver_connection)
        if self.dialect == "postgresql" and getattr(raw.connection.dbapi_connection, "autocommit", False):
            raw.execution_options(isolation_level="READ COMMITTED")
        raw.begin()
        _Alchemy(raw).run_sync(
            self._apply_options(isolation, writes, lambda: raw.connection.driver_connection.in_transaction)
        )

    @staticmethod
    def _commit(raw: Any) -> None:
        with confirming(raw.connection.driver_connection):
            raw.commit()

    def _session_on(self, raw: Any) -> Any:
        """Return a session that is bound to the connection ``raw`` instead of the engine.

        The session's transactions are savepoints, so neither its commit nor its rollback ends that of ``raw``.
        """
        binds = {key: raw if bind is self._engine else bind for key, bind in (self.raw.kw.get("binds") or {}).items()}
        return self.raw(bind=raw, binds=binds, join_transaction_mode="create_savepoint")

    @contextlib.contextmanager
    def transaction(self, isolation: str | None = None, *, writes: bool = True) -> Any:
        with self._engine.connect() as raw:
            self._begin_transaction(raw, isolation, writes)
            yield _Alchemy(raw, self._new_session)
            self._commit(raw)


class _AsyncAlchemyPool(_AlchemyPool):
    is_async = True

    @contextlib.asynccontextmanager
    async def transaction(self, isolation: str | None = None, *, writes: bool = True) -> Any:  # type: ignore[override]
        async with self._engine.connect() as raw:
            await raw.run_sync(self._begin_transaction, isolation, writes)
            yield _AsyncAlchemy(raw, self._new_session)
            await raw.run_sync(self._commit)


class _DjangoPool(SqlPool):
    """A database of Django, whose alias in the settings is ``raw``. Each thread has a connection of its own."""

    def __init__(self, raw: str) -> None:
        super().__init__(raw)
        try:
            from django.db import connections

            vendor = connections[raw].vendor
        except Exception as error:  # Django is missing, not configured, or has no such alias
            shown = "a URL" if "://" in raw else repr(raw)  # a URL may contain a password
            raise InvalidArgument(
                f"{shown} is not the alias of a database of Django ({type(error).__name__}): pass a pool or an engine"
            ) from None
        self.dialect, self._connections = check_dialect(vendor), connections

    @property
    def _pool(self) -> Any:
        """The pool of psycopg that ``OPTIONS["pool"]`` asks for, or None."""
        return getattr(self._connections[self.raw], "pool", None)

    @property
    def size(self) -> int | None:
        return getattr(self._pool, "max_size", None)

    async def discard_connections(self) -> None:
        await _PsycopgPool(self._pool).discard_connections()

    @contextlib.contextmanager
    def transaction(self, isolation: str | None = None, *, writes: bool = True) -> Iterator[SqlConnection]:
        from django.db.transaction import atomic

        with self.reading() as connection, contextlib.ExitStack() as commit, atomic(self.raw, durable=True):
            connection.raw.on_commit(commit.close)  # if this raises Unconfirmed, a step's own callbacks do not run
            connection.run_sync(
                self._apply_options(isolation, writes, lambda: connection.raw.connection.in_transaction)
            )
            yield connection
            commit.enter_context(confirming(connection.raw.connection))

    @contextlib.contextmanager
    def reading(self) -> Iterator[SqlConnection]:
        raw = self._connections[self.raw]
        try:
            raw.ensure_connection()
            watch(raw.connection)
            yield _Django(raw)
        finally:
            if self._pool is not None and not raw.in_atomic_block:
                raw.close()  # returns the connection to the pool, where tasks may be waiting for it
            elif raw.errors_occurred and not raw.in_atomic_block:  # the server may have ended the connection
                raw.close_if_unusable_or_obsolete()

    @contextlib.contextmanager
    def closing_stale_connections(self) -> Iterator[None]:
        (raw := self._connections[self.raw]).close_if_unusable_or_obsolete()
        try:
            yield
        finally:
            raw.close_if_unusable_or_obsolete()

    def release(self) -> None:
        self._connections[self.raw].close()


# Recognizing a driver

CONNECTION_WRAPPERS: Final[dict[str, Callable[[Any], SqlConnection]]] = {
    "asyncpg.Connection": _Asyncpg,
    "asyncpg.PoolConnectionProxy": _Asyncpg,
    "psycopg.Connection": _Psycopg,
    "psycopg.AsyncConnection": _AsyncPsycopg,
    "sqlalchemy.Connection": _Alchemy,
    "sqlalchemy.Session": _Alchemy,
    "sqlalchemy.scoped_session": lambda registry: _Alchemy(registry()),
    "sqlalchemy.AsyncConnection": _AsyncAlchemy,
    "sqlalchemy.AsyncSession": _AsyncAlchemy,
    "sqlalchemy.async_scoped_session": lambda registry: _AsyncAlchemy(registry()),
    "django.BaseDatabaseWrapper": _Django,
    "django.ConnectionProxy": _Django,
}
POOL_WRAPPERS: Final[dict[str, Callable[[Any], SqlPool]]] = {
    "asyncpg.Pool": _AsyncpgPool,
    "psycopg_pool.ConnectionPool": _PsycopgPool,
    "psycopg_pool.AsyncConnectionPool": _AsyncPsycopgPool,
    "sqlalchemy.Engine": _AlchemyPool,
    "sqlalchemy.sessionmaker": _AlchemyPool,
    "sqlalchemy.AsyncEngine": _AsyncAlchemyPool,
    "sqlalchemy.async_sessionmaker": _AsyncAlchemyPool,
    "builtins.str": _DjangoPool,
}


@functools.lru_cache(maxsize=64)  # called for every Database.send()
def _driver_class_name(cls: type) -> str:
    """Return ``library.Class`` for the first supported driver class in the MRO of ``cls``, or else for ``cls``."""
    names = [f"{base.__module__.partition('.')[0]}.{base.__name__}" for base in cls.__mro__]
    return next((name for name in names if name in CONNECTION_WRAPPERS or name in POOL_WRAPPERS), names[0])


def connection_of(raw: Any) -> SqlConnection:
    """Wrap a driver's open connection or session. Raises InvalidArgument for anything else."""
    if isinstance(raw, SqlConnection):
        return raw
    name = _driver_class_name(type(raw))  # type: ignore[arg-type]
    if name in POOL_WRAPPERS and not isinstance(raw, str):
        raise InvalidArgument(f"expected a connection, not a {name}: pass the connection that has your transaction")
    if name not in CONNECTION_WRAPPERS:
        raise InvalidArgument(f"unsupported connection of type {name}: use {SUPPORTED_DRIVERS}")
    if (connection := CONNECTION_WRAPPERS[name](raw)).is_closed:
        raise InvalidArgument(f"the {name} is closed, or back in its pool: use it inside the block that has opened it")
    return connection


def pool_of(raw: Any, database: str) -> SqlPool:
    """Wrap the pool, engine, ``sessionmaker`` or Django alias for the database with this name. Raises ConfigError."""
    if isinstance(raw, SqlPool):
        return raw
    name = _driver_class_name(type(raw))  # type: ignore[arg-type]
    try:
        if name in CONNECTION_WRAPPERS:
            raise InvalidArgument(f"expected a pool or an engine, not a {name}")
        if name not in POOL_WRAPPERS:
            raise InvalidArgument(f"unsupported pool of type {name}: use {SUPPORTED_DRIVERS}")
        return POOL_WRAPPERS[name](raw)
    except InvalidArgument as error:
        raise ConfigError(f"cannot use the database {database}: {error}") from None
