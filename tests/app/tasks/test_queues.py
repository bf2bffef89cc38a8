"""``app.queue()``: bounds, order, pauses and stages, with real workers in this process."""

import asyncio
import collections
import contextlib
import itertools
import threading

import msgspec
import pytest

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from quorate import ConfigError, Indeterminate, InvalidArgument
from quorate.app.model.context import current
from quorate.app.tasks.execution import lanes, loop, permits
from quorate.app.tasks.stores import headroom
from quorate.app.tasks.stores.interface import Change
from quorate.cli.commands.app.workers import WorkerSettings, worker_command
from quorate.testing import run_app


class Shop:
    """An app whose task ``work`` notes where it begins. If its name begins with "long", it waits for ``release``."""

    def __init__(self, concurrency=1, limit=None, **options):
        self.app = app = q.App("shop")
        self.queue = app.queue("jobs", concurrency=concurrency) if concurrency else None
        self.limit = limit and app.limit("provider", **limit)
        self.begun, self.places, self.interrupted, self.release = [], {}, [], asyncio.Event()

        async def work(name: str) -> str:
            self.begun.append(name)
            self.places[name] = next(
                one for one in app._running if one.runtime.threads is current.get().runtime.threads
            )
            if name.startswith("long"):
                try:
                    await self.release.wait()
                except asyncio.CancelledError:
                    self.interrupted.append(name)
                    raise
            if name == "parent":
                await self.other.start("long child")
            if name.startswith("flaky") and q.attempt() == 1:
                raise OSError("try again")
            return name

        self.work = app.task(queue=self.queue, limit=self.limit, **options)(work)
        self.other = app.task(queue=self.queue, name="other")(work)

    async def start(self, *names, **options):
        return [await self.work.at(name, timeout=PATIENCE, **options).start(name) for name in names]


async def results(runs):
    return [await run.result(timeout=PATIENCE) for run in runs]


async def counts_of(queue):
    status = await queue.status()
    stages = status.delayed, status.waiting, status.executing, status.retrying
    return *stages, status.workers, status.is_paused, status.paused_tasks


async def stage_of(run):
    status = await run.status()
    return status.status, status.stage


@in_event_loop
async def test_free_worker_takes_the_tasks_of_a_busy_one():
    shop, names = Shop(), [f"short{number}" for number in range(20)]
    async with run_app(shop.app, workers=1) as rig:
        _, *runs = await shop.start("long", *names)
        await until(lambda: shop.begun, ["long"])
        added = await rig.start_worker()
        assert await results(runs) == shop.begun[1:] == names
        assert {shop.places[name] for name in names} == {added}


@pytest.mark.parametrize("has_effect", [False, True], ids=["lost request", "lost answer"])
@in_event_loop
async def test_requests_without_answers_neither_lose_nor_repeat_a_task(has_effect, monkeypatch):
    shop, names, requests = Shop(concurrency=3), [str(number) for number in range(12)], itertools.count()
    async with run_app(shop.app, workers=1) as rig:
        store = rig.running.tasks.store
        exchange = store.exchange

        async def fail_sometimes(*arguments):
            if next(requests) % 3:
                return await exchange(*arguments)
            if has_effect:
                await exchange(*arguments)
            raise Indeterminate("the connection was lost")

        await shop.queue.pause()
        runs = await shop.start(*names)
        monkeypatch.setattr(type(store), "exchange", lambda _, *arguments: fail_sometimes(*arguments))
        await shop.queue.resume()
        assert (await results(runs), sorted(shop.begun)) == (names, sorted(names))


@in_event_loop
async def test_outcome_of_a_lost_claim_is_not_stored():
    shop = Shop()
    async with run_app(shop.app, workers=1) as rig:
        (run,) = await shop.start("long")
        await until(lambda: shop.begun, ["long"])
        engine = rig.running.tasks
        stored = await engine.editor.get(("work", "long"))
        other = msgspec.structs.replace(stored.row, claim=msgspec.structs.replace(stored.row.claim, worker="other"))
        await engine.store.exchange([Change(stored, other)])
        shop.release.set()
        await until(lambda: engine.executor.attempts, {})
        assert (await stage_of(run), (await engine.editor.get(other.key)).row) == (("running", "executing"), other)


@in_event_loop
async def test_order_and_pause_outlive_all_workers():
    shop = Shop()
    async with run_app(shop.app, workers=1) as rig:
        await shop.queue.pause()
        await rig.settle()
        await shop.start("a1", "a2", "a3", group="a")
        await shop.other.at(group="b").start("b1")
        await shop.start("urgent", priority=5)
        await rig.kill(rig.workers[0])
        await rig.start_worker()
        await rig.settle()
        assert (shop.begun, (await shop.work.at("a1").status()).reason) == ([], "its queue jobs is paused")
        await shop.queue.resume()
        await rig.settle()
        assert " ".join(shop.begun) in ("urgent a1 b1 a2 a3", "urgent b1 a1 a2 a3")  # turns may begin anew


@in_event_loop
async def test_backlog_is_only_stored_and_hides_no_other_task():
    shop = Shop(4)
    async with run_app(shop.app) as rig:
        await shop.queue.pause(shop.work)
        await shop.start(*map(str, range(70)), deadline=1000)
        await shop.start(*map(str, range(70, 140)), after=60)
        assert rig.running.tasks.executor.attempts == {}
        assert await shop.other.execute("free") == "free"
        assert await counts_of(shop.queue) == (70, 70, 0, 0, ("test",), False, ("work",))
        await shop.queue.resume(shop.work)
        await rig.clock.advance(60)
        assert sorted(map(int, shop.begun[1:])) == list(range(140))


@in_event_loop
async def test_stage_says_where_a_task_is():
    shop = Shop(retry=q.Retry(pause=30))
    async with run_app(shop.app) as rig:
        runs = [*await shop.start("later", after=60), *await shop.start("flaky")]
        await rig.settle()
        runs += await shop.start("long", "next")
        stages = [("queued", "delayed"), ("running", "retrying"), ("running", "executing"), ("running", "waiting")]
        assert [await stage_of(run) for run in runs] == stages
        for run, (_, stage) in zip(runs, stages, strict=True):
            assert [status.id async for status in shop.app.runs(shop.work, stage=stage)] == [run.id]
        assert await counts_of(shop.queue) == (1, 1, 1, 1, ("test",), False, ())
        shop.release.set()
        await rig.clock.advance(60)
        assert {await stage_of(run) for run in runs} == {("completed", None)}


@pytest.mark.parametrize("by_deadline", [False, True], ids=["cancel", "deadline"])
@in_event_loop
async def test_task_is_canceled_in_each_stage_of_the_backlog(by_deadline):
    shop = Shop(retry=q.Retry(pause=30))
    async with run_app(shop.app) as rig:
        runs = await shop.start("flaky", deadline=10)
        await rig.settle()
        await shop.queue.pause()
        runs += [*await shop.start("later", after=60, deadline=10), *await shop.start("next", deadline=10)]
        for run in () if by_deadline else runs:
            await run.cancel()
        await rig.clock.advance(10 * by_deadline)
        assert ({await stage_of(run) for run in runs}, shop.begun) == ({("canceled", None)}, ["flaky"])
        assert await counts_of(shop.queue) == (0, 0, 0, 0, ("test",), True, ())


@pytest.mark.parametrize(("is_executor", "attempts"), [(False, 1), (True, 2)])
@in_event_loop
async def test_only_the_death_of_its_executor_repeats_an_attempt(is_executor, attempts):
    shop = Shop(retry=q.Retry(attempts=1))
    async with run_app(shop.app, workers=3) as rig:
        (run,) = await shop.start("long")
        await until(lambda: shop.begun, ["long"])
        await rig.kill(next(worker for worker in rig.workers if (worker is shop.places["long"]) == is_executor))
        await until(lambda: len(shop.begun), attempts)
        shop.release.set()
        assert (await results([run]), len(shop.begun)) == (["long"], attempts)


@in_event_loop
async def test_stalled_worker_holds_up_neither_tasks_nor_their_due_times():
    shop = Shop()
    async with (
        quorate.aio.local() as client,
        shop.app.run(client, name="oldest", ttl=PATIENCE) as stalled,
        shop.app.run(client, name="other", ttl=PATIENCE) as worker,
    ):
        stalled.tasks.close()
        runs = [*await shop.start(*map(str, range(10))), *await shop.start("later", after=0.01)]
        assert await results(runs) == shop.begun
        assert set(shop.places.values()) == {worker}


@in_event_loop
async def test_due_task_does_not_wait_for_those_of_tomorrow():
    shop = Shop()
    async with run_app(shop.app) as rig:
        await shop.work.at(after=86_400).aenqueue_many([("tomorrow",)] * 1500)
        await shop.work.at(after=5).aenqueue("soon")
        await rig.clock.advance(5)
        assert shop.begun == ["soon"]


@in_event_loop
async def test_queue_that_nobody_has_declared_has_a_bound():
    shop = Shop(None)
    async with run_app(shop.app, workers=1) as rig:
        await shop.work.aenqueue_many([("long",)] * 200)
        await until(lambda: counts_of(shop.work.queue), (0, 136, 64, 0, (rig.running.name,), False, ()))
        shop.release.set()
        await rig.settle()
        assert len(shop.begun) == 200


@in_event_loop
async def test_tasks_of_an_undeclared_queue_may_wait_for_each_other():
    shop = Shop(None)

    @shop.app.task
    async def outer() -> str:
        return await shop.work.execute("inner")

    async with run_app(shop.app, workers=1):
        await shop.work.queue.pause()
        runs = [await outer.start() for _ in range(70)]
        await shop.work.queue.resume()
        assert await results(runs) == ["inner"] * 70


@pytest.mark.parametrize("survey_lanes", [lanes.SURVEY_LANES, 3], ids=["all lanes known", "in windows"])
@in_event_loop
async def test_each_group_gets_one_turn_in_a_round(survey_lanes, monkeypatch):
    monkeypatch.setattr(lanes, "SURVEY_LANES", survey_lanes)
    shop, groups = Shop(), [f"{number:02}" for number in range(14)]
    async with run_app(shop.app, workers=1) as rig:
        await shop.queue.pause()
        for group in groups:
            await shop.work.at(group=group).aenqueue(f"{group}a")
            await shop.other.at(group=group).aenqueue(f"{group}b")
            await shop.work.at(group=group).aenqueue(f"{group}c")
        await shop.work.at(priority=-1).aenqueue("last")
        await shop.queue.resume()
        await rig.settle()
        assert shop.begun == [*(group + letter for letter in "abc" for group in groups), "last"]


@in_event_loop
async def test_next_worker_continues_the_round_of_the_groups():
    shop = Shop()
    async with run_app(shop.app, workers=1) as rig:
        await shop.queue.pause()
        for name in ("a1", "a2", "long b1", "c1"):
            await shop.start(name, group=name[-2])
        await shop.queue.resume()
        await until(lambda: shop.begun, ["a1", "long b1"])
        await rig.start_worker()
        await until(lambda: shop.begun[2:], ["c1", "a2"])
        shop.release.set()


@in_event_loop
async def test_successful_tasks_cannot_fill_the_store():
    shop = Shop(8)
    async with run_app(shop.app, workers=1) as rig:
        await rig.client.set_limits(keys=2000)
        await shop.work.at("chosen").execute("chosen")
        first = await shop.work.aenqueue("first")

        async def has_room():
            return (await rig.client.status())["store"]["keys"] <= 1600

        for _ in range(30):
            await shop.work.aenqueue_many([("quick",)] * 40)
            await rig.clock.advance(1)
            await until(has_room, True)
        assert (len(shop.begun), await shop.work.at("chosen").result()) == (1202, "chosen")
        with pytest.raises(quorate.NoSuchRun):
            await shop.work.at(first).status()


@pytest.mark.parametrize("has_hints", [True, False])
@in_event_loop
async def test_cancel_reaches_the_executor(has_hints, monkeypatch):
    monkeypatch.setattr(loop, "CHECK_SECONDS", 10 * PATIENCE if has_hints else 0.05)
    shop = Shop()
    async with quorate.aio.local() as client, shop.app.run(client) as worker, shop.app.run(client, queues=["default"]):
        if not has_hints:
            worker.tasks.hints.listeners.clear()
        (run,) = await shop.start("long")
        await until(lambda: shop.begun, ["long"])
        await run.cancel()
        with pytest.raises(q.Canceled):
            await run.result(timeout=PATIENCE)
        assert shop.interrupted == [run.id]


@in_event_loop
async def test_limit_counts_its_stored_tasks_which_hold_no_place_in_the_queue():
    shop = Shop(2, limit={"concurrency": 1})

    async def load():
        status = await shop.limit.status()
        return status.running_steps, status.waiting_steps

    async with run_app(shop.app):
        runs = await shop.start("long", *map(str, range(40)))
        await until(load, (1, 40))
        assert await shop.other.execute("free") == "free"
        shop.release.set()
        assert await results(runs) == [name for name in shop.begun if name != "free"]


@in_event_loop
async def test_worker_executes_only_its_queues_and_the_status_says_so():
    shop = Shop()
    async with quorate.aio.local() as client, shop.app.run(client, name="web", queues=["default"]):
        [run] = await shop.start("one")
        assert (
            await run.status()
        ).reason == "no worker executes it: start one with `quorate app run MODULE:APP --queue jobs`"
        async with shop.app.run(client, name="jobs", queues=["default, jobs"]) as worker:
            assert (await results([run]), shop.places["one"]) == (["one"], worker)
    assert "--queue=pdf" in worker_command(WorkerSettings("a:b", queues=("pdf",)))


@in_event_loop
async def test_task_waits_for_a_worker_with_its_labels():
    shop = Shop(where=["gpu"])
    async with quorate.aio.local() as client, shop.app.run(client, name="web") as web:
        async with shop.app.run(client, name="ssd", labels=["ssd"], dedicated=True) as dedicated:
            [run] = await shop.start("one")
            advice = "no worker executes it: start one with `quorate app run MODULE:APP --queue jobs --label gpu`"
            assert ((await run.status()).reason, dedicated.host.owned) == (advice, {})
        async with shop.app.run(client, name="gpu", labels=["gpu"], dedicated=True) as gpu:
            assert (await results([shop.work.at("one")]), shop.places) == (["one"], {"one": gpu})
        [run] = await shop.start("two")
        assert (await stage_of(run), shop.begun) == (("running", "waiting"), ["one"])
        assert web.watcher.table.explain_no_host("work") == ""


@in_event_loop
async def test_worker_without_the_labels_only_stores_a_task():
    shop = Shop(None, where=["gpu"])
    async with quorate.aio.local() as client, shop.app.run(client):
        [run] = await shop.start("one")
        assert (await stage_of(run), shop.begun) == (("running", "waiting"), [])


@pytest.mark.parametrize(("functions", "concurrency"), [(12, 3), (1, 40)])
@in_event_loop
async def test_functions_share_the_threads_of_their_queue(functions, concurrency):
    app, barrier, inside, most = q.App("shop"), threading.Barrier(concurrency), [], []
    app.queue("default", concurrency=concurrency)

    def meet() -> None:
        inside.append(1)
        barrier.wait(PATIENCE)
        most.append(len(inside))
        inside.pop()

    tasks = [app.task(name=f"meet{number}")(meet) for number in range(functions)]
    async with run_app(app):
        await results([await task.start() for task in tasks for _ in range(concurrency)])
    assert max(most) == concurrency


@in_event_loop
async def test_queues_take_turns_at_the_threads_of_a_worker():
    app, order, gate = q.App("shop"), [], threading.Event()

    def note(name: str) -> None:
        gate.wait(PATIENCE)
        order.append(name)

    tasks = {name: app.task(name=name, queue=app.queue(name))(note) for name in "ab"}
    async with quorate.aio.local() as client, app.run(client, threads=1):
        runs = [await task.start(name) for name, task in tasks.items() for _ in range(20)]
        gate.set()
        await results(runs)
    assert min(collections.Counter(order[:20])[name] for name in tasks) >= 7


@in_event_loop
async def test_task_cannot_wait_for_its_own_declared_queue():
    shop = Shop()

    @shop.app.task(queue=shop.queue, retry=q.Retry(pause=0))
    async def outer() -> str:
        return await shop.work.execute("inner")

    async with run_app(shop.app):
        with pytest.raises(q.StepFailed, match=r"1 attempt: ConfigError: the task outer waits for work.*a workflow"):
            await outer.execute()
        assert shop.begun == []


@in_event_loop
async def test_waiting_task_follows_its_function_to_another_queue():
    old, new = Shop(), Shop(None)
    async with quorate.aio.local() as client, contextlib.AsyncExitStack() as stack:
        async with old.app.run(client, name="old"):
            await old.queue.pause()
            await old.start("one")
            await stack.enter_async_context(new.app.run(client, name="new"))
        assert (await new.work.at("one").result(timeout=PATIENCE), old.begun) == ("one", [])


def test_options_of_a_queue_are_defaults_for_its_tasks():
    app = q.App("shop")
    pdf = app.queue("pdf", process=True, grace=1, timeout=300, where=["big"])
    usual, special = app.task(queue=pdf, name="a")(stage_of), app.task(queue=pdf, process=False, timeout=5)(stage_of)
    assert (usual._in_process, usual.workflow.__quorate_queued__.policy.timeout, app.definitions["a"].where) == (
        True,
        300,
        ("big",),
    )
    assert (special._in_process, special.workflow.__quorate_queued__.policy.timeout, pdf.concurrency) == (False, 5, 16)


@pytest.mark.parametrize(
    ("mistake", "error", "message"),
    [
        (lambda shop: shop.app.queue("two words"), ConfigError, "invalid name of a queue"),
        (lambda shop: shop.app.queue("x", concurrency="2"), ConfigError, "invalid concurrency='2'"),
        (lambda shop: shop.app.queue("x", concurency=2), ConfigError, "no option concurency=: use one of concurrency"),
        (lambda shop: [shop.app.queue("x"), shop.app.queue("x")], ConfigError, "has a queue x already"),
        (lambda shop: shop.app.queue("default", timeout=5), ConfigError, "declare the queue above its tasks"),
        (lambda shop: shop.app.task(queue="pdf"), ConfigError, r"pass the result of app\.queue"),
        (lambda shop: shop.app.task(queue=Shop().queue), ConfigError, r"pass the result of app\.queue"),
        (
            lambda shop: shop.app.run(queues=["Default"]),
            ConfigError,
            "unknown queue 'Default': expected one of default",
        ),
        (lambda shop: shop.app.runs(shop.work, stage="queued"), InvalidArgument, "expected one of delayed"),
        (lambda shop: asyncio.run(shop.work.queue.pause(30)), InvalidArgument, "expected a task of the queue default"),
    ],
)
def test_mistake_says_what_to_do(mistake, error, message):
    with pytest.raises(error, match=message):
        mistake(Shop(None))


@in_event_loop
async def test_full_store_refuses_starts_and_drains():
    shop, runs = Shop(concurrency=4, retry=q.Retry(pause=0)), []
    async with run_app(shop.app, workers=2) as rig:
        await shop.queue.pause()
        await next(iter(shop.app._running)).client.set_limits(store_bytes=1 << 20)
        with pytest.raises(quorate.CallFailed, match=r"was not stored: .*limit STORE_BYTES"):  # noqa: PT012
            for number in range(100):
                runs.append(await shop.work.at(timeout=PATIENCE).start(f"flaky{number}" + "." * 30_000))  # noqa: PERF401
        await runs.pop().cancel()
        await rig.start_worker()
        await shop.queue.resume()
        assert len(set(await results(runs))) == len(runs) > 20


@in_event_loop
async def test_starts_are_refused_while_the_store_has_room_for_all_outcomes(monkeypatch):
    size, app, runs = 200_000, q.App("shop"), []  # the results of 50 tasks would exceed the nodes' reserve
    monkeypatch.setattr(headroom, "OUTCOME_BYTES", 2 * size + headroom.OUTCOME_BYTES)
    monkeypatch.setattr(headroom, "SAMPLE_SECONDS", 0.0)
    monkeypatch.setattr(headroom, "COUNT_PAUSE_FACTOR", 0.0)

    @app.task(queue=app.queue("jobs"))
    async def render() -> bytes:
        return bytes(size)

    @app.singleton
    class Sender(q.Component[None]):
        @q.call
        async def send_task(self) -> None:
            await self.send(render.at("sent").start)

    async with run_app(app) as rig:
        await render.queue.pause()
        await rig.client.set_limits(store_bytes=16 << 20)
        with pytest.raises(quorate.CallFailed, match=r"limit STORE_BYTES is kept for the results"):  # noqa: PT012
            for _ in range(200):
                runs.append(await render.at(timeout=PATIENCE).start())
                await rig.settle()
        await Sender.at().send_task()  # what has been accepted earlier still gets in
        await rig.settle()
        assert await stage_of(render.at("sent")) == ("running", "waiting")
        await render.queue.resume()
        assert await results([*runs, render.at("sent")]) == [bytes(size)] * (len(runs) + 1)
        assert len(runs) > 35


@in_event_loop
async def test_urgent_tasks_with_a_limit_pass_their_place_on(monkeypatch):
    monkeypatch.setattr(permits, "GRANT_SECONDS", 1.0)
    shop = Shop(concurrency=2, limit={"concurrency": 1})
    async with run_app(shop.app, workers=1) as rig:
        async with shop.limit.acquire():
            urgent = await shop.start("parent", "b", "c", "d", priority=9)
            await rig.settle()
            await shop.other.start("long0")
            await until(lambda: shop.begun, ["long0"])
        assert await results(urgent) == ["parent", "b", "c", "d"]
        shop.release.set()


@in_event_loop
async def test_urgent_task_that_the_limit_has_counted_gets_the_next_permit(monkeypatch):
    shop, is_asking, may_ask = Shop(concurrency=8, limit={"concurrency": 1}), asyncio.Event(), asyncio.Event()
    ask = permits.LimitedTask.ask

    async def ask_late(task, places, room):
        if (0, "late") in places:
            is_asking.set()
            await may_ask.wait()
        await ask(task, places, room)

    async def count_lanes():
        return len((await shop.limit.status()).lanes)

    monkeypatch.setattr(permits.LimitedTask, "ask", ask_late)
    async with run_app(shop.app):
        await shop.start("long")
        await until(lambda: len(shop.begun), 1)
        await shop.start("first")
        await until(count_lanes, 1)
        await shop.start("other", group="late")
        await is_asking.wait()
        await shop.start("urgent", priority=5)
        asyncio.get_running_loop().call_later(0.1, may_ask.set)
        await shop.limit.status()
        shop.release.set()
        await until(lambda: len(shop.begun), 4)
        assert shop.begun[:2] == ["long", "urgent"]


@in_event_loop
async def test_full_group_with_many_priorities_hides_no_other_group():
    shop = Shop(concurrency=8, limit={"concurrency": 4, "per_group": 1})
    async with run_app(shop.app, workers=1) as rig:
        for priority in range(40):
            await shop.start(f"long{priority}", group="large", priority=priority)
        assert await results(await shop.start("short", group="small")) == ["short"]
        shop.release.set()
        await rig.settle()
