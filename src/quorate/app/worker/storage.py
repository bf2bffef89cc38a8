"""Opens a worker's store, and passes the door."""

from __future__ import annotations

from quorate.app.core.records.format import FORMAT
from quorate.app.door.entrance import convert, refuse_old_workers
from quorate.app.placement.copies import check_store_workers
from quorate.app.placement.membership import check_declarations
from quorate.app.stores.binding import Binding, open_store
from quorate.app.worker.renames import refuse_renamed_classes
from quorate.app.worker.setup import WorkerSetup

__all__ = ["convert_old_data", "open_storage"]


async def open_storage(setup: WorkerSetup) -> Binding:
    """Open the store that the worker was given. Raises ConfigError if the app uses another one, or has old workers."""
    table = setup.watcher.table
    if any(worker.format < FORMAT for worker in table.workers.values()):
        await refuse_old_workers(setup.client, setup.app.name, setup.ttl)
    opening = open_store(
        setup.client,
        setup.app.name,
        setup.options.store,
        has_run=bool(table.declarations),
        declarations=setup.declarations | table.declarations,
        check_workers=check_store_workers,
    )
    return await setup.stack.enter_async_context(opening)


async def convert_old_data(setup: WorkerSetup, binding: Binding) -> None:
    """Convert the app's data if that is needed. There is no way back, so check all else about the worker first."""
    check_declarations(setup.declarations, setup.watcher.table)
    await refuse_renamed_classes(setup, binding)
    await convert(binding, setup.ttl, {name for name, one in setup.definitions.items() if not one.is_workflow})
