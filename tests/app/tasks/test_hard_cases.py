"""One odd row, or one unlucky order of events, neither stalls a task nor holds up the others."""

import dataclasses

import pytest
from msgspec.structs import replace

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from quorate.app.tasks import erasure
from quorate.app.tasks.execution import lanes
from quorate.app.tasks.row import TaskClaim
from quorate.app.tasks.stores import keys
from quorate.testing import run_app


async def status_of(run):
    return (await run.status()).status


async def state_of(worker, run):
    return (await worker.tasks.editor.get(("work", run.id))).row.state


@dataclasses.dataclass
class Order:
    number: int
    is_refused = False

    def __post_init__(self):
        if Order.is_refused and self.number == 1:
            raise RuntimeError("no such order")


@pytest.mark.parametrize("has_middleware", [False, True])
@in_event_loop
async def test_input_whose_class_raises_makes_only_its_run_stuck(has_middleware, monkeypatch):
    app = q.App("shop")
    queue = app.queue("jobs", concurrency=1)

    @app.task(queue=queue)
    async def ship(order: Order) -> int:
        return order.number

    if has_middleware:

        @app.middleware
        async def look(call, proceed):
            return await proceed()

    async with run_app(app, workers=1):
        await queue.pause()
        bad, good = [await ship.aenqueue(Order(number)) for number in (1, 2)]
        monkeypatch.setattr(Order, "is_refused", True)
        await queue.resume()
        assert await ship.at(good).result(timeout=PATIENCE) == 2
        status = await ship.at(bad).status()
        assert (status.status, "no such order" in status.reason) == ("stuck", True)


@in_event_loop
async def test_outcome_that_the_store_refuses_holds_up_no_other():
    app = q.App("shop")
    queue = app.queue("jobs", concurrency=2)

    @app.task(queue=queue)
    async def render(size: int) -> bytes:
        return bytes(size)

    async with run_app(app, workers=1) as rig:
        await queue.pause()
        large, *small = [await render.start(size) for size in (200_000, 1, 2, 3, 4)]
        await rig.client.set_limits(value_bytes=100_000)
        await queue.resume()
        assert [len(await run.result(timeout=PATIENCE)) for run in small] == [1, 2, 3, 4]
        await until(lambda: status_of(large), "stuck")
        assert "VALUE_BYTES" in (await large.status()).reason


@in_event_loop
async def test_stuck_run_is_tried_again_when_the_newest_worker_leaves():
    app = q.App("shop")

    @app.task
    async def work() -> int:
        return object()

    async with run_app(app, workers=1) as rig:
        old, new = rig.workers[0], await rig.start_worker()
        old.tasks.stop()
        run = await work.start()
        await until(lambda: status_of(run), "stuck")
        await rig.kill(new)
        await until(lambda: state_of(old, run), "waiting")


@in_event_loop
async def test_stuck_run_is_tried_again_although_a_caller_has_changed_its_row_meanwhile(monkeypatch):
    app = q.App("shop")

    @app.task
    async def work() -> int:
        return object()

    async with run_app(app, workers=1) as rig:
        old, new = rig.workers[0], await rig.start_worker()
        old.tasks.stop()
        run = await work.start()
        await until(lambda: status_of(run), "stuck")
        editor, callers = old.tasks.editor, ["caller"]
        list_rows = type(editor.store).list_rows

        async def list_and_enlist(store, *arguments, **options):
            rows = await list_rows(store, *arguments, **options)
            if rows and callers and len(old.watcher.table.workers) == 1:
                await editor.update(("work", run.id), lambda row: replace(row, waiters=(callers.pop(),)))
            return rows

        monkeypatch.setattr(type(editor.store), "list_rows", list_and_enlist)
        await rig.kill(new)
        await until(lambda: state_of(old, run), "waiting")
        assert not callers


@in_event_loop
async def test_claim_from_another_cluster_is_lost():
    app = q.App("shop")

    @app.task
    async def work() -> int:
        return 1

    async with run_app(app, workers=1) as rig:
        run, claim = await work.at(after=3600).start(), TaskClaim("gone", 1 << 62, "process", 1, 0.0)
        editor = rig.running.tasks.editor
        await editor.update(("work", run.id), lambda row: replace(row, state="executing", claim=claim))
        await rig.start_worker()
        assert await run.result(timeout=PATIENCE) == 1


@in_event_loop
async def test_news_that_overtakes_the_answer_to_a_claim_is_not_lost(monkeypatch):
    app, done = q.App("shop"), []
    monkeypatch.setattr(lanes, "FRESH_SECONDS_MIN", 3600)
    monkeypatch.setattr(keys, "WATCH_SECONDS", 3600)

    @app.task
    async def work() -> None:
        done.append(q.run_id())

    async with run_app(app, workers=1) as rig:
        engine, exchange = rig.running.tasks, keys.KeyTaskStore.exchange
        run, known = await work.at(after=3600).start(), engine._producers["default"].lanes
        row = replace((await engine.editor.get(("work", run.id))).row, id="late", state="waiting")

        async def answer_late(store, *arguments):
            monkeypatch.setattr(keys.KeyTaskStore, "exchange", exchange)
            answer = await exchange(store, *arguments)
            await store.insert([row])
            await until(lambda: known._listener, None)
            return answer

        await until(lambda: known._listener is not None)
        monkeypatch.setattr(keys.KeyTaskStore, "exchange", answer_late)
        engine.editor.announce(None, row)
        await until(lambda: done, ["late"])


@in_event_loop
async def test_erasure_goes_on_after_a_batch_that_its_size_has_cut_short(monkeypatch):
    app, find_due = q.App("shop"), keys.KeyTaskStore.find_due
    monkeypatch.setattr(erasure, "LATE_SECONDS_MIN", 3600)
    monkeypatch.setattr(erasure, "LATE_SECONDS_MAX", 3600)
    monkeypatch.setattr(keys.KeyTaskStore, "find_due", lambda store, index, end, _: find_due(store, index, end, 1))

    @app.task
    async def work() -> None:
        pass

    async with quorate.aio.local() as client, app.run(client) as worker:
        engine, run = worker.tasks, await work.start()
        await run.result(timeout=PATIENCE)
        ended = (await engine.editor.get(("work", run.id))).row
        rows = [replace(ended, id=id, erase_at=1.0, receipts=(), waiters=()) for id in "abc"]
        await engine.store.insert(rows)
        engine.catch_up()
        await until(lambda: engine.store.get([row.key for row in rows]), [None] * 3)
