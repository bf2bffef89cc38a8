"""Keeps old and new workers apart, and lets one new worker convert the app's data while the others wait.

The converter first gives the app's record the new version, which old workers refuse, and then looks for old workers.
An old worker registers first and checks the record next, so one of the two always notices the other. The record says
that the data needs a conversion until the last step is done, so no new worker joins earlier.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from types import MappingProxyType
from typing import Final

import msgspec
from msgspec.structs import replace

from quorate.aio import Client, Session
from quorate.api import op
from quorate.app.common.batches import in_batches
from quorate.app.core.records.format import FORMAT
from quorate.app.core.records.slots import Declaration
from quorate.app.door.conversion import CONVERTER, POLL_SECONDS, PROGRESS, Conversion, read_progress
from quorate.app.door.enqueued import convert_enqueued
from quorate.app.door.journals import convert_journals
from quorate.app.door.placing import without_staging
from quorate.app.door.receipts import RECEIPTS, delete_finished_receipts, name_senders
from quorate.app.door.tasks import convert_task
from quorate.app.placement.table import COMPONENTS, Table, decode_worker, put_declaration
from quorate.app.placement.watcher import read_rows_of_live_workers
from quorate.app.stores.binding import RECORD, Binding, StoreRecord, read_record
from quorate.app.stores.reserve import commit_with_reserve
from quorate.app.tasks.stores.opening import open_task_store
from quorate.app.workflows.replay.program import Program
from quorate.backends.service import KeyReserved
from quorate.errors import ConfigError
from quorate.recipes.claims import guarded_rows_max

__all__ = ["convert", "describe_conversion", "find_old_tasks", "refuse_old_workers"]

NO_PROGRAMS: Final[Mapping[str, Program]] = MappingProxyType({})
OBSOLETE_ROWS: Final = (RECEIPTS, "live/finalize", "live/finalize-5", "live/finalize-6", "live/finalize-7")
LEASES_WAITED: Final = 3
"""For how many of its own leases a new worker waits for old ones, which may be stopping or dead."""
NAMES_MAX: Final = 10
REPORT_SECONDS: Final = 5.0

_log = logging.getLogger("quorate.app")


async def refuse_old_workers(client: Client, app: str, ttl: float) -> None:
    """Return once the app has no worker of an earlier release. Raises ConfigError if one stays."""
    deadline, has_warned = time.monotonic() + LEASES_WAITED * ttl, False
    while True:
        workers = [decode_worker(row.value) for row in await read_rows_of_live_workers(client)]
        if not (old := [worker.name for worker in workers if worker.format < FORMAT]):
            return
        names = ", ".join(old[:NAMES_MAX]) + (f" and {len(old) - NAMES_MAX} more" if len(old) > NAMES_MAX else "")
        if time.monotonic() >= deadline:
            raise ConfigError(
                f"the app {app} has workers of an earlier release of Quorate ({names}): stop all of them, and then "
                "start the new ones"
            )
        if not has_warned:
            _log.warning("waiting for the workers of an earlier release to leave the app %s: %s", app, names)
            has_warned = True
        await asyncio.sleep(POLL_SECONDS)


async def describe_conversion(client: Client) -> str | None:
    """Return how far the conversion of an app that has run has come, or None if it needs none."""
    record = await StoreRecord.read(client)
    if record.is_converted:
        return None
    if (converter := await client.get(CONVERTER)) is None:
        return "waits for a worker of this release"
    return f"{await read_progress(client, record.generation)}, in {converter.value.decode()}"


def find_old_tasks(declarations: Mapping[str, Declaration], tasks: Iterable[str]) -> list[str]:
    """Return those of a worker's tasks that the app has declared with slots, as earlier releases did."""
    return sorted(name for name in tasks if name in declarations and declarations[name].kind == "sharded")


async def convert(
    binding: Binding, ttl: float, plain_components: set[str], programs: Mapping[str, Program] = NO_PROGRAMS
) -> None:
    """Return once the app's data has the present format. Raises ConfigError if an old worker has joined.

    ``plain_components`` are those that this worker knows not to be workflows, and ``programs`` are its tasks.
    """
    client, app, report_at = binding.client, binding.app, 0.0

    async def describe_work() -> str | None:
        if (state := await describe_conversion(client)) is not None:
            return state
        old_tasks = find_old_tasks((await _read_table(client)).declarations, programs)
        return f"its task {old_tasks[0]} is next" if old_tasks else None

    async with await client.session(ttl, label=f"converter of {app}") as session:
        while not await _become_converter(client, session):
            if (state := await describe_work()) is None:
                return
            if time.monotonic() >= report_at:
                _log.info("waiting for the conversion of the app %s: %s", app, state)
                report_at = time.monotonic() + REPORT_SECONDS
            await asyncio.sleep(POLL_SECONDS)
        # Read the record again. A command changes it first and looks for a converter next.
        stored, revision = await read_record(client)
        record = stored or binding.record
        binding.check_same_state(record)
        async with open_task_store(client, binding.catalog) as store:

            async def begin(declarations: Mapping[str, Declaration]) -> Conversion:
                progress, tasks = await read_progress(client, record.generation), without_staging(store)
                return Conversion(binding, session, progress, declarations, plain_components, programs, tasks)

            if record.is_converted:
                await _convert_tasks(await begin((await _read_table(client)).declarations))
                await client.delete(PROGRESS)
            else:
                await _convert_alone(binding, session, revision, ttl, begin)


async def _convert_tasks(conversion: Conversion) -> None:
    for name in find_old_tasks(conversion.declarations, conversion.programs):
        _log.info("converting the task %s of the app %s", name, conversion.binding.app)
        await convert_task(conversion, conversion.programs[name])


STEPS: Final[dict[str, Callable[[Conversion], Awaitable[None]]]] = {
    "journals": convert_journals,
    "senders of messages": name_senders,
    "receipts": delete_finished_receipts,
    "tasks": _convert_tasks,
    "enqueued tasks": convert_enqueued,
}
"""The steps in their order. Their names are shown and stored as the progress."""


async def _become_converter(client: Client, session: Session) -> bool:
    write = op.put(CONVERTER, f"process {os.getpid()} on {socket.gethostname()}".encode(), owned=True)
    with contextlib.suppress(KeyReserved):
        if_free = client.transaction().when(op.missing(CONVERTER))
        return bool(await commit_with_reserve(if_free.then(write), session=session))
    return False


async def _convert_alone(
    binding: Binding, session: Session, revision: int, ttl: float,
    begin: Callable[[Mapping[str, Declaration]], Awaitable[Conversion]],
) -> None:  # fmt: skip
    client, app = binding.client, binding.app

    async def write_record(*writes: op.Operation[object], needs_conversion: bool) -> int:
        record = replace(binding.record, version=FORMAT, needs_conversion=needs_conversion)
        if_unchanged = client.transaction().when(op.mod_revision(RECORD) == revision)
        transaction = if_unchanged.then(op.put(RECORD, msgspec.json.encode(record)), *writes)
        if not (committed := await commit_with_reserve(transaction, session=session)):
            raise ConfigError(f"a command has changed the store of the app {app} during its conversion: start again")
        return committed.revision

    revision = await write_record(needs_conversion=True)
    _log.warning("converting the data of the app %s; workers of earlier releases cannot start any more", app)
    declarations = await _mark_declarations(binding, session)
    await refuse_old_workers(client, app, ttl)
    conversion, names = await begin(declarations), list(STEPS)
    for name in names[names.index(conversion.progress.step) if conversion.progress.step in names else 0 :]:
        await conversion.begin(name)
        await STEPS[name](conversion)
    await _convert_tasks(conversion)  # a worker with other tasks may have passed that step
    await write_record(*map(op.delete, (PROGRESS, *OBSOLETE_ROWS)), needs_conversion=False)
    _log.warning("the data of the app %s is converted", app)


async def _read_table(client: Client) -> Table:
    """Return a table that has only the declarations."""
    table = Table()
    for row in await client.range(prefix=COMPONENTS):
        table.put(row.key, row.value, row.create_revision, row.mod_revision, 0)
    return table


async def _mark_declarations(binding: Binding, session: Session) -> dict[str, Declaration]:
    """Store all declarations in the form that old workers refuse, and return them."""
    client, table = binding.client, await _read_table(binding.client)
    for names in in_batches(list(table.declarations), guarded_rows_max(client.capabilities)):
        conditions = [op.mod_revision(COMPONENTS + name) == table.declaration_revisions[name] for name in names]
        writes = [put_declaration(name, table.declarations[name]) for name in names]
        if not await commit_with_reserve(client.transaction().when(*conditions).then(*writes), session=session):
            return await _mark_declarations(binding, session)  # `quorate app remove` has changed one
    if binding.catalog is not None:
        registration = await binding.record.find_registration(binding.catalog)
        await binding.catalog.declare(binding.record.cluster, registration.components)
    return table.declarations
