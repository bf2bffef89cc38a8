"""Opens a worker's store, and passes the door."""

from __future__ import annotations

import asyncio

from quorate.app.core.records.format import FORMAT
from quorate.app.door.enqueued import OLD_GUARD, follow_old_callers
from quorate.app.door.entrance import convert, find_old_tasks, refuse_old_workers
from quorate.app.placement.copies import check_store_workers
from quorate.app.placement.membership import check_declarations
from quorate.app.placement.table import Table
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
    watcher, table = setup.watcher, setup.watcher.table
    tasks = {program.name: program for program in setup.programs if program.queued is not None}
    old_tasks = [name for name in find_old_tasks(table.declarations, tasks) if not _is_offered_with_slots(table, name)]
    check_declarations({name: one for name, one in setup.declarations.items() if name not in old_tasks}, table)
    await refuse_renamed_classes(setup, binding)
    if old_tasks or not binding.record.is_converted:
        plain = {name for name, one in setup.definitions.items() if not (one.is_workflow or one.is_task)}
        await convert(binding, setup.ttl, plain, tasks)
        while find_old_tasks(table.declarations, tasks):
            await watcher.change(1.0)
    if await setup.client.get(OLD_GUARD) is not None:
        setup.cancel_at_stop(asyncio.create_task(follow_old_callers(binding, watcher, setup.get_name, tasks)))


def _is_offered_with_slots(table: Table, name: str) -> bool:
    """Return whether a running worker declares a workflow or a component with this name."""
    return any(offer.task is None for component, offer in table.offers() if component == name)
