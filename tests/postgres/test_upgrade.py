"""The upgrade of tables that Quorate 0.2.0 has created."""

import asyncio
import contextlib
from pathlib import Path

import pytest

from postgres.ledger import deposit, make_app
from postgres.setups import role_of
from postgres.test_conformance import bare_store
from quorate.errors import AccessDenied, QuorateError

pytestmark = pytest.mark.slow


def create_old_tables(postgres, store, owner="postgres"):
    statement = Path(__file__).with_name("tables-0.2.0.sql").read_text(encoding="utf-8")
    postgres.sql(f"SET ROLE {owner}", statement.replace("{schema}", f'"{role_of(store)}"'))


def routines(postgres, schema):
    query = f"SELECT oid::regprocedure, pg_get_function_result(oid), prosrc FROM pg_proc WHERE pronamespace = '{schema}'::regnamespace ORDER BY oid::regprocedure::text"  # noqa: E501
    return postgres.sql(query).replace(schema, "").split()


@pytest.mark.parametrize("isolation", ["read committed", "serializable"])
def test_workers_upgrade_once_beside_an_open_transaction_of_an_old_one(postgres, url, isolation):
    import asyncpg

    store, fresh = postgres.limited_url(), postgres.store_url()
    schema = role_of(store)
    create_old_tables(postgres, store, schema)
    postgres.sql(f"INSERT INTO {schema}.quorate_apps (name, identity, cluster) VALUES ('old', 'old', 'old')")
    take = f"CALL {schema}.quorate_take(1, 'old', '{{Cart}}', '{{1}}', '{{5}}')"
    commit = f"CALL {schema}.quorate_commit(NULL, 1, 'old', '{{Cart}}', '{{1}}', $1, '{{5}}', '{{0}}', '{{1}}', $1{', NULL' * 8})"  # noqa: E501

    async def main():
        async with contextlib.AsyncExitStack() as stack:
            old = await asyncpg.connect(store.partition("?")[0])
            stack.push_async_callback(old.close)
            await old.execute(take)
            assert await old.fetchval(commit, [b"before"]) == [True]
            tables = ", ".join(f"{schema}.quorate_{name}" for name in ("version", "apps", "slots", "heads", "entries"))
            await old.execute(f"BEGIN; LOCK {tables} IN ROW EXCLUSIVE MODE")
            workers = [
                make_app()[0].run(url, store=f"{store}&default_transaction_isolation={isolation}") for _ in "abc"
            ]
            await asyncio.gather(*map(stack.enter_async_context, workers))
            await old.execute("COMMIT")
            assert await old.fetchval(commit, [b"after"]) == [True]
        async with bare_store(fresh):
            pass

    asyncio.run(main())
    assert postgres.sql(f"TABLE {schema}.quorate_version", f"TABLE {schema}.quorate_upgrades").split() == [
        "1",
        "1",
        "2",
        "3",
    ]
    assert routines(postgres, schema) == routines(postgres, role_of(fresh))
    assert deposit(url, store) == 1


def test_role_that_may_not_upgrade_gets_the_statement(postgres, url):
    owners, role = postgres.limited_url(), role_of(postgres.limited_url())
    schema = role_of(owners)
    create_old_tables(postgres, owners, schema)
    postgres.sql(
        f"GRANT USAGE ON SCHEMA {schema} TO {role}",
        f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {schema} TO {role}",
    )
    store = owners.replace(f"//{schema}:", f"//{role}:")
    with pytest.raises(AccessDenied, match="need an upgrade") as caught:
        deposit(url, store)
    statement = str(caught.value).splitlines()[-1]
    postgres.sql(statement, statement)
    assert (deposit(url, store), deposit(url, owners)) == (1, 2)
    assert (
        postgres.sql(f"SELECT DISTINCT proowner::regrole FROM pg_proc WHERE pronamespace = '{schema}'::regnamespace")
        == schema
    )


def test_interrupted_upgrade_leaves_nothing_and_is_repeated(postgres, url):
    import asyncpg

    store = postgres.limited_url()
    schema = role_of(store)
    create_old_tables(postgres, store, schema)
    before = routines(postgres, schema)

    async def main():
        other = await asyncpg.connect(postgres.url)
        try:
            # The upgrade waits for this name when it has done all of upgrade 1, and a part of upgrade 2.
            await other.execute(f"BEGIN; CREATE TABLE {schema}.quorate_seals ()")
            starting = asyncio.ensure_future(make_app()[0].run(url, store=store).__aenter__())
            waiting = "SELECT pg_terminate_backend(pid) FROM pg_locks WHERE NOT granted AND locktype = 'transactionid'"
            while not await other.fetch(waiting):
                assert not starting.done(), starting.exception()
            with pytest.raises(QuorateError):
                await starting
        finally:
            await other.close()

    asyncio.run(main())
    assert routines(postgres, schema) == before
    assert deposit(url, store) == 1
    assert postgres.sql(f"TABLE {schema}.quorate_upgrades").split() == ["1", "2", "3"]
