"""PostgreSQL as the only service, next to plain asyncpg, etcd, nodes and DBOS: `python -m bench postgres-alone`.

All servers sync to one disk. The two sides of each ratio take turns, and the medians of the rounds are compared.

    handover    needs --etcd PROGRAM and `pip install aetcd`; etcd has one member, as PostgreSQL has one server
    workflows   are also compared with DBOS if that is installed
    costs       is a table of its own: commits, WAL and processor time. --statements adds pg_stat_statements
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import importlib
import importlib.util
import math
import os
import statistics
import tempfile
import time
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import asyncpg

import quorate.app as q
from common.output import machine
from common.private_network import isolate_network
from common.processes import database_seconds
from peers.durable.common import PATIENCE, free_port, process, python, until, when_ready
from quorate import aio
from quorate.app.admin.connection import open_admin
from quorate.app.placement.table import WORKERS
from quorate.app.worker.setup import TTL_SECONDS
from quorate.testing import PostgresServer, ProcessCluster

CALLERS = 64
WAITERS = 8
SLOTS = 640
"""For each of two components."""
VALUE = b"v" * 100
STATEMENTS = r"""
SELECT left(regexp_replace(regexp_replace(query, '"\w+"\.', '', 'g'), '[\s|]+', ' ', 'g'), 70), calls, total_exec_time,
    wal_bytes
FROM pg_stat_statements WHERE calls > 50 ORDER BY total_exec_time DESC LIMIT 12
"""
"""The time of a statement includes that of the statements in it, and waits."""

Operation = Callable[[int], Awaitable[object]]

app = q.App("alone")


@app.sharded(slots=SLOTS)
class Total(q.Component[int]):
    @q.call(idempotent=True)
    async def add(self) -> int:
        await self.state.put(await self.state.get(int, default=0) + 1)
        return os.getpid()


@app.workflow(slots=SLOTS)
class Count(q.Workflow[int, int]):
    async def run(self, steps: int) -> int:
        total = 0
        for _ in range(steps):
            total = await self.add(total)
        return total

    @q.step
    async def add(self, total: int) -> int:
        return total + 1


def row(name: str, ours: float, theirs: float, unit: str, other: str) -> None:
    print(f"| {name} | {ours:,.0f} {unit} | {theirs:,.0f} {unit}, {other} | {ours / theirs:.2f} |", flush=True)


async def repeat(operation: Operation, callers: int, seconds: float) -> tuple[float, float]:
    """Return the operations a second, and the median microseconds of one."""
    start, durations = time.perf_counter(), []

    async def keep_calling(caller: int) -> None:
        while (started := time.perf_counter()) < start + seconds:
            await operation(caller)
            durations.append(time.perf_counter() - started)

    await asyncio.gather(*map(keep_calling, range(callers)))
    return len(durations) / (time.perf_counter() - start), 1e6 * statistics.median(durations)


async def in_turns(options: argparse.Namespace, *measures: Callable[[], Awaitable[float]]) -> list[float]:
    """Return the median of each measure, after one round that warms up."""
    rounds = []
    for _ in range(options.rounds + 1):
        rounds += [[await measure() for measure in measures]]
    return [statistics.median(column) for column in zip(*rounds[1:], strict=True)]


async def lock_once(client: aio.Client) -> None:
    async with client.lock("lock"):
        pass


async def writes(server: PostgresServer, options: argparse.Namespace) -> None:
    server.sql("CREATE TABLE plain (key text PRIMARY KEY, value bytea)", "INSERT INTO plain VALUES ('key', '')")
    connection = await asyncpg.connect(server.url)

    def latency(operation: Operation) -> Callable[[], Awaitable[float]]:
        async def measure() -> float:
            return (await repeat(operation, 1, options.seconds))[1]

        return measure

    async with aio.connect(server.store_url(), timeout=PATIENCE) as client:
        update, put, locked = await in_turns(
            options,
            latency(lambda _: connection.execute("UPDATE plain SET value = $2 WHERE key = $1", "key", VALUE)),
            latency(lambda _: client.put("key", VALUE)),
            latency(lambda _: lock_once(client)),
        )
    await connection.close()
    row("a put", put, update, "µs", "an UPDATE")
    row("a lock acquired and released", locked, update, "µs", "an UPDATE")


async def hand_over(new_lock: Callable[[], Any], seconds: float) -> float:
    """Return the median microseconds from the call of a release to the return of the next waiter."""
    released, delays = 0.0, []

    async def take_turn(_: int) -> None:
        nonlocal released
        lock = new_lock()
        assert await lock.acquire(timeout=PATIENCE)
        delays.append(time.perf_counter() - released)
        await asyncio.sleep(0.01)  # the former holder queues again meanwhile
        released = time.perf_counter()
        await lock.release()

    await repeat(take_turn, WAITERS + 1, seconds)
    return 1e6 * statistics.median(delays[1:])


class EtcdLock:
    """The lock of etcd's own server, which `etcdctl lock` also implements."""

    def __init__(self, channel: Any, lease: int) -> None:
        self._channel, self._lease, self._key = channel, lease, b""

    async def acquire(self, timeout: float) -> bool:
        # The two messages are a name and a lease, and a header and a key. Leases below 128 take one byte.
        answer = await self._channel.unary_unary("/v3lockpb.Lock/Lock")(
            b"\n\4lock\x10%c" % self._lease, timeout=timeout
        )
        self._key = answer[2 + answer[1] + 2 :]
        return True

    async def release(self) -> None:
        await self._channel.unary_unary("/v3lockpb.Lock/Unlock")(b"\n%c%s" % (len(self._key), self._key))


async def handover(server: PostgresServer, options: argparse.Namespace) -> None:
    if not options.etcd:
        return
    aetcd, port, peer = importlib.import_module("aetcd"), free_port(), f"http://127.0.0.1:{free_port()}"
    async with contextlib.AsyncExitStack() as stack:
        folder, address = stack.enter_context(tempfile.TemporaryDirectory()), f"http://127.0.0.1:{port}"
        stack.enter_context(process(
            options.etcd, f"--data-dir={folder}/data", f"--listen-client-urls={address}", "--log-level=error",
            f"--advertise-client-urls={address}", f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}",
            f"--initial-cluster=default={peer}",
        ))  # fmt: skip
        etcd = await stack.enter_async_context(aetcd.Client("127.0.0.1", port))
        await when_ready(lambda: etcd.get(b"ready"))
        for lease in range(1, 101):
            await etcd.lease(3600, lease_id=lease)
        client = await stack.enter_async_context(aio.connect(server.store_url(), timeout=PATIENCE))
        turns = iter(range(10**9))
        ours, theirs, library = await in_turns(
            options,
            lambda: hand_over(lambda: client.lock("lock"), options.seconds),
            lambda: hand_over(lambda: EtcdLock(etcd.channel, next(turns) % 100 + 1), options.seconds),
            lambda: hand_over(lambda: etcd.lock(b"library", 60), options.seconds),
        )
    row(f"hand-over to the next of {WAITERS} waiters", ours, theirs, "µs", "etcd's lock service")
    row("the same", ours, library, "µs", "the lock of aetcd")


def worker(url: str, store: str = "cluster") -> contextlib.AbstractContextManager[Any]:
    command = "quorate", "app", "run", "peers.postgres_alone:app", "--log-level=error"
    return python(*command, QUORATE_URL=url, QUORATE_APP_STORE=store)


async def placed(url: str, workers: int) -> None:
    """Wait until so many workers have their shares of the slots."""
    async with aio.connect(url, timeout=PATIENCE) as client:
        while not await client.count(prefix=f".quorate/app/{app.name}/{WORKERS}"):
            await asyncio.sleep(0.2)
        async with open_admin(client, app.name) as admin:

            def has_shares(component: str) -> bool:
                shares = Counter(claim.worker for claim in admin.table.claims.get(component, {}).values())
                is_complete = len(shares) == workers and shares.total() == SLOTS
                return is_complete and max(shares.values()) <= math.ceil(SLOTS / workers)

            await until(lambda: has_shares("Total") and has_shares("Count"))


async def three_steps(_: int) -> None:
    run = Count.at(uuid.uuid4().hex, timeout=PATIENCE)
    await run.start(3)
    assert await run.result(timeout=PATIENCE) == 3


async def executed(_: int) -> None:
    assert await Count.at(uuid.uuid4().hex, timeout=PATIENCE).execute(3, timeout=PATIENCE) == 3


async def workflows(server: PostgresServer, options: argparse.Namespace) -> None:
    def rate(operation: Operation, url: str | None) -> Callable[[], Awaitable[float]]:
        async def measure() -> float:
            async with app.connect(url) if url else contextlib.nullcontext():
                return (await repeat(operation, CALLERS, options.seconds))[0]

        return measure

    def add(caller: int) -> Awaitable[int]:
        return Total.at(caller, timeout=PATIENCE).add()

    with contextlib.ExitStack() as stack:
        urls = server.store_url(), stack.enter_context(ProcessCluster(3)).url
        for url, store in zip(urls, ("cluster", server.store_url()), strict=True):
            stack.enter_context(worker(url, store))
            await placed(url, 1)
        measures = [rate(operation, url) for operation in (add, three_steps) for url in urls]
        measures.append(rate(executed, urls[0]))
        if importlib.util.find_spec("dbos"):
            dbos = importlib.import_module("peers.durable.dbos")
            dbos.launch(server.url, "caller")
            stack.callback(dbos.DBOS.destroy)
            threads = stack.enter_context(dbos.ThreadPoolExecutor(CALLERS))
            measures.append(rate(lambda _: dbos.count_async_workflow(3), None))
            measures.append(rate(lambda _: asyncio.wrap_future(threads.submit(dbos.count_workflow, 3)), None))
        calls, calls_with_nodes, runs, runs_with_nodes, executions, *peer = await in_turns(options, *measures)
    row(f"stored calls, {CALLERS} callers", calls, calls_with_nodes, "/s", "three nodes and the same store")
    row("workflows of three steps", runs, runs_with_nodes, "/s", "three nodes and the same store")
    if peer:
        row("the same", runs, max(peer), "/s", "DBOS")
        row("the same with `execute`", executions, max(peer), "/s", "DBOS")


async def kill(server: PostgresServer, options: argparse.Namespace) -> None:
    url, delays = server.store_url(), list[float]()
    with contextlib.ExitStack() as stack:
        stack.enter_context(worker(url))
        for _ in range(options.rounds):
            victim = stack.enter_context(worker(url))
            await placed(url, 2)
            async with app.connect(url):
                keys = [Total.at(key, timeout=PATIENCE) for key in range(CALLERS)]
                keys = [key for key in keys if await key.add() == victim.pid]
                await asyncio.sleep(len(delays) / options.rounds)  # another moment between two renewals
                victim.kill()
                killed = time.perf_counter()
                await asyncio.gather(*(key.add() for key in keys))
                delays.append(1e3 * (time.perf_counter() - killed))
    row("worker killed → its keys answer, median", statistics.median(delays), 1e3 * TTL_SECONDS, "ms", "its ttl")
    row("the same, longest", max(delays), 1e3 * TTL_SECONDS, "ms", "its ttl")


async def idle(server: PostgresServer, options: argparse.Namespace) -> None:
    url = f"{server.store_url()}&application_name=idle"
    connections = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'idle'"
    transactions = "SELECT sum(xact_commit) FROM pg_stat_database"
    with contextlib.ExitStack() as stack:
        for started in range(0, options.workers, 4):  # more at once would starve each other on a small machine
            for _ in range(min(4, options.workers - started)):
                stack.enter_context(worker(url))
            await placed(url, min(started + 4, options.workers))
        await asyncio.sleep(10)  # spare connections are closed within four seconds
        count, before, since = int(server.sql(transactions)), database_seconds(server), time.monotonic()
        await asyncio.sleep(20)
        share = (database_seconds(server) - before) / (seconds := time.monotonic() - since)
        rate = (int(server.sql(transactions)) - count) / seconds / options.workers
        each = int(server.sql(connections)) / options.workers
        print(
            f"| {options.workers} idle workers with {2 * SLOTS:,} slots | {share:.1%} of a database core | "
            f"{each:.1f} connections and {rate:.1f} statements a second each | |", flush=True,
        )  # fmt: skip


async def costs(server: PostgresServer, options: argparse.Namespace) -> None:
    server.sql("CREATE TABLE plain (key text PRIMARY KEY, value bytea)", "INSERT INTO plain VALUES ('key', '')")
    if options.statements:
        server.sql("CREATE EXTENSION pg_stat_statements")
    url, connection = server.store_url(), await asyncpg.connect(server.url)

    async def measure(name: str, operation: Operation, callers: int = 1, host: int = 0) -> None:
        async def counters() -> tuple[float, ...]:
            commits, wal = await connection.fetchrow("SELECT txid_current(), pg_current_wal_insert_lsn()")
            ticks = Path(f"/proc/{host}/stat").read_text().rpartition(")")[2].split()[11:13] if host else []
            hosting = sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")
            return commits, wal, 1e6 * database_seconds(server), 1e6 * time.process_time(), 1e6 * hosting

        await repeat(operation, callers, options.seconds)
        if options.statements:
            await connection.execute("SELECT pg_stat_statements_reset()")
        before, started = await counters(), time.perf_counter()
        rate, _ = await repeat(operation, callers, options.seconds * options.rounds)
        count = rate * (time.perf_counter() - started)
        commits, *others = [(new - old) / count for old, new in zip(before, await counters(), strict=True)]
        print(f"| {name} | {commits:.2f} |", *(f"{other:,.0f} |" if other else "|" for other in others), flush=True)
        for query, calls, ms, wal in await connection.fetch(STATEMENTS) if options.statements else ():
            print(f"| `{query}` | {calls / count:.2f} calls | {int(wal) / count:,.0f} | {1e3 * ms / count:,.0f} | | |")

    print("\n| for each | commits | bytes of WAL | µs of the server | µs of the caller | µs of the worker |")
    print("|---|---:|---:|---:|---:|---:|")
    await measure("UPDATE", lambda _: connection.execute("UPDATE plain SET value = $2 WHERE key = $1", "key", VALUE))
    async with aio.connect(url, timeout=PATIENCE) as client:
        await measure("put", lambda _: client.put("key", VALUE))
        await measure("lock", lambda _: lock_once(client))
    with ProcessCluster(1) as node:
        for name, target in ("run", url), ("run on a node, without PostgreSQL", node.url):
            with worker(target) as host:
                await placed(target, 1)
                async with app.connect(target):
                    await measure(name, three_steps, CALLERS, host.pid)
    await connection.close()


def main() -> None:
    parts = {part.__name__: part for part in (writes, handover, workflows, kill, idle, costs)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=parts, default=list(parts))
    parser.add_argument("--etcd", metavar="PROGRAM", help="the absolute path of etcd, or its name on PATH")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0, help="length of each measurement")
    parser.add_argument("--workers", type=int, default=24, help="idle workers")
    parser.add_argument("--statements", action="store_true", help="split the costs by statement")
    options = parser.parse_args()
    if options.etcd or importlib.util.find_spec("dbos"):
        isolate_network()
    profiling = {"shared_preload_libraries": "pg_stat_statements", "pg_stat_statements.track": "all"}
    print(f"{machine()}\n")
    if options.only != ["costs"]:
        print("| | PostgreSQL alone | compared with | ratio |\n|---|---:|---:|---:|", flush=True)
    for name in options.only:
        with PostgresServer({"max_connections": 400} | (profiling if options.statements else {})) as server:
            asyncio.run(parts[name](server, options))
