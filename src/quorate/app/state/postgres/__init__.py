"""State in PostgreSQL. Importing this package needs asyncpg.

::

    url.py        the URL of a store, and its form without credentials
    database.py   connections, time limits, and the meaning of each error
    schema.py     the tables and the functions that use them
    catalog.py    creates the tables; the apps of a schema, and the cluster of each
    batcher.py    turns requests that arrive together into one statement
    store.py      the StateStore
"""

from quorate.errors import ConfigError

try:
    import asyncpg as _asyncpg
except ImportError as error:
    raise ConfigError("a store in PostgreSQL needs asyncpg: pip install asyncpg") from error

del _asyncpg
