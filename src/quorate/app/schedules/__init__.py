"""Schedules that a program makes at run time. Each due time starts one run of a workflow or a task.

A schedule is a key of a hidden sharded component. It has the record of a job, and ``jobs/record.py`` decides for both.
Unlike a job, it waits in a reminder and starts its runs by messages, so between its due times it is only
in the store, and not in a worker's memory.

Read the files in this order: when, records, component, client, held_up.
"""
