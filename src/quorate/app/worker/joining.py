"""How a worker describes itself to its app, and joins it."""

from __future__ import annotations

import functools
from typing import Final

import msgspec

from quorate.app.core.records.format import FORMAT
from quorate.app.core.records.processes import WorkerProcess, process_id
from quorate.app.indexes.writer import IndexWriter
from quorate.app.jobs.scheduler import JobScheduler
from quorate.app.model.threads import ThreadPool
from quorate.app.placement.copies import ListedWorker, keep_listed_in_store
from quorate.app.placement.failover_pause import FailoverPause
from quorate.app.placement.membership import Membership
from quorate.app.placement.own_process import OwnProcess
from quorate.app.placement.table import Worker
from quorate.app.stores.binding import Binding
from quorate.app.worker.components import WorkerComponents
from quorate.app.worker.databases import DatabaseChecks
from quorate.app.worker.listener import WorkerListener
from quorate.app.worker.runs import WorkerRuns
from quorate.app.worker.setup import WorkerSetup

__all__ = ["describe_worker", "join", "new_membership"]

_thread_pools: Final[set[ThreadPool]] = set()
"""The thread pools of all workers in this process. They share the GIL, so one worker's threads delay the others too."""


def describe_worker(
    setup: WorkerSetup, listener: WorkerListener, runs: WorkerRuns, jobs: JobScheduler | None
) -> Worker:
    """Return this worker's entry for the app's table."""
    definitions, worker = setup.definitions, setup.options.worker
    offers = {definition.name: definition.offer() for definition in definitions.values()} | runs.list_offers()
    if jobs is not None:
        offers["jobs"] = jobs.offer()
    return msgspec.structs.replace(
        worker,
        address=listener.advertised_address,
        offers={name: worker.restrict(one, is_internal=definitions[name].is_internal) for name, one in offers.items()},
        topics=tuple(subscription.pattern for subscription in setup.app.subscriptions),
        encrypted=setup.peers.encryption is not None,
        format=FORMAT,
        process=runs.process,
        id=process_id(listener.stamper.id),
        machine="" if setup.peers.tunnel is None else listener.signs.machine,
        digest="" if setup.peers.prover is None else setup.peers.prover.digest,
    )


async def new_membership(
    setup: WorkerSetup,
    worker: Worker,
    binding: Binding,
    components: WorkerComponents,
    listener: WorkerListener,
    runs: WorkerRuns,
    indexes: IndexWriter,
    databases: DatabaseChecks,
) -> Membership:
    """List the worker in the app's store, and return its membership, which has not started yet."""

    def on_lost(worker: Worker) -> Worker:
        runs.lose_session()
        return components.poison.testify(worker, was_blocked=listener.watchdog.was_blocked())

    async def check() -> None:
        databases.raise_refusal()
        await indexes.join()

    listed_worker = ListedWorker(listener.stamper.id, worker.address, worker.encrypted)
    await setup.stack.enter_async_context(keep_listed_in_store(binding, listed_worker, components.host.is_alive))
    ttl, frozen_seconds, own_process = setup.ttl, setup.options.frozen_seconds, None
    if worker.process:
        machine = listener.signs.machine
        process = WorkerProcess(worker.process, "", worker.address, ttl, frozen_seconds, worker.encrypted, machine)
        own_process = OwnProcess(setup.client, process, runs.give_attempts_away)
        setup.stack.push_async_callback(own_process.delete)  # in case the start fails, or the stop is canceled
    membership = Membership(
        setup.client,
        setup.watcher,
        components.host,
        worker,
        setup.declarations,
        ttl=ttl,
        hand_over=setup.caller.hand_over,
        pause=FailoverPause(setup.client, setup.watcher, setup.definitions, may_skip=frozen_seconds > 0),
        check=check,
        on_lost=on_lost,
        work=runs.unfinished,
        process=own_process,
    )
    binding.on_went_back(functools.partial(indexes.went_back, membership.rejoin))
    databases.repeat_undecided(membership.rejoin)
    return membership


async def join(setup: WorkerSetup, membership: Membership, listener: WorkerListener, runs: WorkerRuns) -> None:
    """Open the worker's session, and begin to take slots."""

    def on_starved() -> None:
        # Busy threads can keep the GIL from the event loop. Do not let the session expire because of that.
        if any(pool.is_busy for pool in list(_thread_pools)):
            membership.prolong()

    _thread_pools.add(setup.runtime.threads)
    setup.stack.callback(_thread_pools.discard, setup.runtime.threads)
    listener.membership, listener.watchdog.on_starved = membership, on_starved
    await runs.watch_absences(membership)
    await membership.start()
    runs.watch_outages(membership, setup.ttl)
    listener.accept_own_calls()
