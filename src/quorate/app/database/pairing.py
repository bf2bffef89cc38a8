"""Pairs an app with its database, so that the work of one site never runs against the data of another.

The database has a random id in a row of ``quorate_marks``, which survives every way of moving it. The first worker
records that id in the cluster, and a worker that finds another one is refused.

A copy of the database has the same id. So the record also has the *place* of the database: the running server and its
tables. A worker that finds another place, as it does after each restart of the server, compares it with the present
place of a running relay.

The same database may also be used by an app of the same name in another cluster. Before a cluster records a used
database, it therefore leaves a *bait* in the outbox, which any running relay deletes.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from typing import Any, Final, final

import msgspec

from quorate.aio import Client
from quorate.api import op
from quorate.app.common.entropy import random_bits, random_id
from quorate.app.database import tables
from quorate.app.database.drivers import Dialect, Script, SqlPool
from quorate.app.database.rows import BAIT, FORMAT, INSERT, OutboxTable, app_column_value
from quorate.app.placement.table import DATABASES
from quorate.app.stores.reserve import commit_with_reserve
from quorate.errors import ConfigError

__all__ = ["Pairing", "read_place"]

BAIT_SECONDS: Final = 1.0
"""How long a bait waits. A relay polls ten times as often."""

_SELECT_ID: Final = "SELECT entry FROM quorate_marks WHERE app = ? AND step = 'id'"
_INSERT_ID: Final = (
    "INSERT INTO quorate_marks (app, step, workflow, run, entry) VALUES (?, 'id', '', ?, ?) ON CONFLICT DO NOTHING"
)
_SELECT_PLACE: Final = """SELECT concat_ws(' ', extract(epoch FROM pg_postmaster_start_time()), current_database(),
    'quorate_outbox'::regclass::oid)"""


class _Record(msgspec.Struct, frozen=True):
    """The row of a database under ``DATABASES``."""

    id: str
    place: str


def read_place(dialect: Dialect) -> Script[str]:
    """Return a text that is the same for all connections to a database at one time, and differs for a copy."""
    if dialect == "postgresql":
        return str((yield (_SELECT_PLACE,))[0][0])
    return str(os.stat((yield ("SELECT file FROM pragma_database_list WHERE name = 'main'",))[0][0]).st_ino)


async def _wait_for_relays() -> None:
    await asyncio.sleep(BAIT_SECONDS)


@final
class Pairing:
    """Checks one database of a worker.

    ``run`` runs a script in it, with a context of the pool. ``ask_relay`` returns the place of the running relay's
    database, or None if no relay answers.
    """

    def __init__(
        self, client: Client, app: str, name: str, pool: SqlPool, run: Callable[..., Awaitable[Any]],
        ask_relay: Callable[[], Awaitable[str | None]],
    ) -> None:  # fmt: skip
        self._client, self._app, self._name, self._pool = client, app, name, pool
        self._run, self._ask_relay = run, ask_relay
        self._key, self._owner = DATABASES + name, app_column_value(app, name)

    async def check(self) -> bool:
        """Raise ConfigError if the database is not the app's. Return False if it cannot tell yet, as in an outage."""
        try:
            await self._check()
        except tables.MissingTables:
            if await self._client.get(self._key) is None:
                return False
            raise self._other_database("lacks Quorate's tables, so it is not") from None
        except ConfigError:
            raise
        except Exception:  # each driver has its own exception classes
            return False
        return True

    async def _check(self) -> None:
        row = await self._client.get(self._key)  # first, because it is written last
        id, place = await self._run(self._read())
        if row is None:
            if id and await self._is_relayed() and await self._client.get(self._key) is None:
                raise ConfigError(
                    f"an app {self._app} of another cluster takes the rows of the database {self._name}: give all "
                    "workers the same QUORATE_URL, or give this app another name or its own database"
                )
            id = id or await self._write(self._create_id())
            put = op.put(self._key, msgspec.json.encode(_Record(id, place)))
            if not await commit_with_reserve(self._client.transaction().when(op.missing(self._key)).then(put)):
                await self._check()
            return
        record = msgspec.json.decode(row.value, type=_Record)
        if id != record.id:
            raise self._other_database("is not")
        if place != record.place:
            await self._compare_with_relay(place)
            put = op.put(self._key, msgspec.json.encode(_Record(id, place)))
            await commit_with_reserve(self._client.transaction().then(put))

    async def _compare_with_relay(self, place: str) -> None:
        while await self._ask_relay() not in (None, place):
            before, (_, place) = place, await self._run(self._read())
            if place == before:  # otherwise the server has restarted meanwhile
                raise ConfigError(
                    f"the database {self._name} is a copy of the one that the running workers of the app {self._app} "
                    "use: give this site its own QUORATE_URL, or stop those workers if the copy replaces the original"
                )

    async def _is_relayed(self) -> bool:
        """Return whether a relay polls the outbox. A role that may not insert rows cannot find that out."""

        def leave_bait() -> Script[None]:
            yield INSERT, random_bits(63), self._owner, BAIT, b"", "", 0.0, FORMAT, b""

        try:
            await self._write(leave_bait())
        except Exception:  # each driver has its own exception classes
            return False
        await _wait_for_relays()
        return not await self._write(OutboxTable(self._owner, self._pool.dialect).delete_baits())

    def _write(self, script: Script[Any]) -> Awaitable[Any]:
        return self._run(script, self._pool.transaction("read committed"))

    def _read(self) -> Script[tuple[str, str]]:
        rows = yield _SELECT_ID, self._owner
        return rows[0][0] if rows else "", (yield from read_place(self._pool.dialect))

    def _create_id(self) -> Script[str]:
        yield _INSERT_ID, self._owner, b"", random_id(16)
        return str((yield _SELECT_ID, self._owner)[0][0])

    def _other_database(self, relation: str) -> ConfigError:
        return ConfigError(
            f"the database {self._name} {relation} the one with which the app {self._app} has run at this URL. If this "
            'is another site, give it its own QUORATE_URL, or another name for the app (OPTIONS["name"] in Django\'s '
            f"TASKS). If it replaces that database, run `quorate app adopt {self._app} --database {self._name}`"
        )
