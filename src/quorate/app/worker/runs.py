"""The subsystem of a worker that executes workflows and tasks.

This file creates the ``Engine``, and gives each part outside ``workflows/`` only what it uses of it.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Awaitable
from typing import final

import msgspec

from quorate.app.core.records.processes import process_id
from quorate.app.core.records.slots import Offer
from quorate.app.database.relay import Databases
from quorate.app.health.monitor import HealthMonitor
from quorate.app.health.status import AwaitedWorker
from quorate.app.history.eraser import RunEraser
from quorate.app.limits.client import LimitClients
from quorate.app.model.outages import OutageSources
from quorate.app.placement.absences import Absences
from quorate.app.placement.membership import Membership
from quorate.app.placement.table import Worker
from quorate.app.state.store import Address
from quorate.app.stores.binding import Binding
from quorate.app.stores.reserve import client_name, read_usage
from quorate.app.tasks.children.pool import Processes, TaskChildren
from quorate.app.tasks.engine import TaskEngine
from quorate.app.tasks.intake.enqueuing import store_with_client
from quorate.app.tasks.parents import ParentMail
from quorate.app.tasks.programs import store_workflows_and_tasks
from quorate.app.tasks.stores.opening import open_task_store
from quorate.app.worker.components import WorkerComponents
from quorate.app.worker.listener import WorkerListener
from quorate.app.worker.setup import WorkerSetup
from quorate.app.worker.stopping import UnfinishedAttempts
from quorate.app.workflows.attempts.awaited import find_awaited_workers
from quorate.app.workflows.attempts.detached import DetachedAttempts
from quorate.app.workflows.attempts.engine import Engine
from quorate.app.workflows.attempts.inquiries import Inquiries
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
    """The engines of workflows and of tasks. In an app that has neither, its methods do nothing."""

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
        self.tasks: TaskEngine | None = None
        self.mail: ParentMail | None = None
        self._has_rows_in_cluster = False
        self.deployment: DeploymentCheck | None = None

    async def open(
        self, binding: Binding, listener: WorkerListener, limits: LimitClients, databases: Databases | None
    ) -> None:
        """Create the two engines. Raises ConfigError if a workflow needs a resource that the worker lacks."""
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
        self.eraser = RunEraser(components.host, engine.retention)
        if self._processes is not None:
            for program in filter(_runs_in_child, setup.programs):
                definition = setup.definitions[program.name]
                engine.step_pools[program] = TaskChildren(self._processes, definition, engine.require_session)
        await self._open_tasks(engine, binding, limits)
        self.unfinished = UnfinishedAttempts(
            self.detached, engine.busy, self.tasks, setup.watcher.table, engine.absences,
            components.dispatcher.scheduler, has_session=components.host.is_alive, has_owner=engine.has_owner,
            may_wait=lambda: engine.waits_for_attempts,
        )  # fmt: skip
        setup.resources.add({Engine: engine})

    def _read_store(self) -> Awaitable[object]:
        return self._store.load(Address(self._setup.programs[0].name, 0, b"any"))

    async def _open_tasks(self, engine: Engine, binding: Binding, limits: LimitClients) -> None:
        setup = self._setup
        if not (programs := [program for program in setup.programs if program.queued]):
            return
        store = await setup.stack.enter_async_context(open_task_store(setup.client, binding.catalog))
        self.tasks = tasks = TaskEngine(engine, store, programs, limits, setup.options.threads, self._processes)
        setup.stack.push_async_callback(tasks.editor.close)
        setup.stack.callback(tasks.close)
        self.mail = self._components.serve_tasks(tasks)
        self._has_rows_in_cluster = binding.catalog is None

    def report_to(self, monitor: HealthMonitor) -> None:
        """Add runs to the worker's health report."""
        setup, engine, table = self._setup, self.engine, self._setup.watcher.table
        monitor.child_obstacles = {} if self._processes is None else self._processes.obstacles
        monitor.task_queues = {one.name: one.task_step.queue.name for one in setup.programs if one.queued}
        if engine is None:
            return
        monitor.recent_failures = engine.recent_failures
        monitor.find_awaited_workers = functools.partial(self._find_awaited_workers, engine)
        monitor.find_deadlocks = functools.partial(find_deadlocks, engine)
        if version := setup.options.worker.version:
            self.deployment = DeploymentCheck(
                monitor.host, engine.runtime, engine.resources, setup.client, table, version
            )
            monitor.forecasts = self.deployment.forecasts

    def _find_awaited_workers(self, engine: Engine) -> dict[str, AwaitedWorker]:
        awaited = find_awaited_workers(engine.absences, engine.busy)
        for (process, task), count in () if self.tasks is None else self.tasks.count_awaited().items():
            if process in awaited:
                awaited[process].runs[task] = count
        return awaited

    def list_offers(self) -> dict[str, Offer]:
        """Return what the other processes need to know about each workflow and task of this worker."""
        return {
            program.name: msgspec.structs.replace(
                self._setup.definitions[program.name].offer(),
                signals=tuple(program.signals),
                task=self.tasks and self.tasks.offers.get(program.name),
                erases_early_for=None if program.min_retention is None else client_name(self._setup.client),
            )
            for program in self._setup.programs
        }

    def lose_session(self) -> None:
        """Interrupt the attempts that need the worker's session."""
        self.detached.lose_session()
        if self.tasks is not None:
            self.tasks.lose_session()

    def give_attempts_away(self) -> None:
        """Interrupt all attempts, because other workers may repeat them from now on."""
        self.detached.forget_all()
        if self.tasks is not None:
            self.tasks.executor.stop_all()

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

    def start(self) -> None:
        """Take new work, and check the waiting runs against this code."""
        setup, stack, components = self._setup, self._setup.stack, self._components
        if self.tasks is not None and self.mail is not None:
            usage = functools.partial(read_usage, setup.client) if self._has_rows_in_cluster else None
            self.tasks.start(components.host.storage, components.row_sources, self.mail.deliver, usage)
            stack.callback(self.tasks.stop)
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
