"""The subsystem of a worker that executes workflows and tasks.

This file creates the ``Engine``, and gives each part outside ``workflows/`` only what it uses of it.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Awaitable
from typing import cast, final

import msgspec

from quorate.app.core.records.processes import process_id
from quorate.app.core.records.slots import Offer
from quorate.app.database.relay import Databases
from quorate.app.health.monitor import HealthMonitor
from quorate.app.history.eraser import RunEraser
from quorate.app.history.figures import count_erasable_runs
from quorate.app.limits.client import LimitClients
from quorate.app.model.outages import OutageSources
from quorate.app.placement.absences import Absences
from quorate.app.placement.membership import Membership
from quorate.app.placement.table import Worker
from quorate.app.state.store import Address, IndexStore
from quorate.app.stores.reserve import client_name
from quorate.app.tasks.children.pool import Processes, TaskChildren
from quorate.app.tasks.counting.activity import OwnActivity
from quorate.app.tasks.counting.census import SearchableStore
from quorate.app.tasks.counting.reporter import WorkerCounts
from quorate.app.tasks.dispatch.execution import AttemptFactory
from quorate.app.tasks.dispatch.worker_queues import WorkerQueues
from quorate.app.tasks.intake.deputy import RelayDeputy
from quorate.app.tasks.intake.enqueuing import store_with_client
from quorate.app.tasks.intake.pending import PendingStarts
from quorate.app.tasks.intake.relay import IncomingTasks
from quorate.app.tasks.programs import store_workflows_and_tasks
from quorate.app.worker.components import WorkerComponents
from quorate.app.worker.listener import WorkerListener
from quorate.app.worker.setup import WorkerSetup
from quorate.app.worker.stopping import UnfinishedAttempts
from quorate.app.workflows.attempts.awaited import find_awaited_workers
from quorate.app.workflows.attempts.detached import DetachedAttempts
from quorate.app.workflows.attempts.engine import Engine
from quorate.app.workflows.attempts.inquiries import Inquiries
from quorate.app.workflows.attempts.running import LeasedRun
from quorate.app.workflows.operations.deadlock import find_deadlocks
from quorate.app.workflows.operations.deployment import DeploymentCheck
from quorate.app.workflows.replay.program import Program

__all__ = ["WorkerRuns", "open_child_processes"]


def open_child_processes(setup: WorkerSetup) -> Processes | None:
    """Return the pool for tasks with ``process=True``, or None if the app has none."""
    children = [program.task_step.child for program in setup.programs if _runs_in_child(program)]
    if not children:
        return None
    store = functools.partial(store_with_client, setup.client)
    processes = Processes(children, setup.options.processes, setup.options.child_tasks, store)
    setup.stack.push_async_callback(processes.close)
    return processes


def _runs_in_child(program: Program) -> bool:
    return bool(program.queued and program.queued.child)


@final
class WorkerRuns:
    """The engine and the queues of a worker. In an app without workflows and tasks, its methods do nothing."""

    def __init__(self, setup: WorkerSetup, components: WorkerComponents, processes: Processes | None) -> None:
        self._setup, self._components = setup, components
        self._store = components.host.storage.store
        self._processes = processes
        self.engine: Engine | None = None
        self.process = ""
        """The id of this worker's process, or empty if it has no attempts that outlast its session."""
        self.detached = DetachedAttempts(components.host.environment.deadlines)
        self.unfinished: UnfinishedAttempts | None = None
        self.eraser: RunEraser | None = None
        self.queues: WorkerQueues | None = None
        self.deployment: DeploymentCheck | None = None
        self.counts: WorkerCounts | None = None

    def open(self, listener: WorkerListener, limits: LimitClients, databases: Databases | None) -> None:
        """Create the engine and the queues. Raises ConfigError if a workflow needs a resource that the worker lacks."""
        setup, components = self._setup, self._components
        if not setup.programs:
            return
        self.process = process_id(listener.stamper.id) if setup.options.frozen_seconds else ""
        self.engine = engine = Engine(
            components.host,
            components.dispatcher,
            setup.caller,
            setup.watcher,
            setup.programs,
            setup.resources,
            setup.get_name,
            limits,
            {} if databases is None else databases.marks,
            self.detached,
            Absences(setup.client, setup.watcher, self.process, listener.combine_life_signs(), self._read_store),
            self.process,
        )
        engine.app_version = setup.options.worker.version
        self.unfinished = UnfinishedAttempts(
            self.detached, engine.busy, setup.watcher.table, engine.absences, components.dispatcher.scheduler,
            has_session=components.host.is_alive, has_owner=engine.has_owner,
            may_wait=lambda: engine.waits_for_attempts,
        )  # fmt: skip
        self.eraser = RunEraser(components.host, engine.retention)
        if self._processes is not None:
            for program in filter(_runs_in_child, setup.programs):
                definition = setup.definitions[program.name]
                engine.step_pools[program] = TaskChildren(self._processes, definition, engine.require_session)
        self._open_queues(engine, limits)
        setup.resources.add({Engine: engine})

    def _read_store(self) -> Awaitable[object]:
        return self._store.load(Address(self._setup.programs[0].name, 0, b"any"))

    def _open_queues(self, engine: Engine, limits: LimitClients) -> None:
        setup, store = self._setup, self._store
        programs = [program for program in setup.programs if program.queued]
        if not programs or not isinstance(store, IndexStore):
            return
        pending = PendingStarts(setup.client, self._components.row_sources, setup.watcher.table)
        count_erasable = functools.partial(count_erasable_runs, store, setup.programs, engine.clock.now)
        factory = AttemptFactory(engine.new_token, engine.new_replay, functools.partial(LeasedRun, engine))
        engine.queues = self.queues = queues = WorkerQueues(
            self._components.host, setup.watcher, setup.caller, setup.get_name, programs, store, limits,
            threads=setup.options.threads, step_pools=engine.step_pools, detached=self.detached, factory=factory,
            pending=pending, count_erasable=count_erasable,
        )  # fmt: skip
        scheduler = self._components.dispatcher.scheduler
        scheduler.on_backlog_row, scheduler.on_new_slots = queues.note_row, queues.note_new_slots

        def close() -> None:
            engine.queues = None
            queues.close()

        setup.stack.callback(close)

    def report_to(self, monitor: HealthMonitor, databases: Databases | None) -> None:
        """Add runs and queues to the worker's health report."""
        setup, engine, table = self._setup, self.engine, self._setup.watcher.table
        monitor.child_obstacles = {} if self._processes is None else self._processes.obstacles
        monitor.task_queues = {one.name: one.task_step.queue.name for one in setup.programs if one.queued}
        if engine is None:
            return
        monitor.recent_failures = engine.recent_failures
        monitor.find_awaited_workers = functools.partial(find_awaited_workers, engine.absences, engine.busy)
        monitor.find_deadlocks = functools.partial(find_deadlocks, engine)
        if version := setup.options.worker.version:
            self.deployment = DeploymentCheck(
                monitor.host, engine.runtime, engine.resources, setup.client, table, version
            )
            monitor.forecasts = self.deployment.forecasts
        if self.queues is not None:
            measure_outbox = None if databases is None else databases.measure_outbox
            activity = OwnActivity(
                table, setup.get_name, engine.clock.now, engine.busy, engine.run_starts, engine.run_failures
            )
            monitor.sample_activity = activity.sample
            self.counts = WorkerCounts(
                monitor.host.environment, table, setup.caller, setup.get_name, setup.client,
                cast(SearchableStore, self._store), activity.report, measure_outbox,
            )  # fmt: skip
            setup.stack.callback(self.counts.close)
            monitor.read_queues = self.counts.read_loads

    def list_offers(self) -> dict[str, Offer]:
        """Return what the other processes need to know about each workflow and task of this worker."""
        return {
            program.name: msgspec.structs.replace(
                self._setup.definitions[program.name].offer(),
                signals=tuple(program.signals),
                task=self.queues and self.queues.offers.get(program.name),
                erases_early_for=None if program.min_retention is None else client_name(self._setup.client),
            )
            for program in self._setup.programs
        }

    async def watch_absences(self, membership: Membership) -> None:
        """Follow the workers that have lost their session, but may still have attempts."""
        if self.engine is not None:
            self._setup.stack.push_async_callback(self.engine.absences.close)
            await self.engine.absences.start(membership.seconds_in_contact)

    def watch_outages(self, membership: Membership, ttl: float) -> None:
        """Let the requests of attempts wait for the end of an outage."""
        if self.engine is None:
            return
        watcher, outages = self._setup.watcher, self._setup.runtime.outages
        start, contact = self._components.tasks.start, membership.seconds_in_contact
        recovery_seconds = max(watcher.replacement_seconds, 2 * ttl)
        outages.start(OutageSources(self._read_store, start, contact, lambda: watcher.paused_until, recovery_seconds))
        self._setup.stack.callback(outages.stop)

    def watch_detached_attempts(self) -> None:
        """Ask the owners of runs whether they still want the attempts that execute here."""
        if self.engine is None:
            return
        # A thread may outlive the worker. Unless its attempt is stopped, it would try forever to store its outputs.
        self._setup.stack.callback(self.detached.forget_all)
        ask_owners, wake = Inquiries(self.engine).ask_owners, self.detached.has_new_doubts
        self._setup.cancel_at_stop(self._components.tasks.repeat(ask_owners, after=math.inf, wake=wake))

    def start(self, membership: Membership, incoming: IncomingTasks | None) -> None:
        """Take new work, and check the waiting runs against this code."""
        setup, stack = self._setup, self._setup.stack
        if self.queues is not None:
            self.queues.start(setup.client, membership.get_session)
            stack.callback(self.queues.stop)
        if self.queues is not None and incoming is not None:
            tasks, pings, sources = self._components.tasks, self.queues.pings, self._components.row_sources
            deputy = RelayDeputy(tasks, setup.watcher, setup.caller, setup.get_name, pings, incoming, sources)
            stack.callback(deputy.close)
        if self.engine is not None:
            stack.callback(self.engine.stop)
        if self.deployment is not None:
            self.deployment.start(setup.get_name())
            stack.push_async_callback(self.deployment.stop)

    async def store_offers(self, worker: Worker) -> None:
        """Keep a description of the workflows and tasks in the cluster, for the time when no worker runs."""
        if self.engine is not None:
            store = functools.partial(store_workflows_and_tasks, self._setup.client, self._setup.watcher.table, worker)
            self._setup.cancel_at_stop(self._components.tasks.repeat(store, after=await store()))
