"""A team's own database behind each supported driver, used as that driver's manual shows."""

import asyncio
import contextlib
import contextvars
import functools
import itertools
from concurrent.futures import ThreadPoolExecutor

import asyncpg
import django
import pytest
import sqlalchemy
import sqlalchemy.ext.asyncio as alchemy
import sqlalchemy.orm
from django.conf import settings
from django.db import connections
from django.db.transaction import atomic

from quorate.app.database import tables
from quorate.app.database.drivers import connection_of, pool_of

psycopg = pytest.importorskip("psycopg", reason="psycopg needs libpq", exc_type=ImportError)
psycopg_pool = pytest.importorskip("psycopg_pool")

_numbers = itertools.count(1)


class Transaction:
    """An open transaction. A sync one has a thread of its own, so that a test treats both kinds alike."""

    def __init__(self, connection, call):
        self.connection, self.call, self.is_async = connection, call, call is _await

    async def execute(self, text, *parameters):
        rows = await self.call(lambda: connection_of(self.connection).execute(text, *parameters))
        return [tuple(bytes(value) if isinstance(value, memoryview) else value for value in row) for row in rows]

    async def send(self, database, /, *arguments, **named):
        send = database.send if self.is_async else database.send_sync
        return await self.call(lambda: send(self.connection, *arguments, **named))


async def _await(function):
    return await function()


class Team:
    """``pool`` is the resource of the workers, and ``begin`` returns the driver's own context manager."""

    def __init__(self, pool, begin):
        self.pool, self._begin, self._sql = pool, begin, pool_of(pool, "shop")
        self.dialect, self.is_async = self._sql.dialect, self._sql.is_async

    def transaction(self):
        """Begin a transaction as the team's code does."""
        return self._enter(self._begin)

    def borrow(self, *arguments, **named):
        """Begin a transaction as a worker does."""

        @contextlib.contextmanager
        def lend():
            with self._sql.transaction(*arguments, **named) as connection, connection.lend() as lent:
                yield lent

        @contextlib.asynccontextmanager
        async def lend_async():
            async with self._sql.transaction(*arguments, **named) as connection, connection.lend() as lent:
                yield lent

        return self._enter(lend_async if self.is_async else lend)

    @contextlib.asynccontextmanager
    async def _enter(self, begin):
        if self.is_async:
            async with begin() as connection:
                yield Transaction(connection, _await)
            return
        with ThreadPoolExecutor(1) as thread:
            stack, context = contextlib.ExitStack(), contextvars.copy_context()
            call = functools.partial(asyncio.get_running_loop().run_in_executor, thread, context.run)
            stack.callback(self._sql.release)
            try:
                yield Transaction(await call(lambda: stack.enter_context(begin())), call)
            except BaseException as error:
                await call(functools.partial(stack.__exit__, type(error), error, error.__traceback__))
                raise
            await call(stack.close)

    async def execute(self, text, *parameters):
        async with self.transaction() as transaction:
            return await transaction.execute(text, *parameters)

    async def create_tables(self):
        async with self.borrow() as transaction:
            for text in tables.statements(self.dialect):
                await transaction.execute(text)


@contextlib.asynccontextmanager
async def with_asyncpg(url, is_pooled):
    @contextlib.asynccontextmanager
    async def begin():
        async with pool.acquire() as connection, connection.transaction():
            yield connection

    async with asyncpg.create_pool(url, min_size=0, statement_cache_size=0 if is_pooled else 100) as pool:
        yield Team(pool, begin)


@contextlib.asynccontextmanager
async def with_psycopg(url, is_pooled):
    with psycopg_pool.ConnectionPool(
        url, min_size=1, max_size=10, kwargs={"row_factory": psycopg.rows.dict_row}
    ) as pool:
        yield Team(pool, pool.connection)


@contextlib.asynccontextmanager
async def with_async_psycopg(url, is_pooled):
    async with psycopg_pool.AsyncConnectionPool(url, min_size=1, max_size=10, open=False) as pool:
        yield Team(pool, pool.connection)


def close_pg8000(connection):
    """Close a connection, and the file of its socket.

    pg8000 only drops that file. If the connection has failed, the tracebacks of its errors still refer to the file, so
    the socket stays open until the garbage collector warns about it, possibly in another test.
    """
    file = connection._sock
    try:
        connection.close()
    finally:
        if file is not None:
            with contextlib.suppress(OSError):  # the file cannot flush its buffer, but is closed nevertheless
                file.close()


@contextlib.asynccontextmanager
async def with_alchemy(url, is_pooled, *, has_sessions=False, driver="psycopg"):
    pytest.importorskip(driver, reason=f"{driver} needs libpq", exc_type=ImportError)
    options = {"connect_args": {"prepare_threshold": None}} if is_pooled else {}
    engine = sqlalchemy.create_engine(url.replace("postgresql:", f"postgresql+{driver}:"), **options)
    if driver == "pg8000":
        engine.dialect.do_close = close_pg8000
    pool = sqlalchemy.orm.sessionmaker(engine) if has_sessions else engine
    try:
        yield Team(pool, pool.begin)
    finally:
        engine.dispose()


@contextlib.asynccontextmanager
async def with_async_alchemy(url, is_pooled, *, has_sessions=False, driver="asyncpg"):
    url = url.replace("postgresql:", f"postgresql+{driver}:").replace("sqlite:", "sqlite+aiosqlite:")
    unnamed = {"statement_cache_size": 0, "prepared_statement_cache_size": 0, "prepared_statement_name_func": str}
    engine = alchemy.create_async_engine(url, connect_args=unnamed if is_pooled else {})
    pool = alchemy.async_sessionmaker(engine) if has_sessions else engine
    try:
        yield Team(pool, pool.begin)
    finally:
        await engine.dispose()


@contextlib.asynccontextmanager
async def with_django(url, is_pooled):
    @contextlib.contextmanager
    def begin():
        with atomic(alias):
            yield connections[alias]

    if not settings.configured:
        settings.configure(LOGGING_CONFIG=None)
        django.setup()
    alias, parts = f"team_{next(_numbers)}", sqlalchemy.make_url(url)
    entry = {
        "ENGINE": f"django.db.backends.{parts.drivername.replace('sqlite', 'sqlite3')}", "NAME": parts.database,
        "USER": parts.username, "PASSWORD": parts.password, "HOST": parts.host, "PORT": parts.port,
    }  # fmt: skip
    connections.settings[alias] = connections.configure_settings({"default": entry})["default"]
    yield Team(alias, begin)


EVERYWHERE = {
    "alchemy": with_alchemy,
    "alchemy session": functools.partial(with_alchemy, has_sessions=True),
    "async alchemy": with_async_alchemy,
    "async alchemy session": functools.partial(with_async_alchemy, has_sessions=True),
    "django": with_django,
}
DRIVERS = {"asyncpg": with_asyncpg, "psycopg": with_psycopg, "async psycopg": with_async_psycopg, **EVERYWHERE}
TEAMS = [
    *(f"{driver} on postgres" for driver in DRIVERS),
    *(f"{driver} on pgbouncer" for driver in DRIVERS if "session" not in driver),
    *(f"{driver} on sqlite" for driver in EVERYWHERE),
]
DRIVERS |= {
    "alchemy with pg8000": functools.partial(with_alchemy, driver="pg8000"),
    "alchemy session with pg8000": functools.partial(with_alchemy, driver="pg8000", has_sessions=True),
    "alchemy with psycopg2": functools.partial(with_alchemy, driver="psycopg2"),
    "async alchemy with psycopg": functools.partial(with_async_alchemy, driver="psycopg"),
}
TEAMS += [f"{driver} on postgres" for driver in DRIVERS if " with " in driver]


def empty_database(place, fixture):
    """Return the URL of an empty database. A new role has a new schema, which is quicker than a new database."""
    if place == "sqlite":
        return f"sqlite:///{fixture('tmp_path')}/shop.db"
    url = fixture("postgres").limited_url().partition("?")[0]
    return fixture("pgbouncer").route(url) if place == "pgbouncer" else url


@contextlib.asynccontextmanager
async def open_team(name, fixture, *, has_tables=True):
    """Yield the team with one of the names in ``TEAMS``. ``fixture`` is ``request.getfixturevalue``."""
    driver, _, place = name.partition(" on ")
    url = empty_database(place, fixture)
    async with DRIVERS[driver](url, place == "pgbouncer") as team:
        team.url = url
        if has_tables:
            await team.create_tables()
        yield team


@contextlib.asynccontextmanager
async def open_team_on_pair(driver, pair):
    """Yield a team whose pool follows a failover. Only the drivers without SQLAlchemy or Django take such a URL."""
    url, _, schema = pair.with_both_hosts(pair.primary.limited_url()).partition("?schema=")
    async with DRIVERS[driver](f"{url}?target_session_attrs=read-write", False) as team:
        team.schema = schema
        await team.create_tables()
        yield team
