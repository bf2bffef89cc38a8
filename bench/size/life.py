"""Takes an app through its life, and measures each part: start, join, deployment, kill, rest, stop and restart.

Processor times are those of all workers together. During the deployment and the kill, a caller starts 10 tasks a
second. With --servers 3, the leader of the service is killed too. The exit code is 1 if a start fails, if a task runs
twice before a worker is killed, or if a task or workflow does not return its result.

With --queues, it measures the waits, order and backlogs of queues instead.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import importlib.util
import itertools
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any, Final

import quorate.app as q
from common.nodes import ServedCluster
from common.output import machine, table
from common.processes import resident_bytes
from common.services import isolate_services, new_cluster, running_service
from quorate.testing.postgres import PostgresServer
from size.fleet import PATIENCE_SECONDS, Fleet, seconds_of_ended_children
from size.program import ATTEMPTS, SIZES, TASKS_PER_MODEL, Size, parse_size, source, timed_declarations
from size.queues import PARTS, QueueBench
from size.traffic import TRAFFIC_PARTS, measure_traffic

STARTS_PER_SECOND: Final = 10
REPLACED_WORKERS: Final = 3
SCHEDULES: Final = 10
AFTERMATH_SECONDS: Final = 12
"""How long tasks are started after the kill of the service's leader. It is longer than each default lease."""
CONNECTIONS: Final = "SELECT count(*) - 1 FROM pg_stat_activity WHERE backend_type = 'client backend'"


class Life:
    """One app on one service. ``figures`` has its column of the report."""

    def __init__(self, size: Size, folder: Path, database: PostgresServer, options: argparse.Namespace) -> None:
        self.figures: dict[str, str] = {}
        self.failed_starts: list[BaseException] = []
        self.repeated_tasks = 0
        self._size = size
        self._folder = folder
        self._database = database
        self._options = options
        self._shop = _load(folder / "shop.py", source(size))
        self._order_ids = itertools.count()

    async def measure(self, url: str, cluster: Any = None) -> None:
        self._measure_import()
        await self._create_tables()
        async with self._shop.app.connect(url) as caller:
            with contextlib.closing(Fleet(self._folder, url, caller.watcher.table)) as self._fleet:
                await self._start_workers()
                await self._use_everything()
                await self._deploy()
                if cluster is not None:
                    await self._kill_leader(cluster)
                self._count_repeated_tasks()
                if not self._options.only_deployment:
                    await self._kill_worker()
                    await self._measure_burst()
                    await self._measure_rest()
                    await self._stop_and_restart()
                warnings = [line for line in self._fleet.log() if line["level"] != "INFO"]
        self._note("warnings in all logs", str(len(warnings)))
        self._note("failed starts", str(len(self.failed_starts)))
        for problem in (*warnings[:10], *self.failed_starts[:3]):
            print(repr(problem), file=sys.stderr)

    def _note(self, row: str, figure: str) -> None:
        self.figures[row] = figure
        print(f"{self._size.name}: {row}: {figure}", file=sys.stderr, flush=True)

    @contextlib.contextmanager
    def _timed(self, row: str) -> Iterator[None]:
        used, began = self._fleet.processor_seconds(), time.monotonic()
        yield
        self._note(row, f"{self._fleet.processor_seconds() - used:.2f} s ({time.monotonic() - began:.1f} s)")

    def _measure_import(self) -> None:
        used = seconds_of_ended_children()
        subprocess.run([sys.executable, "-c", "import shop"], cwd=self._folder, check=True)
        self._note("import, with Python and the libraries", f"{seconds_of_ended_children() - used:.2f} s")

    async def _create_tables(self) -> None:
        import asyncpg

        if self._size.workflows:
            async with asyncpg.create_pool(self._database.url, min_size=1) as pool:
                await self._shop.database.create_tables(pool)

    async def _start_workers(self) -> None:
        fleet = self._fleet
        with self._timed("the first worker starts"):
            fleet.start("1")
            await fleet.settle()
        self._note("lines in its log", str(len(fleet.log())))
        with self._timed("a second worker joins"):
            fleet.start("1")
            await fleet.settle()
        with self._timed(f"the app grows to {self._options.workers} workers"):
            for _ in range(self._options.workers - 2):
                fleet.start("1")
            await fleet.settle()

    async def _use_everything(self) -> None:
        """Run each task and workflow once, and set some schedules."""
        shop, order = self._shop, self._shop.Order0(id=7, customer="anna")
        await self._check_results([asyncio.create_task(self._start_task()) for _ in range(self._size.tasks)])
        for number in range(self._size.workflows):
            run = getattr(shop, f"Flow{number}").at("first")
            await run.start(order)
            await _check_result(run, order.id)
        for number in range(SCHEDULES if self._size.workflows else 0):
            await shop.schedules.set(f"digest/{number}", q.Cron("0 7 * * *"), shop.task_0, order)

    async def _start_task(self) -> tuple[Any, int]:
        """Start the next task in turn. Returns its handle and the result that it should have."""
        id = next(self._order_ids)
        number = id % self._size.tasks
        order = getattr(self._shop, f"Order{number // TASKS_PER_MODEL}")(id=id, customer="anna")
        return await getattr(self._shop, f"task_{number}").start(order), id

    async def _check_results(self, starts: list[asyncio.Task[tuple[Any, int]]]) -> None:
        for outcome in await asyncio.gather(*starts, return_exceptions=True):
            if isinstance(outcome, BaseException):
                self.failed_starts.append(outcome)
            else:
                await _check_result(*outcome)

    @contextlib.asynccontextmanager
    async def _steady_starts(self) -> AsyncIterator[None]:
        starts = []

        async def keep_starting() -> None:
            while True:
                starts.append(asyncio.create_task(self._start_task()))
                await asyncio.sleep(1 / STARTS_PER_SECOND)

        starter = asyncio.create_task(keep_starting())
        try:
            yield
        finally:
            starter.cancel()
        await self._check_results(starts)

    async def _deploy(self) -> None:
        fleet = self._fleet
        async with self._steady_starts():
            with self._timed(f"a rolling deployment replaces {REPLACED_WORKERS}"):
                for _ in range(REPLACED_WORKERS):
                    fleet.start("2")
                    await fleet.settle()
                    await fleet.stop(1)
                await fleet.settle()

    async def _kill_leader(self, cluster: Any) -> None:
        async with self._steady_starts():
            await asyncio.sleep(1)
            leader = await asyncio.to_thread(cluster.leader)
            leader.kill()
            with self._timed(f"the service's leader is killed, and {AFTERMATH_SECONDS} s pass"):
                await asyncio.sleep(AFTERMATH_SECONDS)
                await self._fleet.settle()

    def _count_repeated_tasks(self) -> None:
        attempts = (self._folder / ATTEMPTS).read_text().splitlines()
        self.repeated_tasks = len(attempts) - len(set(attempts))
        self._note("repeated tasks so far", f"{self.repeated_tasks} of {len(set(attempts)):,}")

    async def _kill_worker(self) -> None:
        async with self._steady_starts():
            await asyncio.sleep(1)
            self._fleet.kill_oldest()
            with self._timed("one is killed, and the others take over"):
                await self._fleet.settle()

    async def _measure_burst(self) -> None:
        if count := self._options.burst:
            with self._timed(f"{count:,} starts at once are stored"):
                starts = [asyncio.create_task(self._start_task()) for _ in range(count)]
                await asyncio.wait(starts)
            await self._check_results(starts)

    async def _measure_rest(self) -> None:
        fleet, seconds = self._fleet, self._options.idle_seconds
        await asyncio.sleep(seconds)  # spare connections close, and the checks that follow a deployment end
        used = fleet.processor_seconds()
        await asyncio.sleep(seconds)
        share = (fleet.processor_seconds() - used) / seconds / len(fleet.processes)
        self._note("an idle worker, share of a core", f"{share:.1%}")
        memory = max(resident_bytes(process.pid) for process in fleet.processes.values())
        self._note("memory of the largest worker", f"{memory / 2**20:.0f} MiB")
        row = f"connections to PostgreSQL: {len(fleet.processes)} idle workers, a caller"
        self._note(row, self._database.sql(CONNECTIONS).strip())

    async def _stop_and_restart(self) -> None:
        fleet = self._fleet
        with self._timed("all workers stop"):
            await fleet.stop(len(fleet.processes))
        with self._timed("one starts again"):
            fleet.start("2")
            await fleet.settle()


async def _check_result(run: Any, expected: int) -> None:
    if (result := await run.result(timeout=PATIENCE_SECONDS)) != expected:
        raise RuntimeError(f"{run!r} returned {result!r}, not {expected}")


def _load(path: Path, text: str) -> Any:
    path.write_text(text)
    spec = importlib.util.spec_from_file_location(path.stem, path)
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[path.stem] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@contextlib.contextmanager
def _serve(service: str) -> Iterator[tuple[Path, str, PostgresServer]]:
    """Yield a folder, the URL of a service, and the team's database."""
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        database = stack.enter_context(PostgresServer())
        url = os.environ["SHOP_DATABASE"] = database.url
        if service == "nodes":
            cluster = ServedCluster(stack, folder)
            cluster.connect().close()
            url = cluster.url
        elif service != "postgres":
            server = service if "://" in service else stack.enter_context(running_service(service))
            url = f"{server.rstrip('/')}/size-{time.time_ns()}"
        yield Path(folder), url, database


def _measure_queues_on(service: str, options: argparse.Namespace) -> dict[str, str]:
    if options.traffic:
        with _serve(service) as (_, url, database):
            return asyncio.run(measure_traffic(options.traffic, url, database.url, options.backlog))
    figures: dict[str, str] = {}
    for part in options.queues or PARTS:
        with _serve(service) as (folder, url, _):
            bench = QueueBench(folder, url, options)
            asyncio.run(bench.measure(part))
            figures |= bench.figures
    return figures


def _measure_on(service: str, size: Size, options: argparse.Namespace) -> Life:
    servers = new_cluster(service, options.servers) if options.servers > 1 else contextlib.nullcontext()
    with servers as cluster, _serve(cluster.url if cluster else service) as (folder, url, database):
        life = Life(size, folder, database, options)
        asyncio.run(life.measure(url, cluster))
        return life


def _declarations() -> str:
    rows = []
    for name in ["Quorate", "Celery"] if importlib.util.find_spec("celery") else ["Quorate"]:
        script = timed_declarations(SIZES["usual"].tasks, with_celery=name == "Celery")
        seconds = min(float(subprocess.check_output([sys.executable, "-c", script])) for _ in range(3))
        rows.append([name, f"{seconds * 1000:.2f} ms"])
    return table(["", "one `@app.task`"], rows)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--sizes", nargs="+", type=parse_size, default=list(SIZES.values()), metavar="SIZE",
        help="small, usual, tenfold, or a number of tasks for an app that has nothing else",
    )  # fmt: skip
    parser.add_argument(
        "--on", nargs="+", default=["nodes", "postgres"], metavar="SERVICE",
        help="nodes, postgres, etcd-3.5, zookeeper-3.8, consul-1.8, or the URL of such a server for tests",
    )  # fmt: skip
    parser.add_argument("--servers", type=int, choices=(1, 3, 5), default=1, help="of etcd, ZooKeeper or Consul")
    parser.add_argument("--only-deployment", action="store_true", help="stop before a worker is killed")
    parser.add_argument("--workers", type=int, default=REPLACED_WORKERS)
    parser.add_argument("--burst", type=int, default=10_000, help="how many tasks are started at once")
    parser.add_argument("--allow-failed-starts", action="store_true", help="only count them, and exit with 0")
    parser.add_argument("--idle-seconds", type=float, default=10.0)
    parser.add_argument("--declarations", action="store_true", help="measure only `@app.task`, next to Celery's")
    parser.add_argument("--queues", nargs="*", choices=PARTS, help="measure only queues: these parts, or all")
    parser.add_argument(
        "--traffic", nargs="?", const="state", choices=TRAFFIC_PARTS, help="measure only the bytes of a backlog"
    )
    parser.add_argument("--backlog", type=int, default=30_000, help="how many tasks wait in a queue")
    parser.add_argument("--celery", action="store_true", help="also Celery's waits; needs redis-server and redis")
    options = parser.parse_args()
    if options.backlog < 10:
        parser.error("expected a backlog of at least 10 tasks")
    if options.workers < REPLACED_WORKERS or options.idle_seconds <= 0 or options.burst < 0:
        parser.error(f"expected at least {REPLACED_WORKERS} workers, a positive idle time, and a burst of 0 or more")
    if options.traffic and {"nodes", "postgres"} & set(options.on):
        parser.error("--traffic needs --on with single servers of etcd, ZooKeeper or Consul, such as --on etcd-3.5")
    if options.servers > 1 and any(name in ("nodes", "postgres") or "://" in name for name in options.on):
        parser.error("--servers needs --on with names of etcd, ZooKeeper or Consul, such as --on etcd-3.5")
    servers = [name for name in options.on if name not in ("nodes", "postgres") and "://" not in name]
    if servers or options.celery:
        if any("://" in name for name in options.on):
            parser.error("the private network of other servers cannot reach a URL in --on: measure it separately")
        isolate_services(servers)
    print(machine())
    if options.declarations:
        print(f"\n{_declarations()}")
        return 0
    if options.queues is not None or options.traffic:
        columns = [_measure_queues_on(service, options) for service in options.on]
        head = ["queues", *(f"on {service.partition(':')[0]}" for service in options.on)]
        print(f"\n{table(head, [[row, *(column[row] for column in columns)] for row in columns[0]])}")
        return 0
    has_failed = False
    for service in options.on:
        lives = [_measure_on(service, size, options) for size in options.sizes]
        head = [f"on {service.partition(':')[0]}: processor time (elapsed)", *(size.name for size in options.sizes)]
        rows = [[row, *(life.figures[row] for life in lives)] for row in lives[0].figures]
        print(f"\n{table(head, rows)}", flush=True)
        has_failed |= any(life.failed_starts or life.repeated_tasks for life in lives)
    return int(has_failed and not options.allow_failed_starts)
