"""How a client of the coordination tables reaches the tasks in the same database. Only its thread uses this file."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Final, final

from quorate.app.common.entropy import random_bits
from quorate.app.stores.batcher import Batcher
from quorate.app.stores.binding import StoreRecord
from quorate.app.stores.postgres.catalog import Catalog, Registration
from quorate.app.tasks.stores.postgres.columns import Values, as_columns, insert_once
from quorate.app.tasks.stores.postgres.news import channel_of, encode_news, lane_news, time_news
from quorate.app.tasks.stores.postgres.store import PostgresTaskStore
from quorate.errors import AccessDenied, Moved
from quorate.postgres.database import Database

__all__ = ["DirectTable", "find_table"]

_ENQUEUE: Final = f"CALL {{schema}}.quorate_enqueue_tasks(NULL, {', '.join(f'${n}' for n in range(1, 20))})"


async def find_table(database: Database, app: str, key: bytes, value: bytes, record: StoreRecord) -> DirectTable | None:
    """Return the table if it has the recorded state and this role may read it. ``record`` is stored at ``key``."""
    catalog = Catalog(database, app)
    try:
        registration = await catalog.find() if await catalog.has_table("quorate_tasks") else None
    except AccessDenied:
        return None
    if registration is None or (registration.identity, registration.cluster) != (record.identity, record.cluster):
        return None
    return DirectTable(catalog, registration, key, value)


@final
class DirectTable:
    """The tasks of an app, for as long as its record has one value."""

    def __init__(self, catalog: Catalog, registration: Registration, key: bytes, value: bytes) -> None:
        self.store: Final = PostgresTaskStore(catalog, registration)
        self._database = catalog.database
        self._arguments = (key, value, registration.number, registration.cluster, channel_of(registration.identity))
        self._inserts: Batcher[Sequence[Values], list[bool]] = Batcher(self._insert_group)

    async def insert(self, rows: Sequence[Values]) -> list[bool]:
        """Return for each row whether it is new. Concurrent calls share a statement. Raises Moved."""
        return await self._inserts.submit(rows, size=sum(len(values[-1]) for values in rows))

    async def _insert_group(self, requests: list[Sequence[Values]]) -> list[list[bool]]:
        are_new = iter(await insert_once(list(itertools.chain.from_iterable(requests)), self._insert))
        return [list(itertools.islice(are_new, len(rows))) for rows in requests]

    async def _insert(self, rows: Sequence[Values]) -> Sequence[int]:
        news = encode_news(lane_news(rows)), encode_news(time_news(values[5] for values in rows))
        arguments = (*self._arguments, *news, random_bits(63), *as_columns(rows))
        [(existing,)] = await self._database.fetch(_ENQUEUE, *arguments, is_commit=True)
        if existing is None:
            raise Moved("the app's record has changed")
        return list(existing)
