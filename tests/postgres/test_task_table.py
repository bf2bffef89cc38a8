"""What is particular to the table of tasks: notifications, the work of its statements, standbys and old tables."""

import asyncio
import contextlib
import itertools
import math
import random

import pytest
from msgspec.structs import replace

from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from app.tasks.test_task_stores import NOW, claim_rows, completed, ids, new_claim, new_row, read_all
from postgres.ledger import PATIENCE, eventually
from postgres.setups import role_of
from postgres.standbys import interrupt, next_waiter, patient_url, paused, stopped
from postgres.test_task_store import open_table
from postgres.test_upgrade import create_old_tables
from quorate.app.tasks.row import TaskLane
from quorate.app.tasks.stores.interface import Change, Want
from quorate.errors import Indeterminate, Unreachable

DRIVER = "quorate.app.tasks.stores.postgres"
CONTINUITY = "quorate.app.stores.postgres.continuity"


async def query(store, statement):
    return [tuple(row) for row in await store._catalog.database.fetch(statement)]


async def listening(store):
    """Return how many channels the only connection of a store listens to."""
    return len(await query(store, "SELECT pg_listening_channels()"))


@contextlib.asynccontextmanager
async def open_transaction(postgres):
    import asyncpg

    connection = await asyncpg.connect(postgres.url)
    try:
        await connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pg_current_xact_id()")
        yield
    finally:
        await connection.close()


async def count_reads(store, work):
    """Return the pages and index entries that some work reads, in a store with one connection."""
    statement = """SELECT sum(pg_stat_get_blocks_fetched(oid) + pg_stat_get_tuples_returned(oid))::bigint FROM pg_class
        WHERE relnamespace = '{schema}'::regnamespace"""

    async def read():
        await query(store, "SELECT pg_stat_force_next_flush()")
        return (await query(store, statement))[0][0]

    before = await read()
    await work()
    return await read() - before


@pytest.fixture
def measured_url(postgres):
    if int(postgres.sql("SHOW server_version_num")) < 150000:
        pytest.skip("this server cannot flush its statistics on request")
    return f"{postgres.store_url()}&connections=1&timeout={PATIENCE}"


# Notifications


@in_event_loop
async def test_store_listens_only_while_it_waits_and_learns_the_lanes(postgres, monkeypatch):
    monkeypatch.setattr(f"{DRIVER}.news.WAIT_SECONDS", PATIENCE)
    url = f"{postgres.store_url()}&connections=1"
    async with open_table(url) as store, open_table(url) as writer:
        mark = (await store.survey(["work"], None, 9)).mark
        assert await listening(store) == 0
        waiting = asyncio.create_task(store.wait_for_rows(["work"], mark))
        await eventually(lambda: listening(store), 1)
        await writer.insert([new_row("other", task="other"), new_row("later", state="delayed")])
        await writer.insert([new_row("a", priority=3, group="g"), new_row("b", priority=3, group="g")])
        assert list((await waiting).lanes) == [TaskLane(3, "g", "work")]
        await eventually(lambda: listening(store), 0)


@in_event_loop
async def test_wait_survives_too_many_lanes_and_the_loss_of_its_connection(postgres, monkeypatch):
    monkeypatch.setattr(f"{DRIVER}.news.WAIT_SECONDS", 10 * PATIENCE)
    url = f"{postgres.store_url()}&connections=1"
    async with open_table(url) as store, open_table(url) as writer:
        waiting = asyncio.create_task(store.wait_for_rows(["work"], (await store.survey(["work"], None, 9)).mark))
        await eventually(lambda: listening(store), 1)
        [(process,)] = await query(store, "SELECT pg_backend_pid()")
        stretch = store._lanes.mark().stretch
        await query(writer, f"SELECT pg_terminate_backend({process})")
        await until(lambda: store._lanes.mark().stretch not in (stretch, None))
        await eventually(lambda: listening(store), 1)
        await writer.insert([new_row(f"{number}", group=f"{number:0100}") for number in range(200)])
        assert (await asyncio.wait_for(waiting, PATIENCE)).lanes is None


# The work of statements


async def run_some_tasks(store, numbers):
    """Make each request that a busy worker makes."""
    await store.insert([new_row(f"new{next(numbers)}", enqueued=NOW - 1) for _ in range(8)])
    await store.survey(["work", "idle"], None, 9)
    assert await store.peek([TaskLane(0, "", "idle"), TaskLane(0, "", "work")], 2) == [[], [NOW - 1] * 2]
    want = Want(0, "", ("work", "idle"), 8)
    ((rows, _),) = (await store.exchange([], [want], new_claim(), {"work": b"turn"})).claimed
    assert len(await store.get([one.row.key for one in rows])) == len(await store.find_executing("w1")) == 8
    await store.exchange([Change(one, completed(one.row, erase_at=NOW)) for one in rows])
    await store.find_due("wake_at", NOW, 9)
    for reverse in False, True:
        await store.list_rows("work", "running", after=(NOW, "5"), reverse=reverse, limit=3)
    rows, _, _ = await store.find_due("erase_at", NOW, 9)
    assert None not in (await store.exchange([Change(one, None) for one in rows])).revisions


@pytest.mark.parametrize("has_statistics", [False, pytest.param(True, marks=pytest.mark.slow)])
@in_event_loop
async def test_work_does_not_grow_with_the_backlog(measured_url, has_statistics):
    numbers = itertools.count()
    async with open_table(measured_url) as store:
        await query(store, "ALTER TABLE {schema}.quorate_tasks SET (autovacuum_enabled = off)")
        if has_statistics:
            await query(store, "ANALYZE {schema}.quorate_tasks")
        await run_some_tasks(store, numbers)  # the plans are made for an empty table, and kept
        empty = await count_reads(store, lambda: run_some_tasks(store, numbers))
        for fields in {}, {"task": "paused", "priority": 5}, {"state": "delayed", "due": NOW + 9}:
            await store.insert([new_row(f"{next(numbers)}", **fields) for _ in range(4000)])
        await store.insert([new_row(f"g{number}", group=f"{number}") for number in range(4000)])
        await store.insert([completed(new_row(f"e{number}"), erase_at=NOW + 9) for number in range(4000)])
        if has_statistics:
            await query(store, "ANALYZE {schema}.quorate_tasks")
        assert await count_reads(store, lambda: run_some_tasks(store, numbers)) < 2 * empty < 2000


@in_event_loop
async def test_work_does_not_grow_beside_an_open_transaction(postgres, measured_url, monkeypatch):
    monkeypatch.setattr(f"{DRIVER}.floors.SECONDS_PER_STEP", PATIENCE)
    monkeypatch.setattr(f"{DRIVER}.floors.SECONDS_MAX", 10 * PATIENCE)
    async with open_table(measured_url) as store, open_table(measured_url) as other, open_transaction(postgres):

        async def run_tasks(count):
            await store.survey(["work"], None, 9)
            rows = await claim_rows(store, count)
            await store.exchange([Change(one, completed(one.row, erase_at=NOW + one.row.number)) for one in rows])
            rows, _, _ = await store.find_due("erase_at", math.inf, count)
            assert len((await store.exchange([Change(one, None) for one in rows])).revisions) == count

        await store.insert([new_row(f"{number}") for number in range(3100)])
        await run_tasks(8)
        fresh = await count_reads(store, lambda: run_tasks(8))
        for count in 3000, 8:
            await run_tasks(count)
        assert await count_reads(store, lambda: run_tasks(8)) < 2 * fresh < 2000

        await store.insert([new_row("own", due=NOW - 1)])
        assert ids(await claim_rows(store, 1)) == ["own"]
        await other.insert([new_row("foreign", due=NOW - 2)])
        assert "foreign" not in ids(await claim_rows(store, 100))
        assert (await store.survey(["work"], None, 9)).lanes == []
        for floor in store._floors._floors.values():
            floor.expires = 0.0
        assert (await store.survey(["work"], None, 9)).lanes == [TaskLane(0, "", "work")]
        assert ids(await claim_rows(store, 100)) == ["foreign"]


@in_event_loop
async def test_new_store_skips_lanes_in_which_it_never_sees_a_row(postgres, measured_url, monkeypatch):
    monkeypatch.setattr(f"{DRIVER}.floors.SECONDS_PER_STEP", PATIENCE)
    monkeypatch.setattr(f"{DRIVER}.floors.SECONDS_MAX", 10 * PATIENCE)
    async with open_table(measured_url) as store, open_table(measured_url) as winner, open_transaction(postgres):

        async def look():
            assert (await store.survey(["work"], None, 9)).lanes == [TaskLane(0, "b", "work")]

        await winner.insert([new_row(f"{group}{n}", group=group) for group in "ac" for n in range(1000)])
        await winner.insert([new_row("live", group="b")])
        for group in "ac":
            await claim_rows(winner, 1000, group=group)
        await look()
        await look()
        assert await count_reads(store, look) < 100

        await store.insert([new_row("lost", group="c")])
        assert TaskLane(0, "c", "work") in (await store.survey(["work"], None, 9)).lanes
        await claim_rows(winner, 1, group="c")
        await claim_rows(store, 1, group="c")
        assert await count_reads(store, lambda: claim_rows(store, 1, group="c")) < 100


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 12))])
@in_event_loop
async def test_floors_hide_no_row_that_their_store_has_written(postgres, monkeypatch, seed):
    """Each scan counts as costly, and floors expire at random."""
    generator, numbers = random.Random(seed), itertools.count()
    monkeypatch.setattr(f"{DRIVER}.floors.STEPS_MIN", 0)
    monkeypatch.setattr(f"{DRIVER}.floors.SECONDS_PER_STEP", PATIENCE)
    lanes = list(itertools.starmap(TaskLane, itertools.product((1, 0), ("", "a", "b"), ("other", "work"))))
    waiting = {lane: [] for lane in lanes}
    async with open_table(postgres.store_url()) as store:
        for _ in range(200):
            priority, group, task = lane = generator.choice(lanes)
            if (choice := generator.random()) < 0.3:
                due = NOW + generator.randrange(9)
                row = new_row(f"{next(numbers)}", task=task, priority=priority, group=group, due=due)
                await store.insert([row])
                waiting[lane] = sorted([*waiting[lane], row], key=lambda row: (row.due, row.number))
            elif choice < 0.6:
                rows = await claim_rows(store, 2, tasks=(task,), priority=priority, group=group)
                assert ids(rows) == [row.id for row in waiting[lane][:2]]
                del waiting[lane][:2]
            elif choice < 0.9:
                start, limit = generator.choice([None, lane[:2]]), generator.choice([2, 99])
                following = lanes[0 if start is None else lanes.index(TaskLane(priority, group, "other")) :]
                expected = [lane for lane in following if waiting[lane]]
                survey = await store.survey(["work", "other"], start, limit)
                assert (survey.lanes, survey.is_complete) == (expected[:limit], len(expected) <= limit)
            else:
                for floor in store._floors._floors.values():
                    floor.expires *= generator.randrange(2)


@in_event_loop
async def test_idle_store_finds_a_row_below_its_floor_without_a_notification(postgres):
    url = postgres.store_url()
    async with open_table(url) as store, open_table(url) as other, open_transaction(postgres):
        await store.insert([new_row(f"{number}") for number in range(1001)])
        await claim_rows(store, 1000)
        (last,) = await claim_rows(store, 1)
        assert store._floors._floors
        await other.insert([replace(last.row, id="early", state="waiting", claim=None, due=NOW - 1)])
        news = await asyncio.wait_for(store.wait_for_rows(["work"], store._lanes.mark()), PATIENCE)
        assert (list(news.lanes), ids(await claim_rows(store, 9))) == ([TaskLane(0, "", "work")], ["early"])


@in_event_loop
async def test_writer_leaves_its_old_rows_behind(postgres, monkeypatch):
    monkeypatch.setattr(f"{CONTINUITY}.WRITES_PER_ROW", 2)
    async with open_table(postgres.store_url()) as store:
        writers = set()
        for number in range(6):
            await store.insert([new_row(f"{number}")])
            (writer,) = await query(store, "SELECT writer FROM {schema}.quorate_writers")
            writers.add(writer)
        assert len(writers) == 3


# Standbys


@pytest.mark.slow
@in_event_loop
async def test_unconfirmed_row_is_neither_read_nor_claimed(synchronous, monkeypatch):
    monkeypatch.setattr(f"{CONTINUITY}.CONFIRM_SECONDS", 0.1)
    url = patient_url(synchronous)
    async with open_table(url) as store, open_table(url) as writer:
        for one in store, writer:
            await one.read_fence("ready")
        with paused(synchronous.standby):
            requests = (
                lambda: writer.insert([new_row("a"), new_row("b", deadline=NOW)]),
                lambda: store.insert([new_row("a")]),
                lambda: claim_rows(store, 1),
            )
            for request in requests:
                writing = asyncio.create_task(request())
                await interrupt(synchronous, await next_waiter(synchronous))
                with pytest.raises(Indeterminate):
                    await writing
            for read in store.get([("work", "a")]), store.find_executing(), store.find_due("wake_at", NOW, 9):
                with pytest.raises(Unreachable, match="standby"):
                    await read


@pytest.mark.slow
@in_event_loop
async def test_failover_that_loses_a_claim_is_noticed_and_refuses_its_outcome(asynchronous, monkeypatch):
    monkeypatch.setattr(f"{CONTINUITY}.WRITES_PER_ROW", 1)
    losses = []

    async def follow(former, server, went_back):
        losses.append(went_back)

    async with open_table(patient_url(asynchronous)) as store:
        await store._continuity.attach(follow)
        await store.insert([new_row("a")])
        await asyncio.to_thread(asynchronous.catch_up)
        with stopped(asynchronous.standby):
            (lost,) = await claim_rows(store, 1)
            asynchronous.primary.kill()
        await asyncio.to_thread(asynchronous.fail_over)
        (again,) = await claim_rows(store, 1)
        outcomes = [(await store.exchange([Change(one, completed(one.row))])).revisions[0] for one in (lost, again)]
        assert ([outcome is not None for outcome in outcomes], losses) == ([False, True], [False, True])


# Tables of earlier releases


@in_event_loop
async def test_old_tables_have_no_tasks_until_a_write_upgrades_them(postgres):
    from quorate.app.stores.postgres.catalog import Catalog
    from quorate.app.tasks.stores.postgres.store import PostgresTaskStore

    url = postgres.store_url()
    create_old_tables(postgres, url)
    postgres.sql(f"INSERT INTO {role_of(url)}.quorate_apps (name, identity) VALUES ('shop', 'old')")
    with contextlib.closing(Catalog(url, "shop")) as catalog:
        store = PostgresTaskStore(catalog, await catalog.find())
        await store.clear()
        assert (await read_all(store), await store.count(NOW), await store.get([("work", "a")])) == ({}, {}, [None])
        assert not await catalog.has_table("quorate_tasks")
        assert await store.insert([new_row("a")]) == [True]
        await store.close()
