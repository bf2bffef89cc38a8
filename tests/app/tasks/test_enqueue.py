"""``enqueue`` with real workers in this process. See also test_row_starts.py and test_enqueuing_processes.py."""

import asyncio
import contextlib
import os
import threading
import tracemalloc

import pytest

import quorate
import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from app.tasks.test_queues import Shop
from quorate import (
    ConfigError,
    Indeterminate,
    InvalidArgument,
    LimitExceeded,
    NoQuorum,
    RequestTimeout,
    Unreachable,
)
from quorate.api.core import Core
from quorate.app.tasks.intake import enqueuing, shared_writes
from quorate.app.tasks.stores.keys import KeyTaskStore
from quorate.client.flow import Pause
from quorate.testing import run_app


async def count_rows(client, app="shop"):
    """Count the open and failed tasks in the keys of an app."""
    counts = await KeyTaskStore(client.namespace(f".quorate/app/{app}/")).count(0.0)
    return sum(count for task in counts.values() for count in task.by_state.values())


def names(count):
    return [f"t{number:03}" for number in range(count)]


@pytest.fixture
def environment_url(url, monkeypatch):
    """QUORATE_URL names a new namespace. The connection that ``enqueue`` opens to it is closed after the test."""
    monkeypatch.setenv("QUORATE_URL", url)
    yield url
    if (client := enqueuing._clients.pop(url, None)) is not None:
        client.close()


def test_tasks_are_stored_before_any_worker_has_run_and_begin_in_order(environment_url):
    shop = Shop()
    ids = [shop.work.enqueue("first"), asyncio.run(shop.work.aenqueue(name="second"))]
    assert shop.work.at("own id").enqueue("third") == "own id"
    assert shop.work.enqueue_many((name,) for name in names(300)) == 300
    asyncio.run(shop.work.at(after=3600).aenqueue("in an hour"))

    async def work():
        async with shop.app.connect():
            await shop.queue.pause()  # otherwise the tasks whose starts arrive first would begin at once
        async with shop.app.run(), shop.app.run() as running:
            await until(lambda: count_stages(shop), (303, 1))
            await running.__aexit__()
            await shop.queue.resume()
            assert await shop.work.at(ids[1]).result(missing="wait", timeout=PATIENCE) == "second"
            await until(lambda: len(shop.begun), 303)

    asyncio.run(work())
    assert shop.begun == ["first", "second", "third", *names(300)]
    assert len(enqueuing._loop_runners) == 1, "the runners of closed loops are freed"


async def count_stages(shop):
    with contextlib.suppress(Unreachable):  # the indexes are being built
        status = await shop.queue.status()
        return status.waiting, status.delayed


@pytest.mark.portable
@in_event_loop
async def test_enqueue_works_in_the_loop_and_in_threads_of_a_worker():
    shop = Shop()
    async with run_app(shop.app, workers=2, store=os.environ.get("QUORATE_APP_STORE", "cluster")) as rig:
        await shop.work.aenqueue("loop")
        await asyncio.to_thread(shop.work.enqueue, "thread")
        shop.work.enqueue("blocking the loop")

        async def produce():
            yield ("async item",)

        assert await shop.work.aenqueue_many(produce()) == await shop.work.aenqueue_many([["list item"]]) == 1
        await rig.settle()
        assert sorted(shop.begun) == ["async item", "blocking the loop", "list item", "loop", "thread"]
        assert await count_rows(rig.client) == 0


@in_event_loop
async def test_options_count_from_the_enqueue():
    shop = Shop()
    async with run_app(shop.app, workers=1) as rig:
        await rig.kill(rig.workers[0])
        await shop.work.at("late", after=100).aenqueue("late")
        await shop.work.at("expired", deadline=30, after=50).aenqueue("expired")
        await shop.work.at(group="acme", priority=3).aenqueue_many([("a",), ("b",)])
        await rig.clock.advance(60)
        await rig.start_worker()
        await rig.clock.advance(39)
        assert (await shop.work.at("expired").status()).status == "canceled"
        completed = [(run.group, run.priority) async for run in shop.app.runs(shop.work, status="completed")]
        assert completed == 2 * [("acme", 3)]
        await rig.clock.advance(1)
        assert shop.begun == ["a", "b", "late"]


@pytest.mark.portable
@pytest.mark.own_store
@pytest.mark.parametrize("timeout", [{}, {"timeout": PATIENCE}])  # the worker's editor, and the client
@in_event_loop
async def test_taken_id_starts_nothing_and_other_arguments_are_refused(timeout):
    shop = Shop()
    async with run_app(shop.app) as rig:
        for _ in range(2):
            await shop.work.at("id", **timeout).aenqueue("a")
        with pytest.raises(InvalidArgument, match=r"work 'id' was started with another input \(.*name differs"):
            await shop.work.at("id", **timeout).aenqueue("other")
        await rig.settle()
        assert shop.begun == ["a"]


@pytest.mark.parametrize("timeout", [{}, {"timeout": PATIENCE}])
@in_event_loop
async def test_id_of_an_erased_run_is_free_although_its_remnant_is_stored(timeout):
    shop = Shop(retention=0)
    async with run_app(shop.app) as rig:
        await shop.work.at("id").start("first")
        await rig.clock.advance(1)
        assert (await rig.running.tasks.editor.get(("work", "id"))).row.is_erased
        await shop.work.at("id", **timeout).aenqueue("second")
        await rig.settle()
        assert shop.begun == ["first", "second"]


@in_event_loop
async def test_only_ids_that_nobody_relies_on_count_as_random():
    shop = Shop()

    @shop.app.task
    async def parent() -> str:
        return await shop.work.aenqueue("derived")

    async with run_app(shop.app) as rig:
        ids = [await task.aenqueue("a") for task in (shop.work, shop.work.at(priority=1), shop.work.at("chosen"))]
        ids.append(await parent.execute())
        rows = await rig.running.tasks.store.get([("work", id) for id in ids])
        assert [stored.row.has_random_id for stored in rows] == [True, True, False, False]


@in_event_loop
async def test_task_exists_at_once_behind_a_backlog():
    shop = Shop()
    async with run_app(shop.app):
        await shop.queue.pause()
        await shop.work.aenqueue_many((name,) for name in names(3000))
        unwanted, urgent = shop.work.at(await shop.work.aenqueue("unwanted")), shop.work.at(priority=1)
        await urgent.aenqueue("urgent")
        await unwanted.cancel()
        with pytest.raises(q.Canceled):
            await unwanted.result(timeout=PATIENCE)
        with pytest.raises(q.NoSuchRun):
            await shop.work.at("unknown").status()
        await shop.queue.resume()
        assert (await urgent.result(timeout=PATIENCE), shop.begun[0]) == ("urgent", "urgent")


@in_event_loop
async def test_task_that_no_worker_declares_waits_and_holds_up_no_others():
    shop, newer = Shop(), Shop()
    added = newer.app.task(queue=newer.queue, name="added")(newer.work.function)
    async with quorate.aio.local() as client:
        async with newer.app.connect(client):
            await added.aenqueue_many((name,) for name in names(40))
            await newer.work.aenqueue("known")
        async with shop.app.run(client):
            await until(lambda: shop.begun, ["known"])
            async with newer.app.run(client):
                await until(lambda: sorted(newer.begun), names(40))


@in_event_loop
async def test_retry_of_a_task_enqueues_nothing_twice():
    shop, ids = Shop(), []

    @shop.app.task(retry=q.Retry(attempts=2))
    def parent() -> None:
        ids.append((shop.work.enqueue("a"), shop.work.enqueue("a"), shop.work.at(priority=1).enqueue("b")))
        shop.work.enqueue_many([("c",), ("c",)])
        if q.attempt() == 1:
            raise OSError("try again")

    async with run_app(shop.app) as rig:
        await parent.aenqueue()
        await rig.clock.advance(10)
        assert (sorted(shop.begun), ids[0]) == (["a", "a", "b", "c", "c"], ids[1])


@in_event_loop
async def test_headers_travel_with_the_row():
    app = q.App("shop")

    @app.task
    async def whose() -> str:
        with q.headers() as headers:
            return headers["tenant"]

    async with run_app(app):
        with q.headers(tenant="acme"):
            id = whose.enqueue()
        assert await whose.at(id).result(missing="wait", timeout=PATIENCE) == "acme"


@in_event_loop
async def test_code_that_is_replayed_or_committed_as_a_whole_is_told_what_to_write():
    shop, errors = Shop(), {}

    def enqueue(where):
        try:
            shop.work.enqueue(where)
        except ConfigError as error:
            errors[where] = str(error).partition("write ")[2]

    @shop.app.workflow(slots=1)
    class Flow(q.Workflow[None, None]):
        async def run(self, input: None) -> None:
            enqueue("run")

    @shop.app.sharded(slots=1)
    class Cart(q.Component[str]):
        @q.call(idempotent=True)
        async def add(self) -> None:
            enqueue("idempotent")

        @q.call
        async def look(self) -> None:
            enqueue("plain call")

    async with run_app(shop.app) as rig:
        await Flow.at("f").execute(None)
        await Cart.at("c").add()
        await Cart.at("c").look()
        await rig.settle()
    assert errors == {"run": "`await work.start(...)`", "idempotent": "`self.send(work.start, ...)`"}
    assert shop.begun == ["plain call"]


BAD_INPUT = {
    r"^work.enqueue\(\): name: Expected `str`, got `int`": (InvalidArgument, lambda task: task.enqueue(5)),
    "the argument 'name' is missing": (InvalidArgument, lambda task: task.enqueue()),
    "unexpected argument 'nmae'": (InvalidArgument, lambda task: task.enqueue("a", nmae="b")),
    "cannot be encoded": (InvalidArgument, lambda task: task.enqueue(threading.Lock())),
    "store the data elsewhere": (LimitExceeded, lambda task: task.enqueue("x" * 1_000_000)),
    "pass a reference": (LimitExceeded, lambda task: task.enqueue("x" * 2_000_000)),
    "invalid id of 0 bytes": (InvalidArgument, lambda task: task.at("").enqueue("a")),
    "invalid timeout": (InvalidArgument, lambda task: task.at(timeout="5").enqueue("a")),
    "invalid after": (InvalidArgument, lambda task: task.at(after="soon").enqueue("a")),
    "expected a tuple of arguments": (InvalidArgument, lambda task: task.enqueue_many(["ab"])),
    "cannot iterate over int": (InvalidArgument, lambda task: task.enqueue_many(5)),
    "the first 0 tasks are stored, and no others": (InvalidArgument, lambda task: task.enqueue_many([("a",), (5,)])),
    r"^item 2: work.enqueue\(\): name": (InvalidArgument, lambda task: task.enqueue_many([("a",), (5,)])),
    r"no delay\(\): write work.enqueue": (AttributeError, lambda task: task.delay("a")),
    "under the one id": (InvalidArgument, lambda task: task.at("id").enqueue_many([("a",)])),
}


@pytest.mark.parametrize(
    "text",  # etcd takes a megabyte
    [pytest.param(text, marks=[pytest.mark.native] * (text == "store the data elsewhere")) for text in BAD_INPUT],
)
def test_bad_input_is_refused_and_nothing_is_stored(text, environment_url):
    error, enqueue = BAD_INPUT[text]
    with pytest.raises(error, match=text):
        enqueue(Shop().work)
    with quorate.connect() as client:
        assert client.count() == 0


def test_handle_refuses_a_second_task_under_its_id(environment_url):
    task = Shop().work
    handle, named = task.at(after=60), task.at("id")
    assert (handle.enqueue("a"), named.enqueue("a"), named.enqueue("a")) == (handle.id, "id", "id")
    for reused, name in (handle, "a"), (handle, "b"), (named, "b"):
        with pytest.raises(InvalidArgument, match=r"call at\(\) once for each task"):
            reused.enqueue(name)
    with pytest.raises(ConfigError, match="is not running in this process"):
        handle.start("a")


@pytest.mark.parametrize("value", [None, " "])
def test_enqueue_without_a_url_names_the_variable(value, monkeypatch):
    monkeypatch.delenv("QUORATE_URL", raising=False)
    if value is not None:
        monkeypatch.setenv("QUORATE_URL", value)
    with pytest.raises(ConfigError, match="without a URL: set QUORATE_URL"):
        Shop().work.enqueue("a")


@in_event_loop
async def test_full_store_refuses_and_the_error_says_how_many_are_stored():
    shop = Shop()
    async with quorate.aio.local() as client, shop.app.connect(client):
        await client.set_limits(keys=1500)
        with pytest.raises(LimitExceeded, match="tasks are stored, and no others") as refusal:
            await shop.work.aenqueue_many((name,) for name in names(3000))
        assert 300 < refusal.value.stored == await count_rows(client)


@pytest.mark.parametrize("has_run", [False, True])
@in_event_loop
async def test_store_that_enqueue_has_filled_drains(has_run):
    shop = Shop(concurrency=8, retention=0)
    async with quorate.aio.local() as client:
        if has_run:
            async with shop.app.run(client):
                pass
        await client.set_limits(keys=2000)
        async with shop.app.connect(client):
            with pytest.raises(LimitExceeded):
                await shop.work.aenqueue_many((name,) for name in names(3000))
            with pytest.raises(LimitExceeded):  # noqa: PT012
                while True:
                    await shop.work.aenqueue("single")
        count = await count_rows(client)
        async with shop.app.run(client):
            await until(lambda: len(shop.begun), count)
        assert len(set(shop.begun) - {"single"}) > 300


@pytest.mark.parametrize("failure", [RequestTimeout, NoQuorum])
@in_event_loop
async def test_unknown_outcome_has_the_id_with_which_to_repeat_it(failure, monkeypatch):
    shop, transact = Shop(), Core.transact

    def fail(core, conditions, puts, *others):
        if failure is RequestTimeout:
            yield from transact(core, conditions, puts, *others)
        raise failure("no answer")

    async with run_app(shop.app) as rig:
        await shop.work.aenqueue("first")
        await rig.settle()
        with monkeypatch.context() as patch, pytest.raises(failure) as raised:  # noqa: PT012
            patch.setattr(Core, "transact", fail)
            shop.work.enqueue("second")
        if isinstance(error := raised.value, Indeterminate):
            assert error.id in str(error)
            shop.work.at(error.id).enqueue("second")
        await rig.settle()
    assert shop.begun == ["first", "second"][: 2 if failure is RequestTimeout else 1]


@pytest.mark.parametrize("is_answered", [True, False])
@in_event_loop
async def test_concurrent_calls_share_a_transaction_and_each_gets_its_own_outcome(is_answered, monkeypatch):
    shop, sizes, transact = Shop(), [], Core.transact

    def note(core, conditions, puts, *others):
        sizes.append(len(conditions) - 1)
        yield Pause(0.0)  # an embedded node may answer before the next call begins
        result = yield from transact(core, conditions, puts, *others)
        if not is_answered:
            raise RequestTimeout("no answer")
        return result

    async with quorate.aio.local() as client, shop.app.connect(client):
        await shop.work.aenqueue("first")
        monkeypatch.setattr(Core, "transact", note)
        calls = [asyncio.ensure_future(shop.work.at(id).aenqueue(id)) for id in names(40)]
        await asyncio.sleep(0)
        calls.pop().cancel()
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        assert [outcome if is_answered else outcome.id for outcome in outcomes] == names(39)
        assert (sizes, await count_rows(client), shared_writes._by_target) == ([1, 32, 7], 41, {})


@in_event_loop
async def test_error_of_the_iterable_keeps_its_class_and_says_how_many_are_stored(monkeypatch):
    monkeypatch.setattr(enqueuing, "BATCH_ROWS", 4)
    shop = Shop()

    def produce():
        yield from ((name,) for name in names(10))
        raise KeyError("the query has failed")

    async with quorate.aio.local() as client, shop.app.connect(client):
        with pytest.raises(KeyError) as raised:
            shop.work.enqueue_many(produce())
        assert (raised.value.stored, await count_rows(client)) == (8, 8)
        assert raised.value.__notes__ == ["enqueue_many: the first 8 tasks are stored, and no others"]


@in_event_loop
async def test_error_of_an_inner_enqueue_many_does_not_count_as_stored():
    shop = Shop()

    def produce():
        yield (str(shop.other.enqueue_many([*[("a",)] * enqueuing.BATCH_ROWS, (5,)])),)

    async with quorate.aio.local() as client, shop.app.connect(client):
        with pytest.raises(InvalidArgument) as raised:
            shop.work.enqueue_many(produce())
    assert raised.value.stored == 0


def test_memory_of_enqueue_many_does_not_grow_with_the_number_of_tasks(environment_url, monkeypatch):
    monkeypatch.setattr(enqueuing, "BATCH_ROWS", 50)
    shop, peaks = Shop(), []
    shop.work.enqueue("connect")
    with contextlib.ExitStack() as stack:
        tracemalloc.start()
        stack.callback(tracemalloc.stop)
        for count in (200, 2000):
            tracemalloc.reset_peak()
            assert shop.work.enqueue_many(("x" * 500,) for _ in range(count)) == count
            peaks.append(tracemalloc.get_traced_memory()[1])
    assert peaks[1] < 2 * peaks[0]


@pytest.mark.native
def test_one_enqueue_is_one_request(environment_url, monkeypatch):
    shop = Shop()
    shop.work.enqueue("the first also creates the app")
    backend, requests = enqueuing._clients[environment_url]._core.backend, []
    for name in ("write", "get", "range", "events", "status"):
        original = getattr(type(backend), name)
        monkeypatch.setattr(type(backend), name, lambda *a, name=name, call=original: requests.append(name) or call(*a))
    shop.work.at(priority=1).enqueue("a")
    assert requests == ["write"]
