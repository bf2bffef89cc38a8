"""A server that Quorate shares with other programs, which take its connections, hold back vacuum and use NOTIFY."""

import asyncio
import contextlib

import asyncpg
import pytest

import quorate.aio
from polling import until
from postgres.ledger import PATIENCE
from postgres.setups import role_of
from quorate.errors import Indeterminate, NoQuorum, Unreachable
from quorate.postgres.database import Database
from quorate.postgres.url import parse_url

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


# A full server


@pytest.mark.parametrize("refusal", ["CONNECTION LIMIT 0", "PASSWORD 'rotated'"])
@pytest.mark.parametrize("how", ["canceled", "refused", "hung up"])
def test_failed_statement_costs_no_connection_that_cannot_be_replaced(postgres, alone, refusal, how):
    async def main():
        with contextlib.closing(Database(parse_url(alone))) as database:
            before = {rows[0][0] for rows in await asyncio.gather(*(database.fetch(BACKEND) for _ in range(2)))}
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
            before = {rows[0][0] for rows in await asyncio.gather(*(database.fetch(BACKEND) for _ in range(2)))}
            with pytest.raises(Unreachable):
                await database.fetch("SELECT pg_sleep(5)", timeout=0.1)
            after = {rows[0][0] for rows in await asyncio.gather(*(database.fetch(BACKEND) for _ in range(2)))}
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
