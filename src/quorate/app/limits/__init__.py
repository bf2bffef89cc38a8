"""Limits on concurrency and rates for a whole app. Each is a singleton component, whose instance is its *server*.

::

    limit.py    Limit and Rate: what a program declares and uses
    client.py   one worker's tickets (requests for permits), for a limit or for a step's own ``concurrency=``
    joint.py    the tickets of a step that has both a limit and ``concurrency=``
    direct.py   the requests with which new runs get free permits without queuing
    server.py   the component: it grants permits to the tickets of all workers, and to queued workflow runs
    queue.py    the order in which waiters get permits
    starts.py   counts the recent starts, for a rate
    records.py  what is stored and sent
"""
