"""State in PostgreSQL. Importing this package needs asyncpg. URLs, connections and errors are in `quorate.postgres`.

::

    schema.py      the tables, the functions that use them, and their upgrade
    schema_*.py    the later upgrades: indexes, and the rows of tasks
    catalog.py     creates and upgrades the tables; the apps of a schema, and the cluster of each
    continuity.py  notices a new server, and whether it has lost commits
    store.py       the StateStore
"""

from quorate.errors import ConfigError

try:
    import asyncpg as _asyncpg
except ImportError as error:
    raise ConfigError("a store in PostgreSQL needs asyncpg: pip install asyncpg") from error

del _asyncpg
