"""Tasks: functions as runs, and the queues from which any worker executes them. See docs/internals/tasks.md.

Three workers may take part in one attempt. The *owner* of the run's slot stores it, and decides what happens to it. The
*dispatcher* of its queue chooses the next task. The *executor* has room, and calls the function.

::

    task.py, queue.py      the API: @app.task and app.queue();  slots.py: how many slots a task gets
    variadic.py            the input of a task with *args or **kwargs
    queues.py              puts the parts of one worker together, and answers other workers
    headroom.py            refuses starts before the store is too full for the backlog to drain
    records.py             what workers send each other;  roster.py: who dispatches and who executes
    messenger.py           sends those requests;  reader.py: reads the backlog in the store

    dispatcher.py          serves one queue;  timers.py: its delays and deadlines
    backlog.py             its choice of the next task;  windows.py: the rows that it keeps in memory

    link.py                a worker's exchange with one dispatcher
    admission.py           the room that the worker has;  execution.py: from an offer to the end of its attempt
    processes.py, child_process.py      the two sides of process=True;  frames.py: their messages
    process_groups.py, child_state.py   keep one attempt in a child from harming another

    enqueuing.py           enqueue() in its caller;  child_enqueuing.py: through the worker of a child
    stand_ins.py           definitions for the tasks that only other workers declare
    incoming.py            the rows that it stores;  relay.py: the singleton that starts their runs

    counts.py              the figures of queues;  counting.py: reads them;  counter.py: keeps and renews them
    worker_counts.py       a worker's part in that;  offline.py: the same without workers
    programs.py            the stored names of tasks and their queues

The owner's part is in ``workflows/``: ``operations/leasing.py`` and ``machine/run.py``.
"""
