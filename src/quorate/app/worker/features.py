"""The small subsystems of a worker. Each is a resource for one of Quorate's own components."""

from __future__ import annotations

from quorate.app.database.relay import Databases
from quorate.app.jobs.scheduler import JobScheduler
from quorate.app.limits.client import LimitClients
from quorate.app.limits.limit import open_clients
from quorate.app.tasks.intake.relay import IncomingTasks
from quorate.app.worker.components import WorkerComponents
from quorate.app.worker.setup import WorkerSetup

__all__ = ["open_databases", "open_incoming_tasks", "open_jobs", "open_limits"]


def open_jobs(setup: WorkerSetup, components: WorkerComponents) -> JobScheduler | None:
    """Return the scheduler of the app's jobs, or None if it has none."""
    if not setup.app.jobs:
        return None
    jobs = {name: job.with_resources(setup.resources) for name, job in setup.app.jobs.items()}
    scheduler = JobScheduler(components.host, setup.watcher.table, setup.definitions["jobs"], jobs)
    setup.stack.callback(scheduler.close)
    setup.resources.add({JobScheduler: scheduler})
    return scheduler


def open_databases(setup: WorkerSetup, components: WorkerComponents) -> Databases | None:
    """Return the pools and relays of the app's databases, or None if it has none."""
    if not setup.app.databases:
        return None
    pools = {name: database._find_pool(setup.resources) for name, database in setup.app.databases.items()}
    table = setup.watcher.table
    databases = Databases(setup.app.name, pools, setup.definitions, components.host, table, components.outbox)
    setup.stack.push_async_callback(databases.close)
    setup.resources.add({Databases: databases})
    return databases


def open_incoming_tasks(setup: WorkerSetup, components: WorkerComponents) -> IncomingTasks | None:
    """Return the access to the rows of ``enqueue``, or None if the app has no task."""
    if not setup.has_tasks:
        return None
    table = setup.watcher.table
    incoming = IncomingTasks(setup.client, components.receivers, table, components.outbox, setup.runtime.clock)
    setup.resources.add({IncomingTasks: incoming})
    return incoming


def open_limits(setup: WorkerSetup, components: WorkerComponents) -> LimitClients:
    """Return the clients through which the worker asks limits for permits."""
    clients = LimitClients(components.host, setup.caller, setup.watcher, setup.get_name)
    setup.stack.enter_context(open_clients(clients, setup.app.limits))
    setup.resources.add({LimitClients: clients})
    return clients
