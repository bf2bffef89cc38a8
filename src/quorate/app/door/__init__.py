"""The door through which an app's old data passes: the first new worker converts it before any worker joins.

::

    entrance.py    keeps old and new workers apart, and lists the steps of the conversion
    conversion.py  what the steps share: a scan that can be resumed, and fenced writes
    journals.py    the step for journals of version 1
    receipts.py    the step for receipts that name no sender
    tasks.py       the step for the keys of a task, which any later worker also takes if it is the first with that task
    old_tasks.py   what those keys become
    enqueued.py    the step for tasks that had no run yet, and for those that old callers still enqueue
    incoming.py    the rows that those callers write
    placing.py     stores rows whose ids may be taken

To change what apps store, add a step to ``STEPS``. A step can be killed at any point, and also runs again after
``quorate app adopt``. So it has to recognize what it has converted, and leave that alone.
"""
