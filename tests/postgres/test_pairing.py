"""An app runs with one database, and a database with one app of that name."""

import asyncio
import contextlib
import shutil

import pytest
import sqlalchemy
from alembic.migration import MigrationContext
from alembic.operations import Operations

import quorate.app as q
from app.admin.conftest import Shell
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from postgres.teams import TEAMS, open_team
from quorate import ConfigError


def site(pool):
    """Return a worker's app, its database, and a function that starts the worker."""
    app = q.App("shop")
    return app.database("db"), lambda url: app.run(url, provide={"db": pool}, ttl=60)


@pytest.mark.parametrize("name", [one for one in TEAMS if "session" not in one and "sqlite" not in one])
@in_event_loop
async def test_second_site_is_refused(name, url, request):
    fixture = request.getfixturevalue
    async with open_team(name, fixture) as first, open_team(name, fixture) as second:
        async with site(first.pool)[1](url), site(first.pool)[1](url):
            pass
        with pytest.raises(ConfigError, match=r"database db is not the one with which the app shop has run"):
            await site(second.pool)[1](url).__aenter__()


@pytest.fixture
def sqlite(tmp_path):
    with contextlib.ExitStack() as stack:

        def open_engine(name, *, has_tables=True):
            engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path / name}")
            stack.callback(engine.dispose)
            if has_tables:
                site(engine)[0].create_tables_sync(engine)
            return engine

        yield open_engine


@in_event_loop
async def test_replaced_database_is_adopted(url, sqlite):
    async with site(sqlite("first"))[1](url):
        pass
    with pytest.raises(ConfigError, match=r"lacks Quorate's tables.*`quorate app adopt shop --database db`"):
        await site(sqlite("new", has_tables=False))[1](url).__aenter__()
    assert "expected one of db" in (await asyncio.to_thread(Shell(url).run, "adopt shop --database x", code=2)).output
    await asyncio.to_thread(Shell(url).run, "adopt shop --database db")
    async with site(sqlite("new"))[1](url):
        pass


@in_event_loop
async def test_copy_is_refused_while_the_original_is_in_use(url, sqlite, tmp_path, monkeypatch):
    monkeypatch.setattr("quorate.app.worker.databases.RELAY_SECONDS", 60)
    async with site(sqlite("original"))[1](url) as worker:
        await until(lambda: list(worker.databases.relays), ["db"])
        shutil.copy(tmp_path / "original", tmp_path / "copy")
        with pytest.raises(ConfigError, match="database db is a copy"):
            await site(sqlite("copy"))[1](url).__aenter__()
    async with site(sqlite("copy"))[1](url):  # as after a restore
        pass


@pytest.mark.parametrize("name", ["psycopg on postgres", "alchemy on sqlite"])
@in_event_loop
async def test_second_cluster_is_refused_while_the_first_takes_the_rows(name, url, request, monkeypatch):
    async with open_team(name, request.getfixturevalue) as team:

        async def wait_for_relay():
            await worker.databases.relays["db"].catch_up()

        async with site(team.pool)[1](url) as worker:
            await until(lambda: list(worker.databases.relays), ["db"])
            with monkeypatch.context() as patch:
                patch.setattr("quorate.app.database.pairing._wait_for_relays", wait_for_relay)
                with pytest.raises(ConfigError, match="an app shop of another cluster takes the rows"):
                    await site(team.pool)[1](f"{url}-other").__aenter__()
        async with site(team.pool)[1](f"{url}-other"):
            assert await team.execute("SELECT count(*) FROM quorate_outbox") == [(0,)]


@in_event_loop
async def test_site_that_starts_before_its_migration_stops_serving(url, sqlite, caplog):
    async with site(sqlite("second", has_tables=False))[1](url) as second, site(sqlite("first"))[1](url) as first:
        await until(lambda: list(first.watcher.table.workers), [first.name])
        await until(lambda: f"the worker {second.name} cannot join: the database db lacks" in caplog.text)


def test_revision_of_alembic_closes_the_tables(postgres):
    postgres.sql("DO $$ BEGIN CREATE ROLE anon; EXCEPTION WHEN duplicate_object THEN END $$")
    engine = sqlalchemy.create_engine(postgres.limited_url().partition("?")[0].replace("ql:", "ql+psycopg:"))
    with engine.begin() as connection:
        connection.exec_driver_sql("ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO anon")
        revision = Operations(MigrationContext.configure(connection))
        names = [table.name for table in site(None)[0].tables(sqlalchemy.MetaData())]  # as the models of env.py do
        for name in (*names, "orders"):
            revision.create_table(name, sqlalchemy.Column("app", sqlalchemy.Text))
            may_insert = connection.exec_driver_sql(f"SELECT has_table_privilege('anon', '{name}', 'INSERT')").scalar()
            assert may_insert is (name == "orders")
    engine.dispose()
