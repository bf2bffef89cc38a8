"""``find`` against filtering all values, while workers of several versions come, go and die.

QUORATE_INDEX_SEEDS=100 tries more seeds.
"""

import asyncio
import contextlib
import os
import random

import pytest

import quorate.app as q
from app.stores.test_cluster_store import deployments, service_url
from app.support.apps.index_app import PATIENCE, Record, by_customer, eventually, fleet, listed, open_cents, program
from postgres.conftest import installed
from quorate import aio
from quorate.app.indexes import builder, queries
from quorate.app.indexes import client as index_client
from quorate.errors import CallFailed
from quorate.testing import PostgresServer

__all__ = ["deployments", "service_url"]

SEEDS = range(int(os.environ.get("QUORATE_INDEX_SEEDS", "2")))
CUSTOMERS = ["", "a", "a\0", "a/b", "a%", "O'B\"", "ä", "鍵"]
VERSIONS = [
    {"by_customer": (by_customer, 1), "open_cents": (open_cents, 1)},
    {"by_customer": (lambda order: (order.customer, -order.cents), 2), "open_cents": (open_cents, 1)},
    {"by_customer": (by_customer, 1)},
    {},
]


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    """Spread a build over many steps, so that faults meet it."""
    monkeypatch.setattr(builder, "PAGE_KEYS", 3)
    monkeypatch.setattr(builder, "SAVE_SECONDS", 0.005)
    monkeypatch.setattr(builder, "RETRY_SECONDS", 0.02)
    monkeypatch.setattr(queries, "PAGE_ROWS", 4)
    monkeypatch.setattr(index_client, "READY_SECONDS", 0.0)


class Model:
    def __init__(self, seed, workers):
        self.random, self.workers, self.values = random.Random(seed), workers, {}
        self.programs = [program(pipeline=seed % 2 == 1, **indexes) for indexes in VERSIONS]
        self.callers = [program(**indexes) for indexes in VERSIONS]
        self.compared = 0

    async def write(self, key):
        choose = self.random.choice
        order = self.callers[-1][1].at(key, timeout=PATIENCE)
        record = Record(choose(CUSTOMERS), self.random.randint(-3, 3), choose([True, False]))
        action = choose(["put"] * 5 + ["fail", "delete", "erase", "replace"])
        if action == "fail":
            with pytest.raises(CallFailed, match="rolled back"):
                await order.put(record, fail=True)
        elif action in ("delete", "erase"):
            await getattr(order, action)()
            self.values.pop(key, None)
        else:
            await (order.put(record) if action == "put" else order.erase(record))
            self.values[key] = record

    async def write_some(self):
        await asyncio.gather(*(self.write(f"k{number}") for number in self.random.sample(range(30), 6)))

    async def compare(self, version, name):
        """Raises IndexNotReady, or else has the right answer."""
        choose, function = self.random.choice, VERSIONS[version][name][0]
        index = getattr(self.callers[version][1], name)
        parts = choose([(), (choose(CUSTOMERS),)]) if name == "by_customer" else ()
        bounds = CUSTOMERS if name == "by_customer" and not parts else range(-3, 4)
        since, before = (choose([None, None, choose(bounds)]) for _ in range(2))
        reverse, limit = choose([False, True]), choose([None, 1, 5])
        terms = {key: function(value) for key, value in self.values.items()}
        rows = [(term if isinstance(term, tuple) else (term,), key) for key, term in terms.items() if term is not None]
        expected = [
            (key, self.values[key])
            for term, key in sorted(rows, reverse=reverse)
            if term[: len(parts)] == parts
            and (since is None or term[len(parts)] >= since)
            and (before is None or term[len(parts)] < before)
        ]
        assert await index.count() == len(rows)
        matches = index.find(*parts, since=since, before=before, reverse=reverse, limit=limit)
        first = await listed(matches)
        assert first == expected[:limit]
        assert await index.count(*parts, since=since, before=before) == len(expected)
        assert first + await listed(index.find(cursor=matches.cursor)) == expected
        self.compared += 1

    async def compare_all(self):
        for version, indexes in enumerate(VERSIONS):
            for name in indexes:
                with contextlib.suppress(q.IndexNotReady):
                    await self.compare(version, name)

    async def replace_worker(self, version):
        worker = await self.workers.start(self.programs[version][0])
        if len(self.workers.workers) > 2:
            await self.random.choice([self.workers.stop, self.workers.kill])(self.workers.workers[0])
        await eventually(lambda: asyncio.sleep(0, worker.host.owned), bool)

    async def run(self, deployments):
        await self.workers.start(self.programs[-1][0])
        for version in [0, 3, *(self.random.choice([0, 0, 1, 2, 3]) for _ in range(deployments)), 0]:
            for _ in range(self.random.randint(2, 3)):  # the third replacement meets the build
                await asyncio.gather(self.replace_worker(version), self.write_some())
                await self.write_some()
                await self.compare_all()
            for name in VERSIONS[version]:
                await eventually(lambda: self.compare(version, name))  # noqa: B023
            await self.write_some()
            await self.compare_all()
            assert await listed(self.callers[0][0].keys(self.callers[0][1])) == sorted(self.values)


async def check(client, store, seed, deployments):
    async with contextlib.AsyncExitStack() as stack:
        model = Model(seed, await stack.enter_async_context(fleet(client, store)))
        for app, _ in model.callers:
            await stack.enter_async_context(app.connect(client))
        await model.run(deployments)
        assert model.compared >= 4
        expected = sum(1 + value.is_open for value in model.values.values())
        assert await count_rows(model.workers.workers[0].store) == expected, "no row is left over"


async def count_rows(store):
    return (await store.count(queries.IndexRange("Order", "", b"", b"\xff")))[0]


def check_locally(store, seed):
    async def main():
        async with aio.local() as client:
            await check(client, store, seed, 3)

    asyncio.run(main())


@pytest.mark.parametrize("seed", SEEDS)
def test_find_agrees_with_filtering_in_the_cluster(seed):
    check_locally("cluster", seed)


@pytest.fixture(scope="module")
def database():
    with installed(PostgresServer, {"fsync": "off"}) as server:
        yield server


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_find_agrees_with_filtering_in_postgresql(database, seed):
    check_locally(database.store_url(), seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_find_agrees_with_filtering_over_other_services(service_url, seed):
    async def main():
        async with aio.connect(service_url, timeout=PATIENCE) as client:
            await check(client, "cluster", seed, 1)

    asyncio.run(main())
