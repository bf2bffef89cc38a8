"""The figures of queues and tasks.

::

    figures.py      the figures, the requests for them, and their history
    census.py       counts the rows of tasks, and those of outboxes
    cache.py        keeps the last census, and decides when to take the next
    activity.py     counts the runs that one worker has ended, for the rates
    reporter.py     a worker's part in a census
    offline.py      opens the stores and takes a census without workers
"""
