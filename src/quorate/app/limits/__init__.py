"""Limits on concurrency and rates for a whole app. Each is a singleton component, whose instance is its *keeper*.

::

    limit.py    Limit and Rate: what a program declares and uses
    desk.py     the tickets of one worker: for a limit's keeper, or for a step's own ``concurrency=``
    keeper.py   the component: it grants places to the tickets of all workers, and admits queued runs
    queue.py    the fair order;  starts.py: the recent starts of a rate;  records.py: what is stored and sent
"""
