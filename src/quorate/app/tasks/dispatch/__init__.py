"""Dispatches waiting tasks to the workers that execute them.

::

    worker_queues.py   puts the parts of one worker together, and answers other workers
    roster.py          which worker dispatches a queue, and which workers execute a task
    messages.py        what workers send each other;  messenger.py sends it
    pings.py           finds a stalled worker;  stall_marks.py moves its dispatchers away

    dispatcher.py      serves one queue;  timers.py has its delays and deadlines
    choice.py          its choice of the next task
    windows.py         the rows that it keeps in memory;  reader.py reads them

    link.py            a worker's exchange with one dispatcher
    admission.py       the room that the worker has
    held_starts.py     the relayed starts that wait for that room, and not in the backlog
    execution.py       from an offer to the end of its attempt
"""
