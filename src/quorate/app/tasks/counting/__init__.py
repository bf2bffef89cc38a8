"""The figures of queues and tasks.

::

    figures.py      the figures, the requests for them, and their history
    census.py       counts the tasks in the stores
    cache.py        keeps the last census, and decides when to take the next
    activity.py     the starts, ends and attempts of the runs that one worker owns
    reporter.py     a worker's part in a census
    offline.py      a census without workers
    undeclared.py   the open runs of tasks and workflows that were deleted from the code
"""
