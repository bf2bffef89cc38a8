"""Keeps a copy of a cluster from using the original's workers and database; see ``transport/stamps.py``.

A separate database cannot refuse a copy of its cluster by id, because a restored cluster has the same id, and must be
able to keep using the database. So the database lists the workers that use it. A starting worker, or a command that
changes the database, first checks the stamp of a listed worker. If none answers, the original counts as gone.

A worker without a port cannot be asked, so it renews its entry often while it has a session. If a cluster does not know
such a worker, that cluster is a copy.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING, Final, NamedTuple, final

import msgspec

from quorate.aio import Client
from quorate.app.core._core import Deadlines
from quorate.app.core.records.processes import process_id
from quorate.app.core.records.routes import NO_ADDRESS
from quorate.app.placement.table import CERTIFICATES, SECRET, STAMPS, Table, decode_worker
from quorate.app.placement.watcher import read_rows_of_live_workers, read_workers
from quorate.app.placement.writers import Writers
from quorate.app.stores.binding import Binding, StoreRecord, postgres_of
from quorate.app.transport.encryption import Encryption
from quorate.app.transport.peers import Peers
from quorate.app.transport.stamps import OtherCopy, OtherVersion
from quorate.app.transport.tokens import Prover
from quorate.errors import ConfigError, QuorateError, Unreachable

if TYPE_CHECKING:
    from quorate.app.stores.postgres.catalog import Catalog

__all__ = ["ClusterStamps", "ListedWorker", "check_store_owner", "check_store_workers", "keep_listed_in_store"]

RENEW_SECONDS: Final = 60.0
ENTRY_TTL_SECONDS: Final = 3 * RENEW_SECONDS
"""How long the database lists a worker that was killed."""
PORTLESS_RENEW_SECONDS: Final = 3.0
CHECKED_WORKERS_MAX: Final = 8
ENTRIES_MAX: Final = 10_000


@final
class ClusterStamps:
    """The :class:`~quorate.app.transport.stamps.StampSource` of a client in the namespace of an app."""

    def __init__(self, client: Client, table: Table) -> None:
        self._client = client
        self._table = table

    async def read(self, worker: str) -> bytes:
        """See ``StampSource``."""
        row = await self._client.get(STAMPS + worker)
        return b"" if row is None else row.value

    def has_seen_write(self, worker: str, stamp: bytes) -> bool:
        """See ``StampSource``. Only on PostgreSQL do clients see the sessions of others."""
        service, row = postgres_of(self._client), self._table.workers.get(worker)
        if service is None or row is None or row.id != process_id(stamp):
            return False
        return service.was_renewed(row.session) or service.was_opened(row.session, row.joined)


class ListedWorker(NamedTuple):
    """An entry in the database's list of workers. ``id`` is the prefix of the worker's stamps."""

    id: bytes
    address: str
    is_encrypted: bool


@contextlib.asynccontextmanager
async def keep_listed_in_store(
    binding: Binding, worker: ListedWorker, has_session: Callable[[], bool]
) -> AsyncIterator[None]:
    """Keep a worker listed in its database during the block, if the database is separate from the cluster.

    An outage only delays the entry.
    """
    if binding.catalog is None or binding.is_alone:
        yield
        return
    catalog, entry = binding.catalog, msgspec.msgpack.encode(worker)

    async def add() -> None:
        with contextlib.suppress(QuorateError):
            await catalog.add_worker(entry)

    async def renew() -> None:
        while True:
            await asyncio.sleep(PORTLESS_RENEW_SECONDS if worker.address == NO_ADDRESS else RENEW_SECONDS)
            if worker.address != NO_ADDRESS or has_session():
                await add()

    await add()
    renewing = asyncio.get_running_loop().create_task(renew(), name="quorate.app store worker")
    try:
        yield
    finally:
        renewing.cancel()
        await asyncio.wait([renewing])
        with contextlib.suppress(QuorateError):
            await catalog.remove_worker(entry)


async def check_store_owner(client: Client, record: StoreRecord, catalog: Catalog | None) -> None:
    """Raise ConfigError if a database belongs to another copy of the client's cluster."""
    if catalog is not None and not await record.check_same_database(client, catalog):
        await check_store_workers(client, catalog)


async def check_store_workers(client: Client, catalog: Catalog) -> None:
    """Raise ConfigError if a running worker uses this database with another copy of the client's cluster."""
    entries = await catalog.list_workers(ENTRY_TTL_SECONDS, CHECKED_WORKERS_MAX)
    workers = [msgspec.msgpack.decode(entry, type=ListedWorker) for entry in entries]
    checks = [asyncio.ensure_future(_uses_this_cluster(client, catalog, worker)) for worker in workers]
    try:
        for check in asyncio.as_completed(checks):
            if await check:
                break
    finally:
        for task in checks:
            task.cancel()
        await asyncio.gather(*checks, return_exceptions=True)


async def _uses_this_cluster(client: Client, catalog: Catalog, worker: ListedWorker) -> bool:
    """Return True for a worker of this cluster, and False if it is gone. Otherwise raise ConfigError."""
    if worker.address == NO_ADDRESS:
        return await _renews_in_this_cluster(client, catalog, worker)
    secret = await client.get(SECRET)
    certificates = [row.value for row in await client.range(prefix=CERTIFICATES)] if worker.is_encrypted else []
    if secret is None:
        return False
    encryption = Encryption(dict(enumerate(certificates))) if worker.is_encrypted else None
    prover = Prover(Writers(client, Table()), is_eager=False)
    for _ in range(2):  # try twice: the stamp of a worker that is just leaving may be deleted already
        deadlines, stamps = Deadlines(asyncio.get_running_loop()), ClusterStamps(client, Table())
        peers = Peers(catalog.app, "a new user of the store", secret.value, deadlines, encryption, stamps, None, prover)
        try:
            await peers.connect("", worker.address)
        except Unreachable as error:
            if isinstance(error, OtherVersion) and error.stamp.startswith(worker.id):  # it may use any cluster
                raise ConfigError(
                    f"a worker of another release of Quorate, at {worker.address}, uses the store {catalog.shown}: "
                    "stop it, or give this cluster its own copy of the database"
                ) from None
            if not (isinstance(error, OtherCopy) and error.stamp.startswith(worker.id)):
                return False
        else:
            return True
        finally:
            await peers.close()
    raise _other_copy(catalog, f"at {worker.address}")


async def _renews_in_this_cluster(client: Client, catalog: Catalog, worker: ListedWorker) -> bool:
    """Like :func:`_uses_this_cluster`, for a worker without a port."""
    entry, seconds = msgspec.msgpack.encode(worker), 2 * PORTLESS_RENEW_SECONDS
    if entry not in await catalog.list_workers(seconds, ENTRIES_MAX):
        return False
    if any(decode_worker(row.value).id == process_id(worker.id) for row in await read_rows_of_live_workers(client)):
        return True
    await asyncio.sleep(seconds)  # it may have been killed, or be about to join
    if entry not in await catalog.list_workers(seconds, ENTRIES_MAX):
        return False
    if any(one.id == process_id(worker.id) for one in await read_workers(client)):
        return True
    raise _other_copy(catalog, "without a port")


def _other_copy(catalog: Catalog, place: str) -> ConfigError:
    return ConfigError(
        f"the store {catalog.shown} belongs to another copy of the app {catalog.app}, whose worker runs {place}: give "
        "this cluster its own copy of the database, or stop those workers if it replaces theirs"
    )
