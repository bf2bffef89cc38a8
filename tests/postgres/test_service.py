"""PostgreSQL as the coordination service: its URL, tables, rights, sessions and history.

`tests/backends` and `pytest --over postgres` test what it shares with the other services.
"""

import asyncio
import contextlib
import gc
import os
import secrets
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import quorate
from polling import until
from postgres.ledger import PATIENCE
from postgres.setups import connect, role_of, vanish
from quorate.backends.urls import is_service_url, parse_service_url
from quorate.client.urls import parse_url
from quorate.errors import AccessDenied, Compacted, ConfigError, LimitExceeded, NoQuorum, Unsupported
from quorate.postgres.database import Database
from quorate.store.views import EventKind


@pytest.fixture
def alone(postgres):
    return postgres.limited_url()


def test_url_has_the_options_of_a_store_and_of_a_client():
    url = parse_service_url("'postgresql+asyncpg://anna:secret@db1,[::1]:6/shop?namespace=a&label=me&timeout=2&ssl=1'")
    assert url.hosts == (("db1", 5432), ("::1", 6))
    assert (url.namespace, url.timeout, url.options["label"]) == ("a/", 2.0, "me")
    assert url.shown == "postgresql://db1,[::1]:6/shop?schema=quorate"
    assert "secret" not in repr(url)
    assert not any(option in dsn for dsn in url.database.dsns for option in ("namespace", "label", "max_lease"))
    assert parse_service_url("postgres:///shop?host=/run/postgresql").hosts == ()
    assert not is_service_url("postgres:7400")


@pytest.mark.parametrize(
    ("url", "advice"),
    [
        ("postgresql://anna:se/cret@db/shop", "percent-encoded"),
        ("postgresql:/anna:se_cret@db/shop", "expected postgresql://USER"),
        ("postgresql://anna:cret@db/shop?max_lease=0", "max_lease.*from 1 to 3600"),
        (f"postgresql://anna:cret@db/shop?label={'x' * 1000}", "label too long"),
    ],
    ids=["slash", "scheme", "max_lease", "label"],
)
def test_invalid_url_is_explained_without_its_password(url, advice):
    with pytest.raises(ConfigError, match=advice) as caught:
        parse_service_url(url)
    assert "cret" not in str(caught.value)


def test_commands_for_nodes_name_the_database():
    with pytest.raises(ConfigError, match=r"\*\*\*@db.*this is PostgreSQL"):
        parse_url("postgres://anna:secret@db/shop")


def test_missing_driver_is_named(alone):
    program = "import sys; sys.modules['asyncpg'] = None; import quorate; quorate.connect(sys.argv[1])"
    result = subprocess.run([sys.executable, "-c", program, alone], capture_output=True, text=True)
    assert result.stderr.endswith("ConfigError: PostgreSQL needs the package asyncpg: pip install asyncpg\n")


@pytest.mark.parametrize("patch", ["", "from gevent import monkey; monkey.patch_all()"], ids=["threads", "gevent"])
def test_program_that_names_its_host_exits_with_an_open_client(alone, patch):
    program = f"{patch}\nimport quorate, sys\nprint(quorate.connect(sys.argv[1], timeout=60).increment('count'))"
    command = [sys.executable, "-c", program, alone.replace("127.0.0.1", "localhost")]
    result = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE)
    assert (result.stdout, result.stderr) == ("1\n", "")


def test_wrong_password_database_or_right_is_named(postgres, alone):
    role = role_of(alone)
    for url, error, text in [
        (alone.replace(postgres.password, "wrong"), AccessDenied, "password authentication failed"),
        (alone.replace("/postgres?", "/nowhere?"), ConfigError, '"nowhere" does not exist'),
        (f"{alone}&schema=theirs", AccessDenied, 'needs USAGE and CREATE on the schema "theirs"'),
    ]:
        with connect(url) as client:
            for call in (lambda: client.get("a"), lambda: client.put("a", b""), client.lock("a").acquire):
                with pytest.raises(error, match=text):
                    call()
    with connect(alone) as client:
        client.put("a", b"")
        postgres.sql(f"REVOKE INSERT ON {role}.quorate_kv_rows FROM {role}")
        with pytest.raises(AccessDenied, match=r"quorate_kv_rows.*GRANT SELECT, INSERT"):
            client.put("b", b"")
        postgres.sql(f"GRANT INSERT ON {role}.quorate_kv_rows TO {role}")
        client.put("b", b"")


def test_standby_is_not_used(postgres, alone):
    with connect(alone) as client:
        client.put("a", b"")
    with (
        postgres.standby() as standby,  # the shared one may have missed WAL while other tests restarted its primary
        quorate.connect(alone.replace(f":{postgres.port}/", f":{standby.port}/")) as client,
    ):
        assert standby.sql(f"SELECT to_regclass('{role_of(alone)}.quorate_kv_rows')")
        with pytest.raises(NoQuorum):
            client.get("a", timeout=0.1)
        until(lambda: "it is a standby" in client._core.backend.service.trouble)


def test_tables_of_a_later_version_are_refused_and_left_alone(postgres, alone):
    with connect(alone) as running:
        running.put("a", b"")
        postgres.sql(f"UPDATE {role_of(alone)}.quorate_kv_head SET version = 2")
        with connect(alone) as new:
            for client in (running, new):
                with pytest.raises(Unsupported, match="later version; upgrade Quorate"):
                    client.get("a")


def test_renamed_schema_does_not_act_on_its_namesake(postgres):
    old, new = postgres.store_url("kv_old"), postgres.store_url("kv_new")
    with connect(old) as client:
        client.put("where", b"first")
    postgres.sql("ALTER SCHEMA kv_old RENAME TO kv_new")
    with connect(old) as namesake, connect(new) as renamed:
        namesake.put("where", b"second")
        assert (renamed.get("where").value, namesake.get("where").value) == (b"first", b"second")


@pytest.mark.parametrize("isolation", ["read committed", "serializable"])
def test_clients_that_start_together_get_revisions_in_commit_order(postgres, alone, isolation):
    postgres.sql(f"ALTER ROLE {role_of(alone)} SET default_transaction_isolation = '{isolation}'")

    def write(number):
        with connect(alone) as client:
            return [(client.put(f"k/{number}", b"%d" % count), number, count) for count in range(25)]

    with ThreadPoolExecutor(4) as pool, connect(alone) as client:
        writers = [pool.submit(write, number) for number in range(4)]
        with client.watch("k/", prefix=True, revision=1) as watch:
            events = [watch.next(PATIENCE) for _ in range(100)]
    written = sorted(write for writer in writers for write in writer.result())
    assert [(event.revision, int(event.key[2:]), int(event.value)) for event in events] == written


def test_longest_lease_comes_from_the_client_that_created_the_tables(alone):
    with connect(f"{alone}&max_lease=7") as first, connect(f"{alone}&max_lease=100") as second:
        first.wait_ready(PATIENCE)
        second.put("plain", b"")  # in a session of 7 s, not the usual 10
        assert second.capabilities.ttl_range == (0.5, 7.0)
        with pytest.raises(LimitExceeded, match="at most 7 s, but 8 s was requested"):
            second.lock("x", lease=8).acquire()
        with pytest.raises(LimitExceeded, match="choose a longer lease"):
            second.session(ttl=0.4)


def test_single_waiter_ends_the_session_of_a_dead_holder_after_a_whole_lease(alone):
    with connect(alone) as dead, connect(alone) as waiter:
        lock = dead.lock("x", lease=2)
        assert lock.acquire(PATIENCE)
        token = lock.token
        vanish(dead)
        arrived = time.monotonic()
        with waiter.lock("x", timeout=PATIENCE) as successor:
            assert time.monotonic() - arrived >= 2
            assert not lock.held
            assert successor.token > token


def die_with_lock(url, lease):
    """Leave the lock "x" to a dead holder, and return its token."""
    with connect(url) as dead:
        lock = dead.lock("x", lease=lease)
        assert lock.acquire(PATIENCE)
        token = lock.token
        vanish(dead)
        until(lambda: not lock.held)
    return token


@pytest.mark.parametrize("timeout", [0, 0.2])
def test_program_that_does_not_wait_for_a_lease_frees_the_lock_of_a_dead_holder(postgres, alone, timeout):
    token = die_with_lock(alone, lease=2)
    postgres.sql(f"UPDATE {role_of(alone)}.quorate_kv_sessions SET renewed_at = now() - interval '1 hour'")
    arrived = time.monotonic()
    with connect(alone) as job:
        with job.lock("other", timeout=PATIENCE):
            pass  # opening the session may take longer than the timeout
        lock = job.lock("x")
        assert lock.acquire(timeout)
        assert time.monotonic() - arrived >= 2  # the time of day has ended nothing
        assert lock.token > token


def test_command_that_does_not_wait_runs_after_its_holder_has_died(alone):
    die_with_lock(alone, lease=2)
    command = [sys.executable, "-m", "quorate", "lock", "--nonblock", "x", "--", "echo", "ran"]
    environment = {**os.environ, "QUORATE_URL": alone}
    until(lambda: subprocess.run(command, env=environment, capture_output=True, timeout=PATIENCE).stdout == b"ran\n")


@pytest.mark.parametrize("hours", [-1, 1])
def test_try_takes_no_lock_from_a_live_holder_that_looks_overdue(postgres, alone, hours):
    with connect(alone) as holder, holder.lock("x") as lock:
        postgres.sql(f"UPDATE {role_of(alone)}.quorate_kv_sessions SET renewed_at = now() + interval '{hours} hour'")
        with connect(alone) as job:
            assert not job.lock("x").acquire(0)
        holder.put("a", b"", if_fence=("x", lock.token))


def test_try_does_not_wait_for_a_holder_that_is_not_overdue(alone):
    with connect(f"{alone}&max_lease=3600") as dead, connect(alone) as job:
        lock = dead.lock("x", lease=3600)
        assert lock.acquire(PATIENCE)
        vanish(dead)
        assert not job.lock("x").acquire(0)


def test_reasons_for_holders_that_never_read_them_do_not_pile_up(postgres, alone):
    reasons = f"SELECT encode(value, 'escape') FROM {role_of(alone)}.quorate_kv_rows WHERE key LIKE '%/revoked/%'"
    with connect(alone) as operator:
        for number in range(3):
            with connect(alone) as dead:
                lock = dead.lock("x")
                assert lock.acquire(PATIENCE)
                session = dead._core.backend.pooled(10).session
                vanish(dead)
            operator.lock("x").force_release(f"host {number} is off")
            assert postgres.sql(reasons) == f"host {number} is off"
            service = operator._core.backend.service
            service._thread.ask(service._supervisor._end, session, None).wait(PATIENCE)


def test_cancellation_at_any_step_of_connecting_logs_nothing(alone, caplog):
    async def cancel_after(steps):
        with contextlib.closing(Database(parse_service_url(alone).database)) as database:
            fetching = asyncio.create_task(database.fetch("SELECT"))
            for _ in range(steps):
                await asyncio.sleep(0)
            fetching.cancel()
            await asyncio.wait([fetching])

    for steps in range(20):
        asyncio.run(cancel_after(steps))
    gc.collect()
    assert "never retrieved" not in caplog.text


def test_client_that_only_watches_removes_what_a_dead_one_left(postgres, alone):
    with connect(alone) as dead:
        dead.put("owned", b"mine", session=(session := dead.session(ttl=2)))
        revision = dead.get("owned").mod_revision
        vanish(dead)
        with connect(alone) as reader, reader.watch("owned", revision=revision) as watch:
            event = watch.next(PATIENCE)
    assert (event.kind, event.value, event.session) == (EventKind.DELETE, b"mine", session.id)
    assert postgres.sql(f"SELECT count(*) FROM {role_of(alone)}.quorate_kv_sessions") == "0"


def test_watch_resumes_with_every_change_of_a_long_history(alone):
    values = [os.urandom(400_000) for _ in range(8)]  # several pages
    with connect(alone) as client:
        client.put("k/gone", b"before")
        start = client.put("k/big", b"before")
        revisions = [client.put("k/big", value) for value in values]
        client.delete("k/gone")
        with client.watch("k/", prefix=True, revision=start) as watch:
            *puts, deletion = (watch.next(PATIENCE) for _ in range(9))
    assert [(put.revision, put.value) for put in puts] == list(zip(revisions, values, strict=True))
    assert (deletion.kind, deletion.key, deletion.value) == (EventKind.DELETE, b"k/gone", b"before")


def test_history_is_bounded_also_beside_a_long_transaction(postgres, alone):
    schema = role_of(alone)
    with connect(alone) as client, ThreadPoolExecutor(1) as pool:
        start = client.put("k", b"")
        postgres.sql(f"UPDATE {schema}.quorate_kv_head SET history_bytes = 64000")
        pool.submit(postgres.sql, "SELECT txid_current(), pg_sleep(600)")
        sleeper = until(lambda: postgres.sql("SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'"))
        try:
            revisions = [client.put("k", os.urandom(1000)) for _ in range(200)]
        finally:
            postgres.sql(f"SELECT pg_cancel_backend({sleeper})")
        assert 20 < int(postgres.sql(f"SELECT count(*) FROM {schema}.quorate_kv_history")) < 60
        with connect(alone) as late, late.watch("k", revision=start) as watch, pytest.raises(Compacted):
            watch.next(PATIENCE)
        with connect(alone) as recent, recent.watch("k", revision=revisions[-11]) as watch:
            assert [watch.next(PATIENCE).revision for _ in range(10)] == revisions[-10:]


def test_notification_wakes_a_watch_that_does_not_poll(alone, monkeypatch):
    monkeypatch.setattr("quorate.backends.postgres.watch.Watcher.catch_up", lambda self: None)
    with connect(alone) as client, connect(alone) as writer, client.watch("k") as watch:
        watcher = client._core.backend.service._watcher
        until(lambda: writer.put("k", b"early") and watch.next(PATIENCE) and watcher._is_notified)
        for key in ("k", "k" * 2000):  # a notification has no room for the second one
            with client.watch(key) as new:
                revision = writer.put(key, b"")
                assert new.next(PATIENCE).revision == revision


def test_watches_behind_pgbouncer_poll_and_leave_no_listener(postgres, pgbouncer, alone):
    with connect(pgbouncer.route(alone)) as client, connect(alone) as writer, client.watch("k") as watch:
        for _ in range(3):
            assert writer.put("k", b"") == watch.next(PATIENCE).revision
        listeners = f"SELECT count(*) FROM pg_stat_activity WHERE usename = '{role_of(alone)}' AND query ~ '^LISTEN'"
        assert postgres.sql(listeners) == "0"
        assert not client._core.backend.service._watcher._is_notified


def test_one_connection_is_enough(postgres, alone):
    postgres.sql(f"ALTER ROLE {role_of(alone)} CONNECTION LIMIT 1")
    with connect(alone) as client, client.watch("count") as watch, ThreadPoolExecutor(4) as pool:

        def count(_):
            with client.lock("x", lease=60, timeout=PATIENCE):
                return client.increment("count")

        assert sorted(pool.map(count, range(8))) == list(range(1, 9))
        assert [int(watch.next(PATIENCE).value) for _ in range(8)] == list(range(1, 9))


def test_key_too_long_for_an_index_is_refused(alone):
    with connect(alone) as client:
        client.put(secrets.token_bytes(2600), b"")
        with pytest.raises(LimitExceeded, match="index row"):
            client.put(secrets.token_bytes(3000), b"")
        assert client.count() == 1


def test_closed_client_leaves_no_connection_or_session(postgres, alone):
    role = role_of(alone)
    with connect(alone) as client, contextlib.closing(client.watch("k")) as watch:
        client.put("k", b"")
        assert watch.next(PATIENCE)
        client._core.backend.pooled(10.0).close(PATIENCE).wait()  # close() itself waits only for a second
    until(lambda: postgres.sql(f"SELECT count(*) FROM pg_stat_activity WHERE usename = '{role}'") == "0")
    assert postgres.sql(f"SELECT count(*) FROM {role}.quorate_kv_sessions") == "0"
