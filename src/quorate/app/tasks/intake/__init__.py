"""Turns the calls of ``enqueue()`` into stored runs.

::

    enqueuing.py   enqueue() in its caller;  shared_writes.py lets concurrent calls share a transaction
    rows.py        the rows that it stores
    lookups.py     counts them, and checks whether one exists
    listing.py     keeps their names on Consul, which has no pages
    relay.py       the singleton that starts their runs;  turns.py reads them in a fair order
    deputy.py      starts them while the relay's worker is stalled
    pending.py     lets a request wait until its id has a run
    brake.py       lets starts wait for the early erasure of min_retention
    headroom.py    refuses starts before the store is too full for the backlog to drain
"""
