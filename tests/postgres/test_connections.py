"""How many connections a process takes: when it is idle, under load, and from a server that has few."""

import asyncio
import contextlib

import asyncpg
import pytest

import quorate.aio
from app.support.fault_rig import until
from app.tasks.test_queues import Shop
from backends.setups import installed
from postgres.ledger import PATIENCE, eventually, make_app
from postgres.setups import role_of
from postgres.test_shared_server import BACKEND, locked, wait
from quorate.app.tasks.intake import enqueuing
from quorate.backends.watches import Watches
from quorate.errors import Unreachable
from quorate.postgres.database import Database
from quorate.postgres.url import parse_url
from quorate.testing import PostgresServer


@pytest.fixture
def alone(postgres, monkeypatch):
    monkeypatch.delenv("QUORATE_APP_STORE", raising=False)
    monkeypatch.setattr("quorate.postgres.pool.SHRINK_SECONDS", 0.2)
    return postgres.limited_url()


@contextlib.asynccontextmanager
async def counting(server, url):
    """Yield a coroutine function that counts the connections of the role of a URL."""
    observer = await asyncpg.connect(server.url)
    try:
        yield lambda: observer.fetchval("SELECT count(*) FROM pg_stat_activity WHERE usename = $1", role_of(url))
    finally:
        await observer.close()


@contextlib.asynccontextmanager
async def busy(database):
    """Keep more statements waiting than a pool has connections. None of them may fail."""

    async def work():
        while not done.is_set():
            await database.fetch("SELECT pg_sleep(0.02)")

    done = asyncio.Event()
    work_ended = asyncio.gather(*(work() for _ in range(8)))
    try:
        yield
    finally:
        done.set()
        await work_ended


def test_idle_workers_keep_two_connections_and_callers_and_the_relay_one(postgres, alone):
    async def main():
        async with contextlib.AsyncExitStack() as stack:
            count, starts = await stack.enter_async_context(counting(postgres, alone)), []
            for name in "abc":
                app, _ = make_app()
                shop, settings = app.database("shop"), {"search_path": role_of(alone)}
                sizes = {"min_size": 0, "max_size": 1, "max_inactive_connection_lifetime": 1}
                pool = asyncpg.create_pool(alone.partition("?")[0], server_settings=settings, **sizes)
                await shop.create_tables(await stack.enter_async_context(pool))
                starts.append(app.run(alone, name=name, ttl=PATIENCE, provide={"shop": pool}))
            for start in starts:
                await stack.enter_async_context(start)
            app, account = make_app()
            await stack.enter_async_context(app.connect(alone))
            assert await asyncio.gather(*(account(str(key)).deposit(1) for key in range(50))) == [1] * 50
            await eventually(count, 3 * 2 + 1 + 1)

    asyncio.run(main())


def test_renewal_gets_a_second_connection_while_the_first_is_blocked(postgres, alone):
    renewals = f"SELECT max(renewals) FROM {role_of(alone)}.quorate_kv_sessions"

    async def main():
        async with (
            counting(postgres, alone) as count,
            quorate.aio.connect(f"{alone}&timeout=600") as client,
            client.lock("x", lease=5) as lock,
        ):
            await eventually(count, 1)
            async with locked(postgres, f"{role_of(alone)}.quorate_kv_rows"):
                read = asyncio.ensure_future(client.get("k"))
                await eventually(count, 2)
                before = int(postgres.sql(renewals))
                await wait(lambda: int(postgres.sql(renewals)) > before)
            assert await read is None
            await eventually(count, 1)
            assert lock.held

    asyncio.run(main())


def test_client_listens_again_after_its_only_connection_has_ended(postgres, alone):
    async def main():
        async with quorate.aio.connect(alone, timeout=PATIENCE) as client, client.watch("k") as watch:
            watcher = client._core.backend.service._watcher

            async def gets_notifications():
                assert await client.put("k", b"") == (await watch.next(PATIENCE)).revision
                return watcher._is_notified

            await eventually(gets_notifications, True)
            former = watcher._listener
            postgres.sql(f"SELECT pg_terminate_backend({former.driver.get_server_pid()})")
            await wait(lambda: watcher._listener is not former)
            await eventually(gets_notifications, True)

    postgres.sql(f"ALTER ROLE {role_of(alone)} CONNECTION LIMIT 1")
    asyncio.run(main())


def test_urgent_statement_goes_first_and_canceled_ones_keep_no_connection(alone):
    async def main():
        with contextlib.closing(Database(parse_url(f"{alone}&connections=1"))) as database:
            clock, connection = "SELECT clock_timestamp()", await database.pool.acquire()
            early, late, urgent = (asyncio.create_task(database.fetch(clock, is_urgent=True)) for _ in range(3))
            ordinary = asyncio.create_task(database.fetch(clock))
            last_urgent = asyncio.create_task(database.fetch(clock, is_urgent=True))
            await asyncio.sleep(0)
            early.cancel()
            database.pool.release(connection, is_reusable=True)
            asyncio.get_running_loop().call_soon(late.cancel)  # just after it has got the connection
            assert await urgent < await last_urgent < await ordinary
            assert (await database.fetch(BACKEND))[0][0] == connection.driver.get_server_pid()

    asyncio.run(main())


def test_wait_for_a_connection_ends_at_the_timeout_or_when_the_pool_is_closed(alone):
    async def main():
        database = Database(parse_url(f"{alone}&connections=1&timeout=0.1&connect_timeout=60"))
        connection = await database.pool.acquire()
        with pytest.raises(Unreachable, match="did not answer in time"):
            await database.fetch("SELECT")
        asyncio.get_running_loop().call_soon(database.close)
        with pytest.raises(Unreachable, match="has closed it"):
            await database.fetch("SELECT")
        database.pool.release(connection, is_reusable=True)
        assert connection.driver.is_closed()

    asyncio.run(main())


@pytest.mark.slow
def test_busy_pool_grows_and_makes_room_when_the_server_gets_crowded(monkeypatch):
    monkeypatch.setattr("quorate.postgres.pool.SHRINK_SECONDS", 0.2)
    monkeypatch.setattr("quorate.postgres.pool.REFUSED_SECONDS", (0.2, 0.2))

    async def main(server, url):
        with contextlib.closing(Database(parse_url(url))) as database:
            async with counting(server, url) as count:
                async with busy(database):
                    await eventually(count, 4)
                    async with asyncpg.create_pool(server.url, min_size=9):
                        await eventually(count, 2)  # with the observer, 12 of 16 are in use
                    await eventually(count, 4)
                await eventually(count, 1)

    with installed(PostgresServer, {"fsync": "off", "max_connections": 16, "autovacuum": "off"}) as server:
        asyncio.run(main(server, server.limited_url()))


def test_failed_attempt_to_grow_fails_no_request_that_waits_for_a_working_connection(alone):
    async def main():
        with contextlib.closing(Database(parse_url(f"{alone}&timeout=600"))) as database:
            connection, has_failed = await database.pool.acquire(), asyncio.Event()

            async def refuse():
                has_failed.set()
                raise OSError("too many open files")

            database.pool._connect = refuse
            waiting = asyncio.create_task(database.pool.acquire())
            await has_failed.wait()
            database.pool.release(connection, is_reusable=True)
            assert await waiting is connection
            database.pool.release(connection, is_reusable=True)

    asyncio.run(main())


def test_process_that_only_enqueues_keeps_one_connection_and_watches_nothing(postgres, alone, monkeypatch):
    shop, watched, events = Shop(concurrency=8), [], Watches.events
    monkeypatch.setenv("QUORATE_URL", alone)
    monkeypatch.setattr(enqueuing, "_clients", clients := {})
    monkeypatch.setattr(Watches, "events", lambda *arguments: watched.append(arguments[1]) or events(*arguments))

    async def main():
        async with counting(postgres, alone) as count:
            await asyncio.gather(*(asyncio.to_thread(shop.work.enqueue, str(number)) for number in range(20)))
            await shop.work.aenqueue_many((f"many {number}",) for number in range(200))
            await until(count, 1)
        assert watched == []
        async with shop.app.run():
            await until(lambda: len(set(shop.begun)), 220)
        assert (len(shop.begun), bool(watched)) == (220, True)

    try:
        asyncio.run(main())
    finally:
        clients[alone].close()
