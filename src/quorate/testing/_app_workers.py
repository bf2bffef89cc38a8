"""What :mod:`quorate.testing.apps` does with the insides of workers that run in the test's event loop."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Any, Final

from quorate.app import Running
from quorate.app.core.records.wire import PING, Call
from quorate.app.jobs.scheduler import JobScheduler
from quorate.app.model.definition import Definition
from quorate.app.placement.plan import next_plan
from quorate.app.placement.table import Table
from quorate.app.runtime.activation import Activation
from quorate.app.runtime.host import Host
from quorate.app.runtime.standalone import JobContext
from quorate.app.state.store import StateStore
from quorate.app.stores.binding import CLUSTER
from quorate.app.workflows.journal.records import compute_step_id
from quorate.app.workflows.replay.program import StepContext
from quorate.errors import QuorateError, RequestTimeout

__all__ = [
    "count_task_changes", "crash_instance", "drain_outboxes", "empty_store", "find_work", "flush_connections",
    "is_placed", "kill_worker", "let_tasks_catch_up", "unplaced_components",
]  # fmt: skip

PING_SECONDS: Final = 30.0


@contextlib.asynccontextmanager
async def empty_store(store: str | StateStore | None) -> AsyncIterator[str | StateStore]:
    """Yield the store for one test. A database gets a temporary schema, so that no existing data is touched."""
    if not isinstance(store, str) or store.strip().lower() in ("", CLUSTER):
        yield CLUSTER if store is None else store
        return
    from quorate.postgres.database import Database
    from quorate.postgres.url import parse_url

    url = parse_url(store).text
    # A repeated option overrides the earlier one.
    url += f"{'&' if '?' in url else '?'}schema=quorate_test_{secrets.token_hex(8)}"
    with contextlib.closing(Database(parse_url(url))) as database:
        # Fail here if the database is unreachable. Otherwise the error of DROP SCHEMA could hide the original error.
        await database.fetch("SELECT 1")
        try:
            yield url
        finally:
            with contextlib.suppress(QuorateError):  # the test may have stopped the server
                await database.fetch("DROP SCHEMA IF EXISTS {schema} CASCADE")


def find_work(running: Running, workers: Sequence[Running]) -> str:
    """Return what keeps a worker busy besides the invocations of its keys, or an empty text."""
    host, scheduler = running.host, running.scheduler
    if not running._is_entered:
        return "the start of a worker"
    if running.caller._peers._opening:
        return "a new connection"
    if any(worker._is_entered and worker.watcher.table.pauses != running.watcher.table.pauses for worker in workers):
        return "the pause of a queue"
    if host is None:
        return ""
    if not (running.dispatcher.is_idle and running.expiry.is_idle):
        return "a reminder or a message"
    if scheduler is not None and not (scheduler.is_waiting or _all_jobs_wait_for_limits(running, scheduler)):
        return "a job"
    if not _all_steps_wait_for_limits(workers, running):
        return "a step of a workflow"
    if running.tasks is not None and not (running.tasks.is_idle and running.mail and running.mail.is_idle):
        return "a queue of tasks"
    if running.limit_clients is not None and running.limit_clients.is_busy:
        return "a limit"
    if not running.topics.is_idle:
        return "a subscription"
    if running.indexes is not None and (work := running.indexes.work()):
        return work
    if host._ending:
        return "a deactivation"
    return "a cast to a slot that moves" if host._forwarding or any(host._parked.values()) else ""


def _all_steps_wait_for_limits(workers: Sequence[Running], running: Running) -> bool:
    """Return whether the running steps wait in ``acquire()``, which may need the clock to advance."""
    if (engine := running.engine) is None:
        return True
    contexts = [one for worker in workers if worker.limit_clients for one in worker.limit_clients.waiting_contexts]
    waiting = {compute_step_id(*context.step) for context in contexts if isinstance(context, StepContext)}
    executions = () if running.tasks is None else running.tasks.executor.running
    are_tasks_waiting = all(one.attempt is not None and one.attempt.step_id in waiting for one in executions)
    return are_tasks_waiting and all(run.waits_only_for(waiting) for run in engine.busy)


def _all_jobs_wait_for_limits(running: Running, scheduler: JobScheduler) -> bool:
    """Return whether the running jobs wait in ``acquire()``, which may need the clock to advance."""
    waiting = (
        {context for context in running.limit_clients.waiting_contexts if type(context) is JobContext}
        if running.limit_clients
        else ()
    )
    is_stepping = scheduler._stepping or scheduler._changed.is_set() or not scheduler._next_steps.is_idle
    return not is_stepping and len(waiting) == sum(len(runner.tasks) for runner in scheduler.runners.values())


async def drain_outboxes(workers: Sequence[Running], deadline: float) -> None:
    """Wait until the rows of outboxes have become messages or tasks, except those that have to wait."""
    for relay in [relay for worker in workers if worker.databases for relay in worker.databases.relays.values()]:
        try:
            await asyncio.wait_for(relay.catch_up(), deadline - time.monotonic())
        except TimeoutError:
            raise RequestTimeout(f"the app has not settled, because it still relays {relay._rows_shown}") from None
    for mover in [worker.mover for worker in workers if worker.mover is not None]:
        await mover.catch_up()


def let_tasks_catch_up(workers: Sequence[Running]) -> None:
    """Make the workers read the rows of tasks, because the news of a row may still be on its way."""
    for worker in workers:
        if worker.tasks is not None:
            worker.tasks.catch_up()


def count_task_changes(workers: Sequence[Running]) -> int:
    """Return a number that changes when one of the workers writes the row of a task."""
    return sum(worker.tasks.change_count for worker in workers if worker.tasks is not None)


async def flush_connections(callers: Sequence[Running]) -> None:
    """Wait until the workers have received all that was sent to them.

    This pings each connection. The answer proves that all earlier frames have arrived.
    """
    deadline, answers = asyncio.get_running_loop().time() + PING_SECONDS, []
    for caller in (caller for caller in callers if caller._is_entered):
        for peer in caller.caller._peers._peers.values():
            with contextlib.suppress(QuorateError):  # the connection has ended, or its worker is busy reading
                answers.append(peer.ask(Call(0, PING, b"", 0, 0, 0.0, b""), deadline))
    for answer in answers:
        await answer


def is_placed(workers: Sequence[Running], caller: Running) -> bool:
    """Return whether each slot is with its planned worker, and all callers know that."""
    table, names = caller.watcher.table, {worker.name for worker in workers if worker.host is not None}
    if table.workers.keys() != names or any(other.watcher.table.claims != table.claims for other in workers):
        return False
    return not any(unplaced_components(workers, caller))


def unplaced_components(workers: Sequence[Running], caller: Running) -> Iterator[str]:
    """Yield the name of each component in turn, again and again until its slots are with their planned workers."""
    for definition in list(caller.app.definitions.values()):
        while workers and not _is_component_placed(definition, workers, caller.watcher.table):
            yield definition.name


def _is_component_placed(definition: Definition, workers: Sequence[Running], table: Table) -> bool:
    name, hosts = definition.name, {worker.name: worker.host for worker in workers if worker.host is not None}
    declaration, claims, candidates = definition.declaration, table.claims.get(name, {}), table.candidates(name)
    if definition.is_task:
        return True
    plan = table.plans.get(name)
    if declaration.kind not in ("sharded", "singleton"):
        if {claim.worker for claim in claims.values()} != {worker.name for worker in candidates}:
            return False
    elif len(claims) < declaration.slots or next_plan(name, declaration.slots, plan, candidates) is not plan:
        return False
    for slot, claim in claims.items():
        owned = hosts[claim.worker].owned.get((name, slot)) if claim.worker in hosts else None
        if owned is None or owned.closing or owned.epoch != claim.epoch:
            return False
        is_misplaced = plan is not None and isinstance(slot, int) and plan.owner(slot) != claim.worker
        if is_misplaced and not owned.running_jobs:  # a slot stays until its jobs have ended
            return False
    return True


async def crash_instance(host: Host, activation: Activation) -> None:
    """Discard an instance without calling its ``on_deactivate``, and interrupt its calls."""
    if activation.owned.definition.is_workflow:  # a real crash would end the attempts, so do not keep them
        component: Any = activation.component
        for run in list(component.engine.detached.holding_runs.values()):
            if run.activation is activation:
                run.use_holder(None)
    host._deactivate(activation, "lost")
    activation._needs_hook, activation.state.refusal = False, activation.moved()
    activation.interrupt(activation.moved())
    assert activation.ending is not None, "the deactivation has begun"
    await asyncio.wait([activation.ending])
    if activation.owned.definition.is_always_active:
        host._keep_active(activation.owned)


async def kill_worker(worker: Running) -> None:
    """End a worker without a goodbye, a hand-over or a hook. Nothing is awaited until it can have no more effect."""
    host, membership = worker.host, worker.membership
    assert host is not None, "the worker has started"
    assert membership is not None, "the worker has joined"
    worker.caller.end(f"the worker {worker.name} was killed")
    worker.server._listener.close()  # other workers would take an open port for a sign of life
    for connection in (*worker.server._connections, *worker.caller._peers._connections):
        connection.open = False
        if connection._transport is not None:
            connection._transport.abort()
    for task in (membership._task, *membership._tasks):
        if task is not None:
            task.cancel()
    session, membership._session = membership._session, None
    host.use_session(None)
    for activation in host.activations():
        activation._needs_hook = False
        activation.take_waiting()
    host._parked.clear()
    host.drop_all()
    if worker.tasks is not None:
        worker.tasks.close()
    if worker.engine is not None:
        worker.engine.waits_for_attempts = False
        worker.engine.detached.forget_all()
    try:
        if membership._process is not None:
            await membership._process.delete()  # as other workers do once they notice that the process has ended
        if session is not None:
            await session.close()  # as the cluster does when a process on its machine dies
    finally:
        await worker.__aexit__(None, None, None)
