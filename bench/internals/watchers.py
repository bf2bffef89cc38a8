"""What it costs a node to wake a watcher, beside a burst of writes to other keys.

    python -m bench watchers [--counts 18000] [--burst 10000]

Half of the watchers are on one key, and each of the others is on a key of its own. A round changes that one key, and
then sends the burst. The figure is the node's processor time for the median round, without that of a round that only
has the burst, divided by the watchers that woke. With a few thousand watchers, the noise of the burst hides it.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics

import quorate.aio
from common.processes import processor_seconds
from quorate.testing import ProcessCluster

ROUNDS = 5


async def measure(url: str, node: int, count: int, burst: int) -> float:
    """Return the seconds for one watcher."""
    async with quorate.aio.connect(url, timeout=120) as client, quorate.aio.connect(url, timeout=120) as writer:
        woken = asyncio.Semaphore(0)

        async def follow(key: str, revision: int) -> None:
            async for _ in client.watch(key, revision=revision):
                woken.release()

        async def all_parked() -> None:
            while (await writer.status())["queues"]["parked"] < count:
                await asyncio.sleep(0.05)

        async def play(first_key: str, wakes: int) -> float:
            began = processor_seconds(node)
            await writer.put_many([(first_key, b""), *((f"burst/{number}", b"") for number in range(burst))])
            for _ in range(wakes):
                await woken.acquire()
            await all_parked()
            return processor_seconds(node) - began

        revision = await writer.put("hot", b"")
        tasks = [asyncio.create_task(follow("hot" if n % 2 else f"quiet/{n}", revision)) for n in range(count)]
        await all_parked()
        costs = [await play("hot", count // 2) - await play("cold", 0) for _ in range(ROUNDS)]
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        return statistics.median(costs) / (count // 2)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--counts", type=int, nargs="+", default=[18_000])
    parser.add_argument("--burst", type=int, default=10_000)
    arguments = parser.parse_args()
    for count in arguments.counts:
        with ProcessCluster(1, durability="memory") as cluster:
            seconds = asyncio.run(measure(cluster.url, cluster.pid(cluster.leader(60)), count, arguments.burst))
        print(f"{count:7,} watchers: {seconds * 1e6:6.1f} µs each")
