"""Tasks: functions as runs, and the queues from which any worker executes them. See docs/internals/tasks.md.

Three workers may take part in one attempt. The *owner* of the run's slot stores it, and decides what happens to it. The
*dispatcher* of its queue chooses the next task. The *executor* has room, and calls the function.

::

    task.py, queue.py   the API: @app.task and app.queue()
    variadic.py         the input of a task with *args or **kwargs
    slots.py            how many slots a task gets
    programs.py         the stored names of tasks and their queues
    stand_ins.py        definitions for the tasks that only other workers declare
    processes.py        the error ProcessDied

    intake/             from enqueue() to a stored run
    dispatch/           from a waiting run to its attempt
    children/           the child processes of process=True
    counting/           the figures of queues

The owner's part is in ``workflows/``: ``operations/leasing.py`` and ``machine/run.py``.
"""
