"""A worker's store, and the format in which the app writes to it."""

from __future__ import annotations

from typing import Final, final

from quorate.app.core import rules
from quorate.app.placement.copies import check_store_workers
from quorate.app.placement.finalizer import Finalizer
from quorate.app.placement.formats import FormatGuard
from quorate.app.placement.table import declarations_for_catalog
from quorate.app.runtime.tasks import Tasks
from quorate.app.stores.binding import Binding, open_store
from quorate.app.stores.cluster import ClusterStore
from quorate.app.worker.setup import WorkerSetup

__all__ = ["WorkerStorage", "open_storage"]


@final
class WorkerStorage:
    """The open store of a worker."""

    def __init__(self, setup: WorkerSetup, binding: Binding) -> None:
        self._setup = setup
        self.binding: Final = binding
        self.store: Final = binding.store
        self.is_external: Final = not isinstance(binding.store, ClusterStore)
        self.guard: Final = FormatGuard(setup.app.name, setup.client, setup.watcher)
        self._finalizer = Finalizer(self.guard, setup.watcher, binding)

    async def finalize_format(self, tasks: Tasks, *, has_port: bool) -> None:
        """Shut out the releases that lack a feature of this app, and follow later requests to finalize it."""
        app, finalizer = self._setup.app, self._finalizer
        if not has_port:  # workers of earlier releases could not reach this worker
            await self.guard.finalize(rules.PORTLESS_WORKERS.first_format)
        elif any(queue.concurrency for queue in app.queues.values()):
            await self.guard.finalize(rules.QUEUES.first_format)
        elif app.databases:  # shut out workers of Quorate 0.4, which would repeat a committed step
            await self.guard.finalize(rules.TRANSACTIONAL_STEPS.first_format)
        elif app.limits or app._schedules or any(program.outputs for program in self._setup.programs):
            await self.guard.finalize(rules.FINALIZING.first_format)
        pause_seconds = await finalizer.update()
        self._setup.cancel_at_stop(tasks.repeat(finalizer.update, after=pause_seconds, wake=finalizer.changed))


async def open_storage(setup: WorkerSetup) -> WorkerStorage:
    """Open the store that the worker was given. Raises ConfigError if the app uses another one."""
    table = setup.watcher.table
    opening = open_store(
        setup.client,
        setup.app.name,
        setup.options.store,
        has_run=bool(table.declarations),
        declarations=declarations_for_catalog(setup.declarations | table.declarations, table.format),
        check_workers=check_store_workers,
    )
    storage = WorkerStorage(setup, await setup.stack.enter_async_context(opening))
    if storage.is_external:
        await storage.guard.require("store=", rules.EXTERNAL_STORES)
    return storage
