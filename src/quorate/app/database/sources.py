"""Finds out whether the row that starts a run exists: in an outbox, or in the staging area of ``enqueue``."""

from __future__ import annotations

import re
from typing import Final, final

from quorate.aio import Client
from quorate.app.calling.caller import Caller
from quorate.app.database.relay import define_relay
from quorate.app.delivery.relay_state import RelayState
from quorate.app.delivery.row_starts import ENQUEUE_SOURCE, RELAY_PREFIX, SourceRow, read_relay_head
from quorate.app.model.definition import Declarer, Definition
from quorate.app.placement.table import Table
from quorate.app.state.key import Storage
from quorate.app.tasks.stores.keys import get_rows
from quorate.errors import Unreachable

__all__ = ["SourceReader"]

RELAY_SECONDS: Final = 10.0
"""The timeout of a request to a relay. It is long enough for another worker to take over the relay."""
_OUTBOX_ROW: Final = re.compile(rb"(-?[0-9a-f]{1,16})\.(-?[0-9a-f]{1,16})")


@final
class SourceReader:
    """Checks for ``RowSources`` whether rows exist.

    For the rows of an outbox it asks the outbox's relay, so this worker needs no access to the outbox's database.
    """

    def __init__(self, app: Declarer, client: Client, table: Table, caller: Caller, storage: Storage) -> None:
        self._app, self._client, self._table, self._caller, self._storage = app, client, table, caller, storage
        self._relays: dict[str, Definition] = {}

    async def has_rows(self, relay: str, rows: list[SourceRow]) -> list[bool]:
        """Return whether each row can still start a run. Raises the errors of a read."""
        database = relay.removeprefix(RELAY_PREFIX)
        if f"{database}/".encode() == ENQUEUE_SOURCE:
            return await self._has_staged_rows(rows)
        if not any(relay in worker.offers for worker in self._table.workers.values()):
            # No worker declares the database, but a later version of the app may. If the relay did not shut down
            # cleanly, the outbox may still hold rows that have started runs, and would start them again.
            if (
                relay in self._table.declarations
                and RelayState.of(await read_relay_head(self._storage, relay)).is_sending
            ):
                raise Unreachable(
                    f"no worker declares the database {database}, whose outbox may still have the rows of ended runs: "
                    f"run a version that declares it, or `quorate app remove {self._app.name} {relay}`"
                )
            return [False] * len(rows)
        if relay not in self._relays:
            self._relays[relay] = define_relay(self._app, database)
        definition, matches = self._relays[relay], [_OUTBOX_ROW.fullmatch(row.id) for row in rows]
        ids = [(int(match[1], 16), int(match[2], 16)) if match else (0, 0) for match in matches]
        reference = self._caller.reference(definition, b"", 0, RELAY_SECONDS)
        answers: list[bool] = await self._caller.call(reference, definition.methods["has_rows"], (ids,), {})
        return answers

    async def _has_staged_rows(self, rows: list[SourceRow]) -> list[bool]:
        keys = [(task, id.decode()) for task, id in rows]
        found = await self._client._runner.run(get_rows(self._client._core, keys, None))
        # After a migration to the cluster, the keys have the runs themselves. Only those name a source.
        return [stored is not None and not stored.row.source for stored in found]
