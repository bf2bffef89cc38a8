"""The user's own SQL database: ``app.database(name)``.

::

    drivers.py   one interface to the connections and pools of all drivers
    tables.py    the SQL that creates Quorate's tables, and their declaration for Alembic
    rows.py      a row of the outbox, and the statements that write and read it
    lanes.py     chooses the rows that are relayed next, so that no receiver holds up another
    relay.py     the singleton that turns rows into messages, exactly once
    marks.py     the transaction of a step, and its row in quorate_marks, which keeps it from committing twice
    database.py  the public class, which turns the arguments of ``send`` into a row
"""
