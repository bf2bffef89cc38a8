"""Writes ``tests/app/door/format-N.jsonl``: ``PYTHON_OF_0.10.0 door_recorder.py N``, for N from 3 to 5."""

import asyncio
import subprocess
import sys
from pathlib import Path

from door_app import Account, Canceling, Following, Mapping, Plain, app, gates, steps

import quorate.aio
from quorate.app.placement import membership
from quorate.app.stores.cluster import ClusterRows
from quorate.testing import ProcessCluster


async def wait_for_step(step):
    while step not in steps:
        await asyncio.sleep(0.01)
    await asyncio.sleep(0.3)


async def leave_runs(format):
    gates.update(hang=asyncio.Event(), fail=asyncio.Event())
    gates["fail"].set()
    await Plain.at("ended").execute(0)
    for id in "waiting", "parent", "running", "failed":
        await Plain.at(id).start(0)
    if format < 5:
        await Mapping.at("map").start(1)
        await wait_for_step("map: end of round 1")
    await Following.at("follower").start(0)
    await wait_for_step("follower: followed")
    await Canceling.at("canceled").start(0)
    await asyncio.sleep(0.3)
    await Canceling.at("canceled").cancel()
    await wait_for_step(f"canceled: {'wait' if format == 3 else 'task'}")
    await Plain.at("sleeping").start(0)
    await wait_for_step("sleeping: first")


async def record(url, format):
    async with quorate.aio.connect(url) as cluster:
        client = cluster.namespace(".quorate/app/old/")
        rows = ClusterRows(client, {})
        async with app.run(cluster, stop_seconds=0.1) as running:
            await client.delete("live/receipts")  # as in an app of 0.2, whose receipts name no sender
            await asyncio.sleep(0.3)
            gates["twice"] = asyncio.Event()
            await Account.at("done").pay("once")
            await Account.at("pending").pay("twice")
            sender = [row async for page in rows.dump() for row in page if row.key == b"pending"]
            gates["twice"].set()
            await leave_runs(format)
            assert running.watcher.table.format == format
        await rows.restore(sender)  # as if the sender had died before it learned of the delivery


if __name__ == "__main__":
    membership.NEW_APP_FORMAT = format = int(sys.argv[1])
    with ProcessCluster(1, durability="memory") as cluster:
        asyncio.run(record(cluster.url, format))
        path = Path(__file__).parents[2] / f"door/format-{format}.jsonl"
        subprocess.run(
            [sys.executable, "-m", "quorate", "app", "export", "old", path, "--url", cluster.url], check=True
        )
