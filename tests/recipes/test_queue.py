"""Queues deliver items in order, each to one consumer at a time, again if that consumer ends, and lose none."""

from __future__ import annotations

import asyncio
import copy
import gc
import random
import threading
from typing import Any

import pytest

import quorate
import quorate.aio
from api.faces import url_of
from node.clusters import until
from quorate import InvalidArgument, Rejected, SessionLost
from quorate.recipes import work_queue


def count_keys(client: Any, name: str, kind: str) -> int:
    count: int = client.count(prefix=f".quorate/queue/{name}/{kind}/")
    return count


def test_queue_is_first_in_first_out(client: Any) -> None:
    jobs = client.queue("jobs")
    assert jobs.get(0) is None
    ids = [jobs.put(b"1"), *jobs.put_many([b"2", bytearray(b"3")]), jobs.put(b"4")]
    assert ids == sorted(set(ids))
    assert jobs.size() == 4
    for number in range(1, 5):
        item = jobs.get()
        assert (item.value, item.deliveries, item.id) == (b"%d" % number, 1, ids[number - 1])
        assert item.held
        item.ack()
        assert not item.held
    assert jobs.get(0.05) is None
    assert until(lambda: client.count(prefix=".quorate/queue/") == 0, 20)
    assert repr(jobs).endswith("'jobs'>")


def test_rejected_items_are_delivered_again_in_their_place(client: Any) -> None:
    jobs = client.queue("jobs")
    jobs.put_many([b"1", b"2", b"3"])
    first, second = jobs.get(), jobs.get()
    assert (first.value, second.value, jobs.size()) == (b"1", b"2", 3)
    second.reject()
    first.reject()
    again = jobs.get()
    assert (again.value, again.deliveries) == (b"1", 2)
    again.ack()
    with pytest.raises(Rejected, match="acknowledged before"):
        again.ack()
    with pytest.raises(Rejected, match="returned before"):
        second.ack()
    assert [jobs.get().value for _ in range(1)] == [b"2"]


def test_leaving_a_block_acknowledges_the_item(client: Any) -> None:
    jobs = client.queue("jobs")
    jobs.put_many([b"1", b"2"])
    with jobs.get() as item:
        assert item.value == b"1"
    with jobs.get() as item:
        assert item.value == b"2"
        item.reject()
    assert jobs.size() == 1


def test_failing_block_returns_the_item(threads: quorate.Client) -> None:
    jobs = threads.queue("jobs")
    jobs.put(b"1")
    with pytest.raises(ValueError, match="no luck"), jobs.get() as item:  # type: ignore[union-attr]
        raise ValueError("no luck")
    assert "returned" in repr(item)
    assert jobs
    assert len(jobs) == 1
    with jobs.get(20) as item:  # type: ignore[union-attr]
        assert item.deliveries == 2
    assert len(jobs) == 0


def test_waiting_consumers_get_all_items(client: Any) -> None:
    jobs = client.queue("jobs")
    results: list[bytes] = []
    lock = threading.Lock()

    def consume() -> None:
        for item in jobs:
            with item:
                if item.value == b"stop":
                    return
                with lock:
                    results.append(item.value)

    consumers = [threading.Thread(target=consume) for _ in range(3)]
    for consumer in consumers:
        consumer.start()
    assert until(lambda: count_keys(client, "jobs", "w") == 3, 20)
    for number in range(60):
        jobs.put(b"%d" % number)
    jobs.put_many([b"stop"] * 3)
    for consumer in consumers:
        consumer.join(60)
        assert not consumer.is_alive()
    assert sorted(results) == sorted(b"%d" % number for number in range(60))
    assert until(lambda: client.count(prefix=".quorate/queue/") == 0, 20)


def test_closed_client_returns_its_items(one_node: quorate.Node, threads: quorate.Client) -> None:
    jobs = threads.queue("jobs")
    jobs.put_many([b"%d" % number for number in range(5)])
    with one_node.client() as dying:
        theirs = dying.namespace(threads._core.prefix).queue("jobs")
        items = [theirs.get() for _ in range(3)]
        ours = jobs.get()
        assert ours is not None
        assert ours.value == b"3"
    assert items[0] is not None
    assert not items[0].held
    with pytest.raises((SessionLost, Rejected)):
        items[0].ack()
    again = [jobs.get() for _ in range(4)]
    assert [(item.value, item.deliveries) for item in again if item] == [(b"0", 2), (b"1", 2), (b"2", 2), (b"4", 1)]


def test_lost_session_returns_its_items(threads: quorate.Client) -> None:
    jobs = threads.queue("jobs", lease=2.0)
    jobs.put_many([b"1", b"2"])
    item = jobs.get()
    assert item is not None
    threads._core.backend.pooled(2.0).close(20).wait(20)
    assert not item.held
    with pytest.raises(SessionLost):
        item.ack()
    assert "because the session was lost" in repr(item)
    again = jobs.get(20)
    assert again is not None
    assert (again.value, again.deliveries) == (b"1", 2)
    again.ack()


def test_waiting_consumer_survives_a_lost_session(threads: quorate.Client) -> None:
    jobs = threads.queue("jobs", lease=2.0)
    results: list[Any] = []
    consumer = threading.Thread(target=lambda: results.append(jobs.get(60)))
    consumer.start()
    assert until(lambda: count_keys(threads, "jobs", "w") == 1, 20)
    threads._core.backend.pooled(2.0).close(20).wait(20)
    jobs.put(b"1")
    consumer.join(60)
    assert results[0].value == b"1"
    results[0].ack()


@pytest.mark.native
def test_few_waiting_consumers_try_to_take_an_item(
    one_node: quorate.Node, threads: quorate.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An item costs its put, its claim, its acknowledgement, and the consumer's place in line, however many consumers
    wait."""
    monkeypatch.setattr(work_queue, "TURN_SECONDS", 30.0)  # so that no consumer is skipped on a slow machine
    jobs = threads.queue("jobs")

    def consume() -> None:
        while True:
            item = jobs.get(60)
            if item is not None:
                item.ack()
                if item.value == b"stop":
                    return

    consumers = [threading.Thread(target=consume) for _ in range(8)]
    for consumer in consumers:
        consumer.start()
    with one_node.client() as other:
        assert until(lambda: count_keys(threads, "jobs", "w") == 8, 20)
        before = other.status()["commit"]
        for number in range(20):
            jobs.put(b"%d" % number)
            assert until(lambda: jobs.size() == 0 and count_keys(threads, "jobs", "w") == 8, 20)
        spent = other.status()["commit"] - before
    jobs.put_many([b"stop"] * 8)
    for consumer in consumers:
        consumer.join(60)
        assert not consumer.is_alive()
    assert 80 <= spent <= 100, spent


def test_consumer_that_does_not_take_its_turn_is_skipped(threads: quorate.Client) -> None:
    """The places of stopped consumers are removed, so that the next item is not delayed."""
    jobs = threads.queue("jobs")
    session = threads.session(ttl=30)
    for number in range(2):
        threads.put(f".quorate/queue/jobs/w/{number:016x}", b"", session=session)
    results: list[Any] = []
    consumer = threading.Thread(target=lambda: results.append(jobs.get(60)))
    consumer.start()
    assert until(lambda: count_keys(threads, "jobs", "w") == 3, 20)
    jobs.put(b"1")
    consumer.join(60)
    assert results[0].value == b"1"
    assert count_keys(threads, "jobs", "w") == 0


@pytest.fixture
def rows_read(threads: quorate.Client, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of rows in each answer to a range that the client has read."""
    backend = type(threads._core.backend)
    rows: list[int] = []
    whole = backend.range

    def counted(self: Any, *arguments: Any, **options: Any) -> Any:
        batch = yield from whole(self, *arguments, **options)
        rows.append(len(batch.rows))
        return batch

    monkeypatch.setattr(backend, "range", counted)
    return rows


@pytest.mark.native
def test_get_reads_few_rows_with_many_items_in_progress(threads: quorate.Client, rows_read: list[int]) -> None:
    jobs = threads.queue("jobs")
    ids = jobs.put_many([b"%d" % number for number in range(800)])
    assert ids == sorted(ids)
    spent = []
    items = []
    for _ in range(600):
        rows_read.clear()
        items.append(jobs.get())
        spent.append(sum(rows_read))
    assert [item.value for item in items if item] == [b"%d" % number for number in range(600)]
    assert max(spent) <= 5 * work_queue.PAGE_ROWS  # the first page, and the second one

    # A returned item is found in its place, although earlier items were acknowledged.
    for item in items[:100]:
        item.ack()
    items[300].reject()
    again = jobs.get()
    assert (again.id, again.deliveries) == (ids[300], 2)
    assert jobs.get().id == ids[600]


@pytest.mark.native
def test_get_reads_few_rows_when_all_items_are_in_progress(threads: quorate.Client, rows_read: list[int]) -> None:
    jobs = threads.queue("jobs")
    jobs.put_many([b""] * 200)
    items = [jobs.get() for _ in range(200)]
    assert jobs.get(0) is None
    rows_read.clear()
    assert jobs.get(0) is None
    assert sum(rows_read) <= work_queue.PAGE_ROWS + 2  # the first page, and the last item with its claim
    items[150].reject()
    assert jobs.get(20).id == items[150].id


@pytest.mark.native  # other services are not searched by counting
def test_returned_item_is_found_during_a_count(threads: quorate.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Items are returned and acknowledged between two counts, so that the numbers match although an item is free."""
    jobs = threads.queue("jobs")
    jobs.put_many([b""] * 40)
    items = [jobs.get() for _ in range(40)]
    assert jobs.get(0) is None
    backend = threads._core.backend
    whole = backend.count
    steps = [items[20].reject, items[30].reject, items[25].ack]

    def interrupted(start: bytes, *arguments: Any) -> Any:
        batch = yield from whole(start, *arguments)
        if b"/queue/" in start and steps:
            steps.pop(0)()
        return batch

    monkeypatch.setattr(backend, "count", interrupted)
    again = [jobs.get(20), jobs.get(20)]
    assert [item.id for item in again if item] == [items[20].id, items[30].id]


def test_item_put_once_is_not_repeated(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    jobs = client.queue("jobs")
    first = jobs.put(b"1", once="order-1")
    assert jobs.put(b"1", once="order-1") == first
    assert jobs.put(b"2", once=b"order-2") > first
    with jobs.get() as item:
        assert item.id == first
    # The key prevents a repetition for a limited time, even after the item is done.
    assert jobs.put(b"1", once="order-1") == first
    assert jobs.size() == 1
    assert count_keys(client, "jobs", "o") == count_keys(client, "jobs", "e") == 2
    monkeypatch.setattr(work_queue, "ONCE_SECONDS", -1.0)
    jobs.put(b"3", once="order-3")
    assert count_keys(client, "jobs", "o") == count_keys(client, "jobs", "e") == 1
    assert jobs.put(b"1", once="order-1") > first
    for wrong in ("", "n" * 256):
        with pytest.raises(InvalidArgument):
            jobs.put(b"", once=wrong)


def test_invalid_arguments_are_refused(client: Any) -> None:
    for name in ("", "n" * 513):
        with pytest.raises(InvalidArgument, match="expected 1 to 512"):
            client.queue(name)
    with pytest.raises(InvalidArgument, match="lease"):
        client.queue("q", lease=-1)
    jobs = client.queue("q")
    with pytest.raises(InvalidArgument, match="expected bytes, not str"):
        jobs.put("text")
    with pytest.raises(InvalidArgument, match="a list of bytes"):
        jobs.put_many(b"text")
    assert jobs.put_many([]) == []
    assert client.count() == 0
    client.counter("taken").increment()
    queue = client.queue("taken")
    for use in (lambda: queue.put(b"1"), lambda: queue.get(0), lambda: queue.get(1), lambda: queue.size()):
        with pytest.raises(Rejected, match="'taken' is a counter, not a queue"):
            use()


def test_lease_below_the_clusters_minimum_is_refused(client: Any) -> None:
    jobs = client.queue("q", lease=0.1)
    jobs.put(b"1")
    with pytest.raises(quorate.LimitExceeded, match="choose a longer lease"):
        jobs.get()


def test_concurrent_producers_keep_their_order(threads: quorate.Client) -> None:
    jobs = threads.queue("jobs")
    results: list[bytes] = []

    def produce(which: int) -> None:
        for number in range(40):
            jobs.put(b"%d %d" % (which, number))

    producers = [threading.Thread(target=produce, args=(which,)) for which in range(4)]
    for producer in producers:
        producer.start()
    while len(results) < 160:
        item = jobs.get(30)
        assert item is not None
        results.append(item.value)
        item.ack()
    for producer in producers:
        producer.join(30)
    assert len(set(results)) == 160
    for which in range(4):  # the items of each producer come in order
        own = [int(value.split()[1]) for value in results if value.startswith(b"%d " % which)]
        assert own == list(range(40))


def test_cancelled_consumers_and_producers_lose_and_repeat_no_item(one_node: quorate.Node) -> None:
    generator = random.Random(66)

    async def body() -> None:
        async with quorate.aio.Client(one_node.client()._core) as whole:
            client = whole.namespace("cancelled-queue/")
            jobs = client.queue("jobs")
            done: list[bytes] = []
            put = 0
            for _ in range(300):
                while await jobs.size() < 3:
                    await jobs.put(b"%d" % put)
                    put += 1
                task = asyncio.ensure_future(jobs.get(60))
                await asyncio.sleep(generator.choice((0, 0.0002, 0.0005, 0.001)))
                task.cancel()
                await asyncio.wait([task])
                if not task.cancelled():
                    item = task.result()
                    assert item is not None
                    await item.ack()
                    done.append(item.value)
                    del item
                del task
            gc.collect()
            while (item := await jobs.get(20 if await jobs.size() else 0)) is not None:
                await item.ack()
                done.append(item.value)
            assert sorted(int(value) for value in done) == list(range(put))
            await jobs.put(b"last")
            with pytest.raises(ValueError, match="no luck"):
                async with await jobs.get(20):  # type: ignore[union-attr]
                    raise ValueError("no luck")
            async with await jobs.get(20) as item:  # type: ignore[union-attr]
                assert item.deliveries == 2
            for _ in range(2000):
                if not await client.count(prefix=".quorate/queue/"):
                    return
                await asyncio.sleep(0.01)
            raise AssertionError("keys of the queue were left behind")

    asyncio.run(body())


@pytest.mark.slow
@pytest.mark.native
def test_thousand_consumers_of_one_client_get_an_item_each(one_node: quorate.Node) -> None:
    count = 1000

    async def body() -> None:
        async with quorate.aio.Client(one_node.client()._core) as whole:
            client = whole.namespace("thousand/")
            jobs = client.queue("jobs")
            consumers = [asyncio.ensure_future(jobs.get(120)) for _ in range(count)]
            while await client.count(prefix=".quorate/queue/jobs/w/") < count:
                await asyncio.sleep(0.05)
            await jobs.put_many([b"%d" % number for number in range(count)], timeout=60)
            results = await asyncio.gather(*consumers)
            assert sorted(int(item.value) for item in results if item) == list(range(count))
            assert await client.count(prefix=".quorate/queue/jobs/w/") == 0

    asyncio.run(body())


def test_item_wakes_only_a_few_waiting_consumers(threads: quorate.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(work_queue, "TURN_SECONDS", 30.0)  # so that no consumer is skipped on a slow machine
    jobs = threads.queue("jobs")
    items: list[Any] = []
    consumers = [threading.Thread(target=lambda: items.append(jobs.get(60))) for _ in range(40)]
    for consumer in consumers:
        consumer.start()
    assert until(lambda: count_keys(threads, "jobs", "w") == 40, 20)
    looks: list[bool] = []
    first_free = work_queue.Consumer._first_free

    def counted(self: Any, local: bool) -> Any:
        looks.append(local)
        return first_free(self, local)

    monkeypatch.setattr(work_queue.Consumer, "_first_free", counted)
    jobs.put(b"1")
    assert until(lambda: count_keys(threads, "jobs", "w") == 39, 20)
    # The first consumers in line look for an item, those that move up, and a few that arrived at the same instant.
    assert len(looks) < 20
    jobs.put_many([b"2"] * 39)
    for consumer in consumers:
        consumer.join(60)
        assert not consumer.is_alive()


@pytest.mark.native
def test_burst_costs_the_node_few_requests_per_item(one_node: quorate.Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(work_queue, "TURN_SECONDS", 600.0)  # so that a slow machine causes no further requests
    monkeypatch.setattr(work_queue, "BEHIND_SECONDS", 600.0)
    count = 200

    async def body() -> int:
        async with await quorate.aio.connect(url_of(one_node)) as whole:
            jobs = whole.namespace("burst/").queue("jobs")

            async def consume() -> bytes:
                async with await jobs.get(600) as item:  # type: ignore[union-attr]
                    return item.value

            consumers = [asyncio.ensure_future(consume()) for _ in range(count)]
            while (before := await whole.status())["queues"]["parked"] < count:
                await asyncio.sleep(0.01)
            values = [b"%03d" % number for number in range(count)]
            await jobs.put_many(values, timeout=60)
            assert sorted(await asyncio.gather(*consumers)) == values
            requests: int = (await whole.status())["clients"]["asks"] - before["clients"]["asks"]
            return requests

    assert asyncio.run(body()) <= 15 * count


def test_item_claims_no_return_after_an_interrupted_ack(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    transact = work_queue.transact

    def lose_answer(*arguments: Any) -> Any:
        yield from transact(*arguments)
        raise InterruptedError

    jobs = client.queue("jobs")
    jobs.put(b"work")
    item = jobs.get()
    monkeypatch.setattr(work_queue, "transact", lose_answer)
    with pytest.raises(InterruptedError), item:
        pass
    assert jobs.size() == 0
    with pytest.raises(Rejected, match="acknowledged or returned before"):
        item.ack()


def test_item_cannot_be_copied(one_node: quorate.Node) -> None:
    with quorate.connect(f"{url_of(one_node)}/copied/") as client:
        jobs = client.queue("jobs")
        jobs.put(b"work")
        with jobs.get() as item, pytest.raises(TypeError, match="cannot pickle a Quorate client, or a lock"):
            copy.copy(item)
