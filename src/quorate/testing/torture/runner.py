"""One run: start a cluster, let clients use it, cause the faults, heal, read everything back, and compare the nodes.

The thread that calls :func:`run` starts every process and causes the faults. Each client and each watcher has a thread
of its own. All of them end with the run, also after Ctrl-C. The result is a record, which
:mod:`quorate.testing.torture.checks` judges.
"""

from __future__ import annotations

import contextlib
import heapq
import importlib.util
import itertools
import shutil
import tempfile
import threading
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

from quorate.errors import ConfigError, QuorateError
from quorate.testing.postgres import PostgresPair, PostgresServer
from quorate.testing.torture import host
from quorate.testing.torture.alarms import Alarms
from quorate.testing.torture.cluster import Cluster, ClusterNode
from quorate.testing.torture.convergence import stored_digests
from quorate.testing.torture.faults import FaultInjector
from quorate.testing.torture.load import TIMEOUTS, Load, Report, start_thread
from quorate.testing.torture.proxy import Network
from quorate.testing.torture.record import Record
from quorate.testing.torture.schedule import PlannedFault, draw_schedule, parse_faults
from quorate.testing.torture.workers import Workers
from quorate.testing.torture.workloads import NEED_WORKERS, WORKLOADS, Settings, User, Workload
from quorate.version import __version__

__all__ = ["Options", "Run", "begin_run", "run"]

WATCH_SECONDS: Final = 0.1
"""How often each node is asked for its role."""
LOAD_AFTER_SECONDS: Final = 1.5
"""How long the users continue after the cluster has recovered."""
DATABASES: Final[dict[str, Callable[[], Any]]] = {"postgres": PostgresServer, "postgres-standby": PostgresPair}


@dataclass(frozen=True)
class Options:
    """What to run.

    ``seconds`` is the duration of the load. ``faults`` is a list for
    :func:`~quorate.testing.torture.schedule.parse_faults`. An empty ``workloads`` means all of them. ``store`` is where
    components keep their state: "cluster", "postgres" for a temporary PostgreSQL server, or "postgres-standby" for one
    with a synchronous standby. For "postgres-alone" see :mod:`quorate.testing.torture.alone`.
    """

    seed: int
    seconds: float = 60.0
    nodes: int = 3
    faults: str = "all"
    workloads: tuple[str, ...] = ()
    stale_reads: bool = False
    history: Path | None = None
    store: str = "cluster"
    replacements: int | None = None
    """For :mod:`quorate.testing.torture.theseus`: the length of the run, in place of ``seconds``."""


def run(options: Options, report: Report = lambda event, fields: None) -> list[dict[str, Any]]:
    """Run a cluster and return the events of the record. ``report(event, fields)`` is called with the progress.

    Raises NoQuorum or NodeFailed if the cluster does not start.
    """
    with contextlib.ExitStack() as stack:
        record, directory, kinds, names = begin_run(stack, options, parse_faults(options.faults))
        network_log = stack.enter_context((directory / "network.log").open("wb"))
        network = stack.enter_context(Network(options.seed, network_log))
        environment = host.fake_clock_environment() if "clock" in kinds else {}
        cluster = stack.enter_context(Cluster(options.nodes, directory, network, environment=environment))
        if "full_disk" in kinds:
            node = next(iter(cluster.nodes.values()))
            node.has_small_disk = host.mount_small_disk(node.home, options.seconds / 60)
            if node.has_small_disk:
                stack.callback(host.unmount, node.home)
                host.set_clock(node.home, 0)  # while there is room for its file
            else:
                record.add(
                    "instead",
                    kind="full_disk",
                    reason="file systems cannot be mounted here; using the log's own fault injection",
                )
        cluster.start()
        Run(options, record, cluster, kinds, report).run(stack, names)
        return record.events


def begin_run(
    stack: contextlib.ExitStack, options: Options, kinds: tuple[str, ...]
) -> tuple[Record, Path, tuple[str, ...], list[str]]:
    """Return a new record, a temporary directory, and the kinds of faults and the workloads that can run here."""
    missing = host.missing_tools([*kinds, "worker"])
    names = [name for name in WORKLOADS if not options.workloads or name in options.workloads]
    if "worker" in missing and not options.workloads:
        names = [name for name in names if name not in NEED_WORKERS]
    has_workers = not NEED_WORKERS.isdisjoint(names)
    if has_workers and "worker" in missing:
        raise ConfigError(f"these workloads cannot run: {missing['worker']}")
    if options.store in DATABASES and importlib.util.find_spec("asyncpg") is None:
        raise ConfigError("the store postgres needs asyncpg: pip install asyncpg")
    has_victim = {"worker": has_workers, "database": has_workers and options.store == "postgres"}
    has_victim["promotion"] = has_workers and options.store == "postgres-standby"
    kinds = tuple(kind for kind in kinds if kind not in missing and has_victim.get(kind, True))
    head = {
        "version": __version__, **asdict(options), "history": None, "workloads": names, "kinds": kinds,
        "missing": missing,
    }  # fmt: skip
    record = stack.enter_context(Record(options.history, head))
    directory = Path(tempfile.mkdtemp(prefix="quorate-torture-"))
    stack.callback(shutil.rmtree, directory, ignore_errors=True)
    return record, directory, kinds, names


class Run(Load):
    """The phases of a run, and its threads."""

    def __init__(
        self, options: Options, record: Record, cluster: Cluster, kinds: tuple[str, ...], report: Report
    ) -> None:
        super().__init__(record, report)
        self.options = options
        self.cluster = cluster
        self.schedule = draw_schedule(options.seed, options.seconds, kinds, options.nodes)
        self.alarms = Alarms(record)
        self.run_ends = threading.Event()
        self.watchers: dict[str, threading.Thread] = {}
        """By the name of the node."""

    def run(self, stack: contextlib.ExitStack, names: list[str]) -> None:
        """Go through all phases with these workloads. The stack ends what is still open after an error."""
        from quorate.api.connect import connect

        operator = stack.enter_context(connect(self.cluster.url))
        clients = stack.enter_context(contextlib.ExitStack())
        workers = None
        if NEED_WORKERS.intersection(names):
            database = clients.enter_context(DATABASES[store]()) if (store := self.options.store) in DATABASES else None
            workers = clients.enter_context(Workers(self.cluster.url, self.cluster.directory, database))
        settings = Settings(
            self.options.seed, self.options.stale_reads, self.cluster.url, str(workers.ledger) if workers else ""
        )
        stack.callback(self.stop)
        self.watch_nodes()
        users = {name: self.make_users(WORKLOADS[name], settings, clients) for name in names}
        workloads = {name: WORKLOADS[name](settings) for name in names}
        injector = FaultInjector(self.cluster, operator, self.record, workers, self.alarms)
        stack.callback(injector.close)

        self.begin_phase("load")
        for name, workload in workloads.items():
            for user in users[name]:
                self.start_user(workload, user)
        self.cause_faults(injector)
        self.begin_phase("healing")
        has_recovered = self.heal(injector)
        if has_recovered:
            self.sleep(LOAD_AFTER_SECONDS)
        self.load_ends.set()
        self.join_users()
        self.begin_phase("reading back the data")
        for name, workload in workloads.items():
            self.finish(workload, users[name][0])
        for user in itertools.chain(*users.values()):
            if user.client._core.backend.rollbacks:
                self.record.add_error(user.name, "its client reported that the cluster went back in time")
        # Close the clients while the cluster still runs, so that it ends their sessions.
        operator.close()
        clients.close()
        if has_recovered:
            injector.check_nodes()
            self.compare_nodes()
        self.begin_phase("done")

    # Faults

    def cause_faults(self, injector: FaultInjector) -> None:
        """Carry out the schedule. A fault that takes longer than planned delays the ones after it."""
        start = self.record.now
        todo: list[tuple[float, int, bool, PlannedFault]] = [
            (planned.at, planned.number, False, planned) for planned in self.schedule
        ]
        heapq.heapify(todo)
        delay = 0.0
        while todo and todo[0][0] + delay <= self.options.seconds:
            at, number, is_end, planned = heapq.heappop(todo)
            due = start + at + delay
            self.sleep(due - self.record.now)
            self.watch_nodes()
            self.report("healed" if is_end else "fault", {"kind": planned.kind})
            if is_end:
                injector.end(planned)
            else:
                injector.begin(planned)
                heapq.heappush(todo, (at + planned.seconds, number, True, planned))
            delay += max(self.record.now - due, 0.0)
        self.sleep(start + self.options.seconds - self.record.now)

    def end_faults(self, injector: FaultInjector) -> None:
        """Raises NoQuorum if the cluster does not recover."""
        injector.heal()

    def heal(self, injector: FaultInjector) -> bool:
        """End all faults. Return whether the cluster has recovered."""
        try:
            self.end_faults(injector)
        except QuorateError as error:
            states = {node.name: self.describe(node) for node in self.cluster.nodes.values()}
            self.record.add_error("healing", error, log=states)
            return False
        self.record.add("whole")
        return True

    def describe(self, node: ClusterNode) -> Any:
        """Return the status of a node, or the end of its output if it does not answer."""
        try:
            return self.cluster.status(node)
        except QuorateError as error:
            return f"{error}: {node.log_tail()[-500:]}"

    # Users

    def make_users(self, workload: type[Workload], settings: Settings, clients: contextlib.ExitStack) -> list[User]:
        """Return the users of a workload, each with a client of its own."""
        from quorate.api.connect import connect

        users = []
        for number in range(workload.users):
            client = clients.enter_context(connect(self.cluster.url, timeout=TIMEOUTS[number % len(TIMEOUTS)]))
            pinned = None
            if settings.stale_reads:
                node = list(self.cluster.nodes.values())[number % len(self.cluster.nodes)]
                pinned = clients.enter_context(connect(f"quorate://{node.proxy_address}?follow=no", timeout=3.0))
            users.append(User(f"{workload.name} {number + 1}", client, self.record, settings.seed, pinned))
        return users

    # Watchers

    def watch_nodes(self) -> None:
        """Start a watcher for each member that has none."""
        for name, node in list(self.cluster.nodes.items()):
            if name not in self.watchers:
                self.watchers[name] = start_thread(f"watch {name}", self.watch, node)

    def watch(self, node: ClusterNode) -> None:
        """Record a node's alarms, and each change of its role or term. Asks it directly, not through the proxy."""
        from quorate.api.connect import connect

        last: tuple[str, int | None] | None = None
        with connect(f"quorate://{node.own_address}?follow=no&near=no", timeout=0.5) as client:
            while not self.run_ends.is_set():
                try:
                    status = self.alarms.observe(node, client.status)
                    current = (status["role"], status["term"])
                except QuorateError:
                    current = ("silent", None)
                if is_gone := node.name not in self.cluster.nodes:  # another node may have its address by now
                    current = ("silent", None)
                if current != last:
                    last = current
                    self.record.add("office", node=node.name, role=current[0], term=current[1])
                if is_gone:
                    return
                self.run_ends.wait(WATCH_SECONDS)

    # The end

    def compare_nodes(self) -> None:
        """Record a checksum of each member's data: first as the node shows it, then as it is on its disk."""
        digests: dict[str, Any] = {}
        for _ in range(100):
            digests = {}
            for node in self.cluster.nodes.values():
                try:
                    digests[node.name] = node.child.ask({"command": "digest", "timeout": 10.0}, 60.0)
                except QuorateError as error:
                    digests[node.name] = {"error": str(error)}
            # The sessions of the clients still end, and each end is a new revision. Compare equal revisions.
            if len({digest.get("revision", name) for name, digest in digests.items()}) == 1:
                break
            time.sleep(0.1)
        self.record.add("digests", of="memory", digests=digests)
        self.run_ends.set()
        self.cluster.stop()
        try:
            stored = stored_digests({node.name: node.data for node in self.cluster.nodes.values()})
        except (QuorateError, OSError) as error:
            self.record.add_error("the final data", error)
        else:
            self.record.add("digests", of="disk", digests=stored)

    def stop(self) -> None:
        """End all threads, also after an error or Ctrl-C."""
        self.load_ends.set()
        self.run_ends.set()
        for thread in (*self.user_threads, *self.watchers.values()):
            thread.join(10.0)
