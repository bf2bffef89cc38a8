"""Renamed schemas and copied databases never act on their original, and never serve beside it."""

import asyncio
import contextlib
import subprocess

import pytest

from app.support.fault_rig import Gate, end_session, until
from cli.running import invoke
from postgres.copying import database, dump_of
from postgres.ledger import PATIENCE, deposit, make_app
from postgres.setups import connect
from postgres.test_upgrade import create_old_tables
from quorate.errors import ConfigError, Unreachable

pytestmark = pytest.mark.slow
app, account = make_app()


@pytest.fixture
def adopt(tmp_path):
    def run(url, store, *options):
        result = invoke("app", "adopt", "ledger", "--url", url, "--store", store, *options, cwd=tmp_path)
        return result.exit_code, " ".join(result.output.split())

    return run


@pytest.mark.parametrize("is_upgraded", [True, False])
def test_renamed_schema_is_refused_until_it_is_adopted_as_such(postgres, url, adopt, is_upgraded):
    name = f"production_{is_upgraded}".lower()
    production, staging = postgres.store_url(name), postgres.store_url(f"{name}_staging")
    if is_upgraded:
        deposit(f"{url}-former", production, 0)
    else:
        create_old_tables(postgres, production)
        postgres.sql(f"INSERT INTO {name}.quorate_apps (name, identity) VALUES ('ledger', 'old')")
    postgres.sql(f"ALTER SCHEMA {name} RENAME TO {name}_staging")
    assert deposit(url, production, 100) == 100
    with pytest.raises(ConfigError, match=f"was renamed.*act on the schema {name}: .*adopt ledger --renamed"):
        deposit(f"{url}-staging", staging)
    code, output = adopt(f"{url}-staging", staging)
    assert (code, "was renamed" in output) == (2, True)
    assert adopt(f"{url}-staging", staging, "--renamed", "--leave-enqueued")[0] == 0
    assert (deposit(f"{url}-staging", staging), deposit(url, production)) == (1, 101)


def test_restored_dump_is_refused_until_it_is_adopted(postgres, url, adopt):
    original = database(postgres, "dumped")

    async def main():
        async with app.run(url, store=original, ttl=PATIENCE):
            await account("anna").deposit(100)
            copy = await asyncio.to_thread(lambda: database(postgres, "undumped", dump_of(postgres, original)))
            with pytest.raises(ConfigError, match=r"is a copy of the database.*dumped.*quorate app adopt ledger"):
                await asyncio.to_thread(deposit, url, copy)
            assert await account("anna").deposit(50) == 150
            return copy

    copy = asyncio.run(main())
    with pytest.raises(ConfigError, match="is a copy"):
        deposit(url, copy)
    assert adopt(url, copy)[0] == 0
    assert deposit(url, copy) == 101
    with pytest.raises(ConfigError, match="belongs to another cluster"):
        deposit(url, original)


def test_promoted_clone_does_not_serve_beside_its_original(postgres, url):
    original = postgres.store_url()

    async def main():
        async with app.run(url, store=original, ttl=PATIENCE):
            await account("anna").deposit(100)
            await asyncio.to_thread(clone.follow, postgres)
            await asyncio.to_thread(clone.promote)
            with pytest.raises(ConfigError, match="is a copy"):
                await asyncio.to_thread(deposit, url, copy)

    with postgres.standby() as clone:
        copy = original.replace(f":{postgres.port}/", f":{clone.port}/")
        asyncio.run(main())
        assert deposit(url, copy) == 101  # a failover to a new address


def test_worker_that_was_away_does_not_join_again_beside_workers_on_a_clone(postgres, url, caplog):
    original = postgres.store_url()

    async def main():
        async with app.run(url, store=original, ttl=PATIENCE) as away:
            await account("anna").deposit(100)
            await asyncio.to_thread(clone.follow, postgres)
            await asyncio.to_thread(clone.promote)
            gate, join = Gate(), away.membership._join

            async def join_later():
                await gate.wait()
                return await join()

            away.membership._join = join_later
            await end_session(away)
            assert await asyncio.to_thread(deposit, url, copy) == 101
            gate.open()
            await until(lambda: any("cannot join" in line and "is a copy" in line for line in caplog.messages))
            await asyncio.to_thread(postgres.restart)  # which must not take the record back
            caplog.clear()
            await until(lambda: any("cannot join" in line and "is a copy" in line for line in caplog.messages))
            assert not away.host.owned

    with postgres.standby() as clone:
        copy = original.replace(f":{postgres.port}/", f":{clone.port}/")
        asyncio.run(main())


def test_new_address_of_the_same_server_is_remembered(postgres, url):
    store = database(postgres, "moved")
    renamed = store.replace("127.0.0.1", "localhost")
    assert (deposit(url, store), deposit(url, renamed)) == (1, 2)
    database(postgres, "moved", dump_of(postgres, store))
    assert deposit(url, renamed) == 3


def test_database_whose_restore_is_not_finished_is_not_read(postgres, url):
    store = database(postgres, "unfinished")
    assert deposit(url, store, 100) == 100
    dump = dump_of(postgres, store)
    database(postgres, "unfinished")

    def restore(*sections):
        options = [f"--section={section}" for section in sections]
        subprocess.run([postgres._programs / "pg_restore", *options, "-d", store], input=dump, check=True)

    restore("pre-data", "data")
    with pytest.raises(Unreachable, match="let the restore finish"):
        deposit(url, store)
    restore("post-data")
    assert deposit(url, store) == 101


def test_database_that_is_replaced_in_place_is_followed_only_if_it_is_complete(postgres, url):
    store = database(postgres, "replaced")
    app, account = make_app(slots=1)  # no other slot is taken while the dump runs

    async def main():
        async with app.run(url, store=store, ttl=PATIENCE):
            await account("anna").deposit(100)
            dump = await asyncio.to_thread(dump_of, postgres, store)
            await asyncio.to_thread(database, postgres, "replaced", dump)  # as a major upgrade does
            assert await account("anna").deposit(50) == 150
            assert await asyncio.to_thread(deposit, url, store, 0, slots=1) == 150
            await account("anna").deposit(1)
            await asyncio.to_thread(database, postgres, "replaced", dump)
            with pytest.raises(ConfigError, match="replaced by a copy that lacks acknowledged commits"):
                await account("anna").deposit(1)

    asyncio.run(main())


@pytest.mark.parametrize("is_alone", [False, True])
def test_copy_without_rows_is_named_with_its_remedy(postgres, url, is_alone):
    original, copy = database(postgres, "with_rows"), database(postgres, "without_rows")
    assert deposit(original if is_alone else url, original, name="original") == 1
    dump = subprocess.run([postgres._programs / "pg_dump", "--schema-only", original], capture_output=True, check=True)
    subprocess.run([postgres._programs / "psql", "-Xq", copy], input=dump.stdout, capture_output=True, check=True)
    with pytest.raises(ConfigError, match="pg_dump --schema-only") as caught:
        deposit(copy if is_alone else url, copy)
    if is_alone:
        with connect(copy) as client, pytest.raises(ConfigError, match="pg_dump --schema-only"):
            client.get("key")
    postgres.sql(r"\connect without_rows", str(caught.value).partition("run: ")[2])
    assert deposit(copy if is_alone else url, copy) == 1


@pytest.mark.parametrize("is_alone", [False, True])
def test_restore_that_has_not_reached_the_rows_is_not_taken_for_an_empty_copy(postgres, url, is_alone):
    store = database(postgres, "early")
    deposit(store if is_alone else url, store)
    dump = dump_of(postgres, store)
    database(postgres, "early")
    subprocess.run([postgres._programs / "pg_restore", "--section=pre-data", "-d", store], input=dump, check=True)
    with pytest.raises(Unreachable, match="let the restore finish"):
        asyncio.run(attach(store)) if is_alone else deposit(url, store)


async def attach(url):
    """Make one attempt. A client would repeat it until its timeout."""
    from quorate.backends.postgres.channel import StatementChannel
    from quorate.postgres.url import parse_url

    channel = StatementChannel(parse_url(url), lambda has_lost: None)
    with contextlib.closing(channel.database):
        await channel.attached()


def test_tables_with_state_are_never_to_be_dropped(postgres, url):
    store = database(postgres, "damaged")
    deposit(url, store)
    postgres.sql(r"\connect damaged", "TRUNCATE quorate.quorate_version")
    with pytest.raises(Unreachable, match="restore") as caught:
        deposit(url, store)
    assert "DROP" not in str(caught.value)
