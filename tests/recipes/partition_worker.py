"""A member of the partitions "orders", which counts in each checkpoint and prints what it does, with the time.

The arguments are the URL, "threads" or "asyncio", the count, and further arguments of `partitions` as JSON. The program
ends when its input does, without closing anything.
"""

import asyncio
import json
import os
import sys
import time

import quorate
import quorate.aio

url, face, count, options = sys.argv[1:]


def say(event, partition, position, at=None):
    line = json.dumps([at or time.monotonic(), event, partition.number, partition.token, position])
    os.write(1, f"{line}\n".encode())


def work_on(partition):
    """Print the time of a moment at which this process was sure to be the owner, and return the next checkpoint."""
    now, position = time.monotonic(), int(partition.checkpoint or 0) + 1
    say("held" if partition.held else "unsure", partition, position, now)
    return b"%d" % position


def consume(partition):
    say("begin", partition, int(partition.checkpoint or 0))
    try:
        while not partition.stopping:
            partition.commit(work_on(partition))
            say("committed", partition, int(partition.checkpoint))
            partition.wait(0.1)
    finally:
        say("stopped" if partition.held else "lost", partition, 0)


async def consume_in_task(partition):
    say("begin", partition, int(partition.checkpoint or 0))
    try:
        while not partition.stopping:
            await partition.commit(work_on(partition))
            say("committed", partition, int(partition.checkpoint))
            await partition.wait(0.1)
    finally:
        say("stopped" if partition.held else "lost", partition, 0)


async def main():
    async with quorate.aio.connect(url, timeout=30) as client:
        await client.partitions("orders", int(count), consume_in_task, **json.loads(options))
        await asyncio.to_thread(sys.stdin.read)


if face == "asyncio":
    asyncio.run(main())
else:
    quorate.connect(url, timeout=30).partitions("orders", int(count), consume, **json.loads(options))
    sys.stdin.read()
