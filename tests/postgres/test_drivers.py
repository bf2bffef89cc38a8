"""Each driver behind the one interface of ``quorate.app.database.drivers``."""

import sqlite3
import subprocess
import sys

import pytest
import sqlalchemy

from app.support.event_loop import in_event_loop
from postgres.teams import TEAMS, open_team
from quorate import ConfigError, InvalidArgument
from quorate.app.database.drivers import connection_of, pool_of
from quorate.app.database.errors import MISSING_TABLE, sqlstate

MARK = "INSERT INTO quorate_marks VALUES ('shop', ?, 'book', '', 'book#1', ?)"


@pytest.mark.parametrize("name", TEAMS)
@in_event_loop
async def test_borrowed_transaction_commits_or_rolls_back(name, request):
    async def fail():
        async with team.borrow() as transaction:
            await transaction.execute(MARK, "b", None)
            await transaction.execute("SELECT * FROM nowhere")

    async with open_team(name, request.getfixturevalue) as team:
        async with team.borrow("serializable") as transaction:
            await transaction.execute(MARK, "a", b"\0?%")
            if team.dialect == "postgresql":
                assert await transaction.execute("SHOW transaction_isolation") == [("serializable",)]
        with pytest.raises(Exception, match="nowhere") as caught:
            await fail()
        assert sqlstate(caught.value) == MISSING_TABLE
        assert await team.execute("SELECT step, result, 7 % 4 FROM quorate_marks") == [("a", b"\0?%", 3)]
        await team.create_tables()


@pytest.mark.parametrize("name", [name for name in TEAMS if "sqlite" in name])
@in_event_loop
async def test_transaction_takes_the_lock_of_sqlite_at_once_unless_it_only_reads(name, request, tmp_path):
    async with open_team(name, request.getfixturevalue) as team:
        other = sqlite3.connect(tmp_path / "shop.db", timeout=0)
        async with team.borrow():
            with pytest.raises(sqlite3.OperationalError) as caught:
                other.execute("BEGIN IMMEDIATE")
        assert sqlstate(caught.value) == "busy"
        async with team.borrow(writes=False):
            other.execute("BEGIN IMMEDIATE")
        other.close()


def test_engine_that_commits_each_statement_still_lends_transactions(postgres):
    def fail():
        with pool_of(engine, "shop").transaction() as connection:
            connection.execute("CREATE TABLE undone (id int)")
            raise KeyError

    url = postgres.limited_url().partition("?")[0].replace("postgresql:", "postgresql+psycopg:")
    engine = sqlalchemy.create_engine(url, isolation_level="AUTOCOMMIT")
    with pytest.raises(KeyError):
        fail()
    engine.dispose()
    assert postgres.sql("SELECT count(*) FROM pg_tables WHERE tablename = 'undone'") == "0"


@pytest.mark.parametrize("name", ["alchemy session on postgres", "async alchemy session on postgres"])
@in_event_loop
async def test_session_with_binds_writes_in_the_borrowed_transaction(name, request):
    ledger = sqlalchemy.Table("ledger", sqlalchemy.MetaData(), sqlalchemy.Column("cents", sqlalchemy.Integer))
    async with open_team(name, request.getfixturevalue) as team:
        await team.execute("CREATE TABLE ledger (cents integer)")
        team.pool.configure(binds={ledger: team.pool.kw["bind"]})
        async with team.borrow() as transaction:
            await transaction.call(lambda: transaction.connection.execute(ledger.insert().values(cents=1)))
            assert await transaction.execute("SELECT cents FROM ledger") == [(1,)]


def test_other_drivers_are_refused_by_name():
    connection = sqlite3.connect(":memory:")
    with pytest.raises(InvalidArgument, match=r"unsupported connection of type sqlite3\.Connection: use asyncpg"):
        connection_of(connection)
    with pytest.raises(ConfigError, match=r"database shop: unsupported pool of type sqlite3\.Connection"):
        pool_of(connection, "shop")
    connection.close()
    with pytest.raises(ConfigError, match="a URL is not the alias") as caught:
        pool_of("postgresql://anna:hidden@db/shop", "shop")
    assert "hidden" not in str(caught.value)


def test_no_driver_is_imported_before_it_is_used():
    drivers = {"asyncpg", "psycopg", "sqlalchemy", "django"}
    program = f"import sys, quorate.app.database.tables; print({drivers} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "set()\n"
