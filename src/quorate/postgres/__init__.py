"""PostgreSQL code that is shared by the coordination service in `backends/postgres` and by the store for app state.

::

    url.py       a URL, and its form without credentials
    dialects.py  libpq's keywords and JDBC's URLs, rewritten as such a URL
    driver.py    imports asyncpg, or says how to get it, and connects; driver_internals.py has asyncpg's private names
    pool.py      connections: several hosts, idle ones, and a server's limit; needs asyncpg
    database.py  statements, time limits, and the meaning of each error; needs asyncpg
    standby.py   waits until a synchronous standby has all that a reader has seen; needs asyncpg
    rights.py    the owner and the rights of new tables, and a warning of other roles that can read them
    copies.py    recognizes tables that were copied without their rows
    sql.py       pieces of SQL for the tables and routines of the service and the store
"""
