"""Indexes: `python -m bench indexes [cluster] [postgres] [--keys 1000000]`.

calls   Idempotent calls of 64 keys that read and write a record, without an index and with two, in turns. The figures
        are the processor time of the worker, which has the callers too, and the time that passes for each call.
build   A worker starts with a new index over --keys stored keys, and over a tenth of them. One caller makes calls
        during the first seconds, and again after the build. Those seconds do not count for the time of a key.
find    The 20 orders of a customer, asked in the worker's process, among --keys keys and among a thousand. On
        PostgreSQL also with hand-written asyncpg: a prepared SELECT on an indexed table, and decoding its values.

The node is a process of its own without a disk, and PostgreSQL has its default settings. Prints Markdown, or JSON.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import random
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final

import msgspec

import quorate.app as q
from common.output import machine, table
from common.processes import resident_bytes
from quorate import aio
from quorate.app.admin.stopped import StoppedApp
from quorate.app.admin.transfer import Place
from quorate.app.core._core import encode_head
from quorate.app.core.records.head import Head
from quorate.app.indexes.builds import read_builds
from quorate.app.state.store import Row
from quorate.app.stores.binding import open_catalog
from quorate.testing import PostgresServer, ProcessCluster

CALLERS: Final = 64
MATCHES: Final = 20
BUSY_SECONDS: Final = 2.0

Figures = dict[str, float]


class Record(msgspec.Struct):
    customer: str
    placed: int
    visits: int = 0
    address: str = "12 Example Street, 10115 Berlin"


def declare(name: str, indexes: int) -> tuple[q.App, Any]:
    app = q.App(name)

    @app.sharded(slots=64)
    class Order(q.Component[str]):
        if indexes > 0:
            by_customer = q.Index(Record, lambda order: (order.customer, order.placed))
        if indexes > 1:
            by_time = q.Index(Record, lambda order: order.placed)

        @q.call(idempotent=True)
        async def touch(self, step: int) -> None:
            order = await self.state.get(Record, default=Record(self.key, 0))
            order.placed, order.visits = order.placed + step, order.visits + 1
            await self.state.put(order)

    return app, Order


def record_of(number: int, keys: int) -> bytes:
    """The orders of a customer are spread over all keys."""
    return msgspec.msgpack.encode(Record(f"c{number % (keys // MATCHES)}", number))


async def is_built(running: q.Running) -> bool:
    builds, _ = await read_builds(running.client, "Order")
    return builds is not None and len(builds.select("complete")) == len(builds.indexes)


async def in_turns(rounds: int, runs: dict[str, Callable[[], Awaitable[Figures]]]) -> Figures:
    """Return the medians of figures. The first round only warms up."""
    samples: dict[str, list[float]] = {}
    for number in range(rounds + 1):
        for name, run in runs.items():
            for unit, value in (await run()).items():
                samples.setdefault(f"{name}, {unit}", []).extend([value] if number else [])
    return {name: statistics.median(values) for name, values in samples.items()}


async def measure_calls(url: str, store: str, rounds: int) -> Figures:
    (plain_app, plain), (indexed_app, indexed) = declare("plain", 0), declare("indexed", 2)

    async def run(order: Any, step: int) -> Figures:
        async def repeat(key: str) -> None:
            for _ in range(20):
                await order.at(key, timeout=60).touch(step)

        began, used = time.perf_counter(), time.process_time()
        await asyncio.gather(*(repeat(str(number)) for number in range(CALLERS)))
        scale = 1e6 / (20 * CALLERS)
        return {"processor µs": (time.process_time() - used) * scale, "µs": (time.perf_counter() - began) * scale}

    async with plain_app.run(url, store=store), indexed_app.run(url, store=store) as running:
        while not await is_built(running):
            await asyncio.sleep(0.05)
        runs = {"no index": (plain, 1), "two unchanged": (indexed, 0), "two changed": (indexed, 1)}
        return await in_turns(rounds, {name: lambda pair=pair: run(*pair) for name, pair in runs.items()})  # type: ignore[misc]


async def fill(url: str, store: str, name: str, keys: int) -> None:
    async with declare(name, 0)[0].run(url, store=store):
        pass
    async with aio.connect(url, timeout=60) as client:
        with open_catalog(name, store) as catalog:
            state = await Place(await StoppedApp.read(client, name), catalog).open_state()

            async def write(first: int) -> None:
                for start in range(first, keys, 8000):
                    numbers = range(start, min(start + 2000, keys))
                    heads = [encode_head(Head(1, (msgspec.Raw(record_of(number, keys)),))) for number in numbers]
                    pairs = zip(numbers, heads, strict=True)
                    await state.restore([Row("Order", b"%d" % n, "head", None, b"", head) for n, head in pairs])

            await asyncio.gather(*map(write, range(0, 8000, 2000)))


async def median_call(order: Any, until: Callable[[], bool]) -> float:
    times: list[float] = []
    while not (times and until()):
        began = time.perf_counter()
        await order.at("caller", timeout=60).touch(0)
        times.append(time.perf_counter() - began)
    return statistics.median(times) * 1e6


@contextlib.asynccontextmanager
async def built(url: str, store: str, name: str, keys: int, *, has_calls: bool) -> AsyncIterator[tuple[Any, Figures]]:
    """Yield a component whose index was built over so many keys, and the figures of the build."""
    app, order = declare(name.replace(" ", "-"), 1)
    await fill(url, store, app.name, keys)
    async with app.run(url, store=store) as running:
        figures, visited = {}, 0
        if has_calls:
            await order.at("caller", timeout=60).touch(0)
            end, indexes = time.monotonic() + BUSY_SECONDS, running.indexes
            assert indexes is not None
            figures["call meanwhile, µs"] = await median_call(
                order, lambda: time.monotonic() > end or not indexes.work()
            )
            builds, _ = await read_builds(running.client, "Order")
            visited = 0 if builds is None or builds.next is None else builds.keys
        began, memory = time.perf_counter(), [resident_bytes(os.getpid())]
        while not await is_built(running):
            await asyncio.sleep(0.05)
            memory.append(resident_bytes(os.getpid()))
        figures["a key, µs"] = (time.perf_counter() - began) / max(keys - visited, 1) * 1e6
        figures["most memory, MB"] = max(memory) / 1e6
        if has_calls:
            end = time.monotonic() + BUSY_SECONDS / 2
            figures["call afterward, µs"] = await median_call(order, lambda: time.monotonic() > end)
        yield order, figures


async def timed(search: Callable[[str], Awaitable[list[Any]]], keys: int) -> Figures:
    times = []
    for _ in range(50):
        customer, began = f"c{random.randrange(keys // MATCHES)}", time.perf_counter()
        assert len(await search(customer)) == MATCHES
        times.append(time.perf_counter() - began)
    return {"µs": statistics.median(times) * 1e6}


@contextlib.asynccontextmanager
async def by_hand(postgres: PostgresServer, keys: int) -> AsyncIterator[Callable[[str], Awaitable[list[Any]]]]:
    import asyncpg

    connection = await asyncpg.connect(postgres.url)
    try:
        await connection.execute("CREATE TABLE orders (key text, customer text, placed bigint, value bytea)")
        rows = ((str(n), f"c{n % (keys // MATCHES)}", n, record_of(n, keys)) for n in range(keys))
        await connection.copy_records_to_table("orders", records=rows)
        await connection.execute("CREATE INDEX ON orders (customer, placed); ANALYZE")
        select = await connection.prepare("SELECT key, value FROM orders WHERE customer = $1 ORDER BY placed LIMIT 20")
        decode = msgspec.msgpack.Decoder(Record).decode

        async def search(customer: str) -> list[Any]:
            return [(key, decode(value)) for key, value in await select.fetch(customer)]

        yield search
    finally:
        await connection.close()


async def measure(url: str, postgres: PostgresServer | None, keys: int, rounds: int) -> Figures:
    store = "cluster" if postgres is None else f"{postgres.store_url()}&timeout=120"
    async with aio.connect(url) as client:
        await client.set_limits(keys=3 * keys + 100_000, store_bytes=1000 * keys + (1 << 28))
    figures = {f"call, {name}": value for name, value in (await measure_calls(url, store, rounds)).items()}
    async with contextlib.AsyncExitStack() as stack:
        searches: dict[str, Callable[[], Awaitable[Figures]]] = {}
        for name, count in (("a thousand", 1000), ("a tenth", keys // 10), ("all", keys)):
            order, build = await stack.enter_async_context(built(url, store, name, count, has_calls=name == "all"))
            if name != "a thousand":
                figures |= {f"build over {name}, {unit}": value for unit, value in build.items()}

            async def search(customer: str, order: Any = order) -> list[Any]:
                return [match async for match in order.by_customer.find(customer, limit=MATCHES)]

            searches[f"find among {name}"] = lambda search=search, count=count: timed(search, count)  # type: ignore[misc]
        if postgres is not None:
            select = await stack.enter_async_context(by_hand(postgres, keys))
            searches["find by hand"] = lambda: timed(select, keys)
        return figures | await in_turns(rounds, searches)


RATIOS: Final = [
    ("call, two unchanged, processor µs", "call, no index, processor µs"),
    ("call, two changed, processor µs", "call, no index, processor µs"),
    ("call, two unchanged, µs", "call, no index, µs"),
    ("call, two changed, µs", "call, no index, µs"),
    ("find among all, µs", "find among a thousand, µs"),
    ("find among all, µs", "find by hand, µs"),
    ("build over all, a key, µs", "build over a tenth, a key, µs"),
    ("build over all, most memory, MB", "build over a tenth, most memory, MB"),
    ("build over all, call meanwhile, µs", "build over all, call afterward, µs"),
]  # fmt: skip


def show(store: str, figures: Figures) -> str:
    rows = [
        [ours, f"{figures[ours]:,.0f}", base, f"{figures[base]:,.0f}", f"{figures[ours] / figures[base]:.2f}"]
        for ours, base in RATIOS
        if base in figures
    ]
    return table([store, "", "over", "", "ratio"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("stores", nargs="*", default=["cluster", "postgres"])
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if set(options.stores) - {"cluster", "postgres"} or options.keys < 2000 or options.keys % 200 or options.rounds < 1:
        parser.error("expected the stores cluster and postgres, a multiple of 200 keys from 2,000 on, and a round")
    results, where = {}, f"{machine()}, {options.keys:,} keys"
    for store in options.stores:
        database = PostgresServer() if store == "postgres" else contextlib.nullcontext()
        with database as postgres, ProcessCluster(1, durability="memory") as cluster:
            results[store] = asyncio.run(measure(cluster.url, postgres, options.keys, options.rounds))
    if options.json:
        print(json.dumps({"machine": where, **results}))
    else:
        print(where, *(show(store, figures) for store, figures in results.items()), sep="\n\n")
