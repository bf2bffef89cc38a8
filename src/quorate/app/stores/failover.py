"""Keeps the workers of an app on one copy of its database, and their epochs valid when its server changes.

A copy has the ids of its original, so the row ``store-server`` of the app records the server that workers use. A worker
that starts compares its address and its place with that row:

- Both are the same after a restart or a failover.
- One differs after a new URL for the same database, or a new database at the same URL, as after ``pg_upgrade``. It may
  also be a copy, so the worker starts only if no other one serves. Running workers update the row when they follow.
- Both differ for a restored dump. Only ``quorate app adopt`` makes that the app's database.

If the database is also the coordination service, a copy has its own claims and its own row, so any copy is accepted.

This file must not import asyncpg.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple, Protocol, final

import msgspec

from quorate.aio import Client
from quorate.api import op
from quorate.app.common.entropy import random_id
from quorate.app.core.records.slots import CLAIMS
from quorate.app.stores.reserve import commit_with_reserve
from quorate.errors import ConfigError, Indeterminate, NotHappened, Unreachable, Unsupported

__all__ = ["DatabaseServer", "FailoverGuard", "Fence", "current_revision"]

SERVER: Final = "store-server"
ADDRESSES_MAX: Final = 8

_log = logging.getLogger("quorate.app")


class DatabaseServer(msgspec.Struct, frozen=True):
    """The server that has answered."""

    run: str
    """Changes with each restart, failover and restore."""
    place: str
    """Identifies the tables. A standby has the place of its primary."""
    address: str
    """The name of the database and the URL, without credentials."""


class Fence(NamedTuple):
    """The claims at the time of a server change. The new server may have lost the writes that fenced other epochs."""

    revision: int
    epochs: Mapping[str, int]

    def admits(self, claim: str, epoch: int) -> bool:
        """Return whether an epoch was current at the change, or has begun since."""
        return epoch > self.revision or self.epochs.get(claim) == epoch


class _Row(msgspec.Struct, frozen=True):
    cluster: str
    """The id under which the database knows the cluster. Imports and adoptions change it, which invalidates the row."""
    server: DatabaseServer
    aliases: tuple[str, ...] = ()
    """Further addresses that have led to this server."""

    def has_address(self, server: DatabaseServer) -> bool:
        return server.address == self.server.address or server.address in self.aliases


class _Catalog(Protocol):
    @property
    def shown(self) -> str: ...
    async def find(self) -> object: ...


class _Continuity(Protocol):
    server: DatabaseServer | None
    fence: Fence | None

    async def refresh(self) -> None: ...


@final
class FailoverGuard:
    """Accepts or refuses each database server to which the store of one worker connects."""

    def __init__(
        self, client: Client, app: str, cluster: str, catalog: _Catalog, continuity: _Continuity, *, is_alone: bool
    ) -> None:
        self.went_back: Callable[[], object] = lambda: None
        self._client = client
        self._app = app
        self._cluster = cluster
        self._catalog = catalog
        self._continuity = continuity
        self._is_alone = is_alone
        """Whether ``client`` is connected to the same database."""

    async def check(self) -> None:
        """Raise ConfigError if other workers have moved on to another copy of the database."""
        if await self._other_server() is not None:
            await self._continuity.refresh()
            if (recorded := await self._other_server()) is not None:
                raise self._copy_error(recorded)

    async def _other_server(self) -> DatabaseServer | None:
        """Return the recorded server if it is not this worker's. A physical clone differs only in its run."""
        row, own = (await self._read())[0], self._continuity.server
        return None if row is None or (own is not None and _is_same(row.server, own)) else row.server

    async def follow(self, former: DatabaseServer | None, server: DatabaseServer, went_back: bool) -> None:
        """Accept a server, or raise ConfigError. ``former`` is None when the worker starts."""
        if former is None:
            await self._record(None, server)
            return
        if server.place != former.place:
            await self._catalog.find()  # refuses a renamed schema
            if went_back and not self._is_alone:  # and the restore may not even be complete
                raise ConfigError(
                    f"the store {self._catalog.shown} was replaced by a copy that lacks acknowledged commits: put the "
                    f"original back, or stop all workers and run `quorate app adopt {self._app}`"
                )
        try:
            await self._record(former, server)
            revision = await current_revision(self._client)
            claims = [] if went_back else await self._client.range(prefix=CLAIMS)
        except (NotHappened, Indeterminate) as error:
            raise Unreachable(
                f"the store {self._catalog.shown} has a new server, which the cluster has to confirm: {error}"
            ) from None
        self._continuity.fence = Fence(revision, {row.key.decode(): row.create_revision for row in claims})
        if went_back:
            _log.error(
                "the store %s went back in time: it has lost commits that it had acknowledged, as after a failover to "
                "an asynchronous standby. This worker drops its cached state and takes its slots again. Check the "
                "latest changes of the app %s, and replicate synchronously to prevent this",
                self._catalog.shown, self._app,
            )  # fmt: skip
            self.went_back()

    async def _read(self) -> tuple[_Row | None, int]:
        stored = await self._client.get(SERVER)
        if stored is None:
            return None, 0
        try:
            row = msgspec.json.decode(stored.value, type=_Row)
        except msgspec.DecodeError:
            raise Unsupported(
                f"the row {SERVER} of the app {self._app} was written by a later version or by hand: upgrade Quorate"
            ) from None
        return row if row.cluster == self._cluster else None, stored.mod_revision

    async def _record(self, former: DatabaseServer | None, server: DatabaseServer) -> None:
        while True:
            row, revision = await self._read()
            aliases: tuple[str, ...] = ()
            if row is not None:
                is_same, is_known = _is_same(row.server, server), row.has_address(server)
                if is_same and is_known:
                    return
                if not is_same and not self._is_alone:
                    await self._check_replacement(row, former, server)
                if is_same or is_known:
                    others = (address for address in (row.server.address, *row.aliases) if address != server.address)
                    aliases = tuple(others)[: ADDRESSES_MAX - 1]
            write = op.put(SERVER, msgspec.json.encode(_Row(self._cluster, server, aliases)))
            unchanged = self._client.transaction().when(op.mod_revision(SERVER) == revision)
            if await commit_with_reserve(unchanged.then(write)):
                return

    async def _check_replacement(self, row: _Row, former: DatabaseServer | None, server: DatabaseServer) -> None:
        """Raise ConfigError unless a server may take the place of the recorded one."""
        recorded = row.server
        if former is not None:
            is_related = recorded.run == former.run or row.has_address(server)
            if not (is_related and recorded.place in (former.place, server.place)):
                raise self._copy_error(recorded)
            return
        differences = (recorded.place != server.place) + (not row.has_address(server))
        if differences == 2:
            raise self._copy_error(recorded)
        if differences and await self._client.range(prefix=CLAIMS, limit=1):
            raise ConfigError(
                f"the store {self._catalog.shown} is a copy or a successor of the database that running workers of the "
                f"app {self._app} use ({recorded.address}): use that one, or after a failover or an upgrade stop all "
                "workers before you start the first new one"
            )

    def _copy_error(self, recorded: DatabaseServer) -> ConfigError:
        return ConfigError(
            f"the store {self._catalog.shown} is a copy of the database that the workers of the app {self._app} use "
            f"({recorded.address}): use that one, or stop all workers and run `quorate app adopt {self._app}` with "
            "the copy"
        )


def _is_same(one: DatabaseServer, other: DatabaseServer) -> bool:
    return (one.run, one.place) == (other.run, other.place)


async def current_revision(client: Client) -> int:
    """Return a revision that no existing epoch exceeds. Only a write returns the current revision on every service."""
    committed = await commit_with_reserve(client.transaction().then(op.put("store-opened", random_id(4).encode())))
    return committed.revision
