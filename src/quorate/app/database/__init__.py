"""The user's own SQL database: ``app.database(name)``.

::

    drivers.py    one interface to the connections and pools of all drivers
    errors.py     recognizes their errors
    breaker.py    cuts a connection that has stopped answering
    standby.py    notices a commit that a synchronous standby has not confirmed, and makes reads wait for the standby
    tables.py     the SQL that creates Quorate's tables, and their declaration for Alembic
    rows.py       a row of the outbox, and the statements that write and read it
    selection.py  chooses the rows that are relayed next, so that a blocked receiver delays no other
    relay.py      the singleton that turns rows into messages, exactly once
    marks.py      a step's transaction, and the row in quorate_marks that keeps the step from committing twice
    pairing.py    refuses a worker whose database is not that of its app
    database.py   the public class, which turns the arguments of ``send`` into a row
"""
