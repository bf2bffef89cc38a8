"""The outbox with every driver, on PostgreSQL, through PgBouncer, and on SQLite. tests/app/database has the rest."""

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext

from app.support.apps.outbox_app import create_shop
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from postgres.teams import TEAMS, empty_database, open_team
from quorate import ConfigError, InvalidArgument, LimitExceeded
from quorate.app.database import rows
from quorate.app.database.drivers import pool_of
from quorate.testing import run_app

COUNT = "SELECT count(*) FROM quorate_outbox"


@pytest.mark.parametrize("name", TEAMS)
@in_event_loop
async def test_rows_take_effect_if_and_only_if_they_commit(name, request):
    shop = create_shop()
    database, anna = shop.database, shop.Account.at("anna")

    async def send(*arguments):
        async with team.transaction() as transaction:
            return await transaction.send(database, *arguments)

    async with open_team(name, request.getfixturevalue, has_tables=False) as team:
        with pytest.raises(
            ConfigError, match=r"database db lacks Quorate's tables: .*quorate app schema.*create_tables"
        ):
            await send(anna.add, "too early")
        await asyncio.gather(database.create_tables(team.pool), database.create_tables(team.pool))
        with contextlib.suppress(KeyError):
            async with team.transaction() as transaction:
                await transaction.send(database, anna.add, "rolled back")
                raise KeyError
        async with team.transaction() as transaction:
            await transaction.send(database, anna.add, "first")
            run = await transaction.send(database, shop.Checkout.at("o1").start, 0)
            await transaction.send(database, run.signal, shop.Checkout.paid, 1290)
            await transaction.send(database, anna.add, entry="second")
        async with run_app(shop.app, provide={"db": team.pool}) as rig:
            assert await run.result() == 1290
            assert await send(anna.add, "third") is None
            await rig.settle()
            assert await anna.entries() == ["first", "second", "third"]
            assert await team.execute(COUNT) == [(0,)]
            table = rows.OutboxTable("shop/db", team.dialect)
            assert (await rig.running.databases.run("db", table.measure(0.0))) == {}
            assert await rig.running.databases.run("db", table.by_receiver("Account", b"a\0", 1)) == []


@pytest.mark.parametrize("name", [name for name in TEAMS if "pgbouncer" not in name and "session" not in name])
@in_event_loop
async def test_look_ahead_finds_the_urgent_starts_that_are_first_for_their_runs(name, request):
    shop = create_shop()
    priorities = {"a": None, "b": -5, "c": 1, "d": 1_000_000_000, "e": -1_000_000_000}
    async with open_team(name, request.getfixturevalue) as team:
        async with team.transaction() as transaction:
            for id, priority in [*priorities.items(), ("e", 9)]:
                await transaction.send(shop.database, shop.double.at(id, priority=priority).start, 1)
        pool, table = pool_of(team.pool, "db"), rows.OutboxTable("shop/db", team.dialect)

        def run(script):
            return pool.run(table.confirmed(script), pool.transaction(), thread)

        with ThreadPoolExecutor(1) as thread:
            urgent = await run(table.urgent("double", 1, 100, -5, 10))
            assert [(row.receiver, row.priority) for row in urgent] == [(b"d", 10**9), (b"c", 1), (b"a", 0)]
            assert [row.receiver for row in await run(table.urgent("double", 2, 2, 0, 10))] == [b"c"]
            assert [row.receiver for row in await run(table.urgent("double", 1, 100, -5, 1))] == [b"d"]
            assert [await run(table.number_after("double", 2, count)) for count in (2, 5)] == [4, None]
            thread.submit(pool.release)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["asyncpg on postgres", "alchemy on sqlite"])
@in_event_loop
async def test_urgent_task_does_not_wait_behind_8000_others(name, request):
    shop, notes = create_shop(), []

    @shop.app.task(queue=shop.app.queue("notes", concurrency=8))
    async def note(text: str) -> None:
        notes.append(text)

    async with open_team(name, request.getfixturevalue) as team, run_app(shop.app, provide={"db": team.pool}):
        async with team.transaction() as transaction:
            for _ in range(8000):
                await transaction.send(shop.database, note.start, "burst")
            await transaction.send(shop.database, note.at(priority=1).start, "urgent")
        await until(lambda: len(notes), 8001)
    assert notes.index("urgent") < 256


@pytest.mark.parametrize("name", [name for name in TEAMS if "pgbouncer" not in name])
@in_event_loop
async def test_bad_input_is_refused_and_stores_nothing(name, request):
    shop = create_shop()
    database, anna = shop.database, shop.Account.at("anna")

    async def send_on(connection, is_async):
        if is_async:
            return await database.send(connection, anna.add, "x")
        return database.send_sync(connection, anna.add, "x")

    async with open_team(name, request.getfixturevalue) as team:
        async with team.transaction() as transaction:
            for error, text, arguments in [
                (InvalidArgument, "entry: Expected `str`, got `int`", (anna.add, 5)),
                (InvalidArgument, "entry", (anna.add,)),
                (LimitExceeded, "too long", (anna.add, "x" * 1_000_000)),
                (InvalidArgument, "idempotent=True", (anna.entries,)),
                (InvalidArgument, "pass the method of a reference", (print,)),
                (InvalidArgument, "of the app other", (create_shop("other").Account.at("anna").add, "x")),
            ]:
                with pytest.raises(error, match=text):
                    await transaction.send(database, *arguments)
            advice = "is async: write `await db.send" if team.is_async else "is sync: write `db.send_sync"
            with pytest.raises(InvalidArgument, match=advice):
                await send_on(transaction.connection, not team.is_async)
        with pytest.raises(InvalidArgument, match="unsupported connection" if "django" in name else "expected a conn"):
            await send_on(team.pool, team.is_async)
        if "psycopg" in name:  # its pool lends the connection itself, which stays open
            await transaction.call(transaction.connection.close) if team.is_async else transaction.connection.close()
        if "session" not in name and "django" not in name:  # those connect again by themselves
            with pytest.raises(InvalidArgument, match="is closed, or back in its pool"):
                await send_on(transaction.connection, team.is_async)
        if "psycopg" not in name:
            assert await team.execute(COUNT) == [(0,)]


@in_event_loop
async def test_row_that_commits_after_a_higher_number_is_delivered(request):
    shop = create_shop()
    async with (
        open_team("asyncpg on postgres", request.getfixturevalue) as team,
        run_app(shop.app, provide={"db": team.pool}) as rig,
    ):
        anna = shop.Account.at("anna")
        async with team.transaction() as slow:
            await slow.send(shop.database, anna.add, "slow")
            async with team.transaction() as quick:
                await quick.send(shop.database, anna.add, "quick")
            await rig.settle()
            assert await anna.entries() == ["quick"]
        await rig.settle()
        assert await anna.entries() == ["quick", "slow"]


@pytest.mark.parametrize("name", ["asyncpg on postgres", "alchemy on postgres", "django on postgres"])
@in_event_loop
async def test_relay_goes_on_after_the_server_has_ended_its_connection(name, request, postgres):
    shop = create_shop()
    async with open_team(name, request.getfixturevalue) as team, run_app(shop.app, provide={"db": team.pool}):
        role = sqlalchemy.make_url(team.url).username
        postgres.sql(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{role}'")
        engine = sqlalchemy.create_engine(team.url.replace("postgresql:", "postgresql+psycopg:"))
        with engine.begin() as connection:
            run = shop.database.send_sync(connection, shop.Checkout.at("o1").start, 5)
        engine.dispose()
        assert await run.result() == 5


@in_event_loop
async def test_row_that_cannot_be_deleted_is_not_delivered_again(request):
    shop = create_shop()
    async with open_team("asyncpg on postgres", request.getfixturevalue) as team:
        await team.execute("CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'")
        await team.execute("CREATE TRIGGER keep BEFORE DELETE ON quorate_outbox FOR EACH ROW EXECUTE FUNCTION skip()")
        async with team.transaction() as transaction:
            await transaction.send(shop.database, shop.Account.at("anna").add, "once")
        async with run_app(shop.app, provide={"db": team.pool}) as rig:
            await rig.settle()
            assert "a deleted row of quorate_outbox is still there" in (await rig.running.health())["outbox:db"]
            await team.execute("DROP TRIGGER keep ON quorate_outbox")
            await rig.settle()
            assert await team.execute(COUNT) == [(0,)]
            assert await shop.Account.at("anna").entries() == ["once"]


@in_event_loop
async def test_rows_of_an_absent_component_are_not_read_whatever_the_statistics_say(request):
    """The relay makes its plans while the table is known to be empty."""
    shop = create_shop()
    read = """SELECT sum(pg_stat_get_xact_tuples_returned(oid))::int FROM pg_class
        WHERE relname LIKE 'quorate_outbox%' AND relnamespace = current_schema()::regnamespace"""
    table = rows.OutboxTable("shop/db", "postgresql")

    def script():
        yield from table.set_transaction_options()
        [(before,)] = yield (read,)
        assert (yield from table.components()) in ([], ["Account", "Render"])
        page = (yield from table.oldest("Account", 256)) + (yield from table.by_receiver("Account", b"", 256))
        yield from table.messages(page)
        yield from table.delete([(0, 0)])
        return len(page), (yield (read,))[0][0] - before

    async with open_team("asyncpg on postgres", request.getfixturevalue) as team:
        async with team.pool.acquire() as connection:
            await connection.execute("VACUUM ANALYZE quorate_outbox")
        for _ in range(8):
            await team._sql.run(script(), team._sql.transaction())
        await team.execute(
            "INSERT INTO quorate_outbox (id, app, component, receiver, method, sent_at, format, message) "
            "SELECT n, 'shop/db', 'Render', n::text::bytea, 'add', 0, 1, '' FROM generate_series(1, 5000) n"
        )
        async with team.transaction() as transaction:
            await transaction.send(shop.database, shop.Account.at("anna").add, "x")
        last_rows = await team._sql.run(table.confirmed(table.last_rows()), team._sql.transaction())
        earlier = table.confirmed(table.count_rows(last_rows | {"Render": last_rows["Render"] - 1000}))
        assert await team._sql.run(earlier, team._sql.transaction()) == 4001
        for statement in ("SELECT 1", "ANALYZE quorate_outbox"):
            await team.execute(statement)
            found, touched = await team._sql.run(script(), team._sql.transaction())
            assert found == 2
            assert touched < 50


@in_event_loop
async def test_tables_are_closed_to_public_roles_and_a_worker_refuses_them_if_they_are_not(request, postgres):
    shop = create_shop()
    may_insert = "SELECT has_table_privilege('anon', 'quorate_outbox', 'INSERT')"
    postgres.sql("DO $$ BEGIN CREATE ROLE anon; EXCEPTION WHEN duplicate_object THEN END $$")
    async with open_team("psycopg on postgres", request.getfixturevalue, has_tables=False) as team:
        await team.execute("ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO anon, PUBLIC")
        await shop.database.create_tables(team.pool)
        assert await team.execute(may_insert) == [(False,)]
        await team.execute("GRANT INSERT ON quorate_outbox TO anon")
        with pytest.raises(ConfigError, match="are open to anon") as refusal:
            await run_app(shop.app, provide={"db": team.pool}).__aenter__()
        await team.execute(str(refusal.value).partition("owner run: ")[2].partition(";")[0])
        async with run_app(shop.app, provide={"db": team.pool}):
            pass
        assert await team.execute(may_insert) == [(False,)]


@pytest.mark.parametrize("place", ["postgres", "sqlite"])
@pytest.mark.parametrize("creator", ["statements", "metadata"])
def test_declaration_for_alembic_agrees_with_the_sql(place, creator, request):
    shop, metadata = create_shop(), sqlalchemy.MetaData()
    assert shop.database.tables(metadata) == shop.database.tables(metadata)
    url = empty_database(place, request.getfixturevalue).replace("postgresql:", "postgresql+psycopg:")
    engine = sqlalchemy.create_engine(url)
    metadata.create_all(engine) if creator == "metadata" else shop.database.create_tables_sync(engine)
    with engine.begin() as connection:
        shop.database.send_sync(connection, shop.Account.at("anna").add, "x")
        context = MigrationContext.configure(
            connection, opts={"include_name": lambda name, *_: "quorate" in str(name) or _[0] != "table"}
        )
        assert compare_metadata(context, metadata) == []
    engine.dispose()
