"""The team's own database: ``app.database(name)``.

::

    drivers.py   one interface to the connections and pools of all drivers
    tables.py    the SQL that creates Quorate's tables, and their declaration for Alembic
    rows.py      a row of the outbox, and the statements that write and read it
    sending.py   turns the arguments of ``send`` into a row, without a worker
    relay.py     the singleton that turns rows into messages
    database.py  the public class
"""
