"""Tasks: each run is a row in a store, which any worker claims and executes. See docs/internals/tasks.md.

::

    task.py, queue.py   the API: @app.task and app.queue()
    variadic.py         the input of a task with *args or **kwargs
    ids.py              the ids that are generated for runs
    programs.py         the stored names of tasks and their queues
    stand_ins.py        definitions for the tasks that only other workers declare
    processes.py        the error ProcessDied

    row.py              the record of a run
    new_rows.py         its first form
    transitions.py      its changes
    remnants.py         what stays of it for repeated requests
    view.py             a row as the run of a workflow with one step
    stores/             the two drivers: keys, and a table of PostgreSQL
    editor.py           changes rows by compare-and-set

    engine.py           the parts below, in one worker
    roster.py           which workers execute a task, and which do the upkeep
    intake/             from enqueue() to a row
    service/            start, status, result, cancel and resume
    execution/          from a waiting row to its outcome
    starts.py           checks an enqueued task at its first claim
    children/           the child processes of process=True
    hints.py            tells other workers to read a row again
    parents.py          sends outcomes to the workflows that wait for them
    upkeep.py           due times, deadlines and lost attempts
    erasure.py          the end of a row's retention
    counting/           the figures of queues
"""
