"""What every user of PostgreSQL needs: the coordination service in `backends/postgres`, and the store of apps.

::

    url.py       a URL, and its form without credentials
    dialects.py  libpq's keywords and JDBC's URLs, rewritten as such a URL
    driver.py    imports asyncpg, or says how to get it
    pool.py      connections: several hosts, idle ones, and a server's limit; needs asyncpg
    database.py  statements, time limits, and the meaning of each error; needs asyncpg
    rights.py    keeps new tables from roles that anybody can use, and names their readers
    copies.py    recognizes tables that were copied without their rows
    sql.py       pieces of SQL for the tables and routines of both
"""
