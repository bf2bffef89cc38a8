"""The rows of tasks in a table of PostgreSQL. ``stores/postgres/schema_tasks.py`` has the table and its routines.

::

    columns.py   turns rows into the arguments of routines, and back
    floors.py    keeps scans from stepping over dead index entries again and again
    news.py      notifications of waiting rows and of new times
    store.py     the TaskStore
    direct.py    how a client of the coordination tables inserts rows into the same database
    flows.py     the same for any thread or event loop; the only file that can be imported without asyncpg
"""
