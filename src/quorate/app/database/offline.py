"""Counts the rows of an outbox in PostgreSQL from a URL alone, for operators while no worker runs."""

from __future__ import annotations

import contextlib
import time
from typing import Final

from quorate._process.fork_delay import lazy_import
from quorate.app.database.rows import app_column_value
from quorate.app.database.standby import AWAIT_STANDBY
from quorate.app.database.tables import INDEX_CONDITION
from quorate.app.health.status import WorkCount
from quorate.errors import Unreachable
from quorate.postgres.sql import HAS_STANDBY

__all__ = ["measure_outbox_at"]

_FIND_TABLES: Final = f"""SELECT c.oid::regclass::text, n.nspname = $1, pg_catalog.pg_table_is_visible(c.oid),
    {HAS_STANDBY}
    FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
    WHERE c.relname = 'quorate_outbox' AND c.relkind IN ('r', 'p') ORDER BY 2 DESC, 3 DESC"""


async def measure_outbox_at(url: str, app: str, database: str) -> dict[str, WorkCount]:
    """Return the rows that an app has in the outbox of its ``database``, by component. Raises QuorateError.

    The table is the one in the URL's schema, or on the role's search path, or else the only one of its name.
    """
    with lazy_import():
        from quorate.postgres.database import Database
        from quorate.postgres.url import parse_url

    with contextlib.closing(Database(parse_url(url), "database")) as server:
        tables = await server.fetch(_FIND_TABLES, server.url.schema)
        if not tables or (len(tables) > 1 and not (tables[0][1] or tables[0][2])):
            raise Unreachable(
                f"{server.url.shown} has {len(tables)} tables quorate_outbox: pass the URL of its database and schema "
                "with --database"
            )
        rows = await server.fetch(
            f"SELECT component, count(*), min(sent_at) FROM {tables[0][0]} WHERE {INDEX_CONDITION} AND app = $1 "
            "GROUP BY component",
            app_column_value(app, database),
        )
        if tables[0][3]:
            await server.fetch(AWAIT_STANDBY)
    return {component: WorkCount(count, max(time.time() - sent_at, 0.0)) for component, count, sent_at in rows}
