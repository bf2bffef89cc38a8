"""Schedules that a program makes at run time. Each due time starts one run of a workflow or a task.

Each schedule is one key of the internal sharded component ``schedules``. A schedule stores the same kind of record as a
job (``@app.cron``), and ``jobs/record.py`` has the logic for both. Unlike a job, a schedule is woken by a reminder and
starts its runs by messages, so it is not kept in a worker's memory between its due times.

Read the files in this order: when, records, component, client, held_up.
"""
