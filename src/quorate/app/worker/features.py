"""The small subsystems of a worker. Each is a resource for one of Quorate's own components."""

from __future__ import annotations

from quorate.app.database.relay import Databases
from quorate.app.jobs.scheduler import JobScheduler
from quorate.app.limits.client import LimitClients
from quorate.app.limits.limit import open_clients
from quorate.app.tasks.editor import RowEditor
from quorate.app.tasks.intake.mover import StagingMover
from quorate.app.tasks.intake.staging import StagedStore
from quorate.app.worker.components import WorkerComponents
from quorate.app.worker.setup import WorkerSetup

__all__ = ["open_databases", "open_jobs", "open_limits", "open_movers"]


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


def open_movers(
    setup: WorkerSetup, components: WorkerComponents, editor: RowEditor, databases: Databases | None
) -> StagingMover | None:
    """Let rows of tasks come in from outboxes. Return the mover of staged rows, or None unless a table has the rows."""
    if databases is not None:
        databases.editor = editor
    if not isinstance(store := editor.store, StagedStore):
        return None
    programs, tasks = {program.name: program for program in setup.programs}, components.host.environment.tasks
    mover = StagingMover(store, editor, programs, setup.watcher.table, tasks, setup.get_name)
    setup.stack.callback(mover.close)
    setup.watcher.listen(mover.follow_table)
    return mover


def open_limits(setup: WorkerSetup, components: WorkerComponents) -> LimitClients:
    """Return the clients through which the worker asks limits for permits."""
    clients = LimitClients(components.host, setup.caller, setup.watcher, setup.get_name)
    setup.stack.enter_context(open_clients(clients, setup.app.limits))
    setup.resources.add({LimitClients: clients})
    return clients
