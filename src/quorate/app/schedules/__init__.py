"""Schedules that a program makes at run time. Each due time starts one run of a workflow or a task.

A schedule is a key of a hidden sharded component. It stores the same kind of record as a job (``@app.cron``), and
``jobs/record.py`` has the logic for both. Unlike a job, a schedule is woken by a reminder and starts its runs by
messages, so it is not kept in a worker's memory between its due times.

Read the files in this order: when, records, component, client, held_up.
"""
