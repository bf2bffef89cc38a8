"""PostgreSQL as the coordination service through failures: no second holder, no repeated token, no missed event."""

import asyncio
import contextlib
import os
import time

import pytest

import quorate.aio
from backends.setups import installed
from polling import until
from postgres.ledger import PATIENCE
from postgres.proxy import Firewall, Proxy
from postgres.setups import connect, dump, restore, role_of, vanish
from quorate.app.values.exceptions import is_outage_or_refusal
from quorate.backends.postgres.schema import ROUTINES_VERSION, create_statement
from quorate.errors import Compacted, Indeterminate, LimitExceeded, NoQuorum, NotHappened, QuorateError, Rejected
from quorate.recipes import rendezvous
from quorate.testing import PgBouncer, PostgresServer
from quorate.testing.torture import host
from recipes.waiting import ThreadCall


def clock():
    return time.time_ns() // 1000


@pytest.fixture
def alone(postgres):
    return postgres.limited_url()


@pytest.mark.parametrize("how", ["stop", "kill"])
def test_restart_takes_no_lock_and_loses_no_event(postgres, alone, how):
    with connect(alone) as client, connect(alone) as other, client.lock("x", lease=60) as lock:
        with client.watch("k") as watch, other.session(ttl=60) as session:
            first = other.put("k", b"", session=session)
            getattr(postgres, how)()
            postgres.restart()
            second = other.put("k", b"", session=session)
            assert [watch.next(PATIENCE).revision for _ in range(2)] == [first, second]
        assert not other.status()["withheld_seconds"]
        with connect(alone) as new, new.watch("k", revision=first) as resumed:
            assert resumed.next(PATIENCE).revision == second
        assert not other.lock("x").acquire(0)
        assert other.lock("free").acquire(0)
        assert lock.held


def test_outage_longer_than_every_lease_ends_them_and_heals(postgres, alone):
    with connect(f"{alone}&max_lease=2") as client, client.watch("k") as watch:
        lock, states = client.lock("x", lease=2), []
        assert lock.acquire(PATIENCE)
        token = lock.token
        client.on_state(states.append)
        postgres.kill()
        until(lambda: not lock.held)
        with pytest.raises(NoQuorum, match=r"the database postgresql://.* is unavailable"):
            client.get("k", timeout=0.2)
        postgres.restart()
        with client.lock("x", lease=2, timeout=PATIENCE) as again:
            assert again.token > token
        assert client.put("k", b"") == watch.next(PATIENCE).revision
        until(lambda: {quorate.State.SUSPENDED, quorate.State.CONNECTED} <= set(states))


def test_sighting_from_before_a_restart_ends_no_session(postgres, alone):
    with connect(alone) as dead, connect(alone) as observer:
        session = dead.session(ttl=2)  # it would end if nothing referred to it
        dead.put("owned", b"", session=session)
        vanish(dead)
        assert observer.get("owned")
        until(lambda: observer._core.backend.service._supervisor._sightings)
        postgres.stop()
        is_left = time.monotonic() < min(
            s.expires for s in observer._core.backend.service._supervisor._sightings.values()
        )
        restarted = time.monotonic()
        postgres.restart()
        until(lambda: observer.get("owned") is None)
        assert time.monotonic() - restarted >= 2 or not is_left


def test_read_only_database_serves_reads_and_says_why_writes_fail(postgres, alone):
    switch = "ALTER SYSTEM SET default_transaction_read_only = {}"
    with connect(alone) as client:
        client.put("k", b"1")
        postgres.sql(switch.format("on"), "SELECT pg_reload_conf()")
        try:
            until(lambda: postgres.sql("SHOW transaction_read_only") == "on")
            with connect(alone) as new:
                assert new.get("k").value == b"1"
                with pytest.raises(NotHappened):
                    new.put("k", b"2", timeout=0.3)
                until(lambda: "read-only" in new._core.backend.service.trouble)
        finally:
            postgres.sql(switch.format("off"), "SELECT pg_reload_conf()")
        assert client.increment("k") == 2


def test_full_disk_refuses_only_the_writes_that_need_room(postgres, alone):
    role = role_of(alone)
    with connect(alone) as client, client.lock("x", lease=60) as lock:
        query = (
            f"SELECT pg_relation_filepath(reltoastrelid) FROM pg_class WHERE oid = '{role}.quorate_kv_rows'::regclass"
        )
        large_values = postgres.directory / "data" / postgres.sql(query)
        disconnect = f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{role}'"
        kept = large_values.rename(postgres.directory / "kept")
        large_values.symlink_to("/dev/full")
        try:
            with pytest.raises(LimitExceeded, match=r"is full: .*No space left on device") as caught:
                client.put("large", os.urandom(100_000))
            assert is_outage_or_refusal(caught.value)
            client.put("small", b"")
        finally:
            kept.replace(large_values)
        postgres.sql(disconnect)  # closes /dev/full
        client.put("large", os.urandom(100_000))
        assert lock.held


@contextlib.contextmanager
def full_disk(postgres, url, condition="true"):
    """Refuse the writes with this condition. Yields a function that counts them, also after their rollback."""
    role = role_of(url)
    postgres.sql(
        f"CREATE SEQUENCE {role}.refusals; CREATE FUNCTION {role}.refuse() RETURNS trigger SECURITY DEFINER "
        f"LANGUAGE plpgsql AS $$ BEGIN PERFORM nextval('{role}.refusals'); RAISE disk_full; END $$;"
        f"CREATE TRIGGER refuse BEFORE INSERT ON {role}.quorate_kv_history FOR EACH ROW WHEN ({condition}) "
        f"EXECUTE FUNCTION {role}.refuse()"
    )
    try:
        yield lambda: int(postgres.sql(f"SELECT last_value FROM {role}.refusals"))
    finally:
        postgres.sql(f"DROP TRIGGER refuse ON {role}.quorate_kv_history")


def test_lock_whose_release_finds_the_disk_full_is_released_later(postgres, alone):
    with connect(alone) as client, connect(alone) as other:
        lock = client.lock("x")
        assert lock.acquire()
        with full_disk(postgres, alone) as count_refusals:
            with pytest.raises(LimitExceeded):
                lock.release()
            until(lambda: count_refusals() > 2)
        next_lock = other.lock("x")
        assert next_lock.acquire(timeout=PATIENCE)
        next_lock.release()


def test_member_that_leaves_while_the_disk_is_full_is_removed_later(postgres, alone):
    with connect(alone) as client:
        group = client.group("x")
        membership = group.join("anna")
        with full_disk(postgres, alone) as count_refusals:
            with pytest.raises(LimitExceeded):
                membership.leave()
            until(lambda: count_refusals() > 2)
        until(lambda: not group.members())


def test_member_that_loses_its_session_while_the_disk_is_full_rejoins_later(postgres, alone, caplog):
    with connect(alone) as client:
        reasons = []
        membership = client.group("x").join("anna", lease=10, on_lost=reasons.append)
        with full_disk(postgres, alone, "NEW.value IS NOT NULL") as count_refusals:
            client._core.backend.pooled(10).limit(0)
            until(lambda: reasons or count_refusals() > 2)
        assert not reasons
        until(lambda: membership.held)
    assert caplog.text.count("'anna' cannot rejoin") == 1


def test_refused_request_for_a_permit_leaves_no_entry_if_its_deletion_finds_the_disk_full(postgres, alone):
    with connect(alone) as client, connect(alone) as other:
        with other.semaphore("x", 2).acquire(), full_disk(postgres, alone, "NEW.value IS NULL") as count_refusals:
            with pytest.raises(LimitExceeded):
                client.semaphore("x", 3).acquire()  # the wrong capacity shows only after its entry is written
            until(lambda: count_refusals() > 2)
        until(lambda: not other.semaphore("x", 2).holders())
        other.semaphore("x", 2).acquire(2, timeout=PATIENCE).release()


def test_party_that_cannot_leave_a_barrier_says_that_it_may_be_counted(postgres, alone):
    with connect(alone) as client:
        barrier = client.barrier("x", 2)
        client.put("creates the tables", b"")
        with full_disk(postgres, alone, "NEW.value IS NULL"), pytest.raises(Indeterminate, match="could not leave"):
            barrier.wait(0.1)
        until(lambda: not barrier.waiting() and not client._core.departures)


@pytest.mark.parametrize(("kind", "method"), [("barrier", "wait"), ("double_barrier", "enter")])
def test_party_that_could_not_leave_a_barrier_is_counted_once_when_it_waits_again(
    postgres, alone, monkeypatch, kind, method
):
    def arrive():
        getattr(getattr(client, kind)("x", 2), method)(0.1)

    monkeypatch.setattr(rendezvous, "take_back", lambda *arguments: None)  # its next attempt is not due yet
    with connect(alone) as client:
        client.put("creates the tables", b"")
        with full_disk(postgres, alone, "NEW.value IS NULL"):
            for _ in range(2):
                with pytest.raises(Indeterminate, match="could not leave"):
                    arrive()
        with pytest.raises(NotHappened, match="fewer than 2 parties"):
            arrive()
        if kind == "barrier":
            assert not client.barrier("x", 2).waiting()


def test_item_stays_held_if_the_acknowledgment_at_the_end_of_its_block_is_refused(postgres, alone):
    with connect(alone) as client:
        queue = client.queue("x")
        queue.put(b"job")
        item = queue.get()
        with full_disk(postgres, alone), pytest.raises(LimitExceeded), item:
            pass
        assert item.held
        item.ack()
    with connect(alone) as other:
        other.queue("x").put(b"next job")
        with other.queue("x").get(PATIENCE) as item:
            assert item.value == b"next job"


def test_item_that_is_given_back_while_the_disk_is_full_returns_later(postgres, alone):
    with connect(alone) as client, connect(alone) as other:
        client.queue("x").put(b"job")
        item = client.queue("x").get()
        with full_disk(postgres, alone) as count_refusals:
            with pytest.raises(LimitExceeded):
                item.ack()
            assert item.held
            with contextlib.suppress(KeyError), item:
                raise KeyError
            until(lambda: count_refusals() > 2)
        with other.queue("x").get(PATIENCE) as again:
            assert (again.value, again.deliveries) == (b"job", 2)


@pytest.mark.parametrize("fault", ["lose request", "lose answer", "delay request", "delay sync"])
def test_disturbed_commit_blocks_nobody_and_happens_once(postgres, alone, fault):
    async def main():
        async with (
            Proxy(postgres, alone) as proxy,
            quorate.aio.connect(proxy.url, timeout=PATIENCE) as client,
            quorate.aio.connect(alone, timeout=PATIENCE) as other,
        ):
            await client.put("ready", b"")
            proxy.fault = fault
            increment = asyncio.ensure_future(client.increment("anna"))
            await proxy.struck.wait()
            while fault == "delay sync" and await other.get("anna") is None:  # committed without the end of its request
                await asyncio.sleep(0.01)
            await other.put("other", b"")
            if fault != "delay sync":
                await increment
            proxy.release.set()
            assert await increment == 1
            if fault != "lose request":
                await proxy.answered.wait()
            assert await client.increment("anna") == 2

    asyncio.run(main())


def test_firewall_that_forgets_all_connections_costs_no_lock_and_no_event(postgres, alone, monkeypatch):
    monkeypatch.setattr("quorate.postgres.pool.ANSWER_SECONDS", 0.2)

    async def main():
        async with (
            Firewall(postgres, alone) as firewall,
            quorate.aio.connect(f"{firewall.url}&timeout=5", timeout=PATIENCE) as client,
            quorate.aio.connect(alone, timeout=PATIENCE) as other,
            client.lock("x", lease=60) as lock,
            client.watch("k") as watch,
        ):
            while not client._core.backend.service._watcher._is_notified:
                assert await other.put("k", b"") == (await watch.next(PATIENCE)).revision
            firewall.forget()
            assert await other.put("k", b"") == (await watch.next(PATIENCE)).revision
            assert lock.held

    asyncio.run(main())


@pytest.mark.slow
def test_listener_that_stops_reading_stops_no_commit_and_no_watch(postgres):
    import asyncpg

    # From version 17 on, the queue can be so small that these notifications would fill it.
    can_shrink = int(postgres.sql("SHOW server_version_num")) >= 170_000
    key = "k" * 1000

    async def main(server):
        async with quorate.aio.connect(server.url, timeout=PATIENCE) as client, client.watch(key) as watch:
            await client.put("ready", b"")
            stalled = await asyncpg.connect(server.url)
            await stalled.execute(f"LISTEN {await stalled.fetchval('SELECT channel FROM quorate.quorate_kv_head')}")
            await stalled.execute("BEGIN")  # it gets no notification until the transaction ends
            async with quorate.aio.connect(server.url, timeout=PATIENCE) as writer:
                revisions = [await writer.put(key, b"") for _ in range(200)]
            assert [(await watch.next(PATIENCE)).revision for _ in revisions] == revisions
            assert 0 < await stalled.fetchval("SELECT pg_notification_queue_usage()") < 0.2
            await stalled.close()

    with installed(PostgresServer, {"fsync": "off"} | ({"max_notify_queue_pages": 64} if can_shrink else {})) as server:
        asyncio.run(main(server))


@pytest.mark.slow
def test_jumps_of_the_clock_neither_end_nor_prolong_a_session():
    if reason := host.missing_tools(["clock"]):
        pytest.skip(reason["clock"])
    with (
        installed(PostgresServer, {"fsync": "off"}, environment=host.fake_clock_environment()) as server,
        connect(server.url) as holder,
        connect(server.url) as other,
        holder.lock("x", lease=60) as lock,
    ):
        for seconds in (3600, -3600):
            with connect(server.url) as dead:
                assert dead.lock("y", lease=2).acquire(PATIENCE)
                vanish(dead)
                deadline = dead._core.backend.pooled(2.0).deadline
                host.set_clock(server.directory, seconds)
                assert abs(float(server.sql("SELECT extract(epoch FROM now())")) - time.time() - seconds) < 600
                with other.lock("y", timeout=PATIENCE):
                    assert time.monotonic() > deadline
            assert lock.held
            assert not other.lock("x").acquire(0)


# Going back in time


def test_failover_that_loses_nothing_keeps_holders_and_withholds_new_grants(synchronous):
    url = synchronous.with_both_hosts(synchronous.primary.limited_url())
    with connect(url) as client, connect(url) as other, client.lock("x", lease=60) as lock:
        session, watch = client.session(ttl=60), client.watch("k/", prefix=True)
        client.put("k/owned", b"1", session=session)
        assert watch.next(PATIENCE)
        synchronous.fail_over()
        assert client.put("k/owned", b"2", session=session, if_fence=("x", lock.token)) > time.time() * 1e6 - 3.6e9
        assert lock.held
        with pytest.raises(Compacted):
            watch.next(PATIENCE)
        assert not other.lock("free").acquire(0)
        assert not other.lock("free").acquire(0.3)
        assert other.status()["withheld_seconds"] > 0
        with pytest.raises(NotHappened, match="may have gone back in time"):
            other.put("claim", b"", session=other.session(ttl=60), timeout=2)
        other.put("plain", b"")


def test_commit_stays_invisible_until_the_synchronous_standby_has_it(synchronous, monkeypatch):
    monkeypatch.setattr("quorate.backends.postgres.channel.STATEMENT_SECONDS", 0.0)
    url = synchronous.primary.limited_url()
    with connect(url) as reader, connect(f"{url}&timeout=2") as writer, writer.session(ttl=60) as session:
        assert reader.get("k") is None
        synchronous.standby.stop()
        try:
            write = ThreadCall(lambda: writer.put("k", b"", session=session))
            channel = writer._core.backend.service._channel
            until(lambda: "may or may not have stored the commit" in channel.trouble)
            assert reader.get("k") is None
        finally:
            synchronous.standby.restart()
        assert write.result() == reader.get("k").mod_revision
        assert reader.get("k").version == 1


@pytest.mark.parametrize("has_pgbouncer", [False, True])
def test_failover_that_forgets_a_holder_grants_nothing_until_it_has_timed_out(asynchronous, has_pgbouncer):
    pair = asynchronous
    direct = f"{pair.primary.limited_url()}&max_lease=4"
    with contextlib.ExitStack() as stack:
        bouncer = stack.enter_context(installed(PgBouncer, pair.primary)) if has_pgbouncer else None
        client = stack.enter_context(connect(bouncer.route(direct) if bouncer else pair.with_both_hosts(direct)))
        forgotten = stack.enter_context(connect(direct))
        client.put("k", b"kept")
        watch = stack.enter_context(client.watch("k"))
        pair.catch_up()
        pair.standby.stop()
        lock = forgotten.lock("x", lease=4)
        assert lock.acquire(PATIENCE)
        token, lost = lock.token, forgotten.put("k", b"lost")
        assert watch.next(PATIENCE).value == b"lost"
        vanish(forgotten)
        failed = time.monotonic()
        pair.fail_over()
        if bouncer:
            bouncer.follow(pair.primary)
        with client.lock("x", lease=4, timeout=PATIENCE) as successor:
            assert time.monotonic() - failed > 4
            assert not lock.held
            assert successor.token > lost
            with pytest.raises(Rejected):
                client.put("k", b"late", if_fence=("x", token))
        assert client.get("k").value == b"kept"
        # The key's revision is older than the watch's, which usually proves that it has not changed.
        with connect(pair.with_both_hosts(direct.replace(f":{pair.standby.port}/", f":{pair.primary.port}/"))) as new:
            for stale in (watch, new.watch("k", revision=lost)):
                with pytest.raises(Compacted):
                    stale.next(PATIENCE)


@pytest.mark.slow
def test_holder_passes_no_fence_and_is_not_shown_after_a_failover_until_it_is_heard_from(synchronous):
    pair = synchronous
    direct = pair.primary.limited_url()
    with (
        connect(direct) as former,
        connect(pair.with_both_hosts(direct)) as steady,
        connect(pair.with_both_hosts(direct)) as other,
        steady.lock("kept", lease=30) as kept,
    ):
        lock = former.lock("x", lease=4)
        assert lock.acquire(PATIENCE)
        token = lock.token
        vanish(former)  # the new primary cannot know whether it has released the lock
        pair.fail_over()
        holders = ThreadCall(other.lock("x").holders)
        with pytest.raises(Rejected):
            other.put("k", b"late", if_fence=("x", token))
        assert not holders.result()
        assert [holder.token for holder in other.lock("kept").holders()] == [kept.token]


def test_client_that_has_seen_a_lost_revision_loses_its_sessions(asynchronous):
    pair = asynchronous
    with connect(pair.with_both_hosts(pair.primary.limited_url())) as client, client.session(ttl=60) as session:
        pair.catch_up()
        pair.standby.stop()
        client.put("claim", b"", session=session)
        pair.fail_over()
        assert client.get("claim") is None
        until(lambda: not session.alive, 30)  # before its deadline


@pytest.mark.parametrize("ahead_us", [0, 2**32], ids=["by the clock", "ahead of the clock"])
def test_each_restore_of_one_dump_has_new_tokens(postgres, tmp_path, ahead_us):
    schema = f"kv_dumped_{ahead_us}"
    url, tokens = f"{postgres.store_url(schema)}&max_lease=1", []

    def take_token():
        with connect(url) as client:
            tokens.append(until(lambda: _try(lambda: client.put("k", b""))))

    take_token()
    postgres.sql(f"CALL {schema}.quorate_kv_restored({tokens[0] + ahead_us})")  # as failovers did up to 0.10.0
    take_token()
    dump(postgres, schema, tmp_path / "dump")
    for _ in range(2):
        restore(postgres, schema, tmp_path / "dump")
        take_token()
        take_token()
    assert tokens == sorted(set(tokens))
    assert ahead_us or tokens[-1] < clock()


def _try(call):
    with contextlib.suppress(NotHappened, Indeterminate):  # a lease of one second is short for a busy machine
        return call()


def test_running_client_waits_for_a_restore_in_place(postgres, tmp_path):
    url = postgres.store_url("kv_in_place")
    with connect(url) as client, client.mapping("config/") as settings:
        client.put("config/rate", b"1")
        dump(postgres, "kv_in_place", tmp_path / "dump")
        lost = client.put("config/rate", b"2")
        until(lambda: settings.value == {"rate": 2})
        postgres.sql("DROP SCHEMA kv_in_place CASCADE")
        until(lambda: "restore its tables" in client._core.backend.service.trouble)
        restore(postgres, "kv_in_place", tmp_path / "dump")
        until(lambda: settings.value == {"rate": 1})
        assert client.put("k", b"") > lost


def test_restore_on_neon_is_noticed_by_the_id_of_its_branch(postgres, alone):
    def pauses_on(branch):  # the setting is all that a client can see of Neon's restore
        postgres.sql(f"ALTER ROLE {role_of(alone)} SET neon.timeline_id = '{branch}'")
        with connect(alone) as client:
            client.put("k", b"")
            return client.status()["withheld_seconds"] > 0

    assert [pauses_on(branch) for branch in ("a1", "a1", "b2")] == [False, False, True]


def test_replacing_the_routines_on_neon_begins_no_pause(postgres, alone):
    schema, setting = role_of(alone), "current_setting('neon.timeline_id', true)"
    earlier = create_statement(60).replace(f"'routines', {ROUTINES_VERSION},", "").replace(setting, "NULL")
    postgres.sql(f"ALTER ROLE {schema} SET neon.timeline_id = 'a1'")
    postgres.sql(f"SET ROLE {schema}", earlier.replace("{schema}", f'"{schema}"'))
    for _ in range(2):
        with connect(alone) as client:
            client.put("k", b"")
            assert not client.status()["withheld_seconds"]
    assert postgres.sql(f"SELECT place FROM {schema}.quorate_kv_head").endswith("/a1")


def test_server_that_hides_its_timeline_counts_each_restart_as_a_failover(postgres, alone):
    postgres.sql("REVOKE EXECUTE ON FUNCTION pg_current_wal_lsn FROM PUBLIC")  # Aurora refuses it too
    try:
        with connect(alone) as client, client.lock("x", lease=60) as lock:
            assert not client.status()["withheld_seconds"]
            postgres.restart()
            client.put("k", b"", if_fence=("x", lock.token))
            assert client.status()["withheld_seconds"] > 0
    finally:
        postgres.sql("GRANT EXECUTE ON FUNCTION pg_current_wal_lsn TO PUBLIC")


@pytest.mark.slow
def test_short_lived_clients_add_up_the_time_for_which_grants_are_withheld(postgres, alone):
    left = f"SELECT withheld_ms FROM {role_of(alone)}.quorate_kv_head"
    with connect(f"{alone}&max_lease=2") as client:
        client.wait_ready(PATIENCE)
    postgres.sql(f"CALL {role_of(alone)}.quorate_kv_restored()")
    started = time.monotonic()
    while (before := int(postgres.sql(left))) > 0:
        with connect(alone) as client:
            client.wait_ready(PATIENCE)
            until(lambda: int(postgres.sql(left)) <= max(before - 300, 0))
    assert time.monotonic() - started >= 2
    with connect(alone) as client:
        assert client.status()["withheld_seconds"] == 0
        assert client.lock("x", lease=2).acquire(PATIENCE)


def test_program_that_only_tries_a_lock_ends_a_pause_that_no_client_has_counted_down(postgres, alone):
    schema = role_of(alone)
    with connect(alone) as client:
        client.wait_ready(PATIENCE)
    postgres.sql(f"CALL {schema}.quorate_kv_restored()")
    postgres.sql(f"UPDATE {schema}.quorate_kv_head SET era_began = now() - interval '1 hour', withheld_ms = 2000")
    started = time.monotonic()
    with connect(alone) as client:
        assert client.lock("nightly").acquire(0)
    assert time.monotonic() - started >= 2


def test_candidate_is_not_shown_as_leader_while_grants_are_withheld(postgres, alone):
    schema = role_of(alone)
    with connect(f"{alone}&max_lease=600") as client:
        client.wait_ready(PATIENCE)
    postgres.sql(f"CALL {schema}.quorate_kv_restored()")
    with connect(alone) as client, quorate.connect(alone, timeout=1) as observer:
        campaign = ThreadCall(lambda: client.election("boss").campaign(timeout=PATIENCE))
        until(lambda: postgres.sql(f"SELECT 1 FROM {schema}.quorate_kv_rows WHERE position('boss' in key) > 0"))
        assert _try(observer.election("boss").leader) is None
    with pytest.raises(QuorateError):
        campaign.result()


def test_operator_can_lift_revisions_above_the_highest_token(postgres, alone):
    with connect(alone) as client:
        client.wait_ready(PATIENCE)
    postgres.sql(f"CALL {role_of(alone)}.quorate_kv_restored({2**52})")
    with connect(alone) as client:
        assert client.put("k", b"") > 2**52
