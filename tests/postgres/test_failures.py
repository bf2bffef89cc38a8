"""Real apps while the database fails: errors are true and have no credentials, nothing is lost, and workers heal."""

import asyncio
import contextlib
import random
import re
from pathlib import Path

import pytest

from postgres import ledger
from postgres.ledger import KEYS, PATIENCE, deposit, eventually, make_app
from postgres.proxy import Proxy
from quorate.errors import (
    AccessDenied,
    CallFailed,
    ConfigError,
    Indeterminate,
    QuorateError,
    Rejected,
    RequestTimeout,
    Unreachable,
    Unsupported,
)

pytestmark = pytest.mark.slow
app, account = make_app()


@pytest.fixture
def store(postgres, caplog):
    yield postgres.limited_url()
    assert not any(postgres.password in caplog.handler.format(record) for record in caplog.get_records("call"))


@pytest.fixture
def schema(store):
    """The name of the schema, and of its role."""
    return store.rpartition("=")[2]


def disconnect(role):
    """Return a statement that ends the connections of a role and waits, which PostgreSQL 13 cannot do by itself."""
    return f"""DO $$ DECLARE pids int[] := ARRAY(SELECT pid FROM pg_stat_activity WHERE usename = '{role}'); BEGIN
        PERFORM pg_terminate_backend(unnest(pids));
        WHILE EXISTS (SELECT FROM pg_stat_activity WHERE pid = ANY(pids)) LOOP
            PERFORM pg_sleep(0.01), pg_stat_clear_snapshot();
        END LOOP;
    END $$"""


def fault(postgres, schema, name):
    """Return the functions that begin and end a fault."""

    def statements(*pair):
        return [lambda statement=statement: postgres.sql(statement, disconnect(schema)) for statement in pair]

    signal = postgres.directory / "data/standby.signal"
    role = f"ALTER ROLE {schema}"
    return {
        "stopped": (postgres.stop, postgres.restart),
        "killed": (postgres.kill, postgres.restart),
        "paused": (postgres.pause, postgres.resume),
        "standby": (lambda: (signal.touch(), postgres.restart()), lambda: postgres.sql("SELECT pg_promote()")),
        "read-only": (
            statements(f"{role} SET default_transaction_read_only = on")[0],
            lambda: postgres.sql(f"{role} RESET ALL"),
        ),
        "password": statements(f"{role} PASSWORD 'other'", f"{role} PASSWORD '{postgres.password}'"),
        "later version": statements(*(f"UPDATE {schema}.quorate_version SET version = {n}" for n in (2, 1))),
        "no tables": statements(f"ALTER SCHEMA {schema} RENAME TO gone", f"ALTER SCHEMA gone RENAME TO {schema}"),
    }[name]


async def refusal(call):
    """Return the error of a call. Its deadline may pass during an attempt, which says nothing about the store."""
    for timeout in (0.35, 0.55, 0.75, 1.05, 1.35, 2.05, 2.55, 3.05, 5.05, 10.05):
        with pytest.raises(QuorateError) as caught:
            await call(timeout)
        if not isinstance(caught.value, RequestTimeout):
            break
    return caught.value


@pytest.mark.parametrize(
    ("name", "kind", "words"),
    [
        ("stopped", Unreachable, "is unavailable"),
        ("killed", Unreachable, "is unavailable"),
        ("standby", Unreachable, "standby|read-only"),
        ("read-only", Unreachable, "read-only"),
        ("password", AccessDenied, "password authentication failed"),
        ("later version", Unsupported, "upgrade Quorate"),
        ("no tables", ConfigError, "does not exist"),
    ],
)
def test_failure_is_reported_and_heals(postgres, url, store, schema, name, kind, words, monkeypatch):
    # A commit on a connection that the fault has just ended would have an unknown outcome, whatever the fault is.
    monkeypatch.setattr("quorate.postgres.pool.TEST_AFTER_IDLE_SECONDS", 0.0)
    begin, end = fault(postgres, schema, name)
    deposit(url, store, 100)

    async def main():
        # A second connection might be opening while the fault begins, and escape it.
        async with app.run(url, store=f"{store}&connections=1", ttl=PATIENCE):
            await account("ben").deposit(50)
            await asyncio.to_thread(begin)
            calls = [lambda t: account("ben", t).add(1), lambda t: account("ben", t).deposit(1)]
            if name == "read-only":
                calls.append(lambda t: account("anna", t).deposit(1))
            else:
                calls.append(lambda t: account("anna", t).balance())  # not in memory, and not reported as 0
            try:
                for call in calls:
                    error = await refusal(call)
                    if isinstance(error, CallFailed):  # it passed through the method
                        assert error.type == kind.__name__
                    else:  # the caller is not the one who lacks a right
                        assert isinstance(error, Rejected if kind is AccessDenied else kind)
                    assert re.search(words, str(error))
                    assert postgres.password not in str(error)
            finally:
                await asyncio.to_thread(end)
            assert await account("ben").deposit(1) == 51
            assert await account("anna").deposit(1) == 101

    asyncio.run(main())


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("stopped", Unreachable),
        ("paused", Unreachable),
        ("password", AccessDenied),
        ("later version", Unsupported),
        ("no tables", ConfigError),
    ],
)
def test_worker_does_not_start_without_its_state(postgres, url, store, schema, name, kind):
    begin, end = fault(postgres, schema, name)
    deposit(url, store)
    begin()
    try:
        with pytest.raises(kind, match=schema) as caught:
            deposit(url, store + "&connect_timeout=0.2" * (name == "paused"))
    finally:
        end()
    assert postgres.password not in str(caught.value)
    assert deposit(url, store) == 2


def test_wrong_password_behind_pgbouncer_is_denied(pgbouncer, url):
    with pytest.raises(AccessDenied):
        deposit(url, pgbouncer.store_url().replace(pgbouncer.password, "wrong"))


@pytest.mark.parametrize("through", ["postgres", "pgbouncer"])
def test_calls_messages_and_reminders_survive_crashes(postgres, url, through, request):
    server = request.getfixturevalue(through)
    sent = dict.fromkeys(KEYS, 0)

    async def pay(key, done):
        while not done.is_set():
            await account(key).transfer("bank", 1)
            sent[key] += 1
            await asyncio.sleep(0.01)

    async def main():
        async with app.run(url, store=server.store_url(), ttl=PATIENCE):
            done = asyncio.Event()
            payers = asyncio.gather(*(pay(key, done) for key in KEYS))
            for victim in (postgres, server):
                await account("anna").plan_bonus(0.2)
                await asyncio.to_thread(victim.kill)
                await asyncio.to_thread(victim.restart)
                await account("ben").deposit(1)
            done.set()
            await payers
            assert {key: -await account(key).balance() for key in KEYS} == sent
            await eventually(account("bank").balance, sum(sent.values()))
            await eventually(account("anna").notes, {"bonus": b"paid"})

    asyncio.run(main())


def test_commit_to_silent_database_is_indeterminate(postgres, url, store):
    deposit(url, store)

    async def main():
        async with Proxy(postgres, store) as proxy, app.run(url, store=f"{proxy.url}&timeout=4"):
            proxy.fault = "delay sync"
            with pytest.raises(CallFailed, match=r"raised Indeterminate.*did not answer in time"):
                await account("anna").add(1)
            assert await account("anna").deposit(1) == 3

    asyncio.run(main())


def test_full_disk_refuses_only_the_commits_that_need_room(postgres, url, store, schema):
    deposit(url, store)
    large = random.Random(1).randbytes(100_000)
    query = f"SELECT pg_relation_filepath(reltoastrelid) FROM pg_class WHERE oid = '{schema}.quorate_entries'::regclass"
    large_values = postgres.directory / "data" / postgres.sql(query)
    kept = large_values.rename(postgres.directory / "kept")
    large_values.symlink_to("/dev/full")

    async def main():
        async with app.run(url, store=store, ttl=PATIENCE):
            keys = [str(number) for number in range(20)]
            await asyncio.gather(*(account(key).note("first", b"") for key in keys))
            writes = (account(key).note("second", large if key == "7" else b"small") for key in keys)
            outcomes = await asyncio.gather(*writes, return_exceptions=True)
            with pytest.raises(CallFailed, match=r"was not stored.*is full: .*No space left on device"):
                raise outcomes.pop(7)
            assert outcomes == [None] * 19
            assert await account("7").notes() == {"first": b""}
            kept.replace(large_values)
            await asyncio.to_thread(postgres.sql, disconnect(schema))  # closes /dev/full
            await account("7").note("second", large)
            assert await account("7").notes() == {"first": b"", "second": large}

    try:
        asyncio.run(main())
    finally:
        with contextlib.suppress(FileNotFoundError):
            kept.replace(large_values)


@pytest.mark.parametrize("method", ["add", "deposit"])
@pytest.mark.parametrize("fault", ["lose request", "lose answer", "delay request"])
def test_connection_lost_during_commit(postgres, url, store, fault, method):
    expected = 10 if method == "deposit" or fault == "lose answer" else 0

    async def main():
        async with Proxy(postgres, store) as proxy, app.run(url, store=proxy.url):
            proxy.fault = fault
            if method == "deposit":  # it is idempotent, and so repeated
                assert await account("anna").deposit(10) == 10
            else:
                with pytest.raises(CallFailed, match=r"raised Indeterminate.*may or may not"):
                    await account("anna").add(10)
            assert proxy.struck.is_set()
            assert await account("anna").balance() == expected
            if fault == "delay request":  # it arrives after a reply has shown the state without it
                proxy.release.set()
                await proxy.answered.wait()

    asyncio.run(main())
    assert deposit(url, store, 0) == expected


def test_message_of_a_commit_that_lands_late_is_delivered_without_a_request(postgres, url, store, schema):
    def set_standby(name):
        postgres.sql(f"ALTER SYSTEM SET synchronous_standby_names = '{name}'", "SELECT pg_reload_conf()")

    async def ask(query):
        return await asyncio.to_thread(postgres.sql, query)

    waits = f"FROM pg_stat_activity WHERE usename = '{schema}' AND wait_event IN ('SyncRep', 'transactionid')"

    async def main():
        async with Proxy(postgres, store) as proxy, app.run(url, store=proxy.url, ttl=PATIENCE):
            await account("anna").deposit(10)
            await asyncio.to_thread(set_standby, "slow")
            try:
                await eventually(lambda: ask("SHOW synchronous_standby_names"), "slow")
                proxy.fault = "hang up"
                with pytest.raises(CallFailed, match=r"raised Indeterminate"):
                    await account("anna").give("bank", 10)
                await eventually(lambda: ask(f"SELECT count(*) {waits}"), "2")  # the commit, and the fence behind it
            finally:
                await asyncio.to_thread(set_standby, "")
            await eventually(account("bank").balance, 10)

    asyncio.run(main())


@pytest.mark.parametrize("fault", ["delay sync", "delay request"])
def test_owner_paused_during_a_write_does_not_block_its_successor(
    postgres, url, store, start_workers, monkeypatch, fault
):
    async def main():
        async with Proxy(postgres, store) as proxy, app.connect(url):
            monkeypatch.setenv("QUORATE_APP_STORE", f"{proxy.url}&timeout=600")
            [owner] = await asyncio.to_thread(start_workers, "owner", program=Path(ledger.__file__))
            await account("anna").deposit(100)
            proxy.fault = fault
            interrupted = asyncio.create_task(account("anna").add(10))
            await proxy.struck.wait()
            owner.pause()
            successor, same_account = make_app()
            async with successor.run(url, store=store):
                balance = await same_account("anna").balance()
                assert balance == (110 if fault == "delay sync" else 100)
                proxy.release.set()
                await proxy.answered.wait()
                owner.kill()
                with pytest.raises(Indeterminate):
                    await interrupted
                assert await same_account("anna").add(1) == balance + 1

    asyncio.run(main())
