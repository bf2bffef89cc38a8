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
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec
from msgspec.structs import replace

from quorate.aio import Client, Session
from quorate.api import op
from quorate.app.common.batches import in_batches
from quorate.app.core.records.format import FORMAT
from quorate.app.core.records.slots import Declaration
from quorate.app.door.conversion import CONVERTER, POLL_SECONDS, PROGRESS, Conversion, read_progress
from quorate.app.door.journals import convert_journals
from quorate.app.door.receipts import RECEIPTS, delete_finished_receipts, name_senders
from quorate.app.placement.table import COMPONENTS, Table, decode_worker, put_declaration
from quorate.app.placement.watcher import read_rows_of_live_workers
from quorate.app.stores.binding import RECORD, Binding, StoreRecord, read_record
from quorate.app.stores.reserve import commit_with_reserve
from quorate.backends.service import KeyReserved
from quorate.errors import ConfigError
from quorate.recipes.claims import guarded_rows_max

__all__ = ["convert", "describe_conversion", "refuse_old_workers"]

STEPS: Final[dict[str, Callable[[Conversion], Awaitable[None]]]] = {
    "journals": convert_journals,
    "senders of messages": name_senders,
    "receipts": delete_finished_receipts,
}
"""The steps in their order. Their names are shown and stored as the progress."""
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


async def convert(binding: Binding, ttl: float, plain_components: set[str]) -> None:
    """Return once the app's data has the present format. Raises ConfigError if an old worker has joined.

    ``plain_components`` are those that this worker knows not to be workflows.
    """
    client, app, report_at = binding.client, binding.app, 0.0
    if binding.record.is_converted:
        return
    async with await client.session(ttl, label=f"converter of {app}") as session:
        while not await _become_converter(client, session):
            if (state := await describe_conversion(client)) is None:
                return
            if time.monotonic() >= report_at:
                _log.info("waiting for the conversion of the app %s: %s", app, state)
                report_at = time.monotonic() + REPORT_SECONDS
            await asyncio.sleep(POLL_SECONDS)
        # Read the record again. A command changes it first and looks for a converter next.
        stored, revision = await read_record(client)
        record = stored or binding.record
        binding.check_same_state(record)
        if not record.is_converted:
            await _convert_alone(binding, session, revision, ttl, plain_components)


async def _become_converter(client: Client, session: Session) -> bool:
    write = op.put(CONVERTER, f"process {os.getpid()} on {socket.gethostname()}".encode(), owned=True)
    with contextlib.suppress(KeyReserved):
        if_free = client.transaction().when(op.missing(CONVERTER))
        return bool(await commit_with_reserve(if_free.then(write), session=session))
    return False


async def _convert_alone(
    binding: Binding, session: Session, revision: int, ttl: float, plain_components: set[str]
) -> None:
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
    progress = await read_progress(client, binding.record.generation)
    conversion, names = Conversion(binding, session, progress, declarations, plain_components), list(STEPS)
    for name in names[names.index(progress.step) if progress.step in names else 0 :]:
        await conversion.begin(name)
        await STEPS[name](conversion)
    await write_record(*map(op.delete, (PROGRESS, *OBSOLETE_ROWS)), needs_conversion=False)
    _log.warning("the data of the app %s is converted", app)


async def _mark_declarations(binding: Binding, session: Session) -> dict[str, Declaration]:
    """Store all declarations in the form that old workers refuse, and return them."""
    client, table = binding.client, Table()
    for row in await client.range(prefix=COMPONENTS):
        table.put(row.key, row.value, row.create_revision, row.mod_revision, 0)
    for names in in_batches(list(table.declarations), guarded_rows_max(client.capabilities)):
        conditions = [op.mod_revision(COMPONENTS + name) == table.declaration_revisions[name] for name in names]
        writes = [put_declaration(name, table.declarations[name]) for name in names]
        if not await commit_with_reserve(client.transaction().when(*conditions).then(*writes), session=session):
            return await _mark_declarations(binding, session)  # `quorate app remove` has changed one
    if binding.catalog is not None:
        registration = await binding.record.find_registration(binding.catalog)
        await binding.catalog.declare(binding.record.cluster, registration.components)
    return table.declarations
