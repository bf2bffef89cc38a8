"""Any worker serves the requests to a task, and each takes effect once, whichever copies of it arrive."""

import asyncio
import contextlib
import os
from collections import Counter

import pytest

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, Gate, Link, until
from app.workflows.test_stores import SmallStore
from quorate.app.stores.cluster import ClusterStore
from quorate.app.tasks.parents import ParentMail
from quorate.app.tasks.service import component
from quorate.app.tasks.service.server import TaskService
from quorate.errors import ConfigError, InvalidArgument, NoSuchRun, Rejected, RequestTimeout
from quorate.testing import replay, run_app


def store_under_test():
    return os.environ.get("QUORATE_APP_STORE", "cluster")


class Shop:
    """A task that is erased as soon as it has completed, and each kind of code that can start it."""

    def __init__(self):
        self.app, self.runs, self.failures, self.gate = q.App("shop"), Counter(), 0, None
        app, shop = self.app, self

        @app.task(retention=0, failed_retention=3600, retry=q.Retry(attempts=1))
        async def bill(order: str) -> str:
            shop.runs[order] += 1
            if shop.gate is not None:
                await shop.gate.wait()
            if shop.failures:
                shop.failures -= 1
                raise OSError("down")
            return f"billed {order}"

        @app.workflow(slots=1)
        class Checkout(q.Workflow[str, str]):
            async def run(self, order: str) -> str:
                return await bill.at(order).execute(order)

        @app.sharded(slots=1)
        class Cart(q.Component[str]):
            @q.call(idempotent=True)
            async def order(self) -> None:
                await self.send(bill.at(self.key).start, self.key)

        self.bill, self.Checkout = bill, Checkout
        self.starters = {
            "start": lambda order: bill.at(order, timeout=PATIENCE).start(order),
            "execute": lambda order: bill.at(order, timeout=PATIENCE).execute(order),
            "message": lambda order: Cart.at(order, timeout=PATIENCE).order(),
            "parent": lambda order: Checkout.at(order, timeout=PATIENCE).execute(order),
        }

    async def status(self, order):
        try:
            return (await self.bill.at(order, timeout=PATIENCE).status()).status
        except NoSuchRun:
            return "erased"


def lose_first_answer(monkeypatch, names, wait):
    """Let the first request with one of these names take effect, wait, and then seem to have timed out."""
    run, lost = TaskService._run, []

    async def run_and_lose(service, instance, incoming):
        result = await run(service, instance, incoming)
        if incoming.name in names and not lost:
            lost.append(incoming.name)
            await wait()
            incoming.fail(RequestTimeout("the answer was lost"))
        return result

    monkeypatch.setattr(TaskService, "_run", run_and_lose)
    return lost


@pytest.mark.portable
@pytest.mark.parametrize("starter", ["start", "execute", "message", "parent"])
@in_event_loop
async def test_start_that_is_repeated_after_the_end_of_its_run_starts_nothing(starter, monkeypatch):
    shop = Shop()
    is_held = starter in ("message", "parent")  # their origin keeps the run until it has the answer
    end = "completed" if is_held else "erased"

    def status():
        rig.workers[0].tasks.catch_up()  # the test's clock stands, so nothing else wakes the erasure
        return shop.status("a")

    lost = lose_first_answer(monkeypatch, ("start", "follow"), lambda: until(status, end))
    async with run_app(shop.app, workers=2, store=store_under_test()) as rig:
        result = await shop.starters[starter]("a")
        await until(lambda: len(lost), 1)
        await rig.clock.advance(60)
        assert (shop.runs, await shop.status("a")) == ({"a": 1}, "erased")
        assert result == "billed a" or starter in ("start", "message")
        assert await shop.starters["execute"]("a") == "billed a"  # the id is free
        assert shop.runs == {"a": 2}


@pytest.mark.portable
@pytest.mark.parametrize("starter", ["start", "message", "parent"])
@in_event_loop
async def test_worker_that_freezes_before_its_insert_starts_no_second_run(starter, monkeypatch):
    shop, insert, frozen = Shop(), TaskService._insert, []

    async def freeze_once(service, incoming, row):
        if not frozen:
            frozen.append(row)
            raise RequestTimeout("no answer")
        return await insert(service, incoming, row)

    monkeypatch.setattr(TaskService, "_insert", freeze_once)
    async with run_app(shop.app, workers=2, store=store_under_test()) as rig:
        await shop.starters[starter]("a")
        await rig.clock.advance(600)
        assert (shop.runs, await shop.status("a")) == ({"a": 1}, "erased")
        editor = rig.workers[0].tasks.editor
        assert await editor.insert(frozen) == [False]
        await rig.clock.advance(7200)
        assert await editor.get(("bill", "a")) is None


@in_event_loop
async def test_task_keeps_what_it_has_started_until_it_cannot_be_resumed():
    shop = Shop()

    @shop.app.task(retry=q.Retry(attempts=1))
    async def close_day() -> None:
        await shop.bill.execute("a")
        shop.runs["day"] += 1
        if shop.runs["day"] == 1:
            raise OSError("down")

    async with run_app(shop.app) as rig:
        with pytest.raises(q.StepFailed):
            await close_day.at("monday").execute()
        await rig.clock.advance(86_400)
        await close_day.at("monday").resume()
        await rig.clock.advance(2 * 86_400)
        assert shop.runs == {"a": 1, "day": 2}
        assert [run async for run in shop.app.runs(shop.bill)] == []


@in_event_loop
async def test_repeated_resume_gives_no_second_round_of_attempts(monkeypatch):
    shop = Shop()
    shop.failures = 2

    async def fail_again():
        await until(lambda: shop.failures, 0)
        await until(lambda: shop.status("a"), "failed")

    lose_first_answer(monkeypatch, ("resume",), fail_again)
    async with run_app(shop.app) as rig:
        with pytest.raises(q.StepFailed):
            await shop.starters["execute"]("a")
        await shop.bill.at("a", timeout=PATIENCE).resume()
        await rig.settle()
        assert (shop.runs, await shop.status("a")) == ({"a": 2}, "failed")


@pytest.mark.portable
@in_event_loop
async def test_late_copy_of_a_failure_does_not_reach_a_resumed_parent(monkeypatch):
    shop, send, sent = Shop(), ParentMail.send, []
    shop.failures = 1

    def note(*arguments):
        sent.append(arguments)
        return send(*arguments)

    monkeypatch.setattr(ParentMail, "send", note)
    async with run_app(shop.app, workers=2, store=store_under_test()):
        with pytest.raises(q.StepFailed):
            await shop.starters["parent"]("a")
        shop.gate, parent = Gate(), shop.Checkout.at("a", timeout=PATIENCE)
        await parent.resume()
        await shop.gate.reached()
        await send(*sent[0])
        shop.gate.open()
        assert await parent.result(timeout=PATIENCE) == "billed a"


@in_event_loop
async def test_run_stays_until_its_parent_has_the_outcome(monkeypatch):
    shop = Shop()

    async def refuse(*arguments):
        raise Rejected("the worker has died")

    async with run_app(shop.app, workers=2, store=store_under_test()) as rig:
        with monkeypatch.context() as patch:
            patch.setattr(ParentMail, "send", refuse)
            await shop.Checkout.at("a", timeout=PATIENCE).start("a")
            await rig.clock.advance(600)
            assert await shop.status("a") == "completed"
        await rig.clock.advance(7200)
        assert (await shop.Checkout.at("a").result(timeout=PATIENCE), await shop.status("a")) == ("billed a", "erased")


@in_event_loop
async def test_start_that_its_parent_has_given_up_cannot_take_effect_later(monkeypatch):
    shop, held = Shop(), []

    async def hold(service, incoming, row):
        held.append(row)
        raise Rejected("not now")

    monkeypatch.setattr(TaskService, "_insert", hold)
    async with run_app(shop.app) as rig:
        parent = shop.Checkout.at("a", timeout=PATIENCE)
        await parent.start("a")
        await until(lambda: bool(held))
        await parent.cancel()
        await rig.clock.advance(600)
        assert (await parent.status()).status == "canceled"
        assert await rig.workers[0].tasks.editor.insert(held[:1]) == [False]
        assert (shop.runs, await shop.status("a")) == ({}, "erased")


@in_event_loop
async def test_parents_beyond_the_bound_get_the_outcome_too(monkeypatch):
    monkeypatch.setattr(component, "PARENTS_MAX", 4)
    app, gate = q.App("shop"), Gate()

    @app.task
    async def shared() -> str:
        await gate.wait()
        return "done"

    @app.workflow(slots=1)
    class Waiter(q.Workflow[None, str]):
        async def run(self, input: None) -> str:
            return await shared.at("one").execute()

    async with run_app(app) as rig:
        runs = [Waiter.at(str(number), timeout=PATIENCE) for number in range(4)]
        for run in runs:
            await run.start(None)

        async def count_parents():
            stored = await rig.workers[0].tasks.editor.get(("shared", "one"))
            return stored and len(stored.row.parents)

        await until(count_parents, 4)
        gate.open()
        assert [await run.result(timeout=PATIENCE) for run in runs] == ["done"] * 4


@in_event_loop
async def test_caller_turns_to_another_worker_if_one_falls_silent():
    shop = Shop()
    async with quorate.aio.local() as client, Link() as link, contextlib.AsyncExitStack() as stack:
        stalled = shop.app.run(client, name="stalled", listen=link.listen, advertise=link.advertise, ttl=3600)
        await stack.enter_async_context(stalled)
        other = await stack.enter_async_context(shop.app.run(client, name="other", ttl=3600))
        caller = await stack.enter_async_context(shop.app.connect(client))
        assert "bill" not in {*other.watcher.table.plans, *other.watcher.table.claims}
        caller.caller._servers.avoid("other")
        assert await shop.starters["execute"]("a") == "billed a"
        link.flowing.clear()
        assert await shop.starters["execute"]("b") == "billed b"
        link.flowing.set()
    assert shop.runs == {"a": 1, "b": 1}


@in_event_loop
async def test_concurrent_starts_share_commits(monkeypatch):
    shop, sizes = Shop(), []
    async with run_app(shop.app) as rig:
        store = rig.workers[0].tasks.store
        insert = type(store).insert
        monkeypatch.setattr(
            type(store),
            "insert",
            lambda self, rows, **options: sizes.append(len(rows)) or insert(self, rows, **options),
        )
        await asyncio.gather(*(shop.starters["start"](str(number)) for number in range(100)))
    assert (sum(sizes), len(sizes) < 10) == (100, True)


@pytest.mark.parametrize("through_workflow", [False, True])
@in_event_loop
async def test_tasks_may_await_each_other_in_an_undeclared_queue(through_workflow):
    shop = Shop()

    @shop.app.task
    async def outer(order: str) -> str:
        return await shop.starters["parent" if through_workflow else "execute"](order)

    async with run_app(shop.app):
        orders = [str(number) for number in range(100)]
        results = await asyncio.gather(*(outer.at(timeout=PATIENCE).execute(order) for order in orders))
        assert results == [f"billed {order}" for order in orders]


@in_event_loop
async def test_runs_are_listed_by_status_and_time_from_a_cursor():
    app = q.App("shop")

    @app.task
    async def job(number: int) -> int:
        return number

    async def ids(listing):
        return "".join([run.id async for run in listing])

    async with run_app(app, workers=1) as rig:
        for id in "cab":
            await job.at(id, group="g" if id != "a" else None).execute(1)
            await rig.clock.advance(1)
        await job.at("d", after=60).start(1)
        assert (await ids(app.runs(job)), await ids(app.runs(job, reverse=True))) == ("cabd", "dbac")
        assert (await ids(app.runs(job, group="g")), await ids(app.runs(job, stage="delayed"))) == ("cb", "d")
        first = app.runs(job, limit=2)
        assert (await ids(first), await ids(app.runs(job, cursor=first.cursor))) == ("ca", "bd")
        for cursor in first.cursor, "?!", "":
            with pytest.raises(InvalidArgument, match="invalid cursor"):
                app.runs(job, status="failed", cursor=cursor)
        await replay(job, await rig.journal(job.at("a")))


def test_task_has_no_slots():
    app = q.App("shop")
    for declare in app.task, lambda **options: app.queue("pdf", **options):
        with pytest.raises(ConfigError, match="no option slots="):
            declare(slots=8)


@in_event_loop
async def test_task_beside_a_store_of_the_user_is_like_any_other():
    shop = Shop()
    async with quorate.aio.local() as client:
        store = SmallStore(ClusterStore(client.namespace(".quorate/app/shop/")))
        async with shop.app.run(client, store=store, ttl=PATIENCE):
            assert await shop.starters["parent"]("a") == "billed a"
            await shop.bill.at("b", after=3600).aenqueue("b")
            assert [run.id async for run in shop.app.runs(shop.bill, stage="delayed")] == ["b"]
