"""What only the driver on keys has to do. test_task_stores.py has the contract of all drivers."""

import asyncio
import contextlib

import pytest
from msgspec.structs import replace

import quorate.aio
from app.support.event_loop import in_event_loop
from app.tasks.test_task_stores import NOW, claim_rows, completed, ids, new_claim, new_row
from quorate.api import op
from quorate.app.tasks.stores import headroom, keys_moves
from quorate.app.tasks.stores.interface import Change, Want
from quorate.app.tasks.stores.keys import KeyTaskStore, change_rows, get_rows, insert_rows
from quorate.client.flow import run
from quorate.errors import Moved, StoreFull


@pytest.fixture(autouse=True)
def _wait_for_moves(monkeypatch):
    monkeypatch.setattr(keys_moves, "FIRST_PROBE_SECONDS", 60.0)


@contextlib.asynccontextmanager
async def own_store():
    async with quorate.aio.local() as client:
        store = KeyTaskStore(client)
        try:
            yield client, store
        finally:
            await store.close()


async def revision_of(client):
    return (await client.range(limit=1)).revision


@in_event_loop
async def test_task_takes_one_commit_to_enqueue_and_one_to_end_and_claim_the_next():
    async with own_store() as (client, store):
        await store.insert([new_row("a")])
        (a,) = await claim_rows(store, 1)
        before = await revision_of(client)
        await store.insert([new_row("b")])
        exchanged = await store.exchange([Change(a, completed(a.row))], [Want(0, "", ("work",), 8)], new_claim())
        assert ids(exchanged.claimed[0].rows) == ["b"]
        assert await revision_of(client) == before + 2


@in_event_loop
async def test_erased_rows_leave_no_keys_whatever_has_happened_to_them():
    async with own_store() as (client, store):
        await store.insert([new_row(id, input=bytes(9000), deadline=NOW + 5) for id in "ab"])
        a, b = await claim_rows(store, 9)
        retry = replace(b.row, state="retrying", claim=None, due=NOW + 1, input=bytes(8000))
        await store.exchange([Change(a, completed(a.row, erase_at=NOW, spare_at=NOW)), Change(b, retry)])
        await store.exchange([Change(stored, None) for stored in await store.get([a.row.key, b.row.key])])
        assert [row.key for row in await client.range()] == [b"task-notes/wake"]


@in_event_loop
async def test_one_exchange_serves_hundreds_of_wants():
    async with own_store() as (_, store):
        groups = [f"g{number}" for number in range(200)]
        await store.insert([new_row(group, group=group) for group in groups])
        claimed = (await store.exchange([], [Want(0, group, ("work",), 1) for group in groups], new_claim())).claimed
        assert [ids(rows) for rows, _ in claimed] == [[group] for group in groups]


@in_event_loop
async def test_full_store_refuses_rows_early_and_still_drains(monkeypatch):
    monkeypatch.setattr(headroom, "SAMPLE_SECONDS", 0.0)
    async with own_store() as (client, store):
        await client.set_limits(store_bytes=100_000)

        async def insert_until_refused():
            for number in range(1000):
                await store.insert([new_row(f"r{number}")])
                await store._headroom._sampling

        with pytest.raises(StoreFull, match="kept for the results"):
            await insert_until_refused()
        count = (await store.count(NOW))["work"].by_state["waiting"]
        assert 50 < count < 100
        with pytest.raises(StoreFull) as refusal:
            await client._runner.run(insert_rows(client._core, [new_row(f"e{n}") for n in range(1000)], None))
        assert refusal.value.stored > 0
        await client.set_limits(store_bytes=2000)
        assert await store.insert([new_row("relayed")], may_use_reserve=True) == [True]
        ended = 0
        while rows := await claim_rows(store, 50):
            revisions = (await store.exchange([Change(old, completed(old.row)) for old in rows])).revisions
            ended += sum(revision is not None for revision in revisions)
        assert ended == count + refusal.value.stored + 1


@in_event_loop
async def test_wait_for_rows_ignores_other_tasks_and_rows_that_are_claimed_already():
    async with own_store() as (_, store):
        mark = (await store.survey(["a", "work"], None, 9)).mark
        await store.insert([new_row("claimed"), new_row("foreign", task="other")])
        await claim_rows(store, 1)
        waiting = asyncio.create_task(store.wait_for_rows(["a", "work"], mark))
        await store.insert([new_row("new", group="g")])
        assert (await waiting).lanes == [(0, "g", "work")]


@in_event_loop
async def test_peek_removes_the_marker_of_an_empty_lane():
    async with own_store() as (_, store):
        await store.insert([row := new_row("a")])
        await store.exchange([Change((await store.get([row.key]))[0], None)])
        assert await store.peek([row.lane], 8) == [[]]
        assert (await store.survey(["work"], None, 9)).lanes == []


def test_thread_inserts_under_a_guard_and_changes_rows():
    with quorate.local() as client:
        core, row = client._core, new_row("a")
        guard = (op.value("open") == b"yes").encoded(core.prefix)
        with pytest.raises(Moved):
            run(insert_rows(core, [row], None, guard))
        client.put("open", b"yes")
        assert run(insert_rows(core, [row, row], None, guard)) == [True, False]
        (stored,) = run(get_rows(core, [row.key], None))
        assert [run(change_rows(core, [Change(stored, None)], None)) for _ in range(2)] == [[True], [False]]
