"""A running app: its connection to the cluster, its worker if it has one, and its outgoing calls."""

from __future__ import annotations

import asyncio
import functools
import math
import os
import signal
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack, closing
from types import FunctionType
from typing import Any, Final, NamedTuple, Protocol, cast, final

import msgspec

from quorate import aio
from quorate._inherited import occupy_standard_descriptors, suppress_sigpipe
from quorate.api import node as threaded
from quorate.api import op
from quorate.api.aio_node import client_of
from quorate.app.admin.handler import RequestHandler
from quorate.app.calling.caller import Caller
from quorate.app.cleanup.expiry import ExpiryScan
from quorate.app.cleanup.sweeps import Sweeps
from quorate.app.core._core import THREADS, Deadlines
from quorate.app.core.django_tests import inherited_url
from quorate.app.core.forks import resetting_signals_in_forks
from quorate.app.core.records.processes import WorkerProcess, process_id
from quorate.app.core.records.routes import NO_ADDRESS
from quorate.app.core.records.wire import End, HandOver, SendAnswer
from quorate.app.core.signals import wait_for_stop_signal
from quorate.app.database.database import Database
from quorate.app.database.offline import measure_outbox_at
from quorate.app.database.relay import Databases
from quorate.app.database.sources import SourceReader
from quorate.app.delivery.dispatcher import Dispatcher
from quorate.app.delivery.inbox import Inbox
from quorate.app.delivery.orphans import OrphanFinder
from quorate.app.delivery.outbox import Outbox
from quorate.app.delivery.poison import PoisonDetector
from quorate.app.delivery.reminders import Reminders
from quorate.app.delivery.row_starts import RowSources
from quorate.app.health import checks, crowding, growth
from quorate.app.health.clocks import ClockComparison
from quorate.app.health.metrics import MetricsFile
from quorate.app.health.monitor import HealthMonitor
from quorate.app.history.early import EarlyErasure
from quorate.app.history.figures import add_history_sizes, add_history_starts, count_erasable_runs
from quorate.app.indexes.client import IndexClient
from quorate.app.indexes.writer import IndexWriter
from quorate.app.jobs.job import Job
from quorate.app.jobs.scheduler import JobScheduler
from quorate.app.limits.client import LimitClients
from quorate.app.limits.limit import Limit, open_clients, retired_limits
from quorate.app.limits.records import PREFIX, Bounds
from quorate.app.model.clock import Clock
from quorate.app.model.component import Component
from quorate.app.model.context import Runtime
from quorate.app.model.definition import Declarer, Definition
from quorate.app.model.extensions import Extensions
from quorate.app.model.members import members_of
from quorate.app.model.outages import OutageSources
from quorate.app.model.resources import Lifespan, Provided, Resources
from quorate.app.model.threads import ThreadPool
from quorate.app.model.topics import Subscription, encode_broadcast
from quorate.app.placement.absences import Absences
from quorate.app.placement.certificates import load_encryption, uses_secret
from quorate.app.placement.copies import ClusterStamps, ListedWorker, check_store_workers, keep_listed_in_store
from quorate.app.placement.failover_pause import FailoverPause
from quorate.app.placement.finalizer import Finalizer
from quorate.app.placement.formats import FormatGuard
from quorate.app.placement.membership import Membership
from quorate.app.placement.own_process import OwnProcess
from quorate.app.placement.signals import DeclaredSignals
from quorate.app.placement.table import (
    HOSTING_FORMAT,
    NEWEST_FORMAT,
    QUEUES_FORMAT,
    RUNS_FORMAT,
    SECRET,
    TASKS_FORMAT,
    Table,
    Worker,
    declarations_for_catalog,
)
from quorate.app.placement.tunnels import is_sweeper, new_tunnel, new_tunnel_service
from quorate.app.placement.watcher import TableWatcher
from quorate.app.runtime.endpoint import Endpoint, Recipients, RemoteEndpoint
from quorate.app.runtime.environment import Environment
from quorate.app.runtime.host import Host
from quorate.app.runtime.late import LateComponents
from quorate.app.runtime.tasks import Tasks
from quorate.app.runtime.topics import Topics
from quorate.app.runtime.watchdog import Watchdog
from quorate.app.schedules.client import Schedules
from quorate.app.schedules.held_up import find_held_up
from quorate.app.state.key import Storage
from quorate.app.state.store import Address, IndexStore, StateStore
from quorate.app.stats.problems import PROBLEMS, Problems
from quorate.app.stats.sentry import SentryScopes, uses_sentry
from quorate.app.stores.binding import open_store
from quorate.app.stores.cluster import ClusterStore
from quorate.app.stores.reserve import client_name
from quorate.app.tasks.children.pool import Processes, TaskChildren
from quorate.app.tasks.counting.census import SearchableStore
from quorate.app.tasks.counting.offline import MeasureOutboxAt
from quorate.app.tasks.counting.reporter import WorkerCounts
from quorate.app.tasks.counting.undeclared import add_undeclared_runs
from quorate.app.tasks.dispatch.worker_queues import WorkerQueues
from quorate.app.tasks.intake.enqueuing import store_with_client
from quorate.app.tasks.intake.pending import PendingStarts
from quorate.app.tasks.intake.relay import RELAY, IncomingTasks, find_missing_relay
from quorate.app.tasks.programs import store_workflows_and_tasks
from quorate.app.tasks.queue import TaskQueue
from quorate.app.tasks.slots import follow_stored_slots
from quorate.app.tasks.stand_ins import DefinitionsWithStandIns
from quorate.app.transport.addresses import advertised_address, choose_addresses, wants_port
from quorate.app.transport.life_signs import LifeSigns
from quorate.app.transport.peers import Peer, Peers
from quorate.app.transport.server import Server
from quorate.app.transport.stamps import Stamper
from quorate.app.tunnel.signs import CombinedLifeSigns
from quorate.app.workflows.attempts.awaited import find_awaited_workers
from quorate.app.workflows.attempts.engine import Engine, programs_of
from quorate.app.workflows.attempts.inquiries import Inquiries
from quorate.app.workflows.operations.deadlock import find_deadlocks
from quorate.app.workflows.operations.deployment import DeploymentCheck
from quorate.app.workflows.operations.stuck import count_stuck_runs
from quorate.app.workflows.replay.program import Program
from quorate.client.reporting.exits import hides_locals
from quorate.errors import ConfigError, SessionLost
from quorate.recipes.context import TaskRunner

__all__ = ["Running", "Target", "WorkerOptions", "rigs"]

Target = str | aio.Client | aio.Node | threaded.Node | None

TTL_SECONDS: Final = 5.0
"""A silent worker loses its slots after this long, unless the backend's minimum session lifetime is longer."""

_thread_pools: Final[set[ThreadPool]] = set()
"""The thread pools of all workers in this process. They share the GIL, so one worker's threads delay the others too."""
rigs: Final[list[tuple[Blueprint, aio.Client, str | StateStore]]] = []
"""The app, client and store of each running test rig. They take the place of QUORATE_URL and QUORATE_APP_STORE."""


class Blueprint(Protocol):
    """The attributes of :class:`App` that a running app uses."""

    name: str
    encrypt: bool | None
    extensions: Extensions
    definitions: dict[str, Definition]
    subscriptions: list[Subscription]
    jobs: dict[str, Job]
    limits: dict[str, Limit]
    queues: dict[str, TaskQueue]
    databases: dict[str, Database]
    lifespans: list[Lifespan]
    _declarer: Declarer
    _schedules: Schedules | None
    _running: list[Running]


class WorkerOptions(NamedTuple):
    """The arguments of :meth:`App.run`. Durations are in seconds."""

    worker: Worker
    listen: str | None
    advertise: str | None
    provide: Provided
    ttl: float | None
    stop_seconds: float
    store: str | StateStore | None
    threads: int | None
    processes: int | None
    child_tasks: int | None
    frozen_seconds: float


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
        self.on_engine: Callable[[Engine], None] | None = None
        """Lets a test set up the engine of workflows before the worker gets its first run."""
        self.reconnect: Callable[[], Running] | None = None
        """Returns a new ``Running`` for a forked child process, which cannot use this one."""
        self._is_entered = False
        self._target = target
        self.inherited_url: Final = inherited_url(target)
        self._options = options
        self.resources: Final = Resources()
        self.resources.add(() if options is None else options.provide)
        self._attributes: dict[Definition, dict[str, object]] = {}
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
        self.queues: WorkerQueues | None = None
        """Brings tasks to this worker; None if the app has no task, or its store has no indexes."""
        self.incoming: IncomingTasks | None = None
        """This worker's access to the rows of ``enqueue``; None if the app has no task."""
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
            self.client = client.namespace(f".quorate/app/{self.app.name}/")
            secret = await self._read_secret()
            self.watcher = TableWatcher(self.client)
            await self.watcher.start()
            stack.push_async_callback(self.watcher.stop)
            follow_stored_slots(self.app.definitions, self.watcher, is_worker=self._options is not None)
            encryption = None
            if uses_secret(client) if self.app.encrypt is None else self.app.encrypt:
                encryption = await load_encryption(self.client, self.watcher)
            name, stamps = f"{socket.gethostname()} {os.getpid()}", ClusterStamps(self.client, self.watcher.table)
            if (tunnel := new_tunnel(client)) is not None:
                stack.push_async_callback(tunnel.close)
            peers = Peers(self.app.name, name, secret, self.deadlines, encryption, stamps, tunnel)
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
                await self._serve(self._options, secret, peers, stack)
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
            return await stack.enter_async_context(aio.connect(self._target))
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

    async def _serve(self, options: WorkerOptions, secret: bytes, peers: Peers, stack: AsyncExitStack) -> None:
        def find_undeclared() -> dict[str, Definition]:
            """Return those of Quorate's own components that the app needs, although this program declares none."""
            relay = find_missing_relay(self.app._declarer, definitions, table) if has_tasks else {}
            return retired_limits(self.app._declarer, definitions, table.declarations) | relay

        definitions, table = dict(self.app.definitions), self.watcher.table
        has_tasks = any(program.task for program in programs_of(definitions))
        definitions |= find_undeclared()
        declarations = {definition.name: definition.declaration for definition in definitions.values()}
        has_run, combined = (
            bool(table.declarations),
            declarations_for_catalog(declarations | table.declarations, table.format),
        )
        binding = await stack.enter_async_context(
            open_store(
                self.client,
                self.app.name,
                options.store,
                has_run=has_run,
                declarations=combined,
                check_workers=check_store_workers,
            )
        )
        self.store = binding.store
        guard = FormatGuard(self.app.name, self.client, self.watcher)
        finalizer, is_external = Finalizer(guard, self.watcher, binding), not isinstance(self.store, ClusterStore)
        if is_external:
            await guard.require("store=")
        process_programs = [program for program in programs_of(definitions) if program.queued and program.queued.child]
        if process_programs:
            processes = Processes(
                [program.task_step.child for program in process_programs],
                options.processes,
                options.child_tasks,
                functools.partial(store_with_client, self.client),
            )
            stack.push_async_callback(processes.close)
        if uses_sentry():
            self.app.extensions.add_observer(SentryScopes())
        tasks, problems = Tasks(), Problems()
        stack.push_async_callback(tasks.close)
        environment = Environment(self.runtime, tasks, self.deadlines, problems, used=self.used)
        expiries = {name: one.expire for name, one in definitions.items() if one.expire is not None}
        storage = Storage(self.store, self.clock, guard, expiries)
        self.dispatcher = dispatcher = Dispatcher(environment, self.watcher, storage.window)
        poison = PoisonDetector(environment, table, lambda: host.is_alive())
        source_reader = SourceReader(self.app._declarer, self.client, table, self.caller, storage)
        sources = RowSources(storage, source_reader.has_rows)
        stack.push_async_callback(sources.close)
        inbox, scheduler = Inbox(table, poison, sources), dispatcher.scheduler
        host: Host = Host(definitions, environment, storage, self.caller, self.provide, scheduler, inbox)
        self.runtime.threads.has_session = host.is_alive
        receivers = DefinitionsWithStandIns(definitions, table) if has_tasks else definitions
        outbox = Outbox(receivers, table, self.caller, problems, DeclaredSignals(self.watcher, self.clock))
        scheduler.register(Reminders(host, poison), outbox, Sweeps())
        self.host, self.expiry = host, ExpiryScan(host, table, self.client)
        if self.app.jobs:
            jobs = {name: job.with_resources(self.resources) for name, job in self.app.jobs.items()}
            self.scheduler = JobScheduler(host, table, definitions["jobs"], jobs)
            stack.callback(self.scheduler.close)
            self.resources.add({JobScheduler: self.scheduler})
        if self.app.databases:
            pools = {name: database._find_pool(self.resources) for name, database in self.app.databases.items()}
            self.databases = Databases(self.app.name, pools, definitions, host, table, outbox)
            stack.push_async_callback(self.databases.close)
            self.resources.add({Databases: self.databases})
        if has_tasks:
            self.incoming = IncomingTasks(self.client, receivers, table, outbox, self.clock)
            self.resources.add({IncomingTasks: self.incoming})
        self.limit_clients = clients = LimitClients(host, self.caller, self.watcher, lambda: self.name)
        stack.enter_context(open_clients(clients, self.app.limits))
        self.resources.add({LimitClients: clients})
        if self.app._schedules:
            self.resources.add({Table: table})
        stamper = Stamper(self._write_stamp, peers.tunnel and peers.tunnel.stamp_id)
        has_port = wants_port(options.listen, options.advertise, has_tunnel=peers.tunnel is not None)
        tunnel_service = peers.tunnel and new_tunnel_service(peers.tunnel, self.client, binding)
        signs = LifeSigns(self._target, peers.encryption, is_forwarded=bool(options.advertise) or not has_port)
        all_signs = signs if tunnel_service is None else CombinedLifeSigns(signs.watch, tunnel_service.signs.watch)
        if programs := programs_of(definitions):
            own_id = process_id(stamper.id) if options.frozen_seconds else ""
            read_store = functools.partial(self.store.load, Address(programs[0].name, 0, b"any"))
            self.engine = Engine(
                host,
                dispatcher,
                self.caller,
                self.watcher,
                programs,
                self.resources,
                lambda: self.name,
                self.limit_clients,
                {} if self.databases is None else self.databases.marks,
                Absences(self.client, self.watcher, own_id, all_signs, read_store),
                own_id,
            )
            for program in process_programs:
                self.engine.step_pools[program] = TaskChildren(processes, program.name, self.engine)
            self.engine.app_version = options.worker.version
            if (task_programs := [one for one in programs if one.queued]) and isinstance(self.store, IndexStore):
                pending = PendingStarts(self.client, sources, table)
                count_erasable = functools.partial(count_erasable_runs, self.store, programs, self.engine.clock.now)
                self.queues = WorkerQueues(
                    self.engine, task_programs, self.store, clients, options.threads, pending, count_erasable
                )
                stack.callback(self.queues.close)
            self.resources.add({Engine: self.engine})
            if self.on_engine is not None:
                self.on_engine(self.engine)
        for definition in definitions.values():
            definition.check_types()
            self._attributes[definition] = self.resources.for_component(definition.cls)
        runtime = host.environment.runtime
        self.monitor = monitor = HealthMonitor(host, self.watcher, lambda: count_stuck_runs(table, runtime))
        monitor.get_limit_loads = clients.loads
        monitor.extra_counters.extend(rows.add_rows_to_backlog for rows in (self.databases, self.incoming) if rows)
        monitor.extra_counters.append(functools.partial(add_undeclared_runs, self.client, table, host.storage.store))
        monitor.child_obstacles = processes.obstacles if process_programs else {}
        if self.app._schedules:
            monitor.find_held_up = functools.partial(find_held_up, definitions)
        if self.engine is not None:
            monitor.recent_failures = self.engine.recent_failures
            monitor.find_awaited_workers = functools.partial(find_awaited_workers, self.engine)
            monitor.find_deadlocks = functools.partial(find_deadlocks, self.engine)
        if self.engine is not None and options.worker.version:
            self.deployment = DeploymentCheck(host, self.engine, self.client, table, options.worker.version)
            monitor.forecasts = self.deployment.forecasts
        self.indexes = indexes = IndexWriter(host, binding, self._index_client, guard)
        stack.push_async_callback(indexes.close)
        counts = None
        if self.engine is not None and self.queues is not None:
            measure_outbox = None if self.databases is None else self.databases.measure_outbox
            counts = WorkerCounts(self.engine, self.client, cast(SearchableStore, self.store), measure_outbox)
            stack.callback(counts.close)
            monitor.read_queues = counts.read_loads
        monitor.task_queues = {one.name: one.task_step.queue.name for one in programs if one.queued}
        clocks = ClockComparison(environment, self.caller, self.watcher, lambda: self.name)
        stack.callback(tasks.repeat(clocks.update, wake=clocks.wake).cancel)
        handler = RequestHandler(host, dispatcher, monitor, indexes, self.engine, self.queues, counts, clocks)
        stack.callback(handler.close)
        for subscription in self.app.subscriptions:
            subscription.method.check_types()
        self.topics = topics = Topics(self.runtime, self.app.subscriptions, self.resources)
        watchdog = stack.enter_context(closing(Watchdog(_user_functions(self.app), poison.note_blocker)))
        watchdog.threads = self.runtime.threads.activity
        recipients = Recipients(host, topics, handler.receive, self._take_over)
        accept = functools.partial(RemoteEndpoint, recipients, watchdog)
        self.server = server = Server(self.app.name, secret, accept, peers.encryption, stamper)
        address, advertise = NO_ADDRESS, None
        if has_port:
            listen, advertise = await choose_addresses(self._target, options.listen, options.advertise)
            address = await server.start(listen)
        stack.push_async_callback(server.stop)
        if tunnel_service is not None:
            await tunnel_service.start(server.adopt, has_port=has_port)
            stack.callback(tasks.repeat(tunnel_service.poll_for_callers).cancel)
        offers = {definition.name: definition.offer() for definition in definitions.values()}
        if self.scheduler is not None:
            offers["jobs"] = self.scheduler.offer()
        for program in programs:
            signals, as_task = tuple(program.signals), self.queues and self.queues.offers.get(program.name)
            eraser = None if program.min_retention is None else client_name(self.client)
            offers[program.name] = msgspec.structs.replace(
                offers[program.name], signals=signals, task=as_task, erases_early_for=eraser
            )
        offers = {
            name: options.worker.restrict(offer, is_internal=definitions[name].is_internal)
            for name, offer in offers.items()
        }
        listens = tuple(subscription.pattern for subscription in self.app.subscriptions)
        worker = msgspec.structs.replace(
            options.worker, address=advertised_address(advertise, address), offers=offers, topics=listens,
            encrypted=peers.encryption is not None, takes_over=True, format=NEWEST_FORMAT, orders_messages=True,
            process="" if self.engine is None else self.engine.process,
            id=process_id(stamper.id), machine="" if peers.tunnel is None else signs.machine,
        )  # fmt: skip
        listed_worker = ListedWorker(stamper.id, worker.address, worker.encrypted)
        await stack.enter_async_context(keep_listed_in_store(binding, listed_worker))
        ttl = max(TTL_SECONDS, self.client.capabilities.ttl_range[0]) if options.ttl is None else options.ttl
        own_process = None
        if self.engine is not None and worker.process:
            process = WorkerProcess(
                worker.process, "", worker.address, ttl, options.frozen_seconds, worker.encrypted, signs.machine
            )
            own_process = OwnProcess(self.client, process, self.engine.detached.forget_all)
            stack.push_async_callback(own_process.delete)  # in case the start fails, or the stop is canceled

        def on_lost(worker: Worker) -> Worker:
            if self.engine is not None:
                self.engine.detached.lose_session()
            return poison.testify(worker, was_blocked=watchdog.was_blocked())

        self.membership = Membership(
            self.client,
            self.watcher,
            host,
            worker,
            declarations,
            ttl=ttl,
            hand_over=self.caller.hand_over,
            pause=FailoverPause(self.client, self.watcher, definitions, may_skip=options.frozen_seconds > 0),
            excludes_older=is_external,
            check=indexes.join,
            on_lost=on_lost,
            work=self.engine,
            process=own_process,
        )
        _thread_pools.add(self.runtime.threads)
        stack.callback(_thread_pools.discard, self.runtime.threads)
        prolong = self.membership.prolong
        # Busy threads can keep the GIL from the event loop. Do not let the session expire because of that.
        watchdog.on_starved = lambda: prolong() if any(pool.is_busy for pool in list(_thread_pools)) else None
        binding.on_went_back(functools.partial(indexes.went_back, self.membership.rejoin))
        if self.engine is not None:
            stack.push_async_callback(self.engine.absences.close)
            await self.engine.absences.start(self.membership.seconds_in_contact)
        await self.membership.start()
        if self.engine is not None:
            contact, recovery = self.membership.seconds_in_contact, max(self.watcher.replacement_seconds, 2 * ttl)
            runtime.outages.start(
                OutageSources(read_store, tasks.start, contact, lambda: self.watcher.paused_until, recovery)
            )
            stack.callback(runtime.outages.stop)
        here = peers.here = Peer(self.name, address, self.deadlines)
        here.channel = endpoint = Endpoint(recipients, here.receive)
        stack.callback(endpoint.leave)
        stack.push_async_callback(host.stop)
        clients.start()
        stack.callback(clients.close)
        late = LateComponents(
            tasks, self.watcher, lambda: self.name, find_undeclared, self._add_component, self._offer_components
        )
        stack.callback(late.close)
        publish = functools.partial(problems.publish, functools.partial(self.membership.publish, PROBLEMS))
        tasks.repeat(publish, after=math.inf, wake=problems.changed)
        if self.engine is not None:
            # A thread may outlive the worker. Unless its attempt is stopped, it would try forever to store its outputs.
            stack.callback(self.engine.detached.forget_all)
            ask_owners, wake = Inquiries(self.engine).ask_owners, self.engine.detached.has_new_doubts
            stack.callback(tasks.repeat(ask_owners, after=math.inf, wake=wake).cancel)
        stack.push_async_callback(self.membership.stop, options.stop_seconds)
        if self.queues is not None:
            self.queues.start()
            stack.callback(self.queues.stop)
        if self.engine is not None:
            stack.callback(self.engine.stop)
        stack.callback(monitor.close)
        metrics_file = stack.enter_context(closing(MetricsFile(self.app.name)))
        probe = checks.ReachabilityProbe(self.watcher, peers, problems, self.membership.publish)
        known = {"jobs", *definitions, *[RELAY] * has_tasks}
        orphans = OrphanFinder(self.client, self.watcher, self.store, definitions.values())
        if isinstance(self.store, ClusterStore) and self.client.capabilities.service in crowding.SERVICES:
            counter = monitor.crowding = crowding.StoreSizeCheck(self.app.name, self.client, table)
            stack.callback(tasks.repeat(lambda: counter.sample(self.name)).cancel)
        reconsider = self.membership.reconsider
        for task in (
            tasks.start(topics.handle()),
            tasks.repeat(lambda: probe.probe(self.name), after=checks.PROBE_SECONDS),
            tasks.repeat(checks.KeyChecks(host).update_problems, after=checks.PAUSE_SECONDS),
            tasks.repeat(lambda: checks.warn_undeclared(self.app.name, table, known)),
            tasks.repeat(dispatcher.report_stalls),
            tasks.repeat(lambda: orphans.update(self.name, host.orphans, reconsider), wake=orphans.changed),
            tasks.repeat(lambda: monitor.update(self.name)),
            tasks.repeat(metrics_file.write),
        ):
            stack.callback(task.cancel)
        self._watch_history(monitor, programs, stack)
        if self.deployment is not None:
            self.deployment.start(self.name)
            stack.push_async_callback(self.deployment.stop)
        if tunnel_service is not None:
            sweep = tunnel_service.sweep
            stack.callback(tasks.repeat(lambda: sweep(is_sweeper(table, self.name))).cancel)
        if not has_port:  # workers of earlier releases could not reach this worker
            await guard.finalize(HOSTING_FORMAT)
        elif any(queue.concurrency for queue in self.app.queues.values()):
            await guard.finalize(QUEUES_FORMAT)
        elif self.app.databases:  # shut out workers of Quorate 0.4, which would repeat a committed step
            await guard.finalize(TASKS_FORMAT)
        elif self.app.limits or self.app._schedules or any(program.outputs for program in programs):
            await guard.finalize(RUNS_FORMAT)
        stack.callback(tasks.repeat(finalizer.update, after=await finalizer.update(), wake=finalizer.changed).cancel)
        if programs:
            store_own = functools.partial(store_workflows_and_tasks, self.client, table, worker)
            stack.callback(tasks.repeat(store_own, after=await store_own()).cancel)
        await stack.enter_context(closing(self.expiry)).start()

    def _watch_history(self, monitor: HealthMonitor, programs: Sequence[Program], stack: AsyncExitStack) -> None:
        """Report on ended runs and on the room in the cluster's store, and erase runs early if that is allowed."""
        store, table, tasks = self.store, self.watcher.table, monitor.host.environment.tasks
        if isinstance(store, IndexStore):
            monitor.extra_counters.append(functools.partial(add_history_starts, table, store))
        if not isinstance(store, ClusterStore):
            return
        min_retentions = {one.name: one.min_retention for one in programs if one.min_retention is not None}
        monitor.growth = growth.StoreGrowth(self.client, store, erases_early=bool(min_retentions))
        monitor.extra_counters.append(functools.partial(add_history_sizes, table, store, monitor.growth))
        stack.callback(tasks.repeat(monitor.growth.sample, after=growth.SAMPLE_SECONDS).cancel)
        if self.engine is not None and min_retentions:
            stack.callback(tasks.repeat(EarlyErasure(self.engine, self.client, store, min_retentions).update).cancel)

    def _add_component(self, definition: Definition) -> None:
        assert self.host is not None, "this process is a worker"
        self._attributes[definition] = self.resources.for_component(definition.cls)
        self.host.add_component(definition)
        self.expiry.add_component(definition)
        if self.limit_clients is not None and definition.name.startswith(PREFIX):
            self.limit_clients.add(definition, Bounds())

    async def _offer_components(self, definitions: list[Definition]) -> None:
        assert self.membership is not None, "the worker has joined"
        declarations = {definition.name: definition.declaration for definition in definitions}
        restrict = self.membership.worker.restrict
        offers = {
            definition.name: restrict(definition.offer(), is_internal=definition.is_internal)
            for definition in definitions
        }
        await self.membership.offer(declarations, offers)

    async def _write_stamp(self, stamp: bytes) -> str | None:
        if self.membership is None:  # the worker listens before it joins
            raise SessionLost("the worker has not joined yet")
        return await self.membership.write_stamp(stamp)

    def _take_over(self, message: HandOver, answer: SendAnswer) -> None:
        if self.membership is None:  # the worker listens before it joins
            answer(End(message.id))
        else:
            self.membership.receive_slots(message, answer)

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
        for name, resource in self._attributes[definition].items():
            setattr(component, name, resource)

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
        return {} if self.host is None else await checks.KeyChecks(self.host).ask_all()

    async def wait_for_signal(self) -> signal.Signals:
        """Wait for SIGTERM or SIGINT. Leaving the block of ``app.run()`` afterwards hands all slots over."""
        return await wait_for_stop_signal()


def _user_functions(app: Blueprint) -> Iterator[tuple[str, Callable[..., Any]]]:
    """Yield the functions that a worker calls, with their names for the log."""
    for name, definition in app.definitions.items():
        if definition.is_workflow:  # its component is Quorate's own, and its program has the user's functions
            continue
        for attribute, function in members_of(definition.cls, FunctionType).items():
            if getattr(Component, attribute, None) is not function:
                yield f"{name}.{attribute}()", function
    for program in programs_of(app.definitions):
        yield from program.functions()
    for name, job in app.jobs.items():
        yield f"the job {name}", job.function
    for subscription in app.subscriptions:
        yield subscription.method.shown, subscription.method.function


def check_labels(labels: Sequence[str]) -> tuple[str, ...]:
    """Return labels as a tuple. Raises ConfigError for a single string, which would count as a list of letters."""
    if isinstance(labels, str):
        raise ConfigError(f"invalid labels {labels!r}: expected a list, such as [{labels!r}]")
    return tuple(labels)
