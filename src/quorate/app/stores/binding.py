"""Ties an app to one store, so that no worker mistakes an empty store for the app's state.

The row ``store`` of the app records the store. An app that has run without this row uses the cluster. Where
PostgreSQL takes the place of the cluster, its own database is the store that "cluster" stands for.

A database and a cluster know each other by random ids, because both can have many URLs. The first worker registers the
app in the database, records that in the cluster, and then enters the cluster in the database. Each step keeps what a
faster worker has written, and any worker completes the steps of one that died. A copy of the database has the same
ids; failover.py distinguishes it from the original. A copy of the cluster has them too; see placement/copies.py.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple, cast

import msgspec

from quorate._process.fork_delay import lazy_import
from quorate.aio import Client
from quorate.api import op
from quorate.app.common.entropy import random_id
from quorate.app.core.records.format import FORMAT
from quorate.app.core.records.slots import Declaration, SlotId
from quorate.app.state.base_store import BaseStore, with_defaults
from quorate.app.state.store import BulkStore, StateStore
from quorate.app.stores.cluster import ClusterStore
from quorate.app.stores.failover import FailoverGuard, current_revision
from quorate.app.stores.reserve import commit_with_reserve
from quorate.errors import AccessDenied, ConfigError, Unsupported

if TYPE_CHECKING:
    from quorate.app.stores.postgres.catalog import Catalog, Registration
    from quorate.app.stores.postgres.store import PostgresStore
    from quorate.backends.backend import ServiceBackend
    from quorate.backends.postgres.service import Postgres

__all__ = [
    "CLUSTER", "OLD_VERSION", "RECORD", "VARIABLE", "Binding", "StoreRecord", "decode_record", "open_catalog",
    "open_store", "postgres_of", "read_record", "store_of",
]  # fmt: skip

VARIABLE: Final = "QUORATE_APP_STORE"
RECORD: Final = "store"
CLUSTER: Final = "cluster"
"""Stands for the default store, in place of a URL and as an identity."""
OLD_VERSION: Final = 1
"""The version of the record in all earlier formats."""


class StoreRecord(msgspec.Struct, frozen=True):
    """The store of an app, without credentials."""

    version: int = FORMAT
    """Is ``OLD_VERSION`` until a process of this release changes the app. Old workers refuse any other."""
    identity: str = CLUSTER
    """Empty while the state is being replaced."""
    shown: str = "the cluster"
    """The store's original address. It is only displayed, because the store may have moved since."""
    cluster: str = ""
    """The id under which the database knows this cluster."""
    generation: int = 0
    """Grows with each import, migration and adoption."""
    unfinished: str = ""
    """The command that is changing the state, or was interrupted."""
    has_partial_copy: bool = False
    """Whether the rows of state in the cluster are those of an unfinished copy, which the next attempt may delete."""
    checksum: str = ""
    """The checksum of the state before an unfinished change of slots."""
    needs_conversion: bool = False
    """Whether the state may have data of an earlier format although the record has the present version."""
    moved_to: str = ""
    """The cluster to which the app was migrated. This one accepts no more workers and no more tasks."""
    epoch_offset: int = 0
    """Is added to the epochs that components see, so that they exceed those of the app's earlier clusters."""

    @staticmethod
    async def read(client: Client) -> StoreRecord:
        """Return the record of an app that has run."""
        return (await read_record(client))[0] or StoreRecord(OLD_VERSION)

    @property
    def is_converted(self) -> bool:
        """Whether all data has the present format; see ``door/``."""
        return self.version == FORMAT and not self.needs_conversion

    @property
    def is_custom(self) -> bool:
        """Whether the store is an object of the program, which no command can open."""
        return self.identity.startswith("custom ")

    def check_finished(self, app: str) -> None:
        """Raise ConfigError if a command is changing the state, or was interrupted."""
        if self.unfinished:
            raise ConfigError(
                f"`quorate app {self.unfinished}` has not finished for the app {app}: wait for it, or repeat it if it "
                "was interrupted"
            )

    def check_present(self, app: str) -> None:
        """Raise ConfigError if the app has moved to another cluster."""
        if self.moved_to:
            raise ConfigError(
                f"the app {app} was migrated to {self.moved_to}: use that URL. To abandon the migration and go on "
                f"here, run `quorate app adopt {app}`"
            )

    def other_store(self, app: str, given: str = "the cluster") -> ConfigError:
        """Return the error for a store that is not the recorded one."""
        return ConfigError(
            f"the app {app} keeps its state in {self.shown}, not in {given}: choose that store with --store, store= or "
            f"{VARIABLE}, or move the state with `quorate app migrate`"
        )

    async def find_registration(self, catalog: Catalog) -> Registration:
        """Return the registration of the app. Raises ConfigError if this is not the recorded database."""
        registration = await catalog.find()
        if registration is not None and registration.identity == self.identity:
            return registration
        if self.shown != catalog.shown:
            raise self.other_store(catalog.app, catalog.shown)
        raise ConfigError(
            f"the store {catalog.shown} does not have the state of the app {catalog.app} any more: restore the "
            "database from a backup, or run `quorate app import --replace`"
        )

    async def _is_stored_in(self, catalog: Catalog) -> bool:
        """Return whether a database has the recorded state, or a copy of it."""
        registration = await catalog.find()
        if registration is None:
            return False
        return registration.identity == self.identity and registration.cluster in ("", self.cluster)

    async def check_same_database(self, client: Client, catalog: Catalog) -> bool:
        """Return whether the store's database is also the client's coordination database, even if the URLs differ.

        Raises ConfigError if they are different databases that both have the app's state, and so are two copies of the
        whole app.
        """
        if (service := postgres_of(client)) is None:
            return False
        if service.database.shown == catalog.shown:
            return True
        with open_catalog(catalog.app, service.database.text) as own, contextlib.suppress(AccessDenied):
            assert own is not None, "the URL is that of a database"
            if await own.read_schema_identity() == await catalog.read_schema_identity():
                return True
            if await self._is_stored_in(own) and await self._is_stored_in(catalog):
                raise ConfigError(
                    f"the store {catalog.shown} belongs to another copy of the app {catalog.app}, and {own.shown} has "
                    f"its own state: omit --store, store= and {VARIABLE}"
                )
        return False

    @contextlib.asynccontextmanager
    async def open_database(self, client: Client, app: str, url: str) -> AsyncIterator[Catalog | None]:
        """Yield the catalog of the database at ``url``.

        Without a ``url``, yield the catalog of the client's own database if the app's state is there, or else None.
        """
        store = store_of(client, url)
        with open_catalog(app, store) as catalog:
            is_found = True
            if catalog is not None and store == url:
                await self.check_same_database(client, catalog)
            elif catalog is not None and catalog.shown != self.shown:
                try:
                    is_found = await self._is_stored_in(catalog)
                except AccessDenied:  # a role may have rights only on the coordination tables
                    is_found = False
            yield catalog if is_found else None

    async def open_rows(self, catalog: Catalog) -> BulkStore:
        """Return all rows in the recorded database. Raises ConfigError if another cluster uses them."""
        registration = await self.find_registration(catalog)
        if registration.cluster not in ("", self.cluster):
            raise _other_cluster(catalog)
        return catalog.open_store(registration, registration.cluster)


class Binding(NamedTuple):
    """An open store, and the record under which a worker opened it."""

    store: BaseStore
    client: Client
    app: str
    record: StoreRecord
    failover: FailoverGuard | None = None
    catalog: Catalog | None = None
    """These two are set only if the store is a database."""
    is_alone: bool = False
    """Whether the store's database is also the coordination service."""

    def on_went_back(self, callback: Callable[[], object]) -> None:
        """Call ``callback`` whenever the database has lost commits of this worker.

        The store refuses all current epochs from then on, so the worker has to drop its slots and claim them again.
        """
        if self.failover is not None:
            self.failover.went_back = callback

    def trust_owned_slots(self, owns: Callable[[SlotId], bool]) -> None:
        """Tell a database which slots this worker has taken and still owns. Reads of those wait for no standby."""
        if self.catalog is not None:
            cast("PostgresStore", self.store).owns = owns

    def check_same_state(self, record: StoreRecord) -> None:
        """Raise ConfigError unless a record is the one under which the store was opened, apart from a conversion."""
        record.check_finished(self.app)
        record.check_present(self.app)
        own = self.record
        if msgspec.structs.replace(record, version=own.version, needs_conversion=own.needs_conversion) != own:
            raise ConfigError(f"the state of the app {self.app} was migrated after this worker started: restart it")

    async def check(self) -> None:
        """Raise ConfigError if the state has moved. A worker calls this after each registration, before it claims.

        A migration changes the record first and looks for workers next, so one of the two always notices the other.
        """
        stored, _ = await read_record(self.client)
        self.check_same_state(stored or StoreRecord())
        record = stored or await _record_first(self.client, self.app, StoreRecord())  # the cluster has been emptied
        if not record.is_converted:
            raise ConfigError(f"the data of the app {self.app} has to be converted, as after a restore: restart it")
        if self.failover is not None:
            await self.failover.check()


@contextlib.asynccontextmanager
async def open_store(
    client: Client,
    app: str,
    target: str | StateStore | None,
    *,
    has_run: bool,
    declarations: Mapping[str, Declaration],
    check_workers: Callable[[Client, Catalog], Awaitable[None]] | None = None,
) -> AsyncIterator[Binding]:
    """Open the store that a worker was given. Raises ConfigError if the app uses another one.

    ``client`` is in the namespace of the app. ``has_run`` says whether the cluster has declarations of its components.
    ``declarations`` are those, together with the new ones of this worker. ``check_workers`` raises if another copy of
    the cluster uses a separate database.
    """
    if target is None:
        target = os.environ.get(VARIABLE, "")
    if not isinstance(target, str) and not all(hasattr(target, name) for name in ("take", "load", "commit")):
        raise ConfigError(f"invalid store of type {type(target).__name__}: expected a URL or a StateStore")
    record = (await read_record(client))[0] or (StoreRecord(OLD_VERSION) if has_run else None)
    if record is not None:
        record.check_finished(app)
        record.check_present(app)
    with open_catalog(app, store_of(client, target) if isinstance(target, str) else CLUSTER) as catalog:
        service = postgres_of(client)
        is_alone = catalog is not None and await (record or StoreRecord()).check_same_database(client, catalog)
        if service is not None and not is_alone:
            await _check_readers(app, service.database.text)
        if catalog is None:
            store = ClusterStore(client) if isinstance(target, str) else target
            wanted = _describe(store)
            record = record or await _record_first(client, app, wanted)
            if record.identity != wanted.identity:
                raise record.other_store(app, wanted.shown)
            yield Binding(with_defaults(store), client, app, record)
            return
        record = record or await _register_first(client, catalog)
        registration = await record.find_registration(catalog)
        if (registration.cluster or await catalog.claim(record.cluster)) != record.cluster:
            raise _other_cluster(catalog)
        if check_workers is not None and not is_alone:
            await check_workers(client, catalog)
        await _check_epochs(client, app, await catalog.highest_epoch(registration))
        await catalog.upgrade()
        await catalog.check_readers()
        postgres = catalog.open_store(registration, record.cluster)
        try:
            failover = FailoverGuard(client, app, record.cluster, catalog, postgres.continuity, is_alone=is_alone)
            await postgres.continuity.attach(failover.follow)
            if registration.components != declarations or not registration.is_complete:
                await catalog.declare(record.cluster, declarations)
            yield Binding(postgres, client, app, record, failover, catalog, is_alone)
        finally:
            await postgres.close()
            await postgres.continuity.delete_writers()


def store_of(client: Client, url: str) -> str:
    """Return the store that a URL or "cluster" means for this client. PostgreSQL keeps state in its own tables."""
    service = postgres_of(client)
    return service.database.text if service is not None and url.strip().lower() in ("", CLUSTER) else url


def postgres_of(client: Client) -> Postgres | None:
    """Return the service of a client if that is PostgreSQL."""
    if client.capabilities.service != "postgresql":
        return None
    return cast("Postgres", cast("ServiceBackend", client._core.backend).service)


@contextlib.contextmanager
def open_catalog(app: str, url: str) -> Iterator[Catalog | None]:
    """Yield the catalog of the database at a URL, or None if the URL stands for the cluster."""
    if url.strip().lower() in ("", CLUSTER):
        yield None
        return
    with lazy_import():
        from quorate.app.stores.postgres.catalog import Catalog

    with contextlib.closing(Catalog(url, app)) as catalog:
        yield catalog


async def read_record(client: Client) -> tuple[StoreRecord | None, int]:
    """Return the record of an app and its revision, or None and 0."""
    row = await client.get(RECORD)
    return (None, 0) if row is None else (decode_record(row.value), row.mod_revision)


def decode_record(value: bytes) -> StoreRecord:
    """Decode the row ``RECORD``. Raises Unsupported."""
    with contextlib.suppress(msgspec.DecodeError):
        record = msgspec.json.decode(value, type=StoreRecord)
        if record.version in (OLD_VERSION, FORMAT):
            return record
    raise Unsupported("the record of the app's store was written by a later version or by hand: upgrade Quorate")


async def _check_readers(app: str, url: str) -> None:
    with open_catalog(app, url) as catalog:
        assert catalog is not None, "the URL is that of a database"
        await catalog.check_readers()


def _other_cluster(catalog: Catalog) -> ConfigError:
    """Return the error for a database that another cluster uses."""
    return ConfigError(
        f"the state of the app {catalog.app} in {catalog.shown} belongs to another cluster: use another schema, or "
        f"move the app with `quorate app migrate {catalog.app} --to-url`. If that cluster is lost, run "
        f"`quorate app adopt {catalog.app} --leave-enqueued`"
    )


def _describe(store: StateStore) -> StoreRecord:
    if isinstance(store, ClusterStore):
        return StoreRecord()
    identity = with_defaults(store).identity
    return StoreRecord(identity=f"custom {identity}", shown=f"the custom store {identity or type(store).__name__}")


async def _record_first(client: Client, app: str, wanted: StoreRecord) -> StoreRecord:
    """Record a store unless another worker was faster. Return the record."""
    transaction = client.transaction().when(op.missing(RECORD)).then(op.put(RECORD, msgspec.json.encode(wanted)))
    if await commit_with_reserve(transaction):
        return wanted
    record = (await read_record(client))[0] or await _record_first(client, app, wanted)
    record.check_finished(app)
    return record


async def _register_first(client: Client, catalog: Catalog) -> StoreRecord:
    registration = await catalog.register()
    if registration.cluster and (await read_record(client))[0] is None:
        raise _other_cluster(catalog)
    wanted = StoreRecord(identity=registration.identity, shown=catalog.shown, cluster=random_id(16))
    return await _record_first(client, catalog.app, wanted)


async def _check_epochs(client: Client, app: str, highest_epoch: int) -> None:
    """Refuse a cluster whose revisions have gone back, as after a restore of etcd: it could take no slot."""
    if highest_epoch and await current_revision(client) < highest_epoch:
        raise ConfigError(
            f"the store of the app {app} has later epochs than this cluster, which may have been restored from a "
            f"backup: stop all workers and run `quorate app adopt {app}`"
        )
