"""A server that Quorate shares with other programs, which take its connections, hold back vacuum and use NOTIFY."""

import asyncio
import contextlib
import time

import asyncpg
import pytest

import quorate.aio
from backends.setups import installed
from polling import until
from postgres.ledger import PATIENCE
from postgres.setups import connect, role_of, vanish
from postgres.test_conformance import bare_store
from quorate.app.state.store import Address, Commit, Entry, IndexRange
from quorate.backends.postgres.schema import ROUTINES_VERSION, create_statement
from quorate.errors import Indeterminate, NoQuorum, Unreachable
from quorate.postgres.database import Database
from quorate.postgres.url import parse_url
from quorate.testing import PostgresServer
from recipes.waiting import ThreadCall

BACKEND = "SELECT pg_backend_pid()"


@pytest.fixture
def alone(postgres):
    return postgres.limited_url()


@contextlib.asynccontextmanager
async def locked(server, table):
    """Keep all others from using a table, as a migration does."""
    connection = await asyncpg.connect(server.url)
    try:
        await connection.execute(f"BEGIN; LOCK TABLE {table}")
        yield
    finally:
        await connection.close()


async def wait(condition):
    return await asyncio.to_thread(until, condition)


async def backends_of_two_connections(database):
    connections = [await database.pool.acquire() for _ in range(2)]
    for connection in connections:
        database.pool.release(connection, is_reusable=True)
    return {connection.driver.get_server_pid() for connection in connections}


# A full server


@pytest.mark.parametrize("refusal", ["CONNECTION LIMIT 0", "PASSWORD 'rotated'"])
@pytest.mark.parametrize("how", ["canceled", "refused", "hung up"])
def test_failed_statement_costs_no_connection_that_cannot_be_replaced(postgres, alone, refusal, how, monkeypatch):
    monkeypatch.setattr("quorate.postgres.pool.SHRINK_SECONDS", 600.0)

    async def main():
        with contextlib.closing(Database(parse_url(alone))) as database:
            before = await backends_of_two_connections(database)
            postgres.sql(f"ALTER ROLE {role_of(alone)} {refusal}")
            query = "DO $$ BEGIN RAISE lock_not_available; END $$" if how == "refused" else "SELECT pg_sleep(5)"
            await database.fetch("SELECT")
            for _ in range(1 if how == "hung up" else 3):
                with pytest.raises((Unreachable, Indeterminate)):
                    await database.fetch(query, timeout=0.2, may_cancel=how != "hung up")
            assert (await database.fetch(BACKEND))[0][0] in before

    asyncio.run(main())


def test_connections_are_replaced_after_a_failure_if_the_server_has_room(alone):
    async def main():
        with contextlib.closing(Database(parse_url(alone))) as database:
            before = await backends_of_two_connections(database)
            with pytest.raises(Unreachable):
                await database.fetch("SELECT pg_sleep(5)", timeout=0.1)
            after = await backends_of_two_connections(database)
            assert before.isdisjoint(after)

    asyncio.run(main())


def test_holder_keeps_its_lock_when_the_server_is_full_and_statements_time_out(postgres, alone):
    role = role_of(alone)
    renewals = f"SELECT max(renewals) FROM {role}.quorate_kv_sessions"
    postgres.sql(f"ALTER ROLE {role} SET statement_timeout = '300ms'")

    async def main():
        async with quorate.aio.connect(alone, timeout=PATIENCE) as client, client.lock("x", lease=5) as lock:
            await asyncio.gather(*(client.get("k") for _ in range(4)))
            postgres.sql(f"ALTER ROLE {role} CONNECTION LIMIT 0")
            async with locked(postgres, f"{role}.quorate_kv_rows"):
                with pytest.raises(NoQuorum):
                    await client.get("k", timeout=1)
                before = int(postgres.sql(renewals))
                await wait(lambda: not lock.held or int(postgres.sql(renewals)) > before)
            assert lock.held
            await client.put("k", b"", if_fence=("x", lock.token))

    asyncio.run(main())


def test_blocked_requests_leave_a_connection_to_renewals_when_the_server_is_full(postgres, alone):
    role = role_of(alone)
    renewals = f"SELECT max(renewals) FROM {role}.quorate_kv_sessions"
    postgres.sql(f"ALTER ROLE {role} CONNECTION LIMIT 2")

    async def main():
        async with quorate.aio.connect(f"{alone}&timeout=600") as client, client.lock("x", lease=5) as lock:
            await asyncio.gather(*(client.get("k") for _ in range(4)))
            async with locked(postgres, f"{role}.quorate_kv_rows"):
                reads = asyncio.gather(*(client.get("k") for _ in range(4)))
                await wait(lambda: postgres.sql("SELECT 1 FROM pg_locks WHERE NOT granted"))
                before = int(postgres.sql(renewals))
                await wait(lambda: not lock.held or int(postgres.sql(renewals)) > before + 1)
            assert lock.held
            assert await reads == [None] * 4

    asyncio.run(main())


# After a long transaction

PAGES = 1000
BUSY_TABLES = [
    "kv_head",
    "kv_rows",
    "kv_history",
    "kv_sessions",
    "slots",
    "heads",
    "entries",
    "indexed",
    "seals",
    "writers",
]


def bloat(server, schema):
    """Leave what vacuum makes of many old versions of rows: empty pages, which it cannot cut off, and the rows last."""
    statements = ["SET track_counts = off"]
    for name in BUSY_TABLES:
        table = f"{schema}.quorate_{name}"
        statements += [
            f"BEGIN; ALTER TABLE {table} DROP CONSTRAINT quorate_{name}_pkey, SET (fillfactor = 10)",
            f"""DO $$ BEGIN
                ASSERT EXISTS (SELECT FROM {table}), '{table} is empty';
                WHILE pg_relation_size('{table}') < {PAGES} * 8192 LOOP
                    INSERT INTO {table} SELECT t.* FROM (SELECT * FROM {table} LIMIT 1) t, generate_series(1, 2000);
                END LOOP;
            END $$; ROLLBACK""",
            f"WITH old AS (DELETE FROM {table} RETURNING *) INSERT INTO {table} SELECT * FROM old",
            f"VACUUM ANALYZE {table}",
        ]
    server.sql(*statements)


async def use_store(url, key):
    address, everything = Address("Cart", 1, key), IndexRange("Cart", "all", b"", b"\xff")
    entries = (Entry("item", b"i", b"x"), Entry("reminder", b"r", b"", 1.0), Entry("index", b"n", b""))
    async with bare_store(url) as store:
        await store.take(("Cart", 1), 1)
        version = await store.commit(Commit(address, 1, 0, b"head", entries))
        version = await store.commit(Commit(address, 1, version, b"next", (Entry("item", b"i", None),)))
        await store.commit(Commit(Address("Cart", 1, key + b" gone"), 1, 0, b""))
        await store.seal("Cart", "all", key)
        assert await store.load(address) == (version, b"next")
        assert await store.get(address, "reminder", b"r")
        assert await store.scan(address, "reminder", b"", b"\xff", 5)
        assert await store.scan_back(address, "reminder", b"", b"\xff", 5)
        assert await store.keys("Cart", b"", 5)
        assert await store.entries("Cart", "reminder", None, None, 5)
        assert [due async for due in store.due(("Cart", 1), 2.0)]
        assert await store.first_due([("Cart", 1), ("Cart", 2)]) == {("Cart", 1): 1.0, ("Cart", 2): float("inf")}
        assert await store.search(everything, 5, False)
        assert await store.count(everything)
        assert [page async for page in store.dump()]
        await store.purge(time.time() + 7200)
        await store.continuity.refresh()


def use_service(url):
    with connect(url) as client, client.watch("k") as watch, client.lock("x", timeout=PATIENCE):
        for _ in range(3):  # each one cuts the history
            assert client.put("k", bytes(3000)) == watch.next(PATIENCE).revision
        assert client.get("k")
        assert client.range("k", "l")


def test_no_statement_reads_the_empty_pages_that_a_long_transaction_has_left(postgres, alone):
    schema = role_of(alone)
    with connect(alone) as dead:
        session = dead.session(ttl=60)  # it would end if nothing referred to it
        dead.put("owned", b"", session=session)
        vanish(dead)
    asyncio.run(use_store(alone, b"before"))
    postgres.sql(f"UPDATE {schema}.quorate_kv_head SET history_bytes = 64000")
    bloat(postgres, schema)

    asyncio.run(use_store(alone, b"after"))
    use_service(alone)
    postgres.sql(f"CALL {schema}.quorate_kv_restored()")
    with connect(alone) as client:
        assert not client.lock("x").acquire(0)
    # A backend reports its counts when it ends.
    until(lambda: not postgres.sql(f"SELECT 1 FROM pg_stat_activity WHERE usename = '{schema}'"))
    counts = postgres.sql(
        "SELECT relname, heap_blks_read + heap_blks_hit FROM pg_statio_user_tables "
        f"WHERE schemaname = '{schema}' AND pg_relation_size(relid) >= {PAGES} * 8192"
    )
    pages = {name: int(count) for name, count in (line.split("|") for line in counts.split())}
    assert len(pages) == len(BUSY_TABLES)
    assert not {name: count for name, count in pages.items() if count >= PAGES}


@pytest.mark.parametrize("may_replace", [True, False])
def test_client_replaces_earlier_routines_if_it_may_and_works_either_way(postgres, alone, may_replace):
    schema = role_of(alone)
    marker = f"'routines', {ROUTINES_VERSION},"
    earlier = create_statement(60).replace(marker, "").replace("{schema}", f'"{schema}"')
    postgres.sql(f"SET ROLE {schema}", earlier)
    if not may_replace:
        postgres.sql(f"REVOKE CREATE ON SCHEMA {schema} FROM {schema}")
    use_service(alone)
    source = postgres.sql(f"SELECT prosrc FROM pg_proc WHERE oid = '{schema}.quorate_kv_attach'::regproc")
    assert (marker in source) == may_replace


def test_clients_that_start_together_write_the_routines_once(postgres, alone):
    schema = role_of(alone)
    create = create_statement(60).replace("{schema}", f'"{schema}"')
    writers = f"SELECT DISTINCT xmin::text FROM pg_proc WHERE pronamespace = '{schema}'::regnamespace"
    assert postgres.sql(create, writers) == postgres.sql(create, writers) != ""


# NOTIFY


def test_commit_that_waits_for_the_standby_blocks_no_notify_in_other_databases(synchronous, monkeypatch):
    monkeypatch.setattr("quorate.backends.postgres.watch.Watcher.catch_up", lambda self: None)  # no polling
    primary = synchronous.primary
    url = f"{primary.limited_url()}&max_lease=600"
    with connect(url) as client, connect(url) as writer, client.watch("k") as watch:
        session, watcher = writer.session(ttl=600), client._core.backend.service._watcher
        until(lambda: writer.put("k", b"", session=session) and watch.next(PATIENCE) and watcher._is_notified)
        synchronous.standby.stop()
        try:
            write = ThreadCall(lambda: writer.put("k", b"late", session=session))
            until(
                lambda: primary.sql("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query ~ '_commit'")
            )
            primary.sql(r"\connect template1", "SET lock_timeout = '2s'", "NOTIFY theirs")
        finally:
            synchronous.standby.restart()
        assert write.result() == watch.next(PATIENCE).revision


def test_commit_is_not_refused_while_its_notification_waits_for_that_of_another_program(synchronous):
    primary = synchronous.primary
    url = primary.limited_url()
    primary.sql(
        *(f"ALTER ROLE {role_of(url)} SET {line}" for line in ("synchronous_commit = local", "lock_timeout = 1"))
    )
    with connect(url) as writer, connect(url) as reader:
        writer.put("ready", b"")
        synchronous.standby.stop()
        try:
            theirs = ThreadCall(lambda: primary.sql(f"COMMENT ON SCHEMA {role_of(url)} IS 'x'; NOTIFY theirs"))
            until(lambda: primary.sql("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"))
            write = ThreadCall(lambda: writer.increment("k"))
            until(lambda: reader.get("k") and primary.sql("SELECT 1 FROM pg_locks WHERE NOT granted"))
        finally:
            synchronous.standby.restart()
        theirs.result()
        assert (write.result(), reader.get("k").version) == (1, 1)


@pytest.mark.slow
def test_commit_is_not_reported_as_refused_if_its_notification_finds_the_disk_full():
    key = "k" * 1000

    async def main(server):
        async with quorate.aio.connect(server.url, timeout=PATIENCE) as client:
            await client.put("ready", b"")
            stalled = await asyncpg.connect(server.url)
            await stalled.execute("LISTEN theirs")
            await stalled.execute("BEGIN")  # the queue grows until the server has to write it
            for name in ("0" * 4, "0" * 15):  # the second is that of version 17
                segment = server.directory / "data" / "pg_notify" / name
                segment.unlink(missing_ok=True)
                segment.symlink_to("/dev/full")
            assert [await client.increment(key) for _ in range(50)] == list(range(1, 51))
            await stalled.close()

    settings = {"fsync": "off", "synchronous_standby_names": "absent", "synchronous_commit": "local"}
    with installed(PostgresServer, settings) as server:
        asyncio.run(main(server))
        assert "No space left on device" in (server.directory / "log").read_text()
