"""How a worker gets tasks, and what it does with them. Every worker does this by itself.

::

    loop.py         one request at a time stores the last outcomes, and claims the next rows
    producer.py     which rows of a queue to claim
    lanes.py        what a worker knows of the waiting rows
    turns.py        the rotation among groups
    permits.py      the tasks with a limit, which need its permit before they are claimed
    room.py         how many attempts may begin
    executor.py     the attempt at a claimed row
    completer.py    the changes of claimed rows, until they are durable
"""
