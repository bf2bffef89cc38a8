"""Turns the calls of ``enqueue()`` into rows. The starts in an outbox are the job of ``database/mover.py``.

::

    enqueuing.py       enqueue() in its caller
    shared_writes.py   lets concurrent calls share a transaction
    writing.py         stores the rows, in a table or as keys
    staging.py         a table together with the keys of the callers that cannot reach it
    mover.py           moves those rows to the table
"""
