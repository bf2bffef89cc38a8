"""Starts of tasks in an outbox become rows exactly once, and urgent ones first."""

import asyncio

import pytest

import quorate.app as q
from app.database.test_relay import FaultyPool, open_till
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from quorate import Moved, RequestTimeout
from quorate.app.database import selection
from quorate.app.tasks.stores.keys import KeyTaskStore

__all__ = ["open_till"]


def declare_note(till, **options):
    """Return a task that runs one at a time, and the list of its arguments."""
    notes = []

    @till.app.task(queue=till.app.queue("notes", concurrency=1), **options)
    async def note(text: str) -> None:
        notes.append(text)

    return note, notes


@pytest.fixture
def insertions(monkeypatch):
    """The ids in each insertion."""
    ids, insert = [], KeyTaskStore.insert

    def record(store, rows, **options):
        ids.append([row.id for row in rows])
        return insert(store, rows, **options)

    monkeypatch.setattr(KeyTaskStore, "insert", record)
    return ids


@pytest.mark.parametrize(("burst", "urgent"), [(None, 1), (-5, None), (7, 1_000_000_000)])
@in_event_loop
async def test_urgent_task_is_moved_before_a_burst(open_till, insertions, burst, urgent, monkeypatch):
    monkeypatch.setattr(selection, "PAGE_ROWS", 8)
    monkeypatch.setattr(selection, "LOOK_AHEAD_ROWS", 50)
    async with open_till() as till:
        note, notes = declare_note(till)
        calls = [(note.at(f"t{number}", priority=burst).start, "burst") for number in range(120)]
        await till.send(*calls[:90], (note.at("urgent", priority=urgent).start, "urgent"), *calls[90:])
        async with till.run():
            assert (len(notes), await till.count()) == (121, 0)
        assert "urgent" in insertions[1], "the second poll looks that far"
        assert notes.index("urgent") <= 16


@in_event_loop
async def test_urgent_start_does_not_overtake_an_earlier_row_for_its_run(open_till, monkeypatch):
    monkeypatch.setattr(selection, "PAGE_ROWS", 4)
    async with open_till() as till:
        note, notes = declare_note(till)
        burst = [(note.start, "burst")] * 20
        await till.send(*burst, (note.at("id").start, "first"), (note.at("id", priority=1).start, "second"))
        async with till.run() as rig:
            [message] = await rig.running.store.entries("outbox:db", "failed", None, None, 100)
            assert (set(notes), b"was started with another input" in message.value) == ({"burst", "first"}, True)


@in_event_loop
async def test_row_has_the_options_and_the_headers_of_its_start(open_till):
    async with open_till() as till, till.run() as rig:
        with q.headers(user="anna"):
            chosen = await till.send((till.double.at("id", group="acme", priority=3, after=60, deadline=90).start, 1))
        random = await till.send((till.double.start, 1))
        await rig.settle()
        row, other = (
            one.row for one in await rig.running.tasks.store.get([("double", run.id) for run in (chosen, random)])
        )
        assert (row.group, row.priority, row.due - row.enqueued, row.deadline - row.enqueued) == ("acme", 3, 60, 90)
        assert (row.headers, row.has_random_id, other.headers, other.has_random_id) == (
            {"user": "anna"},
            False,
            None,
            True,
        )


@in_event_loop
async def test_task_without_retention_runs_once_although_its_row_cannot_be_deleted(open_till):
    async with open_till() as till:
        note, notes = declare_note(till, retention=0)
        async with till.run(pool := FaultyPool(till.team.pool), workers=2) as rig:
            pool.fault = "before"
            run = await till.send((note.start, "once"))
            await rig.settle()
            await rig.kill(next(worker for worker in rig.workers if worker.databases.relays))
            await rig.clock.advance(60)
            assert (await run.status()).status == "completed"
            pool.fault = ""
            await rig.clock.advance(3600)
            assert (notes, await till.count()) == (["once"], 0)
            with pytest.raises(q.NoSuchRun):
                await run.status()


@pytest.mark.parametrize("cause", ["pause", "timeout"])
@in_event_loop
async def test_insertion_that_arrives_after_the_erasure_is_refused(open_till, cause, monkeypatch):
    held, insert = [], KeyTaskStore.insert

    async def hold_first(store, rows, **options):
        if held:
            return await insert(store, rows, **options)
        held.append((rows, options))
        if cause == "timeout":
            raise RequestTimeout("no answer")
        return await asyncio.Future()

    monkeypatch.setattr(KeyTaskStore, "insert", hold_first)
    async with open_till() as till:
        note, notes = declare_note(till, retention=0)
        async with till.run(workers=2) as rig:
            run = await till.send((note.start, "once"))
            await until(lambda: len(held), 1)
            if cause == "pause":
                await rig.kill(next(worker for worker in rig.workers if worker.databases.relays))
            await until(lambda: notes, ["once"])
            await rig.clock.advance(3600)
            with pytest.raises(q.NoSuchRun):
                await run.status()
            [(rows, options)] = held
            with pytest.raises(Moved):
                await insert(rig.workers[0].tasks.store, rows, **options)


@in_event_loop
async def test_former_relay_gets_no_fence(open_till):
    async with open_till() as till, till.run(workers=2) as rig:
        assert await (await till.send((till.double.start, 1))).result(timeout=PATIENCE) == 2
        await rig.settle()
        [relay] = [relay for worker in rig.workers for relay in worker.databases.relays.values()]
        relay._poll_task.cancel()
        await relay._activation.end("idle")
        relay._mover._fence = None
        with pytest.raises(Moved):
            await relay._mover.move([])
