"""The child processes of ``@app.task(process=True)``.

::

    pool.py             the worker's side;  spawning.py starts and watches one process
    child.py            the child's side
    frames.py           the messages between them
    forwarding.py       how a child enqueues through its worker
    process_groups.py   keeps the subprocesses of different attempts apart
    settings.py         restores the settings of the process after each attempt
"""
