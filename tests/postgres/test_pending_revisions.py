"""Writers wait for a synchronous standby together, and nobody sees their revisions until it has them."""

import contextlib
from functools import partial

import pytest

from backends.setups import installed
from polling import until
from postgres.ledger import PATIENCE
from postgres.setups import connect, dump, restore, role_of, vanish
from postgres.standbys import cut_waits_short, hold_up, patient_url, stopped, waiting, writers
from quorate.backends.postgres import pending
from quorate.testing import PgBouncer
from recipes.waiting import ThreadCall

pytestmark = pytest.mark.usefixtures("long_leases")


@pytest.fixture
def alone(synchronous):
    return patient_url(synchronous)


def disturb_confirmations(server, url, statement):
    """Run a statement in the confirmation of each write."""
    schema = role_of(url)
    server.sql(
        f"CREATE FUNCTION {schema}.disturb() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {statement}; RETURN NEW; "
        f"END $$; CREATE TRIGGER disturb BEFORE UPDATE ON {schema}.quorate_kv_history FOR EACH ROW "
        f"EXECUTE FUNCTION {schema}.disturb()"
    )


@pytest.mark.parametrize("setup", ["plain", "pgbouncer", "other defaults"])
def test_writes_wait_together_and_readers_see_the_state_before_them(synchronous, setup):
    url = f"{synchronous.primary.limited_url()}&timeout={PATIENCE}"
    with contextlib.ExitStack() as stack:
        if setup == "pgbouncer":
            url = stack.enter_context(installed(PgBouncer, synchronous.primary, pool_size=20)).route(url)
        elif setup == "other defaults":
            url += "&default_transaction_isolation=serializable&synchronous_commit=off"
        anna, ben, cleo, dan = stack.enter_context(writers(url, 4))
        reader = stack.enter_context(connect(url))
        revision = max(anna.put(key, b"old") for key in ("k/b", "k/c", "k/d", "k/e"))

        def read():
            pages = [list(reader.range(prefix="k/", limit=limit)) for limit in (1, 2, 3, 10)]
            return pages, [reader.get(f"k/{name}") for name in "abcde"], reader.count("k/b", "k/e")

        before, watches = read(), [stack.enter_context(reader.watch("k/", prefix=True))]
        writes = [
            partial(anna.put, "k/a", b"new"), partial(ben.put, "k/b", b"new"), partial(cleo.put, "k/b", b"newer"),
            partial(dan.delete, "k/d"),
        ]  # fmt: skip
        with stopped(synchronous.standby):
            calls = hold_up(synchronous, url, writes)
            watches.append(stack.enter_context(connect(url)).watch("k/", prefix=True))
            assert read() == before
            assert [watch.next(0.1) for watch in watches] == [None, None]
            assert reader._core.backend.service._channel.revision == revision
            assert all(call.waits for call in calls)
        assert [call.result() for call in calls] == [revision + 1, revision + 2, revision + 3, True]
        assert [row.value for row in reader.range(prefix="k/")] == [b"new", b"newer", b"old", b"old"]
        for watch in watches:
            assert [watch.next(PATIENCE).key for _ in writes] == [b"k/a", b"k/b", b"k/b", b"k/d"]


def test_condition_is_checked_against_pending_writes(synchronous, alone):
    with writers(alone, 2) as clients:
        with stopped(synchronous.standby):
            calls = hold_up(synchronous, alone, [partial(client.increment, "k") for client in clients])
        assert [call.result() for call in calls] == [1, 2]


def test_crash_before_the_confirmation_costs_no_lock_no_pause_and_no_event(synchronous, alone):
    primary = synchronous.primary
    with writers(alone, 2) as (writer, holder), holder.lock("x", lease=60) as lock, holder.watch("k") as watch:
        is_before_crash = f"pg_postmaster_start_time() = '{primary.sql('SELECT pg_postmaster_start_time()')}'"
        disturb_confirmations(primary, alone, f"PERFORM pg_sleep({PATIENCE}) WHERE {is_before_crash}")
        write = ThreadCall(partial(writer.put, "k", b""))
        until(lambda: waiting(synchronous, alone, "PgSleep", "quorate_kv_confirm"))
        assert holder.get("k") is None
        primary.kill()
        primary.restart()
        assert write.result() == watch.next(PATIENCE).revision
        assert holder.get("k").version == 1
        assert holder.status()["withheld_seconds"] == 0
        assert not writer.lock("x").acquire(0)
        assert writer.lock("free").acquire(0)
        assert lock.held


@pytest.mark.parametrize("statement", ["RAISE disk_full", "RAISE lock_not_available", "RETURN NULL"])
def test_failed_confirmation_does_not_look_like_a_rollback(synchronous, alone, statement):
    with writers(alone, 2) as (writer, reader), reader.watch("k") as watch:
        primary, attempts = synchronous.primary, f"{role_of(alone)}.attempts"
        primary.sql(f"CREATE SEQUENCE {attempts}; GRANT USAGE ON {attempts} TO PUBLIC")
        disturb_confirmations(primary, alone, f"IF nextval('{attempts}') % 2 = 1 THEN {statement}; END IF")
        assert [writer.increment("k") for _ in range(2)] == [1, 2]
        assert [watch.next(PATIENCE).value for _ in range(2)] == [b"1", b"2"]


def test_abandoned_revision_is_confirmed_by_the_next_write_and_by_a_restore(synchronous, alone, tmp_path):
    primary, schema = synchronous.primary, role_of(alone)
    with writers(alone, 2) as (dead, other):
        revision = dead.put("k", b"abandoned")
        vanish(dead)
        primary.sql(
            f"UPDATE {schema}.quorate_kv_history SET created = revision - 1 WHERE revision = {revision} AND key IS NULL"
        )
        dump(primary, schema, tmp_path / "dump")
        assert other.get("k") is None
        other.put("unrelated", b"")
        assert other.get("k").value == b"abandoned"
    restore(primary, schema, tmp_path / "dump")
    with connect(alone) as client:
        assert client.get("k").value == b"abandoned"


def test_writer_beyond_the_bound_keeps_the_head_locked(synchronous, alone, monkeypatch):
    monkeypatch.setattr(pending, "MARK_PENDING", pending.MARK_PENDING.replace(f"<= {pending.PENDING_MAX}", "<= 2"))
    with writers(alone, 4) as clients:
        *writes, last = [partial(client.put, "k", b"") for client in clients]
        with stopped(synchronous.standby):
            calls = [*hold_up(synchronous, alone, writes), ThreadCall(last)]
            until(lambda: waiting(synchronous, alone, "transactionid"))
        assert len({call.result() for call in calls}) == clients[0].get("k").version == 4


def test_history_keeps_what_readers_need_and_stays_bounded(synchronous, alone):
    primary, schema = synchronous.primary, role_of(alone)
    with writers(alone, 2) as (anna, ben), connect(alone) as reader:
        primary.sql(f"UPDATE {schema}.quorate_kv_head SET history_bytes = 640000")
        revision = anna.put("k", b"old")
        with stopped(synchronous.standby):
            writes = [partial(anna.put, "k", b"new"), partial(ben.put, "larger than the history", bytes(700_000))]
            calls = hold_up(synchronous, alone, writes)
            cut_waits_short(synchronous, alone)
            assert reader.get("k").value == b"old"
        assert [call.result() for call in calls] == [revision + 1, revision + 2]
        with stopped(synchronous.standby):
            [call] = hold_up(synchronous, alone, [partial(ben.put, "k", bytes(700_000))])
            assert primary.sql(f"SELECT max(revision) FROM {schema}.quorate_kv_history") == str(revision + 2)
        assert call.result() == revision + 3
        first_put = primary.sql(f"SELECT min(revision) FROM {schema}.quorate_kv_history WHERE value IS NOT NULL")
        assert first_put == str(revision + 2)


def test_role_that_may_not_update_the_history_still_writes(synchronous, alone):
    primary, schema = synchronous.primary, role_of(alone)
    with writers(alone, 1) as [client]:
        primary.sql(f"REVOKE UPDATE ON {schema}.quorate_kv_history FROM {schema}")
        assert client.put("k", b"") + 1 == client.put("k", b"") == client.get("k").mod_revision


@pytest.mark.parametrize("action", ["put", "close"])
def test_client_that_commits_locally_does_not_confirm_the_writes_of_others(synchronous, alone, action):
    with writers(alone, 2) as (writer, reader), writers(f"{alone}&synchronous_commit=local", 1) as [local]:
        put = partial(local.put, "other", b"")
        with stopped(synchronous.standby):
            put()  # nothing is pending, so it does not need the standby
            [write] = hold_up(synchronous, alone, [partial(writer.put, "k", b"")])
            call = ThreadCall(put if action == "put" else local.close)
            routines = ("quorate_kv_commit", "quorate_kv_end")
            until(lambda: not call.waits or sum(len(waiting(synchronous, alone, routine=one)) for one in routines) > 1)
            assert reader.get("k") is None
        call.result()
        assert write.result() == reader.get("k").mod_revision
