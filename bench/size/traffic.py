"""`python -m bench size --traffic`: how many bytes a backlog takes in a service, and how many that service sends."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from collections.abc import AsyncIterator
from typing import Final
from urllib.parse import urlsplit

import quorate.aio
import quorate.app as q
from quorate.app.tasks.intake.rows import INCOMING
from quorate.client.keys import prefix_end
from size.fleet import PATIENCE_SECONDS

TRAFFIC_PARTS: Final = ("state", "enqueued", "groups")
TASKS_PER_GROUP: Final = 100
GROUPS_MAX: Final = 1000
STATUS_SECONDS: Final = 3.0
SENDERS: Final = 16
MEASURED_TASKS: Final = 320
MEASURED_ENQUEUED_TASKS: Final = 2000
"""The traffic is that of the first tasks of the drain, while the backlog still has nearly its whole size."""
LEASE_SECONDS: Final = 30


class CountingRelay:
    """Passes connections on to one server, and counts the bytes that it sends."""

    def __init__(self, url: str) -> None:
        self.received_bytes = 0
        self._target = urlsplit(url)

    @contextlib.asynccontextmanager
    async def serve(self) -> AsyncIterator[str]:
        """Yield the URL that leads through the relay."""
        with contextlib.closing(await asyncio.start_server(self._relay, "127.0.0.1", 0)) as server:
            yield self._target._replace(netloc=f"127.0.0.1:{server.sockets[0].getsockname()[1]}").geturl()

    async def _relay(self, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        from_server, to_server = await asyncio.open_connection(self._target.hostname, self._target.port)
        with contextlib.suppress(asyncio.CancelledError):  # asyncio would log the end of the event loop
            await asyncio.gather(self._copy(from_client, to_server, False), self._copy(from_server, to_client, True))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_counted: bool) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 18):
                self.received_bytes += len(data) * is_counted
                writer.write(data)
                await writer.drain()


async def measure_traffic(part: str, url: str, database: str, count: int) -> dict[str, str]:
    """Return the figures of one of ``TRAFFIC_PARTS``, for ``count`` tasks."""
    if part == "state":
        return await _measure_state(url, count)
    groups = min(max(count // TASKS_PER_GROUP, 1), GROUPS_MAX) if part == "groups" else 1
    return await _measure_enqueued(url, database, count, groups)


async def _measure_enqueued(url: str, database: str, count: int, groups: int) -> dict[str, str]:
    """Enqueue tasks without a worker. A worker with the state in PostgreSQL then begins them, and counts its queue."""
    app, relay = q.App("shop"), CountingRelay(url)
    queue, bytes_at_beginnings = app.queue("bulk", concurrency=64), list[int]()

    @app.task(queue=queue)
    async def mail(number: int) -> None:
        bytes_at_beginnings.append(relay.received_bytes)

    async def count_until_enough_have_begun() -> None:
        while len(bytes_at_beginnings) < min(count, MEASURED_ENQUEUED_TASKS):
            try:
                print(f"{(await queue.status()).incoming:,} tasks are incoming", file=sys.stderr)
            except quorate.QuorateError as error:
                print(f"cannot count the queue: {error}", file=sys.stderr)
            await asyncio.sleep(STATUS_SECONDS)

    async with app.connect(url):
        for group in range(groups):
            sender = mail.at(group=str(group), timeout=PATIENCE_SECONDS)
            await sender.aenqueue_many((number,) for number in range(group, count, groups))
    async with relay.serve() as relayed_url, app.run(relayed_url, store=database, ttl=LEASE_SECONDS):
        await asyncio.wait_for(count_until_enough_have_begun(), PATIENCE_SECONDS)
    async with app.connect(url) as caller:
        relayed = count - await caller.client.count(prefix=INCOMING, timeout=PATIENCE_SECONDS)
    before, after = bytes_at_beginnings[0], relay.received_bytes - bytes_at_beginnings[0]
    return {
        "enqueued tasks; their groups; how many became runs": f"{count:,}; {groups:,}; {relayed:,}",
        "bytes that the service sends until the first begins, for each enqueued task": f"{before / count:,.0f}",
        "bytes that it sends from then on, for each run": f"{after / relayed:,.0f}",
    }


async def _measure_state(url: str, count: int) -> dict[str, str]:
    """Store a backlog of one task in the service with one worker, and begin to drain it."""
    app, relay, has_drained_enough = q.App("shop"), CountingRelay(url), asyncio.Event()
    queue, numbers, begun = app.queue("bulk"), iter(range(count)), list[int]()

    @app.task(queue=queue)
    async def mail(number: int) -> None:
        begun.append(number)
        if len(begun) == min(MEASURED_TASKS, count):
            has_drained_enough.set()

    async def send() -> None:
        for number in numbers:
            await mail.at(timeout=PATIENCE_SECONDS).start(number)

    async with relay.serve() as relayed_url, app.run(relayed_url, ttl=LEASE_SECONDS) as worker:
        await queue.pause()
        await asyncio.gather(*(send() for _ in range(SENDERS)))
        keys, size = await _measure_rows(worker.client, b"state/mail/", b"search/mail/")
        before, began = relay.received_bytes, time.process_time()
        await queue.resume()
        await asyncio.wait_for(has_drained_enough.wait(), PATIENCE_SECONDS)
        received = (relay.received_bytes - before) / len(begun)
        seconds = (time.process_time() - began) / len(begun)
        await queue.pause()
    return {
        "keys and bytes of a waiting task, without the service's overhead": f"{keys / count:.0f}, {size / count:,.0f}",
        f"bytes that the service sends for each task, while {count:,} wait": f"{received:,.0f}",
        "processor time of the worker for each": f"{1e3 * seconds:.1f} ms",
    }


async def _measure_rows(client: quorate.aio.Client, *prefixes: bytes) -> tuple[int, int]:
    """Return the number and the size of the rows with these prefixes."""
    keys = size = 0
    for prefix in prefixes:
        start = prefix
        while rows := await client.range(start, prefix_end(prefix), limit=5000, timeout=PATIENCE_SECONDS):
            keys, size = keys + len(rows), size + sum(len(row.key) + len(row.value) for row in rows)
            start = rows[-1].key + b"\0"
    return keys, size
