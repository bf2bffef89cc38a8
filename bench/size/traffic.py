"""`python -m bench size --traffic`: how many bytes a backlog takes in a service, and how many that service sends."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import socketserver
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from typing import Any, Final
from urllib.parse import urlsplit

import quorate.aio
import quorate.app as q
from quorate.client.keys import prefix_end
from size.fleet import PATIENCE_SECONDS

TRAFFIC_PARTS: Final = ("state", "history", "drain")
TASKS_PER_GROUP: Final = 100
GROUPS_MAX: Final = 1000
STATUS_SECONDS: Final = 15.0
"""How often the queue is counted during a drain, as a dashboard would do."""
SENDERS: Final = 16
MEASURED_TASKS: Final = 320
"""With the state in the service, only the first tasks are measured, while the backlog has nearly its whole size."""
LEASE_SECONDS: Final = 30


class CountingProxy(socketserver.ThreadingTCPServer):
    """Passes connections on to one server, and counts the bytes that it sends.

    It has threads of its own. In the event loop of a busy worker, it would make the server seem silent.
    """

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, url: str) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.received_bytes = 0
        self._counting = threading.Lock()
        self._target = urlsplit(url)

    @contextlib.contextmanager
    def serve(self) -> Iterator[str]:
        """Yield the URL that leads through the proxy."""
        threading.Thread(target=self.serve_forever, daemon=True).start()
        try:
            yield self._target._replace(netloc=f"127.0.0.1:{self.server_address[1]}").geturl()
        finally:
            self.shutdown()
            self.server_close()

    def finish_request(self, request: Any, client_address: Any) -> None:
        with socket.create_connection((self._target.hostname, self._target.port or 0)) as server:
            threading.Thread(target=self._copy, args=(request, server, False), daemon=True).start()
            self._copy(server, request, True)

    def _copy(self, source: socket.socket, target: socket.socket, is_counted: bool) -> None:
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 16):
                with self._counting:
                    self.received_bytes += len(data) * is_counted
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


class Progress:
    """The bytes that a service has sent while tasks are executed."""

    def __init__(self, proxy: CountingProxy) -> None:
        self.count = 0
        self.samples: list[tuple[int, int]] = []
        """The number of tasks so far, and the bytes until then."""
        self._proxy = proxy

    def add(self) -> None:
        self.count += 1
        self.samples.append((self.count, self._proxy.received_bytes))

    def describe_tenths(self) -> str:
        """Return the bytes for each task in the first and the last tenth."""
        return "; ".join(self._describe_tenth(samples) for samples in (self.samples, self.samples[::-1]))

    def _describe_tenth(self, samples: list[tuple[int, int]]) -> str:
        first_count, first_size = samples[0]
        for count, size in samples:
            if abs(count - first_count) >= self.count / 10:
                return f"{abs((size - first_size) / (count - first_count)):,.0f}"
        return "too few tasks"


async def measure_traffic(part: str, url: str, database: str, count: int) -> dict[str, str]:
    """Return the figures of one of ``TRAFFIC_PARTS``, for ``count`` tasks."""
    proxy = CountingProxy(url)
    with proxy.serve() as proxy_url:
        if part == "state":
            return await _measure_state(proxy, proxy_url, count, ended_count=0)
        if part == "history":
            return await _measure_state(proxy, proxy_url, min(count, MEASURED_TASKS), ended_count=count)
        return await _measure_drain(proxy, proxy_url, database, count)


async def _measure_drain(proxy: CountingProxy, url: str, database: str, count: int) -> dict[str, str]:
    """Enqueue tasks without a worker. A worker with the state in PostgreSQL then runs all of them to their ends."""
    app, groups = q.App("shop"), min(max(count // TASKS_PER_GROUP, 1), GROUPS_MAX)
    queue, executions, has_executed_all = app.queue("bulk", concurrency=256), Counter[int](), asyncio.Event()
    executed = Progress(proxy)

    @app.task(queue=queue)
    async def mail(number: int) -> None:
        executions[number] += 1
        executed.add()
        if len(executions) == count:
            has_executed_all.set()

    async with app.connect(url):
        for group in range(groups):
            sender = mail.at(group=str(group), timeout=PATIENCE_SECONDS)
            await sender.aenqueue_many((number,) for number in range(group, count, groups))
    proxy.received_bytes, began = 0, time.process_time()
    async with app.run(url, store=database, ttl=LEASE_SECONDS):
        await _wait_until_empty(queue, has_executed_all)
        received, seconds = proxy.received_bytes, time.process_time() - began
    if wrong := [number for number in range(count) if executions[number] != 1]:
        raise RuntimeError(f"{len(wrong):,} tasks did not run once: task {wrong[0]} ran {executions[wrong[0]]} times")
    return {
        "enqueued tasks, each of which ran once; their groups": f"{count:,}; {groups:,}",
        "bytes that the service sends for each task, in all": f"{received / count:,.0f}",
        "bytes for each task that is executed: first tenth; last tenth": executed.describe_tenths(),
        "processor time of the worker and the proxy for each task": f"{1e3 * seconds / count:.1f} ms",
    }


async def _wait_until_empty(queue: q.TaskQueue, has_executed_all: asyncio.Event) -> None:
    """Wait without a time limit until all tasks have ended. This also returns if some were lost."""
    while True:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(has_executed_all.wait(), STATUS_SECONDS)
            await asyncio.sleep(1.0)
        try:
            status = await queue.status()
        except quorate.QuorateError as error:
            print(f"cannot count the queue: {error}", file=sys.stderr)
            continue
        if status.failed or status.stuck:
            raise RuntimeError(f"{status.failed:,} tasks have failed, and {status.stuck:,} are stuck")
        runs = status.delayed + status.waiting + status.executing + status.retrying
        print(f"{runs:,} tasks have not ended", file=sys.stderr)
        if not runs:
            return


async def _measure_state(proxy: CountingProxy, url: str, count: int, ended_count: int) -> dict[str, str]:
    """Store ended runs and a backlog of one task in the service with one worker, and begin to drain the backlog."""
    app, has_drained_enough = q.App("shop"), asyncio.Event()
    queue, numbers, begun = app.queue("bulk"), iter(range(count)), list[int]()

    @app.task(queue=queue)
    async def mail(number: int) -> None:
        begun.append(number)
        if len(begun) == min(MEASURED_TASKS, count):
            has_drained_enough.set()

    async def add_history(numbers: range) -> None:
        for number in numbers:
            await mail.at(timeout=PATIENCE_SECONDS).execute(number)

    async def send() -> None:
        for number in numbers:
            await mail.at(timeout=PATIENCE_SECONDS).start(number)

    async with app.run(url, ttl=LEASE_SECONDS) as worker:
        await asyncio.gather(*(add_history(range(first, ended_count, SENDERS)) for first in range(SENDERS)))
        begun.clear()
        has_drained_enough.clear()
        await queue.pause()
        await asyncio.gather(*(send() for _ in range(SENDERS)))
        keys, size = await _measure_rows(worker.client, b"task-")
        before, began = proxy.received_bytes, time.process_time()
        await queue.resume()
        await asyncio.wait_for(has_drained_enough.wait(), PATIENCE_SECONDS)
        received = (proxy.received_bytes - before) / len(begun)
        seconds = (time.process_time() - began) / len(begun)
        await queue.pause()
    sizes = {
        "keys and bytes of a waiting task, without the service's overhead": f"{keys / count:.0f}, {size / count:,.0f}"
    }
    situation = f"after {ended_count:,} have ended" if ended_count else f"while {count:,} wait"
    return {
        **({} if ended_count else sizes),
        f"bytes that the service sends for each task, {situation}": f"{received:,.0f}",
        "processor time of the worker for each": f"{1e3 * seconds:.1f} ms",
    }


async def _measure_rows(client: quorate.aio.Client, prefix: bytes) -> tuple[int, int]:
    """Return the number and the size of the rows with a prefix."""
    keys, size, start = 0, 0, prefix
    while rows := await client.range(start, prefix_end(prefix), limit=5000, timeout=PATIENCE_SECONDS):
        keys, size = keys + len(rows), size + sum(len(row.key) + len(row.value) for row in rows)
        start = rows[-1].key + b"\0"
    return keys, size
