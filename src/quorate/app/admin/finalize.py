"""Finalizes an app for an operator; see ``placement/formats.py``."""

from __future__ import annotations

from typing import NamedTuple

from quorate.app.admin.connection import Admin
from quorate.app.admin.receipts import Released, release_receipts
from quorate.app.core import rules
from quorate.app.placement.copies import check_store_owner
from quorate.app.placement.formats import FormatGuard, markers_up_to
from quorate.app.stores.binding import CLUSTER, StoreRecord, open_catalog, store_of

__all__ = ["Finalized", "finalize"]


class Finalized(NamedTuple):
    """The result of :func:`finalize`."""

    waiting_for: list[str]
    """The workers of older releases that still have to leave."""
    receipts: Released | None
    """How many old receipts of messages were released and kept. None if a worker of Quorate 0.2 still needs them."""


async def finalize(admin: Admin, url: str) -> Finalized:
    """Finalize an app now, or when its older workers have left. Nothing changes if ``url`` is not the app's store."""
    record = await StoreRecord.read(admin.client)
    record.check_finished(admin.name)
    is_database = record.identity != CLUSTER and not record.is_custom
    with open_catalog(admin.name, store_of(admin.client, url) if is_database else CLUSTER) as catalog:
        if catalog is not None:
            await check_store_owner(admin.client, record, catalog)
            await record.open_rows(catalog)
        elif is_database:
            raise record.other_store(admin.name)
        older = await FormatGuard(admin.name, admin.client, admin.watcher).finalize()
        # Record the format in the database's catalog. Workers do that too, but perhaps no worker is running.
        if catalog is not None and (format := admin.table.finalized_format):
            await catalog.mark(record.cluster, markers_up_to(format))
    must_keep_receipts = admin.table.older_workers(rules.RELEASED_RECEIPTS.first_format)
    return Finalized(older, None if must_keep_receipts else await release_receipts(admin, url))
