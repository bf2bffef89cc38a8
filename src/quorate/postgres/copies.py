"""Recognizes tables that were copied without their rows. A restore in progress looks similar, but will end."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from quorate.errors import ConfigError
from quorate.postgres.database import Database

__all__ = ["refuse_empty_copy"]

# pg_restore creates a primary key after loading the rows, so a table with a key is completely restored. Emptiness is
# judged by the table's size on disk, because row security could hide the rows from a query.
_SELECT_EMPTINESS: Final = """
SELECT relname, pg_relation_size(oid) = 0 AND EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary)
FROM pg_class c WHERE relnamespace = to_regnamespace('{schema}') AND relkind = 'r' AND starts_with(relname, 'quorate_')
"""


async def refuse_empty_copy(database: Database, tables: Sequence[str]) -> None:
    """Raise ConfigError if these tables are completely restored and empty. Quorate never leaves all of them empty."""
    is_empty = {name: verdict for name, verdict in await database.fetch(_SELECT_EMPTINESS)}  # noqa: C416
    # If all of Quorate's tables are empty, they are part of the same copy, so suggest dropping them all.
    names = [name for name in sorted(is_empty) if name in tables or all(is_empty.values())]
    if names and all(is_empty[name] for name in names):
        statement = database.expand(f"DROP TABLE {', '.join('{schema}.' + name for name in names)} CASCADE;")
        raise ConfigError(
            f"Quorate's tables in {database.url.shown} have no rows, as after `pg_dump --schema-only` or TRUNCATE. To "
            f"keep the state, restore a dump with its data. To start with new tables, run: {statement}"
        )
