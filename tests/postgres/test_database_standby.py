"""The outbox and transactional steps do not rely on a commit whose wait for the standby was cut short."""

import asyncio
import contextlib
from functools import partial

import asyncpg
import pytest
from django.db import connections

import quorate.app as q
from app.support.apps.outbox_app import create_shop
from app.support.event_loop import LONGEST_WAIT, in_event_loop
from app.support.fault_rig import until
from postgres.ledger import PATIENCE
from postgres.setups import role_of
from postgres.standbys import interrupt, next_waiter, paused, promote_paused, waiters
from postgres.teams import DRIVERS, open_team_on_pair
from postgres.test_transactional_steps import declare, ledger_of, marks_of, status_of
from quorate.app.database import rows
from quorate.app.database.offline import measure_outbox_at
from quorate.app.django.outages import wait_for_database
from quorate.errors import Indeterminate
from quorate.testing import run_app

CAUSES = ["pg_cancel_backend", "pg_terminate_backend"]
GATE = """CREATE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END $$;
    CREATE TRIGGER gate BEFORE DELETE ON quorate_outbox EXECUTE FUNCTION gate()"""
WARNING_AT_COMMIT = """CREATE TABLE ledger (cents integer);
    CREATE FUNCTION warn() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE WARNING 'late'; RETURN NULL; END $$;
    CREATE CONSTRAINT TRIGGER warn AFTER INSERT ON ledger INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION warn()"""


@pytest.fixture(autouse=True)
def patient_relay(monkeypatch):
    """Leave it to the tests to end the relay's waits."""
    monkeypatch.setattr("quorate.app.database.relay.SILENCE_SECONDS", LONGEST_WAIT)
    monkeypatch.setattr("quorate.app.database.relay.TIMEOUT_SECONDS", LONGEST_WAIT)


def count_rows(pair, team):
    return int(pair.primary.sql(f"SELECT count(*) FROM {team.schema}.quorate_outbox"))


@contextlib.asynccontextmanager
async def holding_back_deletions(pair, team):
    """Let the relay read the outbox, but not delete from it."""
    connection = await asyncpg.connect(pair.primary.url)
    try:
        await connection.execute(f"SET search_path = {team.schema}; {GATE}; SELECT pg_advisory_lock(1)")
        yield
    finally:
        await connection.close()


async def until_deletion_waits(pair):
    query = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query LIKE 'DELETE%'"
    await until(lambda: asyncio.to_thread(pair.primary.sql, query), "1")


@pytest.mark.parametrize("cause", CAUSES)
@in_event_loop
async def test_rows_take_effect_once_although_a_failover_undoes_their_deletion(synchronous, cause):
    shop = create_shop()
    accounts = [shop.Account.at(f"account {number}", timeout=PATIENCE) for number in range(10)]
    async with open_team_on_pair("asyncpg", synchronous) as team, contextlib.AsyncExitStack() as stack:
        rig = await stack.enter_async_context(run_app(shop.app, provide={"db": team.pool}))
        async with holding_back_deletions(synchronous, team):
            async with team.transaction() as transaction:
                for number in range(300):
                    await transaction.send(shop.database, accounts[number % 10].add, str(number))
            await until_deletion_waits(synchronous)
            stack.enter_context(paused(synchronous.standby))
        await interrupt(synchronous, await next_waiter(synchronous), cause)
        await next_waiter(synchronous)
        await promote_paused(synchronous)
        await until(lambda: asyncio.to_thread(count_rows, synchronous, team), 0)
        await rig.settle()
        entries = [int(entry) for account in accounts for entry in await account.entries()]
    assert len(entries) == 300
    assert sorted(entries) == list(range(300))


@in_event_loop
async def test_row_that_a_failover_loses_has_no_effect(synchronous):
    shop = create_shop()
    anna = shop.Account.at("anna", timeout=PATIENCE)

    async def send(entry):
        async with team.transaction() as transaction:
            await transaction.send(shop.database, anna.add, entry)

    async with open_team_on_pair("asyncpg", synchronous) as team, run_app(shop.app, provide={"db": team.pool}) as rig:
        with paused(synchronous.standby):
            sending = asyncio.create_task(send("lost"))
            await interrupt(synchronous, await next_waiter(synchronous))
            await sending
            await interrupt(synchronous, await next_waiter(synchronous))  # the relay has read the row
            await next_waiter(synchronous)
            await promote_paused(synchronous)
        await send("kept")
        await until(lambda: asyncio.to_thread(count_rows, synchronous, team), 0)
        await rig.settle()
        assert await anna.entries() == ["kept"]


@pytest.mark.parametrize("request_name", ["has_rows", "last_rows", "count_rows", "measure", "offline"])
@in_event_loop
async def test_nobody_is_told_that_a_row_is_gone_before_the_standby_knows(synchronous, request_name):
    """The owner of a run would erase it, and an operator would remove its workflow."""
    shop = create_shop()
    async with open_team_on_pair("asyncpg", synchronous) as team, run_app(shop.app, provide={"db": team.pool}) as rig:
        await rig.settle()
        relay = shop.database.definition.cls.at(timeout=PATIENCE)
        ask, empty = {
            "has_rows": (lambda: relay.has_rows([(1, 1)]), [False]),
            "last_rows": (relay.last_rows, {}),
            "count_rows": (lambda: relay.count_rows({"Account": 1}), 0),
            "measure": (lambda: rig.running.databases.measure_outbox("db"), {}),
            "offline": (lambda: measure_outbox_at(synchronous.primary.store_url(team.schema), "shop", "db"), {}),
        }[request_name]
        with paused(synchronous.standby):
            asking = asyncio.ensure_future(ask())
            await until(lambda: asking.done() or bool(waiters(synchronous)))
            assert not asking.done()
        assert await asking == empty


@pytest.mark.parametrize("driver", DRIVERS)
@in_event_loop
async def test_step_has_no_result_while_its_commit_is_unconfirmed(synchronous, url, driver):
    primary = synchronous.primary
    database = primary.limited_url()
    for setting in ("client_min_messages = error", "synchronous_commit = off"):
        primary.sql(f"ALTER ROLE {role_of(database)} SET {setting}")
    async with DRIVERS[driver](database.partition("?")[0], False) as team:
        await team.create_tables()
        await team.execute("CREATE TABLE ledger (cents integer)")
        app, book = declare(team, retry=q.Retry(attempts=1))
        async with app.run(url, provide={"shop": team.pool}, ttl=PATIENCE):
            with paused(synchronous.standby):
                run = await book.start(5)
                await interrupt(synchronous, await next_waiter(synchronous))
                await next_waiter(synchronous)  # the next attempt has found the mark
                assert await status_of(run) == "running"
            assert await run.result(timeout=PATIENCE) == 5
        assert await ledger_of(team) == [5]


@in_event_loop
async def test_step_runs_again_if_a_failover_loses_its_commit(synchronous, url):
    async with open_team_on_pair("asyncpg", synchronous) as team:
        await team.execute("CREATE TABLE ledger (cents integer)")
        app, book = declare(team, retry=q.Retry(attempts=None, pause=0.1))
        async with app.run(url, provide={"shop": team.pool}, ttl=PATIENCE):
            with paused(synchronous.standby):
                run = await book.start(5)
                await interrupt(synchronous, await next_waiter(synchronous))
                await next_waiter(synchronous)
                await promote_paused(synchronous)
            assert await run.result(timeout=PATIENCE) == 5
        assert await ledger_of(team) == [5]


@in_event_loop
async def test_django_does_not_run_the_callbacks_of_an_unconfirmed_commit(synchronous, url):
    app, called = q.App("shop"), []
    async with DRIVERS["django"](synchronous.primary.limited_url().partition("?")[0], False) as team:
        await team.create_tables()

        @app.task(transaction=app.database("shop"))
        def book(connection, name: str) -> None:
            connection.on_commit(lambda: called.append(name))

        async with app.run(url, provide={"shop": team.pool}, ttl=PATIENCE):
            await book.execute("confirmed")
            await until(lambda: marks_of(team), [])
            with paused(synchronous.standby):
                run = await book.start("interrupted")
                await interrupt(synchronous, await next_waiter(synchronous))
                await next_waiter(synchronous)
            await run.result(timeout=PATIENCE)
    assert called == ["confirmed"]


@in_event_loop
async def test_task_of_django_enqueues_again_after_an_unconfirmed_commit(synchronous, url):
    shop = create_shop()
    async with DRIVERS["django"](synchronous.primary.limited_url().partition("?")[0], False) as team:
        await team.create_tables()

        @shop.app.task(retry=q.Retry(attempts=1))
        def enqueue() -> None:
            with contextlib.closing(connections[team.pool]) as connection:
                wait_for_database(connection, lambda: shop.database.send_sync(connection, checkout.start, 5))

        checkout = shop.Checkout.at("o1", timeout=PATIENCE)
        async with shop.app.run(url, provide={"db": team.pool}, ttl=PATIENCE):
            with paused(synchronous.standby):
                run = await enqueue.start()
                await interrupt(synchronous, await next_waiter(synchronous))
                await until(lambda: len(waiters(synchronous)), 2)  # the second insert, and the relay
            await run.result(timeout=PATIENCE)
            assert await checkout.result(missing="wait", timeout=PATIENCE) == 5


async def send_without_transaction(driver, team, database, *call):
    def send_sync():
        if driver == "django":
            with contextlib.closing(connections[team.pool]) as connection:
                database.send_sync(connection, *call)
        elif driver == "psycopg":
            with team.pool.connection() as connection:
                connection.autocommit = True
                database.send_sync(connection, *call)
        else:
            with team.pool.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
                database.send_sync(connection, *call)

    if not team.is_async:
        return await asyncio.to_thread(send_sync)
    engine = driver != "asyncpg" and team.pool.execution_options(isolation_level="AUTOCOMMIT")
    async with engine.connect() if engine else team.pool.acquire() as connection:
        return await database.send(connection, *call)


@pytest.mark.parametrize(
    "driver", ["asyncpg", "psycopg", "django", "async alchemy", "alchemy with pg8000", "alchemy with psycopg2"]
)
@in_event_loop
async def test_send_without_a_transaction_reports_an_unconfirmed_row(synchronous, driver):
    shop = create_shop()
    async with DRIVERS[driver](synchronous.primary.limited_url().partition("?")[0], False) as team:
        await team.create_tables()
        send = partial(send_without_transaction, driver, team, shop.database, shop.Account.at("anna").add, "entry")
        await send()
        with paused(synchronous.standby):
            sending = asyncio.create_task(send())
            await interrupt(synchronous, await next_waiter(synchronous))
            with pytest.raises(Indeterminate, match="standby does not confirm"):
                await sending


@in_event_loop
async def test_warning_of_a_deferred_trigger_is_not_mistaken_without_a_standby(postgres):
    """psycopg2 does not say where a warning comes from."""
    async with DRIVERS["alchemy with psycopg2"](postgres.limited_url().partition("?")[0], False) as team:
        await team.execute(WARNING_AT_COMMIT)
        async with team.borrow() as transaction:
            await transaction.execute("INSERT INTO ledger VALUES (5)")
        assert await ledger_of(team) == [5]


@pytest.mark.parametrize("may_insert_marks", [True, False])
@in_event_loop
async def test_at_most_five_server_processes_wait_for_the_standby_on_behalf_of_readers(synchronous, may_insert_marks):
    table = rows.OutboxTable("shop/db", "postgresql")
    is_queued = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'advisory'"
    async with open_team_on_pair("asyncpg", synchronous) as team:
        if not may_insert_marks:
            await team.execute("REVOKE ALL ON quorate_marks FROM CURRENT_USER")
        with paused(synchronous.standby):
            reads = asyncio.gather(*(team._sql.run(table.find([(1, 1)]), team._sql.transaction()) for _ in range(7)))
            await until(lambda: (len(waiters(synchronous)), synchronous.primary.sql(is_queued)), (5, "2"))
        assert await reads == [set()] * 7
        assert synchronous.primary.sql(f"TABLE {team.schema}.quorate_marks") == ""
