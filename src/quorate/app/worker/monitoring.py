"""A worker's health checks and metrics, and its answers to operators."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from contextlib import closing

from quorate.app.admin.handler import RequestHandler
from quorate.app.admin.open_runs import add_task_runs, add_undeclared_workflows
from quorate.app.admin.task_desk import TaskDesk
from quorate.app.database.relay import Databases
from quorate.app.delivery.orphans import OrphanFinder
from quorate.app.health import checks, crowding, growth
from quorate.app.health.clocks import ClockComparison
from quorate.app.health.metrics import MetricsFile
from quorate.app.health.monitor import HealthMonitor
from quorate.app.history.early import EarlyErasure
from quorate.app.history.figures import add_history_sizes, add_history_starts, add_task_history
from quorate.app.history.requests import FindNeeded
from quorate.app.indexes.writer import IndexWriter
from quorate.app.limits.client import LimitClients
from quorate.app.placement.membership import Membership
from quorate.app.runtime.host import Host
from quorate.app.schedules.held_up import find_held_up
from quorate.app.state.store import IndexStore
from quorate.app.stats.problems import PROBLEMS
from quorate.app.stores.binding import Binding
from quorate.app.stores.cluster import ClusterStore
from quorate.app.tasks.counting.reporter import WorkerCounts
from quorate.app.tasks.editor import RowEditor
from quorate.app.tasks.erasure import find_needed_rows
from quorate.app.tasks.stores.opening import open_task_store
from quorate.app.worker.components import WorkerComponents
from quorate.app.worker.runs import WorkerRuns
from quorate.app.worker.setup import WorkerSetup
from quorate.app.workflows.operations.stuck import count_stuck_runs

__all__ = ["new_monitor", "open_request_handler", "publish_problems", "start_checks", "watch_history"]


def new_monitor(setup: WorkerSetup, host: Host, limits: LimitClients, databases: Databases | None) -> HealthMonitor:
    """Return the monitor of a worker. The rows in the outboxes of ``databases`` count toward the app's backlog."""
    table = setup.watcher.table
    monitor = HealthMonitor(host, setup.watcher, lambda: count_stuck_runs(table, setup.runtime))
    monitor.get_limit_loads = limits.loads
    if databases is not None:
        monitor.extra_counters.append(databases.add_rows_to_backlog)
    monitor.extra_counters.append(functools.partial(add_undeclared_workflows, setup.client, table, host.storage.store))
    if setup.app._schedules:
        monitor.find_held_up = functools.partial(find_held_up, setup.definitions)
    return monitor


async def open_request_handler(
    setup: WorkerSetup, components: WorkerComponents, binding: Binding, runs: WorkerRuns, monitor: HealthMonitor,
    indexes: IndexWriter, limits: LimitClients, databases: Databases | None,
) -> RequestHandler:  # fmt: skip
    """Return the handler for the requests of operators and of other workers, and let the monitor report on tasks."""
    counts, hints = None, None
    if runs.tasks is None:  # rows may remain of tasks that were deleted from the code, or belong to another program
        editor = RowEditor(await setup.stack.enter_async_context(open_task_store(setup.client, binding.catalog)))
        setup.stack.push_async_callback(editor.close)
        now = setup.runtime.clock.now
    else:
        editor, hints, now = runs.tasks.editor, runs.tasks.hints, runs.tasks.executor.now
        counts = WorkerCounts(
            setup.watcher.table, setup.caller, setup.get_name, setup.client, editor, now,
            None if databases is None else databases.measure_outbox,
        )  # fmt: skip
        setup.stack.callback(counts.close)
        monitor.read_queues = counts.read_loads
        count_at_limit, wait_for_asks = counts.count_at_limit, runs.tasks.wait_for_asks

        async def count_waiting_tasks(limit: str) -> dict[str, int]:
            if waiting := await count_at_limit(limit):
                await wait_for_asks()  # a task that the limit reports as waiting has its place in the order
            return waiting

        limits.count_waiting_tasks = count_waiting_tasks
    desk = _open_desk(setup, components, monitor, editor, now)
    host, dispatcher = components.host, components.dispatcher
    clocks = ClockComparison(host.environment, setup.caller, setup.watcher, setup.get_name)
    setup.cancel_at_stop(components.tasks.repeat(clocks.update, wake=clocks.wake))
    handler = RequestHandler(
        host, dispatcher, monitor, indexes, runs.detached, runs.eraser, hints, desk, counts, clocks
    )
    setup.stack.callback(handler.close)
    return handler


def _open_desk(
    setup: WorkerSetup,
    components: WorkerComponents,
    monitor: HealthMonitor,
    editor: RowEditor,
    now: Callable[[], float],
) -> TaskDesk:
    table = setup.watcher.table
    monitor.extra_counters.append(functools.partial(add_task_runs, table, editor.store, now))
    monitor.extra_counters.append(lambda backlog: add_task_history(table, editor.store, monitor.growth, backlog))
    return TaskDesk(setup.client, table, editor, now, _find_needed(components))


def _find_needed(components: WorkerComponents) -> FindNeeded:
    return functools.partial(find_needed_rows, storage=components.host.storage, sources=components.row_sources)


def publish_problems(components: WorkerComponents, membership: Membership) -> None:
    """Write the worker's problems to the cluster whenever they change, also while the worker stops."""
    publish = functools.partial(components.problems.publish, functools.partial(membership.publish, PROBLEMS))
    components.tasks.repeat(publish, after=math.inf, wake=components.problems.changed)


def start_checks(
    setup: WorkerSetup, components: WorkerComponents, monitor: HealthMonitor, membership: Membership
) -> None:
    """Start the periodic checks, and write the file of metrics."""
    host, repeat, get_name = components.host, components.tasks.repeat, setup.get_name
    store, table = host.storage.store, setup.watcher.table
    setup.stack.callback(monitor.close)
    metrics_file = setup.stack.enter_context(closing(MetricsFile(setup.app.name)))
    probe = checks.ReachabilityProbe(setup.watcher, setup.peers, components.problems, membership.publish)
    known = {"jobs", *setup.definitions}
    orphans = OrphanFinder(setup.client, setup.watcher, store, setup.definitions.values())
    if isinstance(store, ClusterStore) and setup.client.capabilities.service in crowding.SERVICES:
        counter = monitor.crowding = crowding.StoreSizeCheck(setup.app.name, setup.client, table)
        setup.cancel_at_stop(repeat(lambda: counter.sample(get_name())))
    for task in (
        repeat(lambda: probe.probe(get_name()), after=checks.PROBE_SECONDS, wake=probe.wake),
        repeat(checks.KeyChecks(host).update_problems, after=checks.PAUSE_SECONDS),
        repeat(lambda: checks.warn_undeclared(setup.app.name, table, known)),
        repeat(components.dispatcher.report_stalls),
        repeat(lambda: orphans.update(get_name(), host.orphans, membership.reconsider), wake=orphans.changed),
        repeat(lambda: monitor.update(get_name()), wake=monitor.wake),
        repeat(metrics_file.write),
    ):
        setup.cancel_at_stop(task)


def watch_history(setup: WorkerSetup, components: WorkerComponents, runs: WorkerRuns, monitor: HealthMonitor) -> None:
    """Report on ended runs and on the room in the cluster's store, and erase runs early if that is allowed."""
    store, table, tasks = monitor.host.storage.store, setup.watcher.table, monitor.host.environment.tasks
    if isinstance(store, IndexStore):
        monitor.extra_counters.append(functools.partial(add_history_starts, table, store))
    if not isinstance(store, ClusterStore):
        return
    min_retentions = {one.name: one.min_retention for one in setup.programs if one.min_retention is not None}
    monitor.growth = growth.StoreGrowth(setup.client, store, erases_early=bool(min_retentions))
    monitor.extra_counters.append(functools.partial(add_history_sizes, table, store, monitor.growth))
    setup.cancel_at_stop(tasks.repeat(monitor.growth.sample, after=growth.SAMPLE_SECONDS))
    if min_retentions:
        clock = monitor.host.environment.runtime.clock
        erasure = EarlyErasure(
            setup.watcher,
            setup.caller,
            setup.get_name,
            clock,
            setup.client,
            store,
            min_retentions,
            runs.tasks and runs.tasks.editor,
            _find_needed(components),
        )
        setup.cancel_at_stop(tasks.repeat(erasure.update))
