"""PostgreSQL shows a commit whose wait for the standby was cut short. No answer may rest on such a commit."""

import asyncio
import contextlib
from functools import partial

import pytest

from app.support.event_loop import in_event_loop
from polling import until
from postgres.ledger import PATIENCE
from postgres.setups import connect, role_of, vanish
from postgres.standbys import cut_waits_short, hold_up, patient_url, stopped, waiting, writers
from postgres.teams import open_team
from postgres.test_transactional_steps import declare, ledger_of, status_of
from quorate.app.stores.postgres.catalog import Catalog
from quorate.errors import Indeterminate, NoQuorum, NotHappened, Unreachable
from quorate.postgres.database import Database
from quorate.postgres.url import parse_url
from quorate.testing import run_app
from recipes.waiting import ThreadCall

pytestmark = pytest.mark.usefixtures("long_leases")


@pytest.fixture
def alone(synchronous):
    return patient_url(synchronous)


@pytest.mark.parametrize("cause", ["pg_cancel_backend", "pg_terminate_backend", "restart"])
def test_reads_watches_and_refusals_ignore_an_interrupted_write(synchronous, alone, cause):
    with writers(alone, 2) as (writer, other):
        revision = writer.put("k", b"old")
        with other.watch("k") as watch:
            with stopped(synchronous.standby):
                [write] = hold_up(synchronous, alone, [partial(writer.put, "k", b"new")])
                if cause == "restart":
                    synchronous.primary.restart()
                else:
                    cut_waits_short(synchronous, alone, cause)
                assert other.get("k").mod_revision == revision
                assert watch.next(0.1) is None
                with pytest.raises((Indeterminate, NotHappened)):
                    other.compare_and_set("k", b"other", revision, timeout=0.3)
            assert write.result() == watch.next(PATIENCE).revision


def test_second_delete_does_not_rely_on_one_that_met_the_statement_timeout(synchronous, alone):
    with writers(alone, 1) as [second], writers(f"{alone}&statement_timeout=1s", 1) as [first]:
        first.put("k", b"")
        with stopped(synchronous.standby):
            ThreadCall(partial(first.delete, "k"))
            until(lambda: "standby does not confirm" in first._core.backend.service.trouble)
            vanish(first)
            until(lambda: not waiting(synchronous, alone))
            delete = ThreadCall(partial(second.delete, "k"))
            until(lambda: not delete.waits or waiting(synchronous, alone))
            synchronous.primary.kill()
        synchronous.fail_over()
        assert delete.result() is True
        assert second.get("k") is None


def test_closing_a_client_shows_neither_its_write_nor_an_earlier_one(synchronous, alone):
    with writers(alone, 2) as (patient, hasty), connect(alone) as reader:
        with stopped(synchronous.standby):
            write, _ = hold_up(synchronous, alone, [partial(patient.put, "k/a", b""), partial(hasty.put, "k/b", b"")])
            loop = hasty._core.backend.service._thread._loop
            hasty.close()
            until(loop.is_closed)
            assert len(waiting(synchronous, alone)) == 2
            assert reader.count(prefix="k/") == 0
        assert write.result() == reader.get("k/a").mod_revision


def test_canceled_task_does_not_cancel_a_statement_that_forbids_it(synchronous, alone):
    creating = partial(waiting, synchronous, alone, routine="orders")

    async def main():
        with contextlib.closing(Database(parse_url(alone))) as database:
            task = asyncio.create_task(database.fetch("CREATE TABLE {schema}.orders ()", may_cancel=False))
            await asyncio.to_thread(until, creating)
            task.cancel()
            await asyncio.wait([task])
            assert (await database.fetch("SELECT to_regclass('{schema}.orders')"))[0][0] is None
            assert creating()

    with stopped(synchronous.standby):
        asyncio.run(main())


def test_interrupted_end_of_a_session_is_hidden_until_another_client_confirms_it(synchronous, alone):
    with connect(alone) as owner, connect(alone) as reader:
        session = owner.session(ttl=60)
        owner.put("k", b"", session=session)
        with stopped(synchronous.standby):
            ThreadCall(session.close)
            until(lambda: waiting(synchronous, alone, routine="quorate_kv_end"))
            vanish(owner)
            cut_waits_short(synchronous, alone, routine="quorate_kv_end")
            assert reader.get("k") is not None
        until(lambda: reader.get("k") is None)  # although nobody writes
        assert synchronous.primary.sql(f"TABLE {role_of(alone)}.quorate_kv_sessions") == ""


def test_nobody_reads_in_an_era_that_the_standby_lacks(synchronous, alone):
    with writers(alone, 1):
        pass
    with connect(alone) as reader:
        with stopped(synchronous.standby):
            synchronous.primary.sql("SET synchronous_commit = local", f"CALL {role_of(alone)}.quorate_kv_restored()")
            with pytest.raises(NoQuorum):
                reader.get("ready", timeout=0.5)
        assert reader.get("ready") is not None


def test_client_reads_while_its_writes_and_its_renewal_wait(synchronous, alone):
    with writers(alone, 1) as [client], client.session(ttl=60) as second, client.session(ttl=5):
        with stopped(synchronous.standby):
            writes = [partial(client.put, "k", b""), partial(client.put, "k", b"", session=second)]
            calls = [*hold_up(synchronous, alone, writes), ThreadCall(partial(client.session, ttl=60))]
            until(lambda: not client.status()["connected"] or waiting(synchronous, alone, routine="quorate_kv_renew"))
            assert [client.get("k", timeout=PATIENCE / 4) for _ in range(20)] == [None] * 20
        assert all(call.result() for call in calls)


def test_client_with_three_connections_reads_while_its_writes_and_its_renewal_wait(synchronous, alone):
    with writers(f"{alone}&connections=3", 1) as [client], client.session(ttl=60) as second, client.session(ttl=5):
        with stopped(synchronous.standby):
            calls = hold_up(synchronous, alone, [partial(client.put, "k", b"")])
            calls.append(ThreadCall(partial(client.put, "k", b"", session=second)))
            until(lambda: not client.status()["connected"] or waiting(synchronous, alone, routine="quorate_kv_renew"))
            assert [client.get("k", timeout=PATIENCE / 4) for _ in range(20)] == [None] * 20
        assert all(call.result() for call in calls)


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
@in_event_loop
async def test_step_that_finds_the_mark_of_an_interrupted_commit_waits_for_the_standby(synchronous, driver):
    primary = synchronous.primary
    commits = "FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query ILIKE 'commit%'"
    async with open_team(f"{driver} on postgres", lambda fixture: primary) as team:
        await team.execute("CREATE TABLE ledger (cents integer)")
        app, book = declare(team)
        async with run_app(app, provide={"shop": team.pool}):
            with stopped(synchronous.standby):
                run = await book.start(5)
                first = await asyncio.to_thread(until, partial(primary.sql, f"SELECT pid {commits}"))
                primary.sql(f"SELECT pg_terminate_backend({first})")
                await asyncio.to_thread(until, partial(primary.sql, f"SELECT pid {commits} AND pid <> {first}"))
                assert await status_of(run) == "running"
            assert await run.result(timeout=PATIENCE) == 5
        assert await ledger_of(team) == [5]


@in_event_loop
async def test_declaring_the_components_waits_for_the_standby_even_if_it_changes_nothing(synchronous, alone):
    with contextlib.closing(Catalog(alone, "shop")) as catalog:
        await catalog.register()
    synchronous.primary.sql(f"""UPDATE {role_of(alone)}.quorate_apps SET components = '{{"Cart": {{"kind": ""}}}}'""")
    with (
        contextlib.closing(Catalog(f"{alone.partition('&')[0]}&timeout=1", "shop")) as catalog,
        stopped(synchronous.standby),
    ):
        for _ in range(2):
            with pytest.raises(Unreachable):
                await catalog.declare("", {})
