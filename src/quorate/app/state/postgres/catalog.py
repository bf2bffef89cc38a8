"""The apps of a schema, and the cluster to which each belongs."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from typing import Final, NamedTuple

import msgspec

from quorate.app.model.slots import Declaration
from quorate.app.state.postgres.database import Database
from quorate.app.state.postgres.schema import CREATE, VERSION
from quorate.app.state.postgres.store import PostgresStore
from quorate.app.state.postgres.url import parse_url
from quorate.errors import QuorateError, Unsupported

__all__ = ["Catalog", "Registration"]

_DURABLY: Final = "FROM {schema}.quorate_begin()"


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
    """Reads and changes the registration of one app."""

    def __init__(self, url: str, app: str) -> None:
        self._database = Database(parse_url(url))
        self.shown: Final = self._database.url.shown
        self._app = app

    def close(self) -> None:
        """Close the connections, also those of the stores that were opened here."""
        self._database.close()

    def open_store(self, registration: Registration, cluster: str) -> PostgresStore:
        """Return the store of the app, which works while the app is assigned to ``cluster``."""
        return PostgresStore(self._database, registration.number, cluster)

    async def _has_tables(self) -> bool:
        url = self._database.url
        query = "SELECT 1 FROM pg_catalog.pg_tables WHERE schemaname = $1 AND tablename = 'quorate_version'"
        if not await self._database.fetch(query, url.schema):
            return False
        [(version,)] = await self._database.fetch("SELECT max(version) FROM {schema}.quorate_version")
        if version != VERSION:
            raise Unsupported(
                f"the tables of the store {url.shown} have version {version}, and this release supports version "
                f"{VERSION}: upgrade Quorate"
            )
        return True

    async def find(self) -> Registration | None:
        """Return the registration, or None. Writes nothing."""
        query = "SELECT app, identity, cluster, is_complete, components FROM {schema}.quorate_apps WHERE name = $1"
        if not await self._has_tables() or not (rows := await self._database.fetch(query, self._app)):
            return None
        return Registration._make((*rows[0][:4], msgspec.json.decode(rows[0][4], type=dict[str, Declaration])))

    async def register(self) -> Registration:
        """Return the registration, after creating the tables and the row if they are missing."""
        if not await self._has_tables():
            try:
                await self._database.fetch(CREATE)
            except QuorateError:
                if not await self._has_tables():  # above READ COMMITTED, the statement misses another worker's tables
                    raise
        query = f"INSERT INTO {{schema}}.quorate_apps (name, identity) SELECT $1, $2 {_DURABLY} ON CONFLICT DO NOTHING"
        while (registration := await self.find()) is None:
            await self._database.fetch(query, self._app, secrets.token_hex(16))
        return registration

    async def claim(self, cluster: str) -> str:
        """Assign the app to a cluster unless it has one. Return its cluster."""
        [(owner,)] = await self._database.fetch(
            f"UPDATE {{schema}}.quorate_apps SET cluster = coalesce(nullif(cluster, ''), $2) {_DURABLY} "
            "WHERE name = $1 RETURNING cluster",
            self._app, cluster,
        )  # fmt: skip
        return str(owner)

    async def assign(self, registration: Registration, cluster: str, *, is_complete: bool) -> None:
        """Assign the app to a cluster and forget all epochs. The former cluster can neither read nor write any more."""
        await self._database.fetch(
            "CALL {schema}.quorate_assign($1, $2, $3)", registration.number, cluster, is_complete
        )

    async def declare(self, cluster: str, components: Mapping[str, Declaration]) -> None:
        """Record the components, so that a new cluster learns their numbers of slots, and mark the state complete."""
        await self._database.fetch(
            f"UPDATE {{schema}}.quorate_apps SET components = $3, is_complete = true {_DURABLY} "
            "WHERE name = $1 AND cluster = $2",
            self._app, cluster, msgspec.json.encode(components).decode(),
        )  # fmt: skip

    async def highest_epoch(self, registration: Registration) -> int:
        """Return the highest epoch at which a slot was taken, or 0."""
        query = "SELECT max(epoch) FROM {schema}.quorate_slots WHERE app = $1"
        return (await self._database.fetch(query, registration.number))[0][0] or 0
