"""The apps of a schema, and the cluster to which each belongs."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping
from typing import Final, NamedTuple

import msgspec

from quorate.app.common.entropy import random_id
from quorate.app.core.records.format import marked, unmarked
from quorate.app.core.records.slots import Declaration
from quorate.app.stores.postgres.continuity import Continuity
from quorate.app.stores.postgres.schema import CREATE, REWRITE, TABLES, UPGRADE, UPGRADES, VERSION
from quorate.app.stores.postgres.store import PostgresStore
from quorate.app.tunnel.table import TABLE as TUNNEL_TABLE
from quorate.backends.postgres.schema import TABLES as COORDINATION_TABLES
from quorate.errors import AccessDenied, ConfigError, QuorateError, Rejected, Unreachable, Unsupported
from quorate.postgres.copies import refuse_empty_copy
from quorate.postgres.database import Database
from quorate.postgres.rights import check_readers
from quorate.postgres.sql import HAS_STANDBY
from quorate.postgres.standby import SERVER_START, Standby
from quorate.postgres.url import parse_url

__all__ = ["Catalog", "Registration"]

_DURABLY: Final = "FROM {schema}.quorate_begin()"
_FIND: Final = f"""SELECT app, identity, cluster, is_complete, components, {HAS_STANDBY}, {SERVER_START}
    FROM {{schema}}.quorate_apps WHERE name = $1"""

WORKER_LIST_SECONDS: Final = 2.0
"""How long a worker waits to be added to the list of this database's workers, or removed from it."""
# The list of workers is kept in quorate_writers, whose old rows every release deletes. The name of a row is this prefix
# and the entry in hexadecimal digits. The prefix identifies the running server, so a copy of the database lists no
# workers.
_WORKER_PREFIX: Final = "'user' || encode(sha256(convert_to($1::text || {schema}.quorate_server(), 'UTF8')), 'hex')"
_ASYNC_COMMIT: Final = "set_config('synchronous_commit', 'off', true)"
_ADD_WORKER: Final = f"""INSERT INTO {{schema}}.quorate_writers SELECT {_WORKER_PREFIX} || $2, 0, now()
    FROM {_ASYNC_COMMIT} ON CONFLICT (writer) DO UPDATE SET written_at = now()"""
_REMOVE_WORKER: Final = f"""DELETE FROM {{schema}}.quorate_writers USING {_ASYNC_COMMIT}
    WHERE writer = (SELECT {_WORKER_PREFIX} || $2)"""
_LIST_WORKERS: Final = f"""SELECT substr(writer, length({_WORKER_PREFIX}) + 1) FROM {{schema}}.quorate_writers
    WHERE writer BETWEEN (SELECT {_WORKER_PREFIX}) AND (SELECT {_WORKER_PREFIX} || 'g')
    AND written_at > now() - make_interval(secs => $2)
    ORDER BY written_at DESC LIMIT $3"""


class Registration(NamedTuple):
    """The row of an app."""

    number: int
    identity: str
    """A random id that identifies this copy of the state, whichever URL leads to it."""
    cluster: str
    """The random id under which a cluster uses it; empty before the first worker starts."""
    is_complete: bool
    """False while an import is writing."""
    components: dict[str, Declaration]


class Catalog:
    """Reads and changes the registration of one app, in a database or at its URL."""

    def __init__(self, database: Database | str, app: str) -> None:
        self.database: Final = Database(parse_url(database)) if isinstance(database, str) else database
        self.shown: Final = self.database.url.shown
        self.app: Final = app
        self._continuities: list[Continuity] = []

    @property
    def continuity(self) -> Continuity | None:
        """Runs the statements of the worker that has opened its store here, if one has."""
        return next((one for one in self._continuities if one.is_attached), None)

    def close(self) -> None:
        """Close the connections, also those of the stores that were opened here."""
        self.database.close()

    def open_store(self, registration: Registration, cluster: str) -> PostgresStore:
        """Return the store of the app, which works while the app is assigned to ``cluster``."""
        store = PostgresStore(self.database, registration.number, cluster)
        self._continuities.append(store.continuity)
        return store

    async def check_readers(self) -> None:
        """Raise ConfigError if Quorate's tables are in the schema ``public``, and anybody can read them."""
        with contextlib.suppress(Unreachable):  # a failed check must not keep a worker from starting
            await check_readers(self.database, (*TABLES, *COORDINATION_TABLES, TUNNEL_TABLE))

    async def has_table(self, name: str) -> bool:
        """Return whether the schema has a table."""
        query = "SELECT 1 FROM pg_catalog.pg_tables WHERE schemaname = $1 AND tablename = $2"
        return bool(await self.database.fetch(query, self.database.url.schema, name))

    async def _has_tables(self, *, may_be_renamed: bool = False) -> bool:
        """Return whether the tables exist. Raises if this release must not use them."""
        if not await self.has_table("quorate_version"):
            return False
        [(version,)] = await self.database.fetch("SELECT max(version) FROM {schema}.quorate_version")
        if version is None:
            await refuse_empty_copy(self.database, TABLES)
            raise Unreachable(
                f"the store {self.shown} is unavailable: the table quorate_version is empty, as during pg_restore; let "
                "the restore finish, or restore a complete dump"
            )
        if version != VERSION:
            raise Unsupported(
                f"the tables of the store {self.shown} have version {version}, and this release supports version "
                f"{VERSION}: upgrade Quorate"
            )
        if not may_be_renamed and (former := await self._former_name()):
            raise ConfigError(
                f"the schema of the store {self.shown} was renamed, and its functions would still act on the schema "
                f"{former}: rename it back, or run `quorate app adopt {self.app} --renamed`"
            )
        return True

    async def _former_name(self) -> str | None:
        """Return the schema that the functions name in their text, unless it is their own."""
        schema = self.database.url.schema
        query = (
            "SELECT prosrc FROM pg_catalog.pg_proc p JOIN pg_catalog.pg_namespace n ON n.oid = pronamespace "
            "WHERE nspname = $1 AND proname = 'quorate_check'"
        )
        for (source,) in await self.database.fetch(query, schema):
            match = re.search(r'"([^"]+)"\.quorate_apps', source)
            if match is not None and match[1] != schema:
                return match[1]
        return None

    async def _upgrades(self) -> int:
        if not await self.has_table("quorate_upgrades"):
            return 0
        return (await self.database.fetch("SELECT max(number) FROM {schema}.quorate_upgrades"))[0][0] or 0

    async def upgrade(self) -> None:
        """Upgrade the tables of an earlier release. Raises AccessDenied with the statement if this role may not."""
        if await self._upgrades() >= UPGRADES:
            return
        try:
            await self.database.fetch(UPGRADE)
        except AccessDenied:
            raise AccessDenied(
                f"the tables of the store {self.shown} need an upgrade, which takes their owner's role and the right "
                "CREATE on the schema. Start one worker with such a role, or have an administrator run this "
                f"statement; running workers can go on:\n{self.database.expand(UPGRADE)};"
            ) from None
        except ConfigError, Rejected:
            if await self._upgrades() < UPGRADES:  # above READ COMMITTED, the statement misses another worker's upgrade
                raise

    async def follow_rename(self) -> None:
        """Make the functions of a renamed schema act on that schema."""
        if await self._has_tables(may_be_renamed=True) and await self._former_name():
            if (upgrades := await self._upgrades()) > UPGRADES:
                raise Unsupported(
                    f"a later release has made upgrade {upgrades} of the store {self.shown}: use that one"
                )
            await self.database.fetch(REWRITE)

    async def find(self) -> Registration | None:
        """Return the registration, or None. Changes nothing.

        This waits until a synchronous standby has the registration, because the cluster may record it for good.
        """
        while await self._has_tables() and (rows := await self.database.fetch(_FIND, self.app)):
            [(*fields, components, has_standby, server)] = rows
            if not has_standby or await Standby(self.database).confirm() == server:
                stored = msgspec.json.decode(components, type=dict[str, Declaration])
                return Registration._make((*fields, {name: unmarked(one) for name, one in stored.items()}))
        return None

    async def register(self) -> Registration:
        """Return the registration, after creating the tables and the row if they are missing."""
        if not await self._has_tables():
            try:
                await self.database.fetch(CREATE)
            except QuorateError:
                if not await self._has_tables():  # above READ COMMITTED, the statement misses another worker's tables
                    raise
        query = f"INSERT INTO {{schema}}.quorate_apps (name, identity) SELECT $1, $2 {_DURABLY} ON CONFLICT DO NOTHING"
        while (registration := await self.find()) is None:
            await self.database.fetch(query, self.app, random_id(16))
        return registration

    async def claim(self, cluster: str) -> str:
        """Assign the app to a cluster unless it has one. Return its cluster."""
        [(owner,)] = await self.database.fetch(
            f"UPDATE {{schema}}.quorate_apps SET cluster = coalesce(nullif(cluster, ''), $2) {_DURABLY} "
            "WHERE name = $1 RETURNING cluster",
            self.app, cluster,
        )  # fmt: skip
        return str(owner)

    async def assign(self, registration: Registration, cluster: str, *, is_complete: bool) -> None:
        """Assign the app to a cluster and forget all epochs. The former cluster can neither read nor write any more."""
        await self.database.fetch("CALL {schema}.quorate_assign($1, $2, $3)", registration.number, cluster, is_complete)

    async def declare(self, cluster: str, components: Mapping[str, Declaration]) -> None:
        """Record the components, so that a new cluster learns their numbers of slots, and mark the state complete."""
        await self.database.fetch(
            f"UPDATE {{schema}}.quorate_apps SET components = $3, is_complete = true {_DURABLY} "
            "WHERE name = $1 AND cluster = $2",
            self.app, cluster, msgspec.json.encode({name: marked(one) for name, one in components.items()}).decode(),
        )  # fmt: skip

    async def highest_epoch(self, registration: Registration) -> int:
        """Return the highest epoch at which a slot was taken, or 0."""
        query = "SELECT max(epoch) FROM {schema}.quorate_slots WHERE app = $1"
        return (await self.database.fetch(query, registration.number))[0][0] or 0

    async def read_schema_identity(self) -> tuple[object, ...]:
        """Return an identity of this schema that is the same for all its URLs, and differs between its copies."""
        query = "SELECT extract(epoch FROM pg_postmaster_start_time())::text, current_database()::text"
        return (*(await self.database.fetch(query))[0], self.database.url.schema)

    # The workers that use this database; see placement/copies.py

    async def add_worker(self, entry: bytes) -> None:
        """Add a worker to the list, or renew its entry."""
        await self.database.fetch(_ADD_WORKER, self.app, entry.hex(), timeout=WORKER_LIST_SECONDS)

    async def remove_worker(self, entry: bytes) -> None:
        """Remove a worker from the list."""
        await self.database.fetch(_REMOVE_WORKER, self.app, entry.hex(), timeout=WORKER_LIST_SECONDS)

    async def list_workers(self, seconds: float, limit: int) -> list[bytes]:
        """Return the entries that were renewed in the last ``seconds``, the latest first."""
        if not await self.has_table("quorate_writers"):
            return []
        return [bytes.fromhex(row[0]) for row in await self.database.fetch(_LIST_WORKERS, self.app, seconds, limit)]
