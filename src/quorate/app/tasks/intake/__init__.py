"""The way from ``enqueue()`` to a stored run.

::

    enqueuing.py   enqueue() in its caller
    rows.py        the rows that it stores
    relay.py       the singleton that starts their runs
    headroom.py    refuses starts before the store is too full for the backlog to drain
"""
