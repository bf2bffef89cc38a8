"""An owner holds the relayed starts of quick tasks until it has room. That needs a real clock, and so real workers."""

import asyncio
import collections
import contextlib

import pytest

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, end_session, until
from app.tasks.test_enqueue import names
from app.tasks.test_queues import Shop
from quorate.app.admin.connection import open_admin
from quorate.app.admin.run_reader import open_runs
from quorate.app.admin.run_rows import RunFilter
from quorate.app.admin.runs import select_for_cancel
from quorate.app.delivery import relay, start_sender
from quorate.app.tasks.dispatch import admission, held_starts
from quorate.app.tasks.dispatch.worker_queues import WorkerQueues
from quorate.app.tasks.intake import turns

FOREVER = 3600.0


@pytest.fixture
def patient(monkeypatch):
    """All tasks count as quick, and no start is released because of its age."""
    monkeypatch.setattr(admission, "QUICK_SECONDS", FOREVER)
    monkeypatch.setattr(start_sender, "ANSWER_SECONDS", FOREVER)
    monkeypatch.setattr(held_starts, "TURN_CHECKS", 1_000_000)
    monkeypatch.setattr(held_starts, "HOLD_SECONDS", FOREVER)
    monkeypatch.setattr(held_starts, "HOLD_SECONDS_MAX", FOREVER)


@pytest.fixture
def backlog(monkeypatch):
    """The ids of the runs that have entered the backlog."""
    ids, note_row = set(), WorkerQueues.note_row

    def note(self, task, key, entry):
        ids.add(key.decode())
        note_row(self, task, key, entry)

    monkeypatch.setattr(WorkerQueues, "note_row", note)
    return ids


@contextlib.asynccontextmanager
async def serve(shop, count=1):
    """Yield workers that share the slots, and that have executed a first task."""
    async with quorate.aio.local() as client, contextlib.AsyncExitStack() as stack:
        workers = [await stack.enter_async_context(shop.app.run(client, name=name, ttl=30)) for name in "abcde"[:count]]
        stack.callback(shop.release.set)
        shop.client = client
        shares = [4 // count or 1] * min(count, 4)
        await until(lambda: [n for one in workers if (n := len(one.host.owned_by_component["work"]))], shares)
        await until(lambda: all(len(one.watcher.table.claims.get("work", ())) == 4 for one in workers))
        await enqueue(shop.work, "first")
        await shop.work.at("first").result(timeout=PATIENCE)
        await until(lambda: all(one.engine.queues.is_idle for one in workers))
        shop.begun.clear()
        yield workers


async def enqueue(task, *ids, **options):
    for id in ids:
        await task.at(id, timeout=PATIENCE, **options).aenqueue(id)


def count_held(*workers):
    return sum(len(lane) for one in workers for lane in one.engine.queues._links["jobs"].starts.lanes.values())


async def fill(shop):
    await enqueue(shop.work, "long")
    await until(lambda: shop.begun, ["long"])


@in_event_loop
async def test_burst_of_quick_tasks_never_enters_the_backlog(patient, backlog):
    shop = Shop(concurrency=2)
    async with serve(shop, 2) as workers:
        backlog.clear()
        await shop.work.aenqueue_many((name,) for name in names(100))
        await until(lambda: sorted(shop.begun), sorted(names(100)))
        assert (backlog, set(shop.places.values())) == (set(), set(workers))


@in_event_loop
async def test_held_starts_count_as_incoming_and_begin_in_the_order_of_their_queue(patient, backlog):
    shop = Shop()
    async with serve(shop) as (worker,):
        await fill(shop)
        await enqueue(shop.work, "idle", priority=-1)
        await enqueue(shop.work, "x1", group="x")
        await until(lambda: count_held(worker), 2)
        await enqueue(shop.other, "x2", group="x")
        await enqueue(shop.work, "x3", group="x")
        await enqueue(shop.work, "y1", "y2", group="y")
        await enqueue(shop.other, "urgent", priority=1)
        await until(lambda: count_held(worker), 7)
        status = await shop.queue.status()
        assert (status.incoming, status.waiting, status.executing) == (7, 0, 1)
        shop.release.set()
        await until(lambda: shop.begun, ["long", "urgent", "x1", "y1", "x2", "y2", "x3", "idle"])
        assert backlog <= {"first"}


@in_event_loop
async def test_only_the_first_starts_behind_a_slow_task_are_held(monkeypatch):
    shop = Shop()
    monkeypatch.setattr(held_starts, "HOLD_SECONDS", FOREVER)
    async with serve(shop):
        await fill(shop)
        await enqueue(shop.work, "a")
        await until(lambda: count_waiting(shop), 1)
        monkeypatch.setattr(held_starts.HeldStarts, "_check", lambda self: None)  # a held start would stay
        await enqueue(shop.work, "b")
        await until(lambda: count_waiting(shop), 2)


async def count_waiting(shop):
    return (await shop.queue.status()).waiting


@in_event_loop
async def test_cancel_reaches_a_held_start(patient):
    shop = Shop()
    async with serve(shop) as (worker,):
        await fill(shop)
        await enqueue(shop.work, "unwanted", "wanted")
        await until(lambda: count_held(worker), 2)
        await shop.work.at("unwanted", timeout=PATIENCE).cancel()
        with pytest.raises(q.Canceled):
            await shop.work.at("unwanted").result(timeout=PATIENCE)
        shop.release.set()
        await until(lambda: shop.begun, ["long", "wanted"])


async def fill_two(shop):
    await shop.start("long1")
    await shop.start("long2")
    await until(lambda: sorted(shop.begun), ["long1", "long2"])


async def hold_a_burst(shop, workers, monkeypatch):
    """Fill two workers, and enqueue more tasks than the relay sends while their starts are held. Return their ids."""
    monkeypatch.setattr(turns, "PAGE_ROWS", 4)
    monkeypatch.setattr(relay, "OPEN_STARTS_MAX", 4)
    await fill_two(shop)
    await enqueue(shop.work, *names(30))
    await until(lambda: count_held(*workers) >= 4)
    return names(30)


@in_event_loop
async def test_cancel_reaches_the_last_task_of_a_burst_before_it_begins(patient, monkeypatch):
    shop = Shop()
    async with serve(shop, 2) as workers:
        run = shop.work.at((await hold_a_burst(shop, workers, monkeypatch))[-1], timeout=PATIENCE)
        await run.cancel()
        with pytest.raises(q.Canceled):
            await run.result(timeout=PATIENCE)


@in_event_loop
async def test_last_task_of_a_burst_gets_its_status_without_waiting_for_room(patient, monkeypatch):
    shop = Shop()
    async with serve(shop, 2) as workers:
        run = shop.work.at((await hold_a_burst(shop, workers, monkeypatch))[-1], timeout=PATIENCE)
        assert (await run.status()).stage == "waiting"


@in_event_loop
async def test_cancel_with_a_filter_finds_a_burst_before_it_begins(patient, monkeypatch):
    shop = Shop()
    async with serve(shop, 2) as workers:
        ids = await hold_a_burst(shop, workers, monkeypatch)
        async with open_admin(shop.client, shop.app.name) as admin, open_runs(admin) as reader:
            selection = await select_for_cancel(reader, RunFilter("work", stage="waiting"))
        assert len(selection.runs) == len(ids)


@in_event_loop
async def test_pause_holds_for_held_starts(patient):
    shop = Shop()
    async with serve(shop) as (worker,):
        await fill(shop)
        await enqueue(shop.work, "a", "b")
        await until(lambda: count_held(worker), 2)
        await shop.queue.pause()
        await until(lambda: count_waiting(shop), 2)
        shop.release.set()
        await shop.work.at("long").result(timeout=PATIENCE)
        assert shop.begun == ["long"]
        await shop.queue.resume()
        await until(lambda: shop.begun, ["long", "a", "b"])


@in_event_loop
async def test_held_start_keeps_its_place_if_a_pause_comes_just_before_its_attempt(patient, monkeypatch):
    shop = Shop()
    async with serve(shop) as (worker,):
        await fill(shop)
        await enqueue(shop.work, "a", "b", "c")
        await until(lambda: count_held(worker), 3)
        with monkeypatch.context() as patch:
            patch.setattr(admission.TaskPermit, "begin", lambda self: self._admission.allow(()))  # as a pause does
            shop.release.set()
            await until(lambda: count_waiting(shop), 3)
        await shop.queue.pause()
        await until(lambda: bool(worker.watcher.table.pauses))
        await shop.queue.resume()
        await until(lambda: len(shop.begun), 4)
        assert shop.begun == ["long", "a", "b", "c"]


@in_event_loop
async def test_waiting_run_does_not_pass_more_urgent_starts(patient, monkeypatch):
    shop, sleep = Shop(), asyncio.sleep

    async def wait_for_commits(seconds):
        """The link pauses for the commits of the released starts, which take longer on a slow machine."""
        await (until(lambda: count_waiting(shop), 3) if seconds is held_starts.TURN_SECONDS else sleep(seconds))

    monkeypatch.setattr(asyncio, "sleep", wait_for_commits)
    async with serve(shop) as (worker,):
        await fill(shop)
        await enqueue(shop.work, "a", "b", priority=1)
        await until(lambda: count_held(worker), 2)
        await shop.start("usual")
        shop.release.set()
        await until(lambda: shop.begun, ["long", "a", "b", "usual"])


@in_event_loop
async def test_no_start_is_held_while_a_worker_owns_no_slot_of_its_task(patient):
    shop, ids = Shop(), [f"long{number}" for number in range(8)]
    async with serve(shop, 5) as workers:
        await enqueue(shop.work, *ids)
        await until(lambda: count_waiting(shop), 3)
        await until(lambda: {shop.places[name] for name in shop.begun}, set(workers))


@in_event_loop
async def test_held_starts_run_once_after_their_owner_has_lost_its_session(patient):
    shop = Shop()
    async with serve(shop) as (worker,):
        await fill(shop)
        await enqueue(shop.work, *names(5))
        await until(lambda: count_held(worker), 5)
        await end_session(worker)
        shop.release.set()
        for name in names(5):
            await shop.work.at(name).result(timeout=PATIENCE)
        assert collections.Counter(shop.begun) == dict.fromkeys(["long", *names(5)], 1)


@in_event_loop
async def test_relay_sends_no_further_page_to_an_owner_that_holds_one(patient, monkeypatch):
    shop = Shop()
    monkeypatch.setattr(turns, "PAGE_ROWS", 4)
    monkeypatch.setattr(start_sender, "BUSY_STARTS", 4)
    monkeypatch.setattr(start_sender, "BUSY_SECONDS", FOREVER)
    async with serve(shop) as (worker,):
        await fill(shop)
        await shop.work.aenqueue_many((name,) for name in names(20))
        await until(lambda: count_held(worker) >= 4)
        counts = []
        for name in "abc":  # the relay goes on with other tasks
            await enqueue(shop.other, name, after=FOREVER)
            await shop.other.at(name, timeout=PATIENCE).status()
            counts.append(count_held(worker))
        assert counts[0] == counts[-1] < 20
        shop.release.set()
        await until(lambda: shop.begun, ["long", *names(20)])


@in_event_loop
async def test_relay_sends_the_next_page_while_an_owner_still_holds_its_spare_starts(patient, monkeypatch):
    shop = Shop()
    monkeypatch.setattr(turns, "FIRST_PAGE_ROWS", 7)
    monkeypatch.setattr(turns, "PAGE_ROWS", 7)
    monkeypatch.setattr(start_sender, "BUSY_STARTS", 4)
    monkeypatch.setattr(start_sender, "SPARE_STARTS", 3)
    monkeypatch.setattr(start_sender, "BUSY_SECONDS", FOREVER)
    async with serve(shop) as (worker,):
        await shop.work.aenqueue_many((name,) for name in [*names(3), "long", *names(20)[3:]])
        await until(lambda: count_held(worker) > 3)
        shop.release.set()
        await until(lambda: shop.begun, [*names(3), "long", *names(20)[3:]])
