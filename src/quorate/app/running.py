"""A running app: its connection to the cluster, its worker if it has one, and its outgoing calls."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, closing
from typing import Any, Final, final

from quorate import aio
from quorate._process.inherited import occupy_standard_descriptors, suppress_sigpipe
from quorate.api import node as threaded
from quorate.api import op
from quorate.api.aio_node import client_of
from quorate.api.connect import Connecting, core_of
from quorate.app.calling.caller import Caller
from quorate.app.common.django_tests import inherited_url
from quorate.app.common.forks import resetting_signals_in_forks
from quorate.app.common.signals import wait_for_stop_signal
from quorate.app.core._core import THREADS, Deadlines
from quorate.app.database.offline import measure_outbox_at
from quorate.app.database.relay import Databases
from quorate.app.health import checks
from quorate.app.health.monitor import HealthMonitor
from quorate.app.indexes.client import IndexClient
from quorate.app.indexes.writer import IndexWriter
from quorate.app.jobs.scheduler import JobScheduler
from quorate.app.limits.client import LimitClients
from quorate.app.model.clock import Clock
from quorate.app.model.component import Component
from quorate.app.model.context import Runtime
from quorate.app.model.definition import Definition
from quorate.app.model.resources import Resources
from quorate.app.model.threads import ThreadPool
from quorate.app.model.topics import encode_broadcast
from quorate.app.placement.certificates import Certificates, uses_secret
from quorate.app.placement.copies import ClusterStamps
from quorate.app.placement.membership import Membership
from quorate.app.placement.table import SECRET
from quorate.app.placement.tunnels import new_tunnel
from quorate.app.placement.watcher import TableWatcher
from quorate.app.placement.writers import Writers
from quorate.app.runtime.host import Host
from quorate.app.state.store import StateStore
from quorate.app.tasks.counting.offline import MeasureOutboxAt
from quorate.app.tasks.engine import TaskEngine
from quorate.app.tasks.intake.mover import StagingMover
from quorate.app.tasks.parents import ParentMail
from quorate.app.transport.peers import Peers
from quorate.app.transport.tokens import Prover
from quorate.app.worker.components import WorkerComponents
from quorate.app.worker.databases import DatabaseChecks
from quorate.app.worker.features import open_databases, open_jobs, open_limits, open_movers
from quorate.app.worker.grants import advising_whole_prefix
from quorate.app.worker.joining import describe_worker, join, new_membership
from quorate.app.worker.listener import new_listener
from quorate.app.worker.monitoring import (
    new_monitor,
    open_request_handler,
    publish_problems,
    start_checks,
    watch_history,
)
from quorate.app.worker.runs import WorkerRuns, open_child_processes
from quorate.app.worker.setup import Blueprint, Target, WorkerOptions, WorkerSetup
from quorate.app.worker.storage import convert_old_data, open_storage
from quorate.app.workflows.attempts.engine import Engine
from quorate.app.workflows.operations.deployment import DeploymentCheck
from quorate.client.reporting.exits import hides_locals
from quorate.errors import ConfigError
from quorate.recipes.context import TaskRunner

__all__ = ["Running", "Target", "WorkerOptions", "rigs"]

rigs: Final[list[tuple[Blueprint, aio.Client, str | StateStore]]] = []
"""The app, client and store of each running test rig. They take the place of QUORATE_URL and QUORATE_APP_STORE."""


@final
class Running:
    """The result of ``app.run()`` and ``app.connect()``. Enter it with ``async with``."""

    def __init__(self, app: Blueprint, target: Target, options: WorkerOptions | None) -> None:
        self.app: Final = app
        self.process: Final = os.getpid()
        # A test may replace clock, lifespans and used before it enters this object.
        self.clock = Clock()
        self.lifespans = app.lifespans
        self.used: dict[Any, None] | None = None
        """In a test, collects the component instances that were created or invoked. Otherwise None."""
        self.on_engine: Callable[[Running], None] | None = None
        """Lets a test set up the engine of workflows before the worker gets its first run."""
        self.reconnect: Callable[[], Running] | None = None
        """Returns a new ``Running`` for a forked child process, which cannot use this one."""
        self.inherited_client: aio.Client | None = None
        """In a forked child, the client of the ``Running`` that this one replaces. It knows the present members."""
        self._is_entered = False
        self._target = target
        self.inherited_url: Final = inherited_url(target)
        self._options = options
        self.resources: Final = Resources()
        self.resources.add(() if options is None else options.provide)
        self._stack = AsyncExitStack()
        self._measure_outbox_at: MeasureOutboxAt = measure_outbox_at
        self.host: Host | None = None
        self.monitor: HealthMonitor | None = None
        self.indexes: IndexWriter | None = None
        self.membership: Membership | None = None
        self.limit_clients: LimitClients | None = None
        """The clients through which this worker asks limits for permits; None if this process is not a worker."""
        self.databases: Databases | None = None
        """The pools and relays of this worker; None if the app has no database."""
        self.engine: Engine | None = None
        """Serves the runs of this worker; None if the app has no workflow."""
        self.tasks: TaskEngine | None = None
        """Executes the tasks of this worker; None if the app has no task."""
        self.mail: ParentMail | None = None
        """Sends the outcomes of tasks to their parents; None if the app has no task."""
        self.mover: StagingMover | None = None
        """Moves enqueued tasks from the cluster to their table; None if they have no table."""
        self.deployment: DeploymentCheck | None = None
        """Checks the waiting runs against this code; None if the app has no workflow or no version."""
        self.scheduler: JobScheduler | None = None
        """Wakes the jobs of this worker; None if the app has none."""

    # Start and stop

    @hides_locals
    async def __aenter__(self) -> Running:
        async with AsyncExitStack() as stack:
            occupy_standard_descriptors()
            stack.enter_context(suppress_sigpipe())
            loop = asyncio.get_running_loop()
            shares = len(self.app.definitions) + 1  # one extra share for subscriptions
            count = None if self._options is None else self._options.threads
            places = THREADS * shares + sum(queue.concurrency or 0 for queue in self.app.queues.values())
            threads = ThreadPool(f"{self.app.name}-handler", count or places, max(count or 0, THREADS))
            stack.callback(threads.close)
            self.deadlines = Deadlines(loop)
            client = await self._connect(stack)
            prefix = f".quorate/app/{self.app.name}/"
            await stack.enter_async_context(advising_whole_prefix(client, prefix))
            self.client = client.namespace(prefix)
            secret = await self._read_secret()
            self.watcher = TableWatcher(self.client)
            await self.watcher.start()
            stack.push_async_callback(self.watcher.stop)
            certificates, encryption = Certificates(self.client, self.watcher), None
            if uses_secret(client) if self.app.encrypt is None else self.app.encrypt:
                encryption = await certificates.load()
            name, stamps = f"{socket.gethostname()} {os.getpid()}", ClusterStamps(self.client, self.watcher.table)
            if (tunnel := new_tunnel(client)) is not None:
                stack.push_async_callback(tunnel.close)
            writers = Writers(self.client, self.watcher.table)
            prover = Prover(writers, is_eager=True, is_worker=self._options is not None)
            peers = Peers(self.app.name, name, secret, self.deadlines, encryption, stamps, tunnel, prover)
            peers.encryption_of = certificates.encryption_of
            stack.push_async_callback(peers.close)
            stack.push_async_callback(peers.drain)
            self.caller = Caller(self.watcher, peers, self.app.extensions)
            self._index_client = IndexClient(self.caller, self.watcher, lambda: self.name)
            self.runtime = Runtime(
                self.app.extensions, loop, threads, self.clock, self.caller.reference, self._index_client.search
            )
            stack.callback(
                self.caller.end,
                f"the app {self.app.name} is no longer running in this process: call at() again inside `async with "
                "app.run(...)` or `async with app.connect(...)`",
            )
            # Hooks may use the app while the worker starts and stops. Otherwise, App.running prefers the last entry.
            self.app._running.insert(0, self)
            stack.callback(self.app._running.remove, self)
            if self._options is not None:
                stack.enter_context(resetting_signals_in_forks())
                for lifespan in self.lifespans:
                    await lifespan.enter(self.resources, stack)
                setup = WorkerSetup(
                    self.app, self._options, self._target, self.client, self.watcher, peers, self.caller, self.runtime,
                    self.resources, stack, lambda: self.name,
                )  # fmt: skip
                await self._serve(setup, secret, certificates)
            self.app._running.append(self)
            stack.callback(self._step_back)
            self.app._running.remove(self)
            self._stack = stack.pop_all()
            self._is_entered = True
        return self

    def _step_back(self) -> None:
        self._is_entered = False
        self.app._running.remove(self)
        self.app._running.insert(0, self)

    async def _connect(self, stack: AsyncExitStack) -> aio.Client:
        if isinstance(self._target, aio.Client):
            return self._target
        if isinstance(self._target, (aio.Node, threaded.Node)):
            return await stack.enter_async_context(client_of(self._target))
        for app, client, store in reversed(rigs):
            if app is self.app and self._target is None:
                if self._options is not None:
                    self._options = self._options._replace(store=store, listen="127.0.0.1:0", advertise=None)
                # Share the rig's connection through a new client, because the rig may run in another event loop.
                return aio.Client(client._core, stack.enter_context(closing(TaskRunner())))
        if self._target is None or isinstance(self._target, str):
            url, inherited = self._target, None if self.inherited_client is None else self.inherited_client._core
            return await stack.enter_async_context(Connecting(lambda: core_of(url, None, inherited=inherited)))
        raise ConfigError(  # show only the type, because the value may contain a password
            f"invalid target of type {type(self._target).__name__}: expected a URL as text, a quorate.Node or a "
            "quorate.aio.Client"
        )

    async def _read_secret(self) -> bytes:
        """Return the app's secret from the cluster, creating it if necessary. Workers authenticate with it."""
        row = await self.client.get(SECRET)
        if row is None:
            await self.client.transaction().when(op.missing(SECRET)).then(op.put(SECRET, os.urandom(32))).commit()
            row = await self.client.get(SECRET)
            assert row is not None, "it was just written"
        return row.value

    async def _serve(self, setup: WorkerSetup, secret: bytes, certificates: Certificates) -> None:
        """Start the subsystems of a worker. They stop in the reverse order, so read upward for the shutdown."""
        # 1. The store, and all that executes the app's code.
        binding = await open_storage(setup)
        self.store = binding.store
        processes = open_child_processes(setup)
        self._components = components = WorkerComponents(setup, binding, self.deadlines, self.used)
        self.host, self.dispatcher, self.expiry = components.host, components.dispatcher, components.expiry
        self.scheduler = open_jobs(setup, components)
        self.databases = open_databases(setup, components)
        self.limit_clients = open_limits(setup, components)
        listener = await new_listener(setup, components, binding, certificates)
        runs = WorkerRuns(setup, components, processes)
        await runs.open(binding, listener, self.limit_clients, self.databases)
        self.engine, self.tasks, self.mail = runs.engine, runs.tasks, runs.mail
        if self.tasks is not None:
            self.mover = open_movers(setup, components, self.tasks.editor, self.databases)
        if self.engine is not None and self.on_engine is not None:
            self.on_engine(self)
        components.check()
        database_checks = DatabaseChecks(setup, components, self.databases, is_test=self.used is not None)
        await database_checks.run()

        # 2. Connections from other processes. They stay open until the worker has left the app.
        self.monitor = new_monitor(setup, self.host, self.limit_clients, self.databases)
        self.indexes = components.open_indexes(binding, self._index_client)
        runs.report_to(self.monitor)
        handler = await open_request_handler(
            setup, components, binding, runs, self.monitor, self.indexes, self.limit_clients, self.databases
        )
        self.server = await listener.listen(handler, secret)
        self.topics, self.deployment = listener.topics, runs.deployment

        # 3. Membership. Its stop hands the slots over and waits for attempts, for which it needs all of the above.
        await convert_old_data(setup, binding)
        worker = describe_worker(setup, listener, runs, self.scheduler)
        self.membership = await new_membership(
            setup, worker, binding, components, listener, runs, self.indexes, database_checks
        )
        await join(setup, self.membership, listener, runs)
        components.start(self.membership, self.limit_clients)
        publish_problems(components, self.membership)
        runs.watch_detached_attempts()
        setup.stack.push_async_callback(self.membership.stop, setup.options.stop_seconds)

        # 4. New work and housekeeping, which a stopping worker gives up first.
        runs.start()
        if self.mover is not None:
            self.mover.follow_table()  # the table may have shown this worker before it knew its own name
        listener.start_background_work()
        start_checks(setup, components, self.monitor, self.membership)
        watch_history(setup, components, runs, self.monitor)
        await runs.store_offers(worker)
        components.start_expiry()

    async def __aexit__(self, *exception: object) -> None:
        if self.process == os.getpid():  # a fork must not stop the worker of its parent
            await self._stack.aclose()

    @property
    def name(self) -> str:
        """The name of this worker; empty if this process is not a worker."""
        return "" if self.membership is None else self.membership.worker.name

    @property
    def is_ready(self) -> bool:
        """Whether the app has started here and is not stopping, and the session of its worker is alive."""
        return self._is_entered and (self.host is None or self.host.is_alive())

    # Resources

    def provide(self, definition: Definition, component: Component[Any]) -> None:
        """Assign the provided objects to a new ``component``, as the annotations of its ``definition`` ask."""
        self._components.provide(definition, component)

    # For the program

    @hides_locals
    async def broadcast(self, topic: str, value: object) -> int:
        """Send ``value`` to every worker that subscribes to ``topic``, and return how many received it.

        Raises Overloaded if a subscriber's queue is full: publish more slowly.
        """
        data = encode_broadcast(self.app.extensions, self.app.subscriptions, topic, value)
        return await self.caller.broadcast(topic, data)

    async def health(self) -> dict[str, str]:
        """Return the problems of the components that are active here, by component; empty if there are none.

        Only components that define :meth:`Component.health` are asked.
        """
        return {} if self.host is None else await self.caller.home.run(checks.KeyChecks(self.host).ask_all())

    async def wait_for_signal(self) -> signal.Signals:
        """Wait for SIGTERM or SIGINT. Leaving the block of ``app.run()`` afterwards hands all slots over."""
        return await wait_for_stop_signal()


def check_labels(labels: Sequence[str]) -> tuple[str, ...]:
    """Return labels as a tuple. Raises ConfigError for a single string, which would count as a list of letters."""
    if isinstance(labels, str):
        raise ConfigError(f"invalid labels {labels!r}: expected a list, such as [{labels!r}]")
    return tuple(labels)
