"""Components over services with default settings."""

from __future__ import annotations

import asyncio
import collections

import pytest

import quorate.app as q
from app.support.fault_rig import until
from app.tasks.test_queues import Shop
from backends.servers import CONSUL, ETCD, PATIENCE, Cluster, Unavailable
from quorate.app.tasks.execution.completer import Completer

app = q.App("defaults")


@app.sharded()
class Greeter(q.Component[str]):
    @q.call
    async def greet(self) -> str:
        return f"hello {self.key}"


async def greet(url: str) -> str:
    async with app.run(url):
        return await Greeter.at("anna", timeout=PATIENCE).greet()


def test_single_worker_serves_all_keys(service_url: str) -> None:
    assert asyncio.run(greet(service_url)) == "hello anna"


def test_worker_uses_consuls_shortest_lease() -> None:
    try:
        cluster = Cluster(CONSUL, 1)
    except Unavailable as reason:
        pytest.skip(str(reason))
    with cluster:
        assert asyncio.run(greet(cluster.url)) == "hello anna"


def test_enqueued_tasks_run_once_also_those_that_wake_the_relay(plain_url: str) -> None:
    async def main() -> None:
        shop, names = Shop(concurrency=8), [str(number) for number in range(150)]
        async with shop.app.connect(plain_url):
            await shop.work.at(timeout=PATIENCE).aenqueue_many((name,) for name in names)
        async with shop.app.run(plain_url) as running:
            await until(lambda: len(shop.begun), len(names))
            await until(lambda: running.client.count(prefix="incoming/"), 0)
            await asyncio.to_thread(shop.work.at(timeout=PATIENCE).enqueue, "late")
            await until(lambda: sorted(shop.begun), sorted([*names, "late"]))

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("service", ["zookeeper-3.8", ETCD, CONSUL])
def test_outage_repeats_no_task_even_if_its_commit_has_failed(service, monkeypatch):
    try:
        cluster = Cluster(service, 1)
    except Unavailable as reason:
        pytest.skip(str(reason))
    shop, [server] = q.App("shop"), cluster.members
    attempts, failed_commits = collections.defaultdict(list), collections.Counter()
    take, settle, has_paused = Completer.take, Completer.settle, asyncio.Event()

    def take_and_pause(completer):
        batch, changes = take(completer)
        if changes and len(attempts) >= 20 and not has_paused.is_set():
            server.pause()
            has_paused.set()
        return batch, changes

    def count_and_settle(completer, batch, changes, revisions):
        outcomes = zip(changes, revisions, strict=True)
        failed_commits.update(change.old.row.id for change, revision in outcomes if revision is None)
        settle(completer, batch, changes, revisions)

    @shop.task(queue=shop.queue("jobs", concurrency=8))
    async def work(number: int) -> int:
        attempts[number].append(q.run_id())
        return len(attempts[number])

    async def main():
        async with shop.connect(cluster.url):
            await work.at(timeout=PATIENCE).aenqueue_many((number,) for number in range(60))
        async with shop.run(cluster.url, ttl=60):
            await has_paused.wait()
            await until(lambda: any(failed_commits[ids[0]] for ids in attempts.values()))
            server.resume()
            await until(lambda: len(attempts), 60)
            return {number: await work.at(ids[0]).run.result(timeout=PATIENCE) for number, ids in attempts.items()}

    monkeypatch.setattr(Completer, "take", take_and_pause)
    monkeypatch.setattr(Completer, "settle", count_and_settle)
    with cluster:
        results = asyncio.run(main())
    assert results == {number: len(ids) for number, ids in attempts.items()} == dict.fromkeys(range(60), 1)
