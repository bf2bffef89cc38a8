"""Limits on concurrency and rates for a whole app. Each is a singleton component, whose instance is its *server*.

::

    limit.py    Limit and Rate: what a program declares and uses
    client.py   the tickets of one worker: for a limit's server, or for a step's own ``concurrency=``
    joint.py    the tickets of a step that has both a limit and ``concurrency=``
    server.py   the component: it grants permits to the tickets of all workers, and admits queued runs
    late.py     hosts the limits that another version of the program adds while a worker runs
    queue.py    the fair order;  starts.py: the recent starts of a rate;  records.py: what is stored and sent
"""
